/* SPDX-License-Identifier: Apache-2.0
 *
 * PKCS#11 calls from a ceremony to a library in the sandboxed child process. The ceremony holds
 * the server's TLS key, so it must not load the library itself.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/config/hsm_conf.h"

/* Starts a child that loads conf->library, and returns static functions that call it. Functions
 * that no command needs are NULL. Mechanism parameters must not contain pointers, and nested
 * templates cannot be read. Calls have no timeout; they return CKR_DEVICE_REMOVED once the child
 * has died. One proxy per process, one thread. Call km_proxy_close also on failure. Errors:
 * KM_ERR_CONF (library or sandbox), KM_ERR_IO. */
enum km_err km_proxy_open(const struct km_hsm_conf *conf, CK_FUNCTION_LIST **ret,
                          struct km_error *error) KM_CHECKED;

/* True during C_Login, and after the child has died in it, when the HSM may have counted a wrong
 * PIN. A signal handler may call this. */
bool km_proxy_is_login_unanswered(void);

/* Ends the child. */
void km_proxy_close(void);
