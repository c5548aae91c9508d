/* SPDX-License-Identifier: Apache-2.0
 *
 * Known-answer handlers for ML-KEM and ML-DSA: key generation from a seed, and decapsulation
 * (FIPS 203 and 204).
 */
#include "tests/module/conform/kat.h"

#define INFO_MAX 4096

static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;

/* Imports a private key with the vector's parameter set, from a seed or an expanded value. */
static CK_OBJECT_HANDLE private_key(const struct vector *v, CK_KEY_TYPE type,
                                    CK_ATTRIBUTE_TYPE from, const char *field)
{
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;
    CK_ULONG set = kat_number(v, "set");
    struct bytes value = kat_bytes(v, field);
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_KEY_TYPE, &type, sizeof(type)},
                               {CKA_PARAMETER_SET, &set, sizeof(set)},
                               {from, value.p, value.n},
                               {type == CKK_ML_KEM ? CKA_DECAPSULATE : CKA_SIGN, &yes, 1}};

    MUST(F->C_CreateObject(kat_session, template, 5, &key));
    return key;
}

void kat_lattice_keys(const struct vector *v, const struct kat_file *file)
{
    struct bytes info = {kat_alloc(INFO_MAX), INFO_MAX};
    struct bytes want = kat_bytes(v, "public");
    CK_ATTRIBUTE read = {CKA_PUBLIC_KEY_INFO, info.p, info.n};

    MUST(F->C_GetAttributeValue(kat_session, private_key(v, file->extra, CKA_SEED, "seed"), &read,
                                1));

    /* The raw key is at the end of the SubjectPublicKeyInfo. */
    CHECK(read.ulValueLen > want.n);
    kat_check_equal("wrong public key", (struct bytes){info.p + read.ulValueLen - want.n, want.n},
                    want);
}

void kat_decapsulate(const struct vector *v, const struct kat_file *file)
{
    CK_MECHANISM mech = {file->mechanism, NULL, 0};
    CK_OBJECT_CLASS class = CKO_SECRET_KEY;
    CK_KEY_TYPE type = CKK_GENERIC_SECRET;
    struct bytes cipher = kat_bytes(v, "ciphertext");
    struct bytes got = {kat_alloc(64), 64};
    CK_ATTRIBUTE template[] = {{CKA_CLASS, &class, sizeof(class)},
                               {CKA_KEY_TYPE, &type, sizeof(type)},
                               {CKA_SENSITIVE, &no, 1},
                               {CKA_EXTRACTABLE, &yes, 1}};
    CK_ATTRIBUTE read = {CKA_VALUE, got.p, got.n};
    CK_OBJECT_HANDLE key = CK_INVALID_HANDLE;

    MUST(F32->C_DecapsulateKey(kat_session, &mech, private_key(v, CKK_ML_KEM, CKA_VALUE, "value"),
                               template, 4, cipher.p, cipher.n, &key));
    MUST(F->C_GetAttributeValue(kat_session, key, &read, 1));
    got.n = read.ulValueLen;
    kat_check_equal("wrong secret", got, kat_bytes(v, "secret"));
}
