/* SPDX-License-Identifier: Apache-2.0
 *
 * The child's side of the PKCS#11 proxy.
 */
#ifndef KM_BACKEND_PKCS11_CHILD_PROXY_CHILD_H
#define KM_BACKEND_PKCS11_CHILD_PROXY_CHILD_H

#include "common/pkcs11/cryptoki.h"
#include "server/backend/process/channel.h"

/* Executes the PKCS#11 calls that arrive on `channel` with `library`, until the channel is closed.
 */
void km_proxy_serve(struct km_ipc_channel *channel, CK_FUNCTION_LIST *library);

#endif
