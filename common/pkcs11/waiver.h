/* SPDX-License-Identifier: Apache-2.0
 *
 * The waiver of a workload's user PIN. The client does not log in, but sends a constant in place of
 * a ticket, and the server checks the certificate against the policy for each request. With no
 * ticket at all, a withdrawn waiver would hide private objects instead of causing an error.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/wire/message.h"

#define KM_WAIVER_TICKET "waived"
#define KM_WAIVER_TICKET_LEN (sizeof(KM_WAIVER_TICKET) - 1)

/* True if the caller that was sent `token`, which may be NULL, needs no user PIN for it. */
static inline bool km_is_pin_waived(const Kmw__TokenInfo *token)
{
    return token && (token->flags & CKF_PROTECTED_AUTHENTICATION_PATH);
}
