/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers shared by the files that implement km_policy_decide. Private to server/policy.
 */
#pragma once

#include "server/policy/effect.h"

#define KM_ALLOW ((struct km_decision){.rv = CKR_OK})
#define KM_DENY(code, name, text) \
    ((struct km_decision){.rv = (code), .rule = (name), .reason = (text)})

/* A denial by the policy. */
#define KM_POLICY_DENY(code, name, text, what) \
    ((struct km_decision){                     \
        .rv = (code), .rule = (name), .reason = (text), .subject = (what), .is_by_policy = true})

/* Returns from the calling function if `check` denies. */
#define KM_RETURN_IF_DENIED(check)              \
    do {                                        \
        struct km_decision decision_ = (check); \
        if (decision_.rv != CKR_OK)             \
            return decision_;                   \
    } while (0)

/* Applies the policy's `rules`. An allowing decision names the rule. */
struct km_decision km_rules_decide(const struct km_policy *policy,
                                   const struct km_policy_request *request, uint64_t now_ms);

/* Applies the policy's algorithms to a use of the request's keys. */
struct km_decision km_algorithm_decide_use(const struct km_policy *policy,
                                           const struct km_policy_request *request,
                                           bool applies_protection, uint64_t now_ms);

/* Applies the policy's algorithms to the request's new keys, as far as their sizes are known. */
struct km_decision km_algorithm_decide_drafts(const struct km_policy *policy,
                                              const struct km_policy_request *request,
                                              uint64_t now_ms);

/* True if the request gives a token key a class, by its first label. */
bool km_request_changes_class(const struct km_policy *policy,
                              const struct km_policy_request *request);

/* Applies the `require` settings of the policy's classes to the request's drafts. */
struct km_decision km_requirements_decide(const struct km_policy *policy,
                                          const struct km_policy_request *request, uint64_t now_ms);

/* Applies the rules of transparent rotation to a use of the request's key. */
struct km_decision km_transparent_decide_use(const struct km_policy_request *request,
                                             bool applies_protection);

/* Applies the rules of transparent rotation to changing and copying the request's object. */
struct km_decision km_transparent_decide_object(const struct km_policy_request *request);

/* Applies the key separation rules of `mode` to a request that the PKCS#11 rules allow. */
struct km_decision km_separation_decide(enum km_separation_mode mode,
                                        const struct km_policy_request *request);
