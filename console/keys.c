/* SPDX-License-Identifier: Apache-2.0
 *
 * The result of one scan of the keys. All keys are counted, and those that fit into BYTES_MAX are
 * kept for searching and paging. A list does not change after console_keys_finish.
 * Secrets, certificates and identities are listed like keys.
 */
#include "config.h"

#include "console/console.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>
#include <unicase.h>

#define BYTES_MAX ((size_t)64 * 1024 * 1024) /* about 200,000 keys */
#define VALUES_MAX 100                       /* that are counted separately in one field */
#define PAGE_ROWS 50
#define SHORT_ID_LEN 8 /* the fewest digits that find an id by its beginning */
#define MAY_PROCESS ", may process"
#define DAY_MS (24 * 3600 * 1000ULL)

/* Keys are counted and filtered by the fields before N_COUNTED. */
enum field {
    FIELD_TOKEN,
    FIELD_POLICY_CLASS,
    FIELD_STATE,
    FIELD_ALGORITHM,
    FIELD_ROTATION,
    FIELD_RETIRES,
    FIELD_EXPIRY,
    N_COUNTED,
    FIELD_LABEL = N_COUNTED,
    FIELD_REASON,
    FIELD_OBJECT,
    FIELD_VERSION,
    FIELD_NEXT_ROTATION,
    FIELD_ERASE_AT,
    FIELD_LAST_USE,
    FIELD_SUBJECT,
    FIELD_EXPIRES,
    FIELD_STATUS,
    FIELD_SERIES,
    FIELD_FULL_STATE,
    FIELD_POSITION,
    FIELD_ALIAS,
    FIELD_NAMES,
    FIELD_ID,
    FIELD_FINGERPRINT,
    FIELD_KEY,
    FIELD_SERIAL,
    FIELD_SHA256,
    N_FIELDS,
};

static const char *const field_names[N_FIELDS] = {
    [FIELD_TOKEN] = "token",
    [FIELD_POLICY_CLASS] = "policy_class",
    [FIELD_STATE] = "state",
    [FIELD_ALGORITHM] = "algorithm",
    [FIELD_ROTATION] = "rotation",
    [FIELD_LABEL] = "label",
    [FIELD_OBJECT] = "object",
    [FIELD_VERSION] = "version",
    [FIELD_ERASE_AT] = "erase_at",
    [FIELD_NEXT_ROTATION] = "next_rotation",
    [FIELD_REASON] = "reason",
    [FIELD_LAST_USE] = "last_use",
    [FIELD_SUBJECT] = "subject",
    [FIELD_EXPIRES] = "expires",
    [FIELD_STATUS] = "status",
    [FIELD_SERIES] = "series",
    [FIELD_RETIRES] = "retires",
    [FIELD_EXPIRY] = "expiry",
    [FIELD_FULL_STATE] = "full_state",
    [FIELD_POSITION] = "position",
    [FIELD_ALIAS] = "alias",
    [FIELD_NAMES] = "names",
    [FIELD_ID] = "id",
    [FIELD_FINGERPRINT] = "fingerprint",
    [FIELD_KEY] = "key",
    [FIELD_SERIAL] = "serial",
    [FIELD_SHA256] = "sha256",
};

/* A search finds any part of a name, and the start of an id. */
static const enum field name_fields[] = {FIELD_LABEL, FIELD_ALIAS, FIELD_SUBJECT, FIELD_NAMES};
static const enum field id_fields[] = {FIELD_ID,  FIELD_OBJECT, FIELD_FINGERPRINT, FIELD_SERIES,
                                       FIELD_KEY, FIELD_SERIAL, FIELD_SHA256};

/* The values of FIELD_ROTATION and FIELD_EXPIRY: due within so many days. */
static const struct {
    const char *name;
    unsigned days;
} periods[] = {{"due", 0}, {"week", 7}, {"month", 30}};
#define N_PERIODS KM_COUNT(periods)

struct key_row {
    uint32_t offsets[N_FIELDS]; /* into `text` */
    char text[];
};

struct console_keys {
    struct key_row **rows;
    size_t n_rows;
    size_t capacity;
    size_t bytes;

    size_t total;
    json_t *counts[N_COUNTED]; /* from each value to its number of keys */
    char period_ends[N_PERIODS][KM_TIME_SIZE];
};

/* Returns an empty string if the row lacks the field. */
static const char *text_of(const struct key_row *row, enum field field)
{
    return &row->text[row->offsets[field]];
}

struct console_keys *console_keys_new(void)
{
    struct console_keys *keys = km_calloc(1, sizeof(*keys));

    for (enum field field = 0; field < N_COUNTED; field++)
        km_check_allocation((keys->counts[field] = json_object()) != NULL);
    for (size_t i = 0; i < N_PERIODS; i++)
        km_format_time(km_utc_ms() + periods[i].days * DAY_MS, keys->period_ends[i]);

    return keys;
}

void console_keys_free(struct console_keys *keys)
{
    if (!keys)
        return;

    for (enum field field = 0; field < N_COUNTED; field++)
        json_decref(keys->counts[field]);
    for (size_t i = 0; i < keys->n_rows; i++)
        free(keys->rows[i]);
    free(keys->rows);
    free(keys);
}

/* --- adding --- */

/* Times in RFC 3339 form compare as text. */
static const char *period_of(const struct console_keys *keys, const char *time)
{
    if (time[0] == '\0')
        return "";

    for (size_t i = 0; i < N_PERIODS; i++)
        if (strcmp(time, keys->period_ends[i]) <= 0)
            return periods[i].name;
    return "later";
}

static void count(json_t *counts, const char *value)
{
    json_t *number = json_object_get(counts, value);

    if (number)
        json_integer_set(number, json_integer_value(number) + 1);
    else if (json_object_size(counts) < VALUES_MAX)
        json_object_set_new(counts, value, json_integer(1));
}

static void keep(struct console_keys *keys, const char *const fields[N_FIELDS])
{
    size_t size = sizeof(struct key_row);

    for (enum field field = 0; field < N_FIELDS; field++)
        size += strlen(fields[field]) + 1;
    if (size > BYTES_MAX - keys->bytes)
        return;

    if (keys->n_rows == keys->capacity) {
        keys->capacity = 2 * keys->capacity + PAGE_ROWS;
        keys->rows = reallocarray(keys->rows, keys->capacity, sizeof(*keys->rows));
    }

    struct key_row *row = malloc(size);
    km_check_allocation(row && keys->rows);

    char *at = row->text;
    for (enum field field = 0; field < N_FIELDS; field++) {
        row->offsets[field] = (uint32_t)(at - row->text);
        at = stpcpy(at, fields[field]) + 1;
    }

    keys->rows[keys->n_rows++] = row;
    keys->bytes += size;
}

static void add_key(struct console_keys *keys, const json_t *key)
{
    const char *fields[N_FIELDS];
    char version[24];
    char state[48];

    for (enum field field = 0; field < N_FIELDS; field++)
        fields[field] = km_json_text(key, field_names[field]);

    /* Details follow a comma. Only one of them changes what the key can do. */
    fields[FIELD_FULL_STATE] = fields[FIELD_STATE];
    snprintf(state, sizeof(state), "%.*s%s", (int)strcspn(fields[FIELD_STATE], ","),
             fields[FIELD_STATE], strstr(fields[FIELD_STATE], MAY_PROCESS) ? MAY_PROCESS : "");
    snprintf(version, sizeof(version), "%" JSON_INTEGER_FORMAT,
             json_integer_value(json_object_get(key, "version")));
    fields[FIELD_STATE] = state;
    fields[FIELD_VERSION] = version;
    fields[FIELD_ROTATION] = period_of(keys, fields[FIELD_NEXT_ROTATION]);
    if (strcmp(state, "revoked") != 0)
        fields[FIELD_EXPIRY] = period_of(keys, fields[FIELD_EXPIRES]);

    keys->total++;
    for (enum field field = 0; field < N_COUNTED; field++)
        count(keys->counts[field], fields[field]);
    keep(keys, fields);
}

bool console_keys_add(void *keys, const char *line, size_t len)
{
    json_auto_t *key = json_loadb(line, len, 0, NULL);
    if (!key)
        return false;

    /* A pair counts once. */
    if (strcmp(km_json_text(key, "class"), "public") != 0)
        add_key(keys, key);
    return true;
}

void console_keys_add_identity(struct console_keys *keys, json_t *identity)
{
    json_object_set(identity, "label", json_object_get(identity, "identity"));
    add_key(keys, identity);
}

/* --- sorting --- */

/* Returns when the row is due to rotate or is going to expire, or an empty string. */
static const char *deadline_of(const struct key_row *row)
{
    const char *expiry = text_of(row, FIELD_EXPIRY);
    bool will_expire = expiry[0] != '\0' && strcmp(expiry, periods[0].name) != 0;

    return text_of(row, will_expire ? FIELD_EXPIRES : FIELD_NEXT_ROTATION);
}

/* An empty value comes last in both directions. */
static int compare_values(const char *a, const char *b, int (*compare)(const char *, const char *),
                          bool is_descending)
{
    if (a[0] == '\0' || b[0] == '\0')
        return (a[0] == '\0') - (b[0] == '\0');
    return is_descending ? compare(b, a) : compare(a, b);
}

/* The default order: what rotates or expires next comes first. */
static int compare_rows(const void *first, const void *second)
{
    static const enum field sort_fields[] = {FIELD_TOKEN, FIELD_LABEL, FIELD_EXPIRES, FIELD_OBJECT,
                                             FIELD_KEY};
    const struct key_row *a = *(const struct key_row *const *)first;
    const struct key_row *b = *(const struct key_row *const *)second;
    int order = compare_values(deadline_of(a), deadline_of(b), strcmp, false /* is_descending */);

    for (size_t i = 0; order == 0 && i < KM_COUNT(sort_fields); i++)
        order = strcmp(text_of(a, sort_fields[i]), text_of(b, sort_fields[i]));
    return order;
}

struct key_order {
    enum field field;
    bool is_descending;
};

static int compare_by_field(const void *first, const void *second, void *arg)
{
    const struct key_order *by = arg;
    const struct key_row *a = *(const struct key_row *const *)first;
    const struct key_row *b = *(const struct key_row *const *)second;
    int order =
        compare_values(text_of(a, by->field), text_of(b, by->field),
                       by->field == FIELD_VERSION ? strverscmp : strcasecmp, by->is_descending);

    return order != 0 ? order : compare_rows(first, second);
}

/* Keeps the order unless `sort`, which may be NULL, names a field. */
static void sort_rows(const struct key_row **rows, size_t n, const char *sort)
{
    for (enum field field = 0; sort && field < N_FIELDS; field++) {
        struct key_order by = {field, .is_descending = sort[0] == '-'};

        if (strcmp(&sort[by.is_descending], field_names[field]) == 0)
            qsort_r(rows, n, sizeof(*rows), compare_by_field, &by);
    }
}

json_t *console_keys_finish(struct console_keys *keys)
{
    json_t *counts = json_object();

    if (keys->n_rows > 0)
        qsort(keys->rows, keys->n_rows, sizeof(*keys->rows), compare_rows);

    for (enum field field = 0; field < N_COUNTED; field++)
        km_check_allocation(json_object_set(counts, field_names[field], keys->counts[field]) == 0);

    json_t *summary = json_pack("{s:I, s:I, s:o}", "total", (json_int_t)keys->total, "kept",
                                (json_int_t)keys->n_rows, "counts", counts);
    km_check_allocation(summary != NULL);
    return summary;
}

/* --- paging --- */

struct key_filter {
    const char *values[N_COUNTED]; /* NULL: any. An empty value selects keys without the field. */
    const char *search;            /* the result of fold(), or NULL */
};

/* Returns `text` without differences of case and composition. The caller frees it. */
static char *fold(const char *text)
{
    size_t size = 0;
    uint8_t *folded = u8_casefold((const uint8_t *)text, strlen(text) + 1, NULL /* language */,
                                  UNINORM_NFKC, NULL /* buffer */, &size);

    km_check_allocation(folded != NULL);
    return (char *)folded;
}

static bool has_name(const struct key_row *row, const char *search)
{
    for (size_t i = 0; i < KM_COUNT(name_fields); i++) {
        const char *name = text_of(row, name_fields[i]);
        KM_CLEANUP(km_freep) char *folded = name[0] != '\0' ? fold(name) : NULL;

        if (folded && strstr(folded, search))
            return true;
    }

    return false;
}

static bool has_id(const struct key_row *row, const char *search)
{
    size_t len = strlen(search);

    if (len < SHORT_ID_LEN)
        len++; /* the id must end there too */

    for (size_t i = 0; i < KM_COUNT(id_fields); i++)
        if (strncasecmp(text_of(row, id_fields[i]), search, len) == 0)
            return true;
    return false;
}

static bool matches(const struct key_row *row, const struct key_filter *filter)
{
    for (enum field field = 0; field < N_COUNTED; field++)
        if (filter->values[field] && strcmp(text_of(row, field), filter->values[field]) != 0)
            return false;

    return !filter->search || has_id(row, filter->search) || has_name(row, filter->search);
}

static json_t *row_json(const struct key_row *row)
{
    json_t *object = json_object();

    for (enum field field = 0; field < N_FIELDS; field++)
        json_object_set_new(object, field_names[field], json_string(text_of(row, field)));
    return object;
}

json_t *console_keys_page(const struct console_keys *keys, struct MHD_Connection *request)
{
    const char *search = console_parameter(request, "search");
    KM_CLEANUP(km_freep) char *folded = search ? fold(search) : NULL;
    KM_CLEANUP(km_freep) const struct key_row **found = km_calloc(keys->n_rows + 1, sizeof(*found));
    struct key_filter filter = {.search = folded};
    const char *offset_text = console_parameter(request, "offset");
    size_t offset = offset_text ? strtoul(offset_text, NULL, 10) : 0;
    json_t *rows = json_array();
    size_t n = 0;

    for (enum field field = 0; field < N_COUNTED; field++)
        filter.values[field] =
            MHD_lookup_connection_value(request, MHD_GET_ARGUMENT_KIND, field_names[field]);

    for (size_t i = 0; i < keys->n_rows; i++)
        if (matches(keys->rows[i], &filter))
            found[n++] = keys->rows[i];

    sort_rows(found, n, console_parameter(request, "sort"));
    for (size_t i = offset; i < n && i - offset < PAGE_ROWS; i++)
        km_check_allocation(json_array_append_new(rows, row_json(found[i])) == 0);

    json_t *page = json_pack("{s:I, s:i, s:o}", "matches", (json_int_t)n, "page_rows", PAGE_ROWS,
                             "rows", rows);
    km_check_allocation(page != NULL);
    return page;
}
