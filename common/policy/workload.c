/* SPDX-License-Identifier: Apache-2.0
 *
 * Verifies the JWTs of workloads. Anyone on the network can send one. Until its signature has been
 * verified, a JWT only selects one of the policy's keys, by `iss`, `aud` and `kid`. That key
 * decides the algorithm, and keys or URLs in the header are never read. libjose sees only a JWS
 * that this file has assembled, so its code for JWE, compression and HMAC is out of reach. Any
 * thread.
 */
#include "common/policy/workload.h"

#include "common/policy/libjose.h"

#include <assert.h>
#include <openssl/err.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define TIME_MAX_S 1e12 /* later times are reduced to this */
#define BRACKETS_MAX 64 /* in the header or the claims; bounds Jansson's recursion */
#define BASE64URL "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"

/* --- decoding --- */

/* Returns the compact form as a flattened JWS (RFC 7515 7.2.2), or NULL if it is malformed. */
static json_t *split(const char *jwt, size_t len)
{
    size_t dots[2];
    size_t n_dots = 0;

    if (len > KM_JWT_MAX)
        return NULL;

    for (size_t i = 0; i < len; i++) {
        if (jwt[i] == '.' && n_dots < 2)
            dots[n_dots++] = i;
        else if (!memchr(BASE64URL, jwt[i], strlen(BASE64URL)))
            return NULL;
    }

    if (n_dots < 2)
        return NULL;

    return json_pack("{ss% ss% ss%}", "protected", jwt, dots[0], "payload", jwt + dots[0] + 1,
                     dots[1] - dots[0] - 1, "signature", jwt + dots[1] + 1, len - dots[1] - 1);
}

/* Returns the JSON in a part of `jws`, or NULL. Its strings have no NULs. Duplicate names, which
 * libjose would accept, are refused: the issuer may have meant the other one. */
static json_t *decode(const json_t *jws, const char *part)
{
    char text[KM_JWT_MAX];
    size_t n_brackets = 0;

    size_t len = km_libjose_get()->b64_dec(json_object_get(jws, part), text, sizeof(text));
    if (len > sizeof(text) || memchr(text, '\0', len))
        return NULL;

    for (size_t i = 0; i < len; i++)
        n_brackets += text[i] == '{' || text[i] == '[';
    if (n_brackets > BRACKETS_MAX)
        return NULL;

    return json_loadb(text, len, JSON_REJECT_DUPLICATES, NULL);
}

/* Returns a member that is a string, or "", which equals no text of a policy. */
static const char *text_of(const json_t *object, const char *name)
{
    const char *text = json_string_value(json_object_get(object, name));

    return text ? text : "";
}

/* Returns a time in whole seconds, or 0 if it is missing. */
static uint64_t seconds_of(const json_t *claims, const char *name)
{
    double seconds = json_number_value(json_object_get(claims, name));

    return seconds > 0 ? (uint64_t)MIN(seconds, TIME_MAX_S) : 0;
}

static bool is_text(const json_t *value, const char *text)
{
    return json_is_string(value) && strcmp(json_string_value(value), text) == 0;
}

static bool has_audience(const json_t *claims, const char *audience)
{
    const json_t *value = json_object_get(claims, "aud");

    for (size_t i = 0; i < json_array_size(value); i++)
        if (is_text(json_array_get(value, i), audience))
            return true;

    return is_text(value, audience);
}

/* --- the signature --- */

const struct km_jwt_key *km_jwt_issuer_key(const struct km_jwt_issuer *issuer, const char *id)
{
    for (size_t i = 0; i < issuer->n_keys; i++)
        if (strcmp(issuer->keys[i].id, id) == 0)
            return &issuer->keys[i];

    return NULL;
}

/* Returns the issuer that is to verify a JWT with the key `id`, or NULL if none has its URL.
 * Kubernetes clusters often share a URL. The audience counts for more than the key, because one
 * cluster could publish another's key, but cannot change its own audience in the policy. */
static const struct km_jwt_issuer *find_issuer(const struct km_policy *policy, const json_t *claims,
                                               const char *id)
{
    const struct km_jwt_issuer *best = NULL;
    int best_score = -1;

    for (size_t i = 0; i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];

        if (strcmp(issuer->url, text_of(claims, "iss")) != 0)
            continue;

        int score = 2 * has_audience(claims, issuer->audience) + !!km_jwt_issuer_key(issuer, id);
        if (score > best_score) {
            best = issuer;
            best_score = score;
        }
    }

    return best;
}

static bool is_signed_by(const json_t *jws, const json_t *header, const struct km_jwt_key *key)
{
    if (strcmp(text_of(header, "alg"), key->algorithm) != 0)
        return false;

    /* These change the meaning of the payload (RFC 7515 4.1.11, RFC 7797); libjose ignores them. */
    if (json_object_get(header, "crit") || json_object_get(header, "b64") ||
        json_object_get(header, "zip"))
        return false;

    json_auto_t *jwk = json_loads(key->jwk, 0, NULL);
    bool is_signed = jwk && km_libjose_get()->jws_ver(NULL, jws, NULL, jwk, false /* all */);

    /* Clear OpenSSL's errors, or this thread's next TLS call would appear to fail. */
    ERR_clear_error();
    return is_signed;
}

/* The issuer and the key that a JWT names. Each is NULL if the policy lacks it. */
struct signer {
    const struct km_jwt_issuer *issuer;
    const struct km_jwt_key *key;
    char key_id[KM_JWT_KEY_ID_SIZE];
};

/* Returns the claims (a new reference) if one of the policy's keys has signed them, or NULL. */
static json_t *read_signed_claims(const struct km_policy *policy, const char *jwt, size_t len,
                                  struct signer *ret, struct km_error *error)
{
    json_auto_t *jws = split(jwt, len);
    json_auto_t *header = decode(jws, "protected");
    json_auto_t *claims = decode(jws, "payload");

    if (!json_is_object(header) || !json_is_object(claims)) {
        km_error_set(error,
                     "the JWT is malformed" KM_REMEDY
                     "expected HEADER.CLAIMS.SIGNATURE in base64url, of at most %d bytes",
                     KM_JWT_MAX);
        return NULL;
    }

    const char *id = text_of(header, "kid");

    snprintf(ret->key_id, sizeof(ret->key_id), "%s", id);
    ret->issuer = find_issuer(policy, claims, id);
    ret->key = ret->issuer ? km_jwt_issuer_key(ret->issuer, id) : NULL;
    if (ret->key && is_signed_by(jws, header, ret->key))
        return json_incref(claims);

    /* All causes have one reason, which tells a stranger nothing about the policy. */
    km_error_set(error, "the JWT is not signed by an issuer in the policy" KM_REMEDY
                        "ask an officer to check the issuer's url and its keys");
    return NULL;
}

/* --- claims --- */

/* Returns why the registered claims (RFC 7519 4.1) rule the JWT out, or NULL. */
static const char *find_refusal(const json_t *claims, const struct km_jwt_issuer *issuer,
                                uint64_t now_ms)
{
    const json_t *issued = json_object_get(claims, "iat");
    const json_t *expiry = json_object_get(claims, "exp");
    const json_t *start = json_object_get(claims, "nbf");
    double now_s = (double)now_ms / 1000;

    if (!has_audience(claims, issuer->audience))
        return "is for another audience; request one for the issuer's audience in the policy";
    if (!json_is_number(issued) || !json_is_number(expiry) || (start && !json_is_number(start)) ||
        !*text_of(claims, "sub"))
        return "has a missing or malformed iat, exp, nbf or sub; correct the issuer's settings";
    if (now_s >= json_number_value(expiry))
        return "has expired; get a new one from its issuer";
    if (now_s - json_number_value(issued) >= (double)issuer->max_age_ms / 1000)
        return "is older than its issuer's max_age in the policy; get a new one, or ask an officer "
               "to raise max_age";
    if (now_s + KM_JWT_SKEW_S < MAX(json_number_value(issued), json_number_value(start)))
        return "is not valid yet; check the clocks of its issuer and of the servers";

    return NULL;
}

static bool matches_typed(const struct km_claim *claim, const json_t *value)
{
    char text[sizeof("-9223372036854775808")];

    if (json_is_boolean(value))
        return km_patterns_match(&claim->patterns, json_is_true(value) ? "true" : "false");

    snprintf(text, sizeof(text), "%" JSON_INTEGER_FORMAT, json_integer_value(value));
    return json_is_integer(value) && km_patterns_match(&claim->patterns, text);
}

static bool matches(const struct km_claim *claim, const json_t *value)
{
    if (claim->patterns.n > 0 && claim->is_typed)
        return matches_typed(claim, value);
    if (claim->patterns.n > 0)
        return json_is_string(value) &&
               km_patterns_match(&claim->patterns, json_string_value(value));

    for (size_t i = 0; i < claim->n_members; i++)
        if (!matches(&claim->members[i], json_object_get(value, claim->members[i].name)))
            return false;

    return true;
}

static bool has_claims_of(const struct km_workload_rule *rule, const json_t *claims)
{
    return matches(&rule->claims, claims) && matches(&rule->typed_claims, claims);
}

/* A job's description is the path of its page at GitHub or GitLab. */
static void describe(const json_t *claims, char *ret, size_t size)
{
    const json_t *kubernetes = json_object_get(claims, "kubernetes.io");
    const char *pod = text_of(json_object_get(kubernetes, "pod"), "name");
    const char *repository = text_of(claims, "repository");
    const char *project = text_of(claims, "project_path");

    if (*pod)
        snprintf(ret, size, "%.63s/%s", text_of(kubernetes, "namespace"), pod);
    else if (*repository)
        snprintf(ret, size, "%.150s/actions/runs/%s", repository, text_of(claims, "run_id"));
    else if (*project)
        snprintf(ret, size, "%.150s/-/jobs/%s", project, text_of(claims, "job_id"));
    else
        snprintf(ret, size, "%s", text_of(claims, "sub"));

    for (char *at = ret; *at; at++)
        if (*at < ' ' || *at > '~')
            *at = '?';
}

/* --- workloads --- */

static struct km_workload_origin origin_of(const struct km_jwt_issuer *issuer, const json_t *claims)
{
    struct km_workload_origin origin = {.issued_s = seconds_of(claims, "iat"),
                                        .expires_s = seconds_of(claims, "exp")};

    static_assert(sizeof(origin.binding) == KM_WORKLOAD_BINDING_LEN, "bindings differ");
    snprintf(origin.issuer, sizeof(origin.issuer), KM_ISSUER_PREFIX "%s", issuer->name);
    describe(claims, origin.description, sizeof(origin.description));
    return origin;
}

static const struct km_workload_rule *first_match(const struct km_jwt_issuer *issuer,
                                                  const json_t *claims)
{
    for (size_t i = 0; i < issuer->n_rules; i++)
        if (has_claims_of(&issuer->rules[i], claims))
            return &issuer->rules[i];

    return NULL;
}

enum km_err km_workload_verify(const struct km_policy *policy, const char *jwt, size_t len,
                               uint64_t now_ms, struct km_workload *ret, struct km_error *error)
{
    struct signer signer = {0};

    json_auto_t *claims = read_signed_claims(policy, jwt, len, &signer, error);
    if (!claims) {
        *ret = (struct km_workload){.lacking_issuer = signer.key ? NULL : signer.issuer};
        memcpy(ret->unknown_key, signer.key_id, sizeof(ret->unknown_key));
        return KM_ERR_IDENTITY;
    }

    const struct km_jwt_issuer *issuer = signer.issuer;
    *ret = (struct km_workload){.origin = origin_of(issuer, claims)};

    const char *refusal = find_refusal(claims, issuer, now_ms);
    if (refusal)
        return km_fail(error, KM_ERR_DENIED, "the JWT of '%s' %s", ret->origin.description,
                       refusal);

    ret->rule = first_match(issuer, claims);
    if (!ret->rule)
        return km_fail(
            error, KM_ERR_DENIED,
            "the JWT of '%s' matches none of its issuer's workloads in the policy" KM_REMEDY
            "ask an officer to compare the claims",
            ret->origin.description);

    memcpy(ret->origin.binding, ret->rule->digest, KM_WORKLOAD_DIGEST_LEN);
    memcpy(ret->origin.binding + KM_WORKLOAD_DIGEST_LEN, signer.key->digest,
           KM_WORKLOAD_DIGEST_LEN);
    return KM_OK;
}

bool km_workload_proves(const struct km_policy *policy, const char *jwt, size_t len,
                        const struct km_workload_origin *origin)
{
    const struct km_workload_rule *rule = km_workload_find_rule(policy, origin->binding);
    struct signer signer = {0};

    json_auto_t *claims = read_signed_claims(policy, jwt, len, &signer, NULL);
    if (!claims || !rule || rule->issuer != signer.issuer)
        return false;

    const struct km_jwt_issuer *issuer = signer.issuer;
    const struct km_workload_origin actual = origin_of(issuer, claims);
    if (!has_audience(claims, issuer->audience) || !has_claims_of(rule, claims))
        return false;

    /* A binding is the digest of the rule, followed by that of the key. */
    const uint8_t *key_digest = origin->binding + KM_WORKLOAD_DIGEST_LEN;
    return memcmp(key_digest, signer.key->digest, KM_WORKLOAD_DIGEST_LEN) == 0 &&
           origin->issued_s == actual.issued_s && origin->expires_s == actual.expires_s &&
           strcmp(origin->issuer, actual.issuer) == 0 &&
           strcmp(origin->description, actual.description) == 0;
}

const struct km_jwt_issuer *km_workload_classify(const struct km_policy *policy, const char *jwt,
                                                 size_t len,
                                                 const struct km_workload_rule **ret_rule)
{
    json_auto_t *jws = split(jwt, len);
    json_auto_t *header = decode(jws, "protected");
    json_auto_t *claims = decode(jws, "payload");
    const char *id = text_of(header, "kid");
    const struct km_jwt_issuer *issuer = find_issuer(policy, claims, id);

    /* Another Kubernetes cluster with the same URL differs in its audience or its listed keys. */
    bool is_same = issuer && has_audience(claims, issuer->audience) &&
                   (issuer->source.url || km_jwt_issuer_key(issuer, id));

    *ret_rule = is_same ? first_match(issuer, claims) : NULL;
    return is_same ? issuer : NULL;
}

bool km_workload_is_current(const struct km_workload_rule *rule,
                            const struct km_workload_origin *origin, uint64_t now_ms)
{
    uint64_t last_exchange_s =
        MIN(origin->expires_s, origin->issued_s + rule->issuer->max_age_ms / 1000);

    return origin->issued_s <= now_ms / 1000 + KM_JWT_SKEW_S &&
           now_ms / 1000 <= last_exchange_s + rule->lifetime_ms / 1000;
}

static bool has_key(const struct km_jwt_issuer *issuer, const uint8_t *digest)
{
    for (size_t i = 0; i < issuer->n_keys; i++)
        if (memcmp(issuer->keys[i].digest, digest, KM_WORKLOAD_DIGEST_LEN) == 0)
            return true;

    return false;
}

/* A rule's digest covers its issuer's name, so only one issuer can have it. */
static const struct km_workload_rule *find_rule(const struct km_policy *policy,
                                                const uint8_t *digest)
{
    for (size_t i = 0; i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];

        for (size_t j = 0; j < issuer->n_rules; j++)
            if (memcmp(issuer->rules[j].digest, digest, KM_WORKLOAD_DIGEST_LEN) == 0)
                return &issuer->rules[j];
    }

    return NULL;
}

const struct km_workload_rule *km_workload_find_rule(const struct km_policy *policy,
                                                     const uint8_t binding[KM_WORKLOAD_BINDING_LEN])
{
    const struct km_workload_rule *rule = find_rule(policy, binding);

    return rule && has_key(rule->issuer, binding + KM_WORKLOAD_DIGEST_LEN) ? rule : NULL;
}

const struct km_jwt_issuer *
km_workload_find_lacking_issuer(const struct km_policy *policy,
                                const uint8_t binding[KM_WORKLOAD_BINDING_LEN])
{
    const struct km_workload_rule *rule = find_rule(policy, binding);

    return rule && !has_key(rule->issuer, binding + KM_WORKLOAD_DIGEST_LEN) ? rule->issuer : NULL;
}

bool km_policy_has_key_source(const struct km_policy *policy, const char *id)
{
    for (size_t i = 0; i < policy->n_issuers; i++)
        if (strcmp(policy->issuers[i].source.id, id) == 0)
            return true;

    return false;
}

bool km_policy_has_workloads(const struct km_policy *policy, const char *who)
{
    const char *slash = strchr(who, '/');
    bool is_client = km_has_role(who, KM_ROLE_CLIENT);

    for (size_t i = 0; slash && i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];

        if (km_is_issuer(who) && strcmp(slash + 1, issuer->name) == 0)
            return true;

        for (size_t k = 0; is_client && k < issuer->n_rules; k++)
            if (strcmp(slash + 1, issuer->rules[k].client) == 0)
                return true;
    }

    return false;
}
