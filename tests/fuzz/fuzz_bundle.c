/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the files of `keymoot key import`. An accepted file has exactly one key, and a refused one
 * has a reason.
 */
#include "tests/fuzz/fuzz.h"

#include "cli/keys/key_bundle.h"

#include <string.h>

#define PASSPHRASE "sesame"

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char jwk[] = "{\"keys\": [{\"kty\": \"oct\", \"k\": \"AAAA\", \"kid\": \"1\"}]}";

    add(jwk, strlen(jwk));
}

/* The linker redirects the key derivations here, because an input chooses how long they take. */
int __wrap_PKCS12_verify_mac(void *file, const char *passphrase, int len);
int __wrap_PKCS12_verify_mac(void *file, const char *passphrase, int len)
{
    (void)file;
    (void)passphrase;
    return len > 0;
}

void *__wrap_PKCS12_pbe_crypt(void);
void *__wrap_PKCS12_pbe_crypt(void)
{
    return NULL;
}

void *__wrap_PKCS12_unpack_p7encdata(void);
void *__wrap_PKCS12_unpack_p7encdata(void)
{
    return NULL;
}

static const struct km_secret *get_passphrase(void *arg, struct km_error *error)
{
    (void)error;
    return arg;
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct km_secret passphrase = {.data = (uint8_t *)PASSPHRASE, .len = strlen(PASSPHRASE)};
    struct key_bundle bundle = {.get_passphrase = get_passphrase, .arg = &passphrase};
    struct key_bundle openssh = {0};

    if (len == 0)
        return 0;

    if (key_bundle_decode(&bundle, data, len) == KM_OK)
        assert((bundle.pkey != NULL) != (bundle.secret.len > 0));
    else
        assert(bundle.error.cause[0] != '\0');

    /* Mutations rarely survive base64, so this decoder also gets the input directly. */
    if (key_bundle_decode_openssh(&openssh, data, len))
        assert(openssh.pkey);

    key_bundle_fini(&openssh);
    key_bundle_fini(&bundle);
    return 0;
}
