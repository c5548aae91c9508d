/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit search --summary: counts who used a key, and what else they touched. A client can
 * make any number of distinct rows, so their number is limited.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/filter.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/hash_table.h"
#include "common/util/try.h"

#include <arpa/inet.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define KEY_ROWS_MAX 20000
#define ROWS_MAX (2 * KEY_ROWS_MAX)
#define ENTRIES_MAX 200000
#define LOOKUPS_MAX 1000
#define OBJECTS_MAX 128 /* of a record */
#define TOKEN_SIZE 64   /* for a label or an id */
#define PROGRAM_SIZE 257

/* A public key cannot do these. */
#define SECRET_USES "use.sign,use.decrypt,key.unwrap,key.derive,key.decapsulate"

static const struct cli_column columns[] = {
    {"IDENTITY", "identity"},   {"PROGRAM", "program"},   {"ADDRESS", "address"},
    {"TOKEN", "token"},         {"KEY", "key"},           {"VERSION", "version"},
    {"OPERATION", "operation"}, {"COUNT", "count"},       {"DENIED", "denied"},
    {"FAILED", "failed"},       {"PROPOSED", "proposed"}, {"EVENTS", "events"},
    {"FIRST", "first"},         {"LAST", "last"},         {"OBJECT", "object"},
    {NULL, "key_id"},           {NULL, "serial"},         {0},
};

/* Padded with zeros, so that rows are compared and sorted as bytes. */
struct [[gnu::packed]] row_key {
    char who[KM_IDENTITY_MAX];
    char program[PROGRAM_SIZE];
    char address[KM_ADDRESS_TEXT_MAX];
    char serial[KM_SERIAL_MAX];
    char token[TOKEN_SIZE];
    char label[KM_AUDIT_FIELD_MAX];
    char id[AUDIT_ID_SIZE];
    uint32_t version; /* big endian; 0: unknown, or several */
    char operation[32];
    bool is_event;
};

struct row {
    struct row_key key;
    char object[AUDIT_ID_SIZE]; /* one that its records name, unlike key.id */
    uint64_t count;
    uint64_t denied;
    uint64_t failed;
    uint64_t proposed;
    uint64_t first_ms;
    uint64_t last_ms;
    UT_hash_handle hh;
};

/* Which objects are one key, as a disjoint-set forest of their ids. Clients choose labels, so an
 * equal label never joins two objects. It only prompts a lookup, because their rotation may not be
 * among the records. */
struct known_keys {
    json_t *parents; /* for an object's id, the id of another object of its key */
    json_t *owners;  /* for a token and a fingerprint, series or label, the first object's id */
    json_t *secret;  /* the set of ids that are known not to be public keys */
    json_t *versions;
    unsigned n_lookups;
};

struct summary {
    const Kmw__AuditFilter *keys; /* the keys that were asked about */
    bool is_about_others;         /* the rows are for everything except these keys */
    struct audit_selection selection;
    struct known_keys *known;
    struct row *rows;
    bool has_overflowed;
};

bool audit_values_add(char **values, size_t *n, const char *value)
{
    for (size_t i = 0; i < *n; i++)
        if (strcmp(values[i], value) == 0)
            return true;

    if (*n == KM_AUDIT_FILTER_VALUES_MAX)
        return false;

    values[*n] = strdup(value);
    km_check_allocation(values[(*n)++] != NULL);
    return true;
}

/* --- the objects of one key: both halves of a pair, copies and versions --- */

/* Replaces the object id `id` with the one that stands for its key, as far as that is known. */
static void resolve_key(const struct known_keys *keys, char *id)
{
    for (const json_t *parent; (parent = json_object_get(keys->parents, id));)
        strcpy(id, json_string_value(parent));
}

static void join(struct known_keys *keys, const char *earlier, const char *later)
{
    char parent[AUDIT_ID_SIZE];
    char child[AUDIT_ID_SIZE];

    resolve_key(keys, strcpy(parent, earlier));
    resolve_key(keys, strcpy(child, later));
    if (strcmp(parent, child) == 0)
        return;

    if (json_object_get(keys->secret, child) && !json_object_get(keys->secret, parent))
        json_object_set_new(keys->parents, parent, json_string(child));
    else
        json_object_set_new(keys->parents, child, json_string(parent));
}

/* Makes `id` stand for its key, unless another object that is no public key does. */
static void prefer_secret(struct known_keys *keys, const char *id)
{
    char root[AUDIT_ID_SIZE];

    resolve_key(keys, strcpy(root, id));
    if (json_object_get(keys->secret, root))
        return;

    json_object_set_new(keys->secret, id, json_true());
    json_object_del(keys->parents, id);
    join(keys, root, id);
}

/* True if `record` shows that its object number `i` is no public key. */
static bool shows_secret(const json_t *record, size_t i)
{
    const json_t *objects = json_object_get(record, "objects");
    const json_t *object = json_array_get(objects, i);
    const json_t *attributes = json_object_get(object, "attributes");

    if (km_audit_field_number(record, "rv") != 0)
        return false;
    if (strcmp(km_json_text(object, "role"), "new") != 0)
        return i == 0 && km_audit_has_operation(record, SECRET_USES);

    /* A new pair is recorded with its public key first. */
    return i + 1 == json_array_size(objects) &&
           km_audit_field_number(attributes, "CKA_CLASS") != CKO_PUBLIC_KEY;
}

/* Returns the first object that had this `value` of a `kind`. That is `id` itself if it is new. */
static const char *claim(struct known_keys *keys, const char *token, const char *kind,
                         const char *value, const char *id)
{
    char name[2 * KM_AUDIT_FIELD_MAX];

    snprintf(name, sizeof(name), "%s %s %s", token, kind, value);
    const char *owner = json_string_value(json_object_get(keys->owners, name));
    if (owner)
        return owner;

    if (value[0] != '\0')
        json_object_set_new_nocheck(keys->owners, name, json_string(id));
    return id;
}

static void look_up_series(struct known_keys *keys, const char *token, const char *id)
{
    char series[AUDIT_ID_SIZE];

    /* Look up each id once: `claim` returns the pointer `id` only the first time. */
    if (keys->n_lookups == LOOKUPS_MAX || claim(keys, token, "lookup", id, id) != id)
        return;

    keys->n_lookups++;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_look_up_key(token, id);
    if (!reply)
        return;

    audit_id_text(reply->key_show->key->series, series);
    join(keys, claim(keys, token, "series", series, id), id);
    audit_versions_learn_shown(keys->versions, reply->key_show);
}

static void learn_object(struct known_keys *keys, const char *token, const json_t *object, char *id)
{
    char text[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(object, "fingerprint", text, sizeof(text));
    const char *same = claim(keys, token, "fingerprint", text, id);
    join(keys, same, id);

    km_audit_field_text(object, "label", text, sizeof(text));
    const char *namesake = claim(keys, token, "label", text, id);
    if (strcmp(namesake, id) != 0 && strcmp(namesake, same) != 0) {
        look_up_series(keys, token, namesake);
        look_up_series(keys, token, id);
    }
}

/* Learns from the objects of `record`, and gives versions and copies their key's label. It may
 * ask the cluster. Objects that it cannot relate remain separate keys. */
static void learn_keys(struct known_keys *keys, json_t *record)
{
    const json_t *objects = json_object_get(record, "objects");
    const json_t *first = json_array_get(objects, 0);
    bool is_one_key = km_audit_has_operation(record, AUDIT_OF_ONE_KEY) &&
                      km_audit_field_number(record, "rv") == 0;
    bool is_mixed = false;
    char token[AUDIT_ID_SIZE] = "";
    char first_id[AUDIT_ID_SIZE];

    if (json_object_size(keys->parents) + json_object_size(keys->owners) +
            json_object_size(keys->secret) >=
        ENTRIES_MAX)
        return;

    km_audit_field_text(record, "token", token, sizeof(token));
    km_audit_field_text(first, "id", first_id, sizeof(first_id));

    for (size_t i = 0; i < json_array_size(objects); i++) {
        json_t *object = json_array_get(objects, i);
        char role[KM_AUDIT_FIELD_MAX];
        char id[AUDIT_ID_SIZE] = "";

        km_audit_field_text(object, "id", id, sizeof(id));
        km_audit_field_text(object, "role", role, sizeof(role));

        /* Copies follow the named keys, and the record does not say of which one they are. */
        const json_t *fingerprint = json_object_get(object, "fingerprint");
        is_mixed |= fingerprint && strcmp(role, "version") != 0 &&
                    !json_equal(fingerprint, json_object_get(first, "fingerprint"));

        bool is_implied = strcmp(role, "version") == 0 || (strcmp(role, "copy") == 0 && !is_mixed);
        if (is_implied || is_one_key)
            join(keys, first_id, id);
        learn_object(keys, token, object, id);
        if (shows_secret(record, i))
            prefer_secret(keys, id);
        if (is_implied) {
            json_object_set(object, "label", json_object_get(first, "label"));
            json_object_set(object, "label_hex", json_object_get(first, "label_hex"));
            json_object_set(object, "label_sha256", json_object_get(first, "label_sha256"));
        }
    }
}

/* --- counting --- */

/* A key that a record is counted for. */
struct subject {
    const json_t *object;       /* the first of its objects; NULL if the record has none */
    char id[AUDIT_ID_SIZE];     /* stands for the key */
    char own_id[AUDIT_ID_SIZE]; /* of `object`, its private half, or the version that it used */
    uint32_t version;           /* 0: unknown, or several */
};

static struct row *row_of(struct summary *summary, const json_t *record,
                          const struct subject *subject)
{
    const json_t *object = subject->object;
    struct row_key key = {.is_event = audit_is_event(record)};
    char who[KM_AUDIT_FIELD_MAX];
    struct row *row = NULL;

    km_audit_field_who(record, who);
    memcpy(key.who, who, strnlen(who, sizeof(key.who) - 1));
    km_audit_field_text(record, "program", key.program, sizeof(key.program));
    km_audit_field_text(record, "address", key.address, sizeof(key.address));
    km_audit_field_text(record, "op", key.operation, sizeof(key.operation));
    audit_name_text(object, "label", key.label);
    if (km_audit_field_text(record, "token_label", key.token, sizeof(key.token))[0] == '\0')
        km_audit_field_text(record, "token", key.token, sizeof(key.token));

    /* Group only by what is shown, so that no two rows look the same. */
    if (cli_options.is_json)
        km_audit_field_text(record, "serial", key.serial, sizeof(key.serial));

    strcpy(key.id, subject->id);
    key.version = htonl(subject->version);

    HASH_FIND(hh, summary->rows, &key, sizeof(key), row);

    /* First drop what a client chooses, so that its many keys do not hide the other clients. */
    if (!row && HASH_COUNT(summary->rows) >= KEY_ROWS_MAX) {
        summary->has_overflowed = true;
        strncpy(key.label, "*", sizeof(key.label));
        strncpy(key.program, "*", sizeof(key.program));
        memset(key.id, 0, sizeof(key.id));
        key.version = 0;
        HASH_FIND(hh, summary->rows, &key, sizeof(key), row);
    }

    if (row || HASH_COUNT(summary->rows) == ROWS_MAX)
        return row;

    row = km_calloc(1, sizeof(*row));
    row->key = key;
    strcpy(row->object, key.id[0] != '\0' ? subject->own_id : "");
    row->first_ms = UINT64_MAX;
    HASH_ADD(hh, summary->rows, key, sizeof(key), row);
    km_check_allocation(KM_HASH_WAS_ADDED(row));
    return row;
}

/* Counts a change's proposal apart from its outcome, because it may have only one of them. */
static void count_subject(struct summary *summary, const json_t *record,
                          const struct subject *subject, const struct audit_record *line)
{
    uint64_t count = MAX(km_audit_field_number(record, "count"), 1) * (1 + line->skipped);
    struct row *row = row_of(summary, record, subject);
    char outcome[KM_AUDIT_FIELD_MAX];

    if (!row)
        return;

    if (strcmp(km_audit_field_text(record, "outcome", outcome, sizeof(outcome)), "proposed") == 0)
        row->proposed += count;
    else
        row->count += count;

    if (km_audit_is_denial(record))
        row->denied += count;
    else if (km_audit_field_number(record, "rv") != 0)
        row->failed += count;

    row->first_ms = MIN(row->first_ms, line->earliest_ms);
    row->last_ms = MAX(row->last_ms, line->link.time_ms);
}

static bool is_wanted(const struct summary *summary, const json_t *record, const json_t *object)
{
    bool is_match =
        km_audit_has_key(object, summary->keys) || km_audit_erases_key(record, summary->keys);

    if (object && summary->selection.version != 0 &&
        !audit_selection_has_version(&summary->selection, record, object))
        return false;
    return summary->keys->n_keys == 0 || is_match != summary->is_about_others;
}

/* Adds each key once, even if a record names both keys of a pair or several versions. */
static void add_subject(const struct known_keys *known, const json_t *record, const json_t *object,
                        struct subject *subjects, size_t *n)
{
    struct subject *subject = &subjects[*n];

    subject->object = object;
    km_audit_field_text(object, "id", subject->id, sizeof(subject->id));
    subject->version = audit_version_of(known->versions, record, object);
    km_audit_field_text(audit_used_object(record, object), "id", subject->own_id,
                        sizeof(subject->own_id));
    resolve_key(known, subject->id);

    struct subject *first = subjects;
    while (strcmp(first->id, subject->id) != 0)
        first++;

    if (first == subject) {
        ++*n;
        return;
    }

    if (first->version != subject->version)
        first->version = 0;
    if (audit_is_public_key(known->versions, first->own_id) ||
        (!json_object_get(known->secret, first->own_id) &&
         json_object_get(known->secret, subject->own_id)))
        strcpy(first->own_id, subject->own_id);
}

static void count_record(struct summary *summary, const struct audit_record *record)
{
    json_auto_t *members = km_audit_fields_parse(record->line, record->len);
    const json_t *objects = json_object_get(members, "objects");
    struct subject subjects[OBJECTS_MAX];
    size_t n = 0;

    /* It has done nothing, but would look like the real request. */
    if (strcmp(km_json_text(members, "outcome"), "dry_run") == 0 && !km_audit_is_denial(members))
        return;

    audit_versions_learn(summary->known->versions, members);
    learn_keys(summary->known, members);

    for (size_t i = 0; i < MAX(json_array_size(objects), 1) && n < OBJECTS_MAX; i++)
        if (is_wanted(summary, members, json_array_get(objects, i)))
            add_subject(summary->known, members, json_array_get(objects, i), subjects, &n);

    for (size_t i = 0; i < n; i++)
        count_subject(summary, members, &subjects[i], record);
}

static void count_records(struct summary *summary, struct audit_cluster *cluster,
                          Kmw__AuditFilter *filter)
{
    KM_WAITING_FOR("the audit logs");
    KM_CLEANUP(audit_merge_fini) struct audit_merge merge = audit_merge_of(cluster, filter);

    for (const struct audit_record *record;
         (record = audit_selection_next(&summary->selection, &merge));)
        count_record(summary, record);
}

static void count_others(struct summary *others, const struct summary *users,
                         struct audit_cluster *cluster)
{
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    char *identities[KM_AUDIT_FILTER_VALUES_MAX];

    filter.identities = identities;
    filter.skips_repeats = true;
    filter.since_ms = users->keys->since_ms;
    filter.until_ms = users->keys->until_ms;

    for (const struct row *row = users->rows; row; row = row->hh.next)
        others->has_overflowed |= !audit_values_add(identities, &filter.n_identities, row->key.who);

    if (filter.n_identities > 0)
        count_records(others, cluster, &filter);

    for (size_t i = 0; i < filter.n_identities; i++)
        free(identities[i]);
}

/* --- printing --- */

static int compare_rows(const struct row *a, const struct row *b)
{
    return memcmp(&a->key, &b->key, sizeof(a->key));
}

static void merge_rows(struct row *sum, const struct row *row)
{
    sum->count += row->count;
    sum->denied += row->denied;
    sum->failed += row->failed;
    sum->proposed += row->proposed;
    sum->first_ms = MIN(sum->first_ms, row->first_ms);
    sum->last_ms = MAX(sum->last_ms, row->last_ms);
}

static void add_row(struct cli_table *table, const struct row *row)
{
    const struct row_key *key = &row->key;
    const char *label = key->label[0] != '\0' || cli_options.is_json ? key->label : row->object;

    cli_table_cell(table, "%s", key->who);
    cli_table_cell(table, "%s", key->program);
    cli_table_cell(table, "%s", key->address);
    cli_table_cell(table, "%s", key->token);
    cli_table_label(table, label, strlen(label));
    audit_add_number(table, ntohl(key->version));
    cli_table_cell(table, "%s", key->operation);
    cli_table_number(table, key->is_event ? 0 : (json_int_t)row->count);
    cli_table_number(table, (json_int_t)row->denied);
    cli_table_number(table, (json_int_t)row->failed);
    cli_table_number(table, key->is_event ? 0 : (json_int_t)row->proposed);

    /* An event has the record of a proposal, that of an outcome, or both. */
    cli_table_number(table, key->is_event ? (json_int_t)MAX(row->count, row->proposed) : 0);
    cli_table_time(table, row->first_ms);
    cli_table_time(table, row->last_ms);
    cli_table_cell(table, "%s", row->object);
    cli_table_cell(table, "%s", key->id);
    cli_table_cell(table, "%s", key->serial);
}

/* Frees the rows. The caller frees the table. */
static struct cli_table *take_table(struct summary *summary)
{
    struct cli_table *table = cli_table_new("", columns, cli_options.is_json);

    cli_table_set_optional(
        table, "FIRST,EVENTS,PROPOSED,OBJECT,FAILED,LAST,ADDRESS,PROGRAM,TOKEN,VERSION");

    /* A later record may have shown that two rows are about one key. */
    for (struct row *row = summary->rows; row; row = row->hh.next)
        resolve_key(summary->known, row->key.id);
    HASH_SORT(summary->rows, compare_rows);

    /* HASH_CLEAR frees only the index. The rows stay linked in their sorted order. */
    struct row *row = summary->rows;
    HASH_CLEAR(hh, summary->rows);

    while (row) {
        struct row *next = row->hh.next;

        if (next && compare_rows(row, next) == 0)
            merge_rows(next, row);
        else
            add_row(table, row);
        free(row);
        row = next;
    }

    return table;
}

json_t *audit_summarize(struct audit_cluster *cluster, Kmw__AuditFilter *filter,
                        const struct audit_selection *selection, bool shows_others,
                        bool *ret_has_matches)
{
    struct known_keys known = {.parents = json_object(),
                               .owners = json_object(),
                               .secret = json_object(),
                               .versions = selection->versions};
    struct summary matches = {.keys = filter, .selection = *selection, .known = &known};
    struct summary others = {.keys = filter, .is_about_others = true, .known = &known};

    count_records(&matches, cluster, filter);
    if (shows_others)
        count_others(&others, &matches, cluster);

    if (matches.has_overflowed || others.has_overflowed) {
        audit_cluster_add_gap(cluster,
                              "the summary has too many rows and is incomplete; narrow the search");
        cluster->is_incomplete = true;
    }

    *ret_has_matches = matches.rows != NULL;
    bool has_others = others.rows != NULL;
    struct cli_table *first = take_table(&matches);
    struct cli_table *second = take_table(&others);
    json_t *result = json_pack("{s:O*, s:O*}", "matches", cli_table_get_json(first), "others",
                               cli_table_get_json(second));

    if (!cli_options.is_json && *ret_has_matches)
        cli_table_print(first);

    if (!cli_options.is_json && has_others) {
        puts("\nWhat else these identities did in the same period:\n");
        cli_table_print(second);
    }

    cli_table_free(first);
    cli_table_free(second);
    json_decref(known.parents);
    json_decref(known.owners);
    json_decref(known.secret);
    return result;
}
