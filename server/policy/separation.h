/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of key separation that rules and approvals for `export` depend on. No state; any thread.
 */
#pragma once

#include "server/policy/decision.h"

/* True if the results of a derivation, decapsulation or unwrapping could reveal a key that is
 * derived from `base` or wrapped under it, even if the caller can neither read nor wrap them. Does
 * not depend on the token's mode. Uses only the request's operation, mechanism, parameter and
 * drafts, and for an unwrapping its key. Lack of memory yields true. */
bool km_separation_may_reveal(const struct km_policy_request *request, const Kml__Metadata *base);

/* True if the key's template attribute `type` makes its results sensitive or unextractable. Lack
 * of memory yields true. */
bool km_separation_protects_results(const Kml__Metadata *key, CK_ATTRIBUTE_TYPE type);

/* True if no request can compute in readable form what `source` derives, or what it unwraps if
 * `is_unwrap`. Lack of memory yields false. */
bool km_separation_guards_results(enum km_separation_mode mode, const Kml__Metadata *source,
                                  bool is_unwrap);

/* True for an unextractable key that was not created in the mode "off". Lowering the mode does not
 * expose such a key, because a back end's process cannot tell that from an attack. */
bool km_separation_binds(const Kml__Metadata *key);

/* Applies the rules that those keys keep in every mode. Uses only the request's operation,
 * mechanism, parameter, drafts and the metadata of its keys. */
struct km_decision km_separation_decide_bound(const struct km_policy_request *request);
