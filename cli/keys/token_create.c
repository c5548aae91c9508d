/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token create: creates a token that is ready for its owner to log in. Main thread.
 */
#include "cli/client/new_token.h"
#include "cli/core/pin.h"

#include "common/util/log.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <string.h>

struct options {
    const char *label;
    const char *owner;
    const char *so_pin_file;
    const char *user_pin_file;
    bool generates;
};

static enum cli_exit create(const struct options *opt)
{
    KM_CLEANUP(new_token_fini) struct new_token token = {.label = opt->label, .owner = opt->owner};

    if (opt->so_pin_file)
        KM_TRY(pin_obtain("SO PIN", opt->so_pin_file, opt->generates, stdout, &token.so_pin));
    KM_TRY(pin_obtain("user PIN", opt->user_pin_file, opt->generates, stdout, &token.user_pin));

    /* The application could otherwise erase the token. */
    if (km_secret_equal(&token.so_pin, &token.user_pin))
        return KM_LOG_FAILURE(CLI_FAILED, "the user PIN equals the SO PIN; choose two PINs");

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
static enum cli_exit accept_existing(const struct options *opt, const Kmw__TokenInfo *token)
{
    /* A client that has created the token itself also knows the SO PIN. */
    if (strcmp(token->owner, opt->owner) != 0 || !token->is_from_officer)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "another token has this label, and no officer created it for %s; "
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
    struct options opt = {0};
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
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate. The policy decides what the owner and others "
        "may do in the token. Applications need only the user PIN. The SO PIN can erase the token; "
        "`keymoot token reset-pin --so` sets one later.",
        "web --owner client/web-1 --generate --pin-file web.pin",
    };

    cli_parse(&usage);

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    struct km_error error = {0};

    /* After a refusal, the request to create the token gets the better explanation. */
    enum cli_exit code =
        call_find_token(cluster_try_call, cluster_connect(), opt.label, &reply, &token, &error);
    if (code == CLI_OK && cluster_has_role(cluster_connect(), KM_ROLE_OFFICER))
        return accept_existing(&opt, token);
    if (code != CLI_OK && !cli_is_refusal(code))
        return cli_fail(code, &error);
    return create(&opt);
}
