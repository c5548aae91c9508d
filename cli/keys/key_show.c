/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key show: prints what the cluster knows about one key and its versions. Main thread.
 */
#include "cli/client/key.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/policy/policy.h"
#include "common/wire/timers.h"

#include <stdlib.h>
#include <string.h>

/* One row, which is printed as "HEADING: value" lines. */
static const struct cli_column properties[] = {
    {"Token", "token"},
    {"Label", "label"},
    {"Object class", "class"},
    {"Algorithm", "algorithm"},
    {"Usage", "usage"},
    {"Mechanisms", "mechanisms"},
    {"Readable", "readable"},
    {"Back end", "backend"},
    {"Policy class", "policy_class"},
    {"Owner", "owner"},
    {"Purpose", "purpose"},
    {"Classification", "classification"},
    {"Creator", "creator"},
    {"Created", "created"},
    {"Last use", "last_use"},
    {"Rotation mode", "rotation_mode"},
    {"Next rotation", "next_rotation"},
    {"Not rotating", "rotation_problem"},
    {"Noncompliant", "noncompliant"},
    {"Destruction", "destruction"},
    {0},
};

static const struct cli_column version_columns[] = {
    {"VERSION", "version"},
    {"STATE", "state"},
    {"POSITION", "position"},
    {"ID", "id"},
    {"CREATED", "created"},
    {"CREATOR", "creator"},
    {"LAST USE", "last_use"},
    {NULL, "may_process"},
    {NULL, "since"},
    {NULL, "erase_at"},
    {NULL, "algorithm"},
    {NULL, "backend"},
    {NULL, "object"},
    {NULL, "fingerprint"},
    {0},
};

static void mechanisms_cell(struct cli_table *table, const ProtobufCBinaryData *list)
{
    size_t n = list->len / 8;
    const char **names = cli_calloc(n + 1, sizeof(*names));

    for (size_t i = 0; i < n; i++) {
        const struct km_mech *mech = km_mech(km_attr_get_u64(&list->data[8 * i]));

        names[i] = mech ? mech->name : "unknown";
    }

    if (n > 0)
        cli_table_list(table, ", ", (char *const *)names, n);
    else
        cli_table_cell(table, "any");
    free(names);
}

static void destruction_cell(struct cli_table *table, const Kmw__KeyShowReply *show)
{
    uint64_t first_ms = 0;
    size_t n = 0;
    char time[CLI_TIME_SIZE];

    for (size_t i = 0; i < show->n_versions; i++) {
        uint64_t erase_ms = show->versions[i]->erase_ms;

        n += erase_ms != 0;
        if (erase_ms != 0 && (first_ms == 0 || erase_ms < first_ms))
            first_ms = erase_ms;
    }

    if (n == 0)
        cli_table_cell(table, "%s", "");
    else if (first_ms == KM_ERASE_ON_HOLD_MS)
        cli_table_cell(table, "on hold since a restore; repeat or cancel it");
    else
        cli_table_cell(table, "%zu version%s will be erased, starting at %s", n, n == 1 ? "" : "s",
                       cli_format_time(first_ms, time));
}

static uint64_t last_use_ms(const Kmw__KeyShowReply *show)
{
    uint64_t last_ms = 0;

    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->last_use_ms > last_ms)
            last_ms = show->versions[i]->last_use_ms;
    return last_ms;
}

/* Returns an object with the sanitized values of `properties`. The caller releases it. */
static json_t *describe_key(const char *token, const Kmw__KeyShowReply *show)
{
    struct cli_table *table = cli_table_new("key", properties, true /* is_json */);
    const Kmw__KeyInfo *key = show->key;

    cli_table_cell(table, "%s", token);
    cli_table_label(table, key->label.data, key->label.len);
    cli_table_cell(table, "%s", object_class_name(key->class_));
    cli_table_cell(table, "%s", key->algorithm);
    cli_table_list(table, ", ", show->usages, show->n_usages);
    mechanisms_cell(table, &show->mechanisms);
    cli_table_bool(table, show->is_readable);
    cli_table_cell(table, "%s", key->backend);

    cli_table_cell(table, "%s", key->key_class);
    cli_table_cell(table, "%s", show->owner);
    cli_table_cell(table, "%s", show->purpose);
    cli_table_cell(table, "%s", show->classification);

    cli_table_cell(table, "%s", show->versions[0]->creator);
    cli_table_time(table, show->versions[0]->created_ms);
    cli_table_time(table, last_use_ms(show));

    cli_table_cell(table, "%s", km_rotation_mode_name((enum km_rotation_mode)show->mode));
    cli_table_time(table, show->next_rotation_ms);
    cli_table_cell(table, "%s", show->rotation_problem);
    cli_table_list(table, "; ", key->violations, key->n_violations);
    destruction_cell(table, show);

    json_t *row = json_incref(json_array_get(cli_table_get_json(table), 0));

    cli_table_free(table);
    return row;
}

static const char *position_of(const Kmw__KeyInfo *version)
{
    if (version->is_current)
        return "current";
    return version->is_prepared ? "prepared" : "previous";
}

struct cli_table *key_versions_new(bool is_json)
{
    struct cli_table *table = cli_table_new("versions", version_columns, is_json);

    cli_table_set_optional(table, "CREATOR,CREATED");
    return table;
}

void key_versions_add(struct cli_table *table, const Kmw__KeyInfo *version, bool is_json)
{
    cli_table_number(table, version->key_version);
    if (is_json)
        cli_table_cell(table, "%s", key_state_name(version->state));
    else
        key_state_cell(table, version);

    cli_table_cell(table, "%s", position_of(version));
    key_hex_cell(table, &version->cka_id);
    cli_table_time(table, version->created_ms);
    cli_table_cell(table, "%s", version->creator);
    cli_table_time(table, version->last_use_ms);

    cli_table_bool(table, version->may_process);
    cli_table_time(table, version->since_ms);
    cli_table_time(table, version->erase_ms);
    cli_table_cell(table, "%s", version->algorithm);
    cli_table_cell(table, "%s", version->backend);
    key_hex_cell(table, &version->id);
    key_hex_cell(table, &version->fingerprint);
}

static void print_text(const json_t *key, const struct cli_table *versions)
{
    for (const struct cli_column *property = properties; property->heading; property++) {
        const json_t *value = json_object_get(key, property->json_name);
        const char *text = json_string_value(value);

        if (json_is_boolean(value))
            text = json_is_true(value) ? "yes" : "no";
        if (!text && strcmp(property->json_name, "last_use") == 0)
            text = "none recorded";
        if (text)
            printf("%s:%*s%s\n", property->heading, 16 - (int)strlen(property->heading), "", text);
    }

    putchar('\n');
    cli_table_print(versions);
    puts("\nThe last use is a hint: a recent use may not be recorded yet.");
}

static void print_key(const char *token, const Kmw__KeyShowReply *show, bool is_json)
{
    struct cli_table *versions = key_versions_new(is_json);
    json_t *key = describe_key(token, show);

    for (size_t i = 0; i < show->n_versions; i++)
        key_versions_add(versions, show->versions[i], is_json);

    if (is_json) {
        cli_check_allocation(json_object_set(key, "versions", cli_table_get_json(versions)) == 0);
        cli_json_print(json_incref(key));
    } else {
        print_text(key, versions);
    }

    json_decref(key);
    cli_table_free(versions);
}

enum cli_exit cli_key_show(void)
{
    struct key_selector selector = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&selector),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The owner, purpose and classification are those of the key's class in the policy. For a "
        "key pair, the command shows the private key.\n"
        "A client needs the token's user PIN. Operators, officers and auditors need none.",
        "tls --token web",
    };

    cli_parse(&usage);

    struct login *login = login_connect();
    const Kmw__KeyInfo *key = key_require_one(login, &selector);
    print_key(cli_options.token, key_require_versions(login, key), cli_options.is_json);
    return CLI_OK;
}
