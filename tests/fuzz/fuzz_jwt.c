/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the verification of JWTs. Each input is tried as a stranger's JWT, which must never pass
 * for a signed one, because the key is new in each process. An input of the form HEADER\nCLAIMS is
 * also signed, so that it reaches the checks of the claims.
 */
#include "tests/fuzz/fuzz.h"

#include "common/policy/workload.h"
#include "common/util/sanitize.h"
#include "tests/unit/jwt_fixture.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NOW_MS 1000000
#define HEADER "{\"alg\":\"ES256\",\"kid\":\"ec\"}"
#define CLAIMS "{\"iss\":\"i\",\"aud\":[\"a\"],\"exp\":2000,\"nbf\":1.5,\"sub\":"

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

static enum km_err verify(const char *jwt, size_t len)
{
    struct km_workload workload = {0};
    struct km_error error = {0};

    enum km_err err = km_workload_verify(policy, jwt, len, NOW_MS, &workload, &error);
    if (err) {
        assert(!workload.rule && error.reason[0] && km_is_printable(error.reason));
        return err;
    }

    assert(km_workload_find_rule(policy, workload.binding) == workload.rule);
    assert(workload.description[0] && km_is_printable(workload.description));
    return KM_OK;
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const texts[] = {
        HEADER "\n" CLAIMS "\"web\"}",
        HEADER "\n" CLAIMS "\"x\",\"repository\":\"a/b\",\"run_id\":\"1\"}",
        HEADER "\n" CLAIMS "\"y\",\"project_path\":\"a/\\u202e\",\"job_id\":\"1\"}",
        HEADER "\n" CLAIMS
               "\"y\",\"kubernetes.io\":{\"namespace\":\"shop\",\"pod\":{\"name\":\"p\"}}}",
        "{\"alg\":\"RS256\",\"kid\":\"rsa\"}\n" CLAIMS "\"web\"}",
        "{\"alg\":\"ES256\",\"kid\":\"ec\",\"crit\":[\"b64\"],\"b64\":false}\n" CLAIMS "\"web\"}",
    };
    EVP_PKEY *stranger = EVP_EC_gen("P-256");

    make_policy();

    struct jwt_text valid = jwt_sign(key, "SHA256", texts[0], strlen(texts[0]));
    assert(verify(valid.text, strlen(valid.text)) == KM_OK);

    for (size_t i = 0; i < ARRAY_LEN(texts); i++) {
        struct jwt_text forged = jwt_sign(stranger, "SHA256", texts[i], strlen(texts[i]));

        add(texts[i], strlen(texts[i]));
        add(forged.text, strlen(forged.text));
    }

    EVP_PKEY_free(stranger);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len)
{
    assert(verify((const char *)data, len) == KM_ERR_IDENTITY);

    if (len > 0 && len <= KM_JWT_MAX && memchr(data, '\n', len)) {
        struct jwt_text jwt = jwt_sign(key, "SHA256", (const char *)data, len);

        verify(jwt.text, strlen(jwt.text));
    }

    return 0;
}
