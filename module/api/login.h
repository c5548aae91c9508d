/* SPDX-License-Identifier: Apache-2.0
 *
 * Logins: shared by C_Login and the functions that change PINs.
 */
#ifndef KM_MODULE_API_LOGIN_H
#define KM_MODULE_API_LOGIN_H

#include "module/core/handle.h"
#include "module/core/remote.h"

#define KM_PIN_SENT_MAX \
    4096 /* bytes of a PIN that is read and sent at all; what servers take is less */

/* Who is logged in to `token`. Takes km_module_lock. */
CK_USER_TYPE km_login_user(const struct km_token_entry *token);

/* Sends a request with a PIN of `user`. `*generation`, in the request, becomes that of the PIN
 * which the token is known to have, so that a late duplicate is not tried at the next PIN and
 * counted there. If another program has changed it, this one looks again and asks again. */
CK_RV km_login_send(struct km_token_entry *token, CK_USER_TYPE user, Kmw__Request *request,
                    uint64_t *generation, enum km_remote_kind kind, Kmw__Reply__ResultCase expected,
                    Kmw__Reply **ret);

/* Logs in and keeps the ticket, replacing the one there is; without locks. */
CK_RV km_login_again(struct km_token_entry *token, CK_USER_TYPE user, const CK_UTF8CHAR *pin,
                     CK_ULONG pin_len);

#endif
