/* SPDX-License-Identifier: Apache-2.0
 *
 * Login functions that C_Login shares with the functions that change PINs. The caller must not
 * hold the module lock.
 */
#ifndef KM_MODULE_API_LOGIN_H
#define KM_MODULE_API_LOGIN_H

#include "module/core/handle.h"
#include "module/core/remote.h"

/* The longest PIN, in bytes, that the module sends. The servers' limit is lower. */
#define KM_PIN_SENT_MAX 4096

/* Returns the user that is logged in to `token`, or KM_USER_NONE. */
CK_USER_TYPE km_login_user(const struct km_token_entry *token);

/* Sends a request that contains a PIN of `user`. `generation` points into the request and is set
 * to the PIN's last known generation, so that a delayed duplicate cannot count as a failed
 * attempt against a newer PIN. If the PIN has been changed, the token information is refreshed
 * and the request is sent again. Ownership and errors: as km_remote_call. */
CK_RV km_login_send(struct km_token_entry *token, CK_USER_TYPE user, Kmw__Request *request,
                    uint64_t *generation, enum km_remote_kind kind, Kmw__Reply__ResultCase expected,
                    Kmw__Reply **ret);

/* Logs in and replaces the current ticket. If the login fails, the token is logged out. Errors:
 * those of C_Login. */
CK_RV km_login_again(struct km_token_entry *token, CK_USER_TYPE user, const CK_UTF8CHAR *pin,
                     CK_ULONG pin_len);

#endif
