/* SPDX-License-Identifier: Apache-2.0
 *
 * Approvals in the store. The store records requests, votes and uses. It does not know the policy,
 * so the service decides whose votes count. Any thread.
 */
#pragma once

#include "server/store/store_table.h"

/* The roles have separate limits, so that applications cannot keep officers from asking. */
#define KM_APPROVALS_PER_IDENTITY 32
#define KM_APPROVALS_PER_ROLE 256
#define KM_APPROVAL_VOTERS_MAX 256

#define KM_APPROVAL_SERVER_TARGET "server %" PRIu64 /* Approval.target, from a member's id */
#define KM_APPROVAL_DIGEST_LEN 32
#define KM_APPROVAL_RETRY_MS (5u * 60 * 1000) /* how long retries pass after an approval's use */

/* True if the approval is neither rejected, expired nor void. It may have been used. */
bool km_approval_is_open(const Kml__Approval *approval, uint64_t policy_version, uint64_t now_ms);

/* Returns "used", "rejected", "expired" or "void", or NULL if the approval still takes votes. */
const char *km_approval_final_state(struct km_store *store, const Kml__Approval *approval,
                                    uint64_t policy_version, uint64_t now_ms);

/* True if `who` (ROLE/NAME) requested the approval, with the key that has the fingerprint `key`. */
bool km_approval_is_from(const Kml__Approval *approval, const char *who, ProtobufCBinaryData key);

/* Returns a copy of an approval, or NULL. The caller frees it with
 * kml__approval__free_unpacked(approval, NULL). */
Kml__Approval *km_store_approval(struct km_store *store, uint64_t id);

/* Like km_store_approval, for the approval with this digest that is open at `now_ms` and admits
 * `attempt`. One that `attempt` has already used is preferred. */
Kml__Approval *km_store_find_approval(struct km_store *store, ProtobufCBinaryData digest,
                                      ProtobufCBinaryData attempt, uint64_t now_ms);
