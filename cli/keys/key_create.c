/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key create: generates a key or a key pair in the cluster. The store refuses a label that
 * is in use, so neither a repeated nor a concurrent command makes a second key. Main thread.
 */
#include "cli/client/key_template.h"

#include "common/pkcs11/mech.h"
#include "common/util/log.h"

#define DEFAULT_ALGORITHM "aes-256"

static enum cli_exit generate(const struct new_key *key, const struct key_algorithm *algorithm)
{
    struct km_error error = {0};

    if (!km_mech_generator(key->type))
        return KM_LOG_FAILURE(CLI_FAILED, "this build lacks %s, which needs OpenSSL 3.5 or later",
                              algorithm->name);

    enum cli_exit code = new_key_generate(login_connect(), key, algorithm, &error);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "%s", error.reason);

    new_key_print(key, "Created", algorithm->name);
    return CLI_OK;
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
