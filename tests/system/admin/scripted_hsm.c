/* SPDX-License-Identifier: Apache-2.0
 *
 * A PKCS#11 library in front of another one (HSM_LIBRARY) that runs a test's shell commands:
 * HSM_ON_LOAD when it is loaded, and HSM_ON_GENERATE before it generates an RSA, EC or AES key. If
 * HSM_BLOCKS is "yes", other calls wait meanwhile, as in a device that does one thing at a time.
 */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

static CK_FUNCTION_LIST *real;
static CK_FUNCTION_LIST functions;
static pthread_mutex_t device = PTHREAD_MUTEX_INITIALIZER;

static void run(const char *variable)
{
    const char *command = getenv(variable);

    if (command && system(command) == -1)
        abort();
}

static void before_generation(CK_MECHANISM_TYPE type)
{
    const char *setting = getenv("HSM_BLOCKS");
    bool blocks = setting && strcmp(setting, "yes") == 0;

    if (type != CKM_RSA_PKCS_KEY_PAIR_GEN && type != CKM_EC_KEY_PAIR_GEN && type != CKM_AES_KEY_GEN)
        return;

    if (blocks)
        pthread_mutex_lock(&device);
    run("HSM_ON_GENERATE");
    if (blocks)
        pthread_mutex_unlock(&device);
}

static void wait_for_device(void)
{
    pthread_mutex_lock(&device);
    pthread_mutex_unlock(&device);
}

static CK_RV generate_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *attrs,
                          CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    before_generation(mechanism->mechanism);
    return real->C_GenerateKey(session, mechanism, attrs, n, ret);
}

static CK_RV generate_key_pair(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism,
                               CK_ATTRIBUTE *public_attrs, CK_ULONG n_public,
                               CK_ATTRIBUTE *private_attrs, CK_ULONG n_private,
                               CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret_private)
{
    before_generation(mechanism->mechanism);
    return real->C_GenerateKeyPair(session, mechanism, public_attrs, n_public, private_attrs,
                                   n_private, ret_public, ret_private);
}

static CK_RV sign_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    wait_for_device();
    return real->C_SignInit(session, mechanism, key);
}

static CK_RV get_attribute_value(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                                 CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    wait_for_device();
    return real->C_GetAttributeValue(session, object, attrs, n);
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST **ret)
{
    void *library = dlopen(getenv("HSM_LIBRARY"), RTLD_NOW | RTLD_LOCAL);
    CK_RV (*get)(CK_FUNCTION_LIST **) = NULL;

    run("HSM_ON_LOAD");
    if (library)
        *(void **)&get = dlsym(library, "C_GetFunctionList");
    if (!get || get(&real) != CKR_OK)
        return CKR_GENERAL_ERROR;

    functions = *real;
    functions.C_GenerateKey = generate_key;
    functions.C_GenerateKeyPair = generate_key_pair;
    functions.C_SignInit = sign_init;
    functions.C_GetAttributeValue = get_attribute_value;
    *ret = &functions;
    return CKR_OK;
}
