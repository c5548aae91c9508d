/* SPDX-License-Identifier: Apache-2.0
 *
 * What each family of HSMs is known to do. A family is named like its preset. If it has template
 * rules, it generates only the kinds of key for which it has a row. They come from yubihsm-shell
 * (pkcs11/util_pkcs11.c), nethsm-pkcs11 (backend/key.rs) and, for key pairs, the attribute table
 * of CloudHSM's Client SDK 5. The rules for CloudHSM's secret keys are a guess.
 */
#include "tests/support/fake_hsm/fake_hsm.h"

#include <stdlib.h>
#include <string.h>

#define KWP CKM_AES_KEY_WRAP_KWP
#define LUNA .kwp = 0x80000171, .needs_value_len = true, .refuses_clear_keys = true

static const struct fake_profile profiles[] = {
    {"softhsm", .kwp = 0x210a, .has_only_oaep_sha1 = true},
    {"luna", LUNA},
    {"luna-fips", LUNA, .appends_iv = true},
    {"nshield", .kwp = KWP, .is_nshield = true},
    {"cloudhsm", .kwp = 0x8000216f, .needs_unique_ids = true, .overwrites_iv = true,
     .gcm_len_max = 16000},
    {"yubihsm2", .lacks = {CKM_AES_KEY_WRAP, CKM_AES_GCM, CKM_AES_CTR, CKM_AES_CMAC},
     .needs_unique_ids = true},
    {"securosys", .kwp = KWP},
    {"nethsm", .lacks = {CKM_AES_KEY_WRAP, CKM_AES_GCM, CKM_SHA256_HMAC}, .needs_unique_ids = true},
    {"tpm2", .lacks = {CKM_AES_KEY_WRAP, CKM_AES_GCM, CKM_AES_KEY_GEN, CKM_GENERIC_SECRET_KEY_GEN}},
    {"generic", .kwp = KWP, .needs_unique_ids = true},
    /* Not a preset: a defective HSM. */
    {"forgetful", .kwp = 0x210a, .loses = "keymoot quickstart 1 secret-open"},
};

const struct fake_profile *fake_profile_find(const char *family)
{
    for (size_t i = 0; i < sizeof(profiles) / sizeof(profiles[0]); i++)
        if (strcmp(profiles[i].family, family) == 0)
            return &profiles[i];
    abort();
}

#define NAMES CKA_KEY_TYPE, CKA_ID, CKA_LABEL
#define NUMBERS CKA_EC_PARAMS, CKA_MODULUS_BITS, CKA_PUBLIC_EXPONENT

static const struct {
    const char *family;
    enum key_kind kind;
    CK_KEY_TYPE type; /* the only accepted key type; 0: any */
    CK_ATTRIBUTE_TYPE any[16];
    CK_ATTRIBUTE_TYPE only_true[4];
    CK_ATTRIBUTE_TYPE only_false[8];
} rules[] = {
    {"yubihsm2",
     PUBLIC,
     0,
     {NAMES, NUMBERS, CKA_VERIFY},
     {CKA_TOKEN, CKA_EXTRACTABLE},
     {CKA_PRIVATE, CKA_SIGN}},
    {"yubihsm2",
     CURVE,
     0,
     {NAMES, CKA_SIGN, CKA_DERIVE, CKA_EXTRACTABLE},
     {CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN_RECOVER}},
    {"yubihsm2",
     PRIVATE_RSA,
     0,
     {NAMES, CKA_SIGN, CKA_DECRYPT, CKA_UNWRAP, CKA_EXTRACTABLE},
     {CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_VERIFY, CKA_WRAP, CKA_DERIVE, CKA_ENCRYPT, CKA_SIGN_RECOVER}},
    {"yubihsm2",
     AES,
     0,
     {NAMES, CKA_VALUE_LEN, CKA_ENCRYPT, CKA_DECRYPT, CKA_EXTRACTABLE},
     {CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE}},
    {"yubihsm2",
     HMAC,
     CKK_SHA256_HMAC,
     {NAMES, CKA_SIGN, CKA_VERIFY, CKA_EXTRACTABLE},
     {CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_WRAP, CKA_UNWRAP, CKA_DERIVE, CKA_ENCRYPT, CKA_DECRYPT}},
    /* NetHSM does not accept CKA_VALUE_LEN in bytes for secret keys, and has no HMAC. */
    {"nethsm", PUBLIC, 0, {NAMES, NUMBERS, CKA_VERIFY}, {0}, {0}},
    {"nethsm",
     CURVE,
     0,
     {NAMES, CKA_SIGN, CKA_DERIVE, CKA_EXTRACTABLE, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_TOKEN},
     {0}},
    {"nethsm",
     PRIVATE_RSA,
     0,
     {NAMES, CKA_SIGN, CKA_DECRYPT, CKA_UNWRAP, CKA_EXTRACTABLE, CKA_PRIVATE, CKA_SENSITIVE},
     {CKA_TOKEN},
     {0}},
    {"cloudhsm",
     PUBLIC,
     0,
     {NAMES, NUMBERS, CKA_TOKEN, CKA_VERIFY, CKA_ENCRYPT, CKA_WRAP},
     {CKA_PRIVATE},
     {0}},
    {"cloudhsm",
     CURVE,
     0,
     {NAMES, CKA_TOKEN, CKA_SIGN, CKA_DECRYPT, CKA_DERIVE, CKA_UNWRAP, CKA_EXTRACTABLE},
     {CKA_PRIVATE, CKA_SENSITIVE},
     {0}},
    {"cloudhsm",
     PRIVATE_RSA,
     0,
     {NAMES, CKA_TOKEN, CKA_SIGN, CKA_DECRYPT, CKA_DERIVE, CKA_UNWRAP, CKA_EXTRACTABLE},
     {CKA_PRIVATE, CKA_SENSITIVE},
     {0}},
    {"cloudhsm",
     AES,
     0,
     {NAMES, CKA_VALUE_LEN, CKA_TOKEN, CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP,
      CKA_UNWRAP, CKA_DERIVE, CKA_EXTRACTABLE},
     {CKA_PRIVATE, CKA_SENSITIVE},
     {0}},
    {"cloudhsm",
     HMAC,
     CKK_GENERIC_SECRET,
     {NAMES, CKA_VALUE_LEN, CKA_TOKEN, CKA_SIGN, CKA_VERIFY, CKA_DERIVE, CKA_EXTRACTABLE},
     {CKA_PRIVATE, CKA_SENSITIVE},
     {0}},
};

static bool has(const CK_ATTRIBUTE_TYPE *types, size_t n, CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < n; i++)
        if (types[i] == type)
            return true;
    return false;
}

static bool has_rules(const char *family)
{
    for (size_t i = 0; i < sizeof(rules) / sizeof(rules[0]); i++)
        if (strcmp(rules[i].family, family) == 0)
            return true;
    return false;
}

CK_RV fake_profile_check(const char *family, enum key_kind kind, const CK_ATTRIBUTE *attrs,
                         CK_ULONG n)
{
    size_t row = 0;

    while (row < sizeof(rules) / sizeof(rules[0]) &&
           (rules[row].kind != kind || strcmp(rules[row].family, family) != 0))
        row++;
    if (row == sizeof(rules) / sizeof(rules[0]))
        return has_rules(family) ? CKR_FUNCTION_FAILED : CKR_OK;

    for (CK_ULONG i = 0; i < n; i++) {
        CK_BBOOL value = *(CK_BBOOL *)attrs[i].pValue;
        bool only_true = has(rules[row].only_true, 4, attrs[i].type);
        bool only_false = has(rules[row].only_false, 8, attrs[i].type);
        if (attrs[i].type == CKA_CLASS) /* 0, which ends the lists */
            continue;
        if (attrs[i].type == CKA_KEY_TYPE && rules[row].type != 0 &&
            *(CK_KEY_TYPE *)attrs[i].pValue != rules[row].type)
            return CKR_ATTRIBUTE_VALUE_INVALID;
        if (!only_true && !only_false && !has(rules[row].any, 16, attrs[i].type))
            return CKR_ATTRIBUTE_TYPE_INVALID;

        if ((only_true && !value) || (only_false && value))
            return CKR_ATTRIBUTE_VALUE_INVALID;
    }

    return CKR_OK;
}
