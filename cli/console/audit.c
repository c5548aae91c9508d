/* SPDX-License-Identifier: Apache-2.0
 *
 * The console's audit search. It runs only when the user asks, one at a time, on the thread of the
 * HTTP request.
 */
#include "cli/console/console.h"

#include "common/audit/fields.h"
#include "common/util/array.h"

#include <stdlib.h>
#include <string.h>

#define RECORDS_MAX 100
#define LIMIT_S 30
#define OPTION_SIZE (KM_AUDIT_FIELD_MAX + 32)

#define TEXT_OF(number) #number
#define LINES_OPTION(number) "--lines=" TEXT_OF(number)

/* The parameters of a request, and the only options of `keymoot audit search` that it can set. */
static const struct {
    const char *name;
    bool is_flag;
} filters[] = {
    {"identity", false}, {"key", false},   {"token", false}, {"request", false},
    {"since", false},    {"until", false}, {"denied", true}, {"would-deny", true},
};
#define N_FILTERS KM_COUNT(filters)

/* A ring of the newest lines. */
struct matches {
    char *lines[RECORDS_MAX];
    size_t n; /* including those that were displaced */
};

static pthread_mutex_t search_lock = PTHREAD_MUTEX_INITIALIZER;

bool console_audit_is_forbidden(const struct console *console, struct console_outcome *ret)
{
    if (console->identity.role != KM_ROLE_OPERATOR)
        return false;

    *ret = (struct console_outcome){.code = CLI_REFUSED};
    km_error_set(&ret->error, "only auditors and officers can read the audit log; start the "
                              "console with one of their certificates");
    return true;
}

/* A console_line_fn. */
static bool add_match(void *arg, const char *line, size_t len)
{
    struct matches *matches = arg;
    char **slot = &matches->lines[matches->n++ % RECORDS_MAX];

    free(*slot);
    *slot = strndup(line, len);
    cli_check_allocation(*slot != NULL);
    return true;
}

/* Frees the lines. */
static json_t *take_records(struct matches *matches)
{
    json_t *records = json_array();

    for (size_t i = 0; i < matches->n && i < RECORDS_MAX; i++) {
        char *line = matches->lines[(matches->n - 1 - i) % RECORDS_MAX];

        json_array_append_new(records, km_audit_fields_parse(line, strlen(line)));
        free(line);
    }

    return json_pack("{s:I, s:o}", "matches", (json_int_t)matches->n, "records", records);
}

static struct console_outcome search(const struct console *console, struct MHD_Connection *request,
                                     struct matches *matches)
{
    /* NOLINTNEXTLINE(bugprone-suspicious-missing-comma): LINES_OPTION joins two literals */
    static const char *const tail[] = {"audit", "tail", "--json", LINES_OPTION(RECORDS_MAX), NULL};
    const char *arguments[CONSOLE_ARGUMENTS_MAX + 1] = {"audit", "search", "--json"};
    const char **added = &arguments[3];
    char options[N_FILTERS][OPTION_SIZE];
    size_t n = 0;

    /* As a part of the option's own argument, a value cannot be taken for another option. */
    for (size_t i = 0; i < N_FILTERS; i++) {
        const char *value = console_parameter(request, filters[i].name);

        if (!value)
            continue;
        if (strlen(value) >= KM_AUDIT_FIELD_MAX)
            return (struct console_outcome){CLI_USAGE, {.reason = "a search term is too long"}};

        if (filters[i].is_flag)
            snprintf(options[i], OPTION_SIZE, "--%s", filters[i].name);
        else
            snprintf(options[i], OPTION_SIZE, "--%s=%s", filters[i].name, value);
        added[n++] = options[i];
    }

    return console_run(console, n > 0 ? arguments : tail, LIMIT_S, add_match, matches);
}

json_t *console_audit_search(const struct console *console, struct MHD_Connection *request)
{
    struct console_outcome outcome;
    struct matches matches = {0};

    if (console_audit_is_forbidden(console, &outcome))
        return console_result(&outcome, NULL);
    if (pthread_mutex_trylock(&search_lock) != 0)
        return NULL;

    outcome = search(console, request, &matches);
    pthread_mutex_unlock(&search_lock);
    return console_result(&outcome, take_records(&matches));
}
