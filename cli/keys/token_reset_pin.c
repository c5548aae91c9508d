/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token reset-pin: sets the user PIN or the SO PIN without the old one. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/pin.h"

#include "common/pkcs11/cryptoki.h"
#include "common/wire/message.h"

#include "common/util/file.h"

struct options {
    const char *label;
    bool is_so;
    const char *pin_file;
    bool generates;
};

static enum cli_exit reset(const struct options *opt, const Kmw__TokenInfo *token)
{
    const char *name = opt->is_so ? "SO PIN" : "user PIN";
    Kmw__PinReset body = KMW__PIN_RESET__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_secret pin = KM_SECRET_EMPTY;

    km_print(stdout,
             "This logs out every application that uses the %s of token '%s'. The keys are kept.\n",
             name, opt->label);
    km_result_set("token=%s is_so=%d pin_file=%s", opt->label, opt->is_so, opt->pin_file);

    cluster_confirm_or_exit("Reset the PIN?");

    /* A dry run neither asks for a PIN nor writes one. */
    bool is_new =
        opt->pin_file ? opt->generates && !km_file_exists(opt->pin_file) : !opt->generates;
    enum cli_exit code = CLI_OK;

    if (!is_new || !cli_options.confirm.dry_run)
        code = pin_obtain(name, opt->pin_file, opt->generates, &pin);

    body.user_type = opt->is_so ? CKU_SO : CKU_USER;
    body.pin = km_bytes(pin.data, pin.len);
    body.instance = token->instance;
    request.token = token->id;

    if (code == CLI_OK)
        code = cluster_call_once(cluster_connect(), &request, NULL);
    if (code == CLI_OK)
        printf("Reset the %s of token '%s'.\n", name, opt->label);

    km_secret_free(&pin);
    return code;
}

enum cli_exit cli_token_reset_pin(void)
{
    struct options opt = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.label, "LABEL", .help = "token label", .is_required = true},
        {"so", KM_OPT_FLAG, &opt.is_so, NULL, .help = "reset the SO PIN instead of the user PIN"},
        {"pin-file", KM_OPT_TEXT, &opt.pin_file, "FILE",
         .help = "file with the new PIN (default: ask on the terminal)"},
        PIN_GENERATE_OPTION(&opt.generates),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate, and returns once no server accepts the old "
        "PIN or a login with it. It also clears the failed attempts at that PIN. If an application "
        "is only locked out, use `keymoot token unlock`.",
        "web --so --generate --pin-file web.new-so-pin",
    };

    cli_parse(&usage);

    return reset(&opt, cluster_require_token(cluster_connect(), opt.label));
}
