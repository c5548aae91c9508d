/* SPDX-License-Identifier: Apache-2.0
 *
 * Hostile data and keys against the built-in back end and SoftHSMv2. After each test the HSM must
 * still work, without a restart of its process.
 */
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

#include "common/crypto/mech_param.h"

#include <openssl/x509.h>
#include <stdio.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
#define SECRET(type) A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, type)
#define PRIVATE(type) \
    A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_BOOL(CKA_SIGN, 1), A_ULONG(CKA_KEY_TYPE, type)
#define READABLE(yes) A_BOOL(CKA_SENSITIVE, !(yes)), A_BOOL(CKA_EXTRACTABLE, yes)
#define ALL_USES \
    A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_DECRYPT, 1), A_BOOL(CKA_UNWRAP, 1), A_BOOL(CKA_DERIVE, 1)

static struct hsm hsm;
static struct km_backend *builtin;
static Kml__Object aes;
static Kml__Object hmac;
static Kml__Object rsa;
static Kml__Object rsa_public;
static Kml__Object ec;
static Kml__Object ec_public;
static Kml__Object aes_builtin; /* the value of `aes` in the built-in back end */
static uint8_t filler[20000];
static const size_t lengths[] = {0,   1,   8,   15,  16,   24,   32,   40,
                                 255, 256, 257, 264, 2048, 5000, 20000};

/* --- fixture --- */

static void import_secret(CK_KEY_TYPE type, Kml__Object *ret)
{
    assert_int_equal(
        import(TMPL(SECRET(type), A_BYTES(CKA_VALUE, filler, 32), READABLE(false), ALL_USES,
                    A_BOOL(CKA_ENCRYPT, 1), A_BOOL(CKA_VERIFY, 1), A_BOOL(CKA_WRAP, 1)),
               ret),
        CKR_OK);
}

static void generate_pair(CK_MECHANISM_TYPE type, Kmw__Template *template, Kml__Object *ret_public,
                          Kml__Object *ret)
{
    Kml__Metadata *public_metadata = NULL;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(generate(template, type, CKO_PUBLIC_KEY, &public_metadata), CKR_OK);
    assert_int_equal(generate(TMPL(ALL_USES), type, CKO_PRIVATE_KEY, &metadata), CKR_OK);
    assert_int_equal(request_generate(backend, km_mech(type), public_metadata, metadata, ret_public,
                                      ret, &error),
                     KM_BE_OK);

    kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

static int create_keys(void **state)
{
    (void)state;

    import_secret(CKK_AES, &aes);
    import_secret(CKK_GENERIC_SECRET, &hmac);
    generate_pair(CKM_RSA_PKCS_KEY_PAIR_GEN, TMPL(A_ULONG(CKA_MODULUS_BITS, 2048)), &rsa_public,
                  &rsa);
    generate_pair(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)), &ec_public, &ec);
    return 0;
}

static int free_keys(void **state)
{
    Kml__Object *keys[] = {&aes, &hmac, &rsa, &rsa_public, &ec, &ec_public};

    (void)state;

    for (size_t i = 0; i < COUNT(keys); i++)
        object_free(keys[i]);
    return 0;
}

static int open_hsm(void **state)
{

    softhsm_make(&hsm);
    hsm_init(&hsm);

    backend = hsm_open(&hsm, builtin);
    return create_keys(state);
}

static int close_hsm(void **state)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);
    backend->ops->close(backend);
    softhsm_remove(&hsm);

    assert_int_equal(status.restarts, 0);
    return free_keys(state);
}

/* The request affected only its sender: it was answered, and the back end still accepts keys. */
static void assert_harmless(enum km_backend_result result, const struct km_mech *mech, size_t len)
{
    Kml__Object next;

    if (result != KM_BE_OK && result != KM_BE_ARG && result != KM_BE_UNSUPPORTED)
        fail_msg("%s with %zu bytes: result %d", mech->name, len, result);

    import_secret(CKK_AES, &next);
    object_free(&next);
}

/* Returns valid parameters for the mechanisms that SoftHSMv2 supports. */
static Kmw__Mechanism param_for(const struct km_mech *mech)
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;

    if (mech->param == KM_MP_IV16 || mech->param == KM_MP_CTR || mech->param == KM_MP_GCM)
        param.iv = BYTES(filler, 16);
    if (mech->param == KM_MP_CTR)
        param.counter_bits = 1;
    if (mech->param == KM_MP_GCM)
        param.tag_bits = 128;
    if (mech->param == KM_MP_RSA_AES)
        param.bits = 256;
    if (mech->param == KM_MP_OAEP || mech->param == KM_MP_RSA_AES) {
        param.hash = CKM_SHA_1;
        param.mgf = CKG_MGF1_SHA1;
    }

    if (mech->param == KM_MP_PSS) {
        param.hash = CKM_SHA256;
        param.mgf = CKG_MGF1_SHA256;
    }

    return param;
}

static const Kml__Object *key_for(const struct km_mech *mech)
{
    if (mech->key_type == CKK_RSA)
        return &rsa;
    if (mech->key_type == CKK_EC)
        return &ec;

    return mech->key_type == CKK_AES ? &aes : &hmac;
}

/* Frees `template`. Signs with the result if it is an RSA key, which an HSM may accept unchecked.
 */
static struct km_error unwrap(CK_MECHANISM_TYPE type, ProtobufCBinaryData wrapped,
                              Kmw__Template *template)
{
    const struct km_mech *mech = km_mech(type);
    Kmw__Mechanism param = param_for(mech);
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Metadata *metadata = NULL;
    struct km_error outcome = {0};
    enum km_backend_result result;

    assert_int_equal(new_metadata(template, KM_PHASE_UNWRAP, 0, 0, &metadata, NULL, NULL), CKR_OK);
    result =
        request_unwrap(backend, key_for(mech), mech, &param, &wrapped, metadata, &object, &outcome);
    assert_harmless(result, mech, wrapped.len);
    if (result == KM_BE_OK && metadata->key_type == CKK_RSA)
        assert_harmless(hsm_sign(backend, &object, CKM_RSA_PKCS, &(struct km_error){0}), mech,
                        wrapped.len);

    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&object);
    return outcome;
}

/* Encrypts `plaintext` with the mechanism `by` and unwraps the result with `type`. */
static struct km_error unwrap_plaintext(CK_MECHANISM_TYPE by, CK_MECHANISM_TYPE type,
                                        ProtobufCBinaryData plaintext, Kmw__Template *template)
{
    struct call call = {
        .type = by, .op = ENCRYPT, .data = plaintext, .mechanism = param_for(km_mech(by))};
    struct km_backend *tested = backend;
    struct km_error outcome;

    backend = builtin;
    assert_int_equal(use_key(km_mech(by)->key_type == CKK_RSA ? &rsa_public : &aes_builtin, &call),
                     CKR_OK);
    backend = tested;

    outcome = unwrap(type, BYTES(call.out, call.out_len), template);
    free(call.out);
    return outcome;
}

static CK_RV unwrap_value(ProtobufCBinaryData value, Kmw__Template *template)
{
    return unwrap_plaintext(CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_KWP, value, template).rv;
}

static struct km_error derive(const Kmh__Request *derivation, CK_ULONG len)
{
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(new_metadata(TMPL(SECRET(CKK_GENERIC_SECRET), A_ULONG(CKA_VALUE_LEN, len)),
                                  KM_PHASE_DERIVE, derivation->mechanism, CKO_SECRET_KEY, &metadata,
                                  NULL, NULL),
                     CKR_OK);
    (void)request_derive(backend, derivation, metadata, &object, &error);

    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&object);
    return error;
}

/* --- both back ends --- */

/* Skips km_mech_check_use, so that the empty signature reaches the HSM. */
static void use_with_every_length(const struct km_mech *mech,
                                  Kmw__CryptoRequest__Operation operation)
{
    Kmw__Mechanism param = param_for(mech);
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    bool is_public = operation == VERIFY || operation == ENCRYPT;

    if (km_mech_check_param(mech, km_mech_use_function(operation), &param, NULL) != CKR_OK)
        return;
    if (is_public && (mech->key_type == CKK_RSA || mech->key_type == CKK_EC))
        return;

    use.operation = operation;
    use.mechanism = &param;

    for (size_t i = 0; i < COUNT(lengths); i++) {
        ProtobufCBinaryData out = {0, NULL};
        struct km_error error = {0};

        use.data = BYTES(filler, lengths[i]);
        if (operation == VERIFY)
            use.signature = use.data;
        assert_harmless(request_use(backend, key_for(mech), mech, &use, &out, &error), mech,
                        lengths[i]);
        free(out.data);
    }
}

static void data_of_any_length_is_harmless(void **state)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    (void)state;

    for (size_t i = 0; i < n; i++)
        for (Kmw__CryptoRequest__Operation operation = SIGN; operation <= DECRYPT; operation++)
            use_with_every_length(&mechs[i], operation);
}

static void wrapped_keys_of_any_length_are_harmless(void **state)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    (void)state;

    for (size_t i = 0; i < n; i++) {
        Kmw__Mechanism param = param_for(&mechs[i]);

        if (km_mech_check_param(&mechs[i], CKF_UNWRAP, &param, NULL) != CKR_OK)
            continue;

        for (size_t k = 0; k < COUNT(lengths); k++)
            unwrap(mechs[i].type, BYTES(filler, lengths[k]),
                   TMPL(SECRET(CKK_AES), READABLE(false)));
    }
}

static void plaintext_that_is_not_a_key_is_refused(void **state)
{
    static const size_t wrong[] = {1, 8, 40, 2048, 5000, 20000};

    (void)state;

    for (size_t i = 0; i < COUNT(wrong); i++) {
        ProtobufCBinaryData value = BYTES(filler, wrong[i]);

        assert_int_not_equal(unwrap_value(value, TMPL(SECRET(CKK_AES), READABLE(true))), CKR_OK);
        assert_int_not_equal(unwrap_value(value, TMPL(SECRET(CKK_AES), READABLE(false))), CKR_OK);
        assert_int_not_equal(unwrap_value(value, TMPL(PRIVATE(CKK_RSA))), CKR_OK);
        assert_int_not_equal(unwrap_value(value, TMPL(PRIVATE(CKK_EC))), CKR_OK);
    }
}

static ProtobufCBinaryData take_pkcs8(EVP_PKEY *pkey)
{
    PKCS8_PRIV_KEY_INFO *info = EVP_PKEY2PKCS8(pkey);
    uint8_t *der = NULL;
    int len = i2d_PKCS8_PRIV_KEY_INFO(info, &der);

    assert_true(len > 0);
    PKCS8_PRIV_KEY_INFO_free(info);
    EVP_PKEY_free(pkey);
    return BYTES(der, (size_t)len);
}

static EVP_PKEY *generate_rsa(int bits, const char *exponent_hex)
{
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(NULL, "RSA", NULL);
    EVP_PKEY *pkey = NULL;
    BIGNUM *exponent = NULL;

    assert_true(BN_hex2bn(&exponent, exponent_hex) > 0);
    assert_int_equal(EVP_PKEY_keygen_init(ctx), 1);
    assert_int_equal(EVP_PKEY_CTX_set_rsa_keygen_bits(ctx, bits), 1);
    assert_int_equal(EVP_PKEY_CTX_set1_rsa_keygen_pubexp(ctx, exponent), 1);
    assert_int_equal(EVP_PKEY_generate(ctx, &pkey), 1);

    BN_free(exponent);
    EVP_PKEY_CTX_free(ctx);
    return pkey;
}

static void unsupported_private_keys_are_refused(void **state)
{
    static const CK_KEY_TYPE types[] = {CKK_RSA, CKK_EC, CKK_EC_EDWARDS, CKK_EC_MONTGOMERY};
    EVP_PKEY *keys[] = {generate_rsa(1016, "10001"), generate_rsa(2048, "10000000000000001"),
                        EVP_EC_gen("P-224")};

    (void)state;

    for (size_t i = 0; i < COUNT(keys); i++) {
        ProtobufCBinaryData der = take_pkcs8(keys[i]);

        for (size_t k = 0; k < COUNT(types); k++)
            assert_int_not_equal(unwrap_value(der, TMPL(PRIVATE(types[k]))), CKR_OK);
        OPENSSL_free(der.data);
    }
}

static void damaged_private_keys_are_harmless(void **state)
{
    ProtobufCBinaryData der = take_pkcs8(EVP_EC_gen("P-256"));
    ProtobufCBinaryData edwards = take_pkcs8(EVP_PKEY_Q_keygen(NULL, NULL, "ED25519"));

    (void)state;

    assert_int_equal(unwrap_value(der, TMPL(PRIVATE(CKK_EC))), CKR_OK);
    for (size_t i = 0; i < der.len; i++) {
        der.data[i] ^= 1;
        unwrap_value(der, TMPL(PRIVATE(CKK_EC)));
        der.data[i] ^= 1;
    }

    memset(der.data + 36, 0, 32); /* the scalar */
    assert_int_not_equal(unwrap_value(der, TMPL(PRIVATE(CKK_EC))), CKR_OK);
    assert_int_not_equal(unwrap_value(edwards, TMPL(PRIVATE(CKK_EC))), CKR_OK);
    unwrap_value(edwards, TMPL(PRIVATE(CKK_EC_EDWARDS)));

    OPENSSL_free(der.data);
    OPENSSL_free(edwards.data);
}

static void rsa_keys_with_a_zero_or_one_are_harmless(void **state)
{
    ProtobufCBinaryData der = take_pkcs8(generate_rsa(2048, "10001"));
    const uint8_t *number = der.data + 33; /* the modulus; the other numbers follow it */

    (void)state;

    assert_int_equal(unwrap_value(der, TMPL(PRIVATE(CKK_RSA))), CKR_OK);
    while (number < der.data + der.len) {
        uint8_t *copy = OPENSSL_memdup(der.data, der.len);
        long len;
        int tag;
        int class;

        assert_int_equal(ASN1_get_object(&number, &len, &tag, &class, der.data + der.len - number),
                         0);
        memset(copy + (number - der.data), 0, (size_t)len);
        unwrap_value(BYTES(copy, der.len), TMPL(PRIVATE(CKK_RSA)));

        number += len;
        copy[number - der.data - 1] = 1;
        unwrap_value(BYTES(copy, der.len), TMPL(PRIVATE(CKK_RSA)));
        OPENSSL_free(copy);
    }

    OPENSSL_free(der.data);
}

static void wrap_by_every_mechanism(const Kml__Object *key, size_t len)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    for (const struct km_mech *mech = mechs; mech < mechs + n; mech++) {
        const Kml__Object *with = mech->key_type == CKK_RSA ? &rsa_public : &aes;
        Kmw__Mechanism param = param_for(mech);
        ProtobufCBinaryData out = {0, NULL};
        struct km_error error = {0};

        if (km_mech_check_param(mech, CKF_WRAP, &param, NULL) != CKR_OK)
            continue;

        assert_harmless(request_wrap(backend, with, key, mech, &param, &out, &error), mech, len);
        free(out.data);
    }
}

static void wrapping_and_deriving_any_length_is_harmless(void **state)
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmh__Request derivation = km_backend_request(KMH__REQUEST__OP__DERIVE, &aes,
                                                 km_mech(CKM_AES_ECB_ENCRYPT_DATA), &param);

    (void)state;

    for (size_t len = 8; len <= KM_GENERIC_SECRET_MAX; len *= 2) {
        Kml__Object key;

        assert_int_equal(import(TMPL(SECRET(CKK_GENERIC_SECRET), A_BYTES(CKA_VALUE, filler, len),
                                     A_BOOL(CKA_SENSITIVE, 1), A_BOOL(CKA_EXTRACTABLE, 1)),
                                &key),
                         CKR_OK);
        wrap_by_every_mechanism(&key, len);
        object_free(&key);

        param.shared_data = BYTES(filler, 16 * len);
        assert_int_equal(derive(&derivation, len).rv, CKR_OK);
    }
}

static void assert_same_refusal(struct km_error a, struct km_error b)
{
    assert_int_not_equal(a.rv, CKR_OK);
    assert_int_equal(a.rv, b.rv);
    assert_string_equal(KM_ERROR_TEXT(&a), KM_ERROR_TEXT(&b));
}

static void bad_padding_is_refused_like_a_bad_key(void **state)
{
    static const struct {
        CK_MECHANISM_TYPE padded;
        CK_MECHANISM_TYPE raw;
    } rows[] = {{CKM_RSA_PKCS, CKM_RSA_X_509}, {CKM_AES_CBC_PAD, CKM_AES_CBC}};

    static const size_t wrong[] = {0, 7, 16, 40};
    (void)state;

    for (size_t i = 0; i < COUNT(rows); i++) {
        CK_MECHANISM_TYPE type = rows[i].padded;

        /* A private key, since implicit rejection may yield a secret key of the right length. */
        struct km_error bad_padding =
            unwrap_plaintext(rows[i].raw, type, BYTES(filler, 48), TMPL(PRIVATE(CKK_EC)));

        for (size_t k = 0; k < COUNT(wrong); k++) {
            ProtobufCBinaryData value = BYTES(filler, wrong[k]);

            assert_same_refusal(bad_padding,
                                unwrap_plaintext(type, type, value, TMPL(PRIVATE(CKK_EC))));
            for (int is_readable = 0; is_readable < 2; is_readable++) {
                Kmw__Template *template =
                    TMPL(SECRET(CKK_AES), A_ULONG(CKA_VALUE_LEN, 32), READABLE(is_readable));

                assert_same_refusal(bad_padding, unwrap_plaintext(type, type, value, template));
            }
        }
    }
}

static void authenticated_unwrapping_never_truncates(void **state)
{
    static const CK_MECHANISM_TYPE types[] = {CKM_AES_KEY_WRAP, CKM_AES_KEY_WRAP_KWP,
                                              CKM_RSA_PKCS_OAEP, CKM_AES_KEY_WRAP_PKCS7,
                                              CKM_AES_GCM};
    size_t n = backend == builtin ? COUNT(types) : 3; /* SoftHSMv2 has the first three */

    (void)state;

    for (size_t i = 0; i < n; i++) {
        for (CK_ULONG len = 1; len <= 32; len++) {
            for (int is_readable = 0; is_readable < 2; is_readable++) {
                Kmw__Template *template = TMPL(SECRET(CKK_GENERIC_SECRET),
                                               A_ULONG(CKA_VALUE_LEN, len), READABLE(is_readable));
                struct km_error outcome =
                    unwrap_plaintext(types[i], types[i], BYTES(filler, 32), template);

                assert_int_equal(outcome.rv, len == 32 ? CKR_OK : CKR_TEMPLATE_INCONSISTENT);
            }
        }
    }
}

/* SoftHSMv2 would refuse the point as well; the reason shows that it was never asked. */
static void ecdh_refuses_a_point_off_the_curve(void **state)
{
    Kml__Metadata *peer = metadata_of(&ec_public);
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmh__Request derivation =
        km_backend_request(KMH__REQUEST__OP__DERIVE, &ec, km_mech(CKM_ECDH1_DERIVE), &param);

    (void)state;

    param.kdf = CKD_NULL;
    param.public_data = km_metadata_find(peer, CKA_EC_POINT)->value;
    assert_int_equal(derive(&derivation, 32).rv, CKR_OK);

    param.public_data.data[param.public_data.len - 1] ^= 1;

    struct km_error error = derive(&derivation, 32);
    assert_int_equal(error.rv, CKR_MECHANISM_PARAM_INVALID);
    if (backend != builtin)
        assert_non_null(strstr(KM_ERROR_TEXT(&error), "curve"));
    kml__metadata__free_unpacked(peer, NULL);
}

enum route { BY_UNWRAP, BY_DERIVE, BY_RESEAL, ROUTE_COUNT };

/* Returns the secret_id of a key that is created from `input` with `aes`. Frees `template`. */
static void secret_id_by(enum route route, ProtobufCBinaryData input, Kmw__Template *template,
                         uint8_t ret[KM_SECRET_ID_LEN])
{
    const struct km_mech *kwp = km_mech(CKM_AES_KEY_WRAP_KWP);
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmh__Request derivation = km_backend_request(KMH__REQUEST__OP__DERIVE, &aes,
                                                 km_mech(CKM_AES_ECB_ENCRYPT_DATA), &param);
    Kml__Object old = KML__OBJECT__INIT;
    Kml__Object key = KML__OBJECT__INIT;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(new_metadata(template, KM_PHASE_UNWRAP, 0, 0, &metadata, NULL, NULL), CKR_OK);
    if (route == BY_RESEAL) /* start with a key that has no secret_id */
        assert_int_equal(request_unwrap(backend, &aes, kwp, &param, &input, metadata, &old, &error),
                         KM_BE_OK);

    assert_int_equal(km_metadata_bytes(&metadata->secret_id, "", KM_SECRET_ID_REQUESTED), KM_OK);
    if (route == BY_RESEAL) {
        assert_int_equal(km_backend_reseal(backend, &old, metadata, &key, &error), KM_BE_OK);
    } else if (route == BY_UNWRAP) {
        assert_int_equal(request_unwrap(backend, &aes, kwp, &param, &input, metadata, &key, &error),
                         KM_BE_OK);
    } else {
        param.shared_data = input;
        assert_int_equal(request_derive(backend, &derivation, metadata, &key, &error), KM_BE_OK);
    }

    kml__metadata__free_unpacked(metadata, NULL);

    metadata = metadata_of(&key);
    assert_int_equal(metadata->secret_id.len, KM_SECRET_ID_LEN);
    memcpy(ret, metadata->secret_id.data, KM_SECRET_ID_LEN);

    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&old);
    object_free(&key);
}

/* Otherwise a revoked key could be made usable again by another route. */
static void the_fingerprint_depends_on_the_secret_alone(void **state)
{
    static const CK_KEY_TYPE types[] = {CKK_AES, CKK_GENERIC_SECRET, CKK_SHA256_HMAC};
    struct call value = {.type = CKM_AES_ECB, .op = ENCRYPT, .mechanism = KMW__MECHANISM__INIT};
    struct call wrap = {
        .type = CKM_AES_KEY_WRAP_KWP, .op = ENCRYPT, .mechanism = KMW__MECHANISM__INIT};
    struct km_backend *tested = backend;
    uint8_t expected[KM_SECRET_ID_LEN];
    uint8_t found[KM_SECRET_ID_LEN];

    (void)state;

    backend = builtin;
    value.data = BYTES(filler, 32);
    assert_int_equal(use_key(&aes_builtin, &value), CKR_OK);
    wrap.data = BYTES(value.out, value.out_len);
    assert_int_equal(use_key(&aes_builtin, &wrap), CKR_OK);
    backend = tested;

    secret_id_by(BY_UNWRAP, BYTES(wrap.out, wrap.out_len), TMPL(SECRET(CKK_AES), READABLE(false)),
                 expected);
    for (enum route route = 0; route < ROUTE_COUNT; route++) {
        ProtobufCBinaryData input = route == BY_DERIVE ? value.data : BYTES(wrap.out, wrap.out_len);

        for (size_t i = 0; i < COUNT(types); i++) {
            for (int flags = 0; flags < 4; flags++) {
                Kmw__Template *template =
                    TMPL(SECRET(types[i]), A_ULONG(CKA_VALUE_LEN, 32), A_BOOL(CKA_SENSITIVE, 1),
                         A_BOOL(CKA_EXTRACTABLE, flags % 2), A_BOOL(CKA_TOKEN, flags / 2));

                secret_id_by(route, input, template, found);
                assert_memory_equal(found, expected, KM_SECRET_ID_LEN);
            }
        }
    }

    free(value.out);
    free(wrap.out);
}

/* --- the built-in back end --- */

static void a_stray_key_does_not_truncate_a_concatenation(void **state)
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmh__Request derivation = km_backend_request(KMH__REQUEST__OP__DERIVE, &aes,
                                                 km_mech(CKM_CONCATENATE_DATA_AND_BASE), &param);

    (void)state;

    derivation.other = &aes;
    param.shared_data = BYTES(filler, 63);
    assert_int_equal(derive(&derivation, 63 + 32).rv, CKR_OK);
    assert_int_equal(derive(&derivation, 63 + 32 + 1).rv, CKR_KEY_SIZE_RANGE);
}

/* Decoding this would compute g^x mod p with numbers of 40,000 bits. */
static void a_huge_dsa_key_is_not_decoded(void **state)
{
    static const char *const headers[] = {
        "30823aba0201003082272806072a8648ce3804013082271b0282138801", /* ... id-dsa, p */
        "0201030282138801",                                           /* q, g */
        "048213870282138301",                                         /* x */
    };
    static const size_t number_lens[] = {4999, 4999, 4994};
    uint8_t der[16000];
    size_t len = 0;
    struct km_error outcome;

    (void)state;

    memset(der, 0xff, sizeof(der));
    for (size_t i = 0; i < COUNT(headers); i++)
        len += unhex(headers[i], der + len) + number_lens[i];

    outcome = unwrap_plaintext(CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_KWP, BYTES(der, len),
                               TMPL(PRIVATE(CKK_RSA)));
    assert_int_equal(outcome.rv, CKR_WRAPPED_KEY_INVALID);
    assert_non_null(strstr(KM_ERROR_TEXT(&outcome), "DSA"));
}

#define OF_BOTH(set_up, tear_down)                                                                 \
    cmocka_unit_test_setup_teardown(data_of_any_length_is_harmless, set_up, tear_down),            \
        cmocka_unit_test_setup_teardown(wrapped_keys_of_any_length_are_harmless, set_up,           \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(plaintext_that_is_not_a_key_is_refused, set_up,            \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(unsupported_private_keys_are_refused, set_up, tear_down),  \
        cmocka_unit_test_setup_teardown(damaged_private_keys_are_harmless, set_up, tear_down),     \
        cmocka_unit_test_setup_teardown(rsa_keys_with_a_zero_or_one_are_harmless, set_up,          \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(wrapping_and_deriving_any_length_is_harmless, set_up,      \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(bad_padding_is_refused_like_a_bad_key, set_up, tear_down), \
        cmocka_unit_test_setup_teardown(authenticated_unwrapping_never_truncates, set_up,          \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(the_fingerprint_depends_on_the_secret_alone, set_up,       \
                                        tear_down),                                                \
        cmocka_unit_test_setup_teardown(ecdh_refuses_a_point_off_the_curve, set_up, tear_down)

int main(int argc, char **argv)
{
    const struct CMUnitTest builtin_tests[] = {
        OF_BOTH(NULL, NULL),
        cmocka_unit_test(a_stray_key_does_not_truncate_a_concatenation),
        cmocka_unit_test(a_huge_dsa_key_is_not_decoded),
    };
    const struct CMUnitTest hsm_tests[] = {OF_BOTH(open_hsm, close_hsm)};
    int code = hsm_begin(argv);
    int failed;

    (void)argc;
    if (code >= 0)
        return code;

    memset(filler, 0xff, sizeof(filler));
    backend = builtin = open_with(7);
    import_secret(CKK_AES, &aes_builtin);

    failed = cmocka_run_group_tests(builtin_tests, create_keys, free_keys);
    failed += cmocka_run_group_tests(hsm_tests, NULL, NULL);

    object_free(&aes_builtin);
    builtin->ops->close(builtin);
    return failed;
}
