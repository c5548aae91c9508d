/* SPDX-License-Identifier: Apache-2.0
 *
 * The policy's issuers, and the known attacks on the verification of JWTs (RFC 8725 2). The JSON in
 * this file has ' in place of ".
 */
#include "tests/unit/unit.h"

#include "common/policy/workload.h"
#include "common/util/array.h"
#include "tests/unit/jwt_fixture.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdio.h>
#include <string.h>

#define NOW_MS 1000000
#define GITHUB "https://token.actions.githubusercontent.com"
#define GITLAB "https://gitlab.com"
#define HEAD "format: 1\nrules: [{id: o, who: officer/*, allow: all}]\nissuers:\n"
#define WEB "{client: web, claims: {sub: web*}}"

#define ES256 "'alg':'ES256','kid':'ec'"
#define RS256 "'alg':'RS256','kid':'rsa'"
#define UNDATED "'iss':'i','aud':'a','exp':2000"
#define VALID UNDATED ",'iat':900"
#define CLAIMS VALID ",'sub':'web'"

static EVP_PKEY *ec;
static EVP_PKEY *rsa;
static EVP_PKEY *other;
static struct km_policy *policy;

/* The results of the last call. */
static struct km_workload workload;
static struct km_error error;

__attribute__((format(printf, 1, 2))) static struct jwt_text text_of(const char *format, ...)
{
    struct jwt_text out;
    va_list args;

    va_start(args, format);
    vsnprintf(out.text, sizeof(out.text), format, args);
    va_end(args);

    for (char *quote = out.text; (quote = strchr(quote, '\''));)
        *quote = '"';
    return out;
}

static struct jwt_text repeat(char c, size_t n)
{
    struct jwt_text out = {""};

    memset(out.text, c, n);
    return out;
}

static struct jwt_text issuer(const char *name, const char *url, const char *keys,
                              const char *workloads)
{
    return text_of(" %s: {url: '%s', audience: a, keys: [%s], workloads: [%s]}\n", name, url, keys,
                   workloads);
}

/* Replaces `policy`, and returns true if it could be applied. */
static bool load(struct jwt_text issuers)
{
    struct jwt_text all = text_of(HEAD "%s", issuers.text);

    km_policy_free(policy);
    policy = NULL;
    return km_policy_parse(all.text, strlen(all.text), &policy, &error) == KM_OK &&
           km_policy_check(policy, NOW_MS, &error) == KM_OK;
}

static struct jwt_text usual_issuer(const char *workloads)
{
    struct jwt_text keys =
        text_of("%s, %s", jwk_of(ec, "kid: ec").text, jwk_of(rsa, "kid: rsa").text);

    return issuer("k8s", "i", keys.text, workloads);
}

static void assert_reason(const char *part)
{
    if (!strstr(KM_ERROR_TEXT(&error), part))
        fail_msg("\"%s\" does not contain \"%s\"", KM_ERROR_TEXT(&error), part);
}

static struct jwt_text sign_with(EVP_PKEY *key, const char *hash, const char *header,
                                 const char *claims)
{
    struct jwt_text content = text_of("{%s}\n{%s}", header, claims);

    return jwt_sign(key, hash, content.text, strlen(content.text));
}

static struct jwt_text sign(EVP_PKEY *key, const char *header, const char *claims)
{
    return sign_with(key, "SHA256", header, claims);
}

static struct jwt_text with_signature(struct jwt_text jwt, const void *signature, size_t len)
{
    strrchr(jwt.text, '.')[1] = '\0';
    jwt_append(&jwt, signature, len, "");
    return jwt;
}

static enum km_err verify_bytes(const char *jwt, size_t len)
{
    enum km_err err = km_workload_verify(policy, jwt, len, NOW_MS, &workload, &error);

    assert_int_equal(ERR_peek_error(), 0);
    return err;
}

static enum km_err verify(struct jwt_text jwt)
{
    return verify_bytes(jwt.text, strlen(jwt.text));
}

#define assert_admitted(jwt) assert_int_equal(verify(jwt), KM_OK)
#define assert_forged(jwt) assert_int_equal(verify(jwt), KM_ERR_IDENTITY)

/* Every attack starts from JWTs that are admitted. */
static int load_usual(void **state)
{
    (void)state;
    assert_true(load(usual_issuer(WEB)));
    assert_admitted(sign(rsa, RS256, CLAIMS));
    assert_admitted(sign(ec, ES256, CLAIMS));
    return 0;
}

/* --- signatures --- */

static void each_algorithm_works(void **state)
{
    EVP_PKEY *p384 = EVP_EC_gen("P-384");
    EVP_PKEY *p521 = EVP_EC_gen("P-521");
    EVP_PKEY *const keys[] = {rsa, rsa, rsa, ec, p384, p521};
    const char *const names[] = {"RS256", "RS384", "RS512", "ES256", "ES384", "ES512"};

    (void)state;
    for (size_t i = 0; i < KM_COUNT(names); i++) {
        struct jwt_text header = text_of("'kid': 'k', 'alg': '%s'", names[i]);
        struct jwt_text hash = text_of("SHA%s", names[i] + 2);

        assert_true(load(issuer("k8s", "i", jwk_of(keys[i], header.text).text, WEB)));
        assert_admitted(sign_with(keys[i], hash.text, header.text, CLAIMS));
    }

    EVP_PKEY_free(p384);
    EVP_PKEY_free(p521);
}

static void the_key_decides_the_algorithm(void **state)
{
    static const char *const values[] = {"'none'",  "'nOnE'",  "''",        "null",   "'rs256'",
                                         "'PS256'", "'ES256'", "['RS256']", "'HS256'"};

    (void)state;
    for (size_t i = 0; i < KM_COUNT(values); i++) {
        struct jwt_text jwt = sign(rsa, text_of("'kid':'rsa','alg':%s", values[i]).text, CLAIMS);

        assert_forged(jwt);
        assert_forged(with_signature(jwt, "", 0));
    }

    assert_forged(sign(rsa, "'kid':'rsa'", CLAIMS));
    assert_forged(sign_with(rsa, "SHA512", "'kid':'rsa','alg':'RS512'", CLAIMS));
    assert_forged(sign_with(ec, "SHA384", "'kid':'ec','alg':'ES384'", CLAIMS));
}

static void a_public_key_is_no_hmac_key(void **state)
{
    BIO *bio = BIO_new(BIO_s_mem());
    char pem[1024] = "";
    const char *const secrets[] = {pem, policy->issuers[0].keys[1].jwk};

    (void)state;
    PEM_write_bio_PUBKEY(bio, rsa);
    assert_true(BIO_read(bio, pem, sizeof(pem) - 1) > 0);
    BIO_free(bio);

    for (size_t i = 0; i < KM_COUNT(secrets); i++) {
        EVP_PKEY *key = EVP_PKEY_new_raw_private_key(
            EVP_PKEY_HMAC, NULL, (const uint8_t *)secrets[i], strlen(secrets[i]));

        assert_forged(sign(key, "'kid':'rsa','alg':'HS256'", CLAIMS));
        EVP_PKEY_free(key);
    }
}

static void the_header_supplies_no_key(void **state)
{
    static const char *const ids[] = {
        "''", "'../../dev/null'", "'*'", "'EC'", "'ec\\u0000x'", "null", "['ec']"};
    struct jwt_text header =
        text_of(ES256 ",'jwk':%s,'jku':'http://127.0.0.1/','x5u':'file:///x','x5c':['AAAA']",
                jwk_of(other, "'kid':'ec'").text);

    (void)state;
    assert_forged(sign(other, header.text, CLAIMS));
    assert_admitted(sign(ec, header.text, CLAIMS));

    assert_forged(sign(ec, "'alg':'ES256'", CLAIMS));
    for (size_t i = 0; i < KM_COUNT(ids); i++)
        assert_forged(sign(ec, text_of("'alg':'ES256','kid':%s", ids[i]).text, CLAIMS));
}

static void extensions_are_refused(void **state)
{
    (void)state;
    assert_forged(sign(ec, ES256 ",'crit':['x'],'x':1", CLAIMS));
    assert_forged(sign(ec, ES256 ",'crit':[]", CLAIMS));
    assert_forged(sign(ec, ES256 ",'b64':false", CLAIMS));
    assert_forged(sign(ec, ES256 ",'zip':'DEF'", CLAIMS));

    /* CVE-2023-50967: libjose 11 would run any number of iterations. */
    assert_forged(sign(ec, "'kid':'ec','alg':'PBES2-HS256+A128KW','p2c':2147483647", CLAIMS));
}

static void degenerate_signatures_are_refused(void **state)
{
    static const size_t lengths[] = {0, 1, 63, 64, 65, 255, 256, 257, 4096};
    uint8_t orders[64];
    BIGNUM *order = NULL;

    (void)state;
    for (size_t i = 0; i < KM_COUNT(lengths); i++) {
        assert_forged(with_signature(sign(ec, ES256, CLAIMS), repeat(0, 1).text, lengths[i]));
        assert_forged(with_signature(sign(rsa, RS256, CLAIMS), repeat(0, 1).text, lengths[i]));
    }

    assert_true(EVP_PKEY_get_bn_param(ec, "order", &order));
    BN_bn2bin(order, orders);
    BN_bn2bin(order, orders + 32);
    BN_free(order);
    assert_forged(with_signature(sign(ec, ES256, CLAIMS), orders, sizeof(orders)));
}

static void every_change_and_truncation_is_refused(void **state)
{
    const struct jwt_text jwts[] = {sign(ec, ES256, CLAIMS), sign(rsa, RS256, CLAIMS)};

    (void)state;
    for (size_t i = 0; i < KM_COUNT(jwts); i++) {
        for (size_t at = 0; jwts[i].text[at]; at++) {
            struct jwt_text changed = jwts[i];

            changed.text[at] = changed.text[at] == 'A' ? 'Q' : 'A';
            assert_forged(changed);
            assert_int_equal(verify_bytes(jwts[i].text, at), KM_ERR_IDENTITY);
        }
    }
}

static void an_issuer_cannot_sign_for_another(void **state)
{
    static const char ci[] = "{client: ci, claims: {sub: web}}";
    struct jwt_text usual = usual_issuer(WEB);

    (void)state;
    assert_true(load(
        text_of("%s%s", usual.text, issuer("b", "j", jwk_of(other, "kid: ec").text, ci).text)));
    assert_admitted(sign(other, ES256, "'iat':900,'iss':'j','aud':'a','exp':2000,'sub':'web'"));
    assert_forged(sign(other, ES256, CLAIMS));

    /* The reason does not show whether an issuer exists. */
    struct km_error known = error;
    assert_forged(sign(other, ES256, "'iss':'k'"));
    assert_string_equal(KM_ERROR_TEXT(&error), KM_ERROR_TEXT(&known));

    /* With the same URL, the key decides whose workloads count. */
    assert_true(
        load(text_of("%s%s", usual.text, issuer("b", "i", jwk_of(other, "kid: b").text, ci).text)));
    assert_admitted(sign(other, "'alg':'ES256','kid':'b'", CLAIMS));
    assert_string_equal(workload.rule->client, "ci");

    assert_false(load(
        text_of("%s%s", usual.text, issuer("b", "i", jwk_of(other, "kid: ec").text, ci).text)));
    assert_reason("issuer k8s already has the key ec");
}

/* --- encoding --- */

static void only_the_compact_form_is_read(void **state)
{
    static const char *const suffixes[] = {".", ".AA.AA", "==", "\n", " ", "A", "AAAA"};
    struct jwt_text jwt = sign(ec, ES256, CLAIMS);

    (void)state;
    for (size_t i = 0; i < KM_COUNT(suffixes); i++)
        assert_forged(text_of("%s%s", jwt.text, suffixes[i]));
    assert_int_equal(verify_bytes(jwt.text, strlen(jwt.text) + 1), KM_ERR_IDENTITY);
    assert_int_equal(verify_bytes(NULL, 0), KM_ERR_IDENTITY);

    char *signature = jwt.text;
    const char *header = strsep(&signature, ".");
    const char *claims = strsep(&signature, ".");
    assert_forged(
        text_of("{'protected':'%s','payload':'%s','signature':'%s'}", header, claims, signature));
    assert_forged(text_of("{'payload':'%s','signatures':[]}", claims));
    assert_forged(text_of("%s..%s", header, signature));
}

static void ambiguous_json_is_refused(void **state)
{
    struct jwt_text content = text_of("{" ES256 "}\n{" CLAIMS "}");

    (void)state;
    assert_forged(sign(ec, "'alg':'none'," ES256, CLAIMS));
    assert_forged(sign(ec, ES256, "'sub':'db'," CLAIMS));
    assert_forged(sign(ec, ES256, "'s\\u0075b':'db'," CLAIMS));
    assert_forged(sign(ec, ES256, CLAIMS ",'a':{'b':1,'b':2}"));
    assert_forged(sign(ec, ES256, VALID ",'sub':'web\\u0000x'"));
    assert_forged(sign(ec, ES256, VALID ",'sub\\u0000x':'web'"));
    assert_forged(sign(ec, ES256, VALID ",'sub':'web\xc0\x80'"));
    assert_forged(sign(ec, ES256, CLAIMS "}{"));
    assert_forged(jwt_sign(ec, "SHA256", content.text, strlen(content.text) + 1));
}

static struct jwt_text nested(size_t depth)
{
    return text_of(CLAIMS ",'x':%s%s", repeat('[', depth).text, repeat(']', depth).text);
}

static void depth_and_size_are_bounded(void **state)
{
    (void)state;
    assert_admitted(sign(ec, ES256, nested(63).text));
    assert_forged(sign(ec, ES256, nested(64).text));
    assert_forged(sign(ec, ES256, nested(2900).text));

    for (size_t n = KM_JWT_MAX / 4 * 3 - 174; n < KM_JWT_MAX / 4 * 3 - 134; n++) {
        struct jwt_text jwt = sign(ec, ES256, text_of(CLAIMS "%s", repeat(' ', n).text).text);

        assert_int_equal(verify(jwt) == KM_OK, strlen(jwt.text) <= KM_JWT_MAX);
    }
}

/* --- claims --- */

static void registered_claims_are_checked(void **state)
{
    static const char *const cases[][2] = {
        {"'iat':900,'iss':'i','exp':2000,'aud':['b',1,'a']", NULL},
        {"'iat':900,'iss':'i','exp':2000", "another audience"},
        {"'iat':900,'iss':'i','exp':2000,'aud':[]", "another audience"},
        {"'iat':900,'iss':'i','exp':2000,'aud':['ab','A','*','',['a']]", "another audience"},
        {"'iat':900,'iss':'i','exp':2000,'aud':{'a':'a'}", "another audience"},
        {"'aud':'a','exp':2000", "not signed"},
        {"'aud':'a','exp':2000,'iss':'i/'", "not signed"},
        {"'aud':'a','exp':2000,'iss':['i']", "not signed"},
        {"'iat':900,'iss':'i','aud':'a','exp':1000.5", NULL},
        {"'iat':900,'iss':'i','aud':'a','exp':1000", "expired"},
        {"'iat':900,'iss':'i','aud':'a','exp':0", "expired"},
        {"'iat':900,'iss':'i','aud':'a','exp':-1", "expired"},
        {"'iat':900,'iss':'i','aud':'a'", "malformed"},
        {"'iat':900,'iss':'i','aud':'a','exp':'2000'", "malformed"},
        {"'iat':900,'iss':'i','aud':'a','exp':1e999", "malformed"},
        {UNDATED, "malformed"},
        {UNDATED ",'iat':'900'", "malformed"},
        {UNDATED ",'iat':-2599", NULL},
        {UNDATED ",'iat':-2600", "max_age"},
        {UNDATED ",'iat':1060", NULL},
        {UNDATED ",'iat':1061", "not valid yet"},
        {UNDATED ",'iat':1e300,'nbf':0", "not valid yet"},
        {VALID ",'nbf':1060", NULL},
        {VALID ",'nbf':1061", "not valid yet"},
        {VALID ",'nbf':9223372036854775807", "not valid yet"},
        {VALID ",'nbf':'1500'", "malformed"},
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(cases); i++) {
        enum km_err err = verify(sign(ec, ES256, text_of("'sub':'web',%s", cases[i][0]).text));

        if ((err == KM_OK) != (cases[i][1] == NULL))
            fail_msg("%s: result %d", cases[i][0], err);
        if (err)
            assert_reason(cases[i][1]);
    }
}

static const char *client_of(const char *claims)
{
    enum km_err err = verify(sign(ec, ES256, text_of(VALID ",%s", claims).text));

    assert_int_not_equal(err, KM_ERR_IDENTITY);
    return err ? "" : workload.rule->client;
}

static void the_first_workload_whose_claims_all_match_counts(void **state)
{
    (void)state;
    assert_true(
        load(usual_issuer("{client: one, claims: {n: '*', k.io: {a: {b: [x, 1]}}}}, " WEB)));

    assert_string_equal(client_of("'sub':'web','n':'','k.io':{'a':{'b':'1'}}"), "one");
    assert_string_equal(client_of("'sub':'web','k.io':{'a':{'b':'1'}}"), "web");
    assert_string_equal(client_of("'sub':'web','n':'','k.io':{'a':{'b':1}}"), "web");
    assert_string_equal(client_of("'sub':'web','n':'','k.io':{'a':{'b':['x']}}"), "web");
    assert_string_equal(client_of("'sub':'web','n':'','k.io':'x','k.io.a.b':'x'"), "web");
    assert_string_equal(client_of("'sub':'xweb'"), "");
    assert_string_equal(client_of("'sub':'*'"), "");
    assert_string_equal(client_of("'sub':['web']"), "");

    /* A JWT needs a subject even if its rule does not mention one. */
    assert_string_equal(client_of("'n':'','k.io':{'a':{'b':'1'}}"), "");
    assert_reason("malformed");
}

static void typed_claims_match_booleans_and_integers(void **state)
{
    static const char *const cases[][2] = {
        {"'ok':true,'a':{'id':7}", "typed"},
        {"'ok':true,'a':{'id':-8}", "typed"},
        {"'ok':false,'a':{'id':7}", ""},
        {"'ok':'true','a':{'id':7}", "text"},
        {"'ok':true,'a':{'id':'7'}", ""},
        {"'ok':true,'a':{'id':7.5}", ""},
        {"'ok':true,'a':{'id':[7]}", ""},
        {"'ok':true,'a':{'id':70}", ""},
        {"'ok':1,'a':{'id':7}", ""},
        {"'ok':true,'a':{'id':null}", ""},
        {"'ok':true", ""},
    };
    static const char *const invalid[] = {"'true'", "yes", "07", "-0", "1.5", "7*", "[]", "{}"};

    (void)state;

    /* Under `claims`, true is a string. */
    assert_true(load(usual_issuer("{client: text, claims: {sub: web, ok: true}}, "
                                  "{client: typed, claims: {sub: web},"
                                  " typed_claims: {ok: true, a: {id: [0, 7, -8]}}}")));
    assert_int_equal(km_policy_check_level(policy, 3, &error), KM_ERR_CONF);
    assert_int_equal(km_policy_check_level(policy, 4, &error), KM_OK);

    for (size_t i = 0; i < KM_COUNT(cases); i++)
        assert_string_equal(client_of(text_of("'sub':'web',%s", cases[i][0]).text), cases[i][1]);

    for (size_t i = 0; i < KM_COUNT(invalid); i++)
        assert_false(load(usual_issuer(
            text_of("{client: a, claims: {sub: a}, typed_claims: {a: %s}}", invalid[i]).text)));
}

static void the_description_names_the_pod_or_job(void **state)
{
    static const char *const cases[][2] = {
        {"'sub':'web','kubernetes.io':{'namespace':'shop','pod':{'name':'w-1'}}", "shop/w-1"},
        {"'sub':'web','kubernetes.io':{'namespace':'shop'}", "web"},
        {"'sub':'web','repository':'a/b','run_id':'7'", "a/b/actions/runs/7"},
        {"'sub':'web','project_path':'a/b','job_id':'7'", "a/b/-/jobs/7"},
        {"'sub':'web\\n\\u001b\\u202e'", "web?????"},
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(cases); i++) {
        assert_string_equal(client_of(cases[i][0]), "web");
        assert_string_equal(workload.origin.description, cases[i][1]);
    }

    assert_string_equal(client_of(text_of("'sub':'web%s'", repeat('x', 999).text).text), "web");
    assert_int_equal(strlen(workload.origin.description), sizeof(workload.origin.description) - 1);
}

/* --- certificates --- */

static bool proves(struct jwt_text jwt)
{
    return km_workload_proves(policy, jwt.text, strlen(jwt.text), &workload.origin);
}

static void only_its_own_jwt_proves_a_certificate(void **state)
{
    (void)state;
    assert_true(proves(sign(ec, ES256, CLAIMS)));
    assert_false(proves(sign(other, ES256, CLAIMS)));
    assert_false(proves(sign(rsa, RS256, CLAIMS)));
    assert_false(proves(sign(ec, ES256, VALID ",'sub':'web2'")));
    assert_false(proves(sign(ec, ES256, UNDATED ",'iat':899,'sub':'web'")));
    assert_false(proves(sign(ec, ES256, "'iss':'i','aud':'a','exp':999,'iat':900,'sub':'web'")));
    assert_false(proves(sign(ec, ES256, "'iss':'i','aud':'b','exp':2000,'iat':900,'sub':'web'")));

    strcpy(workload.origin.description, "db");
    assert_false(proves(sign(ec, ES256, VALID ",'sub':'db'")));
}

static bool is_current_at(uint64_t now_s)
{
    return km_workload_is_current(workload.rule, &workload.origin, now_s * 1000);
}

static void a_certificate_outlasts_its_jwt_by_one_lifetime(void **state)
{
    (void)state;
    assert_false(is_current_at(900 - 61));
    assert_true(is_current_at(2000 + 3600));
    assert_false(is_current_at(2001 + 3600));

    assert_true(
        load(text_of(" k: {url: i, audience: a, max_age: 200s, keys: [%s], workloads: [%s]}",
                     jwk_of(ec, "kid: ec").text, WEB)));
    assert_admitted(sign(ec, ES256, CLAIMS));
    assert_true(is_current_at(1100 + 3600));
    assert_false(is_current_at(1101 + 3600));
}

/* --- the policy --- */

static bool is_still_admitted(struct jwt_text issuers)
{
    assert_true(load(issuers));
    return km_workload_find_rule(policy, workload.origin.binding);
}

static void a_binding_ends_only_with_its_rule_or_key(void **state)
{
    struct jwt_text key = jwk_of(ec, "kid: ec, use: sig");

    (void)state;
    assert_true(is_still_admitted(issuer("k8s", "i", key.text, WEB)));
    assert_true(is_still_admitted(usual_issuer("{client: db, claims: {sub: db}}, " WEB)));
    assert_true(is_still_admitted(
        usual_issuer("{claims: {sub: [web*]}, client: web, lifetime: 5m, without_pin: t}")));

    assert_false(is_still_admitted(issuer("k8s", "i", jwk_of(other, "kid: ec").text, WEB)));
    assert_false(is_still_admitted(issuer("k8s", "i", jwk_of(ec, "kid: renamed").text, WEB)));
    assert_false(is_still_admitted(issuer("k9s", "i", key.text, WEB)));
    assert_false(is_still_admitted(issuer("k8s", "j", key.text, WEB)));
    assert_false(is_still_admitted(usual_issuer("{client: db, claims: {sub: web*}}")));
    assert_false(is_still_admitted(usual_issuer("{client: web, claims: {sub: web*, a: b}}")));
    assert_false(is_still_admitted(
        usual_issuer("{client: web, claims: {sub: web*}, typed_claims: {a: 1}}")));
    assert_false(is_still_admitted(usual_issuer("")));
    assert_false(is_still_admitted(
        text_of(" k8s: {url: i, audience: b, keys: [%s], workloads: [" WEB "]}\n", key.text)));
}

static void assert_key_refused(const char *key, const char *reason)
{
    assert_false(load(issuer("k8s", "i", key, WEB)));
    assert_reason(reason);
    assert_null(strstr(KM_ERROR_TEXT(&error), "SECRET"));
}

static struct jwt_text rsa_key(size_t n_digits, const char *exponent)
{
    return text_of("{kid: k, kty: RSA, e: %s, n: %s}", exponent, repeat('_', n_digits).text);
}

static void private_and_weak_keys_are_refused(void **state)
{
    (void)state;
    assert_key_refused(jwk_of(ec, "kid: k, d: SECRET").text, "private or symmetric");
    assert_key_refused(jwk_of(rsa, "kid: k, p: SECRET").text, "private or symmetric");
    assert_key_refused("{kid: k, kty: oct, k: SECRET}", "private or symmetric");
    assert_key_refused("SECRET", "expected a public JWK");
    assert_key_refused(jwk_of(ec, "use: sig").text, "kid");

    assert_key_refused(jwk_of(rsa, "kid: k, alg: none").text, "not a signing key");
    assert_key_refused(jwk_of(rsa, "kid: k, alg: HS256").text, "not a signing key");
    assert_key_refused(jwk_of(rsa, "kid: k, use: enc").text, "not a signing key");
    assert_key_refused(jwk_of(ec, "kid: k, alg: ES384").text, "not a signing key");

    assert_key_refused("{kid: k, kty: EC, crv: P-256, x: AQ, y: AQ}", "damaged");
    assert_key_refused("{kid: k, kty: EC, crv: P-256, x: AA, y: AA}", "damaged");
    assert_key_refused("{kid: k, kty: EC, crv: P-256}", "damaged");
    assert_key_refused("{kid: k, kty: RSA}", "damaged");
    assert_key_refused(rsa_key(345, "AQAB").text, "damaged");

    assert_true(load(issuer("k8s", "i", rsa_key(344, "AQAB").text, WEB)));
    assert_key_refused(rsa_key(344, "AQ").text, "exponent");
    assert_key_refused(rsa_key(340, "AQAB").text, "2048 to 4096");
    assert_key_refused(rsa_key(684, "AQAB").text, "2048 to 4096");
}

static void workloads_that_admit_strangers_are_refused(void **state)
{
    static const char *const cases[][3] = {
        {"i", "", "empty"},
        {"i", "sub: a, b: {}", "empty"},
        {"i", "sub: [a, '**']", "every JWT"},
        {"i", "iss: i, aud: a", "every JWT"},
        {"i", "sub: 'system:serviceaccount:*'", "every JWT"},
        {"i", "kubernetes.io: {namespace: '*'}", "every JWT"},
        {"i", "sub: 'system:serviceaccount:shop:*'", NULL},
        {GITHUB, "ref: refs/heads/main", "other customers"},
        {GITHUB, "sub: 'repo:acme*'", "other customers"},
        {GITHUB, "repository: [acme/web, '*/web']", "other customers"},
        {GITHUB, "job_workflow_ref: acme/shared/*", "other customers"},
        {GITHUB, "sub: 'repo:acme/*'", NULL},
        {GITHUB, "repository_owner_id: 7", NULL},
        {GITHUB, "sub: 'environment:prod'", "other customers"},
        {GITHUB, "sub: 'job_workflow_ref:acme/shared/*'", "other customers"},
        {GITHUB, "sub: ['repo:acme/*', 'ref:refs/heads/main']", "other customers"},
        {GITHUB, "sub: 'repository_owner_id:7*'", "other customers"},
        {GITHUB, "sub: 'repository_owner_id:7:*'", NULL},
        {GITHUB, "sub: 'repo:acme@7/web@8:*'", NULL},
        {GITHUB "/", "ref: main", "other customers"},
        {"HTTPS://GitLab.com.:443", "ref: main", "other customers"},
        {GITLAB ".example", "ref: main", NULL},
        {"accounts.google.com", "email: '*.iam.gserviceaccount.com'", "other customers"},
        {"https://accounts.google.com", "sub: 1234", NULL},
        {"accounts.google.com", "email: a@example.com, email_verified: true", "unverified"},
        {"accounts.google.com", "email: a@example.com}, typed_claims: {email_verified: false",
         "unverified"},
        {"accounts.google.com", "email: a@example.com}, typed_claims: {email_verified: true", NULL},
        {"https://agent.buildkite.com", "pipeline_slug: web", "other customers"},
        {"https://app.terraform.io", "sub: 'organization:acme*'", "other customers"},
        {"https://app.terraform.io", "sub: 'organization:acme:*'", NULL},
        {GITLAB, "sub: 'ref_type:branch:ref:main'", "other customers"},
        {GITLAB, "namespace_path: acme*", "other customers"},
        {GITLAB, "project_path: acme/*", NULL},
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(cases); i++) {
        struct jwt_text rule = text_of("{client: web, claims: {%s}}", cases[i][1]);

        if (load(issuer("ci", cases[i][0], "", rule.text)) != (cases[i][2] == NULL))
            fail_msg("%s", rule.text);
        if (cases[i][2])
            assert_reason(cases[i][2]);
    }
}

static void a_workload_is_one_client_for_at_most_a_day(void **state)
{
    (void)state;
    assert_true(load(usual_issuer("{claims: {sub: a}, client: a, lifetime: 24h}")));
    assert_false(load(usual_issuer("{claims: {sub: a}, client: a, lifetime: 25h}")));
    assert_false(load(usual_issuer("{claims: {sub: a}, client: officer/a}")));
    assert_false(load(usual_issuer("{claims: {sub: a}, client: a*}")));
}

#define CASE(test) cmocka_unit_test_setup(test, load_usual)

int main(void)
{
    const struct CMUnitTest tests[] = {
        CASE(each_algorithm_works),
        CASE(the_key_decides_the_algorithm),
        CASE(a_public_key_is_no_hmac_key),
        CASE(the_header_supplies_no_key),
        CASE(extensions_are_refused),
        CASE(degenerate_signatures_are_refused),
        CASE(every_change_and_truncation_is_refused),
        CASE(an_issuer_cannot_sign_for_another),
        CASE(only_the_compact_form_is_read),
        CASE(ambiguous_json_is_refused),
        CASE(depth_and_size_are_bounded),
        CASE(registered_claims_are_checked),
        CASE(the_first_workload_whose_claims_all_match_counts),
        CASE(typed_claims_match_booleans_and_integers),
        CASE(the_description_names_the_pod_or_job),
        CASE(only_its_own_jwt_proves_a_certificate),
        CASE(a_certificate_outlasts_its_jwt_by_one_lifetime),
        CASE(a_binding_ends_only_with_its_rule_or_key),
        CASE(private_and_weak_keys_are_refused),
        CASE(workloads_that_admit_strangers_are_refused),
        CASE(a_workload_is_one_client_for_at_most_a_day),
    };

    ec = EVP_EC_gen("P-256");
    other = EVP_EC_gen("P-256");
    rsa = EVP_RSA_gen(2048);

    int n_failed = cmocka_run_group_tests(tests, NULL, NULL);

    km_policy_free(policy);
    EVP_PKEY_free(ec);
    EVP_PKEY_free(other);
    EVP_PKEY_free(rsa);
    return n_failed;
}
