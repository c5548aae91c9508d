/* SPDX-License-Identifier: Apache-2.0
 *
 * Uses several keys at once, for the members of a batch.
 */
#ifndef KM_SERVICE_OPS_PKCS11_CRYPTO_H
#define KM_SERVICE_OPS_PKCS11_CRYPTO_H

#include "server/service/call/call.h"

/* Executes up to KM_BACKEND_BATCH_MAX authorized, quick uses of built-in keys with one call to the
 * back end, and sets their replies. */
void km_batch_use_keys(struct km_call *const *calls, size_t n);

/* True if the authorized key use `call` has a built-in key and may run on a network thread. */
bool km_use_is_quick(const struct km_call *call);

#endif
