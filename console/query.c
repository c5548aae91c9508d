/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that run only when the user opens a page or searches. They run on the thread of the
 * HTTP request: at most one that reads the audit log, and one other.
 */
#include "console/console.h"

#include "common/audit/fields.h"
#include "common/program/times.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/sanitize.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define GROUPS_MAX 2000 /* that are counted at a time */
#define GROUPS_SHOWN 100
#define ROWS_MAX 5000 /* of a list in a document */
#define LIMIT_S 30
#define VALUE_MAX 4300 /* room for 128 object ids */
#define WORDS_MAX 5
#define OPTIONS_MAX (CONSOLE_ARGUMENTS_MAX - WORDS_MAX)

/* clang-format off */
#define AUDIT_FILTERS \
    {"identity=", "role=", "operation=", "key=", "version=", "objects=", "token=", "request=", \
     "since=", "until=", "denied", "would-deny", "changes"}
/* clang-format on */

enum result_type { DOCUMENT, AUDIT_DOCUMENT, AUDIT_RECORDS };

/* A request can set only these options, each by the parameter of the same name. Those that end
 * with '=' take its value. No command here may change anything or print a secret's value. */
static const struct console_query {
    const char *name;
    enum result_type type;
    const char *words[WORDS_MAX];
    const char *options[OPTIONS_MAX];
    const char *operand; /* the name of its parameter, or NULL */
} queries[] = {
    {"audit", AUDIT_RECORDS, {"audit", "search", "--json", "--skip-repeats"}, AUDIT_FILTERS, NULL},
    {"tail", AUDIT_RECORDS, {"audit", "tail", "--json", "--lines=10000"}, {NULL}, NULL},
    {"summary",
     AUDIT_DOCUMENT,
     {"audit", "search", "--json", "--summary", "--no-others"},
     AUDIT_FILTERS,
     NULL},
    {"key", DOCUMENT, {"key", "show", "--json"}, {"token=", "object=", "id=", "secrets"}, NULL},
    {"named", DOCUMENT, {"key", "list", "--json"}, {"label="}, NULL},
    {"certificate",
     DOCUMENT,
     {"certificate", "list", "--json"},
     {"token=", "object=", "id="},
     NULL},
    {"chain", DOCUMENT, {"certificate", "show", "--json"}, {"token=", "object="}, NULL},
    {"identity", DOCUMENT, {"identity", "list", "--json"}, {NULL}, "name"},
    {"access", DOCUMENT, {"policy", "explain", "--json"}, {NULL}, "name"},
    {"policy", DOCUMENT, {"policy", "show", "--json"}, {"version=", "report-only"}, NULL},
    {"approval", DOCUMENT, {"approval", "show", "--json"}, {NULL}, "id"},
};

bool console_audit_is_forbidden(const struct console *console, struct console_outcome *ret)
{
    if (console->identity.role != KM_ROLE_OPERATOR)
        return false;

    *ret = (struct console_outcome){.code = CLI_REFUSED};
    km_error_set(&ret->error, "only auditors and officers can read the audit log" KM_REMEDY
                              "start the console with one of their certificates");
    return true;
}

/* --- groups of repeated audit records --- */

struct matches {
    json_t *groups; /* from common_part() to {record, count, first_ms}; the newest is last */
    size_t n;       /* records, including those of displaced groups */
    bool has_overflowed;
};

/* Returns what repetitions of `record` have in common, as text that the caller frees. Each change
 * has a number of its own, so changes are never grouped. */
static char *common_part(json_t *record)
{
    static const char *const varying[] = {"seq",     "prev",    "hash", "server",
                                          "time_ms", "request", "count"};
    json_auto_t *copy = json_copy(record);
    char op[KM_AUDIT_FIELD_MAX];

    for (size_t i = 0; i < KM_COUNT(varying); i++)
        json_object_del(copy, varying[i]);

    /* Ignore which range was read, or the console's own searches would fill the list. */
    if (strcmp(km_audit_field_text(record, "op", op, sizeof(op)), "audit.read") == 0)
        json_object_del(copy, "args");

    char *text = json_dumps(copy, JSON_COMPACT);
    km_check_allocation(text != NULL);
    return text;
}

/* A console_line_fn. */
static bool add_match(void *arg, const char *line, size_t len)
{
    struct matches *matches = arg;
    json_t *record = km_audit_fields_parse(line, len);

    if (!record)
        record = json_pack("{s:s}", "op", "unreadable record");

    uint64_t n = 1 + km_audit_field_number(record, "skipped");
    uint64_t count = n * MAX(km_audit_field_number(record, "count"), 1);
    uint64_t first_ms = km_audit_field_number(record, n > 1 ? "skipped_since_ms" : "time_ms");

    /* The command has added these to the record. */
    json_object_del(record, "skipped");
    json_object_del(record, "skipped_since_ms");

    char *key = common_part(record);
    const json_t *old = json_object_get(matches->groups, key);

    if (old) {
        count += km_audit_field_number(old, "count");
        first_ms = MIN(first_ms, km_audit_field_number(old, "first_ms"));
        json_object_del(matches->groups, key);
    } else if (json_object_size(matches->groups) == GROUPS_MAX) {
        json_object_del(matches->groups, json_object_iter_key(json_object_iter(matches->groups)));
        matches->has_overflowed = true;
    }

    json_t *group = json_pack("{s:o, s:f, s:f}", "record", record, "count", (double)count,
                              "first_ms", (double)first_ms);
    km_check_allocation(json_object_set_new(matches->groups, key, group) == 0);
    matches->n += n;
    free(key);
    return true;
}

static json_t *fetch_groups(const struct console *console, const char *const *arguments,
                            struct console_outcome *ret_outcome)
{
    struct matches matches = {.groups = json_object()};
    json_t *newest = json_array();
    const char *key;
    json_t *group;

    *ret_outcome = console_run(console, arguments, LIMIT_S, add_match, &matches);
    json_object_foreach(matches.groups, key, group)
    {
        km_check_allocation(json_array_insert(newest, 0, group) == 0);
        json_array_remove(newest, GROUPS_SHOWN);
    }

    bool has_more = json_object_size(matches.groups) > GROUPS_SHOWN;
    json_decref(matches.groups);
    return json_pack("{s:I, s:o, s:b, s:b}", "matches", (json_int_t)matches.n, "groups", newest,
                     "has_more", has_more, "has_overflowed", matches.has_overflowed);
}

/* --- queries --- */

/* The command's error would name an option, which the form does not have. */
static bool check_time(const char *field, const char *value, struct km_error *error)
{
    struct km_error cause = {0};
    uint64_t time_ms;

    if (km_time_parse(value, km_utc_ms(), &time_ms, &cause) == KM_OK)
        return true;

    km_error_set(error, "%s: %s", field, KM_ERROR_TEXT(&cause));
    km_error_sanitize(error);
    return false;
}

static json_t *run(const struct console *console, const struct console_query *query,
                   struct MHD_Connection *request)
{
    const char *arguments[CONSOLE_ARGUMENTS_MAX + 1] = {NULL};
    char options[OPTIONS_MAX][VALUE_MAX + 32];
    struct console_outcome outcome = {CLI_USAGE, {.cause = "a term is too long or invalid"}};
    size_t n = 0;

    for (; n < WORDS_MAX && query->words[n]; n++)
        arguments[n] = query->words[n];

    /* As a part of the option's own argument, a value cannot be taken for another option. */
    for (size_t i = 0; i < OPTIONS_MAX && query->options[i]; i++) {
        const char *option = query->options[i];
        char name[32];

        snprintf(name, sizeof(name), "%.*s", (int)strcspn(option, "="), option);
        const char *value = console_parameter(request, name);
        if (!value)
            continue;

        bool is_time = strcmp(name, "since") == 0 || strcmp(name, "until") == 0;
        if (strlen(value) > VALUE_MAX || (is_time && !check_time(name, value, &outcome.error)))
            return console_result(&outcome, NULL);

        snprintf(options[i], sizeof(options[i]), "--%s%s", option,
                 strchr(option, '=') ? value : "");
        arguments[n++] = options[i];
    }

    if (query->operand) {
        arguments[n] = console_parameter(request, query->operand);
        if (!arguments[n] || arguments[n][0] == '-')
            return console_result(&outcome, NULL);
    }

    json_t *data;
    if (query->type == AUDIT_RECORDS) {
        data = fetch_groups(console, arguments, &outcome);
    } else {
        data = console_fetch_document(console, arguments, LIMIT_S, &outcome);
        console_limit_rows(data, ROWS_MAX);
    }
    return console_result(&outcome, data);
}

const struct console_query *console_query_find(const char *name)
{
    for (size_t i = 0; i < KM_COUNT(queries); i++)
        if (strcmp(queries[i].name, name) == 0)
            return &queries[i];
    return NULL;
}

json_t *console_query_run(const struct console *console, const struct console_query *query,
                          struct MHD_Connection *request)
{
    static pthread_mutex_t locks[] = {PTHREAD_MUTEX_INITIALIZER, PTHREAD_MUTEX_INITIALIZER};
    const bool reads_audit = query->type != DOCUMENT;
    struct console_outcome outcome;

    if (reads_audit && console_audit_is_forbidden(console, &outcome))
        return console_result(&outcome, NULL);
    if (pthread_mutex_trylock(&locks[reads_audit]) != 0)
        return NULL;

    json_t *result = run(console, query, request);
    pthread_mutex_unlock(&locks[reads_audit]);
    return result;
}
