/* SPDX-License-Identifier: Apache-2.0
 *
 * Loads libjose on first use, because its constructor initializes OpenSSL. If it were linked, that
 * would happen before main: the command line could not skip OpenSSL's configuration or lock the
 * random generator's memory, and child processes would load providers outside their sandboxes.
 */
#include "common/policy/libjose.h"

#include <dlfcn.h>
#include <pthread.h>
#include <stdlib.h>

static struct km_libjose functions;
static struct km_error failure;

/* Returns `result`, of dlopen or dlsym, and records the reason if it is NULL. */
static void *checked(void *result)
{
    if (!result)
        km_error_set(&failure, "cannot load libjose: %s" KM_REMEDY "install libjose 11 or later",
                     dlerror());
    return result;
}

static void load(void)
{
    void *library = checked(dlopen("libjose.so.0", RTLD_NOW | RTLD_LOCAL));
    if (!library)
        return;

    functions.b64_dec = checked(dlsym(library, "jose_b64_dec"));
    functions.b64_dec_buf = checked(dlsym(library, "jose_b64_dec_buf"));
    functions.b64_enc = checked(dlsym(library, "jose_b64_enc"));
    functions.jws_ver = checked(dlsym(library, "jose_jws_ver"));
    functions.jwk_to_key = checked(dlsym(library, "jose_openssl_jwk_to_EVP_PKEY"));
    functions.key_bits = checked(dlsym(library, "EVP_PKEY_get_bits"));
    functions.key_free = checked(dlsym(library, "EVP_PKEY_free"));
}

enum km_err km_libjose_load(struct km_error *error)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;

    pthread_once(&once, load);
    if (failure.cause[0])
        return km_fail_from(error, KM_ERR_UNSUPPORTED, &failure);
    return KM_OK;
}

const struct km_libjose *km_libjose_get(void)
{
    if (km_libjose_load(NULL) != KM_OK)
        abort();
    return &functions;
}
