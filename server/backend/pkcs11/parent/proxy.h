/* SPDX-License-Identifier: Apache-2.0
 *
 * PKCS#11 calls from an administrative command to a library in the sandboxed child. The command
 * holds the server's TLS key, so it must not load the library itself. Only km_library_open and the
 * child use this.
 */
#ifndef KM_BACKEND_PKCS11_PARENT_PROXY_H
#define KM_BACKEND_PKCS11_PARENT_PROXY_H

#include "server/backend/pkcs11/ipc/channel.h"
#include "server/backend/pkcs11/parent/hsm.h"

/* Starts a child that loads conf->library, and returns static functions that call it. Functions
 * that no command needs are NULL. Mechanism parameters must not contain pointers, and nested
 * templates cannot be read. Calls have no timeout; they return CKR_DEVICE_REMOVED once the child
 * has died. One proxy per process, one thread. `error` has KM_HSM_MESSAGE_MAX bytes. Errors:
 * KM_ERR_CONF (library or sandbox), KM_ERR_IO. */
enum km_err km_proxy_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST **ret,
                          struct km_error *error) KM_CHECKED;

/* Ends the child. */
void km_proxy_close(void);

/* In the child: executes the calls that arrive on `channel` with `library`, until the channel is
 * closed. */
void km_proxy_serve(struct km_talk *channel, CK_FUNCTION_LIST *library);

#endif
