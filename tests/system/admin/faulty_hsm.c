/* SPDX-License-Identifier: Apache-2.0
 *
 * A PKCS#11 library in front of FAULTY_HSM_LIBRARY that injects faults.
 * tests/support/fixture/keyset.py controls it through the file FAULTY_HSM_CONTROL, which is read at
 * every call and holds "FAULT SCOPE N":
 *
 *     kill        the process ends after the Nth call in SCOPE
 *     error       the Nth call in SCOPE fails without reaching the HSM
 *     garble      C_WrapKey damages applications' keys
 *     substitute  C_WrapKey wraps a new key of the same kind instead of an application's
 *     hold        C_GenerateKey of a session key creates FAULTY_HSM_CONTROL.held and waits
 *     no-import   C_CreateObject refuses secret keys
 *     own-params  PSS always uses a salt of 32 bytes, and GCM an IV of the HSM's choice
 *
 * SCOPE is "modifying" (calls that change the token), "all", or "requests" (all but the main
 * thread, which runs a server's health checks). Each counted call appends a newline to the file.
 */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define ROTATION_RSA_BITS 1024

enum action { PASS, KILL, FAIL };

static CK_FUNCTION_LIST *real;

static bool is_fault(const char *name)
{
    FILE *file = fopen(getenv("FAULTY_HSM_CONTROL"), "r");
    char fault[16];

    if (!file)
        return false;

    bool is_set = fscanf(file, "%15s", fault) == 1 && strcmp(fault, name) == 0;
    fclose(file);
    return is_set;
}

static bool is_in_scope(const char *scope, bool modifies)
{
    if (strcmp(scope, "requests") == 0)
        return syscall(SYS_gettid) != getpid();
    return modifies || strcmp(scope, "all") == 0;
}

static enum action count_call(bool modifies)
{
    FILE *file = fopen(getenv("FAULTY_HSM_CONTROL"), "r+");
    enum action action = PASS;
    char fault[16];
    char scope[16];
    int number;
    int header_len;

    if (!file)
        return PASS;

    if (fscanf(file, "%15s %15s %d%n", fault, scope, &number, &header_len) == 3 &&
        is_in_scope(scope, modifies)) {
        fseek(file, 0, SEEK_END);
        fputc('\n', file);
        if (ftell(file) - header_len == number)
            action = strcmp(fault, "kill") == 0 ? KILL : FAIL;
    }

    fclose(file);
    return action;
}

static void *find(CK_ATTRIBUTE *attrs, CK_ULONG n, CK_ATTRIBUTE_TYPE type)
{
    for (CK_ULONG i = 0; i < n; i++)
        if (attrs[i].type == type)
            return attrs[i].pValue;
    return NULL;
}

static bool is_token(CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    const CK_BBOOL *value = find(attrs, n, CKA_TOKEN);

    return value && *value;
}

static bool has_flag(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, CK_ATTRIBUTE_TYPE type)
{
    CK_BBOOL value = CK_FALSE;

    real->C_GetAttributeValue(session, object, &(CK_ATTRIBUTE){type, &value, sizeof(value)}, 1);
    return value;
}

static CK_OBJECT_HANDLE generate_substitute(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key)
{
    CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    CK_BBOOL yes = CK_TRUE;
    CK_ULONG len = 32;
    CK_OBJECT_CLASS class = 0;
    CK_ATTRIBUTE curve = {CKA_EC_PARAMS, p256, sizeof(p256)};
    CK_ATTRIBUTE attrs[] = {{CKA_EXTRACTABLE, &yes, sizeof(yes)},
                            {CKA_VALUE_LEN, &len, sizeof(len)}};
    CK_OBJECT_HANDLE public;

    real->C_GetAttributeValue(session, key, &(CK_ATTRIBUTE){CKA_CLASS, &class, sizeof(class)}, 1);
    if (class == CKO_SECRET_KEY)
        real->C_GenerateKey(session, &(CK_MECHANISM){CKM_AES_KEY_GEN, NULL, 0}, attrs, 2, &key);
    else
        real->C_GenerateKeyPair(session, &(CK_MECHANISM){CKM_EC_KEY_PAIR_GEN, NULL, 0}, &curve, 1,
                                attrs, 1, &public, &key);
    return key;
}

/* The first object that a server creates is the reference key of the check values. */
static CK_OBJECT_HANDLE reference_key;

static CK_RV create_object(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret)
{
    if (find(attrs, n, CKA_VALUE) && is_fault("no-import"))
        return CKR_TEMPLATE_INCONSISTENT;

    CK_RV rv = real->C_CreateObject(session, attrs, n, ret);
    if (rv == CKR_OK && !reference_key && find(attrs, n, CKA_VALUE))
        reference_key = *ret;
    return rv;
}

static CK_RV wrap_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE kek,
                      CK_OBJECT_HANDLE key, CK_BYTE *wrapped, CK_ULONG *len)
{
    bool is_target = key != reference_key && !has_flag(session, key, CKA_TOKEN);

    if (is_target && is_fault("substitute"))
        key = generate_substitute(session, key);

    CK_RV rv = real->C_WrapKey(session, mechanism, kek, key, wrapped, len);
    if (rv == CKR_OK && is_target && is_fault("garble"))
        wrapped[0] ^= 1;
    return rv;
}

static CK_RV generate_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *attrs,
                          CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    char path[4096];

    snprintf(path, sizeof(path), "%s.held", getenv("FAULTY_HSM_CONTROL"));
    while (!is_token(attrs, n) && is_fault("hold")) {
        close(creat(path, 0600));
        usleep(10000);
    }

    return real->C_GenerateKey(session, mechanism, attrs, n, ret);
}

/* Shrinks the transport key of a rotation, whose generation would dominate the tests' time. */
static CK_RV generate_pair(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *public,
                           CK_ULONG n_public, CK_ATTRIBUTE *private, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret)
{
    static const char label[] = "keymoot quickstart rotation";

    for (CK_ULONG i = 0; i < n; i++)
        if (private[i].ulValueLen == strlen(label) &&
            memcmp(private[i].pValue, label, strlen(label)) == 0)
            *(CK_ULONG *)find(public, n_public, CKA_MODULUS_BITS) = ROTATION_RSA_BITS;
    return real->C_GenerateKeyPair(session, mechanism, public, n_public, private, n, ret_public,
                                   ret);
}

static CK_RV sign_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    if (mechanism->mechanism == CKM_RSA_PKCS_PSS && is_fault("own-params"))
        ((CK_RSA_PKCS_PSS_PARAMS *)mechanism->pParameter)->sLen = 32;
    return real->C_SignInit(session, mechanism, key);
}

static CK_RV encrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    if (mechanism->mechanism == CKM_AES_GCM && is_fault("own-params"))
        ((CK_GCM_PARAMS *)mechanism->pParameter)->pIv[0] ^= 1;
    return real->C_EncryptInit(session, mechanism, key);
}

/* X(name, parameters, call, whether it modifies the token), for every function that a ceremony
 * uses. */
/* clang-format off */
#define FUNCTIONS(X) \
    X(C_Initialize, (void *args), real->C_Initialize(args), false) \
    X(C_Finalize, (void *args), real->C_Finalize(args), false) \
    X(C_GetSlotList, (CK_BBOOL present, CK_SLOT_ID *ret, CK_ULONG *n), \
      real->C_GetSlotList(present, ret, n), false) \
    X(C_GetTokenInfo, (CK_SLOT_ID slot, CK_TOKEN_INFO *ret), \
      real->C_GetTokenInfo(slot, ret), false) \
    X(C_OpenSession, \
      (CK_SLOT_ID slot, CK_FLAGS flags, void *arg, CK_NOTIFY notify, CK_ULONG *ret), \
      real->C_OpenSession(slot, flags, arg, notify, ret), false) \
    X(C_Login, (CK_ULONG s, CK_USER_TYPE user, CK_BYTE *pin, CK_ULONG len), \
      real->C_Login(s, user, pin, len), false) \
    X(C_Logout, (CK_ULONG s), real->C_Logout(s), false) \
    X(C_FindObjectsInit, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n), \
      real->C_FindObjectsInit(s, t, n), false) \
    X(C_FindObjects, (CK_ULONG s, CK_ULONG *ret, CK_ULONG max, CK_ULONG *n), \
      real->C_FindObjects(s, ret, max, n), false) \
    X(C_FindObjectsFinal, (CK_ULONG s), real->C_FindObjectsFinal(s), false) \
    X(C_GetAttributeValue, (CK_ULONG s, CK_ULONG key, CK_ATTRIBUTE *t, CK_ULONG n), \
      real->C_GetAttributeValue(s, key, t, n), false) \
    X(C_SignInit, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG key), sign_init(s, m, key), false) \
    X(C_Sign, (CK_ULONG s, CK_BYTE *data, CK_ULONG len, CK_BYTE *ret, CK_ULONG *ret_len), \
      real->C_Sign(s, data, len, ret, ret_len), false) \
    X(C_WrapKey, \
      (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_ULONG key, CK_BYTE *ret, CK_ULONG *len), \
      wrap_key(s, m, kek, key, ret, len), false) \
    X(C_UnwrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_BYTE *data, CK_ULONG len, \
                    CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      real->C_UnwrapKey(s, m, kek, data, len, t, n, ret), is_token(t, n)) \
    X(C_CreateObject, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      create_object(s, t, n, ret), is_token(t, n)) \
    X(C_GenerateKey, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      generate_key(s, m, t, n, ret), is_token(t, n)) \
    X(C_GenerateKeyPair, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *public, CK_ULONG n_public, \
                          CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret_public, CK_ULONG *ret), \
      generate_pair(s, m, public, n_public, t, n, ret_public, ret), is_token(t, n)) \
    X(C_DestroyObject, (CK_ULONG s, CK_ULONG key), \
      real->C_DestroyObject(s, key), has_flag(s, key, CKA_TOKEN))
/* clang-format on */

#define DEFINE(name, parameters, call, modifies)                \
    static CK_RV faulty_##name parameters                       \
    {                                                           \
        enum action action = count_call(modifies);              \
        CK_RV rv = action == FAIL ? CKR_GENERAL_ERROR : (call); \
        if (action == KILL)                                     \
            _exit(EXIT_FAILURE);                                \
        return rv;                                              \
    }
FUNCTIONS(DEFINE)

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR ret)
{
    static CK_FUNCTION_LIST list;
    void *library = dlopen(getenv("FAULTY_HSM_LIBRARY"), RTLD_NOW | RTLD_LOCAL);
    CK_RV (*get)(CK_FUNCTION_LIST **) = NULL;

    if (library)
        *(void **)&get = dlsym(library, "C_GetFunctionList");
    if (!get || get(&real) != CKR_OK)
        return CKR_GENERAL_ERROR;

    list = *real;
#define INSTALL(name, ...) list.name = faulty_##name;
    FUNCTIONS(INSTALL)
    list.C_EncryptInit = encrypt_init;
    *ret = &list;
    return CKR_OK;
}
