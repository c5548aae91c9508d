/* SPDX-License-Identifier: Apache-2.0
 *
 * Signatures with data recovery: RSA PKCS#1 and raw RSA (v3.2 5.13.5, 5.15.5).
 */
#include "tests/module/conform/keys.h"

static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_BYTE text[256] = "text";
static CK_BYTE sig[256];
static CK_BYTE back[256];
static CK_ULONG len;
static CK_ULONG back_len;
static CK_MECHANISM pkcs1 = {CKM_RSA_PKCS, NULL, 0};
static CK_MECHANISM raw = {CKM_RSA_X_509, NULL, 0};

static void make_keys(CK_SESSION_HANDLE s, const char *id)
{
    static const CK_ULONG bits = 2048;
    bool may = strcmp(id, "recovers") == 0;
    CK_MECHANISM gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_OBJECT_HANDLE one;
    CK_OBJECT_HANDLE two;
    CK_ATTRIBUTE public_template[] = {{CKA_TOKEN, &yes, 1},
                                      {CKA_LABEL, "conform", 7},
                                      {CKA_ID, (char *)id, strlen(id)},
                                      {CKA_VERIFY_RECOVER, may ? &yes : &no, 1},
                                      {CKA_MODULUS_BITS, (void *)&bits, sizeof(bits)}};
    CK_ATTRIBUTE private_template[] = {{CKA_TOKEN, &yes, 1},
                                       {CKA_LABEL, "conform", 7},
                                       {CKA_ID, (char *)id, strlen(id)},
                                       {CKA_SIGN_RECOVER, may ? &yes : &no, 1},
                                       {CKA_DECRYPT, &yes, 1},
                                       {CKA_PRIVATE, &yes, 1}};

    MUST(F->C_GenerateKeyPair(s, &gen, public_template, 5, private_template, 6, &one, &two));
}

/* Opens a user session and stores a public and a private key in `keys`. `may` says whether they
 * permit recovery. */
static CK_SESSION_HANDLE with_keys(bool may, CK_OBJECT_HANDLE keys[2])
{
    struct key_pair made;
    CK_SESSION_HANDLE s;

    REQUIRE(CKM_RSA_PKCS, CKF_SIGN_RECOVER | CKF_VERIFY_RECOVER);
    s = open_user();
    made = find_or_make_pair(s, may ? "recovers" : "does not recover", make_keys);
    keys[0] = made.public;
    keys[1] = made.private;
    len = sizeof(sig);
    back_len = sizeof(back);
    return s;
}

static CK_OBJECT_HANDLE keys[2];

static CK_SESSION_HANDLE signing(CK_MECHANISM *mech)
{
    CK_SESSION_HANDLE s = with_keys(true, keys);

    MUST(F->C_SignRecoverInit(s, mech, keys[1]));
    return s;
}

static CK_SESSION_HANDLE verifying(void)
{
    CK_SESSION_HANDLE s = signing(&pkcs1);

    MUST(F->C_SignRecover(s, text, 20, sig, &len));
    MUST(F->C_VerifyRecoverInit(s, &pkcs1, keys[0]));
    return s;
}

CASE(C_SignRecover, CKR_OK, "RSA PKCS#1 of 20 bytes")
{
    return F->C_SignRecover(signing(&pkcs1), text, 20, sig, &len);
}

CASE(C_SignRecover, CKR_BUFFER_TOO_SMALL, "a one-byte buffer, then a retry")
{
    CK_SESSION_HANDLE s = signing(&pkcs1);
    CK_RV rv;

    len = 1;
    rv = F->C_SignRecover(s, text, 20, sig, &len);
    CHECK(len == 256);
    MUST(F->C_SignRecover(s, text, 20, sig, &len));
    return rv;
}

CASE(C_SignRecover, CKR_ARGUMENTS_BAD, "the signature's length is NULL")
{
    return F->C_SignRecover(signing(&pkcs1), text, 20, sig, NULL);
}

CASE(C_SignRecover, CKR_DATA_LEN_RANGE, "RSA PKCS#1 with oversized input")
{
    return F->C_SignRecover(signing(&pkcs1), text, 246, sig, &len);
}

CASE_OR(C_SignRecover, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE,
        "raw RSA with input greater than the modulus")
{
    CK_BYTE large[256];

    memset(large, 0xff, sizeof(large));
    return F->C_SignRecover(signing(&raw), large, sizeof(large), sig, &len);
}

CASE(C_SignRecoverInit, CKR_OK, "RSA PKCS#1")
{
    CK_SESSION_HANDLE s = with_keys(true, keys);

    return F->C_SignRecoverInit(s, &pkcs1, keys[1]);
}

CASE(C_VerifyRecoverInit, CKR_OK, "RSA PKCS#1")
{
    CK_SESSION_HANDLE s = with_keys(true, keys);

    return F->C_VerifyRecoverInit(s, &pkcs1, keys[0]);
}

CASE(C_VerifyRecover, CKR_OK, "the data is recovered")
{
    CK_RV rv = F->C_VerifyRecover(verifying(), sig, len, back, &back_len);

    CHECK(back_len == 20 && memcmp(back, text, 20) == 0);
    return rv;
}

CASE(C_VerifyRecover, CKR_BUFFER_TOO_SMALL, "a one-byte buffer, then a retry")
{
    CK_SESSION_HANDLE s = verifying();
    CK_RV rv;

    back_len = 1;
    rv = F->C_VerifyRecover(s, sig, len, back, &back_len);
    back_len = sizeof(back);
    MUST(F->C_VerifyRecover(s, sig, len, back, &back_len));
    return rv;
}

CASE(C_VerifyRecover, CKR_ARGUMENTS_BAD, "the length is NULL")
{
    return F->C_VerifyRecover(verifying(), sig, len, back, NULL);
}

CASE(C_VerifyRecover, CKR_SIGNATURE_INVALID, "a wrong signature, even if the buffer is too small")
{
    CK_SESSION_HANDLE s = verifying();

    sig[100] ^= 1;
    back_len = 1;
    return F->C_VerifyRecover(s, sig, len, back, &back_len);
}

CASE(C_VerifyRecover, CKR_SIGNATURE_LEN_RANGE, "a signature that is too short")
{
    return F->C_VerifyRecover(verifying(), sig, len - 1, back, &back_len);
}

#define INIT(name, half, other_half)                                                           \
    CASE_AS(name##_twice, C_##name##Init, CKR_OPERATION_ACTIVE, CKR_OPERATION_ACTIVE, "twice") \
    {                                                                                          \
        CK_SESSION_HANDLE s = with_keys(true, keys);                                           \
        MUST(F->C_##name##Init(s, &pkcs1, keys[half]));                                        \
        return F->C_##name##Init(s, &pkcs1, keys[half]);                                       \
    }                                                                                          \
    CASE_AS(name##_use, C_##name##Init, CKR_KEY_FUNCTION_NOT_PERMITTED,                        \
            CKR_KEY_FUNCTION_NOT_PERMITTED, "a key that does not permit the operation")        \
    {                                                                                          \
        CK_SESSION_HANDLE s = with_keys(false, keys);                                          \
        return F->C_##name##Init(s, &pkcs1, keys[half]);                                       \
    }                                                                                          \
    CASE_AS(name##_none, C_##name##Init, CKR_KEY_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID,       \
            "a key that does not exist")                                                       \
    {                                                                                          \
        REQUIRE(CKM_RSA_PKCS, CKF_SIGN_RECOVER);                                               \
        return F->C_##name##Init(open_user(), &pkcs1, NO_HANDLE);                              \
    }                                                                                          \
    CASE_AS(name##_type, C_##name##Init, CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_TYPE_INCONSISTENT, \
            "an EC key")                                                                       \
    {                                                                                          \
        REQUIRE(CKM_RSA_PKCS, CKF_SIGN_RECOVER);                                               \
        CK_SESSION_HANDLE s = open_user();                                                     \
        return F->C_##name##Init(s, &pkcs1, pair_key(s, CKK_EC, other_half));                  \
    }                                                                                          \
    CASE_AS(name##_param, C_##name##Init, CKR_MECHANISM_PARAM_INVALID,                         \
            CKR_MECHANISM_PARAM_INVALID, "a parameter that the mechanism does not have")       \
    {                                                                                          \
        CK_SESSION_HANDLE s = with_keys(true, keys);                                           \
        return F->C_##name##Init(s, &(CK_MECHANISM){CKM_RSA_PKCS, text, 3}, keys[half]);       \
    }                                                                                          \
    CASE_AS(name##_null, C_##name##Init, CKR_ARGUMENTS_BAD, CKR_OPERATION_NOT_INITIALIZED,     \
            "NULL mechanism, nothing active")                                                  \
    {                                                                                          \
        return F->C_##name##Init(open_user(), NULL, 0);                                        \
    }                                                                                          \
    CASE_AS(name##_out, C_##name##Init, CKR_KEY_HANDLE_INVALID, CKR_USER_NOT_LOGGED_IN,        \
            "a private key after C_Logout")                                                    \
    {                                                                                          \
        CK_SESSION_HANDLE s = with_keys(true, keys);                                           \
        MUST(F->C_Logout(s));                                                                  \
        return F->C_##name##Init(s, &pkcs1, keys[1]);                                          \
    }
INIT(SignRecover, 1, CKO_PRIVATE_KEY)
INIT(VerifyRecover, 0, CKO_PUBLIC_KEY)
