/* SPDX-License-Identifier: Apache-2.0
 *
 * Key generation, wrapping, unwrapping and derivation (v2.40 5.14).
 */
#include "tests/module/conform/keys.h"

static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_ULONG aes_len = 32;
static CK_ULONG bad_len = 17;
static CK_ULONG rsa_bits = 2048;
static CK_ULONG tiny_bits = 17;
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_OBJECT_CLASS data_class = CKO_DATA;
static CK_KEY_TYPE aes_type = CKK_AES;
static CK_MECHANISM aes_gen = {CKM_AES_KEY_GEN, NULL, 0};
static CK_MECHANISM ec_gen = {CKM_EC_KEY_PAIR_GEN, NULL, 0};
static CK_MECHANISM rsa_gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};

/* --- C_GenerateKey --- */

static CK_RV generate(CK_SESSION_HANDLE s, CK_MECHANISM *mech, CK_ATTRIBUTE *template, CK_ULONG n)
{
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_RV rv = F->C_GenerateKey(s, mech, template, n, &key);

    if (rv == CKR_OK)
        CHECK(key != CK_INVALID_HANDLE);
    return rv;
}

static CK_RV generate_aes(CK_SESSION_HANDLE s, CK_ATTRIBUTE more)
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)}, more};

    return generate(s, &aes_gen, template, 2);
}

CASE(C_GenerateKey, CKR_OK,
     "AES: local, never extractable, always sensitive; mechanism and type are right")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;
    CK_BBOOL local = 0;
    CK_BBOOL always = 0;
    CK_BBOOL never = 0;
    CK_KEY_TYPE type = 0;
    CK_MECHANISM_TYPE by = 0;
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)},
                               {CKA_SENSITIVE, &yes, 1},
                               {CKA_EXTRACTABLE, &no, 1}};
    CK_ATTRIBUTE read[] = {{CKA_LOCAL, &local, 1},
                           {CKA_ALWAYS_SENSITIVE, &always, 1},
                           {CKA_NEVER_EXTRACTABLE, &never, 1},
                           {CKA_KEY_TYPE, &type, sizeof(type)},
                           {CKA_KEY_GEN_MECHANISM, &by, sizeof(by)}};
    CK_RV rv = F->C_GenerateKey(s, &aes_gen, template, 3, &key);

    MUST(F->C_GetAttributeValue(s, key, read, 5));
    CHECK(local && always && never && type == CKK_AES && by == CKM_AES_KEY_GEN);
    return rv;
}

CASE(C_GenerateKey, CKR_OK, "a class and a type that match the mechanism")
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)},
                               {CKA_CLASS, &secret_class, sizeof(secret_class)},
                               {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)}};

    return generate(open_user(), &aes_gen, template, 3);
}

CASE(C_GenerateKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    return generate(open_user(), &(CK_MECHANISM){NO_MECHANISM, NULL, 0}, NULL, 0);
}

CASE(C_GenerateKey, CKR_MECHANISM_INVALID, "a key pair generation mechanism")
{
    return generate(open_user(), &ec_gen, NULL, 0);
}

CASE(C_GenerateKey, CKR_MECHANISM_PARAM_INVALID, "AES with a parameter")
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)}};

    return generate(open_user(), &(CK_MECHANISM){CKM_AES_KEY_GEN, p256, sizeof(p256)}, template, 1);
}

CASE(C_GenerateKey, CKR_TEMPLATE_INCOMPLETE, "AES without length")
{
    return generate(open_user(), &aes_gen, NULL, 0);
}

CASE_OR(C_GenerateKey, CKR_ATTRIBUTE_VALUE_INVALID, CKR_KEY_SIZE_RANGE, "AES of 17 bytes")
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &bad_len, sizeof(bad_len)}};

    return generate(open_user(), &aes_gen, template, 1);
}

CASE(C_GenerateKey, CKR_TEMPLATE_INCONSISTENT, "a different class")
{
    return generate_aes(open_user(), (CK_ATTRIBUTE){CKA_CLASS, &data_class, sizeof(data_class)});
}

CASE_OR(C_GenerateKey, CKR_ATTRIBUTE_READ_ONLY, CKR_TEMPLATE_INCONSISTENT, "a value")
{
    return generate_aes(open_user(), (CK_ATTRIBUTE){CKA_VALUE, p256, sizeof(p256)});
}

CASE_OR(C_GenerateKey, CKR_ATTRIBUTE_TYPE_INVALID, CKR_TEMPLATE_INCONSISTENT,
        "an attribute that does not exist")
{
    return generate_aes(open_user(), (CK_ATTRIBUTE){0x0fff0000, p256, 1});
}

CASE_OR(C_GenerateKey, CKR_ATTRIBUTE_VALUE_INVALID, CKR_TEMPLATE_INCONSISTENT,
        "a boolean of four bytes")
{
    return generate_aes(open_user(), (CK_ATTRIBUTE){CKA_ENCRYPT, p256, 4});
}

CASE(C_GenerateKey, CKR_SESSION_READ_ONLY, "a token key in a read-only session")
{
    CK_SESSION_HANDLE s = open_ro();

    MUST(F->C_Login(s, CKU_USER, TEXT(user_pin)));
    return generate_aes(s, (CK_ATTRIBUTE){CKA_TOKEN, &yes, 1});
}

CASE(C_GenerateKey, CKR_USER_NOT_LOGGED_IN, "a private key, not logged in")
{
    return generate_aes(open_rw(), (CK_ATTRIBUTE){CKA_PRIVATE, &yes, 1});
}

CASE(C_GenerateKey, CKR_ARGUMENTS_BAD, "phKey is NULL")
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)}};

    return F->C_GenerateKey(open_user(), &aes_gen, template, 1, NULL);
}

CASE(C_GenerateKey, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    CK_ATTRIBUTE template[] = {{CKA_VALUE_LEN, &aes_len, sizeof(aes_len)}};

    return generate(open_user(), NULL, template, 1);
}

CASE(C_GenerateKey, CKR_ARGUMENTS_BAD, "pTemplate is NULL with a nonzero ulCount")
{
    return generate(open_user(), &aes_gen, NULL, 2);
}

/* --- C_GenerateKeyPair --- */

static CK_RV generate_pair(CK_SESSION_HANDLE s, CK_MECHANISM *mech, CK_ATTRIBUTE public,
                           CK_ATTRIBUTE private)
{
    CK_OBJECT_HANDLE one = CK_INVALID_HANDLE;
    CK_OBJECT_HANDLE two = CK_INVALID_HANDLE;
    CK_RV rv = F->C_GenerateKeyPair(s, mech, &public, public.type == CKA_VENDOR_DEFINED ? 0 : 1,
                                    &private, 1, &one, &two);

    if (rv == CKR_OK)
        CHECK(one != CK_INVALID_HANDLE && two != CK_INVALID_HANDLE && one != two);
    return rv;
}

static CK_ATTRIBUTE curve = {CKA_EC_PARAMS, p256, sizeof(p256)};
static CK_ATTRIBUTE sign = {CKA_SIGN, &yes, 1};
static CK_ATTRIBUTE nothing = {CKA_VENDOR_DEFINED, NULL, 0};

CASE(C_GenerateKeyPair, CKR_OK, "EC P-256; the point can be read, the private value cannot")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE one = 0;
    CK_OBJECT_HANDLE two = 0;
    CK_ATTRIBUTE read = {CKA_EC_POINT, NULL, 0};
    CK_ATTRIBUTE secret = {CKA_VALUE, NULL, 0};
    CK_ATTRIBUTE sensitive = {CKA_SENSITIVE, &yes, 1};
    CK_RV rv = F->C_GenerateKeyPair(s, &ec_gen, &curve, 1, &sensitive, 1, &one, &two);

    MUST(F->C_GetAttributeValue(s, one, &read, 1));
    CHECK(read.ulValueLen == 67);
    CHECK(F->C_GetAttributeValue(s, two, &secret, 1) == CKR_ATTRIBUTE_SENSITIVE);
    return rv;
}

CASE(C_GenerateKeyPair, CKR_OK, "RSA 2048 without a public exponent: 65537")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE one = 0;
    CK_OBJECT_HANDLE two = 0;
    CK_BYTE e[8];
    CK_ATTRIBUTE bits = {CKA_MODULUS_BITS, &rsa_bits, sizeof(rsa_bits)};
    CK_ATTRIBUTE read = {CKA_PUBLIC_EXPONENT, e, sizeof(e)};
    CK_RV rv = F->C_GenerateKeyPair(s, &rsa_gen, &bits, 1, &sign, 1, &one, &two);

    if (rv != CKR_OK)
        return rv;

    MUST(F->C_GetAttributeValue(s, one, &read, 1));
    CHECK(read.ulValueLen == 3 && memcmp(e, "\1\0\1", 3) == 0);
    return rv;
}

CASE(C_GenerateKeyPair, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    return generate_pair(open_user(), &(CK_MECHANISM){NO_MECHANISM, NULL, 0}, curve, sign);
}

CASE(C_GenerateKeyPair, CKR_MECHANISM_INVALID, "a secret key generation mechanism")
{
    return generate_pair(open_user(), &aes_gen, curve, sign);
}

CASE(C_GenerateKeyPair, CKR_TEMPLATE_INCOMPLETE, "EC without curve")
{
    return generate_pair(open_user(), &ec_gen, nothing, sign);
}

CASE(C_GenerateKeyPair, CKR_TEMPLATE_INCOMPLETE, "RSA without size")
{
    return generate_pair(open_user(), &rsa_gen, nothing, sign);
}

CASE_OR(C_GenerateKeyPair, CKR_KEY_SIZE_RANGE, CKR_ATTRIBUTE_VALUE_INVALID, "RSA of 17 bits")
{
    return generate_pair(open_user(), &rsa_gen,
                         (CK_ATTRIBUTE){CKA_MODULUS_BITS, &tiny_bits, sizeof(tiny_bits)}, sign);
}

CASE(C_GenerateKeyPair, CKR_CURVE_NOT_SUPPORTED, "EC on a curve that does not exist")
{
    static CK_BYTE oid[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x77};

    return generate_pair(open_user(), &ec_gen, (CK_ATTRIBUTE){CKA_EC_PARAMS, oid, sizeof(oid)},
                         sign);
}

CASE_OR(C_GenerateKeyPair, CKR_DOMAIN_PARAMS_INVALID, CKR_CURVE_NOT_SUPPORTED,
        "EC with malformed parameters")
{
    return generate_pair(open_user(), &ec_gen, (CK_ATTRIBUTE){CKA_EC_PARAMS, "\x55\x55", 2}, sign);
}

CASE_OR(C_GenerateKeyPair, CKR_DOMAIN_PARAMS_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
        "EC with empty parameters")
{
    return generate_pair(open_user(), &ec_gen, (CK_ATTRIBUTE){CKA_EC_PARAMS, NULL, 0}, sign);
}

CASE_OR(C_GenerateKeyPair, CKR_TEMPLATE_INCONSISTENT, CKR_ATTRIBUTE_VALUE_INVALID,
        "the wrong class in the private template")
{
    return generate_pair(open_user(), &ec_gen, curve,
                         (CK_ATTRIBUTE){CKA_CLASS, &data_class, sizeof(data_class)});
}

CASE(C_GenerateKeyPair, CKR_SESSION_READ_ONLY, "a token key in a read-only session")
{
    CK_SESSION_HANDLE s = open_ro();

    MUST(F->C_Login(s, CKU_USER, TEXT(user_pin)));
    return generate_pair(s, &ec_gen, curve, (CK_ATTRIBUTE){CKA_TOKEN, &yes, 1});
}

CASE(C_GenerateKeyPair, CKR_USER_NOT_LOGGED_IN, "a private key, not logged in")
{
    return generate_pair(open_rw(), &ec_gen, curve, (CK_ATTRIBUTE){CKA_PRIVATE, &yes, 1});
}

CASE(C_GenerateKeyPair, CKR_ARGUMENTS_BAD, "phPrivateKey is NULL")
{
    CK_OBJECT_HANDLE one;

    return F->C_GenerateKeyPair(open_user(), &ec_gen, &curve, 1, &sign, 1, &one, NULL);
}

CASE(C_GenerateKeyPair, CKR_ARGUMENTS_BAD, "phPublicKey is NULL")
{
    CK_OBJECT_HANDLE two;

    return F->C_GenerateKeyPair(open_user(), &ec_gen, &curve, 1, &sign, 1, NULL, &two);
}

CASE(C_GenerateKeyPair, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    return generate_pair(open_user(), NULL, curve, sign);
}

/* --- C_WrapKey, C_UnwrapKey --- */

static CK_MECHANISM kw = {CKM_AES_KEY_WRAP, NULL, 0};
static CK_BYTE wrapped[64];
static CK_ULONG wrapped_len;

static CK_SESSION_HANDLE need_wrap(void)
{
    REQUIRE(CKM_AES_KEY_WRAP, CKF_WRAP | CKF_UNWRAP);
    wrapped_len = sizeof(wrapped);
    return open_user();
}

static CK_RV unwrap(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE by, CK_ULONG n)
{
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                               {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)},
                               {CKA_EXTRACTABLE, &yes, 1},
                               {CKA_ENCRYPT, &yes, 1}};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    return F->C_UnwrapKey(s, &kw, by, wrapped, n, template, 4, &key);
}

CASE(C_WrapKey, CKR_OK, "an AES key under an AES key; the unwrapped key is not local")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);
    CK_OBJECT_HANDLE key = 0;
    CK_RV rv = F->C_WrapKey(s, &kw, by, secret_key(s, MAY_ENCRYPT), wrapped, &wrapped_len);
    CK_BBOOL local = CK_TRUE;
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                               {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)}};
    CK_ATTRIBUTE read = {CKA_LOCAL, &local, 1};

    if (rv != CKR_OK)
        return rv;

    CHECK(wrapped_len == 40);
    MUST(F->C_UnwrapKey(s, &kw, by, wrapped, wrapped_len, template, 2, &key));
    MUST(F->C_GetAttributeValue(s, key, &read, 1));
    CHECK(!local);
    return rv;
}

CASE(C_WrapKey, CKR_OK, "a length query")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_RV rv = F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT), NULL,
                            &wrapped_len);

    CHECK(rv != CKR_OK || wrapped_len >= 40);
    return rv;
}

CASE(C_WrapKey, CKR_BUFFER_TOO_SMALL, "a one-byte buffer")
{
    CK_SESSION_HANDLE s = need_wrap();

    wrapped_len = 1;
    return F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT), wrapped,
                        &wrapped_len);
}

CASE(C_WrapKey, CKR_ARGUMENTS_BAD, "the length is NULL")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT), wrapped, NULL);
}

CASE(C_WrapKey, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, NULL, secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT), wrapped,
                        &wrapped_len);
}

CASE(C_WrapKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0}, secret_key(s, MAY_WRAP),
                        secret_key(s, MAY_ENCRYPT), wrapped, &wrapped_len);
}

CASE(C_WrapKey, CKR_WRAPPING_KEY_HANDLE_INVALID, "a wrapping key that does not exist")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, NO_HANDLE, secret_key(s, MAY_ENCRYPT), wrapped, &wrapped_len);
}

CASE(C_WrapKey, CKR_KEY_HANDLE_INVALID, "a key that does not exist")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP), NO_HANDLE, wrapped, &wrapped_len);
}

CASE(C_WrapKey, CKR_WRAPPING_KEY_TYPE_INCONSISTENT, "an RSA key for an AES mechanism")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, pair_key(s, CKK_RSA, CKO_PUBLIC_KEY), secret_key(s, MAY_ENCRYPT),
                        wrapped, &wrapped_len);
}

CASE(C_WrapKey, CKR_KEY_FUNCTION_NOT_PERMITTED, "a wrapping key that does not permit the operation")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, secret_key(s, MAY_ENCRYPT), secret_key(s, MAY_ENCRYPT), wrapped,
                        &wrapped_len);
}

CASE(C_WrapKey, CKR_KEY_UNEXTRACTABLE, "an unextractable key")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP),
                        secret_key(s, MAY_ENCRYPT | IS_UNEXTRACTABLE), wrapped, &wrapped_len);
}

CASE_OR(C_WrapKey, CKR_KEY_NOT_WRAPPABLE, CKR_KEY_HANDLE_INVALID, "a public key")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_WrapKey(s, &kw, secret_key(s, MAY_WRAP), pair_key(s, CKK_EC, CKO_PUBLIC_KEY),
                        wrapped, &wrapped_len);
}

CASE(C_UnwrapKey, CKR_WRAPPED_KEY_INVALID, "a changed byte")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);

    MUST(F->C_WrapKey(s, &kw, by, secret_key(s, MAY_ENCRYPT), wrapped, &wrapped_len));
    wrapped[3] ^= 1;
    return unwrap(s, by, wrapped_len);
}

CASE_OR(C_UnwrapKey, CKR_WRAPPED_KEY_LEN_RANGE, CKR_WRAPPED_KEY_INVALID, "an impossible length")
{
    CK_SESSION_HANDLE s = need_wrap();

    return unwrap(s, secret_key(s, MAY_WRAP), 23);
}

CASE(C_UnwrapKey, CKR_UNWRAPPING_KEY_HANDLE_INVALID, "an unwrapping key that does not exist")
{
    return unwrap(need_wrap(), NO_HANDLE, 24);
}

CASE(C_UnwrapKey, CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT, "an EC key for an AES mechanism")
{
    CK_SESSION_HANDLE s = need_wrap();

    return unwrap(s, pair_key(s, CKK_EC, CKO_PRIVATE_KEY), 24);
}

CASE(C_UnwrapKey, CKR_KEY_FUNCTION_NOT_PERMITTED,
     "an unwrapping key that does not permit the operation")
{
    CK_SESSION_HANDLE s = need_wrap();

    return unwrap(s, secret_key(s, MAY_ENCRYPT), 24);
}

CASE(C_UnwrapKey, CKR_TEMPLATE_INCOMPLETE, "no class and type")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);
    CK_OBJECT_HANDLE key;

    MUST(F->C_WrapKey(s, &kw, by, secret_key(s, MAY_ENCRYPT), wrapped, &wrapped_len));
    return F->C_UnwrapKey(s, &kw, by, wrapped, wrapped_len, NULL, 0, &key);
}

CASE(C_UnwrapKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_OBJECT_HANDLE key;

    return F->C_UnwrapKey(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0}, secret_key(s, MAY_WRAP),
                          wrapped, 24, NULL, 0, &key);
}

CASE(C_UnwrapKey, CKR_ARGUMENTS_BAD, "phKey is NULL")
{
    CK_SESSION_HANDLE s = need_wrap();

    return F->C_UnwrapKey(s, &kw, secret_key(s, MAY_WRAP), wrapped, 24, NULL, 0, NULL);
}

CASE(C_UnwrapKey, CKR_ARGUMENTS_BAD, "the wrapped key is NULL with a nonzero length")
{
    CK_SESSION_HANDLE s = need_wrap();
    CK_OBJECT_HANDLE key;

    return F->C_UnwrapKey(s, &kw, secret_key(s, MAY_WRAP), NULL, 24, NULL, 0, &key);
}

/* --- C_DeriveKey --- */

static CK_BYTE point[80];

/* Derives an AES key with ECDH. `more` is added to the template. */
static CK_RV derive(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE base, CK_ECDH1_DERIVE_PARAMS params,
                    CK_ATTRIBUTE more)
{
    CK_ULONG n = 32;
    CK_MECHANISM mech = {CKM_ECDH1_DERIVE, &params, sizeof(params)};
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                               {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)},
                               {CKA_VALUE_LEN, &n, sizeof(n)},
                               {CKA_PRIVATE, &no, 1},
                               more};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    return F->C_DeriveKey(s, &mech, base, template, 5, &key);
}

static CK_ECDH1_DERIVE_PARAMS own_point(CK_SESSION_HANDLE s)
{
    CK_ATTRIBUTE read = {CKA_EC_POINT, point, sizeof(point)};

    MUST(F->C_GetAttributeValue(s, pair_key(s, CKK_EC, CKO_PUBLIC_KEY), &read, 1));
    return (CK_ECDH1_DERIVE_PARAMS){CKD_NULL, 0, NULL, read.ulValueLen - 2, point + 2};
}

static CK_SESSION_HANDLE need_ecdh(void)
{
    REQUIRE(CKM_ECDH1_DERIVE, CKF_DERIVE);
    return open_user();
}

static CK_ATTRIBUTE may_encrypt = {CKA_ENCRYPT, &yes, 1};

CASE(C_DeriveKey, CKR_OK, "ECDH")
{
    CK_SESSION_HANDLE s = need_ecdh();

    return derive(s, pair_key(s, CKK_EC, CKO_PRIVATE_KEY), own_point(s), may_encrypt);
}

CASE(C_DeriveKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    return F->C_DeriveKey(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0}, secret_key(s, MAY_DERIVE),
                          NULL, 0, &key);
}

CASE(C_DeriveKey, CKR_MECHANISM_PARAM_INVALID, "ECDH without parameters")
{
    CK_SESSION_HANDLE s = need_ecdh();
    CK_OBJECT_HANDLE key;

    return F->C_DeriveKey(s, &(CK_MECHANISM){CKM_ECDH1_DERIVE, NULL, 0},
                          pair_key(s, CKK_EC, CKO_PRIVATE_KEY), NULL, 0, &key);
}

CASE(C_DeriveKey, CKR_MECHANISM_PARAM_INVALID, "ECDH with a point that is not on the curve")
{
    CK_SESSION_HANDLE s = need_ecdh();
    CK_ECDH1_DERIVE_PARAMS params = own_point(s);

    point[10] ^= 1;
    return derive(s, pair_key(s, CKK_EC, CKO_PRIVATE_KEY), params, may_encrypt);
}

CASE_OR(C_DeriveKey, CKR_KEY_HANDLE_INVALID, CKR_OBJECT_HANDLE_INVALID,
        "a base key that does not exist")
{
    CK_SESSION_HANDLE s = need_ecdh();

    return derive(s, NO_HANDLE, own_point(s), may_encrypt);
}

CASE(C_DeriveKey, CKR_KEY_TYPE_INCONSISTENT, "ECDH with an AES key")
{
    CK_SESSION_HANDLE s = need_ecdh();

    return derive(s, secret_key(s, MAY_DERIVE), own_point(s), may_encrypt);
}

CASE(C_DeriveKey, CKR_KEY_FUNCTION_NOT_PERMITTED, "a base key that does not permit the operation")
{
    CK_SESSION_HANDLE s = need_ecdh();
    CK_OBJECT_HANDLE one;
    CK_OBJECT_HANDLE two;

    MUST(F->C_GenerateKeyPair(s, &ec_gen, &curve, 1, &sign, 1, &one, &two));
    return derive(s, two, own_point(s), may_encrypt);
}

CASE_OR(C_DeriveKey, CKR_ATTRIBUTE_VALUE_INVALID, CKR_TEMPLATE_INCONSISTENT,
        "a boolean of four bytes")
{
    CK_SESSION_HANDLE s = need_ecdh();

    return derive(s, pair_key(s, CKK_EC, CKO_PRIVATE_KEY), own_point(s),
                  (CK_ATTRIBUTE){CKA_ENCRYPT, p256, 4});
}

CASE(C_DeriveKey, CKR_SESSION_READ_ONLY, "a token key in a read-only session")
{
    CK_SESSION_HANDLE s = need_ecdh();

    return derive(open_ro(), pair_key(s, CKK_EC, CKO_PRIVATE_KEY), own_point(s),
                  (CK_ATTRIBUTE){CKA_TOKEN, &yes, 1});
}

CASE(C_DeriveKey, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    return F->C_DeriveKey(s, NULL, secret_key(s, MAY_DERIVE), NULL, 0, &key);
}
