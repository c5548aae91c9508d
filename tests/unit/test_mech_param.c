/* SPDX-License-Identifier: Apache-2.0
 *
 * Mechanism parameters: undefined fields, ranges and the bounds on CPU work.
 */
#include "tests/unit/unit.h"

#include "common/crypto/mech_param.h"

#include <string.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
#define PARAM(mechanism, ...) \
    {.base.descriptor = &kmw__mechanism__descriptor, .type = mechanism, __VA_ARGS__}
#define PART(kind, ...)                                                                         \
    &(Kmw__KdfPart)                                                                             \
    {                                                                                           \
        .base.descriptor = &kmw__kdf_part__descriptor, .type = CK_SP800_108_##kind, __VA_ARGS__ \
    }
#define SHA256_HASHES .hash = CKM_SHA256, .mgf = CKG_MGF1_SHA256
#define HKDF(...) PARAM(CKM_HKDF_DERIVE, .hash = CKM_SHA256, __VA_ARGS__)
#define SP800(list) \
    PARAM(CKM_SP800_108_COUNTER_KDF, .kdf = CKM_AES_CMAC, .parts = list, .n_parts = COUNT(list))

static Kmw__Key key = KMW__KEY__INIT;
static Kmw__KdfPart *narrow_counter[] = {PART(ITERATION_VARIABLE, .bits = 8)};
static Kmw__KdfPart *odd_counter[] = {PART(ITERATION_VARIABLE, .bits = 12)};
static Kmw__KdfPart *counter_with_data[] = {PART(ITERATION_VARIABLE, .bits = 8, .data.len = 1)};
static Kmw__KdfPart *no_counter[] = {PART(BYTE_ARRAY, .data.len = 1)};
static Kmw__KdfPart *key_part[] = {PART(KEY_HANDLE, .bits = 8)};
static Kmw__KdfPart *long_input[] = {PART(ITERATION_VARIABLE, .bits = 32),
                                     PART(BYTE_ARRAY, .data.len = 65536)};

/* `word` must appear in the reason. If it is NULL, the check must have passed. */
static void expect(const struct km_mech *mech, CK_RV rv, const char *reason, const char *word)
{
    if (rv != (word ? CKR_MECHANISM_PARAM_INVALID : CKR_OK))
        fail_msg("%s: 0x%lx (%s), expected: %s", mech->name, rv, reason, word ? word : "success");
    if (word && (!strstr(reason, mech->name) || !strstr(reason, word)))
        fail_msg("\"%s\" does not name %s and %s", reason, mech->name, word);
}

static void only_defined_fields_in_range_are_accepted(void **state)
{
    static const struct {
        const char *refused;
        CK_FLAGS function;
        Kmw__Mechanism param;
    } rows[] = {
        {NULL, CKF_DERIVE, PARAM(CKM_CONCATENATE_DATA_AND_BASE, .shared_data.len = 1)},
        {"other", CKF_DERIVE, PARAM(CKM_CONCATENATE_DATA_AND_BASE, .other = &key)},
        {"other", CKF_DERIVE, PARAM(CKM_CONCATENATE_BASE_AND_KEY, .other = NULL)},
        {"shared_data", CKF_DERIVE, PARAM(CKM_EXTRACT_KEY_FROM_KEY, .shared_data.len = 1)},
        {"shared_data", CKF_DERIVE, PARAM(CKM_AES_ECB_ENCRYPT_DATA, .shared_data.len = 17)},
        {"iv", CKF_DERIVE, PARAM(CKM_AES_ECB_ENCRYPT_DATA, .shared_data.len = 16, .iv.len = 16)},
        {NULL, CKF_DERIVE, HKDF(.extracts = true, .kdf = CKF_HKDF_SALT_KEY, .other = &key)},
        {"other", CKF_DERIVE, HKDF(.extracts = true, .kdf = CKF_HKDF_SALT_KEY)},
        {"other", CKF_DERIVE, HKDF(.extracts = true, .kdf = CKF_HKDF_SALT_NULL, .other = &key)},
        {"other", CKF_DERIVE, HKDF(.extracts = true, .salt.len = 1, .other = &key)},
        {"other", CKF_DERIVE, HKDF(.expands = true, .other = &key)},
        {"kdf", CKF_DERIVE, PARAM(CKM_ECDH1_DERIVE, .kdf = UINT64_MAX, .public_data.len = 65)},
        {NULL, CKF_DERIVE, SP800(narrow_counter)},
        {"bits", CKF_DERIVE, SP800(odd_counter)},
        {"data", CKF_DERIVE, SP800(counter_with_data)},
        {"parts", CKF_DERIVE, SP800(no_counter)},
        {"parts", CKF_DERIVE, SP800(key_part)},
        {"tag_bits", CKF_ENCRYPT, PARAM(CKM_AES_GCM, .iv.len = 12)},
        {"tag_bits", CKF_ENCRYPT, PARAM(CKM_AES_GCM, .iv.len = 12, .tag_bits = 8)},
        {"aad", CKF_ENCRYPT, PARAM(CKM_AES_GCM, .iv.len = 12, .tag_bits = 96, .aad.len = 2 << 20)},
        {NULL, CKF_WRAP, PARAM(CKM_AES_GCM, .iv.len = 12, .tag_bits = 96, .generate_iv = true)},
        {"generate_iv", CKF_WRAP,
         PARAM(CKM_AES_GCM, .iv.len = 14, .tag_bits = 96, .generate_iv = true)},
        {"generate_iv", CKF_UNWRAP,
         PARAM(CKM_AES_GCM, .iv.len = 12, .tag_bits = 96, .generate_iv = true)},
        {"generate_iv", CKF_WRAP, PARAM(CKM_AES_KEY_WRAP, .generate_iv = true)},
        {"iv", CKF_WRAP, PARAM(CKM_AES_KEY_WRAP, .iv.len = 4)},
        {"iv", CKF_DECRYPT, PARAM(CKM_AES_CBC, .iv.len = 15)},
        {NULL, CKF_WRAP, PARAM(CKM_RSA_AES_KEY_WRAP, SHA256_HASHES, .bits = 256)},
        {"bits", CKF_WRAP, PARAM(CKM_RSA_AES_KEY_WRAP, SHA256_HASHES, .bits = 1u << 31)},
        {"hash", CKF_SIGN, PARAM(CKM_SHA384_RSA_PKCS_PSS, SHA256_HASHES)},
        {"mac_len", CKF_SIGN, PARAM(CKM_SHA256_HMAC_GENERAL, .mac_len = 33)},
        {"password", CKF_GENERATE, PARAM(CKM_AES_KEY_GEN, .password.len = 1)},
    };

    (void)state;

    for (size_t i = 0; i < COUNT(rows); i++) {
        const struct km_mech *mech = km_mech(rows[i].param.type);
        struct km_error error = {0};
        CK_RV rv = km_mech_check_param(mech, rows[i].function, &rows[i].param, &error);

        expect(mech, rv, KM_ERROR_TEXT(&error), rows[i].refused);
    }
}

static void work_is_bounded_and_recommended_counts_fit(void **state)
{
#define PBKDF2(hash, count) \
    PARAM(CKM_PKCS5_PBKD2, .kdf = CKP_PKCS5_PBKD2_HMAC_##hash, .iterations = count)
    static const struct {
        const char *refused;
        size_t output_len;
        Kmw__Mechanism param;
    } rows[] = {
        {NULL, 32, PBKDF2(SHA1, 1400000)}, /* at or above OWASP's counts */
        {NULL, 32, PBKDF2(SHA256, 600000)},
        {NULL, 32, PBKDF2(SHA512, 220000)},
        {"limit of 3000000", 33, PBKDF2(SHA256, 1500001)},
        {"limit of 3000000", 512, PBKDF2(SHA1, 200000)},
        {NULL, 4096, SP800(long_input)},
        {"limit of 16777216", 4097, SP800(long_input)},
        {NULL, 255 * 16, SP800(narrow_counter)},
        {"counter", 255 * 16 + 1, SP800(narrow_counter)},
    };

    (void)state;

    for (size_t i = 0; i < COUNT(rows); i++) {
        const struct km_mech *mech = km_mech(rows[i].param.type);
        struct km_error error = {0};
        CK_RV rv;

        assert_int_equal(km_mech_check_param(mech, mech->flags, &rows[i].param, &error), CKR_OK);
        rv = km_mech_check_work(mech, &rows[i].param, rows[i].output_len, &error);
        expect(mech, rv, KM_ERROR_TEXT(&error), rows[i].refused);
    }
}

static void a_use_has_only_the_fields_of_its_operation(void **state)
{
#define USE(name, ...) {.operation = KMW__CRYPTO_REQUEST__OPERATION__##name, __VA_ARGS__}
    static const struct {
        CK_RV rv;
        CK_MECHANISM_TYPE type;
        Kmw__CryptoRequest use;
    } rows[] = {
        {CKR_SIGNATURE_LEN_RANGE, CKM_SHA256_HMAC, USE(VERIFY, .signature.len = 0)},
        {CKR_ARGUMENTS_BAD, CKM_SHA256_HMAC, USE(SIGN, .signature.len = 32)},
        {CKR_ARGUMENTS_BAD, CKM_SHA256_HMAC, USE(SIGN, .data_is_digest = true)},
        {CKR_DATA_LEN_RANGE, CKM_ECDSA_SHA256, USE(SIGN, .data_is_digest = true, .data.len = 33)},
        {CKR_ARGUMENTS_BAD, CKM_AES_GCM, USE(ENCRYPT, .is_part = true)},
        {CKR_OK, CKM_AES_CFB8, USE(ENCRYPT, .is_part = true, .data.len = KM_SLOW_CIPHER_MAX)},
        {CKR_DATA_LEN_RANGE, CKM_AES_CFB8, USE(ENCRYPT, .data.len = KM_SLOW_CIPHER_MAX + 1)},
        {CKR_OK, CKM_AES_KEY_WRAP_PKCS7, USE(DECRYPT, .data.len = KM_SLOW_CIPHER_MAX + 16)},
        {CKR_ENCRYPTED_DATA_LEN_RANGE, CKM_AES_KEY_WRAP, USE(DECRYPT, .data.len = 64 << 20)},
    };

    struct km_error error = {0};
    (void)state;

    for (size_t i = 0; i < COUNT(rows); i++)
        assert_int_equal(km_mech_check_use(km_mech(rows[i].type), &rows[i].use, &error),
                         rows[i].rv);
}

static void every_hash_derivation_has_its_hash(void **state)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    (void)state;

    for (size_t i = 0; i < n; i++)
        if (mechs[i].scheme == KM_MS_HASH)
            assert_non_null(km_kdf_hash(KM_MS_HASH, mechs[i].type));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_defined_fields_in_range_are_accepted),
        cmocka_unit_test(work_is_bounded_and_recommended_counts_fit),
        cmocka_unit_test(a_use_has_only_the_fields_of_its_operation),
        cmocka_unit_test(every_hash_derivation_has_its_hash),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
