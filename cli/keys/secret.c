/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot secret get, list, history and destroy, and what all commands for secrets share. Main
 * thread.
 */
#include "cli/client/key.h"
#include "cli/client/last_use.h"
#include "cli/core/out_file.h"
#include "cli/keys/keys.h"
#include "cli/keys/trash.h"
#include "common/program/client/context.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "libclient/key_request.h"

#include <errno.h>
#include <openssl/evp.h>
#include <string.h>
#include <unistd.h>

/* --- failures and fields --- */

enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error)
{
    if (name)
        return cli_fail_in(cli_status_of(err), error, "secret '%s'", name);
    return cli_fail(cli_status_of(err), error);
}

static bool copy_json(const json_t *json, struct km_secret *ret)
{
    const size_t flags = JSON_COMPACT | JSON_ENCODE_ANY | km_json_precision(json);
    const char *text = json_string_value(json);
    size_t len = text ? json_string_length(json) : json_dumpb(json, NULL, 0, flags);

    if (km_secret_new(ret, len + 1) != KM_OK)
        return KM_LOG_FAILURE(false, KM_SECRET_NO_MEMORY);

    if (text)
        memcpy(ret->data, text, len);
    else
        km_check_allocation(len > 0 && json_dumpb(json, (char *)ret->data, len, flags) == len);

    km_secret_shrink(ret, len);
    return true;
}

bool secret_copy_field(const char *name, const struct secret_value *value, const char *field,
                       struct km_secret *ret)
{
    if (!value->has_fields)
        return KM_LOG_FAILURE(false, "secret '%s' has no fields" KM_REMEDY "leave out the field",
                              name);

    json_auto_t *fields =
        json_loadb((const char *)value->bytes.data, value->bytes.len, JSON_ALLOW_NUL, NULL);
    const json_t *json = json_object_get(fields, field);
    if (!json)
        return KM_LOG_FAILURE(
            false, "version %u of secret '%s' has no field '%s'" KM_REMEDY "check its spelling",
            value->version, name, field);
    return copy_json(json, ret);
}

/* --- get: writes a value to standard output or a file --- */

struct get_options {
    const char *name;
    const char *field;
    const char *out;
    bool is_forced;
    unsigned version;
};

/* Someone else may have stored the value, and control characters could misuse the terminal. */
static bool is_safe_for_terminal(const char *data, size_t len)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (memchr(data, '\0', len) || km_secret_new(&text, len + 1) != KM_OK)
        return false;

    for (size_t i = 0; i < len; i++)
        text.data[i] = data[i] == '\n' || data[i] == '\t' ? ' ' : (uint8_t)data[i];
    return km_is_printable((const char *)text.data);
}

static enum cli_exit write_json(const char *data, size_t len)
{
    KM_CLEANUP(km_secret_free) struct km_secret base64 = KM_SECRET_EMPTY;

    if (km_secret_new(&base64, EVP_ENCODE_LENGTH(len)) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);

    int n = EVP_EncodeBlock(base64.data, (const uint8_t *)data, (int)len);
    bool is_written = km_result_write_secret("value_base64", base64.data, (size_t)n);

    if (is_written && is_safe_for_terminal(data, len))
        is_written = km_result_write_secret("value", data, len);
    return is_written ? CLI_OK : KM_LOG_FAILURE(CLI_FAILED, "cannot write to standard output");
}

static enum cli_exit write_standard_output(const char *data, size_t len)
{
    bool is_terminal = isatty(STDOUT_FILENO);

    if (is_terminal && !is_safe_for_terminal(data, len))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the value is not printable text" KM_REMEDY "use --out or a pipe");
    if (!km_file_write_all(STDOUT_FILENO, data, len))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot write to standard output: %s", strerror(errno));

    if (is_terminal && (len == 0 || data[len - 1] != '\n'))
        putchar('\n');
    return CLI_OK;
}

static enum cli_exit write_value(const struct get_options *options, const char *data, size_t len)
{
    struct km_error error = {0};

    if (!options->out)
        return cli_options.is_json ? write_json(data, len) : write_standard_output(data, len);

    if (km_file_write(options->out, 0600, data, len, out_file_policy(options->is_forced), &error))
        return cli_fail(CLI_FAILED, &error);

    return CLI_OK;
}

static enum cli_exit get(struct login *login, const struct get_options *options)
{
    struct secret_value value = {0};
    struct km_error error = {0};
    KM_CLEANUP(km_secret_free) struct km_secret field = KM_SECRET_EMPTY;

    enum km_err err = secret_get(login, options->name, options->version, &value, &error);
    if (err)
        return secret_log_failure(options->name, err, &error);

    enum cli_exit code = CLI_FAILED;

    km_result_set("name=%s version=%u file=%s", options->name, value.version, options->out);
    if (!options->field)
        code = write_value(options, (const char *)value.bytes.data, value.bytes.len);
    else if (secret_copy_field(options->name, &value, options->field, &field))
        code = write_value(options, (const char *)field.data, field.len);

    km_secret_free(&value.bytes);
    return code;
}

enum cli_exit cli_secret_get(void)
{
    struct get_options wanted = {.version = SECRET_CURRENT};
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&wanted.name),
        KEY_VERSION_OPTION(&wanted.version, "version to read (default: the current one)"),
        {"field", KM_OPT_TEXT, &wanted.field, "FIELD",
         .help = "read only this field of a secret that has fields"},
        {"out", KM_OPT_OUTPUT, &wanted.out, "FILE",
         .help = "file to create, with mode 0600 (default: standard output)"},
        OUT_FILE_FORCE_OPTION(&wanted.is_forced),
        {0},
    };

    cli_parse(options,
              "The command requires a client certificate and the action `export`. Each read is "
              "audited.",
              "db/password --token web --pin-file web.pin");

    KM_TRY(out_file_check(wanted.out, wanted.is_forced));
    return get(login_connect(), &wanted);
}

/* --- list --- */

static const struct cli_column list_columns[] = {
    {"NAME", "name"}, {"VERSION", "version"}, {"UPDATED", "updated"}, {"STATUS", "status"}, {0},
};

static const char *status_of(const struct secret_entry *entry)
{
    if (entry->version == 0)
        return "destroyed";
    if (entry->is_deleted)
        return "deleted";
    return entry->is_overdue ? "overdue" : "ok";
}

static void status_cell(struct cli_table *table, const struct secret_entry *entry)
{
    char text[KEY_ERASURE_TEXT_SIZE];
    const char *erasure = key_erasure_text(entry->erase_ms, text);

    if (entry->is_destroyed)
        cli_table_cell(table, "%s", erasure);
    else if (entry->state >= KMW__KEY_STATE__KEY_SUSPENDED &&
             entry->state <= KMW__KEY_STATE__KEY_COMPROMISED)
        cli_table_cell(table, "%s%s", key_state_name(entry->state),
                       entry->may_process ? ", may process" : "");
    else if (entry->erase_ms != 0)
        cli_table_cell(table, "%s; a version: %s", status_of(entry), erasure);
    else
        cli_table_cell(table, "%s", status_of(entry));
}

enum cli_exit secret_refuse_prefix(const char *prefix)
{
    return KM_LOG_FAILURE(CLI_NOT_FOUND,
                          "no secret that this identity can see begins with '%s'" KM_REMEDY
                          "see `keymoot secret list`",
                          prefix);
}

static enum cli_exit print_list(struct login *login, const char *prefix, bool is_json)
{
    struct km_error error = {0};
    KM_CLEANUP(secret_list_fini) struct secret_list list = {0};

    enum km_err err = secret_list(login, prefix, false /* folds_directories */, &list, &error);
    if (err)
        return secret_log_failure(NULL, err, &error);
    if (list.n == 0 && prefix[0] != '\0')
        return secret_refuse_prefix(prefix);

    struct cli_table *table = cli_table_new("secrets", list_columns, is_json);

    for (size_t i = 0; i < list.n; i++) {
        cli_table_cell(table, "%s", list.entries[i].name);
        if (list.entries[i].version > 0)
            cli_table_number(table, list.entries[i].version);
        else
            cli_table_cell(table, "%s", "");
        cli_table_time(table, list.entries[i].created_ms);
        status_cell(table, &list.entries[i]);
    }

    if (list.n > 0 || is_json)
        cli_table_print(table);
    else
        puts("no secrets");

    cli_table_free(table);
    return CLI_OK;
}

enum cli_exit cli_secret_list(void)
{
    const char *prefix = NULL;
    bool is_long = false;
    bool is_json_lines = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &prefix, "PREFIX", .help = "list only names that begin with this"},
        {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
         .help = "token label (default: $KEYMOOT_TOKEN, the context's, or the only one)"},
        {"long", KM_OPT_FLAG, &is_long, NULL, .help = "show classes, states and ids"},
        KEY_LIST_JSON_LINES_OPTION(&is_json_lines),
        {0},
    };

    cli_parse(options,
              "With --long or --json-lines, the columns are those of `keymoot key list`, and the "
              "list covers all visible tokens unless there is a --token or a client's default "
              "token.",
              "db/ --token web");
    if (is_long || is_json_lines)
        return key_list_print_secrets(prefix, is_json_lines);

    context_require_token();
    return print_list(login_connect(), prefix ? prefix : "", cli_options.is_json);
}

/* --- history and destroy, which both show the versions --- */

static const struct cli_column version_columns[] = {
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
    bool erases;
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
    struct cli_table *table = cli_table_new("versions", version_columns, is_json);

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
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    cli_parse(options, NULL /* text */, "db/password --token web");

    struct login *login = login_connect();
    if (deleted_version != 0)
        KM_TRY(undelete(login, name, deleted_version));

    KM_TRY(fetch_versions(login, name, &reply));
    print_versions(reply->key_show, 0 /* number */, cli_options.is_json);

    return CLI_OK;
}

/* Exits if the user declines. Sets `*ret_waits` if the secret's class has a waiting period. */
static enum cli_exit confirm_destruction(struct login *login, const struct destroy_options *options,
                                         bool *ret_waits)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(fetch_versions(login, options->name, &reply));

    if (options->version != 0 && !key_find_version(reply->key_show, options->version))
        return KM_LOG_FAILURE(
            CLI_NOT_FOUND, "secret '%s' has no version %u" KM_REMEDY "see `keymoot secret history`",
            options->name, options->version);

    const struct last_use use = last_use_fetch_versions(login, reply->key_show, options->version);

    print_versions(reply->key_show, options->version, false /* is_json */);
    print_versions(reply->key_show, options->version, true /* is_json */); /* only for --json */
    last_use_print(stdout, &use);
    cluster_confirm_or_exit("Destroy the versions shown?");
    *ret_waits = reply->key_show->destruction_wait_ms > 0;
    return CLI_OK;
}

static enum cli_exit destroy_versions(struct login *login, const struct destroy_options *options,
                                      bool waits)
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
        km_print(stdout, "Canceled the destruction of any version in `keymoot secret history`.\n%s",
                 login_is_client(login) ? TRASH_ASK_OFFICER : "");
    else if (erase_ms == 0)
        printf("Destroyed and erased %s of secret '%s'.\n", subject, options->name);
    else if (waits)
        km_print(stdout,
                 "Disabled %s of secret '%s'. Until the erasure at %s, --cancel undoes this.\n",
                 subject, options->name, km_format_time(erase_ms, time));
    else
        km_print(stdout,
                 "Destroyed %s of secret '%s'. Until the erasure at %s, an officer can undo this "
                 "with --cancel.\n",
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
        TRASH_ERASE_OPTION(&wanted.erases),
        {0},
    };

    cli_parse(options,
              "The versions are gone at once, and are erased after seven days, or after the "
              "waiting period in the policy. Until then, an officer can bring them back with "
              "--cancel. After many destructions, a client's secret that is less than a day old "
              "may be erased sooner. The command requires a client or officer certificate.",
              "db/password --token web --version 1");
    if (wanted.cancels && cli_options.confirm.dry_run)
        return KM_LOG_FAILURE(CLI_USAGE, "--cancel cannot be combined with --dry-run");
    if (wanted.cancels && wanted.erases)
        return KM_LOG_FAILURE(CLI_USAGE, TRASH_OPTIONS_CONFLICT);

    const struct key_selector selector = {.label = wanted.name, .wants_secrets = true};
    if (wanted.erases)
        return trash_erase_key(&selector, wanted.version, true /* has_all_versions */);

    enum cli_exit code = CLI_PROCEED;
    if (wanted.cancels)
        code = trash_cancel_key(&selector, wanted.version, NULL /* new_label */);
    if (code != CLI_PROCEED)
        return code;

    struct login *login = login_connect();
    bool waits = false;

    if (!wanted.cancels)
        KM_TRY(confirm_destruction(login, &wanted, &waits));
    return destroy_versions(login, &wanted, waits);
}
