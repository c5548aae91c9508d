/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that the caller's certificate has not been revoked. The errors of these functions are
 * CKR_FUNCTION_REJECTED, under the rule "revoked" or "not-enrolled", and RETRY_OTHER for lack of a
 * lease. They run on the call's thread and do not block.
 */
#ifndef KM_SERVICE_CALLER_H
#define KM_SERVICE_CALLER_H

#include "server/policy/document.h"
#include "server/service/flow.h"
#include "server/store/store_identity.h"

/* Checks the caller against this server's store, which may be out of date. */
enum km_flow km_caller_check_standing(struct km_call *call);

/* As km_caller_check_standing, and notes a certificate that the cluster has not seen before. */
enum km_flow km_caller_authenticate(struct km_call *call);

/* As km_caller_check_standing, but first requires a lease, unless the operation has
 * KM_ROW_NO_LEASE. With a lease, the store has every revocation that has returned. */
enum km_flow km_caller_check(struct km_call *call);

/* km_store_is_revoked as a km_is_revoked_fn. */
bool km_caller_is_revoked(void *store, const char *who, const uint8_t *key);

/* True if enough officers are not revoked to change the policy `document`. */
bool km_call_is_changeable(const struct km_call *call, const struct km_document *document);

#endif
