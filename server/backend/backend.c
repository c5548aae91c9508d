/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers that all back ends share. Any thread.
 */
#include "server/backend/backend.h"

#include <openssl/crypto.h>

static _Thread_local bool (*cancel_check)(const void *arg);
static _Thread_local const void *cancel_arg;

void km_backend_set_cancel_check(bool (*is_cancelled)(const void *arg), const void *arg)
{
    cancel_check = is_cancelled;
    cancel_arg = arg;
}

bool km_backend_is_cancelled(void)
{
    return cancel_check && cancel_check(cancel_arg);
}

bool km_unwrap_is_malleable(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_ECB || mech->scheme == KM_MS_CBC ||
           mech->scheme == KM_MS_CBC_PAD;
}

CK_RV km_unwrap_refusal(struct km_error *error)
{
    return km_fail_rv(error, CKR_WRAPPED_KEY_INVALID,
                      "the wrapped key does not decrypt to a key that matches the template; "
                      "check the unwrapping key, CKA_KEY_TYPE and CKA_VALUE_LEN");
}

enum km_err km_backend_verify_mac(struct km_backend *backend, const char *purpose,
                                  const uint8_t *data, size_t len, const uint8_t mac[32])
{
    uint8_t expected[32];

    if (backend->ops->mac(backend, purpose, data, len, expected) != KM_BE_OK)
        return KM_ERR_CLOSED;
    if (CRYPTO_memcmp(expected, mac, sizeof(expected)) == 0)
        return KM_OK;

    enum km_err err = km_keyring_verify_old(backend->keyring, purpose, data, len, mac);
    return err == KM_ERR_CRYPTO ? KM_ERR_CLOSED : err;
}
