/* SPDX-License-Identifier: Apache-2.0
 *
 * Workloads: pods and CI jobs that prove their identity with a JWT from one of the policy's
 * `issuers` (docs/reference/policy.md). Nothing here has state or does I/O. Any thread.
 */
#ifndef KM_COMMON_POLICY_WORKLOAD_H
#define KM_COMMON_POLICY_WORKLOAD_H

#include "common/policy/policy.h"

#define KM_JWT_MAX 8192                 /* bytes of a JWT */
#define KM_WORKLOAD_DESCRIPTION_MAX 192 /* bytes, including the NUL */
#define KM_WORKLOAD_BINDING_LEN 32      /* the digest of a rule, then that of an issuer's key */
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
    struct km_jwt_key *keys;
    size_t n_keys;
    struct km_workload_rule *rules;
    size_t n_rules;
    struct km_position position;
};

/* What a JWT proves. */
struct km_workload {
    const struct km_jwt_issuer *issuer;            /* borrowed from the policy */
    const struct km_workload_rule *rule;           /* likewise */
    uint8_t binding[KM_WORKLOAD_BINDING_LEN];      /* for km_workload_find_rule */
    char description[KM_WORKLOAD_DESCRIPTION_MAX]; /* the pod or job; printable ASCII, not empty */
};

/* Returns the first key with this `id` of an issuer with this `url`, and that issuer (both
 * borrowed), or NULL. */
const struct km_jwt_key *km_jwt_find_key(const struct km_policy *policy, const char *url,
                                         const char *id, const struct km_jwt_issuer **ret_issuer);

/* Verifies `len` untrusted bytes as a JWT in compact form, without surrounding white space, at
 * `now_ms` (RFC 7519 7.2, RFC 8725 3), and finds the first rule that its claims match. Verifies at
 * most one signature. The reason of an error is fit for the sender and for logs. Errors:
 * KM_ERR_IDENTITY (no issuer has signed it, or memory ran out), KM_ERR_DENIED (an issuer has signed
 * it, but it is not admitted; `ret` then has only the issuer and the description). */
enum km_err km_workload_verify(const struct km_policy *policy, const char *jwt, size_t len,
                               uint64_t now_ms, struct km_workload *ret,
                               struct km_error *error) KM_CHECKED;

/* Returns the rule (borrowed) of a `binding` that was made under any policy, or NULL if `policy`
 * lacks that rule or the key that signed the JWT. Allocates nothing. */
const struct km_workload_rule *
km_workload_find_rule(const struct km_policy *policy,
                      const uint8_t binding[KM_WORKLOAD_BINDING_LEN]);

#endif
