/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot secret history and destroy, which both show the versions of a secret. Main thread.
 */
#include "cli/client/key.h"
#include "cli/keys/secret_command.h"
#include "libclient/key_request.h"

#include "common/util/log.h"
#include "common/util/try.h"

static const struct cli_column columns[] = {
    {"VERSION", "version"},
    {"STATE", "state"},
    {"CURRENT", "current"},
    {"CREATED", "created"},
    {"CREATOR", "creator"},
    {NULL, "erase_at"},
    {0},
};

struct destroy_options {
    const char *name;
    unsigned version; /* 0: all */
    bool cancels;
};

static enum cli_exit fetch_versions(struct login *login, const char *name, Kmw__Reply **ret)
{
    struct km_error error = {0};
    enum km_err err = secret_show(login, name, ret, &error);

    return err ? secret_log_failure(name, err, &error) : CLI_OK;
}

/* Prints version `number`, or all versions if that is 0. */
static void print_versions(const Kmw__KeyShowReply *shown, uint32_t number, bool is_json)
{
    struct cli_table *table = cli_table_new("versions", columns, is_json);

    for (size_t i = 0; i < shown->n_versions; i++) {
        const Kmw__KeyInfo *version = shown->versions[i];

        if (number != 0 && version->key_version != number)
            continue;

        cli_table_number(table, version->key_version);
        if (is_json)
            cli_table_cell(table, "%s", key_state_name(version->state));
        else
            key_state_cell(table, version);

        cli_table_bool(table, version->is_current);
        cli_table_time(table, version->created_ms);
        cli_table_cell(table, "%s", version->creator);
        cli_table_time(table, version->erase_ms);
    }

    cli_table_print(table);
    cli_table_free(table);
}

/* --- history --- */

static enum cli_exit undelete(struct login *login, const char *name, uint32_t version)
{
    struct km_error error = {0};
    enum km_err err = secret_delete(login, name, version, true /* cancels */, &error);

    return err ? secret_log_failure(name, err, &error) : CLI_OK;
}

enum cli_exit cli_secret_history(void)
{
    const char *name = NULL;
    unsigned deleted_version = 0;
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&name),
        {"undelete", KM_OPT_NUMBER, &deleted_version, "N", .min = 1, .max = INT32_MAX,
         .help = "first undelete this version, as a client or an officer"},
        {0},
    };
    const struct cli_usage usage = {options, NULL, "db/password --token web"};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    cli_parse(&usage);

    struct login *login = login_connect();
    if (deleted_version != 0)
        KM_TRY(undelete(login, name, deleted_version));

    KM_TRY(fetch_versions(login, name, &reply));
    print_versions(reply->key_show, 0 /* number */, cli_options.is_json);

    return CLI_OK;
}

/* --- destroy --- */

/* Exits if the user declines. */
static enum cli_exit confirm_destruction(struct login *login, const struct destroy_options *options)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(fetch_versions(login, options->name, &reply));

    if (options->version != 0 && !key_find_version(reply->key_show, options->version))
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "secret '%s' has no version %u; see `keymoot secret "
                              "history`",
                              options->name, options->version);

    print_versions(reply->key_show, options->version, false /* is_json */);
    print_versions(reply->key_show, options->version, true /* is_json */); /* only for --json */
    cluster_confirm_or_exit("Destroy the versions shown?");
    return CLI_OK;
}

static enum cli_exit destroy_versions(struct login *login, const struct destroy_options *options)
{
    struct km_error error = {0};
    uint64_t erase_ms = 0;
    char time[KM_TIME_SIZE];
    char subject[32] = "all versions";

    enum km_err err =
        secret_destroy(login, options->name, options->version, options->cancels, &erase_ms, &error);
    if (err)
        return secret_log_failure(options->name, err, &error);

    if (options->version != 0)
        snprintf(subject, sizeof(subject), "version %u", options->version);

    km_result_set("name=%s canceled=%d erase_at=%s", options->name, options->cancels,
                  km_format_time(erase_ms, time));
    if (options->cancels)
        printf("Canceled the destruction; see `keymoot secret history`.\n");
    else if (erase_ms == 0)
        printf("Destroyed %s of secret '%s'.\n", subject, options->name);
    else
        km_print(stdout,
                 "Disabled %s of secret '%s'. Until the erasure at %s, --cancel undoes this.\n",
                 subject, options->name, km_format_time(erase_ms, time));
    return CLI_OK;
}

enum cli_exit cli_secret_destroy(void)
{
    struct destroy_options wanted = {0};
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&wanted.name),
        KEY_VERSION_OPTION(&wanted.version, "destroy only this version (default: all)"),
        {"cancel", KM_OPT_FLAG, &wanted.cancels, NULL,
         .help = "undo a destruction during its waiting period"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "If the secret's class has a waiting period, the versions are disabled now and erased when "
        "it ends. The command requires a client or officer certificate.",
        "db/password --token web --version 1",
    };

    cli_parse(&usage);
    if (wanted.cancels && cli_options.confirm.dry_run)
        return KM_LOG_FAILURE(CLI_USAGE, "--cancel cannot be combined with --dry-run");

    struct login *login = login_connect();
    if (!wanted.cancels)
        KM_TRY(confirm_destruction(login, &wanted));
    return destroy_versions(login, &wanted);
}
