/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy in force, in parsed form. It is parsed again when the store has another, or an
 * issuer's fetched keys change. Any thread.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/util/try.h"
#include "server/store/store.h"

/* Immutable and reference-counted. */
struct km_policies {
    uint64_t version;              /* 0: the starter policy */
    bool is_starter;               /* also if a later version has its text */
    uint64_t keys_version;         /* km_issuer_keys_version before `enforced` got its keys */
    struct km_policy *enforced;    /* never NULL */
    struct km_policy *report_only; /* the policy in report-only mode, or NULL */
};

struct km_service;

/* Returns a reference to the policy that the store has now. The caller releases it with
 * km_policies_unref. Returns NULL and sets `error`, which may be NULL, if it cannot be parsed.
 */
const struct km_policies *km_policy_cache_get(struct km_service *service, struct km_error *error);

/* True if km_policy_cache_get would still return `policies`. Lock-free. */
bool km_policy_cache_is_current(const struct km_service *service,
                                const struct km_policies *policies);

/* Releases a reference. Accepts NULL. */
void km_policies_unref(const struct km_policies *policies);
KM_DEFINE_CLEANUP(km_policies_unrefp, const struct km_policies, km_policies_unref)
