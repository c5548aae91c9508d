/* SPDX-License-Identifier: Apache-2.0
 *
 * Why a back end did not do what it was asked: a line for each thread, like errno, since a dozen
 * functions would have to carry it.
 */
#include "server/backend/backend.h"

#include <openssl/crypto.h>
#include <stdarg.h>
#include <stdio.h>

#define REASON_MAX 256

static _Thread_local char reason[REASON_MAX];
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

const char *km_backend_reason(void)
{
    return reason;
}

void km_backend_set_reason(const char *format, ...)
{
    va_list args;

    reason[0] = '\0';
    if (!format)
        return;

    va_start(args, format);
    vsnprintf(reason, sizeof(reason), format, args);
    va_end(args);
}

bool km_unwrap_is_malleable(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_ECB || mech->scheme == KM_MS_CBC ||
           mech->scheme == KM_MS_CBC_PAD;
}

CK_RV km_unwrap_refusal(void)
{
    km_backend_set_reason("the wrapped key does not decrypt to a key that matches the template; "
                          "check the unwrapping key, CKA_KEY_TYPE and CKA_VALUE_LEN");
    return CKR_WRAPPED_KEY_INVALID;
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
