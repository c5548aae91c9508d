/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token reset-pin: sets the user PIN or the SO PIN without the old one. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/pin.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/file.h"
#include "common/util/try.h"
#include "common/wire/message.h"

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
    const struct cli_usage usage = {
        options,
        "The command requires an officer certificate, and returns once no server accepts the old "
        "PIN or a login with it. It also clears the failed attempts at that PIN. If an application "
        "is only locked out, use `keymoot token unlock`.",
        "web --so --generate --pin-file web.new-so-pin",
    };

    cli_parse(&usage);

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
