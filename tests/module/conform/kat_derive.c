/* SPDX-License-Identifier: Apache-2.0
 *
 * Known-answer handlers for key wrapping, key agreement and key derivation.
 */
#include "tests/module/conform/kat.h"

#include <ctype.h>
#include <stdlib.h>
#include <strings.h>

static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_KEY_TYPE generic = CKK_GENERIC_SECRET;

/* Checks that `key` has the value `want`. A sensitive key is compared by computing an HMAC. */
static void check_secret(const struct vector *v, CK_OBJECT_HANDLE key, struct bytes want)
{
    struct bytes got = {kat_alloc(4096), 4096};
    struct bytes mac;
    struct bytes wanted_mac;
    CK_ATTRIBUTE read = {CKA_VALUE, got.p, got.n};
    CK_MECHANISM hmac = {CKM_SHA256_HMAC, NULL, 0};
    CK_RV rv = F->C_GetAttributeValue(kat_session, key, &read, 1);

    if (rv == CKR_ATTRIBUTE_SENSITIVE) {
        MUST(kat_sign(v, &hmac, key, want, &mac));
        MUST(kat_sign(v, &hmac, kat_secret(CKK_GENERIC_SECRET, want, CKA_SIGN, CKA_VERIFY), want,
                      &wanted_mac));
        kat_check_equal("wrong key (compared by HMAC)", mac, wanted_mac);
        return;
    }

    MUST(rv);
    got.n = read.ulValueLen;
    kat_check_equal("wrong key", got, want);
}

#define SECRET_TEMPLATE(name, len)                                           \
    CK_ATTRIBUTE name[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)}, \
                           {CKA_KEY_TYPE, &generic, sizeof(generic)},        \
                           {CKA_SIGN, &yes, 1},                              \
                           {CKA_SENSITIVE, &no, 1},                          \
                           {CKA_EXTRACTABLE, &yes, 1},                       \
                           {CKA_VALUE_LEN, &(len), sizeof(CK_ULONG)}}

static CK_RV derive(CK_MECHANISM *mech, CK_OBJECT_HANDLE base, CK_ULONG len, CK_OBJECT_HANDLE *ret)
{
    SECRET_TEMPLATE(template, len);
    CK_RV rv = F->C_DeriveKey(kat_session, mech, base, template, 6, ret);

    if (rv == CKR_KEY_SIZE_RANGE || rv == CKR_ATTRIBUTE_VALUE_INVALID)
        case_skip("unsupported key size");
    return rv;
}

void kat_wrap(const struct vector *v, const struct kat_file *file)
{
    bool is_botan = kat_has(v, "Output");

    if (!has_mechanism(file->mechanism, CKF_WRAP | CKF_UNWRAP))
        case_skip("no wrapping");

    CK_MECHANISM mech = {file->mechanism, NULL, 0};
    struct bytes plain = kat_bytes_or_none(v, is_botan ? "Input" : "P");
    struct bytes wrapped = kat_bytes(v, is_botan ? "Output" : "C");
    struct bytes got = {kat_alloc(plain.n + 64), plain.n + 64};
    CK_OBJECT_HANDLE by =
        kat_secret(CKK_AES, kat_bytes(v, is_botan ? "Key" : "K"), CKA_WRAP, CKA_UNWRAP);
    CK_OBJECT_HANDLE key = 0;

    SECRET_TEMPLATE(template, plain.n);
    CK_RV rv = F->C_UnwrapKey(kat_session, &mech, by, wrapped.p, wrapped.n, template, 5, &key);

    if (kat_has(v, "FAIL")) {
        if (rv != CKR_WRAPPED_KEY_INVALID && rv != CKR_WRAPPED_KEY_LEN_RANGE)
            case_fail("invalid wrapped key was not rejected", rv);
        return;
    }

    if (rv == CKR_KEY_SIZE_RANGE || rv == CKR_WRAPPED_KEY_LEN_RANGE)
        case_skip("unsupported key size");
    MUST(rv);
    check_secret(v, key, plain);
    MUST(F->C_WrapKey(kat_session, &mech, by,
                      kat_secret(CKK_GENERIC_SECRET, plain, CKA_SIGN, CKA_VERIFY), got.p, &got.n));
    kat_check_equal("wrong wrapped key", got, wrapped);
}

/* --- agreement --- */

static const struct {
    const char *name;
    CK_BYTE oid[12];
    CK_ULONG oid_len;
    CK_ULONG len;
} curves[] = {
    {"EC", {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07}, 10, 32},
    {"ED", {0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22}, 7, 48},
    {"EE", {0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23}, 7, 66},
    {"brainpoolP256r1", {0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x07}, 11, 32},
    {"brainpoolP384r1", {0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x0b}, 11, 48},
    {"brainpoolP512r1", {0x06, 0x09, 0x2b, 0x24, 0x03, 0x03, 0x02, 0x08, 0x01, 0x01, 0x0d}, 11, 64},
};

static void put(CK_BYTE *to, struct bytes from, CK_ULONG len)
{
    while (from.n > len) {
        from.p++;
        from.n--;
    }
    memcpy(to + len - from.n, from.p, from.n);
}

static CK_OBJECT_HANDLE private_key(CK_KEY_TYPE type, CK_ATTRIBUTE params, struct bytes value)
{
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_KEY_TYPE, &type, sizeof(type)},
                               params,
                               {CKA_VALUE, value.p, value.n},
                               {CKA_DERIVE, &yes, 1},
                               {CKA_SENSITIVE, &no, 1},
                               {CKA_EXTRACTABLE, &yes, 1}};
    CK_RV rv = F->C_CreateObject(kat_session, template, 7, &key);

    if (rv == CKR_CURVE_NOT_SUPPORTED || rv == CKR_ATTRIBUTE_VALUE_INVALID)
        case_skip("curve not supported by the token");
    MUST(rv);
    return key;
}

/* `section` names the curve and the hash: "EC - SHA256". */
static void check_one_step_kdf(const struct vector *v, const char *section, CK_MECHANISM *mech,
                               CK_OBJECT_HANDLE base)
{
    CK_ECDH1_DERIVE_PARAMS *params = mech->pParameter;
    struct bytes other_info = kat_bytes(v, "OI");
    struct bytes want = kat_bytes(v, "DKM");
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    params->kdf = CKD_SHA256_KDF_SP800;
    if (strstr(section, "SHA384"))
        params->kdf = CKD_SHA384_KDF_SP800;
    if (strstr(section, "SHA512"))
        params->kdf = CKD_SHA512_KDF_SP800;
    params->pSharedData = other_info.p;
    params->ulSharedDataLen = other_info.n;

    MUST(derive(mech, base, want.n, &key));
    check_secret(v, key, want);
}

/* NIST's files name our key IUT and the peer's CAVS. The RFC's file names them A and B. */
void kat_ecdh(const struct vector *v, const struct kat_file *file)
{
    bool is_rfc = kat_has(v, "x_Z");
    const char *curve = kat_text(v, "curve");
    const char *result = kat_text(v, "Result");
    struct bytes secret = kat_bytes(v, is_rfc ? "x_Z" : "Z");
    CK_BYTE point[1 + 2 * 66] = {0x04};
    CK_BYTE value[66] = {0};
    CK_OBJECT_HANDLE base;
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    size_t c = 0;
    CK_ULONG len;

    if (curve == NULL && is_rfc)
        case_fail("no curve", CKR_OK);
    if (!is_rfc) /* [EC - SHA256] */
        for (size_t i = 0; i < v->n; i++)
            if (strlen(v->fields[i].name) > 5 && strncmp(v->fields[i].name + 2, " - SHA", 6) == 0)
                curve = v->fields[i].name;

    while (c < LEN(curves) && curve != NULL &&
           strncmp(curve, curves[c].name, strlen(curves[c].name)) != 0)
        c++;
    if (curve == NULL || c == LEN(curves))
        case_skip("curve not covered by this test");

    len = curves[c].len;
    put(point + 1, kat_bytes(v, is_rfc ? "x_qB" : "QsCAVSx"), len);
    put(point + 1 + len, kat_bytes(v, is_rfc ? "y_qB" : "QsCAVSy"), len);
    put(value, kat_bytes(v, is_rfc ? "dA" : "dsIUT"), len);

    CK_ECDH1_DERIVE_PARAMS params = {CKD_NULL, 0, NULL, 1 + 2 * len, point};
    CK_MECHANISM mech = {file->mechanism, &params, sizeof(params)};
    base =
        private_key(CKK_EC, (CK_ATTRIBUTE){CKA_EC_PARAMS, (void *)curves[c].oid, curves[c].oid_len},
                    (struct bytes){value, len});

    if (kat_has(v, "DKM")) {
        check_one_step_kdf(v, curve, &mech, base);
        return;
    }

    CK_RV rv = derive(&mech, base, len, &key);
    if (result != NULL && result[0] == 'F') { /* the point is invalid or Z is wrong */
        CK_BYTE got[66];
        CK_ATTRIBUTE read = {CKA_VALUE, got, sizeof(got)};
        if (rv == CKR_OK && F->C_GetAttributeValue(kat_session, key, &read, 1) == CKR_OK &&
            memcmp(got, secret.p, secret.n) == 0 && strstr(result, "(0") == NULL &&
            strstr(result, "Z") != NULL)
            case_fail("derived the incorrect Z of a negative vector", rv);
        return;
    }

    MUST(rv);
    check_secret(v, key, secret);
}

/* X25519, or X448 if `extra` is 1. */
void kat_montgomery(const struct vector *v, const struct kat_file *file)
{
    static CK_BYTE x25519[] = {0x06, 0x03, 0x2b, 0x65, 0x6e};
    static CK_BYTE x448[] = {0x06, 0x03, 0x2b, 0x65, 0x6f};
    struct bytes point = kat_bytes(v, "INPUT_U");
    struct bytes want = kat_bytes(v, "OUTPUT_U");
    CK_ECDH1_DERIVE_PARAMS params = {CKD_NULL, 0, NULL, point.n, point.p};
    CK_MECHANISM mech = {file->mechanism, &params, sizeof(params)};
    CK_MECHANISM_INFO info;
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    if (F->C_GetMechanismInfo(test_slot, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &info) != CKR_OK)
        case_skip("no CKM_EC_MONTGOMERY_KEY_PAIR_GEN");
    MUST(derive(&mech,
                private_key(CKK_EC_MONTGOMERY,
                            (CK_ATTRIBUTE){CKA_EC_PARAMS, file->extra == 1 ? x448 : x25519, 5},
                            kat_bytes(v, "INPUT_SCALAR")),
                want.n, &key));
    check_secret(v, key, want);
}

/* --- derivation --- */

/* The hash is SHA-256 if `extra` is 1, and SHA-1 otherwise. */
void kat_hkdf(const struct vector *v, const struct kat_file *file)
{
    struct bytes salt = kat_bytes_or_none(v, "salt");
    struct bytes info = kat_bytes_or_none(v, "info");
    struct bytes want = kat_bytes(v, "OKM");
    CK_HKDF_PARAMS params = {CK_TRUE,
                             CK_TRUE,
                             file->extra == 1 ? CKM_SHA256 : CKM_SHA_1,
                             salt.n > 0 ? CKF_HKDF_SALT_DATA : CKF_HKDF_SALT_NULL,
                             salt.p,
                             salt.n,
                             0,
                             info.p,
                             info.n};
    CK_MECHANISM mech = {file->mechanism, &params, sizeof(params)};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    MUST(derive(&mech, kat_secret(CKK_GENERIC_SECRET, kat_bytes(v, "IKM"), CKA_DERIVE, CKA_DERIVE),
                want.n, &key));
    check_secret(v, key, want);
}

void kat_kbkdf(const struct vector *v, const struct kat_file *file)
{
    static const struct {
        const char *name;
        CK_MECHANISM_TYPE prf;
        CK_KEY_TYPE key;
    } prfs[] = {{"CMAC_AES", CKM_AES_CMAC, CKK_AES},
                {"HMAC_SHA1", CKM_SHA_1_HMAC, CKK_GENERIC_SECRET},
                {"HMAC_SHA224", CKM_SHA224_HMAC, CKK_GENERIC_SECRET},
                {"HMAC_SHA256", CKM_SHA256_HMAC, CKK_GENERIC_SECRET},
                {"HMAC_SHA384", CKM_SHA384_HMAC, CKK_GENERIC_SECRET},
                {"HMAC_SHA512", CKM_SHA512_HMAC, CKK_GENERIC_SECRET}};

    const char *prf = kat_text(v, "PRF");
    const char *where = kat_text(v, "CTRLOCATION");
    CK_SP800_108_COUNTER_FORMAT counter = {CK_FALSE, kat_number(v, "RLEN")};
    struct bytes want = kat_bytes(v, "KO");
    struct bytes before = {NULL, 0};
    struct bytes after = {NULL, 0};
    CK_PRF_DATA_PARAM data[3];
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_ULONG n = 0;
    size_t p = 0;

    while (p < LEN(prfs) && prf != NULL && strncmp(prf, prfs[p].name, strlen(prfs[p].name)) != 0)
        p++;
    if (prf == NULL || p == LEN(prfs))
        case_skip("a PRF with triple DES");
    if (where != NULL && strcmp(where, "MIDDLE_FIXED") == 0) {
        before = kat_bytes(v, "DataBeforeCtrData");
        after = kat_bytes(v, "DataAfterCtrData");
    } else if (where != NULL && strcmp(where, "AFTER_FIXED") == 0) {
        before = kat_bytes(v, "FixedInputData");
    } else {
        after = kat_bytes(v, "FixedInputData");
    }

    if (before.n > 0)
        data[n++] = (CK_PRF_DATA_PARAM){CK_SP800_108_BYTE_ARRAY, before.p, before.n};
    data[n++] = (CK_PRF_DATA_PARAM){CK_SP800_108_ITERATION_VARIABLE, &counter, sizeof(counter)};
    if (after.n > 0)
        data[n++] = (CK_PRF_DATA_PARAM){CK_SP800_108_BYTE_ARRAY, after.p, after.n};

    CK_SP800_108_KDF_PARAMS params = {prfs[p].prf, n, data, 0, NULL};
    CK_MECHANISM mech = {file->mechanism, &params, sizeof(params)};
    CK_RV rv = derive(&mech, kat_secret(prfs[p].key, kat_bytes(v, "KI"), CKA_DERIVE, CKA_DERIVE),
                      want.n, &key);

    MUST(rv);
    check_secret(v, key, want);
}

static struct bytes text_bytes(const char *text)
{
    struct bytes b = {kat_alloc(text == NULL ? 0 : strlen(text)), 0};

    for (; text != NULL && *text != '\0'; text++) {
        bool is_zero = text[0] == '\\' && text[1] == '0';
        b.p[b.n++] = is_zero ? 0 : (CK_BYTE)*text;
        text += is_zero;
    }

    return b;
}

void kat_pbkdf2(const struct vector *v, const struct kat_file *file)
{
    struct bytes password = text_bytes(kat_text(v, "PASSWORD"));
    struct bytes salt = text_bytes(kat_text(v, "SALT"));
    struct bytes want = kat_bytes(v, "DERIVED_KEY");

    static const struct {
        const char *name;
        CK_PKCS5_PBKD2_PSEUDO_RANDOM_FUNCTION_TYPE prf;
    } prfs[] = {{"SHA1", CKP_PKCS5_PBKD2_HMAC_SHA1},
                {"SHA224", CKP_PKCS5_PBKD2_HMAC_SHA224},
                {"SHA256", CKP_PKCS5_PBKD2_HMAC_SHA256},
                {"SHA384", CKP_PKCS5_PBKD2_HMAC_SHA384},
                {"SHA512", CKP_PKCS5_PBKD2_HMAC_SHA512}};

    const char *prf = kat_has(v, "PRF") ? kat_text(v, "PRF") : "SHA1";
    CK_PKCS5_PBKD2_PARAMS2 params = {CKZ_SALT_SPECIFIED,
                                     salt.p,
                                     salt.n,
                                     kat_number(v, "ITERATIONS"),
                                     CKP_PKCS5_PBKD2_HMAC_SHA1,
                                     NULL,
                                     0,
                                     password.p,
                                     password.n};
    CK_MECHANISM mech = {file->mechanism, &params, sizeof(params)};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    SECRET_TEMPLATE(template, want.n);

    for (size_t i = 0; i < LEN(prfs); i++)
        if (strcmp(prf, prfs[i].name) == 0)
            params.prf = prfs[i].prf;
    if (params.iterations > 1000000)
        case_skip("too many iterations");

    MUST(F->C_GenerateKey(kat_session, &mech, template, 6, &key));
    check_secret(v, key, want);
}
