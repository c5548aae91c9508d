/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token create: creates a token with both PINs, ready for its owner to log in. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/pin.h"

#include "common/util/log.h"
#include "common/wire/message.h"

#include <inttypes.h>

struct options {
    const char *label;
    const char *owner;
    const char *so_pin_file;
    const char *user_pin_file;
    bool generates;
};

static enum cli_exit send_request(struct km_client *client, const struct options *opt,
                                  const struct km_secret *so_pin, const struct km_secret *user_pin)
{
    Kmw__TokenCreate body = KMW__TOKEN_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    body.label = (char *)opt->label;
    body.owner = (char *)opt->owner;
    body.so_pin = km_bytes(so_pin->data, so_pin->len);
    body.user_pin = km_bytes(user_pin->data, user_pin->len);

    enum cli_exit code = cluster_call_once(client, &request, &reply);
    if (code != CLI_OK)
        return code;

    if (reply->token_init->token)
        printf("Created token '%s' for %s in slot %" PRIu64 ".\n", opt->label, opt->owner,
               reply->token_init->token->slot);
    else
        code = KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    if (code == CLI_OK)
        km_result_set("token=%s owner=%s slot=%" PRIu64, opt->label, opt->owner,
                      reply->token_init->token->slot);
    if (code == CLI_OK && reply->token_init->is_owner_revoked)
        km_log(KM_LOG_WARN,
               "%s is revoked, and cannot use the token until it has enrolled again; see `keymoot "
               "identity invite`",
               opt->owner);

    return code;
}

static enum cli_exit create(const struct options *opt)
{
    struct km_secret so_pin = KM_SECRET_EMPTY;
    struct km_secret user_pin = KM_SECRET_EMPTY;

    struct km_client *client = cluster_connect();
    enum cli_exit code = pin_obtain("SO PIN", opt->so_pin_file, opt->generates, &so_pin);
    if (code == CLI_OK)
        code = pin_obtain("user PIN", opt->user_pin_file, opt->generates, &user_pin);

    /* The application could otherwise erase the token. */
    if (code == CLI_OK && km_secret_equal(&so_pin, &user_pin))
        code = KM_LOG_FAILURE(CLI_FAILED, "the user PIN equals the SO PIN; choose two PINs");
    if (code == CLI_OK)
        code = send_request(client, opt, &so_pin, &user_pin);

    km_secret_free(&so_pin);
    km_secret_free(&user_pin);
    return code;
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
         .help = "file with the SO PIN (default: ask on the terminal)"},
        {"pin-file", KM_OPT_TEXT, &opt.user_pin_file, "FILE",
         .help = "file with the user PIN (default: ask on the terminal)"},
        PIN_GENERATE_OPTION(&opt.generates),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate. Give the application only the user PIN: the "
        "SO PIN can erase the token. The policy decides what the owner and others may do in it.",
        "web --owner client/web-1 --generate --so-pin-file web.so-pin --pin-file web.pin",
    };

    cli_parse(&usage);
    return create(&opt);
}
