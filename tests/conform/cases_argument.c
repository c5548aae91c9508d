/* SPDX-License-Identifier: Apache-2.0
 *
 * Arguments and lengths that messages, verification and functions for two operations at once refuse
 * (v3.2 5.9 to 5.17); what they do right is in rows_message.c, rows_latest.c and rows_mechanism.c.
 */
#include "tests/conform/keys.h"

#include <stdlib.h>

#define LONG_LEN \
    (65UL * 1024 * 1024) /* more than is kept of a message that only its end can be worked on */

static CK_BBOOL yes = CK_TRUE;
static CK_BYTE iv[16] = "an IV of 16 byte", tag[16], text[256] = "text", out[512], sig[512];
static CK_ULONG len, sig_len;
static CK_MECHANISM cbc = {CKM_AES_CBC, iv, 16}, hash = {CKM_SHA256, NULL, 0},
                    hmac = {CKM_SHA256_HMAC, NULL, 0}, gcm = {CKM_AES_GCM, NULL, 0},
                    ccm = {CKM_AES_CCM, NULL, 0}, ecdsa = {CKM_ECDSA_SHA256, NULL, 0},
                    pkcs1 = {CKM_RSA_PKCS, NULL, 0}, raw = {CKM_RSA_X_509, NULL, 0};

#define R(id, function, want, also, when, call) \
    ROW_AS(id, function, want, also, when)      \
    {                                           \
        return call;                            \
    }

/* --- beginning with messages --- */

#define BEGIN_MESSAGES(name, mech, key, other_mech, wrong_key, no_use)                             \
    ROW_AS(name##_ok, C_##name##Init, CKR_OK, CKR_OK, "a key that may")                            \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        return F30->C_##name##Init(s, &mech, key);                                                 \
    }                                                                                              \
    ROW_AS(name##_twice, C_##name##Init, CKR_OPERATION_ACTIVE, CKR_OPERATION_ACTIVE,               \
           "twice, the same")                                                                      \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        MUST(F30->C_##name##Init(s, &mech, key));                                                  \
        return F30->C_##name##Init(s, &mech, key);                                                 \
    }                                                                                              \
    ROW_AS(name##_null, C_##name##Init, CKR_ARGUMENTS_BAD, CKR_OPERATION_NOT_INITIALIZED,          \
           "NULL mechanism, nothing active")                                                       \
    {                                                                                              \
        return F30->C_##name##Init(open_user(), NULL, 0);                                          \
    }                                                                                              \
    ROW_AS(name##_mech, C_##name##Init, CKR_MECHANISM_INVALID, CKR_MECHANISM_INVALID,              \
           "a mechanism for something else")                                                       \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        return F30->C_##name##Init(s, &other_mech, key);                                           \
    }                                                                                              \
    ROW_AS(name##_param, C_##name##Init, CKR_MECHANISM_PARAM_INVALID, CKR_MECHANISM_PARAM_INVALID, \
           "a parameter of three bytes")                                                           \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        return F30->C_##name##Init(s, &(CK_MECHANISM){mech.mechanism, text, 3}, key);              \
    }                                                                                              \
    ROW_AS(name##_handle, C_##name##Init, CKR_KEY_HANDLE_INVALID, CKR_KEY_HANDLE_INVALID,          \
           "key handle 0")                                                                         \
    {                                                                                              \
        return F30->C_##name##Init(open_user(), &mech, 0);                                         \
    }                                                                                              \
    ROW_AS(name##_type, C_##name##Init, CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_TYPE_INCONSISTENT,      \
           "a key of another type")                                                                \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        return F30->C_##name##Init(s, &mech, wrong_key);                                           \
    }                                                                                              \
    ROW_AS(name##_use, C_##name##Init, CKR_KEY_FUNCTION_NOT_PERMITTED,                             \
           CKR_KEY_FUNCTION_NOT_PERMITTED, "a key that may do something else")                     \
    {                                                                                              \
        CK_SESSION_HANDLE s = open_user();                                                         \
        return F30->C_##name##Init(s, &(CK_MECHANISM){mech.mechanism, NULL, 0}, no_use);           \
    }
BEGIN_MESSAGES(MessageEncrypt, gcm, aes(s, MAY_ENCRYPT), hmac, pair(s, CKK_EC, CKO_PRIVATE_KEY),
               aes(s, MAY_SIGN))
BEGIN_MESSAGES(MessageDecrypt, gcm, aes(s, MAY_ENCRYPT), hmac, pair(s, CKK_EC, CKO_PRIVATE_KEY),
               aes(s, MAY_SIGN))
BEGIN_MESSAGES(MessageSign, hmac, aes(s, MAY_SIGN | OF_GENERIC), cbc,
               pair(s, CKK_EC, CKO_PRIVATE_KEY), aes(s, MAY_DERIVE | OF_GENERIC))
BEGIN_MESSAGES(MessageVerify, hmac, aes(s, MAY_SIGN | OF_GENERIC), cbc,
               pair(s, CKK_EC, CKO_PUBLIC_KEY), aes(s, MAY_DERIVE | OF_GENERIC))

/* --- one message in parts --- */

static void *params(CK_ULONG *ret_len)
{
    static CK_GCM_MESSAGE_PARAMS p;

    p = (CK_GCM_MESSAGE_PARAMS){iv, 12, 0, CKG_NO_GENERATE, tag, 128};
    *ret_len = sizeof(p);
    return &p;
}
static CK_SESSION_HANDLE encrypting(CK_OBJECT_HANDLE *ret_key)
{
    CK_SESSION_HANDLE s;

    NEED(CKM_AES_GCM, CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT);
    s = open_user();
    *ret_key = aes(s, MAY_ENCRYPT);
    MUST(F30->C_MessageEncryptInit(s, &gcm, *ret_key));
    len = sizeof(out);
    return s;
}
/* `sig` is the encrypted text of 40 bytes. */
static CK_SESSION_HANDLE decrypting(void)
{
    CK_OBJECT_HANDLE key;
    CK_SESSION_HANDLE s = encrypting(&key);
    CK_ULONG n;
    void *p = params(&n);

    sig_len = sizeof(sig);
    MUST(F30->C_EncryptMessage(s, p, n, NULL, 0, text, 40, sig, &sig_len));
    MUST(F30->C_MessageDecryptInit(s, &gcm, key));
    return s;
}
#define PARTS(name, begun, in)                                                                   \
    static CK_SESSION_HANDLE name##_begun(void)                                                  \
    {                                                                                            \
        CK_OBJECT_HANDLE key;                                                                    \
        CK_SESSION_HANDLE s = begun;                                                             \
        CK_ULONG n;                                                                              \
        void *p = params(&n);                                                                    \
        (void)key;                                                                               \
        MUST(F30->C_##name##MessageBegin(s, p, n, NULL, 0));                                     \
        return s;                                                                                \
    }                                                                                            \
    static CK_RV name##_next(CK_BYTE *part, CK_ULONG param_len, CK_ULONG *part_len)              \
    {                                                                                            \
        CK_SESSION_HANDLE s = name##_begun();                                                    \
        CK_ULONG n;                                                                              \
        void *p = params(&n);                                                                    \
        return F30->C_##name##MessageNext(s, p, param_len == 0 ? n : param_len, part, 40, out,   \
                                          part_len, CKF_END_OF_MESSAGE);                         \
    }                                                                                            \
    ROW_AS(name##_begin, C_##name##MessageBegin, CKR_OK, CKR_OK, "a message")                    \
    {                                                                                            \
        (void)name##_begun();                                                                    \
        return CKR_OK;                                                                           \
    }                                                                                            \
    ROW_AS(name##_begin_param, C_##name##MessageBegin, CKR_MECHANISM_PARAM_INVALID,              \
           CKR_ARGUMENTS_BAD, "parameters of another size")                                      \
    {                                                                                            \
        CK_OBJECT_HANDLE key;                                                                    \
        CK_SESSION_HANDLE s = begun;                                                             \
        (void)key;                                                                               \
        return F30->C_##name##MessageBegin(s, text, 7, NULL, 0);                                 \
    }                                                                                            \
    ROW_AS(name##_begin_null, C_##name##MessageBegin, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,      \
           "associated data that are NULL, their length is not 0")                               \
    {                                                                                            \
        CK_OBJECT_HANDLE key;                                                                    \
        CK_SESSION_HANDLE s = begun;                                                             \
        CK_ULONG n;                                                                              \
        void *p = params(&n);                                                                    \
        (void)key;                                                                               \
        return F30->C_##name##MessageBegin(s, p, n, NULL, 8);                                    \
    }                                                                                            \
    R(name##_next_null, C_##name##MessageNext, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,             \
      "the length is NULL", name##_next(in, 0, NULL))                                            \
    R(name##_next_param, C_##name##MessageNext, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,  \
      "the last part with parameters of another size", name##_next(in, 7, &len))                 \
    ROW_AS(name##_next_small, C_##name##MessageNext, CKR_BUFFER_TOO_SMALL, CKR_BUFFER_TOO_SMALL, \
           "room for one byte")                                                                  \
    {                                                                                            \
        CK_ULONG small = 1;                                                                      \
        CK_RV rv = name##_next(in, 0, &small);                                                   \
        CHECK(small == 40);                                                                      \
        return rv;                                                                               \
    }
PARTS(Encrypt, encrypting(&key), text)
PARTS(Decrypt, decrypting(), sig)

ROW(C_DecryptMessage, CKR_OK, "a message; its text comes back")
{
    CK_SESSION_HANDLE s = decrypting();
    CK_ULONG n;
    void *p = params(&n);
    CK_RV rv = F30->C_DecryptMessage(s, p, n, NULL, 0, sig, 40, out, &len);

    CHECK(len == 40 && memcmp(out, text, 40) == 0);
    return rv;
}
ROW_OR(C_DecryptMessage, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
       "parameters of another size")
{
    return F30->C_DecryptMessage(decrypting(), text, 7, NULL, 0, sig, 40, out, &len);
}

/* CCM knows the text's length before. */
static CK_CCM_MESSAGE_PARAMS ccm_params(void)
{
    return (CK_CCM_MESSAGE_PARAMS){39, iv, 12, 0, CKG_NO_GENERATE, tag, 16};
}
static CK_SESSION_HANDLE need_ccm(void)
{
    NEED(CKM_AES_CCM, CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT);
    len = sizeof(out);
    return open_user();
}
#define WRONG_LENGTH(name, code)                                                       \
    ROW_AS(name##_ccm, C_##name##Message, code, code,                                  \
           "CCM of a text that is longer than was said")                               \
    {                                                                                  \
        CK_SESSION_HANDLE s = need_ccm();                                              \
        CK_CCM_MESSAGE_PARAMS p = ccm_params();                                        \
        MUST(F30->C_Message##name##Init(s, &ccm, aes(s, MAY_ENCRYPT)));                \
        return F30->C_##name##Message(s, &p, sizeof(p), NULL, 0, text, 40, out, &len); \
    }                                                                                  \
    ROW_AS(name##_ccm_next, C_##name##MessageNext, code, code,                         \
           "CCM of a text that is longer than was said")                               \
    {                                                                                  \
        CK_SESSION_HANDLE s = need_ccm();                                              \
        CK_CCM_MESSAGE_PARAMS p = ccm_params();                                        \
        MUST(F30->C_Message##name##Init(s, &ccm, aes(s, MAY_ENCRYPT)));                \
        MUST(F30->C_##name##MessageBegin(s, &p, sizeof(p), NULL, 0));                  \
        return F30->C_##name##MessageNext(s, &p, sizeof(p), text, 40, out, &len,       \
                                          CKF_END_OF_MESSAGE);                         \
    }
WRONG_LENGTH(Encrypt, CKR_DATA_LEN_RANGE)
WRONG_LENGTH(Decrypt, CKR_ENCRYPTED_DATA_LEN_RANGE)

/* --- signed messages --- */

static CK_SESSION_HANDLE signing(CK_MECHANISM *mech, CK_KEY_TYPE type)
{
    CK_SESSION_HANDLE s = open_user();

    MUST(F30->C_MessageSignInit(s, mech, pair(s, type, CKO_PRIVATE_KEY)));
    MUST(F30->C_MessageVerifyInit(s, mech, pair(s, type, CKO_PUBLIC_KEY)));
    sig_len = sizeof(sig);
    return s;
}
static CK_SESSION_HANDLE signing_parts(void)
{
    CK_SESSION_HANDLE s = signing(&ecdsa, CKK_EC);

    MUST(F30->C_SignMessageBegin(s, NULL, 0));
    MUST(F30->C_VerifyMessageBegin(s, NULL, 0));
    return s;
}
static CK_BYTE large[256] = {[0 ... 255] = 0xff};
R(sign_begin, C_SignMessageBegin, CKR_OK, CKR_OK, "a message",
  F30->C_SignMessageBegin(signing(&ecdsa, CKK_EC), NULL, 0))
R(verify_begin, C_VerifyMessageBegin, CKR_OK, CKR_OK, "a message",
  F30->C_VerifyMessageBegin(signing(&ecdsa, CKK_EC), NULL, 0))
R(sign_begin_param, C_SignMessageBegin, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes", F30->C_SignMessageBegin(signing(&ecdsa, CKK_EC), text, 3))
R(verify_begin_param, C_VerifyMessageBegin, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes", F30->C_VerifyMessageBegin(signing(&ecdsa, CKK_EC), text, 3))
R(sign_param, C_SignMessage, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes",
  F30->C_SignMessage(signing(&ecdsa, CKK_EC), text, 3, text, 40, sig, &sig_len))
R(verify_param, C_VerifyMessage, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes",
  F30->C_VerifyMessage(signing(&ecdsa, CKK_EC), text, 3, text, 40, sig, 64))
R(sign_next_param, C_SignMessageNext, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes",
  F30->C_SignMessageNext(signing_parts(), text, 3, text, 40, sig, &sig_len))
R(verify_next_param, C_VerifyMessageNext, CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD,
  "a parameter of three bytes",
  F30->C_VerifyMessageNext(signing_parts(), text, 3, text, 40, sig, 64))
R(sign_next_null, C_SignMessageNext, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,
  "the data are NULL, their length is not 0",
  F30->C_SignMessageNext(signing_parts(), NULL, 0, NULL, 40, NULL, NULL))
R(verify_null, C_VerifyMessage, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,
  "the data are NULL, their length is not 0",
  F30->C_VerifyMessage(signing(&ecdsa, CKK_EC), NULL, 0, NULL, 40, sig, 64))
R(verify_next_null, C_VerifyMessageNext, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,
  "the data are NULL, their length is not 0",
  F30->C_VerifyMessageNext(signing_parts(), NULL, 0, NULL, 40, NULL, 0))
R(verify_next_short, C_VerifyMessageNext, CKR_SIGNATURE_LEN_RANGE, CKR_SIGNATURE_LEN_RANGE,
  "a signature that is too short",
  F30->C_VerifyMessageNext(signing_parts(), NULL, 0, text, 40, sig, 63))
R(sign_long, C_SignMessage, CKR_DATA_LEN_RANGE, CKR_DATA_LEN_RANGE, "RSA PKCS#1 of more than fits",
  F30->C_SignMessage(signing(&pkcs1, CKK_RSA), NULL, 0, text, 246, sig, &sig_len))
R(sign_large, C_SignMessage, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE,
  "raw RSA of a number above the modulus",
  F30->C_SignMessage(signing(&raw, CKK_RSA), NULL, 0, large, 256, sig, &sig_len))
ROW(C_SignMessageNext, CKR_BUFFER_TOO_SMALL, "room for one byte; then with enough")
{
    CK_SESSION_HANDLE s = signing_parts();
    CK_RV rv;

    sig_len = 1;
    rv = F30->C_SignMessageNext(s, NULL, 0, text, 40, sig, &sig_len);
    CHECK(sig_len == 64);
    MUST(F30->C_SignMessageNext(s, NULL, 0, text, 40, sig, &sig_len));
    return rv;
}
ROW(C_VerifyMessageNext, CKR_OK, "a message in two parts")
{
    CK_SESSION_HANDLE s = signing_parts();

    MUST(F30->C_SignMessageNext(s, NULL, 0, text, 40, sig, &sig_len));
    MUST(F30->C_VerifyMessageNext(s, NULL, 0, text, 13, NULL, 0));
    return F30->C_VerifyMessageNext(s, NULL, 0, text + 13, 27, sig, sig_len);
}

/* --- a text that the key cannot take --- */

static CK_RV with_rsa(CK_MECHANISM *mech, CK_BYTE *data, CK_ULONG n, bool is_encrypted)
{
    CK_SESSION_HANDLE s = open_user();

    NEED(CKM_RSA_X_509, CKF_SIGN | CKF_ENCRYPT);
    sig_len = sizeof(sig);
    if (is_encrypted) {
        MUST(F->C_EncryptInit(s, mech, pair(s, CKK_RSA, CKO_PUBLIC_KEY)));
        return F->C_Encrypt(s, data, n, sig, &sig_len);
    }

    MUST(F->C_SignInit(s, mech, pair(s, CKK_RSA, CKO_PRIVATE_KEY)));
    return F->C_Sign(s, data, n, sig, &sig_len);
}
R(raw_encrypt, C_Encrypt, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE,
  "raw RSA of a number above the modulus", with_rsa(&raw, large, 256, true))
R(raw_sign, C_Sign, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE, "raw RSA of a number above the modulus",
  with_rsa(&raw, large, 256, false))

/* What only its end can be worked on is kept until then, up to a limit; SoftHSMv2 has none. */
static CK_BYTE *long_text(void)
{
    static CK_BYTE *memory;

    if (memory == NULL)
        memory = calloc(1, LONG_LEN);
    CHECK(memory != NULL);
    return memory;
}
static CK_RV long_part(CK_RV (*init)(CK_SESSION_HANDLE, CK_MECHANISM *, CK_OBJECT_HANDLE),
                       CK_RV (*update)(CK_SESSION_HANDLE, CK_BYTE *, CK_ULONG))
{
    CK_SESSION_HANDLE s = open_user();

    MUST(init(s, &hmac, aes(s, MAY_SIGN | OF_GENERIC)));
    return update(s, long_text(), LONG_LEN);
}
R(sign_part_long, C_SignUpdate, CKR_DATA_LEN_RANGE, CKR_OK, "HMAC of 65 MiB",
  long_part(F->C_SignInit, F->C_SignUpdate))
R(verify_part_long, C_VerifyUpdate, CKR_DATA_LEN_RANGE, CKR_OK, "HMAC of 65 MiB",
  long_part(F->C_VerifyInit, F->C_VerifyUpdate))
ROW_OR(C_EncryptUpdate, CKR_DATA_LEN_RANGE, CKR_BUFFER_TOO_SMALL, "GCM of 65 MiB")
{
    CK_GCM_PARAMS p = {iv, 12, 96, NULL, 0, 128};
    CK_SESSION_HANDLE s = open_user();

    NEED(CKM_AES_GCM, CKF_ENCRYPT);
    len = sizeof(out);
    MUST(F->C_EncryptInit(s, &(CK_MECHANISM){CKM_AES_GCM, &p, sizeof(p)}, aes(s, MAY_ENCRYPT)));
    return F->C_EncryptUpdate(s, long_text(), LONG_LEN, out, &len);
}

/* --- an always authenticated key without the PIN --- */

static void make_careful(CK_SESSION_HANDLE s, const char *id)
{
    CK_MECHANISM gen = {CKM_RSA_PKCS_KEY_PAIR_GEN, NULL, 0};
    CK_ULONG bits = 2048;
    CK_OBJECT_HANDLE one;
    CK_OBJECT_HANDLE two;
    CK_ATTRIBUTE of_public[] = {{CKA_TOKEN, &yes, 1},
                                {CKA_LABEL, "conform", 7},
                                {CKA_ID, (char *)id, strlen(id)},
                                {CKA_MODULUS_BITS, &bits, sizeof(bits)},
                                {CKA_ENCRYPT, &yes, 1}};
    CK_ATTRIBUTE of_private[] = {
        {CKA_TOKEN, &yes, 1},   {CKA_LABEL, "conform", 7},         {CKA_ID, (char *)id, strlen(id)},
        {CKA_SIGN, &yes, 1},    {CKA_SIGN_RECOVER, &yes, 1},       {CKA_DECRYPT, &yes, 1},
        {CKA_PRIVATE, &yes, 1}, {CKA_ALWAYS_AUTHENTICATE, &yes, 1}};

    MUST(F->C_GenerateKeyPair(s, &gen, of_public, 5, of_private, 8, &one, &two));
}
static CK_OBJECT_HANDLE careful_pair(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE *ret_public)
{
    struct key_pair made = made_once(s, "careful", make_careful);

    *ret_public = made.public;
    sig_len = sizeof(sig);
    len = sizeof(out);
    return made.private;
}
ROW(C_Decrypt, CKR_USER_NOT_LOGGED_IN, "an always authenticated key, without the PIN")
{
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;
    CK_SESSION_HANDLE s = open_user();

    private = careful_pair(s, &public);
    MUST(F->C_EncryptInit(s, &pkcs1, public));
    MUST(F->C_Encrypt(s, text, 20, sig, &sig_len));
    MUST(F->C_DecryptInit(s, &pkcs1, private));
    return F->C_Decrypt(s, sig, sig_len, out, &len);
}
ROW(C_SignFinal, CKR_USER_NOT_LOGGED_IN, "an always authenticated key, without the PIN")
{
    CK_OBJECT_HANDLE public;
    CK_SESSION_HANDLE s = open_user();

    MUST(F->C_SignInit(s, &(CK_MECHANISM){CKM_SHA256_RSA_PKCS, NULL, 0}, careful_pair(s, &public)));
    MUST(F->C_SignUpdate(s, text, 20));
    return F->C_SignFinal(s, sig, &sig_len);
}
ROW(C_SignRecover, CKR_USER_NOT_LOGGED_IN, "an always authenticated key, without the PIN")
{
    CK_OBJECT_HANDLE public;
    CK_SESSION_HANDLE s = open_user();

    NEED(CKM_RSA_PKCS, CKF_SIGN_RECOVER);
    MUST(F->C_SignRecoverInit(s, &pkcs1, careful_pair(s, &public)));
    return F->C_SignRecover(s, text, 20, sig, &sig_len);
}
ROW(C_SignMessage, CKR_USER_NOT_LOGGED_IN, "an always authenticated key, without the PIN")
{
    CK_OBJECT_HANDLE public;
    CK_SESSION_HANDLE s = open_user();

    MUST(F30->C_MessageSignInit(s, &pkcs1, careful_pair(s, &public)));
    return F30->C_SignMessage(s, NULL, 0, text, 20, sig, &sig_len);
}
ROW(C_SignMessageNext, CKR_USER_NOT_LOGGED_IN, "an always authenticated key, without the PIN")
{
    CK_OBJECT_HANDLE public;
    CK_SESSION_HANDLE s = open_user();

    MUST(F30->C_MessageSignInit(s, &pkcs1, careful_pair(s, &public)));
    MUST(F30->C_SignMessageBegin(s, NULL, 0));
    return F30->C_SignMessageNext(s, NULL, 0, text, 20, sig, &sig_len);
}

/* --- two operations at once --- */

typedef CK_RV two_fn(CK_SESSION_HANDLE s, CK_BYTE *in, CK_ULONG in_len, CK_BYTE *part,
                     CK_ULONG *part_len);

/* Both active: an encryption or decryption by `cipher`, a hash or an HMAC. */
static CK_SESSION_HANDLE both(CK_MECHANISM *cipher, bool is_encryption, bool has_mac)
{
    CK_SESSION_HANDLE s = open_user();
    CK_OBJECT_HANDLE key = aes(s, MAY_ENCRYPT);
    CK_OBJECT_HANDLE mac = aes(s, MAY_SIGN | OF_GENERIC);

    MUST(is_encryption ? F->C_EncryptInit(s, cipher, key) : F->C_DecryptInit(s, cipher, key));
    if (!has_mac)
        MUST(F->C_DigestInit(s, &hash));
    else
        MUST(is_encryption ? F->C_SignInit(s, &hmac, mac) : F->C_VerifyInit(s, &hmac, mac));

    len = sizeof(out);
    return s;
}
static CK_RV too_small(two_fn *function, CK_SESSION_HANDLE s)
{
    CK_RV rv;

    len = 1;
    rv = function(s, text, 32, out, &len);
    CHECK(len > 1 && len <= 32);
    MUST(function(s, text, 32, out, &len));
    return rv;
}
static CK_SESSION_HANDLE both_gcm(bool is_encryption, bool has_mac)
{
    static CK_GCM_PARAMS p;

    p = (CK_GCM_PARAMS){iv, 12, 96, NULL, 0, 128};
    NEED(CKM_AES_GCM, CKF_ENCRYPT | CKF_DECRYPT);
    return both(&(CK_MECHANISM){CKM_AES_GCM, &p, sizeof(p)}, is_encryption, has_mac);
}
#define TWO(name, is_encryption, has_mac, too_long)                           \
    R(name##_null, C_##name, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,            \
      "the part is NULL, its length is not 0",                                \
      F->C_##name(both(&cbc, is_encryption, has_mac), NULL, 32, out, &len))   \
    R(name##_length, C_##name, CKR_ARGUMENTS_BAD, CKR_ARGUMENTS_BAD,          \
      "the output's length is NULL",                                          \
      F->C_##name(both(&cbc, is_encryption, has_mac), text, 32, out, NULL))   \
    R(name##_small, C_##name, CKR_BUFFER_TOO_SMALL, CKR_BUFFER_TOO_SMALL,     \
      "room for one byte; then with enough",                                  \
      too_small(F->C_##name, both(&cbc, is_encryption, has_mac)))             \
    R(name##_long, C_##name, too_long, CKR_BUFFER_TOO_SMALL, "GCM of 65 MiB", \
      F->C_##name(both_gcm(is_encryption, has_mac), long_text(), LONG_LEN, out, &len))
TWO(DigestEncryptUpdate, true, false, CKR_DATA_LEN_RANGE)
TWO(SignEncryptUpdate, true, true, CKR_DATA_LEN_RANGE)
TWO(DecryptDigestUpdate, false, false, CKR_ENCRYPTED_DATA_LEN_RANGE)
TWO(DecryptVerifyUpdate, false, true, CKR_ENCRYPTED_DATA_LEN_RANGE)
ROW_OR(C_DecryptUpdate, CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_BUFFER_TOO_SMALL, "GCM of 65 MiB")
{
    return F->C_DecryptUpdate(both_gcm(false, false), long_text(), LONG_LEN, out, &len);
}

/* --- signatures that are known before the data --- */

static CK_SESSION_HANDLE knowing(CK_ULONG n)
{
    CK_SESSION_HANDLE s = open_user();

    MUST(F32->C_VerifySignatureInit(s, &hmac, aes(s, MAY_SIGN | OF_GENERIC), sig, n));
    return s;
}
R(known_ok, C_VerifySignatureInit, CKR_OK, CKR_OK, "an HMAC", (knowing(32), CKR_OK))
R(known_part, C_VerifySignatureUpdate, CKR_OK, CKR_OK, "a part",
  F32->C_VerifySignatureUpdate(knowing(32), text, 20))
R(known_part_long, C_VerifySignatureUpdate, CKR_DATA_LEN_RANGE, CKR_OK, "HMAC of 65 MiB",
  F32->C_VerifySignatureUpdate(knowing(32), long_text(), LONG_LEN))
static CK_RV know(CK_MECHANISM mech, CK_ULONG uses)
{
    CK_SESSION_HANDLE s = open_user();

    return F32->C_VerifySignatureInit(
        s, &mech, uses == 0 ? pair(s, CKK_EC, CKO_PUBLIC_KEY) : aes(s, uses), sig, 32);
}
R(known_type, C_VerifySignatureInit, CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_TYPE_INCONSISTENT,
  "an EC key", know(hmac, 0))
R(known_use, C_VerifySignatureInit, CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_FUNCTION_NOT_PERMITTED,
  "a key that may not", know(hmac, MAY_DERIVE | OF_GENERIC))
R(known_param, C_VerifySignatureInit, CKR_MECHANISM_PARAM_INVALID, CKR_MECHANISM_PARAM_INVALID,
  "a parameter of three bytes",
  know((CK_MECHANISM){CKM_SHA256_HMAC, text, 3}, MAY_SIGN | OF_GENERIC))

/* --- a state that holds more than a digest --- */

ROW(C_GetOperationState, CKR_STATE_UNSAVEABLE, "an encryption")
{
    CK_SESSION_HANDLE s = open_user();

    len = sizeof(out);
    MUST(F->C_EncryptInit(s, &cbc, aes(s, MAY_ENCRYPT)));
    return F->C_GetOperationState(s, out, &len);
}
ROW(C_SetOperationState, CKR_OK, "a digest in the middle")
{
    CK_SESSION_HANDLE s = open_ro();

    len = sizeof(out);
    MUST(F->C_DigestInit(s, &hash));
    MUST(F->C_DigestUpdate(s, text, 100));
    MUST(F->C_GetOperationState(s, out, &len));
    return F->C_SetOperationState(open_ro(), out, len, 0, 0);
}
