/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key create: generates a key or a key pair in the cluster. The store refuses a label that
 * is in use, so neither a repeated nor a concurrent command makes a second key. Main thread.
 */
#include "cli/client/key_template.h"

#include "common/pkcs11/mech.h"
#include "common/pkcs11/param_set.h"
#include "common/util/log.h"

#include <string.h>

#define DEFAULT_ALGORITHM "aes-256"
#define DEFAULT_SECRET_LEN 32

struct generation {
    Kmw__Request request;
    Kmw__KeyGenerate secret;
    Kmw__KeyPairGenerate pair;
    Kmw__Mechanism mechanism;
    struct key_template template; /* of the secret or private key */
    struct key_template public_template;
};

/* An algorithm that names no parameter set has the first one of its key type. */
static void add_param_set(const struct key_algorithm *algorithm, struct key_template *template)
{
    size_t n = 0;
    const struct km_param_set *sets = km_param_sets(&n);

    for (const struct km_param_set *set = sets; set < sets + n; set++) {
        if (set->key_type != algorithm->key_type ||
            (algorithm->param_set && strcmp(set->name, algorithm->param_set) != 0))
            continue;

        if (set->ckp != 0)
            key_template_add_ulong(template, CKA_PARAMETER_SET, set->ckp);
        else
            key_template_add(template, CKA_EC_PARAMS, set->oid, set->oid_len);
        return;
    }
}

static void request_pair(const struct new_key *key, const struct key_algorithm *algorithm,
                         struct generation *ret)
{
    new_key_template(key, CKO_PRIVATE_KEY, &ret->template);
    new_key_template(key, CKO_PUBLIC_KEY, &ret->public_template);
    if (key->type == CKK_RSA)
        key_template_add_ulong(&ret->public_template, CKA_MODULUS_BITS, algorithm->bits);
    else
        add_param_set(algorithm, &ret->public_template);

    kmw__key_pair_generate__init(&ret->pair);
    ret->pair.mechanism = &ret->mechanism;
    ret->pair.public_template = &ret->public_template.message;
    ret->pair.private_template = &ret->template.message;
    ret->pair.needs_unused_label = true;

    ret->request = km_request_of(&ret->pair.base);
}

static void request_secret(const struct new_key *key, const struct key_algorithm *algorithm,
                           struct generation *ret)
{
    new_key_template(key, CKO_SECRET_KEY, &ret->template);
    key_template_add_ulong(&ret->template, CKA_VALUE_LEN,
                           algorithm->bits > 0 ? algorithm->bits / 8 : DEFAULT_SECRET_LEN);

    kmw__key_generate__init(&ret->secret);
    ret->secret.mechanism = &ret->mechanism;
    ret->secret.template_ = &ret->template.message;
    ret->secret.needs_unused_label = true;

    ret->request = km_request_of(&ret->secret.base);
}

static enum cli_exit generate(const struct new_key *key, const struct key_algorithm *algorithm)
{
    const struct km_mech *generator = km_mech_generator(key->type);
    struct generation generation = {.mechanism = KMW__MECHANISM__INIT};

    if (!generator)
        return KM_LOG_FAILURE(CLI_FAILED, "this build lacks %s, which needs OpenSSL 3.5 or later",
                              algorithm->name);

    generation.mechanism.type = generator->type;
    if (km_key_type_is_asymmetric(key->type))
        request_pair(key, algorithm, &generation);
    else
        request_secret(key, algorithm, &generation);

    enum cli_exit code =
        login_call(login_connect(), &generation.request, true /* is_change */, NULL);
    if (code == CLI_OK)
        new_key_print(key, "Created", algorithm->name);

    return code;
}

enum cli_exit cli_key_create(void)
{
    struct new_key_options opt = {.algorithm = DEFAULT_ALGORITHM};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.label, "LABEL", .alias = "label", .help = "the key's label",
         .is_required = true},
        {"algorithm", KM_OPT_TEXT, &opt.algorithm, "NAME",
         .help = "as in the policy, such as ec-p256 or rsa-3072 (default: " DEFAULT_ALGORITHM ")"},
        NEW_KEY_OPTIONS(&opt),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "By default, the key is sensitive and unextractable, and has one purpose: cipher keys "
        "encrypt, X25519 and X448 keys derive, ML-KEM keys wrap, and all others sign. Unless "
        "--mechanisms is given, an AES key encrypts only with GCM and wraps only with KW and KWP, "
        "so that it can be rotated transparently.\n"
        "The command refuses a label that a key in the token already has. It requires a client "
        "certificate and the user PIN, or an officer certificate.",
        "tls --token web --algorithm ec-p256",
    };
    struct new_key key;

    cli_parse(&usage);

    const struct key_algorithm *algorithm = key_algorithm_find(opt.algorithm);
    if (!algorithm)
        return CLI_USAGE;

    enum cli_exit code = new_key_init(&opt, algorithm->key_type, &key);
    return code == CLI_OK ? generate(&key, algorithm) : code;
}
