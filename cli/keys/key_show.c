/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key show: prints what the cluster knows about one key and its versions. Main thread.
 */
#include "cli/client/certificate.h"
#include "cli/client/last_use.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/policy/policy.h"
#include "common/util/try.h"
#include "common/wire/timers.h"

#include <assert.h>
#include <string.h>
#include <sys/param.h>

#define PROPERTIES_MAX 32

/* A key's properties. Each is a table of one cell, so that it is formatted as in the lists. */
struct properties {
    struct cli_column names[PROPERTIES_MAX + 1];
    struct cli_table *values[PROPERTIES_MAX];
    size_t n;
};

static const struct cli_column version_columns[] = {
    {"VERSION", "version"},   {"STATE", "state"},
    {"POSITION", "position"}, {"ID", "id"},
    {"ORIGIN", "origin"},     {"CREATED", "created"},
    {"CREATOR", "creator"},   {"LAST USE", "last_use"},
    {NULL, "may_process"},    {NULL, "since"},
    {NULL, "erase_at"},       {NULL, "algorithm"},
    {NULL, "backend"},        {NULL, "object"},
    {NULL, "fingerprint"},    {0},
};

/* Adds a property, and returns the table that takes its value. */
static struct cli_table *add(struct properties *all, const char *heading, const char *json_name)
{
    assert(all->n < PROPERTIES_MAX);

    all->names[all->n] = (struct cli_column){heading, json_name};
    all->values[all->n] = cli_table_new("", &all->names[all->n], true /* is_json */);
    return all->values[all->n++];
}

static void mechanisms_cell(struct cli_table *table, const ProtobufCBinaryData *list)
{
    size_t n = list->len / sizeof(uint64_t);
    KM_CLEANUP(km_freep) const char **names = km_calloc(n + 1, sizeof(*names));

    for (size_t i = 0; i < n; i++) {
        const struct km_mech *mech = km_mech(km_attr_get_u64(&list->data[sizeof(uint64_t) * i]));

        names[i] = mech ? mech->name : "unknown";
    }

    if (n > 0)
        cli_table_list(table, ", ", (char *const *)names, n);
    else
        cli_table_cell(table, "any");
}

static void destruction_cell(struct cli_table *table, const Kmw__KeyShowReply *show)
{
    uint64_t first_ms = 0;
    size_t n = 0;
    char time[KM_TIME_SIZE];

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
                       km_format_time(first_ms, time));
}

static uint64_t last_use_ms(const Kmw__KeyShowReply *show)
{
    uint64_t last_ms = 0;

    for (size_t i = 0; i < show->n_versions; i++)
        last_ms = MAX(last_ms, show->versions[i]->last_use_ms);
    return last_ms;
}

static void describe_chain(struct properties *all, const STACK_OF(X509) * chain)
{
    const X509 *first = certificate_chain_first_to_expire(chain);
    char subject[CERTIFICATE_NAME_SIZE] = "";

    if (first)
        certificate_name_text(X509_get_subject_name(sk_X509_value(chain, 0)), subject);

    cli_table_cell(add(all, "Certificate", "certificate"), "%s", subject);
    cli_table_time(add(all, "Chain expires", "certificate_expires"),
                   certificate_chain_end_ms(chain));
    cli_table_cell(add(all, "Chain status", "certificate_status"), "%s",
                   first ? certificate_status(first) : "");
}

static void describe_key(struct properties *all, const Kmw__KeyShowReply *show)
{
    const Kmw__KeyInfo *key = show->key;
    const char *mode = km_rotation_mode_name((enum km_rotation_mode)show->mode);

    cli_table_cell(add(all, "Token", "token"), "%s", cli_options.token);
    cli_table_label(add(all, "Label", "label"), key->label.data, key->label.len);
    cli_table_label(add(all, "Alias", "alias"), key->alias.data, key->alias.len);
    cli_table_cell(add(all, "Object class", "class"), "%s", object_class_name(key->class_));
    cli_table_cell(add(all, "Algorithm", "algorithm"), "%s", key->algorithm);
    cli_table_list(add(all, "Usage", "usage"), ", ", show->usages, show->n_usages);
    mechanisms_cell(add(all, "Mechanisms", "mechanisms"), &show->mechanisms);
    cli_table_bool(add(all, "Readable", "readable"), show->is_readable || show->may_be_reproduced);
    cli_table_cell(add(all, "Readable by", "readable_by"), "%s",
                   show->may_be_reproduced ? "deriving or unwrapping it again, possibly" : "");
    cli_table_bool(add(all, "Extractable", "extractable"), key->is_extractable);
    cli_table_bool(add(all, "Trusted", "trusted"), key->is_trusted);
    cli_table_cell(add(all, "Back end", "backend"), "%s", key->backend);
    cli_table_bool(add(all, "Backed up", "backed_up"), key->is_backed_up);

    cli_table_cell(add(all, "Policy class", "policy_class"), "%s", key->key_class);
    cli_table_cell(add(all, "Owner", "owner"), "%s", show->owner);
    cli_table_cell(add(all, "Purpose", "purpose"), "%s", show->purpose);
    cli_table_cell(add(all, "Classification", "classification"), "%s", show->classification);

    cli_table_cell(add(all, "Creator", "creator"), "%s", show->versions[0]->creator);
    cli_table_time(add(all, "Created", "created"), show->versions[0]->created_ms);
    cli_table_time(add(all, "Last use", "last_use"), last_use_ms(show));

    cli_table_cell(add(all, "Rotation mode", "rotation_mode"), "%s", mode);
    cli_table_time(add(all, "Next rotation", "next_rotation"), show->next_rotation_ms);
    cli_table_cell(add(all, "Not rotating", "rotation_problem"), "%s", show->rotation_problem);
    cli_table_list(add(all, "Noncompliant", "noncompliant"), "; ", key->violations,
                   key->n_violations);
    destruction_cell(add(all, "Destruction", "destruction"), show);
}

/* Frees the tables of `all`. Returns their values as one object, which the caller releases. */
static json_t *take_values(struct properties *all)
{
    json_t *object = json_object();

    for (size_t i = 0; i < all->n; i++) {
        json_t *row = json_array_get(cli_table_get_json(all->values[i]), 0);

        km_check_allocation(json_object_update(object, row) == 0);
        cli_table_free(all->values[i]);
    }

    return object;
}

const char *key_position_name(const Kmw__KeyInfo *version)
{
    if (version->is_current)
        return "current";
    return version->is_prepared ? "prepared" : "previous";
}

struct cli_table *key_versions_new(bool is_json)
{
    struct cli_table *table = cli_table_new("versions", version_columns, is_json);

    cli_table_set_optional(table, "CREATOR,CREATED,ORIGIN");
    return table;
}

void key_versions_add(struct cli_table *table, const Kmw__KeyInfo *version, bool is_json)
{
    cli_table_number(table, version->key_version);
    if (is_json)
        cli_table_cell(table, "%s", key_state_name(version->state));
    else
        key_state_cell(table, version);

    cli_table_cell(table, "%s", key_position_name(version));
    key_hex_cell(table, &version->cka_id);
    cli_table_cell(table, "%s", version->origin);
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

void key_print_properties(const struct cli_column *columns, const json_t *row)
{
    int width = 0;

    for (const struct cli_column *property = columns; property->heading; property++)
        width = MAX(width, (int)strlen(property->heading) + 2);

    for (const struct cli_column *property = columns; property->heading; property++) {
        const json_t *value = json_object_get(row, property->json_name);
        const char *text = json_string_value(value);

        if (json_is_boolean(value))
            text = json_is_true(value) ? "yes" : "no";
        if (text)
            printf("%s:%*s%s\n", property->heading, width - (int)strlen(property->heading), "",
                   KM_LABEL_TEXT(km_text_bytes(text)));
    }
}

static void print_key(const Kmw__KeyShowReply *show, const STACK_OF(X509) * chain,
                      const struct last_use *use)
{
    bool is_exact = use->doubt[0] == '\0';
    struct cli_table *versions = key_versions_new(cli_options.is_json);
    struct properties properties = {0};

    describe_key(&properties, show);
    describe_chain(&properties, chain);
    json_auto_t *key = take_values(&properties);

    for (size_t i = 0; i < show->n_versions; i++)
        key_versions_add(versions, show->versions[i], cli_options.is_json);

    if (cli_options.is_json) {
        km_check_allocation(json_object_set(key, "versions", cli_table_get_json(versions)) == 0);
        km_check_allocation(json_object_set(key, "is_last_use_exact", json_boolean(is_exact)) == 0);
        cli_json_print(json_incref(key));
    } else {
        if (last_use_ms(show) == 0)
            km_check_allocation(
                json_object_set_new(key, "last_use", json_string(is_exact ? "never" : "unknown")) ==
                0);

        key_print_properties(properties.names, key);
        putchar('\n');
        cli_table_print(versions);
        if (!is_exact)
            km_print(stdout, "\nThe last use is not exact: %s.\n", use->doubt);
    }

    cli_table_free(versions);
}

enum cli_exit cli_key_show(void)
{
    struct key_selector selector = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&selector),
        {"secrets", KM_OPT_FLAG, &selector.wants_secrets, NULL,
         .help = "select among secrets instead; no value is shown"},
        {0},
    };

    cli_parse(options,
              "The owner, purpose and classification are those of the key's class in the policy. "
              "For a key pair, the command shows the private key.\n"
              "A client needs the token's user PIN. Operators, officers and auditors need none.",
              "tls --token web");

    struct login *login = login_connect();
    const Kmw__KeyInfo *key = key_require_one(login, &selector);
    const Kmw__KeyShowReply *show = key_require_versions(login, key);
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = NULL;

    if (show->key->class_ == CKO_PRIVATE_KEY)
        KM_TRY(certificate_chain_fetch(login, show->key, CERTIFICATE_TO_SHOW, &chain));

    const struct last_use use = last_use_fetch_versions(login, show, 0 /* all */);

    print_key(show, chain, &use);
    return CLI_OK;
}
