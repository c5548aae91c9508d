/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that create, change and destroy a token. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/client/key.h"
#include "cli/client/last_use.h"
#include "cli/client/new_token.h"
#include "cli/keys/trash.h"
#include "common/program/command/pin.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/duration.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <inttypes.h>
#include <string.h>

/* --- create: a token that is ready for its owner to log in --- */

struct create_options {
    const char *label;
    const char *owner;
    const char *so_pin_file;
    const char *user_pin_file;
    bool generates;
};

static enum cli_exit create(const struct create_options *opt)
{
    KM_CLEANUP(new_token_fini) struct new_token token = {.label = opt->label, .owner = opt->owner};

    if (opt->so_pin_file)
        KM_TRY(pin_obtain("SO PIN", opt->so_pin_file, opt->generates, stdout, &token.so_pin));
    KM_TRY(pin_obtain("user PIN", opt->user_pin_file, opt->generates, stdout, &token.user_pin));

    /* The application could otherwise erase the token. */
    if (km_secret_equal(&token.so_pin, &token.user_pin))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the user PIN equals the SO PIN" KM_REMEDY "choose two PINs");

    KM_TRY(new_token_create(&token, stdout));
    km_result_set("token=%s owner=%s slot=%" PRIu64 " changed=%d", opt->label, opt->owner,
                  token.slot, true);
    return CLI_OK;
}

/* `pin_file` may be NULL. */
static enum cli_exit check_pin_file(const char *label, const char *pin_file)
{
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    struct km_error error = {0};

    if (pin_file && pin_read("PIN", pin_file, &pin, &error) != KM_OK)
        return cli_fail_in(CLI_CONFLICT, &error, "token '%s' exists already, and keeps its PINs",
                           label);
    return CLI_OK;
}

/* The servers do not compare the PINs, because an officer could then guess them. */
static enum cli_exit accept_existing(const struct create_options *opt, const Kmw__TokenInfo *token)
{
    /* A client that has created the token itself also knows the SO PIN. */
    if (strcmp(token->owner, opt->owner) != 0 || !token->is_from_officer)
        return KM_LOG_FAILURE(
            CLI_CONFLICT,
            "another token has this label, and no officer created it for %s" KM_REMEDY
            "choose a different one, or see `keymoot token list`",
            opt->owner);

    /* The file with the SO PIN may be in offline storage by now, so check only the other. */
    KM_TRY(check_pin_file(opt->label, opt->user_pin_file));

    km_result_set("token=%s owner=%s slot=%" PRIu64 " changed=%d", opt->label, opt->owner,
                  token->slot, false);
    km_print(stdout, "Token '%s' exists already for %s. Its PINs were neither set nor compared.\n",
             opt->label, opt->owner);
    return CLI_OK;
}

enum cli_exit cli_token_create(void)
{
    struct create_options opt = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.label, "LABEL", .help = "token label, at most 32 bytes",
         .is_required = true},
        {"owner", KM_OPT_TEXT, &opt.owner, "ROLE/NAME", .help = "the application, as client/NAME",
         .is_required = true},
        {"so-pin-file", KM_OPT_TEXT, &opt.so_pin_file, "FILE",
         .help = "file with the SO PIN (default: one that nobody knows)"},
        {"pin-file", KM_OPT_TEXT, &opt.user_pin_file, "FILE",
         .help = "file with the user PIN (default: ask on the terminal)"},
        PIN_GENERATE_OPTION(&opt.generates),
        {0},
    };

    cli_parse(options,
              "The command requires an officer certificate. The policy decides what the owner and "
              "others may do in the token. Applications need only the user PIN. The SO PIN can "
              "erase the token; `keymoot token reset-pin --so` sets one later.",
              "web --owner client/web-1 --generate --pin-file web.pin");

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    struct km_error error = {0};

    /* After a refusal, the request to create the token gets the better explanation. */
    enum cli_exit code =
        cli_status_of(call_find_token(cluster_connect(), opt.label, &reply, &token, &error));
    if (code == CLI_OK && cluster_has_role(cluster_connect(), KM_ROLE_OFFICER))
        return accept_existing(&opt, token);
    if (code != CLI_OK && !cli_is_refusal(code))
        return cli_fail(code, &error);
    return create(&opt);
}

/* --- set: the consistency mode --- */

enum cli_exit cli_token_set(void)
{
    const char *label = NULL;
    const char *consistency = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"consistency", KM_OPT_TEXT, &consistency, "MODE",
         .help = "lease: a server uses keys while its lease is valid; strict: a quorum confirms "
                 "each use",
         .is_required = true},
        {0},
    };

    cli_parse(options,
              "The command requires an officer certificate. A strict token does not rely on "
              "clocks, but each use takes a round trip, and its keys are unusable during an "
              "election.",
              "web --consistency strict");

    Kmw__TokenSet set = KMW__TOKEN_SET__INIT;
    set.is_strict = strcmp(consistency, "strict") == 0;
    if (!set.is_strict && strcmp(consistency, "lease") != 0)
        return KM_LOG_FAILURE(CLI_USAGE, "--consistency takes lease or strict, not '%s'",
                              consistency);

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), label);
    km_result_set("token=%s consistency=%s changed=%d", label, consistency,
                  token->is_strict != set.is_strict);

    /* Ask for no approval if nothing changes. The servers tell other roles why they may not. */
    if (token->is_strict != set.is_strict || !cluster_has_role(cluster_connect(), KM_ROLE_OFFICER))
        cluster_change_or_exit(token, &set.base);
    printf("token %s has the consistency mode %s\n", label, consistency);

    return CLI_OK;
}

/* --- unlock: clears failed PIN attempts --- */

/* `identity` is empty for all identities. */
static bool has_failures(const Kmw__TokenInfo *token, const char *identity)
{
    for (size_t i = 0; i < token->n_pin_failures; i++)
        if (identity[0] == '\0' || strcmp(token->pin_failures[i]->identity, identity) == 0)
            return true;
    return false;
}

enum cli_exit cli_token_unlock(void)
{
    const char *label = NULL;
    const char *identity = NULL;
    bool is_for_all = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"identity", KM_OPT_TEXT, &identity, "ROLE/NAME",
         .help = "the application to unlock, as client/NAME", .alternatives = "all"},
        {"all", KM_OPT_FLAG, &is_for_all, NULL, .help = "unlock all identities"},
        {0},
    };

    cli_parse(options,
              "The command requires an officer certificate. It applies to the user PIN and the SO "
              "PIN. The PINs do not change, so running applications stay logged in. `keymoot token "
              "list` shows who is locked out.",
              "web --identity client/web-1");

    if (is_for_all && identity)
        return KM_LOG_FAILURE(CLI_USAGE, "give either --identity or --all");

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), label);
    Kmw__TokenUnlock body = KMW__TOKEN_UNLOCK__INIT;

    body.identity = (char *)(is_for_all ? "" : identity);
    cluster_change_or_exit(token, &body.base);

    bool is_change = has_failures(token, body.identity);
    km_result_set("token=%s identity=%s changed=%d", label, body.identity, is_change);
    if (is_change)
        printf("Cleared the failed attempts of %s on token '%s'.\n",
               body.identity[0] != '\0' ? identity : "all identities", label);
    else
        printf("Token '%s' had no such failed attempts; see `keymoot token list`.\n", label);
    return CLI_OK;
}

/* --- reset-pin: sets the user PIN or the SO PIN without the old one --- */

enum cli_exit cli_token_reset_pin(void)
{
    const char *label = NULL;
    const char *pin_file = NULL;
    bool is_so = false;
    bool generates = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"so", KM_OPT_FLAG, &is_so, NULL, .help = "reset the SO PIN instead of the user PIN"},
        {"pin-file", KM_OPT_TEXT, &pin_file, "FILE",
         .help = "file with the new PIN (default: ask on the terminal)"},
        PIN_GENERATE_OPTION(&generates),
        {0},
    };

    cli_parse(options,
              "The command requires an officer certificate, and returns once no server accepts the "
              "old PIN or a login with it. It also clears the failed attempts at that PIN. If an "
              "application is only locked out, use `keymoot token unlock`.",
              "web --so --generate --pin-file web.new-so-pin");

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), label);
    const char *name = is_so ? "SO PIN" : "user PIN";
    Kmw__PinReset body = KMW__PIN_RESET__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;

    km_print(stdout,
             "This logs out every application that uses the %s of token '%s'. The keys are kept.\n",
             name, label);
    km_result_set("token=%s is_so=%d pin_file=%s", label, is_so, pin_file);

    cluster_confirm_or_exit("Reset the PIN?");

    /* A dry run gets here too. It reads an existing PIN, but neither asks for nor writes one. */
    bool would_ask = !pin_file && !generates;
    bool would_write = pin_file && generates && !km_file_exists(pin_file);
    if (!cli_options.confirm.dry_run || !(would_ask || would_write))
        KM_TRY(pin_obtain(name, pin_file, generates, stdout, &pin));

    body.user_type = is_so ? CKU_SO : CKU_USER;
    body.pin = km_bytes(pin.data, pin.len);
    body.instance = token->instance;
    request.token = token->id;

    KM_TRY(cluster_call_once(cluster_connect(), &request, NULL));
    printf("Reset the %s of token '%s'.\n", name, label);
    return CLI_OK;
}

/* --- destroy: the token with all its objects --- */

#define KEYS_SHOWN_MAX 50

static void print_contents(const char *label, const Kmw__TokenInfo *token)
{
    const struct key_selector secrets = {.wants_secrets = true};
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    char wait[KM_DURATION_TEXT_MAX];

    cli_exit_on_failure(
        key_find_in(cluster_connect(), token->id, &(struct key_selector){0}, &list));

    km_print(stdout, "Token '%s' in slot %" PRIu64 " has %" PRIu64 " object%s, of which %zu %s.\n",
             label, token->slot, token->objects, token->objects == 1 ? "" : "s", list.n,
             list.n == 1 ? "is a key" : "are keys");
    km_result_set("token=%s slot=%" PRIu64 " objects=%" PRIu64 " keys=%zu", label, token->slot,
                  token->objects, list.n);

    cli_exit_on_failure(key_find_in(cluster_connect(), token->id, &secrets, &list));

    const struct key_source source = {.client = cluster_connect(), .token = token->id};
    const struct last_use use = last_use_fetch(&source, list.keys, list.n);

    if (list.n > 0)
        key_print(list.keys, list.n < KEYS_SHOWN_MAX ? list.n : KEYS_SHOWN_MAX,
                  false /* is_json */);
    if (list.n > KEYS_SHOWN_MAX)
        printf("... and %zu more; see `keymoot key list` and `secret list`\n",
               list.n - KEYS_SHOWN_MAX);
    if (list.n > 0)
        last_use_print(stdout, &use);

    km_print(
        stdout,
        "Deleting the token destroys all its objects and stops the applications that use it. Data "
        "that its keys have encrypted can no longer be decrypted.\n");

    if (token->undo_ms > 0)
        km_print(stdout,
                 "For %s, an officer can bring the objects back with --cancel, except those of a "
                 "policy class with `wait: 0`.\n",
                 km_duration_text(token->undo_ms, wait));
    else
        puts("This cannot be undone.");
}

/* The request names the id, the instance and the version that were shown, so it destroys nothing
 * else. */
enum cli_exit cli_token_delete(void)
{
    bool cancels = false;
    bool erases = false;
    const char *time = NULL;
    uint64_t time_ms = 0;
    char time_text[KM_TIME_SIZE];
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &cli_options.token, "LABEL", .help = "token label",
         .is_required = true},
        {"cancel", KM_OPT_FLAG, &cancels, NULL,
         .help = "bring back the objects that were destroyed with the token"},
        {"destroyed-at", KM_OPT_TEXT, &time, "TIME",
         .help = "with --cancel: which destruction, if there were several"},
        {"erase", KM_OPT_FLAG, &erases, NULL,
         .help = "destroy nothing, but erase all destroyed objects of the token now"},
        {0},
    };
    Kmw__TokenDelete body = KMW__TOKEN_DELETE__INIT;

    cli_parse(options,
              "The command requires an officer certificate, and returns "
              "once no server uses the token's keys. Keys that were suspended or revoked stay so "
              "in a later token with the same label.\n"
              "The objects are erased after seven days, or after the waiting period in the policy. "
              "Until then, --cancel brings them back, also after C_InitToken. The PINs do not "
              "return, so first create a deleted token again.",
              "web --dry-run");

    if (cancels && erases)
        return KM_LOG_FAILURE(CLI_USAGE, TRASH_OPTIONS_CONFLICT);
    if (time && !cancels)
        return KM_LOG_FAILURE(CLI_USAGE, "--destroyed-at needs --cancel");
    if (!cli_parse_time("destroyed-at", time, &time_ms))
        return CLI_USAGE;
    if (cancels)
        return trash_cancel_token(time ? km_format_time(time_ms, time_text) : NULL);
    if (erases)
        return trash_erase_token();

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), cli_options.token);
    print_contents(cli_options.token, token);
    cluster_confirm_or_exit("Delete this token?");

    body.token = token->id;
    body.instance = token->instance;
    body.version = token->version;
    cluster_change_or_exit(NULL /* token */, &body.base);
    printf("Destroyed token '%s'.\n", cli_options.token);
    return CLI_OK;
}
