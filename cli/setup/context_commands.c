/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot context add, use, remove and list. Each prints the resulting list. Main thread.
 */
#include "cli/core/cli.h"
#include "cli/pki/pki.h"
#include "common/program/client/context.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/timer_list.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <string.h>
#include <unistd.h>

/* clang-format off */
#define NAME_OPTION(target) \
    {NULL, KM_OPT_TEXT, target, "NAME", .help = "name of the context", .is_required = true}
/* clang-format on */

static const struct cli_column columns[] = {
    {"NAME", "name"},
    {"CURRENT", "is_current"},
    {"CLUSTER", "cluster"},
    {"TOKEN", "token"},
    {"CONFIG", "config"},
    {NULL, "pin_file"},
    {0},
};

static struct cli_table *table;

static void add_row(const char *name)
{
    struct km_error error = {0};
    KM_CLEANUP(context_fini) struct context context = {0};

    if (context_read(name, &context, &error) != KM_OK) {
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
        return;
    }

    cli_table_cell(table, "%s", name);
    cli_table_bool(table, strcmp(name, context_current()) == 0);
    cli_table_cell(table, "%s", context.cluster);
    cli_table_cell(table, "%s", context.token ? context.token : "");
    cli_table_cell(table, "%s", context.config);
    cli_table_cell(table, "%s", context.pin_file ? context.pin_file : "");
}

static enum cli_exit print_list(bool is_about_current)
{
    static const char *const variables[] = {"KEYMOOT_CONF", "KEYMOOT_TOKEN", "KEYMOOT_PIN_FILE",
                                            "KEYMOOT_PIN"};
    struct km_error error = {0};
    struct km_error set = {0};
    const char *current;

    table = cli_table_new("contexts", columns, cli_options.is_json);
    cli_table_set_optional(table, "CONFIG");

    bool is_read =
        context_each(add_row, &error) == KM_OK && context_read_current(&current, &error) == KM_OK;
    if (is_read)
        cli_table_print(table);
    cli_table_free(table);
    if (!is_read)
        return cli_fail(CLI_CONF, &error);

    for (size_t i = 0; i < KM_COUNT(variables); i++)
        if (pin_get_variable(variables[i]))
            km_error_set(&set, "%s %s", set.cause, variables[i]);

    if (is_about_current && set.cause[0] != '\0')
        km_log(KM_LOG_WARN, "the environment overrides the current context; run `unset%s`",
               set.cause);
    return CLI_OK;
}

enum cli_exit cli_context_list(void)
{
    cli_parse(NULL /* options */, NULL /* text */, "--json");
    return print_list(true /* is_about_current */);
}

/* Either path may be NULL. */
static bool is_same_path(const char *stored, const char *given)
{
    char absolute[PATH_MAX];

    if (!stored || !given)
        return stored == given;
    return km_path_absolute(given, absolute) && strcmp(stored, absolute) == 0;
}

/* True if the context `name` has the `wanted` settings, and still leads to its cluster. */
static bool is_stored(const char *name, const struct context *wanted)
{
    KM_CLEANUP(context_fini) struct context stored = {0};
    struct km_error error = {0};

    if (context_read(name, &stored, &error) != KM_OK || context_check(&stored, &error) != KM_OK)
        return false;

    return is_same_path(stored.config, wanted->config) &&
           is_same_path(stored.pin_file, wanted->pin_file) &&
           strcmp(stored.token ? stored.token : "", wanted->token ? wanted->token : "") == 0;
}

/* Only an enrolled certificate is the timer's to renew. A missing timer is left to `doctor`. */
static void add_to_timer(const char *config)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
    struct km_error error = {0};
    struct km_identity identity;

    if (km_client_conf_read(config, &conf, NULL) != KM_OK || conf.jwt ||
        pki_read_certs(conf.certificate, &certs, NULL) != KM_OK ||
        km_identity_of(sk_X509_value(certs, 0), &identity) != KM_OK || !identity.is_enrolled)
        return;

    enum km_err err = timer_add(config, &error);
    if (err && err != KM_ERR_CLOSED)
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
}

enum cli_exit cli_context_add(void)
{
    struct km_error error = {0};
    struct context context = {0};
    const char *name = NULL;
    bool is_forced = false;
    const struct km_option options[] = {
        NAME_OPTION(&name),
        {"config", KM_OPT_TEXT, &context.config, "FILE",
         .help = "client configuration, with the cluster and the certificate", .is_required = true},
        {"token", KM_OPT_TEXT, &context.token, "LABEL", .help = "the default token"},
        {"pin-file", KM_OPT_TEXT, &context.pin_file, "FILE", .help = "user PIN of that token"},
        {"force", KM_OPT_FLAG, &is_forced, NULL, .help = "replace an existing context"},
        {0},
    };

    cli_parse(options,
              "The context is stored in ~/.config/keymoot, and refers to the files without copying "
              "them. Select it with --context, or with `keymoot context use`.",
              "web --config client.conf --token web --pin-file web.pin");

    /* The message leaves out the value, which may be the PIN itself. */
    if (context.pin_file && (!context.token || access(context.pin_file, R_OK) != 0))
        return KM_LOG_FAILURE(CLI_USAGE, "--pin-file takes a readable file, and needs --token");

    if (context.token && strpbrk(context.token, "\r\n"))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--token has a line break" KM_REMEDY "see `keymoot token list`");

    bool is_present = is_stored(name, &context);
    if (!is_present && !is_forced && context_exists(name))
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "context %s exists" KM_REMEDY "add --force to replace it", name);

    km_result_set("changed=%d", !is_present);
    if (context_write(name, &context, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    add_to_timer(context.config);
    return print_list(false /* is_about_current */);
}

enum cli_exit cli_context_use(void)
{
    struct km_error error = {0};
    KM_CLEANUP(context_fini) struct context context = {0};
    const char *name = NULL;
    const struct km_option options[] = {NAME_OPTION(&name), {0}};

    cli_parse(options,
              "It applies to your commands without --context, --config and $KEYMOOT_CONF, in all "
              "shells. The PKCS#11 module, `renew`, `agent` and the commands of systemd units "
              "ignore it.",
              "prod-officer");
    if (context_read(name, &context, &error) != KM_OK || context_check(&context, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    km_result_set("changed=%d", strcmp(name, context_current()) != 0);
    if (context_use(name, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    return print_list(true /* is_about_current */);
}

enum cli_exit cli_context_remove(void)
{
    struct km_error error = {0};
    const char *name = NULL;
    const struct km_option options[] = {NAME_OPTION(&name), {0}};

    cli_parse(options, "The files that it names are kept.", "prod-officer");

    enum km_err err = context_remove(name, &error);
    if (err)
        return cli_fail(err == KM_ERR_NOT_FOUND ? CLI_NOT_FOUND : CLI_CONF, &error);
    return print_list(false /* is_about_current */);
}
