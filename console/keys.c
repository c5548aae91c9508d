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

#include <stdlib.h>
#include <string.h>

#define BYTES_MAX ((size_t)64 * 1024 * 1024) /* about 250,000 keys */
#define VALUES_MAX 100                       /* that are counted separately in one field */
#define PAGE_ROWS 50
#define DAY_MS (24 * 3600 * 1000ULL)

/* Keys are counted and filtered by the fields before N_COUNTED. */
enum field {
    FIELD_TOKEN,
    FIELD_POLICY_CLASS,
    FIELD_STATE,
    FIELD_ALGORITHM,
    FIELD_ROTATION,
    FIELD_RETIRES,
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
    N_FIELDS,
};

static const char *const field_names[N_FIELDS] = {
    [FIELD_TOKEN] = "token",       [FIELD_POLICY_CLASS] = "policy_class",
    [FIELD_STATE] = "state",       [FIELD_ALGORITHM] = "algorithm",
    [FIELD_ROTATION] = "rotation", [FIELD_LABEL] = "label",
    [FIELD_OBJECT] = "object",     [FIELD_VERSION] = "version",
    [FIELD_ERASE_AT] = "erase_at", [FIELD_NEXT_ROTATION] = "next_rotation",
    [FIELD_REASON] = "reason",     [FIELD_LAST_USE] = "last_use",
    [FIELD_SUBJECT] = "subject",   [FIELD_EXPIRES] = "expires",
    [FIELD_STATUS] = "status",     [FIELD_SERIES] = "series",
    [FIELD_RETIRES] = "retires",
};

/* The values of FIELD_ROTATION: due within so many days. */
static const struct {
    const char *name;
    unsigned days;
} periods[] = {{"due", 0}, {"week", 7}, {"month", 30}};
#define N_PERIODS KM_COUNT(periods)

struct key_row {
    const char *fields[N_FIELDS]; /* point into `text`; empty if absent */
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
static const char *period_of(const struct console_keys *keys, const char *next_rotation)
{
    if (next_rotation[0] == '\0')
        return "";

    for (size_t i = 0; i < N_PERIODS; i++)
        if (strcmp(next_rotation, keys->period_ends[i]) <= 0)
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
        row->fields[field] = at;
        at = stpcpy(at, fields[field]) + 1;
    }

    keys->rows[keys->n_rows++] = row;
    keys->bytes += size;
}

static void add_key(struct console_keys *keys, const json_t *key)
{
    const char *fields[N_FIELDS];
    char version[24];
    char state[32];

    for (enum field field = 0; field < N_FIELDS; field++)
        fields[field] = km_json_text(key, field_names[field]);

    /* Details follow a comma: "deactivated, may process". */
    snprintf(state, sizeof(state), "%.*s", (int)strcspn(fields[FIELD_STATE], ","),
             fields[FIELD_STATE]);
    snprintf(version, sizeof(version), "%" JSON_INTEGER_FORMAT,
             json_integer_value(json_object_get(key, "version")));
    fields[FIELD_STATE] = state;
    fields[FIELD_VERSION] = version;
    fields[FIELD_ROTATION] = period_of(keys, fields[FIELD_NEXT_ROTATION]);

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

/* The keys that rotate next come first. */
static int compare_rows(const void *first, const void *second)
{
    static const enum field sort_fields[] = {FIELD_NEXT_ROTATION, FIELD_TOKEN, FIELD_LABEL,
                                             FIELD_EXPIRES, FIELD_OBJECT};
    const struct key_row *a = *(struct key_row *const *)first;
    const struct key_row *b = *(struct key_row *const *)second;
    int order =
        (a->fields[FIELD_NEXT_ROTATION][0] == '\0') - (b->fields[FIELD_NEXT_ROTATION][0] == '\0');

    for (size_t i = 0; order == 0 && i < KM_COUNT(sort_fields); i++)
        order = strcmp(a->fields[sort_fields[i]], b->fields[sort_fields[i]]);
    return order;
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
    const char *search;            /* a part of the label or subject, or an id; may be NULL */
};

static bool matches(const struct key_row *row, const struct key_filter *filter)
{
    for (enum field field = 0; field < N_COUNTED; field++)
        if (filter->values[field] && strcmp(row->fields[field], filter->values[field]) != 0)
            return false;

    return !filter->search || strcasestr(row->fields[FIELD_LABEL], filter->search) ||
           strcasestr(row->fields[FIELD_SUBJECT], filter->search) ||
           strcmp(row->fields[FIELD_SERIES], filter->search) == 0 ||
           strcasecmp(row->fields[FIELD_OBJECT], filter->search) == 0;
}

static json_t *row_json(const struct key_row *row)
{
    json_t *object = json_object();

    for (enum field field = 0; field < N_FIELDS; field++)
        json_object_set_new(object, field_names[field], json_string(row->fields[field]));
    return object;
}

json_t *console_keys_page(const struct console_keys *keys, struct MHD_Connection *request)
{
    struct key_filter filter = {.search = console_parameter(request, "search")};
    const char *offset_text = console_parameter(request, "offset");
    size_t offset = offset_text ? strtoul(offset_text, NULL, 10) : 0;
    json_t *rows = json_array();
    size_t n = 0;

    for (enum field field = 0; field < N_COUNTED; field++)
        filter.values[field] =
            MHD_lookup_connection_value(request, MHD_GET_ARGUMENT_KIND, field_names[field]);

    for (size_t i = 0; i < keys->n_rows; i++) {
        if (!matches(keys->rows[i], &filter))
            continue;

        if (n >= offset && n - offset < PAGE_ROWS)
            km_check_allocation(json_array_append_new(rows, row_json(keys->rows[i])) == 0);
        n++;
    }

    json_t *page = json_pack("{s:I, s:i, s:o}", "matches", (json_int_t)n, "page_rows", PAGE_ROWS,
                             "rows", rows);
    km_check_allocation(page != NULL);
    return page;
}
