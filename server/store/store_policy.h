/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy's versions in the store. The store keeps their text and does not parse it. Any thread.
 */
#pragma once

#include "server/store/store_table.h"

#define KM_POLICY_HISTORY 64      /* versions that are kept, including the one in force */
#define KM_POLICY_COMMENT_MAX 200 /* bytes */

/* Returns the version of the policy in force. 0 is the starter policy, which is not stored. */
uint64_t km_store_policy_version(struct km_store *store);

/* Returns a copy of a version, or NULL if it is not stored. The caller frees it with
 * kml__policy__free_unpacked(policy, NULL). */
Kml__Policy *km_store_policy(struct km_store *store, uint64_t version);

/* Like km_store_policy, for the policy in force. */
Kml__Policy *km_store_current_policy(struct km_store *store);

/* Like km_store_policy, for the policy in report-only mode. */
Kml__Policy *km_store_report_only_policy(struct km_store *store);

/* Stores `text` as the next version without a log entry, in a state that is being restored or
 * recovered. Copies its arguments. */
void km_store_replace_policy(struct km_store *store, ProtobufCBinaryData text, const char *comment);
