/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's identities and tokens, and their recorded use as queries to a policy. Main thread
 * only.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/policy/policy.h"

/* Receives one action of a successful request. A request in a token also yields KM_ACTION_NONE,
 * which asks whether the token is visible: a policy hides it from those who have no action in it.
 * `object` is the record's key, for usage_classify, or NULL. The query's texts are printable. */
typedef void usage_fn(void *arg, struct km_query query, const json_t *object);

/* Starts zeroed, except for the options. */
struct usage {
    const struct km_policy *in_force;
    uint64_t since_ms;
    bool is_quick; /* read only the newest records, for a few seconds */
    usage_fn *receive;
    void *arg;

    json_t *identities; /* ROLE/NAME: false if it is revoked */
    json_t *tokens;     /* hexadecimal id: {"label", "owner"} */
    uint64_t first_ms;  /* of the oldest record that was read */
    const char *gap;    /* why some use may be missing (static), or NULL */
};

/* Fills `usage`, and passes the records to its `receive`. A failure only sets `gap`. */
void usage_read(struct usage *usage);

/* Frees what usage_read has filled in. */
void usage_fini(struct usage *usage);

/* Returns `query` with the class that `policy` gives `object`, if its action has an object. */
struct km_query usage_classify(const struct km_policy *policy, struct km_query query,
                               const json_t *object);

/* Returns a query for whether `token`, a value of `tokens`, is visible to `who`. Borrows both. */
struct km_query usage_token_query(const char *who, const json_t *token);

/* Returns the object `name` in `parent` (borrowed), and adds an empty one if there is none. */
json_t *usage_child(json_t *parent, const char *name);

/* Adds KM_ACTION_BIT values to the number `name` in `parent`. */
void usage_add_actions(json_t *parent, const char *name, uint64_t actions);

/* Returns a copy of `tree` whose objects are sorted by name. Release it with json_decref. */
json_t *usage_sorted(const json_t *tree);

/* Prints to standard error who would lose what if `proposed` replaced `in_force`, and returns true
 * if anybody might. If `since_ms` is 0, it reads only for a few seconds. If `proposed`
 * `is_weaker`, it does not say that nothing is taken away. */
bool policy_print_impact(const struct km_policy *in_force, const struct km_policy *proposed,
                         uint64_t since_ms, bool is_weaker);
