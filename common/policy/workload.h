/* SPDX-License-Identifier: Apache-2.0
 *
 * Workloads: pods and CI jobs that prove their identity with a JWT from one of the policy's
 * `issuers` (docs/reference/policy.md). Nothing here has state or does I/O. Any thread.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/util/identity.h"

#define KM_JWT_MAX 8192            /* bytes of a JWT */
#define KM_WORKLOAD_BINDING_LEN 32 /* the digest of a rule, then that of an issuer's key */
#define KM_WORKLOAD_DIGEST_LEN (KM_WORKLOAD_BINDING_LEN / 2)

/* A condition on a claim. It has either patterns or, for a JSON object, members. */
struct km_claim {
    const char *name;
    struct km_patterns patterns;
    struct km_claim *members;
    size_t n_members;
};

/* An entry of an issuer's `workloads`. */
struct km_workload_rule {
    const struct km_jwt_issuer *issuer;
    struct km_claim claims;
    const char *client;             /* the NAME of client/NAME */
    uint64_t lifetime_ms;           /* of a certificate */
    struct km_patterns without_pin; /* the tokens in which the user PIN is waived */
    struct km_position position;

    /* Covers the claims and the client, and the issuer's name, URL and audience. */
    uint8_t digest[KM_WORKLOAD_DIGEST_LEN];
};

/* An entry of an issuer's `keys`. */
struct km_jwt_key {
    const char *id;
    const char *algorithm; /* such as "RS256" */
    const char *jwk;       /* JSON with only the type and the public numbers */
    uint8_t digest[KM_WORKLOAD_DIGEST_LEN];
};

/* An entry of `issuers`. */
struct km_jwt_issuer {
    const char *name;
    const char *url;
    const char *audience;
    uint64_t max_age_ms; /* of a JWT, from its iat */
    struct km_jwt_key *keys;
    size_t n_keys;
    struct km_workload_rule *rules;
    size_t n_rules;
    struct km_position position;
};

/* What a JWT proves. */
struct km_workload {
    const struct km_workload_rule *rule; /* borrowed from the policy */
    struct km_workload_origin origin; /* without a generation; the description is printable ASCII */
};

/* Returns the first key with this `id` of an issuer with this `url`, and that issuer (both
 * borrowed), or NULL. */
const struct km_jwt_key *km_jwt_find_key(const struct km_policy *policy, const char *url,
                                         const char *id, const struct km_jwt_issuer **ret_issuer);

/* Verifies `len` untrusted bytes as a JWT in compact form, without surrounding white space, at
 * `now_ms` (RFC 7519 7.2, RFC 8725 3), and finds the first rule that its claims match. Verifies at
 * most one signature. The reason of an error is fit for the sender and for logs. Errors:
 * KM_ERR_IDENTITY (no issuer has signed it, or memory ran out), KM_ERR_DENIED (an issuer has signed
 * it, but it is not admitted; `ret` then has no rule and no binding). */
enum km_err km_workload_verify(const struct km_policy *policy, const char *jwt, size_t len,
                               uint64_t now_ms, struct km_workload *ret,
                               struct km_error *error) KM_CHECKED;

/* True if `jwt`, which is as for km_workload_verify, bears out all of `origin` but its generation:
 * the binding's key has signed it, and it matches the binding's rule. The answer is the same under
 * every policy that has the two, and at any time; km_workload_is_current checks the times. */
bool km_workload_proves(const struct km_policy *policy, const char *jwt, size_t len,
                        const struct km_workload_origin *origin);

/* True if a certificate that `rule` gave for the JWT of `origin` can be valid at `now_ms`. */
bool km_workload_is_current(const struct km_workload_rule *rule,
                            const struct km_workload_origin *origin, uint64_t now_ms);

/* Returns the rule (borrowed) of a `binding` that was made under any policy, or NULL if `policy`
 * lacks that rule or the key that signed the JWT. Allocates nothing. */
const struct km_workload_rule *
km_workload_find_rule(const struct km_policy *policy,
                      const uint8_t binding[KM_WORKLOAD_BINDING_LEN]);

/* True if `who` is one of the policy's issuers, or the client of one of their rules. */
bool km_policy_has_workloads(const struct km_policy *policy, const char *who);
