/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds issuers that are ambiguous, and workloads that admit more than anyone can have intended.
 * These checks are not the parser's, so that they can grow without making a stored policy invalid.
 * Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/workload.h"
#include "common/policy/yaml_tree.h"
#include "common/util/array.h"

#include <string.h>

/* Services that sign a JWT with any audience for anyone who has an account. */
static const struct public_issuer {
    const char *url;
    const char *owner_claims[7]; /* they name the account, up to their first slash */
} public_issuers[] = {
    {"https://token.actions.githubusercontent.com",
     {"repository_owner_id", "repository_owner", "repository_id", "repository", "workflow_ref",
      "sub"}},
    {"https://gitlab.com", {"namespace_id", "namespace_path", "project_id", "project_path", "sub"}},
};

/* No pattern can contain a tab, so one that matches such a value matches that of any workload. */
static const char *const any_workload[] = {"\t", "\t/\t", "system:serviceaccount:\t:\t",
                                           "repo:\t/\t:\t", "project_path:\t/\t:\t"};

static bool restricts(const struct km_claim *claim)
{
    for (size_t i = 0; i < claim->n_members; i++)
        if (restricts(&claim->members[i]))
            return true;

    for (size_t i = 0; i < KM_COUNT(any_workload); i++)
        if (km_patterns_match(&claim->patterns, any_workload[i]))
            return false;

    return claim->patterns.n > 0 && strcmp(claim->name, "iss") != 0 &&
           strcmp(claim->name, "aud") != 0;
}

static bool has_literal_owner(const struct km_patterns *patterns)
{
    for (size_t i = 0; i < patterns->n; i++)
        if (strcspn(patterns->items[i], "*") < strcspn(patterns->items[i], "/"))
            return false;

    return true;
}

static bool names_owner(const struct km_claim *claims, const struct public_issuer *service)
{
    for (size_t i = 0; i < claims->n_members; i++)
        for (const char *const *name = service->owner_claims; *name; name++)
            if (strcmp(claims->members[i].name, *name) == 0 &&
                has_literal_owner(&claims->members[i].patterns))
                return true;

    return false;
}

static enum km_err check_workload(const struct km_workload_rule *rule, struct km_error *error)
{
    for (size_t i = 0; i < KM_COUNT(public_issuers); i++) {
        const struct public_issuer *service = &public_issuers[i];

        if (strcmp(rule->issuer->url, service->url) == 0 && !names_owner(&rule->claims, service))
            return km_fail_at(error, rule->position,
                              "other customers of %s could become client/%s; add the claim %s, "
                              "without *",
                              service->url, rule->client, service->owner_claims[0]);
    }

    if (!restricts(&rule->claims))
        return km_fail_at(error, rule->position,
                          "every JWT of issuer %s would become client/%s; name the workload in a "
                          "claim such as sub",
                          rule->issuer->name, rule->client);
    return KM_OK;
}

static enum km_err check_issuer(const struct km_policy *policy, const struct km_jwt_issuer *issuer,
                                struct km_error *error)
{
    const struct km_jwt_issuer *first = issuer;
    enum km_err err = KM_OK;

    /* Kubernetes clusters often have the same URL, so only the URL with a key id must be unique. */
    for (size_t i = 0; i < issuer->n_keys; i++)
        if (km_jwt_find_key(policy, issuer->url, issuer->keys[i].id, &first) != &issuer->keys[i])
            return km_fail_at(error, issuer->position,
                              "issuer %s already has the key %.64s for this url; list the key "
                              "once, in one issuer with all its workloads",
                              first->name, issuer->keys[i].id);

    for (size_t i = 0; i < issuer->n_rules && !err; i++)
        err = check_workload(&issuer->rules[i], error);
    return err;
}

enum km_err km_policy_check_issuers(const struct km_policy *policy, struct km_error *error)
{
    enum km_err err = KM_OK;

    for (size_t i = 0; i < policy->n_issuers && !err; i++)
        err = check_issuer(policy, &policy->issuers[i], error);
    return err;
}
