/* SPDX-License-Identifier: Apache-2.0
 *
 * Completes a command line for the shell scripts in contrib/completion. It only reads lists, and
 * never sends a PIN, because each press of the tab key would count as a failed attempt if the PIN
 * were wrong. A client therefore gets only the labels of public keys. Main thread.
 */
#include "config.h"

#include "cli/commands.h"

#include "cli/client/key.h"
#include "common/pkcs11/secret_object.h"
#include "common/policy/policy.h"
#include "common/program/client/context.h"
#include "common/util/array.h"

#include <fnmatch.h>
#include <inttypes.h>
#include <string.h>

#define TIMEOUT_S 2
#define WORD_SIZE 256
#define PLAIN_CHARACTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+-./_"

/* The beginning of the word to complete. */
static const char *typed;

static void offer(const char *word)
{
    if (strncmp(word, typed, strlen(typed)) == 0)
        puts(word);
}

/* Any client can choose a label, so leave out those that a shell or keymoot would interpret. */
static void offer_name(const char *name)
{
    if (name[0] != '\0' && name[0] != '-' && name[strspn(name, PLAIN_CHARACTERS)] == '\0')
        offer(name);
}

/* --- values --- */

static void offer_contexts(void)
{
    context_each(offer_name, NULL);
}

static void offer_tokens(void)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);

    for (size_t i = 0; i < reply->token_list->n_tokens; i++)
        offer_name(reply->token_list->tokens[i]->label);
}

/* Offers the first page of each token's list, which bounds the time. */
static void offer_labels(struct key_template *template)
{
    Kmw__TokenList all = KMW__TOKEN_LIST__INIT;
    const Kmw__Reply *tokens = cluster_call_or_exit(&all.base);

    for (size_t i = 0; i < tokens->token_list->n_tokens; i++) {
        const Kmw__TokenInfo *token = tokens->token_list->tokens[i];
        Kmw__KeyList body = KMW__KEY_LIST__INIT;
        Kmw__Request request = km_request_of(&body.base);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        if (cli_options.token && strcmp(cli_options.token, token->label) != 0)
            continue;

        body.template_ = &template->message;
        body.by_key = true;
        request.token = token->id;
        if (CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply) != CLI_OK)
            return;

        for (size_t k = 0; k < reply->key_list->n_keys; k++) {
            const ProtobufCBinaryData label = reply->key_list->keys[k]->label;
            char name[WORD_SIZE] = "";

            if (label.len > 0 && label.len < sizeof(name))
                offer_name(memcpy(name, label.data, label.len));
        }
    }
}

static void offer_keys(void)
{
    struct key_template template;

    key_template_init(&template);
    offer_labels(&template);
}

static void offer_secrets(void)
{
    struct key_template template;

    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_DATA);
    key_template_add_bool(&template, CKA_KEYMOOT_SECRET, true);
    offer_labels(&template);
}

static void offer_servers(void)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);

    for (size_t i = 0; i < reply->server_list->n_servers; i++)
        offer_name(reply->server_list->servers[i]->name);
}

static void offer_zones(void)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);

    for (size_t i = 0; i < reply->server_list->n_servers; i++)
        offer_name(reply->server_list->servers[i]->zone);
}

static void offer_identities(void)
{
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;

    /* Do not ask as a client, because the denial could raise an alert that blocks it. */
    if (cluster_has_role(cluster_connect(), KM_ROLE_CLIENT))
        return;

    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);
    for (size_t i = 0; i < reply->identity_list->n_entries; i++)
        offer_name(reply->identity_list->entries[i]->who);
}

static void offer_open_approvals(void)
{
    Kmw__ApprovalList body = KMW__APPROVAL_LIST__INIT;
    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);
    char id[WORD_SIZE];

    for (size_t i = 0; i < reply->approvals->n_approvals; i++) {
        snprintf(id, sizeof(id), "%016" PRIx64, reply->approvals->approvals[i]->id);
        if (reply->approvals->approvals[i]->n_quorums > 0)
            offer(id);
    }
}

static void offer_algorithms(void)
{
    static const struct key_algorithm algorithms[] = {
#define KM_ALGORITHM(...) {__VA_ARGS__},
#include "common/policy/algorithm.def"
#undef KM_ALGORITHM
    };

    for (size_t i = 0; i < KM_COUNT(algorithms); i++)
        if (!algorithms[i].is_legacy)
            offer(algorithms[i].name);
}

static void offer_actions(void)
{
    for (enum km_action action = 0; action < KM_N_ACTIONS; action++)
        offer(km_action_name(action));
}

static void offer_faults(void)
{
#define DRILL(name, ...) offer(name);
#include "cli/drill/drill.def"
#undef DRILL
}

#define RSA_WRAPPINGS "rsa-aes-sha256", "rsa-aes-sha1", "rsa-oaep-sha256", "rsa-oaep-sha1"

/* The first row whose pattern matches "GROUP NAME --OPTION PLACEHOLDER" has the values. */
static const struct source {
    const char *pattern;
    void (*offer)(void);
    const char *words[7];
} sources[] = {
    {"@(key|token|cluster) @(create|import|invite) --?(label|server) *", .offer = NULL}, /* new */
    {"@(* --context|context @(use|remove) --) NAME", .offer = offer_contexts},
    {"@(hsm|pki) * @(LABEL|ROLE/NAME)", .offer = NULL}, /* these take no client.conf */
    {"* --?(to-)token *", .offer = offer_tokens},
    {"token * LABEL", .offer = offer_tokens},
    {"* --?(key|to-key|wrapping-key) @(LABEL|KEY)", .offer = offer_keys},
    {"secret * -- *", .offer = offer_secrets},
    {"* --secret NAME", .offer = offer_secrets},
    {"* SERVER", .offer = offer_servers},
    {"* ZONE*", .offer = offer_zones},
    {"* ROLE/NAME", .offer = offer_identities},
    {"approval * ID", .offer = offer_open_approvals},
    {"* --algorithm *", .offer = offer_algorithms},
    {"* --action *", .offer = offer_actions},
    {"drill run -- FAULT", .offer = offer_faults, .words = {"all"}},
    {"drill run --skip *", .offer = offer_faults},
    {"* --consistency *", .words = {"lease", "strict"}},
    {"key public --format *", .words = {"pem", "der", "openssh", "jwks"}},
    {"* --hash *", .words = {"sha256", "sha384", "sha512"}},
    {"key trust --mechanisms *", .words = {"rsa-aes-key-wrap", "rsa-pkcs-oaep"}},
    {"key export --wrapping *", .words = {RSA_WRAPPINGS}},
    {"key import --wrapping *", .words = {RSA_WRAPPINGS, "aes-kwp", "aes-kw"}},
    {"key import --mode *", .words = {"versioned", "staged"}},
    {"* --mode *", .words = {"transparent", "versioned", "staged"}},
    {"* --protection *", .words = {"hsm", "tpm", "none"}},
    {"* --usage *", .words = {"encrypt", "decrypt", "sign", "wrap", "derive"}},
};

static const struct source *find_source(const struct km_option *option)
{
    const struct cli_command *command = cli_invocation.command;
    char text[WORD_SIZE];

    snprintf(text, sizeof(text), "%s %s --%s %s", command->group, command->name,
             option->name ? option->name : "", option->placeholder);
    for (size_t i = 0; i < KM_COUNT(sources); i++)
        if (fnmatch(sources[i].pattern, text, FNM_EXTMATCH) == 0)
            return &sources[i];
    return NULL;
}

static void offer_values(const struct km_option *option)
{
    const struct source *source = option ? find_source(option) : NULL;

    if (!source)
        return;
    if (source->offer != offer_contexts)
        context_apply(!(cli_invocation.command->flags & CLI_IS_FOR_MACHINE));
    if (source->offer)
        source->offer();
    for (const char *const *word = source->words; *word; word++)
        offer(*word);
}

/* --- commands and options --- */

static void offer_options(const struct km_option *options)
{
    char name[WORD_SIZE];

    for (; options->target; options++) {
        if (options->name && options->help) {
            snprintf(name, sizeof(name), "--%s", options->name);
            offer(name);
        }
    }

    offer("--help");
}

static void complete_argument(const struct km_option *options)
{
    const char *previous = cli_invocation.argv[cli_invocation.argc - 1];
    const struct km_option *option = km_options_find(options, previous);

    /* Take --config and --token from the line. It is unfinished, so ignore the errors. */
    cli_options.timeout_s = TIMEOUT_S;
    enum km_err err = km_options_parse(options, cli_invocation.argc, cli_invocation.argv, NULL);
    km_check_allocation(err != KM_ERR_NOMEM);

    if (option && option->kind != KM_OPT_FLAG && !strchr(previous, '='))
        offer_values(option);
    else if (typed[0] == '-')
        offer_options(options);
    else
        offer_values(km_options_operand(options));
}

/* Offers the names in `group`, or the groups if that is NULL. */
static void offer_commands(const char *group)
{
    for (const struct cli_command *command = cli_commands; command->run; command++) {
        if (!group)
            offer(command->group);
        else if (strcmp(command->group, group) == 0)
            offer(command->name);
    }
}

enum cli_exit cli_complete(int n, char **words)
{
    if (n > 1 && strcmp(words[0], "help") == 0) {
        n--;
        words++;
    }

    typed = words[--n];
    words[n] = NULL;

    if (n == 0 || (n == 1 && cli_has_subcommands(words[0]))) {
        offer_commands(n == 0 ? NULL : words[0]);
        return CLI_OK;
    }

    const struct cli_command *command = cli_find_command(n, words);
    if (!command)
        return CLI_USAGE;

    cli_invocation.complete = complete_argument;
    return cli_run_command(command, n, words);
}
