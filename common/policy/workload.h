/* SPDX-License-Identifier: Apache-2.0
 *
 * Workloads: pods and CI jobs that prove their identity with a JWT from one of the policy's
 * `issuers` (docs/reference/policy.md). Nothing here has state or does I/O. Any thread.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/util/hex.h"
#include "common/util/identity.h"

#define KM_JWT_MAX (28 * 1024)     /* bytes of a JWT; GitLab can list 200 groups in one */
#define KM_WORKLOAD_BINDING_LEN 32 /* the digest of a rule, then that of an issuer's key */
#define KM_WORKLOAD_DIGEST_LEN (KM_WORKLOAD_BINDING_LEN / 2)
#define KM_KEY_SOURCE_ID_SIZE KM_HEX_SIZE(KM_WORKLOAD_DIGEST_LEN)
#define KM_JWT_KEY_ID_SIZE 256 /* bytes of an unknown `kid` that are kept, including the NUL */

/* A condition on a claim. It has either patterns or, for a JSON object, members. */
struct km_claim {
    const char *name;
    struct km_patterns patterns;
    bool is_typed; /* the patterns are JSON's Booleans and integers, and match no string */
    struct km_claim *members;
    size_t n_members;
};

/* An entry of an issuer's `workloads`. */
struct km_workload_rule {
    const struct km_jwt_issuer *issuer;
    struct km_claim claims;
    struct km_claim typed_claims;   /* without members if the entry has none */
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

/* Where an issuer's keys come from: `keys_url`, `keys_ca` and `keys_refresh`. */
struct km_key_source {
    const char *url; /* NULL: the policy lists the keys */
    const char *ca;  /* in PEM; NULL: the system's CAs */
    uint64_t refresh_ms;

    /* A digest of the URL and the CA, or else of the issuer's name. */
    char id[KM_KEY_SOURCE_ID_SIZE];
};

/* An entry of `issuers`. */
struct km_jwt_issuer {
    const char *name;
    const char *url;
    const char *audience;
    uint64_t max_age_ms; /* of a JWT, from its iat */
    struct km_key_source source;
    struct km_jwt_key *keys; /* with a source's URL, none until km_policy_set_fetched_keys */
    size_t n_keys;
    struct km_workload_rule *rules;
    size_t n_rules;
    struct km_position position;
};

/* What a JWT proves. */
struct km_workload {
    const struct km_workload_rule *rule; /* borrowed from the policy */
    struct km_workload_origin origin; /* without a generation; the description is printable ASCII */

    /* If the JWT names an issuer and a key that this lacks, and so proves nothing: */
    const struct km_jwt_issuer *lacking_issuer; /* borrowed; otherwise NULL */
    char unknown_key[KM_JWT_KEY_ID_SIZE];       /* untrusted */
};

/* Gives `issuer`, which is one of `policy`'s, the keys in the JSON text of an array from
 * km_key_set_read. Call it before the policy is shared. Errors: KM_ERR_NOMEM. */
enum km_err km_policy_set_fetched_keys(struct km_policy *policy, struct km_jwt_issuer *issuer,
                                       const char *keys) KM_CHECKED;

/* True if the km_key_source of one of the policy's issuers has this `id`. */
bool km_policy_has_key_source(const struct km_policy *policy, const char *id);

/* Returns the first key of `issuer` with this `id` (borrowed), or NULL. */
const struct km_jwt_key *km_jwt_issuer_key(const struct km_jwt_issuer *issuer, const char *id);

/* Verifies `len` untrusted bytes as a JWT in compact form, without surrounding white space, at
 * `now_ms` (RFC 7519 7.2, RFC 8725 3), and finds the first rule that its claims match. Verifies at
 * most one signature. The reason of an error is fit for the sender and for logs. Errors:
 * KM_ERR_IDENTITY (no issuer has signed it, or memory ran out; see `lacking_issuer`), KM_ERR_DENIED
 * (an issuer has signed it, but it is not admitted; `ret` then has no rule and no binding). */
enum km_err km_workload_verify(const struct km_policy *policy, const char *jwt, size_t len,
                               uint64_t now_ms, struct km_workload *ret,
                               struct km_error *error) KM_CHECKED;

/* True if `jwt`, which is as for km_workload_verify, bears out all of `origin` but its generation:
 * the binding's key has signed it, and it matches the binding's rule. The answer is the same under
 * every policy that has the two, and at any time; km_workload_is_current checks the times. */
bool km_workload_proves(const struct km_policy *policy, const char *jwt, size_t len,
                        const struct km_workload_origin *origin);

/* Finds what a JWT that has passed km_workload_verify under another policy would be under
 * `policy`. Checks neither its signature nor its times. Returns its issuer, or NULL, and sets
 * `*ret_rule` to its rule, or NULL. Both are borrowed. */
const struct km_jwt_issuer *km_workload_classify(const struct km_policy *policy, const char *jwt,
                                                 size_t len,
                                                 const struct km_workload_rule **ret_rule);

/* True if a certificate that `rule` gave for the JWT of `origin` can be valid at `now_ms`. */
bool km_workload_is_current(const struct km_workload_rule *rule,
                            const struct km_workload_origin *origin, uint64_t now_ms);

/* Returns the rule (borrowed) of a `binding` that was made under any policy, or NULL if `policy`
 * lacks that rule or the key that signed the JWT. Allocates nothing. */
const struct km_workload_rule *
km_workload_find_rule(const struct km_policy *policy,
                      const uint8_t binding[KM_WORKLOAD_BINDING_LEN]);

/* Returns the issuer (borrowed) that has the rule of `binding` but lacks its key, or NULL. */
const struct km_jwt_issuer *
km_workload_find_lacking_issuer(const struct km_policy *policy,
                                const uint8_t binding[KM_WORKLOAD_BINDING_LEN]);

/* True if `who` is one of the policy's issuers, or the client of one of their rules. */
bool km_policy_has_workloads(const struct km_policy *policy, const char *who);
