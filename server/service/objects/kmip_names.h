/* SPDX-License-Identifier: Apache-2.0
 *
 * The identifiers and names of KMIP clients' keys, and the attributes that a client may change.
 * Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* Checks the CKA_ID and name of a key that a KMIP client creates; passes for other callers. The
 * store checks that they are unused. Errors: CKR_ACTION_PROHIBITED. */
enum km_flow km_kmip_check_new_key(struct km_call *call, const Kml__Metadata *draft);

/* Checks that a KMIP client's prepared changes touch only a key's name, its KMIP attributes and its
 * state; passes for other callers. Errors: CKR_ACTION_PROHIBITED. */
enum km_flow km_kmip_check_changes(struct km_call *call);

/* True if the caller is a KMIP client whose prepared changes only make `key`'s Fresh false. */
bool km_kmip_only_ends_freshness(const struct km_call *call, const Kml__Metadata *key);

/* True if the caller is a KMIP client, and `key` has a name by which clients may search for it. */
bool km_kmip_key_is_named(const struct km_call *call, const struct km_policy_object *key);
