/* SPDX-License-Identifier: Apache-2.0
 *
 * Loads libjose on first use, because its constructor initializes OpenSSL. If it were linked, that
 * would happen before main: the command line could not skip OpenSSL's configuration or lock the
 * random generator's memory, and child processes would load providers outside their sandboxes.
 */
#include "common/policy/libjose.h"

#include <dlfcn.h>
#include <pthread.h>

static struct km_libjose functions;

static void load(void)
{
    void *library = dlopen(KM_LIBJOSE_FILE, RTLD_NOW | RTLD_LOCAL);
    if (!library)
        return;

    functions.b64_dec = dlsym(library, "jose_b64_dec");
    functions.jws_ver = dlsym(library, "jose_jws_ver");
    functions.jwk_to_key = dlsym(library, "jose_openssl_jwk_to_EVP_PKEY");
}

const struct km_libjose *km_libjose_get(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;

    pthread_once(&once, load);
    if (!functions.b64_dec || !functions.jws_ver || !functions.jwk_to_key)
        return NULL;
    return &functions;
}
