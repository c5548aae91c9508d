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
#include "common/util/try.h"

#include <string.h>

/* A claim that names an account: after `prefix`, and up to `end` or the end of the value. */
struct account_claim {
    const char *name;
    const char *prefix;
    const char *end;
};

/* clang-format off */
#define WHOLE(name) {name, "", ""}
#define PATH(name) {name, "", "/"}
#define SUB(prefix, end) {"sub", prefix, end}

/* Services that sign a JWT with any audience for anyone who has an account. Customers can often
 * choose the parts of `sub`, so it counts only if its first part is the account. */
static const struct shared_issuer {
    const char *host;
    struct account_claim claims[12];
} shared_issuers[] = {
    {"token.actions.githubusercontent.com",
     {WHOLE("repository_owner_id"), WHOLE("repository_owner"), WHOLE("repository_id"),
      WHOLE("enterprise_id"), PATH("repository"), PATH("workflow_ref"), SUB("repo:", "/"),
      SUB("repository_owner_id:", ":"), SUB("repository_owner:", ":"), SUB("repository_id:", ":")}},
    {"gitlab.com",
     {WHOLE("namespace_id"), WHOLE("project_id"), PATH("namespace_path"), PATH("project_path"),
      SUB("project_path:", "/"), SUB("project_id:", ":")}},
    {"accounts.google.com", {WHOLE("sub"), WHOLE("email"), WHOLE("hd")}},
    {"agent.buildkite.com",
     {WHOLE("organization_slug"), WHOLE("organization_id"), SUB("organization:", ":")}},
    {"app.terraform.io", {WHOLE("terraform_organization_id"), SUB("organization:", ":")}},
    {"app.eu.terraform.io", {WHOLE("terraform_organization_id"), SUB("organization:", ":")}},
    {"api.pulumi.com",
     {WHOLE("org"), SUB("pulumi:deploy:org:", ":"), SUB("pulumi:environments:org:", ":")}},
    {"oidc.codefresh.io", {WHOLE("account_id"), SUB("account:", ":")}},
    {"oidc.vercel.com", {WHOLE("owner_id"), SUB("owner:", ":")}},
    {"scalr.io", {WHOLE("scalr_account_id"), SUB("account:", ":")}},
};
/* clang-format on */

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

/* Compares only the host, because a service such as Google spells its URL in several ways. */
static const struct shared_issuer *find_shared_issuer(const char *url)
{
    const char *scheme_end = strstr(url, "://");
    const char *host = scheme_end ? scheme_end + strlen("://") : url;
    size_t len = strcspn(host, ":/?#");

    if (len > 0 && host[len - 1] == '.')
        len--;

    for (size_t i = 0; i < KM_COUNT(shared_issuers); i++)
        if (strlen(shared_issuers[i].host) == len &&
            strncasecmp(shared_issuers[i].host, host, len) == 0)
            return &shared_issuers[i];

    return NULL;
}

static bool is_one_account(const struct shared_issuer *service, const char *name,
                           const char *pattern)
{
    for (const struct account_claim *claim = service->claims; claim->name; claim++) {
        size_t len = strlen(claim->prefix);

        if (strcmp(name, claim->name) == 0 && strncmp(pattern, claim->prefix, len) == 0)
            return !memchr(pattern + len, '*', strcspn(pattern + len, claim->end));
    }

    return false;
}

static bool demands_verified_email(const struct km_workload_rule *rule)
{
    for (size_t i = 0; i < rule->typed_claims.n_members; i++) {
        const struct km_claim *claim = &rule->typed_claims.members[i];

        if (strcmp(claim->name, "email_verified") == 0)
            return claim->patterns.n == 1 && strcmp(claim->patterns.items[0], "true") == 0;
    }

    return false;
}

static bool names_account(const struct km_claim *claims, const struct shared_issuer *service,
                          bool trusts_email)
{
    for (size_t i = 0; i < claims->n_members; i++) {
        const struct km_claim *claim = &claims->members[i];
        bool is_named =
            claim->patterns.n > 0 && (trusts_email || strcmp(claim->name, "email") != 0);

        for (size_t j = 0; j < claim->patterns.n; j++)
            is_named &= is_one_account(service, claim->name, claim->patterns.items[j]);
        if (is_named)
            return true;
    }

    return false;
}

static enum km_err check_workload(const struct km_workload_rule *rule, struct km_error *error)
{
    const struct shared_issuer *service = find_shared_issuer(rule->issuer->url);

    if (service && !names_account(&rule->claims, service, true /* trusts_email */))
        return km_fail_at(error, rule->position,
                          "other customers of %s could become client/%s" KM_REMEDY
                          "add the claim %s, without *",
                          service->host, rule->client, service->claims[0].name);

    /* An account can have an address that belongs to someone else (OpenID Connect Core 5.1). */
    if (service && !names_account(&rule->claims, service, demands_verified_email(rule)))
        return km_fail_at(
            error, rule->position,
            "an account at %s with an unverified address could become client/%s" KM_REMEDY
            "add typed_claims: {email_verified: true}, or the claim sub",
            service->host, rule->client);

    if (!restricts(&rule->claims))
        return km_fail_at(error, rule->position,
                          "every JWT of issuer %s would become client/%s" KM_REMEDY
                          "name the workload in a claim such as sub",
                          rule->issuer->name, rule->client);
    return KM_OK;
}

/* Kubernetes clusters often have the same URL. A JWT's key id then tells them apart, or, where the
 * policy does not list the keys, its audience. `first` is `issuer` or precedes it. */
static enum km_err check_distinct(const struct km_jwt_issuer *first,
                                  const struct km_jwt_issuer *issuer, struct km_error *error)
{
    if (strcmp(first->url, issuer->url) != 0)
        return KM_OK;

    if (first != issuer && (first->source.url || issuer->source.url) &&
        strcmp(first->audience, issuer->audience) == 0)
        return km_fail_at(error, issuer->position,
                          "issuer %s has the same url and audience, so with keys_url one could "
                          "claim the other's JWTs" KM_REMEDY "give each its own audience",
                          first->name);

    for (size_t i = 0; i < issuer->n_keys; i++) {
        const struct km_jwt_key *key = km_jwt_issuer_key(first, issuer->keys[i].id);

        if (key && key != &issuer->keys[i])
            return km_fail_at(error, issuer->position,
                              "issuer %s already has the key %.64s for this url" KM_REMEDY
                              "list the key once, in one issuer with all its workloads",
                              first->name, key->id);
    }

    return KM_OK;
}

static enum km_err check_issuer(const struct km_policy *policy, const struct km_jwt_issuer *issuer,
                                struct km_error *error)
{
    for (const struct km_jwt_issuer *first = policy->issuers; first <= issuer; first++)
        KM_TRY(check_distinct(first, issuer, error));

    for (size_t i = 0; i < issuer->n_rules; i++)
        KM_TRY(check_workload(&issuer->rules[i], error));
    return KM_OK;
}

enum km_err km_policy_check_issuers(const struct km_policy *policy, struct km_error *error)
{
    for (size_t i = 0; i < policy->n_issuers; i++)
        KM_TRY(check_issuer(policy, &policy->issuers[i], error));
    return KM_OK;
}
