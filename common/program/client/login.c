/* SPDX-License-Identifier: Apache-2.0
 *
 * Gives a login its configuration and its PIN, as the command's options and environment say.
 */
#include "common/program/client/login.h"

#include "common/program/command/pin.h"
#include "common/util/log.h"

const char *login_pin_file(const char *pin_file)
{
    /* The variables may be meant for another cluster than that of --context. */
    if (pin_file || cli_options.is_context_given)
        return pin_file;

    const char *from_environment = pin_get_variable("KEYMOOT_PIN_FILE");
    if (!from_environment && pin_get_variable("KEYMOOT_PIN"))
        return "env:KEYMOOT_PIN";
    return from_environment;
}

static enum km_err read_pin(const char *token, const char *pin_file, struct km_secret *ret,
                            struct km_error *error)
{
    char name[128];

    snprintf(name, sizeof(name), "user PIN of token %s", token);

    enum km_err err = pin_read(name, pin_file, ret, error);
    if (err && !pin_file)
        return km_fail_amended(
            error, err, "%s" KM_REMEDY "name a PIN file with --pin-file%s", error->cause,
            cli_options.context ? "" : " or KEYMOOT_PIN_FILE, or set KEYMOOT_PIN");

    if (!err)
        pin_warn_of_form("PIN", pin_file, ret);
    return err;
}

static void warn_of_unreadable_pin(const struct km_error *error)
{
    km_log(KM_LOG_WARN, "%s; using the PIN that was read before", KM_ERROR_TEXT(error));
}

static struct login_hooks hooks = {
    .read_pin = read_pin,
    .on_unreadable_pin = warn_of_unreadable_pin,
};

void login_set_renewal(enum km_err (*renew)(void))
{
    hooks.renew = renew;
}

enum cli_exit login_open(const char *token, const char *pin_file, struct login **ret)
{
    struct km_client *client = NULL;
    struct km_error error = {0};

    /* Requests and replies hold PINs, keys and secrets in ordinary memory. execve undoes this. */
    KM_TRY(cli_disable_core_dumps());
    KM_TRY(cluster_open(cli_options.config, cli_options.timeout_s, &client));

    if (login_new(client, token, login_pin_file(pin_file), &hooks, ret, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}
