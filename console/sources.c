/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands whose results the page shows. A command runs on a thread of its own, never twice at
 * a time and, apart from the samples for the charts, only while a page polls. Requests get the last
 * result, so neither the number of pages nor their polling adds load to the cluster.
 */
#include "console/console.h"

#include "common/util/array.h"
#include "common/util/clock.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define DOCUMENT_MAX ((size_t)16 * 1024 * 1024)
#define ROWS_MAX 200 /* of a list in a document */
#define SAMPLES_MAX (300 / CONSOLE_SAMPLE_S)

/* A refusal is recorded in the audit log, and frequent ones can raise an alert. */
#define REFUSED_INTERVAL_S 600
#define REFRESH_INTERVAL_S 2 /* the least, for a refresh that the user asks for */
#define SHOWN_INTERVAL_S 5   /* for a source that a page shows */
#define SCAN_PAUSE_FACTOR 10 /* after a scan, pause for this many times its duration */

enum {
    SCAN = 1,       /* its work grows with the number of keys or records */
    KEYS = 2,       /* it prints a line for each key */
    AUDIT = 4,      /* it reads the audit log */
    IDENTITIES = 8, /* it prints a document with all identities */
    IF_SHOWN = 16,  /* the verdict does not need it, so it runs only while a page shows it */
};

/* Indexes of `rows`. The others run only while STATUS succeeds. METRICS is sampled for charts. */
enum { STATUS, METRICS, POLICY, VIOLATIONS };

static const struct source_row {
    const char *name;
    const char *arguments[CONSOLE_ARGUMENTS_MAX + 1];
    unsigned interval_s; /* from the end of one run to the next */
    unsigned retry_s;    /* likewise, after a failure */
    unsigned limit_s;
    unsigned flags;
} rows[] = {
    [STATUS] = {"status", {"cluster", "status", "--json"}, 3, 3, 120, 0},
    [METRICS] = {"metrics",
                 {"cluster", "metrics", "--json", "keymoot_time_seconds", "keymoot_requests_total",
                  "keymoot_request_duration_seconds"},
                 3,
                 3,
                 120,
                 0},
    [POLICY] = {"policy", {"policy", "history", "--json"}, 30, 3, 60, 0},
    [VIOLATIONS] = {"violations",
                    {"key", "list", "--noncompliant", "--json-lines"},
                    300,
                    10,
                    900,
                    SCAN | KEYS},
    {"alerts", {"alerts", "list", "--json"}, 10, 3, 60, 0},
    {"approvals", {"approval", "list", "--json"}, 10, 3, 60, 0},
    {"tokens", {"token", "list", "--json"}, 30, 3, 60, 0},
    {"keys", {"key", "list", "--json-lines"}, 300, 10, 900, SCAN | KEYS},
    {"verification", {"audit", "verify", "--json"}, 3600, 60, 900, SCAN | AUDIT},
    {"secrets", {"secret", "list", "--json-lines"}, 300, 10, 900, SCAN | KEYS | IF_SHOWN},
    {"certificates", {"certificate", "list", "--json-lines"}, 300, 10, 900, SCAN | KEYS | IF_SHOWN},
    {"identities", {"identity", "list", "--json"}, 60, 10, 900, SCAN | IDENTITIES | IF_SHOWN},
    {"expiring", {"certificate", "list", "--expiring", "--json"}, 300, 10, 900, SCAN | IF_SHOWN},
};
#define N_SOURCES KM_COUNT(rows)

/* Times are those of km_boot_ms, so that results also age while the machine is suspended. */
struct source {
    const struct source_row *row;
    struct console *console;
    bool is_running;

    json_t *result; /* NULL: there is none yet */
    struct console_keys *keys;
    enum cli_exit code;
    int64_t started_ms; /* of the run that gave the result */
    int64_t finished_ms;
    int64_t due_ms;
    int64_t shown_due_ms; /* likewise, while a page shows it */
};

struct console_sources {
    pthread_mutex_t lock; /* protects all members */
    pthread_cond_t has_finished;
    struct source list[N_SOURCES];
    size_t n_serving;          /* servers, according to the last status */
    int64_t recovered_ms;      /* when that number last rose */
    json_t *policies;          /* the last history of the policy that could be read */
    int64_t policy_changed_ms; /* when that was last found to differ */
    json_t *samples;           /* as text, which takes a tenth of the memory */
};

/* --- running a command --- */

/* A console_line_fn. */
static bool append_line(void *stream, const char *line, size_t len)
{
    return (size_t)ftell(stream) + len < DOCUMENT_MAX && fwrite(line, 1, len, stream) == len;
}

void console_limit_rows(json_t *document, size_t rows_max)
{
    json_t *omitted = json_object();
    const char *name;
    json_t *list;

    json_object_foreach(document, name, list)
    {
        size_t n = json_array_size(list);

        if (n > rows_max)
            json_object_set_new(omitted, name, json_integer((json_int_t)(n - rows_max)));
        while (n > rows_max)
            json_array_remove(list, --n);
    }

    json_object_set_new(document, "omitted", omitted);
}

json_t *console_fetch_document(const struct console *console, const char *const *arguments,
                               unsigned limit_s, struct console_outcome *ret_outcome)
{
    char *text = NULL;
    size_t len = 0;
    FILE *stream = open_memstream(&text, &len);

    km_check_allocation(stream != NULL);
    *ret_outcome = console_run(console, arguments, limit_s, append_line, stream);
    km_check_allocation(fclose(stream) == 0);

    json_t *document = json_loadb(text, len, 0, NULL);
    free(text);

    /* The outcome describes a failure already. */
    if (json_object_del(document, "error") == 0 && json_object_size(document) == 0) {
        json_decref(document);
        document = NULL;
    }

    if (!document && ret_outcome->code == CLI_OK)
        *ret_outcome = (struct console_outcome){CLI_FAILED, {.cause = "the result is malformed"}};
    return document;
}

static int64_t pause_ms(const struct source_row *row, enum cli_exit code, int64_t duration_ms,
                        bool is_shown)
{
    int64_t pause_s = row->retry_s;

    /* Reading the audit log adds records to it. */
    if (row->flags & AUDIT)
        is_shown = false;

    if (code == CLI_OK || code == CLI_NONCOMPLIANT)
        pause_s = is_shown ? MIN(row->interval_s, SHOWN_INTERVAL_S) : row->interval_s;
    else if (cli_is_refusal(code))
        pause_s = REFUSED_INTERVAL_S;

    return MAX(pause_s * 1000, row->flags & SCAN ? SCAN_PAUSE_FACTOR * duration_ms : 0);
}

/* `status` is the result of `cluster status`, or NULL. The caller holds the lock. */
static void detect_recovery(struct console_sources *sources, const json_t *status)
{
    const json_t *servers = json_object_get(status, "servers");
    size_t n_serving = 0;

    for (size_t i = 0; i < json_array_size(servers); i++)
        n_serving += json_is_true(json_object_get(json_array_get(servers, i), "serving"));

    if (n_serving > sources->n_serving)
        sources->recovered_ms = km_boot_ms();
    sources->n_serving = n_serving;
}

/* `history` is the result of `policy history`, or NULL. The caller holds the lock. */
static void detect_new_policy(struct console_sources *sources, const json_t *history)
{
    json_t *policies = json_object_get(history, "policies");

    if (!policies)
        return;
    if (sources->policies && !json_equal(policies, sources->policies))
        sources->policy_changed_ms = km_boot_ms();

    json_decref(sources->policies);
    sources->policies = json_incref(policies);
}

static void *run_source(void *arg)
{
    struct source *source = arg;
    const struct source_row *row = source->row;
    struct console_sources *sources = source->console->sources;
    struct console_outcome outcome;
    struct console_keys *keys = NULL;
    json_t *data = NULL;
    int64_t started_ms = km_boot_ms();
    int64_t awake_ms = km_now_ms(); /* this clock stops while the machine is suspended */

    if (row->flags & KEYS) {
        keys = console_keys_new();
        outcome =
            console_run(source->console, row->arguments, row->limit_s, console_keys_add, keys);
        data = console_keys_finish(keys);
    } else if (row->flags & IDENTITIES) {
        json_t *all =
            console_fetch_document(source->console, row->arguments, row->limit_s, &outcome);
        const json_t *list = json_object_get(all, "identities");

        keys = console_keys_new();
        for (size_t i = 0; i < json_array_size(list); i++)
            console_keys_add_identity(keys, json_array_get(list, i));
        data = console_keys_finish(keys);
        json_decref(all);
    } else if (!(row->flags & AUDIT) || !console_audit_is_forbidden(source->console, &outcome)) {
        data = console_fetch_document(source->console, row->arguments, row->limit_s, &outcome);
        console_limit_rows(data, ROWS_MAX);
    }

    int64_t duration_ms = km_now_ms() - awake_ms;

    pthread_mutex_lock(&sources->lock);
    json_decref(source->result);
    console_keys_free(source->keys);

    if (source == &sources->list[STATUS])
        detect_recovery(sources, data);
    if (source == &sources->list[POLICY])
        detect_new_policy(sources, data);

    source->result = console_result(&outcome, data);
    source->keys = keys;
    source->code = outcome.code;
    source->started_ms = started_ms;
    source->finished_ms = km_boot_ms();
    source->due_ms = source->finished_ms + pause_ms(row, outcome.code, duration_ms, false);
    source->shown_due_ms = source->finished_ms + pause_ms(row, outcome.code, duration_ms, true);
    source->is_running = false;

    pthread_cond_broadcast(&sources->has_finished);
    pthread_mutex_unlock(&sources->lock);
    return NULL;
}

/* --- requests; the caller of a static function holds the lock --- */

/* Returns true if the result is for an earlier policy, or lacks a server that may have recovered.
 */
static bool is_outdated(const struct source *source)
{
    const struct console_sources *sources = source->console->sources;

    if (source == &sources->list[VIOLATIONS] && source->started_ms < sources->policy_changed_ms)
        return true;

    return source != &sources->list[STATUS] && source->code == CLI_UNREACHABLE &&
           source->started_ms < sources->recovered_ms;
}

/* `list` is as for console_sources_poll. */
static bool is_named(const char *list, const char *name)
{
    while (list) {
        size_t len = strcspn(list, ",");

        if (strcmp(list, "all") == 0 || (len == strlen(name) && memcmp(list, name, len) == 0))
            return true;
        list = list[len] == ',' ? list + len + 1 : NULL;
    }

    return false;
}

static void start_if_due(struct source *source)
{
    const struct source *status = &source->console->sources->list[STATUS];
    pthread_t thread;

    if (source->is_running || (km_boot_ms() < source->due_ms && !is_outdated(source)))
        return;
    if (source != status && (!status->result || status->code != CLI_OK))
        return;

    /* After a failure, the result grows old, and the page says so. */
    source->is_running = pthread_create(&thread, NULL, run_source, source) == 0;
    if (source->is_running)
        pthread_detach(thread);
}

static json_t *describe(const struct source *source)
{
    bool has_result = source->result && !is_outdated(source);
    json_t *object = has_result ? json_copy(source->result)
                                : json_pack("{s:s, s:n}", "state", "pending", "data");
    int64_t now_ms = km_boot_ms();

    /* The first rows of a scan are as old as its start. */
    int64_t read_ms = source->row->flags & SCAN ? source->started_ms : source->finished_ms;

    /* clang-format off */
    km_check_allocation(json_object_update_new(object, json_pack("{s:I, s:I, s:I, s:b}",
        "finished_ms", (json_int_t)source->finished_ms,
        "age_ms", (json_int_t)(now_ms - read_ms),
        "overdue_ms", (json_int_t)MAX(now_ms - source->due_ms, 0),
        "running", source->is_running)) == 0);
    /* clang-format on */
    return object;
}

json_t *console_sources_poll(struct console *console, const char *refresh, const char *shown)
{
    struct console_sources *sources = console->sources;
    json_t *all = json_object();

    pthread_mutex_lock(&sources->lock);
    for (size_t i = 0; i < N_SOURCES; i++) {
        struct source *source = &sources->list[i];
        bool is_shown = is_named(shown, rows[i].name);

        if (is_shown && km_boot_ms() >= source->shown_due_ms)
            source->due_ms = MIN(source->due_ms, km_boot_ms());
        if (is_named(refresh, rows[i].name) && !source->is_running)
            source->due_ms = MIN(source->due_ms, source->finished_ms + REFRESH_INTERVAL_S * 1000);

        if (is_shown || !(rows[i].flags & IF_SHOWN))
            start_if_due(source);
        km_check_allocation(json_object_set_new(all, rows[i].name, describe(source)) == 0);
    }

    pthread_mutex_unlock(&sources->lock);
    return all;
}

void console_sources_sample(struct console *console)
{
    struct console_sources *sources = console->sources;
    struct source *metrics = &sources->list[METRICS];

    pthread_mutex_lock(&sources->lock);
    char *text = json_dumps(json_object_get(metrics->result, "data"), JSON_COMPACT);
    if (text)
        json_array_append_new(
            sources->samples,
            json_pack("{s:I, s:s}", "finished_ms", (json_int_t)metrics->finished_ms, "text", text));
    if (json_array_size(sources->samples) > SAMPLES_MAX)
        json_array_remove(sources->samples, 0);

    start_if_due(&sources->list[STATUS]);
    start_if_due(metrics);
    pthread_mutex_unlock(&sources->lock);
    free(text);
}

json_t *console_sources_history(struct console *console)
{
    pthread_mutex_lock(&console->sources->lock);
    json_t *samples = json_copy(console->sources->samples);
    pthread_mutex_unlock(&console->sources->lock);

    return json_pack("{s:I, s:o}", "now_ms", (json_int_t)km_boot_ms(), "samples", samples);
}

json_t *console_sources_page(struct console *console, const char *name,
                             struct MHD_Connection *request)
{
    struct console_sources *sources = console->sources;
    json_t *page = NULL;

    pthread_mutex_lock(&sources->lock);
    for (size_t i = 0; i < N_SOURCES; i++)
        if (strcmp(rows[i].name, name) == 0 && sources->list[i].keys)
            page = console_keys_page(sources->list[i].keys, request);

    pthread_mutex_unlock(&sources->lock);
    return page;
}

void console_sources_open(struct console *console)
{
    struct console_sources *sources = km_calloc(1, sizeof(*sources));

    *sources = (struct console_sources){.lock = PTHREAD_MUTEX_INITIALIZER,
                                        .has_finished = PTHREAD_COND_INITIALIZER,
                                        .samples = json_array()};

    for (size_t i = 0; i < N_SOURCES; i++)
        sources->list[i] = (struct source){.row = &rows[i], .console = console};
    console->sources = sources;
}

void console_sources_close(struct console *console)
{
    struct console_sources *sources = console->sources;

    pthread_mutex_lock(&sources->lock);
    for (size_t i = 0; i < N_SOURCES; i++) {
        while (sources->list[i].is_running)
            pthread_cond_wait(&sources->has_finished, &sources->lock);

        json_decref(sources->list[i].result);
        console_keys_free(sources->list[i].keys);
    }

    pthread_mutex_unlock(&sources->lock);
    json_decref(sources->policies);
    json_decref(sources->samples);
    free(sources);
}
