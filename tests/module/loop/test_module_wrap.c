/* SPDX-License-Identifier: Apache-2.0
 *
 * End-to-end tests of C_WrapKey and C_UnwrapKey.
 */
#include "tests/module/loop/loop.h"

static CK_SESSION_HANDLE s;
static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_OBJECT_CLASS private_class = CKO_PRIVATE_KEY;
static CK_KEY_TYPE aes = CKK_AES;
static CK_KEY_TYPE ec = CKK_EC;

static int setup(void **state)
{
    int rv = loop_setup(state);

    s = loop_login();
    return rv;
}

/* --- wrapping --- */

/* Generates a sensitive AES key for wrapping and unwrapping only. */
static CK_OBJECT_HANDLE wrapping_key(CK_ULONG len, CK_ATTRIBUTE *more, CK_ULONG n_more)
{
    CK_MECHANISM gen = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE t[8] = {{CKA_VALUE_LEN, &len, sizeof(len)},
                         {CKA_WRAP, &yes, 1},
                         {CKA_UNWRAP, &yes, 1},
                         {CKA_SENSITIVE, &yes, 1}};
    CK_OBJECT_HANDLE key = 0;

    for (CK_ULONG i = 0; i < n_more; i++)
        t[4 + i] = more[i];
    OK(C_GenerateKey(s, &gen, t, 4 + n_more, &key));
    return key;
}

static CK_OBJECT_HANDLE aes_key(CK_BBOOL sensitive, CK_ULONG len)
{
    CK_MECHANISM gen = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE t[] = {{CKA_VALUE_LEN, &len, sizeof(len)},
                        {CKA_SENSITIVE, &sensitive, 1},
                        {CKA_EXTRACTABLE, &yes, 1}};
    CK_OBJECT_HANDLE key = 0;

    OK(C_GenerateKey(s, &gen, t, 3, &key));
    return key;
}

/* Asserts that both keys produce the same ciphertext. */
static void assert_same(CK_OBJECT_HANDLE one, CK_OBJECT_HANDLE two)
{
    CK_MECHANISM cbc = {CKM_AES_CBC, (CK_BYTE[16]){0}, 16};
    CK_BYTE a[16];
    CK_BYTE b[16];
    CK_ULONG n = 16;

    OK(C_EncryptInit(s, &cbc, one));
    OK(C_Encrypt(s, (CK_BYTE *)"0123456789abcdef", 16, a, &n));
    OK(C_EncryptInit(s, &cbc, two));
    OK(C_Encrypt(s, (CK_BYTE *)"0123456789abcdef", 16, b, &n));
    assert_memory_equal(a, b, 16);
}

/* Wraps `key` under `with` and unwraps it under `back`. Also tests the length query, a buffer
 * that is too small, and a modified wrapped key. */
static CK_OBJECT_HANDLE round_trip(CK_MECHANISM *m, CK_OBJECT_HANDLE with, CK_OBJECT_HANDLE back,
                                   CK_OBJECT_HANDLE key, CK_ATTRIBUTE *t, CK_ULONG n_t)
{
    CK_BYTE wrapped[4096];
    CK_ULONG asked = 0;
    CK_ULONG n;
    CK_OBJECT_HANDLE again = 0;

    OK(C_WrapKey(s, m, with, key, NULL, &asked));
    n = asked - 1;
    RV(C_WrapKey(s, m, with, key, wrapped, &n), CKR_BUFFER_TOO_SMALL);
    assert_int_equal(n, asked);
    OK(C_WrapKey(s, m, with, key, wrapped, &n));
    assert_int_equal(n, asked);
    OK(C_UnwrapKey(s, m, back, wrapped, n, t, n_t, &again));
    wrapped[n - 1] ^= 1;

    /* CBC and ECB do not detect modification. From version 3.2, OpenSSL returns random bytes for
     * invalid PKCS#1 v1.5 padding (implicit rejection). */
    if (m->mechanism != CKM_AES_CBC && m->mechanism != CKM_AES_ECB &&
        m->mechanism != CKM_AES_CBC_PAD && m->mechanism != CKM_RSA_PKCS)
        RV(C_UnwrapKey(s, m, back, wrapped, n, t, n_t, &again), CKR_WRAPPED_KEY_INVALID);
    return again;
}

static void every_aes_mechanism_wraps_and_unwraps(void **state)
{
    CK_GCM_PARAMS gcm = {(CK_BYTE *)"0123456789ab", 12, 96, (CK_BYTE *)"aad", 3, 128};
    CK_CCM_PARAMS ccm = {0, (CK_BYTE *)"0123456789ab", 12, NULL, 0, 16};
    CK_MECHANISM m[] = {{CKM_AES_KEY_WRAP, NULL, 0},
                        {CKM_AES_KEY_WRAP, (CK_BYTE *)"12345678", 8},
                        {CKM_AES_KEY_WRAP_KWP, NULL, 0},
                        {CKM_AES_KEY_WRAP_PAD, NULL, 0},
                        {CKM_AES_KEY_WRAP_PKCS7, NULL, 0},
                        {CKM_AES_ECB, NULL, 0},
                        {CKM_AES_CBC, (CK_BYTE *)"0123456789abcdef", 16},
                        {CKM_AES_CBC_PAD, (CK_BYTE *)"0123456789abcdef", 16},
                        {CKM_AES_GCM, &gcm, sizeof(gcm)},
                        {CKM_AES_CCM, &ccm, sizeof(ccm)}};
    CK_ULONG len = 24;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)},
                        {CKA_VALUE_LEN, &len, sizeof(len)}};
    CK_MECHANISM gen = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ULONG with_len = 32;
    CK_ATTRIBUTE all[] = {{CKA_VALUE_LEN, &with_len, sizeof(with_len)},
                          {CKA_WRAP, &yes, 1},
                          {CKA_UNWRAP, &yes, 1},
                          {CKA_ENCRYPT, &yes, 1},
                          {CKA_DECRYPT, &yes, 1}};
    CK_OBJECT_HANDLE with = 0;
    CK_OBJECT_HANDLE key = aes_key(false, 24);

    (void)state;

    /* A key with all of these roles may wrap only keys that are not sensitive. */
    OK(C_GenerateKey(s, &gen, all, 5, &with));
    for (size_t i = 0; i < COUNT(m); i++)
        assert_same(key, round_trip(&m[i], with, with, key, t, 3));

    /* With AES key wrap, CKA_VALUE_LEN cannot truncate the key. */
    len = 16;

    CK_BYTE wrapped[64];
    CK_ULONG n = sizeof(wrapped);
    CK_OBJECT_HANDLE again = 0;

    OK(C_WrapKey(s, &m[0], with, key, wrapped, &n));
    RV(C_UnwrapKey(s, &m[0], with, wrapped, n, t, 3, &again), CKR_TEMPLATE_INCONSISTENT);
    RV(C_UnwrapKey(s, &m[0], with, wrapped, n - 1, t, 2, &again), CKR_WRAPPED_KEY_LEN_RANGE);
    RV(C_UnwrapKey(s, &m[0], with, wrapped, n, t, 1, &again), CKR_TEMPLATE_INCOMPLETE);
    RV(C_UnwrapKey(s, &m[0], 999999, wrapped, n, t, 2, &again), CKR_UNWRAPPING_KEY_HANDLE_INVALID);
    RV(C_UnwrapKey(s, &m[0], key, wrapped, n, t, 2, &again), CKR_KEY_FUNCTION_NOT_PERMITTED);
    RV(C_WrapKey(s, &m[0], 999999, key, wrapped, &n), CKR_WRAPPING_KEY_HANDLE_INVALID);
    RV(C_WrapKey(s, &m[0], with, 999999, wrapped, &n), CKR_KEY_HANDLE_INVALID);
    n = sizeof(wrapped);
    RV(C_WrapKey(s, &m[0], with, loop_import_secret(s, CKK_GENERIC_SECRET, "8 bytes!", 8), wrapped,
                 &n),
       CKR_KEY_SIZE_RANGE);
}

static void aes_key_wrap_pads_a_secret_key_with_zeros(void **state)
{
    static const char value[24] = "a key of twenty byte";
    CK_MECHANISM kw = {CKM_AES_KEY_WRAP, NULL, 0};
    CK_KEY_TYPE generic = CKK_GENERIC_SECRET;
    CK_BBOOL is_sensitive = CK_FALSE;
    CK_ULONG len = 20;
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &generic, sizeof(generic)},
                        {CKA_SENSITIVE, &is_sensitive, 1},
                        {CKA_EXTRACTABLE, &yes, 1},
                        {CKA_VALUE_LEN, &len, sizeof(len)}};
    CK_ATTRIBUTE roles[] = {{CKA_VALUE_LEN, &(CK_ULONG){32}, sizeof(CK_ULONG)},
                            {CKA_WRAP, &yes, 1},
                            {CKA_UNWRAP, &yes, 1},
                            {CKA_ENCRYPT, &yes, 1},
                            {CKA_DECRYPT, &yes, 1}};
    CK_OBJECT_HANDLE key = loop_import_secret(s, generic, value, 20);
    CK_OBJECT_HANDLE with = 0;
    CK_BYTE bytes[32];
    CK_ULONG n = sizeof(bytes);

    (void)state;
    OK(C_GenerateKey(s, &(CK_MECHANISM){CKM_AES_KEY_GEN, NULL, 0}, roles, COUNT(roles), &with));

    /* Without CKA_VALUE_LEN, the padding is part of the key. */
    for (CK_ULONG n_t = 4; n_t <= 5; n_t++) {
        CK_ATTRIBUTE found = {CKA_VALUE, bytes, sizeof(bytes)};

        OK(C_GetAttributeValue(s, round_trip(&kw, with, with, key, t, n_t), &found, 1));
        assert_int_equal(found.ulValueLen, n_t == 5 ? 20 : 24);
        assert_memory_equal(bytes, value, found.ulValueLen);
    }

    len = 19;
    OK(C_WrapKey(s, &kw, with, key, bytes, &n));
    RV(C_UnwrapKey(s, &kw, with, bytes, n, t, 5, &key), CKR_TEMPLATE_INCONSISTENT);
}

static void wrapping_keys_wrap_sensitive_keys(void **state)
{
    CK_MECHANISM kw = {CKM_AES_KEY_WRAP, NULL, 0};
    CK_MECHANISM kwp = {CKM_AES_KEY_WRAP_KWP, NULL, 0};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_OBJECT_HANDLE with = wrapping_key(32, NULL, 0);
    CK_OBJECT_HANDLE key = aes_key(true, 32);
    CK_OBJECT_HANDLE again;
    CK_BBOOL sensitive = 0;
    CK_BBOOL always = 1;
    CK_BBOOL never = 1;
    CK_BBOOL extractable = 0;
    CK_BBOOL local = 1;
    CK_ATTRIBUTE get[] = {{CKA_SENSITIVE, &sensitive, 1},
                          {CKA_ALWAYS_SENSITIVE, &always, 1},
                          {CKA_NEVER_EXTRACTABLE, &never, 1},
                          {CKA_EXTRACTABLE, &extractable, 1},
                          {CKA_LOCAL, &local, 1}};

    (void)state;

    again = round_trip(&kw, with, with, key, t, 2);
    assert_same(key, again);
    OK(C_GetAttributeValue(s, again, get, 5));
    assert_true(sensitive && extractable && !always && !never && !local);
    assert_same(key, round_trip(&kwp, with, with, key, t, 2));
}

static void private_keys_are_wrapped_as_pkcs8(void **state)
{
    static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    CK_MECHANISM gen = {CKM_EC_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM rsa_gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM kwp = {CKM_AES_KEY_WRAP_KWP, NULL, 0};
    CK_MECHANISM ecdsa = {CKM_ECDSA_SHA256, NULL, 0};
    CK_MECHANISM pkcs1 = {CKM_SHA256_RSA_PKCS, NULL, 0};
    CK_ULONG bits = 2048;
    CK_ULONG n = 512;
    CK_KEY_TYPE rsa = CKK_RSA;
    CK_ATTRIBUTE public[] = {{CKA_EC_PARAMS, p256, sizeof(p256)}};
    CK_ATTRIBUTE rsa_public[] = {{CKA_MODULUS_BITS, &bits, sizeof(bits)}};
    CK_ATTRIBUTE private[] = {
        {CKA_EXTRACTABLE, &yes, 1}, {CKA_SIGN, &yes, 1}, {CKA_SENSITIVE, &yes, 1}};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &private_class, sizeof(private_class)},
                        {CKA_KEY_TYPE, &ec, sizeof(ec)},
                        {CKA_SIGN, &yes, 1}};
    CK_OBJECT_HANDLE with = wrapping_key(32, NULL, 0);
    CK_OBJECT_HANDLE pub;
    CK_OBJECT_HANDLE key;
    CK_OBJECT_HANDLE again;
    CK_BYTE signature[512];

    (void)state;

    OK(C_GenerateKeyPair(s, &gen, public, 1, private, 3, &pub, &key));
    again = round_trip(&kwp, with, with, key, t, 3);
    OK(C_SignInit(s, &ecdsa, again));
    OK(C_Sign(s, BYTES("text"), signature, &n));
    OK(C_VerifyInit(s, &ecdsa, pub));
    OK(C_Verify(s, BYTES("text"), signature, n));

    CK_BYTE wrapped[4096];
    CK_ULONG len = sizeof(wrapped);
    OK(C_WrapKey(s, &kwp, with, key, wrapped, &len));
    t[1].pValue = &rsa; /* the wrong key type */
    RV(C_UnwrapKey(s, &kwp, with, wrapped, len, t, 3, &again), CKR_WRAPPED_KEY_INVALID);

    OK(C_GenerateKeyPair(s, &rsa_gen, rsa_public, 1, private, 3, &pub, &key));
    again = round_trip(&kwp, with, with, key, t, 3);
    n = sizeof(signature);
    OK(C_SignInit(s, &pkcs1, again));
    OK(C_Sign(s, BYTES("text"), signature, &n));
    OK(C_VerifyInit(s, &pkcs1, pub));
    OK(C_Verify(s, BYTES("text"), signature, n));
}

static void rsa_wraps(void **state)
{
    CK_RSA_PKCS_OAEP_PARAMS oaep = {CKM_SHA256, CKG_MGF1_SHA256, CKZ_DATA_SPECIFIED, NULL, 0};
    CK_RSA_AES_KEY_WRAP_PARAMS both = {256, &oaep};
    CK_MECHANISM gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM m[] = {{CKM_RSA_PKCS, NULL, 0},
                        {CKM_RSA_PKCS_OAEP, &oaep, sizeof(oaep)},
                        {CKM_RSA_AES_KEY_WRAP, &both, sizeof(both)}};
    CK_ULONG bits = 2048;
    CK_ATTRIBUTE public[] = {{CKA_MODULUS_BITS, &bits, sizeof(bits)}, {CKA_WRAP, &yes, 1}};
    CK_ATTRIBUTE private[] = {{CKA_UNWRAP, &yes, 1}, {CKA_DECRYPT, &yes, 1}};
    CK_ATTRIBUTE t[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                        {CKA_KEY_TYPE, &aes, sizeof(aes)}};
    CK_OBJECT_HANDLE pub;
    CK_OBJECT_HANDLE key;
    CK_OBJECT_HANDLE secret = aes_key(false, 32);

    (void)state;

    /* These are session objects, so only the module holds the public key. */
    OK(C_GenerateKeyPair(s, &gen, public, 2, private, 2, &pub, &key));
    for (size_t i = 0; i < COUNT(m); i++)
        assert_same(secret, round_trip(&m[i], pub, key, secret, t, 2));

    CK_BYTE wrapped[1024];
    CK_ULONG n = sizeof(wrapped);
    RV(C_WrapKey(s, &m[0], key, secret, wrapped, &n), CKR_WRAPPING_KEY_TYPE_INCONSISTENT);
    RV(C_WrapKey(s, &m[0], pub, loop_import_secret(s, CKK_GENERIC_SECRET, wrapped, 246), wrapped,
                 &n),
       CKR_KEY_SIZE_RANGE);
    both.ulAESKeyBits = 100;
    RV(C_WrapKey(s, &m[2], pub, secret, wrapped, &n), CKR_MECHANISM_PARAM_INVALID);
}

/* A session copy of a sensitive key is an alias, but restrictions set on the copy apply to it. */
static void restrictions_on_a_session_copy_are_enforced(void **state)
{
    CK_MECHANISM gen = {CKM_AES_KEY_GEN, NULL, 0};
    CK_MECHANISM kw = {CKM_AES_KEY_WRAP, NULL, 0};
    CK_MECHANISM hash = {CKM_SHA256_KEY_DERIVATION, NULL, 0};
    CK_ULONG len = 32;
    CK_ULONG n = 64;
    CK_ATTRIBUTE t[] = {{CKA_VALUE_LEN, &len, sizeof(len)},
                        {CKA_SENSITIVE, &yes, 1},
                        {CKA_EXTRACTABLE, &yes, 1},
                        {CKA_TOKEN, &yes, 1},
                        {CKA_DERIVE, &yes, 1}};
    CK_ATTRIBUTE less[] = {{CKA_TOKEN, &no, 1}, {CKA_EXTRACTABLE, &no, 1}, {CKA_DERIVE, &no, 1}};
    CK_OBJECT_HANDLE key = 0;
    CK_OBJECT_HANDLE copy = 0;
    CK_OBJECT_HANDLE with = wrapping_key(32, NULL, 0);
    CK_OBJECT_HANDLE derived = 0;
    CK_BYTE wrapped[64];

    (void)state;

    OK(C_GenerateKey(s, &gen, t, 5, &key));
    OK(C_CopyObject(s, key, less, 1, &copy));
    OK(C_WrapKey(s, &kw, with, copy, wrapped, &n));
    OK(C_DeriveKey(s, &hash, copy, NULL, 0, &derived));
    OK(C_SetAttributeValue(s, copy, less + 1, 2));
    RV(C_WrapKey(s, &kw, with, copy, wrapped, &n), CKR_KEY_UNEXTRACTABLE);
    RV(C_DeriveKey(s, &hash, copy, NULL, 0, &derived), CKR_KEY_FUNCTION_NOT_PERMITTED);
    OK(C_DestroyObject(s, key));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_aes_mechanism_wraps_and_unwraps),
        cmocka_unit_test(aes_key_wrap_pads_a_secret_key_with_zeros),
        cmocka_unit_test(wrapping_keys_wrap_sensitive_keys),
        cmocka_unit_test(private_keys_are_wrapped_as_pkcs8),
        cmocka_unit_test(rsa_wraps),
        cmocka_unit_test(restrictions_on_a_session_copy_are_enforced),
    };

    return cmocka_run_group_tests(tests, setup, loop_teardown);
}
