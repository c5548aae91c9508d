/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of key separation that rules and approvals for `export` depend on. No state; any thread.
 */
#ifndef KM_POLICY_SEPARATION_H
#define KM_POLICY_SEPARATION_H

#include "server/policy/policy.h"

/* True if the results of a derivation, decapsulation or unwrapping could reveal a key that is
 * derived from `base` or wrapped under it, even if the caller can neither read nor wrap them. Does
 * not depend on the token's mode. Uses only the request's action, mechanism, parameter and drafts,
 * and for an unwrapping its key. Lack of memory yields true. */
bool km_separation_may_reveal(const struct km_policy_request *request, const Kml__Metadata *base);

#endif
