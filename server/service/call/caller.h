/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that the caller's certificate has not been revoked. The errors of these functions are
 * CKR_FUNCTION_REJECTED, under the rule "revoked", "suspended" or "not-enrolled", and RETRY_OTHER
 * for lack of a lease. They run on the call's thread and do not block.
 */
#pragma once

#include "common/policy/policy.h"
#include "server/service/call/op_table.h"
#include "server/store/store_identity.h"
#include <openssl/types.h>

/* Checks the caller against this server's store, which may be out of date. */
enum km_flow km_caller_check_standing(struct km_call *call);

/* As km_caller_check_standing, but first requires a lease, unless the operation has
 * KM_ROW_NO_LEASE. With a lease, the store has every revocation that has returned, unless a
 * restore has lost it: until the review, such operations fail with CKR_DEVICE_ERROR. */
enum km_flow km_caller_check(struct km_call *call);

/* True if the caller is one of the policy's `approvers`, and has the key that is pinned there. */
bool km_caller_is_approver(const struct km_call *call);

/* Ends the call with the error for a suspended caller. */
enum km_flow km_caller_deny_suspended(struct km_call *call);

/* True if the call was refused, and has an enrolled certificate whose key the log does not list. */
bool km_caller_is_unlisted(const struct km_call *call);

/* True if enough officers are not revoked to change `policy`. */
bool km_call_is_changeable(const struct km_call *call, const struct km_policy *policy);

/* Issues a certificate as km_enrollment_certify does; a workload's also gets the request's JWT.
 * `*ret_identity` is what the certificate says. The call owns `*ret_der`. Errors:
 * CKR_ARGUMENTS_BAD, CKR_FUNCTION_FAILED, RETRY_OTHER. */
enum km_flow km_call_certify(struct km_call *call, const struct km_identity *subject,
                             ProtobufCBinaryData public_key, unsigned days,
                             struct km_identity *ret_identity, ProtobufCBinaryData *ret_der);

/* The functions for struct km_client_listener_conf; `service` is a struct km_service. */
enum km_err km_service_check_issuer(void *service, X509 *cert);
bool km_service_is_revoked(void *service, const struct km_identity *identity);

/* True if an alert blocks the call's identity. The alert's rule is then in `ret_rule`. */
bool km_caller_is_blocked(const struct km_call *call, char ret_rule[KM_NAME_MAX + 1]);
