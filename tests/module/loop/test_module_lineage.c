/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of known key-extraction attacks, and of the legitimate uses that the key separation mode
 * `lineage` permits. server/policy/separation.c has the rules, and tests/module/lineage searches
 * for unknown attacks.
 */
#include "tests/module/loop/loop.h"

#include <dlfcn.h>
#include <stdlib.h>

static CK_SESSION_HANDLE s;
static CK_FUNCTION_LIST_3_2 *N;
static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_OBJECT_CLASS public_class = CKO_PUBLIC_KEY;
static CK_KEY_TYPE aes = CKK_AES;
static CK_KEY_TYPE generic = CKK_GENERIC_SECRET;
static CK_KEY_TYPE rsa = CKK_RSA;
static CK_MECHANISM kw = {CKM_AES_KEY_WRAP, NULL, 0};
static CK_MECHANISM kwp = {CKM_AES_KEY_WRAP_KWP, NULL, 0};

static int setup(void **state)
{
    CK_RV (*get)(CK_UTF8CHAR *, CK_VERSION *, CK_INTERFACE **, CK_FLAGS);
    CK_INTERFACE *interface = NULL;
    int rv = loop_setup(state);

    *(void **)&get =
        dlsym(dlopen(getenv("KEYMOOT_MODULE"), RTLD_NOW | RTLD_NOLOAD), "C_GetInterface");
    assert_int_equal(get((CK_UTF8CHAR *)"PKCS 11", &(CK_VERSION){3, 2}, &interface, 0), CKR_OK);
    N = interface->pFunctionList;
    s = loop_login();
    return rv;
}

/* Generates an AES key with the given CKA_SENSITIVE and the `n` attributes in `more`. */
static CK_OBJECT_HANDLE generate_aes(CK_ULONG len, CK_BBOOL sensitive, const CK_ATTRIBUTE *more,
                                     CK_ULONG n)
{
    CK_MECHANISM gen = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE t[16] = {{CKA_VALUE_LEN, &len, sizeof(len)}, {CKA_SENSITIVE, &sensitive, 1}};
    CK_OBJECT_HANDLE key = 0;

    if (n > 0)
        memcpy(t + 2, more, n * sizeof(*more));
    OK(C_GenerateKey(s, &gen, t, 2 + n, &key));
    return key;
}

#define KEY(len, sensitive, ...)                                \
    generate_aes(len, sensitive, (CK_ATTRIBUTE[]){__VA_ARGS__}, \
                 sizeof((CK_ATTRIBUTE[]){__VA_ARGS__}) / sizeof(CK_ATTRIBUTE))

/* Generates a sensitive key that may be exported in wrapped form. */
static CK_OBJECT_HANDLE sensitive_key(CK_ULONG len)
{
    return KEY(len, true, {CKA_EXTRACTABLE, &yes, 1}, {CKA_DERIVE, &yes, 1});
}

static CK_OBJECT_HANDLE wrapping_key(CK_ULONG len)
{
    return KEY(len, true, {CKA_WRAP, &yes, 1}, {CKA_UNWRAP, &yes, 1}, {CKA_EXTRACTABLE, &yes, 1});
}

static CK_RV wrap(CK_MECHANISM *m, CK_OBJECT_HANDLE with, CK_OBJECT_HANDLE key)
{
    CK_BYTE out[4096];
    CK_ULONG n = sizeof(out);

    return F->C_WrapKey(s, m, with, key, out, &n);
}

static void a_key_with_other_roles_cannot_wrap_sensitive_keys(void **state)
{
    static const CK_ATTRIBUTE_TYPE others[] = {CKA_DECRYPT, CKA_ENCRYPT, CKA_SIGN, CKA_VERIFY,
                                               CKA_DERIVE};
    CK_OBJECT_HANDLE key = sensitive_key(32);
    CK_OBJECT_HANDLE open = KEY(32, false, {CKA_EXTRACTABLE, &yes, 1});

    (void)state;

    for (size_t i = 0; i < COUNT(others); i++) {
        CK_OBJECT_HANDLE with = KEY(32, true, {CKA_WRAP, &yes, 1}, {others[i], &yes, 1});
        CK_OBJECT_HANDLE copy = 0;
        CK_ATTRIBUTE narrow[] = {{others[i], &no, 1}};
        assert_int_equal(wrap(&kw, with, key), CKR_KEY_NOT_WRAPPABLE);
        assert_int_equal(wrap(&kw, with, open), CKR_OK); /* a readable key may be wrapped */
        OK(C_SetAttributeValue(s, with, narrow, 1));     /* dropping the role does not help */
        assert_int_equal(wrap(&kw, with, key), CKR_KEY_NOT_WRAPPABLE);
        OK(C_CopyObject(s, with, narrow, 1, &copy));
        assert_int_equal(wrap(&kw, copy, key), CKR_KEY_NOT_WRAPPABLE);
    }

    assert_int_equal(wrap(&kw, KEY(32, true, {CKA_WRAP, &yes, 1}), key), CKR_OK);
}

static void a_possibly_known_key_cannot_wrap_sensitive_keys(void **state)
{
    CK_BYTE value[32] = "0123456789abcdef0123456789abcde";
    CK_BYTE n[256];
    CK_BYTE e[] = {1, 0, 1};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)},
                        {CKA_VALUE, value, 32},
                        {CKA_SENSITIVE, &yes, 1},
                        {CKA_WRAP, &yes, 1}};
    CK_ATTRIBUTE p[] = {{CKA_CLASS, &public_class, sizeof(public_class)},
                        {CKA_KEY_TYPE, &rsa, sizeof(rsa)},
                        {CKA_MODULUS, n, sizeof(n)},
                        {CKA_PUBLIC_EXPONENT, e, sizeof(e)},
                        {CKA_WRAP, &yes, 1}};
    CK_ULONG len = 32;
    CK_ATTRIBUTE derived[] = {{CKA_KEY_TYPE, &aes, sizeof(aes)},
                              {CKA_VALUE_LEN, &len, sizeof(len)},
                              {CKA_SENSITIVE, &yes, 1},
                              {CKA_WRAP, &yes, 1},
                              {CKA_EXTRACTABLE, &yes, 1}};
    CK_MECHANISM hash = {CKM_SHA256_KEY_DERIVATION, NULL, 0};
    CK_MECHANISM oaep = {
        CKM_RSA_PKCS_OAEP,
        &(CK_RSA_PKCS_OAEP_PARAMS){CKM_SHA256, CKG_MGF1_SHA256, CKZ_DATA_SPECIFIED, NULL, 0},
        sizeof(CK_RSA_PKCS_OAEP_PARAMS)};
    CK_OBJECT_HANDLE key = sensitive_key(16);
    CK_OBJECT_HANDLE with = 0;
    CK_OBJECT_HANDLE base = KEY(32, true, {CKA_DERIVE, &yes, 1});

    (void)state;

    OK(C_CreateObject(s, t, 5, &with));
    assert_int_equal(wrap(&kw, with, key), CKR_KEY_NOT_WRAPPABLE);
    memset(n, 0xc3, sizeof(n)); /* odd and large enough */
    OK(C_CreateObject(s, p, 5, &with));
    assert_int_equal(wrap(&oaep, with, key), CKR_KEY_NOT_WRAPPABLE);
    OK(C_DeriveKey(s, &hash, base, derived, 5, &with));
    assert_int_equal(wrap(&kw, with, key), CKR_KEY_NOT_WRAPPABLE);
    assert_int_equal(wrap(&kw, KEY(32, false, {CKA_WRAP, &yes, 1}), key), CKR_KEY_NOT_WRAPPABLE);
    with = KEY(32, false, {CKA_WRAP, &yes, 1}); /* a key that was once readable may be known */
    OK(C_SetAttributeValue(s, with, &(CK_ATTRIBUTE){CKA_SENSITIVE, &yes, 1}, 1));
    assert_int_equal(wrap(&kw, with, key), CKR_KEY_NOT_WRAPPABLE);
}

static void weaker_keys_cannot_wrap_and_wrapping_keys_cannot_be_wrapped(void **state)
{
    (void)state;

    assert_int_equal(wrap(&kw, wrapping_key(16), sensitive_key(16)), CKR_OK);
    assert_int_equal(wrap(&kw, wrapping_key(16), sensitive_key(24)), CKR_KEY_NOT_WRAPPABLE);
    assert_int_equal(wrap(&kw, wrapping_key(24), sensitive_key(32)), CKR_KEY_NOT_WRAPPABLE);
    assert_int_equal(wrap(&kw, wrapping_key(32), wrapping_key(32)), CKR_KEY_NOT_WRAPPABLE);
    assert_int_equal(wrap(&kw, wrapping_key(32), KEY(32, true, {CKA_EXTRACTABLE, &no, 1})),
                     CKR_KEY_UNEXTRACTABLE);
}

static void an_unwrapped_key_is_sensitive_and_cannot_wrap(void **state)
{
    CK_OBJECT_HANDLE with = wrapping_key(32);
    CK_OBJECT_HANDLE key = sensitive_key(32);
    CK_OBJECT_HANDLE again = 0;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)},
                        {CKA_SENSITIVE, &no, 1}};
    CK_ATTRIBUTE role[] = {t[0], t[1], {CKA_WRAP, &yes, 1}};
    CK_BYTE blob[64];
    CK_ULONG n = sizeof(blob);

    (void)state;

    OK(C_WrapKey(s, &kw, with, key, blob, &n));
    RV(C_UnwrapKey(s, &kw, with, blob, n, t, 3, &again), CKR_TEMPLATE_INCONSISTENT);
    RV(C_UnwrapKey(s, &kw, with, blob, n, role, 3, &again), CKR_TEMPLATE_INCONSISTENT);
    role[2].type = CKA_UNWRAP;
    RV(C_UnwrapKey(s, &kw, with, blob, n, role, 3, &again), CKR_TEMPLATE_INCONSISTENT);
    OK(C_UnwrapKey(s, &kw, with, blob, n, t, 2, &again));
    RV(C_GetAttributeValue(s, again, &(CK_ATTRIBUTE){CKA_VALUE, blob, sizeof(blob)}, 1),
       CKR_ATTRIBUTE_SENSITIVE);
    assert_int_equal(wrap(&kw, with, again), CKR_OK);
}

static void wrapping_keys_refuse_unsafe_mechanisms(void **state)
{
    CK_GCM_PARAMS gcm = {(CK_BYTE *)"0123456789ab", 12, 96, NULL, 0, 128};
    CK_MECHANISM unsound[] = {{CKM_AES_ECB, NULL, 0},
                              {CKM_AES_CBC, (CK_BYTE[16]){0}, 16},
                              {CKM_AES_CBC_PAD, (CK_BYTE[16]){0}, 16},
                              {CKM_AES_KEY_WRAP_PKCS7, NULL, 0},
                              {CKM_AES_KEY_WRAP, (CK_BYTE *)"8 bytes!", 8},
                              {CKM_AES_GCM, &gcm, sizeof(gcm)}};
    CK_OBJECT_HANDLE with = wrapping_key(32);
    CK_OBJECT_HANDLE key = sensitive_key(32);
    CK_OBJECT_HANDLE open = KEY(32, false, {CKA_EXTRACTABLE, &yes, 1});
    CK_OBJECT_HANDLE again = 0;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_BYTE blob[64];
    CK_ULONG n = sizeof(blob);

    (void)state;

    OK(C_WrapKey(s, &kw, with, key, blob, &n));
    for (size_t i = 0; i < COUNT(unsound); i++) {
        assert_int_equal(wrap(&unsound[i], with, key), CKR_KEY_NOT_WRAPPABLE);
        /* Even a readable key: the output would reveal information about other wrapped keys. */
        assert_int_equal(wrap(&unsound[i], with, open), CKR_KEY_NOT_WRAPPABLE);
        if (unsound[i].mechanism != CKM_AES_GCM)
            RV(C_UnwrapKey(s, &unsound[i], with, blob, n, t, 2, &again),
               CKR_KEY_FUNCTION_NOT_PERMITTED);
    }
}

static void authenticated_wrapping_generates_its_iv(void **state)
{
    CK_BYTE iv[2][12] = {{0}};
    CK_BYTE blob[2][64];
    CK_BYTE nonce[13] = {0};
    CK_BYTE tag[16] = {0};
    CK_GCM_MESSAGE_PARAMS gcm = {iv[0], 12, 0, CKG_GENERATE_RANDOM, tag, 128};
    CK_CCM_MESSAGE_PARAMS ccm = {0, nonce, 13, 0, CKG_GENERATE, tag, 16};
    CK_GCM_WRAP_PARAMS gcm_wrap = {iv[1], 12, 0, CKG_GENERATE, (CK_BYTE *)"for A", 5, 128};
    CK_CCM_WRAP_PARAMS ccm_wrap = {0, nonce, 13, 0, CKG_GENERATE, NULL, 0, 16};
    CK_MECHANISM plain[] = {{CKM_AES_GCM, &gcm_wrap, sizeof(gcm_wrap)},
                            {CKM_AES_CCM, &ccm_wrap, sizeof(ccm_wrap)}};
    CK_MECHANISM m = {CKM_AES_GCM, &gcm, sizeof(gcm)};
    CK_MECHANISM c = {CKM_AES_CCM, &ccm, sizeof(ccm)};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_OBJECT_HANDLE with = wrapping_key(32);
    CK_OBJECT_HANDLE key = sensitive_key(32);
    CK_OBJECT_HANDLE again = 0;
    CK_ULONG n[2] = {64, 64};

    (void)state;

    for (int i = 0; i < 2; i++) {
        gcm.pIv = iv[i];
        assert_int_equal(
            N->C_WrapKeyAuthenticated(s, &m, with, key, (CK_BYTE *)"for A", 5, NULL, &n[i]),
            CKR_OK);
        assert_int_equal(n[i], 32);
        assert_int_equal(
            N->C_WrapKeyAuthenticated(s, &m, with, key, (CK_BYTE *)"for A", 5, blob[i], &n[i]),
            CKR_OK);
    }

    assert_memory_not_equal(iv[0], iv[1], 12);
    assert_int_equal(N->C_UnwrapKeyAuthenticated(s, &m, with, blob[1], n[1], t, 2,
                                                 (CK_BYTE *)"for A", 5, &again),
                     CKR_OK);
    assert_int_equal(N->C_UnwrapKeyAuthenticated(s, &m, with, blob[1], n[1], t, 2,
                                                 (CK_BYTE *)"for B", 5, &again),
                     CKR_WRAPPED_KEY_INVALID);
    assert_int_equal(N->C_UnwrapKeyAuthenticated(s, &m, with, blob[0], n[0], t, 2,
                                                 (CK_BYTE *)"for A", 5, &again),
                     CKR_WRAPPED_KEY_INVALID);

    /* C_WrapKey and C_UnwrapKey have the tag after the key, and their own parameters. */
    memcpy(blob[1] + 32, tag, 16);
    RV(C_UnwrapKey(s, &plain[0], with, blob[1], 48, t, 2, &again), CKR_OK);
    for (int i = 0; i < 2; i++) {
        n[1] = 64;
        RV(C_WrapKey(s, &plain[i], with, key, blob[1], &n[1]), CKR_OK);
        assert_int_equal(n[1], 48);
        RV(C_UnwrapKey(s, &plain[i], with, blob[1], n[1], t, 2, &again), CKR_OK);
        assert_int_equal(N->C_WrapKeyAuthenticated(s, &plain[i], with, key, NULL, 0, NULL, &n[1]),
                         CKR_MECHANISM_PARAM_INVALID);
    }

    gcm.ivGenerator = CKG_NO_GENERATE;
    assert_int_equal(N->C_WrapKeyAuthenticated(s, &m, with, key, NULL, 0, blob[0], &n[0]),
                     CKR_KEY_NOT_WRAPPABLE);
    gcm.ivGenerator = CKG_GENERATE_COUNTER; /* the token keeps no IV counter */
    assert_int_equal(N->C_WrapKeyAuthenticated(s, &m, with, key, NULL, 0, blob[0], &n[0]),
                     CKR_MECHANISM_PARAM_INVALID);
    n[0] = 64;
    assert_int_equal(
        N->C_WrapKeyAuthenticated(s, &c, with, key, (CK_BYTE *)"aad", 3, blob[0], &n[0]), CKR_OK);
    assert_int_equal(
        N->C_UnwrapKeyAuthenticated(s, &c, with, blob[0], n[0], t, 2, (CK_BYTE *)"aad", 3, &again),
        CKR_OK);
    assert_int_equal(N->C_WrapKeyAuthenticated(s, &kw, with, key, NULL, 0, blob[0], &n[0]),
                     CKR_MECHANISM_INVALID);
}

static void wrap_and_unwrap_templates_are_enforced(void **state)
{
    CK_ATTRIBUTE only_aes[] = {{CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_ATTRIBUTE imposed[] = {
        {CKA_ENCRYPT, &yes, 1}, {CKA_DECRYPT, &no, 1}, {CKA_EXTRACTABLE, &no, 1}};
    CK_OBJECT_HANDLE with = KEY(32, true, {CKA_WRAP, &yes, 1}, {CKA_UNWRAP, &yes, 1},
                                {CKA_WRAP_TEMPLATE, only_aes, sizeof(only_aes)},
                                {CKA_UNWRAP_TEMPLATE, imposed, sizeof(imposed)});
    CK_MECHANISM gen = {CKM_GENERIC_SECRET_KEY_GEN, NULL, 0};
    CK_ULONG len = 32;
    CK_ULONG n = 64;
    CK_ATTRIBUTE g[] = {{CKA_VALUE_LEN, &len, sizeof(len)}, {CKA_EXTRACTABLE, &yes, 1}};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)},
                        {CKA_DECRYPT, &yes, 1}};
    CK_BBOOL decrypts = 1;
    CK_BBOOL extractable = 1;
    CK_ATTRIBUTE get[] = {{CKA_DECRYPT, &decrypts, 1}, {CKA_EXTRACTABLE, &extractable, 1}};
    CK_OBJECT_HANDLE other = 0;
    CK_OBJECT_HANDLE again = 0;
    CK_BYTE blob[64];

    (void)state;

    OK(C_GenerateKey(s, &gen, g, 2, &other));
    assert_int_equal(wrap(&kw, with, other), CKR_KEY_HANDLE_INVALID);
    OK(C_WrapKey(s, &kw, with, sensitive_key(32), blob, &n));
    RV(C_UnwrapKey(s, &kw, with, blob, n, t, 3, &again), CKR_TEMPLATE_INCONSISTENT);
    OK(C_UnwrapKey(s, &kw, with, blob, n, t, 2, &again));
    OK(C_GetAttributeValue(s, again, get, 2));
    assert_false(decrypts || extractable);
}

static void a_derive_template_is_enforced(void **state)
{
    CK_ATTRIBUTE imposed[] = {{CKA_SENSITIVE, &yes, 1}, {CKA_EXTRACTABLE, &no, 1}};
    CK_OBJECT_HANDLE base =
        KEY(32, true, {CKA_DERIVE, &yes, 1}, {CKA_DERIVE_TEMPLATE, imposed, sizeof(imposed)});
    CK_OBJECT_HANDLE key = 0;
    CK_MECHANISM m = {CKM_SHA256_KEY_DERIVATION, NULL, 0};
    CK_ATTRIBUTE t[] = {{CKA_SENSITIVE, &no, 1}};
    CK_BBOOL sensitive = 0;

    (void)state;

    RV(C_DeriveKey(s, &m, base, t, 1, &key), CKR_TEMPLATE_INCONSISTENT);
    OK(C_DeriveKey(s, &m, base, NULL, 0, &key));
    OK(C_GetAttributeValue(s, key, &(CK_ATTRIBUTE){CKA_SENSITIVE, &sensitive, 1}, 1));
    assert_true(sensitive);
}

static void derivation_cannot_extract_part_of_a_sensitive_key(void **state)
{
    CK_OBJECT_HANDLE base = sensitive_key(32);
    CK_OBJECT_HANDLE key = 0;
    CK_KEY_DERIVATION_STRING_DATA data = {(CK_BYTE *)"0123456789abcdef0123456789abcdef", 32};
    CK_KEY_DERIVATION_STRING_DATA one = {(CK_BYTE *)"x", 1};
    CK_EXTRACT_PARAMS bit = 0;
    CK_ULONG len = 1;
    CK_ATTRIBUTE t[] = {{CKA_KEY_TYPE, &generic, sizeof(generic)},
                        {CKA_SENSITIVE, &no, 1},
                        {CKA_EXTRACTABLE, &yes, 1},
                        {CKA_VALUE_LEN, &len, sizeof(len)}};
    CK_MECHANISM xor = {CKM_XOR_BASE_AND_DATA, &data, sizeof(data)};
    CK_MECHANISM xor_one = {CKM_XOR_BASE_AND_DATA, &one, sizeof(one)};
    CK_MECHANISM after = {CKM_CONCATENATE_DATA_AND_BASE, &data, sizeof(data)};
    CK_MECHANISM before = {CKM_CONCATENATE_BASE_AND_DATA, &data, sizeof(data)};
    CK_MECHANISM extract = {CKM_EXTRACT_KEY_FROM_KEY, &bit, sizeof(bit)};

    (void)state;

    RV(C_DeriveKey(s, &extract, base, t, 4, &key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    RV(C_DeriveKey(s, &before, base, t, 4, &key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    len = 33; /* the data and one byte of the key */
    RV(C_DeriveKey(s, &after, base, t, 4, &key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    RV(C_DeriveKey(s, &xor_one, base, t, 3, &key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    RV(C_DeriveKey(s, &xor, base, t, 3, &key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    OK(C_DeriveKey(s, &xor, KEY(32, false, {CKA_DERIVE, &yes, 1}), t, 3, &key));
    RV(C_DeriveKey(s,
                   &(CK_MECHANISM){CKM_CONCATENATE_BASE_AND_KEY, &(CK_OBJECT_HANDLE){999999},
                                   sizeof(CK_OBJECT_HANDLE)},
                   base, t, 3, &key),
       CKR_KEY_HANDLE_INVALID);
}

static void rsa_keys_can_wrap_sensitive_keys(void **state)
{
    CK_MECHANISM_TYPE only[] = {CKM_RSA_AES_KEY_WRAP};
    CK_RSA_PKCS_OAEP_PARAMS oaep = {CKM_SHA256, CKG_MGF1_SHA256, CKZ_DATA_SPECIFIED, NULL, 0};
    CK_RSA_AES_KEY_WRAP_PARAMS both = {256, &oaep};
    CK_MECHANISM gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM by_oaep = {CKM_RSA_PKCS_OAEP, &oaep, sizeof(oaep)};
    CK_MECHANISM by_both = {CKM_RSA_AES_KEY_WRAP, &both, sizeof(both)};
    CK_MECHANISM by_pkcs1 = {CKM_RSA_PKCS, NULL, 0};
    CK_ULONG bits = 3072;
    CK_ATTRIBUTE public[] = {
        {CKA_MODULUS_BITS, &bits, sizeof(bits)}, {CKA_WRAP, &yes, 1}, {CKA_TOKEN, &yes, 1}};
    CK_ATTRIBUTE private[] = {{CKA_UNWRAP, &yes, 1},
                              {CKA_TOKEN, &yes, 1},
                              {CKA_SENSITIVE, &yes, 1},
                              {CKA_ALLOWED_MECHANISMS, only, sizeof(only)}};
    CK_OBJECT_HANDLE pub;
    CK_OBJECT_HANDLE key;
    CK_OBJECT_HANDLE pub2;
    CK_OBJECT_HANDLE key2;
    CK_OBJECT_HANDLE secret16 = sensitive_key(16);

    (void)state;

    OK(C_GenerateKeyPair(s, &gen, public, 3, private, 3, &pub, &key));
    assert_int_equal(wrap(&by_oaep, pub, secret16), CKR_OK);
    assert_int_equal(wrap(&by_oaep, pub, sensitive_key(32)),
                     CKR_KEY_NOT_WRAPPABLE); /* weaker wrapping key */
    /* The private key also allows OAEP, which could unwrap the temporary AES key. */
    assert_int_equal(wrap(&by_both, pub, secret16), CKR_KEY_NOT_WRAPPABLE);
    assert_int_equal(wrap(&by_pkcs1, pub, secret16), CKR_KEY_NOT_WRAPPABLE);
    OK(C_GenerateKeyPair(s, &gen, public, 3, private, 4, &pub2, &key2));
    assert_int_equal(wrap(&by_both, pub2, secret16), CKR_OK);

    OK(C_DestroyObject(s, key));
    OK(C_DestroyObject(s, key2));
    OK(C_Logout(s)); /* the SO may mark any key as trusted */
    OK(C_Login(s, CKU_SO, BYTES(getenv("KEYMOOT_SO_PIN"))));
    OK(C_SetAttributeValue(s, pub, &(CK_ATTRIBUTE){CKA_TRUSTED, &yes, 1}, 1));
    OK(C_Logout(s));
    OK(C_Login(s, CKU_USER, loop_pin(), loop_pin_len()));
    RV(C_SetAttributeValue(s, pub2, &(CK_ATTRIBUTE){CKA_TRUSTED, &yes, 1}, 1),
       CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(wrap(&by_oaep, pub, sensitive_key(32)), CKR_OK);
    assert_int_equal(
        wrap(&by_oaep, pub,
             KEY(16, true, {CKA_EXTRACTABLE, &yes, 1}, {CKA_WRAP_WITH_TRUSTED, &yes, 1})),
        CKR_OK);
    assert_int_equal(
        wrap(&kw, wrapping_key(32),
             KEY(16, true, {CKA_EXTRACTABLE, &yes, 1}, {CKA_WRAP_WITH_TRUSTED, &yes, 1})),
        CKR_KEY_NOT_WRAPPABLE);
    OK(C_DestroyObject(s, pub));
    OK(C_DestroyObject(s, pub2));
}

static void an_unwrapped_session_key_is_invalidated_with_its_unwrapping_key(void **state)
{
    CK_MECHANISM ecb = {CKM_AES_ECB, NULL, 0};
    CK_OBJECT_HANDLE with =
        KEY(32, true, {CKA_WRAP, &yes, 1}, {CKA_UNWRAP, &yes, 1}, {CKA_TOKEN, &yes, 1});
    CK_OBJECT_HANDLE again = 0;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_BYTE blob[64];
    CK_BYTE block[16] = {0};
    CK_ULONG n = sizeof(blob);
    CK_ULONG m = 16;

    (void)state;

    OK(C_WrapKey(s, &kwp, with, sensitive_key(32), blob, &n));
    OK(C_UnwrapKey(s, &kwp, with, blob, n, t, 2, &again));
    OK(C_EncryptInit(s, &ecb, again));
    OK(C_Encrypt(s, block, 16, block, &m));
    OK(C_DestroyObject(s, with));
    m = 16;
    OK(C_EncryptInit(s, &ecb, again));
    RV(C_Encrypt(s, block, 16, block, &m), CKR_KEY_HANDLE_INVALID);
}

/* A raw RSA signature is the same operation as a raw RSA decryption. */
static void a_key_that_only_signs_does_not_decrypt(void **state)
{
    CK_MECHANISM gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM raw = {CKM_RSA_X_509, NULL, 0};
    CK_MECHANISM pkcs1 = {CKM_RSA_PKCS, NULL, 0};
    CK_ULONG bits = 2048;
    CK_ULONG n = 256;
    CK_ULONG m = 256;
    CK_ATTRIBUTE of_public[] = {{CKA_MODULUS_BITS, &bits, sizeof(bits)}, {CKA_ENCRYPT, &yes, 1}};
    CK_ATTRIBUTE of_private[] = {{CKA_SIGN, &yes, 1}, {CKA_DECRYPT, &no, 1}};
    CK_OBJECT_HANDLE public = 0;
    CK_OBJECT_HANDLE private = 0;
    CK_BYTE secret_text[256];
    CK_BYTE text[256];

    (void)state;

    OK(C_GenerateKeyPair(s, &gen, of_public, 2, of_private, 2, &public, &private));
    OK(C_EncryptInit(s, &pkcs1, public));
    OK(C_Encrypt(s, BYTES("secret"), secret_text, &n));
    OK(C_SignInit(s, &raw, private));
    RV(C_Sign(s, secret_text, 256, text, &m), CKR_KEY_FUNCTION_NOT_PERMITTED);
    OK(C_SignInit(s, &pkcs1, private));
    m = 256;
    OK(C_Sign(s, BYTES("text"), text, &m));
}

static void keys_are_not_wrapped_under_short_tags(void **state)
{
    CK_BYTE iv[12] = {1};
    CK_GCM_PARAMS params = {iv, 12, 96, NULL, 0, 32};
    CK_MECHANISM gcm = {CKM_AES_GCM, &params, sizeof(params)};
    CK_OBJECT_HANDLE with = KEY(32, false, {CKA_WRAP, &yes, 1});
    CK_OBJECT_HANDLE key = KEY(16, false, {CKA_EXTRACTABLE, &yes, 1});

    (void)state;

    assert_int_equal(wrap(&gcm, with, key), CKR_MECHANISM_PARAM_INVALID);
    params.ulTagBits = 96;
    assert_int_equal(wrap(&gcm, with, key), CKR_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_key_with_other_roles_cannot_wrap_sensitive_keys),
        cmocka_unit_test(a_possibly_known_key_cannot_wrap_sensitive_keys),
        cmocka_unit_test(weaker_keys_cannot_wrap_and_wrapping_keys_cannot_be_wrapped),
        cmocka_unit_test(an_unwrapped_key_is_sensitive_and_cannot_wrap),
        cmocka_unit_test(wrapping_keys_refuse_unsafe_mechanisms),
        cmocka_unit_test(authenticated_wrapping_generates_its_iv),
        cmocka_unit_test(wrap_and_unwrap_templates_are_enforced),
        cmocka_unit_test(a_derive_template_is_enforced),
        cmocka_unit_test(derivation_cannot_extract_part_of_a_sensitive_key),
        cmocka_unit_test(rsa_keys_can_wrap_sensitive_keys),
        cmocka_unit_test(an_unwrapped_session_key_is_invalidated_with_its_unwrapping_key),
        cmocka_unit_test(a_key_that_only_signs_does_not_decrypt),
        cmocka_unit_test(keys_are_not_wrapped_under_short_tags),
    };

    return cmocka_run_group_tests(tests, setup, loop_teardown);
}
