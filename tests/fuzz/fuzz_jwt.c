/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the verification of JWTs. Each input is tried as a stranger's JWT, which must never pass
 * for a signed one, because the key is new in each process. An input of the form HEADER\nCLAIMS is
 * also signed, and the verdict on it is compared with that of a model of the policy.
 */
#include "tests/fuzz/fuzz.h"

#include "common/policy/workload.h"
#include "common/util/sanitize.h"
#include "tests/unit/jwt_fixture.h"

#include <jansson.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NOW_S 1000UL
#define HEADER "{\"alg\":\"ES256\",\"kid\":\"ec\"}"
#define CLAIMS "{\"iss\":\"i\",\"aud\":[\"a\"],\"iat\":1,\"exp\":2000,\"nbf\":1.5,\"sub\":"

static EVP_PKEY *key;
static struct km_policy *policy;

static void make_policy(void)
{
    EVP_PKEY *rsa = EVP_RSA_gen(2048);
    char text[2048];

    key = EVP_EC_gen("P-256");
    snprintf(text, sizeof(text),
             "format: 1\nrules: []\nissuers: {i: {url: i, audience: a, keys: [%.512s, %.512s],\n"
             " workloads: [{client: web, claims: {sub: [w*b*, x]}},\n"
             "             {client: web, claims: {kubernetes.io: {namespace: shop}}}]}}\n",
             jwk_of(key, "kid: ec").text, jwk_of(rsa, "kid: rsa").text);
    assert(km_policy_parse(text, strlen(text), &policy, NULL) == KM_OK);
    EVP_PKEY_free(rsa);
}

/* --- the model --- */

static bool is_text(const json_t *value, const char *text)
{
    return json_is_string(value) && strcmp(json_string_value(value), text) == 0;
}

/* Returns NULL for JSON that the verifier must not read. */
static json_t *parse(const char *text, size_t len)
{
    size_t n_brackets = 0;

    for (size_t i = 0; i < len; i++)
        n_brackets += text[i] == '{' || text[i] == '[';
    if (n_brackets > 64 || memchr(text, '\0', len))
        return NULL;

    return json_loadb(text, len, JSON_REJECT_DUPLICATES, NULL);
}

static bool selects_the_key(const json_t *header, const json_t *claims)
{
    return is_text(json_object_get(claims, "iss"), "i") &&
           is_text(json_object_get(header, "kid"), "ec") &&
           is_text(json_object_get(header, "alg"), "ES256") && !json_object_get(header, "crit") &&
           !json_object_get(header, "b64") && !json_object_get(header, "zip");
}

/* Returns the rule that must admit `claims`, or NULL. */
static const struct km_workload_rule *expected_rule(json_t *claims)
{
    json_t *audience = NULL;
    json_t *kubernetes = NULL;
    const char *subject = NULL;
    double expiry_s = 0;
    double start_s = 0;
    double issued_s = 0;

    if (json_unpack(claims, "{so ss sF sF s?F s?o}", "aud", &audience, "sub", &subject, "iat",
                    &issued_s, "exp", &expiry_s, "nbf", &start_s, "kubernetes.io",
                    &kubernetes) != 0)
        return NULL;

    bool has_audience = is_text(audience, "a");
    for (size_t i = 0; i < json_array_size(audience); i++)
        has_audience |= is_text(json_array_get(audience, i), "a");

    if (!has_audience || !*subject || expiry_s <= NOW_S || start_s > NOW_S + 60)
        return NULL;
    if (NOW_S - issued_s >= 3600 || issued_s > NOW_S + 60)
        return NULL;
    if ((subject[0] == 'w' && strchr(subject, 'b')) || strcmp(subject, "x") == 0)
        return &policy->issuers[0].rules[0];
    if (is_text(json_object_get(kubernetes, "namespace"), "shop"))
        return &policy->issuers[0].rules[1];

    return NULL;
}

/* --- the verifier --- */

/* Aborts unless the verdict is `expected`, with `rule`. */
static void verify(const char *jwt, size_t len, enum km_err expected,
                   const struct km_workload_rule *rule)
{
    struct km_workload workload = {0};
    struct km_error error = {0};

    enum km_err err = km_workload_verify(policy, jwt, len, NOW_S * 1000, &workload, &error);
    assert(err == expected && workload.rule == rule);
    if (err) {
        assert(error.cause[0] && km_is_printable(KM_ERROR_TEXT(&error)));
        return;
    }

    assert(km_workload_find_rule(policy, workload.origin.binding) == workload.rule);
    assert(km_workload_proves(policy, jwt, len, &workload.origin));
    assert(workload.origin.description[0] && km_is_printable(workload.origin.description));
}

static void sign_and_verify(const char *text, size_t len)
{
    size_t header_len = (const char *)memchr(text, '\n', len) - text;
    json_auto_t *header = parse(text, header_len);
    json_auto_t *claims = parse(text + header_len + 1, len - header_len - 1);
    const struct km_workload_rule *rule = expected_rule(claims);
    struct jwt_text jwt = jwt_sign(key, "SHA256", text, len);
    size_t jwt_len = strlen(jwt.text);

    if (jwt_len > KM_JWT_MAX || !selects_the_key(header, claims))
        verify(jwt.text, jwt_len, KM_ERR_IDENTITY, NULL);
    else
        verify(jwt.text, jwt_len, rule ? KM_OK : KM_ERR_DENIED, rule);
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const texts[] = {
        HEADER "\n" CLAIMS "\"web\"}",
        HEADER "\n" CLAIMS "\"x\",\"repository\":\"a/b\",\"run_id\":\"1\"}",
        HEADER "\n" CLAIMS "\"y\",\"project_path\":\"a/\\u202e\",\"job_id\":\"1\"}",
        HEADER "\n" CLAIMS
               "\"y\",\"kubernetes.io\":{\"namespace\":\"shop\",\"pod\":{\"name\":\"p\"}}}",
        HEADER "\n" CLAIMS "\"db\"}",
        HEADER "\n{\"iss\":\"i\",\"aud\":\"b\",\"iat\":1,\"exp\":2000,\"sub\":\"x\"}",
        HEADER "\n{\"iss\":\"i\",\"aud\":\"a\",\"iat\":1,\"exp\":1000,\"sub\":\"x\"}",
        HEADER "\n{\"iss\":\"i\",\"aud\":\"a\",\"iat\":1,\"exp\":2000,\"nbf\":1061,\"sub\":\"x\"}",
        "{\"alg\":\"RS256\",\"kid\":\"rsa\"}\n" CLAIMS "\"web\"}",
        "{\"alg\":\"ES256\",\"kid\":\"ec\",\"crit\":[\"b64\"],\"b64\":false}\n" CLAIMS "\"web\"}",
    };
    EVP_PKEY *stranger = EVP_EC_gen("P-256");

    make_policy();

    struct jwt_text valid = jwt_sign(key, "SHA256", texts[0], strlen(texts[0]));
    verify(valid.text, strlen(valid.text), KM_OK, &policy->issuers[0].rules[0]);

    for (size_t i = 0; i < ARRAY_LEN(texts); i++) {
        struct jwt_text forged = jwt_sign(stranger, "SHA256", texts[i], strlen(texts[i]));

        add(texts[i], strlen(texts[i]));
        add(forged.text, strlen(forged.text));
    }

    EVP_PKEY_free(stranger);

    fuzz_limit_time(250 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    verify((const char *)data, len, KM_ERR_IDENTITY, NULL);
    if (len > 0 && len <= KM_JWT_MAX && memchr(data, '\n', len))
        sign_and_verify((const char *)data, len);

    return 0;
}
