/* SPDX-License-Identifier: Apache-2.0
 *
 * A policy in parsed form. The Raft log holds the YAML text; every server and the command
 * line parse it with the same code. docs/reference/policy.md describes the language. A policy is
 * immutable, so any thread may read it. All times are UTC, in milliseconds since 1970.
 */
#pragma once

#include "common/util/identity.h"

#include <stdbool.h>
#include <stddef.h>

#define KM_POLICY_TEXT_MAX (256u * 1024) /* bytes of YAML text */
#define KM_HOURS_PER_WEEK (7 * 24)
#define KM_QUERIES_PER_EFFECT 2 /* see km_query_expand */

/* The ids of the denials that no rule of a policy causes. */
#define KM_RULE_DEFAULT "default-deny"    /* no rule allows the request */
#define KM_RULE_ROLE "role"               /* the caller's role can never make it */
#define KM_RULE_DESTRUCTION "destruction" /* a waiting period rules it out */

enum km_action {
#define KM_ACTION(id, name) KM_ACTION_##id,
#include "common/policy/actions.def"
#undef KM_ACTION
    KM_N_ACTIONS,
    KM_ACTION_NONE = KM_N_ACTIONS, /* the request is not subject to the rules */
};

#define KM_ACTION_BIT(action) (UINT64_C(1) << (action))

/* A place in the text. Both count from 1. */
struct km_position {
    unsigned line;
    unsigned column;
};

/* Names in which * stands for any run of characters. Groups are already expanded. */
struct km_patterns {
    const char **items;
    size_t n;
};

/* An address range. IPv4 networks are mapped to IPv6. */
struct km_network {
    uint8_t address[KM_ADDRESS_LEN];
    unsigned prefix_bits;
};

/* Hours of the week. */
struct km_hours {
    bool is_set;                      /* false: all hours */
    bool includes[KM_HOURS_PER_WEEK]; /* from Monday 00:00 UTC */
};

/* The requests that an entry applies to. All conditions must hold; an empty one always does. */
struct km_selector {
    struct km_patterns who; /* such as "client/web-*" */
    struct km_patterns except;
    uint64_t actions; /* KM_ACTION_BIT values; never 0 */
    struct km_patterns tokens;
    bool is_owner_only; /* the caller owns the token, or is creating it */
    struct km_patterns classes;
    struct km_network *networks;
    size_t n_networks;
    struct km_hours hours;
    uint64_t until_ms; /* 0: no end date */
};

/* An entry of `rules`. */
struct km_rule {
    const char *id;
    struct km_selector selector;
    bool forbids;
    const char *reason; /* or NULL */
    struct km_position position;
};

/* The values are those of kmw.RotationMode. */
enum km_rotation_mode {
    KM_ROTATION_NONE,
    KM_ROTATION_TRANSPARENT,
    KM_ROTATION_VERSIONED,
    KM_ROTATION_STAGED,
};

/* `rotation` of a class. */
struct km_rotation_settings {
    enum km_rotation_mode mode;
    uint64_t every_ms; /* 0: only on demand */
    bool needs_backup; /* a new version cannot be used until a backup contains it */
};

/* What a class demands of its new token keys. */
struct km_key_requirements {
    bool is_generated;
    bool is_sensitive; /* also unextractable and private */
    bool is_unique;    /* in its label and CKA_ID */
};

/* An entry of `classes`. A new object gets the first class that it matches, and keeps it. */
struct km_key_class {
    const char *name;
    struct km_patterns tokens;
    struct km_patterns labels;
    const char *owner; /* these three are descriptions, or NULL */
    const char *purpose;
    const char *classification;
    struct km_patterns algorithms; /* further limits the policy's algorithms; empty: does not */
    struct km_key_requirements require;
    struct km_rotation_settings rotation;
    uint64_t destruction_wait_ms; /* 0: the policy's `undo_ms` applies instead */
    bool has_no_wait;             /* `wait: 0`; objects are erased at once */
    struct km_position position;
};

/* An entry of `algorithms.retiring`. It is not allowed for new keys. Existing keys work until
 * `until_ms`, and afterwards only process old data. */
struct km_retiring_algorithm {
    const char *pattern;
    uint64_t until_ms;
};

/* A token's key separation mode. server/policy/separation.c has the rules of each. */
enum km_separation_mode {
    KM_SEPARATION_OFF,     /* only the PKCS#11 attribute rules apply */
    KM_SEPARATION_LINEAGE, /* sensitive keys are wrapped only under dedicated wrapping keys */
    KM_SEPARATION_STRICT,  /* in addition, each key has a single purpose */
};

enum km_backend_choice { KM_BACKEND_DEFAULT, KM_BACKEND_BUILTIN, KM_BACKEND_HSM };

/* The settings of a token, from `tokens`. */
struct km_token_settings {
    enum km_separation_mode separation;
    enum km_backend_choice backend;
    uint64_t login_max_age_ms; /* 0: logins do not expire */
    uint64_t local_use_ms;     /* how long the module may use a copy of a key; 0: not at all */
    uint64_t raw_use_until_ms; /* until then, processing needs no key that is fit to sign */
};

/* An entry of `rate_limits`: each identity may make `count` such requests per `period_ms`. */
struct km_rate_limit {
    const char *id;
    struct km_selector selector;
    uint64_t count;
    uint64_t period_ms;
    struct km_position position;
};

/* `quotas`, with defaults filled in. See kml.Quota. */
struct km_quotas {
    uint32_t tokens_per_identity;
    uint32_t objects_per_identity;
    uint32_t mib_per_identity;
    uint32_t mib_total;
};

/* An approver or a custodian, and the fingerprint of the key in that identity's certificate. */
struct km_pinned_key {
    const char *who;
    uint8_t key[KM_TLS_KEY_LEN];
};

/* `custodians`. A backup that only `quorum` or more of them can open needs no approval. */
struct km_pinned_custodians {
    struct km_pinned_key *keys;
    size_t n;
    unsigned quorum;
    struct km_position position;
};

/* An entry of `approvals`. */
struct km_approval_rule {
    const char *id;
    struct km_selector selector;
    struct km_patterns by; /* only those that are also in `approvers` count */
    unsigned need;
    uint64_t within_ms;
    struct km_position position;
};

enum km_alert_kind {
    KM_ALERT_OUTSIDE_HOURS,
    KM_ALERT_NEW_NETWORK,
    KM_ALERT_RATE,
    KM_ALERT_FAILED_DECRYPTIONS,
    KM_ALERT_DENIALS,
    KM_ALERT_EXPORT,
};

#define KM_N_ALERT_KINDS (KM_ALERT_EXPORT + 1)

/* The word for each kind in the policy, followed by NULL. */
extern const char *const km_alert_kinds[KM_N_ALERT_KINDS + 1];

/* An entry of `alerts`. */
struct km_alert_rule {
    const char *id;
    struct km_selector selector;
    enum km_alert_kind kind;
    struct km_hours usual_hours; /* KM_ALERT_OUTSIDE_HOURS */
    uint64_t count;              /* the threshold of the kinds that count, per `period_ms` */
    uint64_t period_ms;
    bool blocks; /* the identity is blocked until an officer clears the alert */
    struct km_position position;
};

/* `audit`, with defaults filled in. The values apply to each server. */
struct km_audit_settings {
    uint64_t retention_ms;
    uint64_t quota_bytes;
    uint64_t protect_ms;  /* 0: identities have no share of the quota */
    bool stops_when_full; /* false: the oldest records are dropped */
};

/* Only the parser and the lookup functions use the remaining members. */
struct km_policy_private;

struct km_policy {
    const char *cluster; /* the only cluster that accepts the policy, or NULL */
    struct km_rule *rules;
    size_t n_rules;
    struct km_key_class *classes;
    size_t n_classes;
    struct km_patterns algorithms; /* `algorithms.allow` */
    struct km_retiring_algorithm *retiring;
    size_t n_retiring;
    struct km_rate_limit *rate_limits;
    size_t n_rate_limits;
    struct km_quotas quotas;
    uint64_t undo_ms; /* `destruction.wait`: how long destroyed objects stay in the trash */
    struct km_pinned_key *approvers;
    size_t n_approvers;
    struct km_approval_rule *approvals;
    size_t n_approvals;
    struct km_pinned_custodians custodians;
    struct km_alert_rule *alerts;
    size_t n_alerts;
    struct km_jwt_issuer *issuers; /* see workload.h */
    size_t n_issuers;
    struct km_audit_settings audit;
    struct km_policy_private *private;
};

/* One access that the rules decide on. All pointers are borrowed. */
struct km_query {
    const char *who; /* role and name, such as "client/web-1" */
    enum km_action action;
    const char *token; /* the label, without padding; NULL: the request has no token */
    bool is_owner;
    const char *class;      /* NULL: the request has no object; "": the object has no class */
    const uint8_t *address; /* KM_ADDRESS_LEN bytes */
    uint64_t now_ms;

    /* The object is a key that the token lacks now, so it matches every class. `class` is "". */
    bool is_any_class;

    bool is_anywhere; /* the condition `from` always holds */
    bool is_anytime;  /* the conditions `hours` and `until` always hold */

    /* The request only amounts to this access. It needs no allow rule of its own, but forbid rules,
     * approvals, limits and alerts apply. */
    bool is_implied;

    /* There is nothing for a person to judge: the access changes nothing, continues an approved
     * change, or reads the secret of one connection. It needs no approval and is no export for
     * alerts. */
    bool is_routine;
};

/* The text of the policy that a new cluster has. */
extern const char km_starter_policy[];

/* Parses `len` bytes of YAML as a new policy. The caller frees `*ret`. This checks only what does
 * not depend on the time. Errors: KM_ERR_NOMEM; KM_ERR_CONF, with a reason of the form
 * "LINE:COLUMN: cause". */
enum km_err km_policy_parse(const char *text, size_t len, struct km_policy **ret,
                            struct km_error *error) KM_CHECKED;

/* Like km_policy_parse, for a text that a cluster has stored. It accepts every text that an earlier
 * release has accepted, and ignores the section `tests`. */
enum km_err km_policy_load(const char *text, size_t len, struct km_policy **ret,
                           struct km_error *error) KM_CHECKED;

/* Checks that a policy uses no word above the feature level `level`. Errors: KM_ERR_CONF, with a
 * reason as for km_policy_parse. */
enum km_err km_policy_check_level(const struct km_policy *policy, uint32_t level,
                                  struct km_error *error) KM_CHECKED;

/* Frees a policy. Accepts NULL. */
void km_policy_free(struct km_policy *policy);

/* Checks that a policy may be applied at `now_ms`: its tests pass, objects can get each class, no
 * workload admits strangers, and the officers can still change the policy. Errors: KM_ERR_CONF,
 * with a reason as for km_policy_parse. */
enum km_err km_policy_check(const struct km_policy *policy, uint64_t now_ms,
                            struct km_error *error) KM_CHECKED;

/* True if the officer `who` is revoked: the key with the fingerprint `key`, or the name if NULL. */
typedef bool km_is_revoked_fn(void *arg, const char *who, const uint8_t *key);

/* True if officers who are not revoked can change the policy from `now_ms` on. */
bool km_policy_is_changeable(const struct km_policy *policy, uint64_t now_ms,
                             km_is_revoked_fn *is_revoked, void *arg);

/* Returns the rule that decides `query` (borrowed): a matching forbid rule if there is one, else a
 * matching allow rule. NULL means that no rule matches, which denies. */
const struct km_rule *km_policy_find_rule(const struct km_policy *policy,
                                          const struct km_query *query);

/* Like km_policy_find_rule, for whether the caller may see the token of `query`, or the object if
 * the query has a class. It may if the rules allow it any action there. Ignores `action`. */
const struct km_rule *km_policy_find_visibility_rule(const struct km_policy *policy,
                                                     const struct km_query *query);

/* Writes `query`, followed by what its action always amounts to for a caller with `role`, and
 * returns the number of both. */
size_t km_query_expand(struct km_query query, enum km_role role,
                       struct km_query ret[KM_QUERIES_PER_EFFECT]);

/* True if `entry` demands votes for `query`. */
bool km_approval_rule_matches(const struct km_approval_rule *entry, const struct km_query *query);

/* True if objects in the token with this label can get the class. */
bool km_class_covers_token(const struct km_key_class *class, const char *token);

/* Returns the class of a new object (borrowed), or NULL. `label` may have any bytes. */
const struct km_key_class *km_policy_classify(const struct km_policy *policy, const char *token,
                                              const void *label, size_t label_len);

/* Returns how many of the `approvers` can vote under `entry`. `is_revoked` may be NULL. */
unsigned km_policy_count_approvers(const struct km_policy *policy,
                                   const struct km_approval_rule *entry,
                                   km_is_revoked_fn *is_revoked, void *arg);

/* Returns the key that `approvers` pins for `who` (KM_TLS_KEY_LEN bytes, borrowed), or NULL. */
const uint8_t *km_policy_pinned_key(const struct km_policy *policy, const char *who);

/* Returns the settings of the token with this label. */
struct km_token_settings km_policy_token_settings(const struct km_policy *policy,
                                                  const char *token);

/* True if `query` meets all conditions of `selector`. */
bool km_selector_matches(const struct km_selector *selector, const struct km_query *query);

/* True if one of the patterns matches `text`; false if there are none. */
bool km_patterns_match(const struct km_patterns *patterns, const char *text);

/* True if `hours` includes the time `now_ms`. */
bool km_hours_include(const struct km_hours *hours, uint64_t now_ms);

/* Returns the name of a rotation mode in the policy, such as "staged", or "none" (static). */
const char *km_rotation_mode_name(enum km_rotation_mode mode);

/* Returns the name of an action in the policy, such as "sign" (static). */
const char *km_action_name(enum km_action action);
