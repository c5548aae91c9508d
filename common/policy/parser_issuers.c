/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the section `issuers`. Keys are JWKs as their issuers publish them (RFC 7517). Only their
 * public numbers are kept, so no other member can influence libjose. Any thread.
 */
#include "common/policy/parser.h"

#include "common/policy/libjose.h"
#include "common/policy/workload.h"
#include "common/util/array.h"
#include "common/util/sha256.h"

#include <openssl/err.h>
#include <openssl/evp.h>
#include <string.h>

#define LIFETIME_DEFAULT_MS (3600 * 1000)
#define LIFETIME_MAX_MS (24 * 3600 * 1000)
#define REFRESH_DEFAULT_MS (5 * 60 * 1000)
#define CA_TEXT_MAX 16384
#define HTTPS "https://"
#define HOST_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_.:[]"
#define RSA_BITS_MIN 2048 /* RFC 7518 3.3 */
#define RSA_BITS_MAX 4096 /* bounds the work that a forged JWT causes */
#define RSA_EXPONENT "AQAB"

/* By default, a kubelet replaces a JWT after 48 minutes. */
#define MAX_AGE_DEFAULT_MS (3600 * 1000)

/* --- digests --- */

/* Returns `json` as canonical text that the policy owns, and writes the text's digest. Returns NULL
 * after recording that memory ran out, which a `json` of NULL also means. */
static const char *encode(struct km_parser *parser, const json_t *json,
                          uint8_t ret_digest[KM_WORKLOAD_DIGEST_LEN])
{
    const size_t flags = JSON_COMPACT | JSON_SORT_KEYS;
    uint8_t digest[KM_SHA256_LEN];
    size_t len = json_dumpb(json, NULL, 0, flags);
    char *text = km_parser_alloc(parser, len + 1, 1);

    if (len == 0 || !text || json_dumpb(json, text, len, flags) != len) {
        parser->err = KM_ERR_NOMEM;
        return NULL;
    }

    km_sha256(text, len, digest);
    memcpy(ret_digest, digest, KM_WORKLOAD_DIGEST_LEN);
    return text;
}

/* Returns a new reference, or NULL if memory ran out. */
static json_t *json_of_claim(const struct km_claim *claim)
{
    json_auto_t *json = json_object();

    for (size_t i = 0; i < claim->patterns.n; i++)
        if (json_object_set_new(json, claim->patterns.items[i], json_true()) != 0)
            return NULL;

    for (size_t i = 0; i < claim->n_members; i++)
        if (json_object_set_new(json, claim->members[i].name, json_of_claim(&claim->members[i])))
            return NULL;

    return json_incref(json);
}

/* --- keys --- */

/* A key without `alg` has the first algorithm that fits it. */
static const struct algorithm {
    const char *name;
    const char *type;
    const char *curve;
} algorithms[] = {
    {"RS256", "RSA", ""},     {"RS384", "RSA", ""},     {"RS512", "RSA", ""},
    {"ES256", "EC", "P-256"}, {"ES384", "EC", "P-384"}, {"ES512", "EC", "P-521"},
};

/* RFC 7518 6.2.2, 6.3.2 and 6.4.1. */
static const char *const secret_members[] = {"d", "p", "q", "dp", "dq", "qi", "oth", "k"};

/* Returns the text of a member of a mapping, such as a JWK, or "". */
static const char *member(const struct km_node *jwk, const char *name)
{
    const struct km_node *value = km_node_get(jwk, name);

    return value ? value->text : "";
}

static const struct algorithm *find_algorithm(const struct km_node *jwk)
{
    for (size_t i = 0; i < KM_COUNT(algorithms); i++)
        if (strcmp(member(jwk, "kty"), algorithms[i].type) == 0 &&
            strcmp(member(jwk, "crv"), algorithms[i].curve) == 0 &&
            (!km_node_get(jwk, "alg") || strcmp(member(jwk, "alg"), algorithms[i].name) == 0))
            return &algorithms[i];

    return NULL;
}

/* Returns 0 if a number is malformed or a point is not on its curve. */
static int count_bits(const json_t *jwk)
{
    const struct km_libjose *libjose = km_libjose_get();
    EVP_PKEY *key = libjose->jwk_to_key(NULL, jwk);
    int bits = key ? libjose->key_bits(key) : 0;

    libjose->key_free(key);
    ERR_clear_error();
    return bits;
}

static bool read_numbers(struct km_parser *parser, const struct km_node *node,
                         struct km_jwt_key *key)
{
    bool is_rsa = strcmp(member(node, "kty"), "RSA") == 0;
    json_auto_t *jwk = NULL;

    if (is_rsa)
        jwk = json_pack("{ss ss ss}", "kty", "RSA", "n", member(node, "n"), "e", member(node, "e"));
    else
        jwk = json_pack("{ss ss ss ss}", "kty", "EC", "crv", member(node, "crv"), "x",
                        member(node, "x"), "y", member(node, "y"));

    uint8_t unused_digest[KM_WORKLOAD_DIGEST_LEN];
    key->jwk = encode(parser, jwk, unused_digest);

    /* The key's digest covers all that decides whether the key verifies a JWT. */
    json_auto_t *terms = json_pack("[ssO]", key->id, key->algorithm, jwk);
    if (!key->jwk || !encode(parser, terms, key->digest))
        return false;

    int bits = count_bits(jwk);
    if (bits <= 0)
        return km_parser_fail(parser, node,
                              "key %.64s is damaged" KM_REMEDY "copy it from the issuer again",
                              key->id);
    if (is_rsa && (bits < RSA_BITS_MIN || bits > RSA_BITS_MAX ||
                   strcmp(member(node, "e"), RSA_EXPONENT) != 0))
        return km_parser_fail(
            parser, node,
            "RSA key %.64s must have %d to %d bits and the exponent 65537" KM_REMEDY
            "give the issuer another key",
            key->id, RSA_BITS_MIN, RSA_BITS_MAX);
    return true;
}

static bool read_key(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_jwt_key *key = ret;

    /* The message does not quote the value, which may be a private key in another format. */
    if (node->kind != KM_NODE_MAPPING || !km_node_get(node, "kid"))
        return km_parser_fail(parser, node, "expected a public JWK that has a \"kid\"");
    if (!km_read_text(parser, km_node_get(node, "kid"), &key->id))
        return false;

    for (size_t i = 0; i < KM_COUNT(secret_members); i++)
        if (km_node_get(node, secret_members[i]))
            return km_parser_fail(parser, node,
                                  "key %.64s is private or symmetric, so whoever reads the policy "
                                  "could sign with it" KM_REMEDY "list only public keys",
                                  key->id);

    const struct algorithm *algorithm = find_algorithm(node);
    if (!algorithm || strcmp(member(node, "use"), "enc") == 0)
        return km_parser_fail(parser, node,
                              "key %.64s is not a signing key for RS256, RS384, RS512, ES256, "
                              "ES384 or ES512" KM_REMEDY "remove it",
                              key->id);

    key->algorithm = algorithm->name;
    return read_numbers(parser, node, key);
}

enum km_err km_policy_set_fetched_keys(struct km_policy *policy, struct km_jwt_issuer *issuer,
                                       const char *keys)
{
    struct km_parser parser = {.policy = policy};
    const struct km_node *list = NULL;

    km_arena_init(&parser.scratch);
    parser.err = km_yaml_parse(keys, strlen(keys), &parser.scratch, &list, NULL);
    if (!parser.err)
        issuer->keys = km_read_entries(&parser, list, KM_NODE_LIST, read_key, sizeof(*issuer->keys),
                                       &issuer->n_keys);
    km_arena_fini(&parser.scratch);

    /* Nothing that an issuer sends may keep the policy from loading. */
    if (parser.err)
        issuer->n_keys = 0;
    return parser.err == KM_ERR_NOMEM ? KM_ERR_NOMEM : KM_OK;
}

/* --- the source of keys --- */

/* An approver must see which host is meant, so it is in ASCII and has no user name before it. */
static bool read_keys_url(struct km_parser *parser, const struct km_node *node, void *ret)
{
    bool is_https = strncmp(node->text, HTTPS, strlen(HTTPS)) == 0;
    const char *host = is_https ? node->text + strlen(HTTPS) : "";
    size_t len = strspn(host, HOST_CHARACTERS);

    if (len == 0 || host[len] != '/' || strchr(host, ' '))
        return km_parser_expected(parser, node, "an address of the form https://HOST/PATH");
    return km_read_text(parser, node, ret);
}

/* A policy's values have no line breaks, so this is PEM in base64, as in a kubeconfig. The messages
 * do not quote the value, which may be a private key. */
static bool read_keys_ca(struct km_parser *parser, const struct km_node *node, void *ret)
{
    size_t len = strlen(node->text);
    char *pem = km_parser_alloc(parser, len + 1, 1);

    if (!pem)
        return false;
    if (len > CA_TEXT_MAX ||
        EVP_DecodeBlock((uint8_t *)pem, (const uint8_t *)node->text, (int)len) < 0 ||
        !strstr(pem, "-----BEGIN CERTIFICATE-----") || strstr(pem, "PRIVATE KEY"))
        return km_parser_fail(
            parser, node,
            "expected only certificates, as PEM in at most 16 KiB of base64" KM_REMEDY
            "use the output of `base64 -w0 ca.crt`");

    *(const char **)ret = pem;
    return true;
}

static bool finish_source(struct km_parser *parser, const struct km_node *node,
                          struct km_jwt_issuer *issuer)
{
    struct km_key_source *source = &issuer->source;
    bool has_keys = km_node_get(node, "keys") != NULL;
    uint8_t digest[KM_WORKLOAD_DIGEST_LEN];

    if (!source->url && !has_keys)
        return km_parser_fail(parser, node,
                              "the key \"keys_url\" is missing" KM_REMEDY
                              "add it, or for a closed network \"keys\"");
    if (has_keys && (source->url || source->ca || km_node_get(node, "keys_refresh")))
        return km_parser_fail(parser, node,
                              "its keys are either listed or fetched" KM_REMEDY
                              "remove \"keys\", or the settings that begin with \"keys_\"");

    json_auto_t *terms = source->url ? json_pack("[ss]", source->url, member(node, "keys_ca"))
                                     : json_pack("[s]", issuer->name);
    if (!encode(parser, terms, digest))
        return false;

    km_hex_encode(digest, sizeof(digest), source->id, sizeof(source->id));
    return true;
}

/* --- workloads --- */

static bool read_members(struct km_parser *parser, const struct km_node *node,
                         km_read_fn *read_member, struct km_claim *claim)
{
    claim->members = km_read_entries(parser, node, KM_NODE_MAPPING, read_member, sizeof(*claim),
                                     &claim->n_members);
    if (!claim->members)
        return false;

    return claim->n_members > 0 ||
           km_parser_fail(parser, node, "it is empty" KM_REMEDY "add a claim");
}

static bool read_claim(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_claim *claim = ret;

    if (!km_read_text(parser, node->key, &claim->name))
        return false;
    if (node->kind == KM_NODE_MAPPING)
        return read_members(parser, node, read_claim, claim);

    return km_read_patterns(parser, node, km_read_pattern, &claim->patterns);
}

static bool read_claims(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return read_members(parser, node, read_claim, ret);
}

/* Values are compared as text, so this accepts only the form in which Jansson writes them. */
static bool read_typed_value(struct km_parser *parser, const struct km_node *node, void *ret)
{
    json_auto_t *value = json_loads(node->text, JSON_DECODE_ANY, NULL);

    if (node->is_quoted || !(json_is_boolean(value) || json_is_integer(value)) ||
        strcmp(node->text, "-0") == 0)
        return km_parser_expected(parser, node,
                                  "true, false or a whole number, without quotes; put strings "
                                  "under \"claims\"");
    return km_read_text(parser, node, ret);
}

static bool read_typed_claim(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_claim *claim = ret;

    if (!km_read_text(parser, node->key, &claim->name))
        return false;
    if (node->kind == KM_NODE_MAPPING)
        return read_members(parser, node, read_typed_claim, claim);

    claim->is_typed = true;
    return km_read_patterns(parser, node, read_typed_value, &claim->patterns);
}

static bool read_typed_claims(struct km_parser *parser, const struct km_node *node, void *ret)
{
    return read_members(parser, node, read_typed_claim, ret);
}

static bool read_lifetime(struct km_parser *parser, const struct km_node *node, void *ret)
{
    if (!km_read_duration(parser, node, ret))
        return false;
    if (*(uint64_t *)ret < 1000 || *(uint64_t *)ret > LIFETIME_MAX_MS)
        return km_parser_expected(parser, node, "1s to 1d");

    return true;
}

static bool read_workload(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("claims", read_claims, struct km_workload_rule, claims),
        KM_OPTIONAL("typed_claims", read_typed_claims, struct km_workload_rule, typed_claims,
                    .level = 4),
        KM_REQUIRED("client", km_read_name, struct km_workload_rule, client),
        KM_OPTIONAL("lifetime", read_lifetime, struct km_workload_rule, lifetime_ms),
        KM_OPTIONAL("without_pin", km_read_tokens, struct km_workload_rule, without_pin),
        {0},
    };
    struct km_workload_rule *rule = ret;

    rule->position = node->position;
    rule->lifetime_ms = LIFETIME_DEFAULT_MS;
    return km_read_fields(parser, node, fields, rule);
}

static bool read_workloads(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_jwt_issuer *issuer = ret;

    issuer->rules = km_read_entries(parser, node, KM_NODE_LIST, read_workload,
                                    sizeof(*issuer->rules), &issuer->n_rules);
    if (!issuer->rules)
        return false;

    for (size_t i = 0; i < issuer->n_rules; i++) {
        struct km_workload_rule *rule = &issuer->rules[i];
        json_auto_t *terms = json_pack("[sssso]", issuer->name, issuer->url, issuer->audience,
                                       rule->client, json_of_claim(&rule->claims));

        /* Certificates hold the digest, so that of an entry without them must not change. */
        if (rule->typed_claims.n_members > 0 &&
            json_array_append_new(terms, json_of_claim(&rule->typed_claims)) != 0) {
            parser->err = KM_ERR_NOMEM;
            return false;
        }

        rule->issuer = issuer;
        if (!encode(parser, terms, rule->digest))
            return false;
    }

    return true;
}

/* --- issuers --- */

static bool read_issuer(struct km_parser *parser, const struct km_node *node, void *ret)
{
    static const struct km_field fields[] = {
        KM_REQUIRED("url", km_read_text, struct km_jwt_issuer, url),
        KM_REQUIRED("audience", km_read_text, struct km_jwt_issuer, audience),
        KM_OPTIONAL("max_age", km_read_duration, struct km_jwt_issuer, max_age_ms),
        {KM_ARRAY("keys", KM_NODE_LIST, read_key, struct km_jwt_issuer, keys)},
        KM_OPTIONAL("keys_url", read_keys_url, struct km_jwt_issuer, source.url, .level = 3),
        KM_OPTIONAL("keys_ca", read_keys_ca, struct km_jwt_issuer, source.ca, .level = 3),
        KM_OPTIONAL("keys_refresh", read_lifetime, struct km_jwt_issuer, source.refresh_ms,
                    .level = 3),
        {.key = "workloads", .read = read_workloads, .is_required = true},
        {0},
    };
    struct km_jwt_issuer *issuer = ret;

    issuer->position = node->key->position;
    issuer->max_age_ms = MAX_AGE_DEFAULT_MS;
    issuer->source.refresh_ms = REFRESH_DEFAULT_MS;
    return km_read_name(parser, node->key, &issuer->name) &&
           km_read_fields(parser, node, fields, issuer) && finish_source(parser, node, issuer);
}

bool km_read_issuers(struct km_parser *parser, const struct km_node *node, void *ret)
{
    struct km_policy *policy = ret;
    struct km_error error = {0};

    if (km_libjose_load(&error) != KM_OK)
        return km_parser_fail_from(parser, node, &error);

    policy->issuers = km_read_entries(parser, node, KM_NODE_MAPPING, read_issuer,
                                      sizeof(*policy->issuers), &policy->n_issuers);
    return policy->issuers;
}
