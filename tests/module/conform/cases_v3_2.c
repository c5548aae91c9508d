/* SPDX-License-Identifier: Apache-2.0
 *
 * Functions added in PKCS#11 3.2: C_VerifySignature, authenticated wrapping, encapsulation,
 * validation flags and asynchronous calls (v3.2 5.15, 5.18, 5.21, 5.22).
 */
#include "tests/module/conform/keys.h"

static CK_BBOOL yes = CK_TRUE;
static CK_BYTE text[40] = "a message of forty bytes, or less";
static CK_BYTE sig[64];
static CK_BYTE wrapped[128];
static CK_BYTE iv[12];
static CK_ULONG len;
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_KEY_TYPE aes_type = CKK_AES;
static CK_MECHANISM ecdsa = {CKM_ECDSA_SHA256, NULL, 0};

/* --- C_VerifySignature --- */

static CK_SESSION_HANDLE with_signature(void)
{
    CK_SESSION_HANDLE s = open_user();

    (void)F32;
    len = sizeof(sig);
    MUST(F->C_SignInit(s, &ecdsa, pair_key(s, CKK_EC, CKO_PRIVATE_KEY)));
    MUST(F->C_Sign(s, text, 40, sig, &len));
    return s;
}

static CK_RV begin(CK_SESSION_HANDLE s)
{
    return F32->C_VerifySignatureInit(s, &ecdsa, pair_key(s, CKK_EC, CKO_PUBLIC_KEY), sig, len);
}

CASE(C_VerifySignature, CKR_OK, "a valid signature")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    return F32->C_VerifySignature(s, text, 40);
}

CASE(C_VerifySignature, CKR_SIGNATURE_INVALID, "an invalid signature; the operation ends")
{
    CK_SESSION_HANDLE s = with_signature();
    CK_RV rv;

    sig[40] ^= 1;
    MUST(begin(s));
    rv = F32->C_VerifySignature(s, text, 40);
    MUST(begin(s));
    return rv;
}

CASE(C_VerifySignature, CKR_OPERATION_NOT_INITIALIZED, "no operation is active")
{
    return F32->C_VerifySignature(open_user(), text, 40);
}

CASE(C_VerifySignature, CKR_ARGUMENTS_BAD, "NULL data with a nonzero length")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    return F32->C_VerifySignature(s, NULL, 40);
}

CASE(C_VerifySignatureInit, CKR_OPERATION_ACTIVE, "twice")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    return begin(s);
}

CASE(C_VerifySignatureInit, CKR_SIGNATURE_LEN_RANGE,
     "a signature that is too short, reported by either call")
{
    CK_SESSION_HANDLE s = with_signature();
    CK_RV rv;

    len = 63;
    rv = begin(s);
    return rv != CKR_OK ? rv : F32->C_VerifySignature(s, text, 40);
}

CASE(C_VerifySignatureInit, CKR_KEY_HANDLE_INVALID, "a key that does not exist")
{
    return F32->C_VerifySignatureInit(open_user(), &ecdsa, NO_HANDLE, sig, 64);
}

CASE(C_VerifySignatureInit, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = open_user();

    return F32->C_VerifySignatureInit(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0},
                                      pair_key(s, CKK_EC, CKO_PUBLIC_KEY), sig, 64);
}

CASE(C_VerifySignatureInit, CKR_ARGUMENTS_BAD, "the signature is NULL with a nonzero length")
{
    CK_SESSION_HANDLE s = open_user();

    return F32->C_VerifySignatureInit(s, &ecdsa, pair_key(s, CKK_EC, CKO_PUBLIC_KEY), NULL, 64);
}

CASE(C_VerifySignatureFinal, CKR_OK, "in parts")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    MUST(F32->C_VerifySignatureUpdate(s, text, 15));
    MUST(F32->C_VerifySignatureUpdate(s, text + 15, 25));
    return F32->C_VerifySignatureFinal(s);
}

CASE(C_VerifySignatureFinal, CKR_SIGNATURE_INVALID, "multi-part, with different data")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    MUST(F32->C_VerifySignatureUpdate(s, text, 39));
    return F32->C_VerifySignatureFinal(s);
}

CASE(C_VerifySignatureFinal, CKR_OPERATION_NOT_INITIALIZED, "no operation is active")
{
    return F32->C_VerifySignatureFinal(open_user());
}

CASE(C_VerifySignatureUpdate, CKR_OPERATION_NOT_INITIALIZED, "no operation is active")
{
    return F32->C_VerifySignatureUpdate(open_user(), text, 40);
}

CASE(C_VerifySignatureUpdate, CKR_ARGUMENTS_BAD, "the part is NULL with a nonzero length")
{
    CK_SESSION_HANDLE s = with_signature();

    MUST(begin(s));
    return F32->C_VerifySignatureUpdate(s, NULL, 40);
}

/* --- C_WrapKeyAuthenticated --- */

static CK_GCM_MESSAGE_PARAMS *params(void)
{
    static CK_BYTE wrap_tag[16];
    static CK_GCM_MESSAGE_PARAMS p;

    p = (CK_GCM_MESSAGE_PARAMS){iv, sizeof(iv), 0, CKG_NO_GENERATE, wrap_tag, 128};
    return &p;
}

static CK_RV wrap(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE by, CK_OBJECT_HANDLE key)
{
    CK_MECHANISM mech = {CKM_AES_GCM, params(), sizeof(CK_GCM_MESSAGE_PARAMS)};

    REQUIRE(CKM_AES_GCM, CKF_WRAP | CKF_UNWRAP);
    len = sizeof(wrapped);
    return F32->C_WrapKeyAuthenticated(s, &mech, by, key, text, 8, wrapped, &len);
}

static CK_RV unwrap(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE by, CK_ULONG aad_len)
{
    CK_MECHANISM mech = {CKM_AES_GCM, params(), sizeof(CK_GCM_MESSAGE_PARAMS)};
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &secret_class, sizeof(secret_class)},
                               {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)},
                               {CKA_ENCRYPT, &yes, 1}};
    CK_OBJECT_HANDLE key;

    return F32->C_UnwrapKeyAuthenticated(s, &mech, by, wrapped, len, template, 3, text, aad_len,
                                         &key);
}

CASE(C_WrapKeyAuthenticated, CKR_OK, "GCM; unwrapped again")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);
    CK_RV rv = wrap(s, by, secret_key(s, MAY_ENCRYPT));

    if (rv == CKR_OK)
        MUST(unwrap(s, by, 8));
    return rv;
}

CASE(C_WrapKeyAuthenticated, CKR_KEY_UNEXTRACTABLE, "an unextractable key")
{
    CK_SESSION_HANDLE s = open_user();

    return wrap(s, secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT | IS_UNEXTRACTABLE));
}

CASE(C_WrapKeyAuthenticated, CKR_KEY_FUNCTION_NOT_PERMITTED,
     "a wrapping key that does not permit the operation")
{
    CK_SESSION_HANDLE s = open_user();

    return wrap(s, secret_key(s, MAY_ENCRYPT), secret_key(s, MAY_ENCRYPT));
}

CASE(C_WrapKeyAuthenticated, CKR_WRAPPING_KEY_HANDLE_INVALID, "a wrapping key that does not exist")
{
    CK_SESSION_HANDLE s = open_user();

    return wrap(s, NO_HANDLE, secret_key(s, MAY_ENCRYPT));
}

CASE(C_WrapKeyAuthenticated, CKR_KEY_HANDLE_INVALID, "a key that does not exist")
{
    CK_SESSION_HANDLE s = open_user();

    return wrap(s, secret_key(s, MAY_WRAP), NO_HANDLE);
}

CASE(C_WrapKeyAuthenticated, CKR_MECHANISM_INVALID, "a mechanism that does not authenticate")
{
    CK_SESSION_HANDLE s = open_user();

    len = sizeof(wrapped);
    return F32->C_WrapKeyAuthenticated(s, &(CK_MECHANISM){CKM_AES_KEY_WRAP, NULL, 0},
                                       secret_key(s, MAY_WRAP), secret_key(s, MAY_ENCRYPT), text, 8,
                                       wrapped, &len);
}

CASE_OR(C_UnwrapKeyAuthenticated, CKR_AEAD_DECRYPT_FAILED, CKR_WRAPPED_KEY_INVALID,
        "other associated data")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);

    MUST(wrap(s, by, secret_key(s, MAY_ENCRYPT)));
    return unwrap(s, by, 7);
}

CASE_OR(C_UnwrapKeyAuthenticated, CKR_AEAD_DECRYPT_FAILED, CKR_WRAPPED_KEY_INVALID,
        "a changed byte")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE by = secret_key(s, MAY_WRAP);

    MUST(wrap(s, by, secret_key(s, MAY_ENCRYPT)));
    wrapped[5] ^= 1;
    return unwrap(s, by, 8);
}

CASE(C_UnwrapKeyAuthenticated, CKR_UNWRAPPING_KEY_HANDLE_INVALID,
     "an unwrapping key that does not exist")
{
    CK_SESSION_HANDLE s = open_user();

    len = 48;
    return unwrap(s, NO_HANDLE, 8);
}

/* --- C_EncapsulateKey, C_DecapsulateKey --- */

#define DERIVED                                           \
    {                                                     \
        {CKA_CLASS, &secret_class, sizeof(secret_class)}, \
        {CKA_KEY_TYPE, &aes_type, sizeof(aes_type)},      \
        {CKA_VALUE_LEN, &value_len, sizeof(value_len)},   \
        {CKA_ENCRYPT, &yes, 1},                           \
    }
CASE(C_EncapsulateKey, CKR_OK, "ML-KEM: both sides obtain the same key")
{
    CK_MECHANISM gen = {CKM_ML_KEM_KEY_PAIR_GEN, NULL, 0};
    CK_MECHANISM kem = {CKM_ML_KEM, NULL, 0};
    CK_MECHANISM ecb = {CKM_AES_ECB, NULL, 0};
    CK_ML_KEM_PARAMETER_SET_TYPE set = CKP_ML_KEM_768;
    CK_ATTRIBUTE public_template[] = {{CKA_PARAMETER_SET, &set, sizeof(set)},
                                      {CKA_ENCAPSULATE, &yes, 1}};
    CK_ATTRIBUTE private_template[] = {{CKA_DECAPSULATE, &yes, 1}};
    CK_ULONG value_len = 32;
    CK_ULONG n = 16;
    CK_ULONG m = 16;
    CK_ULONG cipher_len = 4096;
    CK_ATTRIBUTE template[] = DERIVED;
    CK_BYTE cipher[4096];
    CK_BYTE one[16];
    CK_BYTE two[16];
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;
    CK_OBJECT_HANDLE ours = 0;
    CK_OBJECT_HANDLE theirs = 0;

    REQUIRE(CKM_ML_KEM, CKF_ENCAPSULATE | CKF_DECAPSULATE);
    CK_SESSION_HANDLE s = open_user();
    MUST(F->C_GenerateKeyPair(s, &gen, public_template, 2, private_template, 1, &public, &private));

    CK_RV rv = F32->C_EncapsulateKey(s, &kem, public, template, 4, cipher, &cipher_len, &ours);
    CHECK(cipher_len == 1088);
    MUST(F32->C_DecapsulateKey(s, &kem, private, template, 4, cipher, cipher_len, &theirs));
    MUST(F->C_EncryptInit(s, &ecb, ours));
    MUST(F->C_Encrypt(s, text, 16, one, &n));
    MUST(F->C_EncryptInit(s, &ecb, theirs));
    MUST(F->C_Encrypt(s, text, 16, two, &m));
    CHECK(memcmp(one, two, 16) == 0);
    return rv;
}

CASE(C_EncapsulateKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    len = sizeof(wrapped);
    return F32->C_EncapsulateKey(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0},
                                 pair_key(s, CKK_EC, CKO_PUBLIC_KEY), NULL, 0, wrapped, &len, &key);
}

CASE(C_DecapsulateKey, CKR_MECHANISM_INVALID, "a mechanism that does not exist")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    return F32->C_DecapsulateKey(s, &(CK_MECHANISM){NO_MECHANISM, NULL, 0},
                                 pair_key(s, CKK_EC, CKO_PRIVATE_KEY), NULL, 0, wrapped, 64, &key);
}

CASE(C_EncapsulateKey, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    len = sizeof(wrapped);
    return F32->C_EncapsulateKey(s, NULL, pair_key(s, CKK_EC, CKO_PUBLIC_KEY), NULL, 0, wrapped,
                                 &len, &key);
}

CASE(C_DecapsulateKey, CKR_ARGUMENTS_BAD, "pMechanism is NULL")
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key;

    return F32->C_DecapsulateKey(s, NULL, pair_key(s, CKK_EC, CKO_PRIVATE_KEY), NULL, 0, wrapped,
                                 64, &key);
}

/* --- validation flags and asynchronous calls --- */

CASE(C_GetSessionValidationFlags, CKR_OK, "the last validation")
{
    CK_FLAGS flags = 1;

    return F32->C_GetSessionValidationFlags(open_ro(), CKS_LAST_VALIDATION_OK, &flags);
}

CASE(C_GetSessionValidationFlags, CKR_ARGUMENTS_BAD, "pFlags is NULL")
{
    return F32->C_GetSessionValidationFlags(open_ro(), CKS_LAST_VALIDATION_OK, NULL);
}

CASE_OR(C_OpenSession, CKR_SESSION_ASYNC_NOT_SUPPORTED, CKR_OK, "an asynchronous session (3.2)")
{
    CK_SESSION_HANDLE s;

    (void)F32;
    return F->C_OpenSession(test_slot, CKF_SERIAL_SESSION | CKF_ASYNC_SESSION, NULL, NULL, &s);
}

CASE_OR(C_AsyncComplete, CKR_OPERATION_NOT_INITIALIZED, CKR_SESSION_ASYNC_NOT_SUPPORTED,
        "no call is pending")
{
    CK_ASYNC_DATA data;

    memset(&data, 0, sizeof(data));
    return F32->C_AsyncComplete(open_ro(), TEXT_ONLY("C_Sign"), &data);
}

CASE_OR(C_AsyncGetID, CKR_OPERATION_NOT_INITIALIZED, CKR_SESSION_ASYNC_NOT_SUPPORTED,
        "no call is pending")
{
    return F32->C_AsyncGetID(open_ro(), TEXT_ONLY("C_Sign"), &len);
}

CASE_OR(C_AsyncJoin, CKR_SAVED_STATE_INVALID, CKR_SESSION_ASYNC_NOT_SUPPORTED,
        "an ID that was never issued")
{
    return F32->C_AsyncJoin(open_ro(), TEXT_ONLY("C_Sign"), 77, wrapped, sizeof(wrapped));
}

CASE(C_AsyncComplete, CKR_ARGUMENTS_BAD, "pFunctionName is NULL")
{
    return F32->C_AsyncComplete(open_ro(), NULL, NULL);
}

CASE(C_AsyncGetID, CKR_ARGUMENTS_BAD, "pulID is NULL")
{
    return F32->C_AsyncGetID(open_ro(), TEXT_ONLY("C_Sign"), NULL);
}

CASE(C_AsyncJoin, CKR_ARGUMENTS_BAD, "pFunctionName is NULL")
{
    return F32->C_AsyncJoin(open_ro(), NULL, 1, wrapped, sizeof(wrapped));
}
