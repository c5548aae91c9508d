/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns the recorded calls of a drill into statistics, a verdict, and an HTML report with a
 * timeline. Main thread.
 */
#include "cli/drill.h"

#include "common/util/log.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#define DOCTYPE "<!doctype html>"
#define BIN_MS 100
#define BINS_MAX 40000

static const char *const kind_names[DRILL_KINDS] = {"key use", "changes"};

static double ms(uint64_t from_ns, uint64_t to_ns)
{
    return to_ns > from_ns ? (double)(to_ns - from_ns) / 1e6 : 0;
}

static int by_value(const void *a, const void *b)
{
    uint64_t x = *(const uint64_t *)a;
    uint64_t y = *(const uint64_t *)b;

    return (x > y) - (x < y);
}

static void measure_kind(const struct drill_load *load, enum drill_kind kind,
                         struct drill_result *result)
{
    size_t n = 0;
    size_t max = 1;

    for (unsigned i = 0; drill_load_log(load, i); i++)
        max += drill_load_log(load, i)->n;

    /* The end times and durations of the successful calls. */
    uint64_t *good = calloc(max, sizeof(*good));
    uint64_t *took = calloc(max, sizeof(*took));
    cli_check_allocation(good && took);

    for (unsigned i = 0; drill_load_log(load, i); i++) {
        const struct load_log *log = drill_load_log(load, i);

        for (size_t j = 0; j < log->n; j++) {
            const struct load_call *call = &log->calls[j];
            if (call->kind != kind)
                continue;

            double long_ms = ms(call->start_ns, call->end_ns);
            result->kinds[kind].calls++;
            if (long_ms > result->kinds[kind].longest_ms)
                result->kinds[kind].longest_ms = long_ms;
            if (call->rv == CKR_OK) {
                took[n] = call->end_ns - call->start_ns;
                good[n++] = call->end_ns;
                continue;
            }

            result->kinds[kind].errors++;
            if (result->first_error == CKR_OK)
                result->first_error = call->rv;
        }
    }

    qsort(good, n, sizeof(*good), by_value);
    qsort(took, n, sizeof(*took), by_value);

    uint64_t last = result->start_ns;
    for (size_t i = 0; i <= n; i++) {
        uint64_t at = i < n ? good[i] : result->end_ns;
        if (ms(last, at) > result->kinds[kind].gap_ms)
            result->kinds[kind].gap_ms = ms(last, at);
        last = at;
    }

    result->kinds[kind].p50_ms = n ? (double)took[n / 2] / 1e6 : 0;
    free(good);
    free(took);
}

/* Checks both limits, because calls that fail at once are short even during a long outage. */
static bool is_in_time(const struct drill_result *r, enum drill_kind kind, unsigned max_ms)
{
    return r->kinds[kind].longest_ms <= max_ms && r->kinds[kind].gap_ms <= max_ms;
}

void drill_measure(const struct drill_load *load, struct drill_result *result)
{
    for (int kind = 0; kind < DRILL_KINDS; kind++)
        measure_kind(load, (enum drill_kind)kind, result);
    result->lost = drill_load_lost(load);
    result->is_met = result->lost == 0 &&
                     result->kinds[DRILL_USE].errors + result->kinds[DRILL_CHANGE].errors <=
                         result->objectives.errors &&
                     is_in_time(result, DRILL_USE, result->objectives.use_ms) &&
                     is_in_time(result, DRILL_CHANGE, result->objectives.change_ms);
}

/* Returns the objective for failed calls as static text. */
static const char *errors_allowed(const struct drill_result *r)
{
    static char text[16];

    snprintf(text, sizeof(text), "%u", r->objectives.errors);
    return r->objectives.errors == DRILL_ERRORS_ANY ? "any" : text;
}

/* Only CKR_DEVICE_ERROR, which means that no server replied, is common enough to be named. */
static void print_first_error(FILE *out, const struct drill_result *r)
{
    if (r->first_error == CKR_DEVICE_ERROR)
        fputs("First error: CKR_DEVICE_ERROR.", out);
    else if (r->first_error != CKR_OK)
        fprintf(out, "First error: CKR 0x%lx.", r->first_error);
}

static const char *plural(const struct drill_result *r)
{
    return strchr(r->targets, ',') ? "s" : "";
}

static json_t *rounded_json(double value, double steps_per_unit)
{
    return json_real((double)(json_int_t)(value * steps_per_unit + 0.5) / steps_per_unit);
}

static json_t *stats_json(const struct drill_stats *stats)
{
    /* clang-format off */
    return json_pack("{s:I, s:I, s:I, s:I, s:o}",
                     "calls", (json_int_t)stats->calls,
                     "errors", (json_int_t)stats->errors,
                     "rto_ms", (json_int_t)(stats->gap_ms + 0.5),
                     "longest_ms", (json_int_t)(stats->longest_ms + 0.5),
                     "p50_ms", rounded_json(stats->p50_ms, 100));
    /* clang-format on */
}

static void print_json(const struct drill_result *r)
{
    const struct drill_objectives *goal = &r->objectives;
    json_t *errors = goal->errors == DRILL_ERRORS_ANY ? json_null() : json_integer(goal->errors);
    char when[32];

    strftime(when, sizeof(when), "%FT%TZ", gmtime(&r->time));

    /* clang-format off */
    cli_json_print(json_pack("{s:s, s:s, s:s, s:s, s:o, s:o, s:o, s:I, s:{s:o, s:I, s:I}, s:b}",
                             "drill", r->drill,
                             "cluster", r->cluster,
                             "time", when,
                             "targets", r->targets,
                             "fault_s", rounded_json(ms(r->fault_ns, r->undo_ns) / 1000, 10),
                             "use", stats_json(&r->kinds[DRILL_USE]),
                             "change", stats_json(&r->kinds[DRILL_CHANGE]),
                             "rpo_changes", (json_int_t)r->lost,
                             "objectives",
                                 "errors", errors,
                                 "use_ms", (json_int_t)goal->use_ms,
                                 "change_ms", (json_int_t)goal->change_ms,
                             "met", r->is_met));
    /* clang-format on */
}

void drill_print(const struct drill_result *r, bool is_json)
{
    if (is_json) {
        print_json(r);
        return;
    }

    printf("%s, server%s %s, for %.1f s\n\n%-9s %9s %7s %9s %11s %9s\n", r->drill, plural(r),
           r->targets, ms(r->fault_ns, r->undo_ns) / 1000, "", "calls", "errors", "RTO ms",
           "longest ms", "p50 ms");
    for (int i = 0; i < DRILL_KINDS; i++)
        printf("%-9s %9lu %7lu %9.0f %11.0f %9.2f\n", kind_names[i], r->kinds[i].calls,
               r->kinds[i].errors, r->kinds[i].gap_ms, r->kinds[i].longest_ms, r->kinds[i].p50_ms);
    printf("\nRTO: the longest time without a success. RPO: %lu acknowledged changes lost.\n",
           r->lost);
    print_first_error(stdout, r);
    printf("%sObjectives (errors %s, key use %u ms, changes %u ms, nothing lost): %s\n",
           r->first_error != CKR_OK ? "\n" : "", errors_allowed(r), r->objectives.use_ms,
           r->objectives.change_ms, r->is_met ? "met" : "NOT MET");
}

/* --- the HTML report --- */

enum { LEFT = 60, WIDTH = 900, HEIGHT = 130, GAP = 46 };

struct bin {
    unsigned good;
    unsigned bad;
    double longest_ms;
};

/* Sorts the calls into `n` bins by their end time. Returns the size of the largest bin. */
static size_t fill_bins(const struct drill_load *load, const struct drill_result *r,
                        enum drill_kind kind, struct bin *bins, size_t n)
{
    unsigned most = 1;

    for (unsigned i = 0; drill_load_log(load, i); i++) {
        const struct load_log *log = drill_load_log(load, i);
        for (size_t j = 0; j < log->n; j++) {
            const struct load_call *call = &log->calls[j];
            size_t at = (size_t)(ms(r->start_ns, call->end_ns) / BIN_MS);
            if (call->kind != kind || at >= n)
                continue;

            if (call->rv == CKR_OK)
                bins[at].good++;
            else
                bins[at].bad++;
            double long_ms = ms(call->start_ns, call->end_ns);
            if (long_ms > bins[at].longest_ms)
                bins[at].longest_ms = long_ms;
            if (bins[at].good + bins[at].bad > most)
                most = bins[at].good + bins[at].bad;
        }
    }

    return most;
}

/* Draws one bar chart of calls per second, with failed calls stacked on top in red. */
static void plot(FILE *out, const struct drill_load *load, const struct drill_result *r,
                 enum drill_kind kind, int top)
{
    double total_ms = ms(r->start_ns, r->end_ns);
    size_t n = (size_t)(total_ms / BIN_MS) + 1;

    n = n > BINS_MAX ? BINS_MAX : n;
    struct bin *bins = calloc(n, sizeof(*bins));
    cli_check_allocation(bins != NULL);
    double most = (double)fill_bins(load, r, kind, bins, n);
    double wide = (double)WIDTH / (double)n;

    fprintf(out,
            "<text x='%d' y='%d' class='h'>%s per second%s</text>"
            "<text x='%d' y='%d' text-anchor='end'>%.0f</text>"
            "<text x='%d' y='%d' text-anchor='end'>0</text>\n",
            LEFT, top - 8, kind == DRILL_USE ? "Signatures" : "Changes",
            r->kinds[kind].errors ? "<tspan class='b'>, failed ones in red</tspan>" : "", LEFT - 6,
            top + 10, most * 1000 / BIN_MS, LEFT - 6, top + HEIGHT);
    for (size_t i = 0; i < n; i++) {
        double good = bins[i].good / most * HEIGHT;
        double bad = bins[i].bad / most * HEIGHT;
        double x = LEFT + (double)i * wide;
        if (bins[i].good)
            fprintf(out,
                    "<rect x='%.1f' y='%.1f' width='%.2f' height='%.1f' class='g'>"
                    "<title>%.1f s: %u succeeded, longest %.0f ms</title></rect>\n",
                    x, top + HEIGHT - good, wide, good, (double)i * BIN_MS / 1000, bins[i].good,
                    bins[i].longest_ms);
        if (bins[i].bad)
            fprintf(out,
                    "<rect x='%.1f' y='%.1f' width='%.2f' height='%.1f' class='b'>"
                    "<title>%.1f s: %u failed</title></rect>\n",
                    x, top + HEIGHT - good - bad, wide, bad, (double)i * BIN_MS / 1000,
                    bins[i].bad);
    }

    fprintf(out, "<path d='M%d %dH%d' class='a'/>\n", LEFT, top + HEIGHT, LEFT + WIDTH);
    free(bins);
}

static void draw_marker(FILE *out, const struct drill_result *r, uint64_t at_ns, const char *what,
                        int bottom, bool is_left)
{
    double x = LEFT + ms(r->start_ns, at_ns) / ms(r->start_ns, r->end_ns) * WIDTH;

    fprintf(out,
            "<path d='M%.1f 14V%d' class='m'/><text x='%.1f' y='12' text-anchor='%s' class='m'>%s, "
            "%.1f s</text>\n",
            x, bottom, x, is_left ? "end" : "start", what, ms(r->start_ns, at_ns) / 1000);
}

static const char style[] =
    ":root{color-scheme:light dark}"
    "body{font:15px/1.5 system-ui,sans-serif;max-width:62em;margin:2em auto;padding:0 1em}"
    "h1{font-size:1.4em;margin-bottom:.2em}"
    "table{display:block;overflow-x:auto;border-collapse:collapse;margin:1.2em 0}"
    "td,th{white-space:nowrap;padding:.25em 1.2em .25em 0;text-align:right}"
    "td:first-child,th:first-child{text-align:left}"
    "th{font-weight:600;border-bottom:1px solid #8886}"
    ".ok{color:#18794e}"
    ".no{color:#c62828}"
    "svg{width:100%;height:auto}"
    "svg text{font-size:12px;fill:currentColor}"
    "text.h{font-weight:600}"
    ".g{fill:#4c86c6}"
    ".b{fill:#d32f2f}"
    ".a{stroke:currentColor;opacity:.5}"
    "path.m{stroke:#d9822b;stroke-dasharray:4 3}"
    "text.m{fill:#d9822b}"
    "@media(prefers-color-scheme:dark){.ok{color:#5bd69a}.no{color:#ff8a80}}";

static void put_escaped(FILE *out, const char *text)
{
    for (; *text != '\0'; text++) {
        if (strchr("&<>\"'", *text))
            fprintf(out, "&#%d;", *text);
        else
            fputc(*text, out);
    }
}

bool drill_may_write_page(const char *path)
{
    char start[sizeof(DOCTYPE)] = "";
    struct stat st;

    if (stat(path, &st) != 0 || !S_ISREG(st.st_mode) || st.st_size == 0)
        return true;

    FILE *in = fopen(path, "r");
    bool is_page = in && fgets(start, sizeof(start), in) && strcmp(start, DOCTYPE) == 0;
    if (in)
        fclose(in);

    if (!is_page)
        km_log(KM_LOG_ERROR, "%s exists and is not an earlier report; give --html another name",
               path);
    return is_page;
}

enum cli_exit drill_write_page(const struct drill_load *load, const struct drill_result *r,
                               const char *path)
{
    FILE *out = fopen(path, "w");
    char when[32];
    int top = 44;
    int bottom = top + 2 * HEIGHT + GAP;

    if (!out) {
        km_log(KM_LOG_ERROR, "cannot write %s: %s", path, strerror(errno));
        return CLI_FAILED;
    }

    fprintf(out,
            DOCTYPE
            "<html lang='en'><meta charset='utf-8'><meta name='viewport' "
            "content='width=device-width'><title>keymoot drill: %s</title><style>%s</style>\n",
            r->drill, style);
    strftime(when, sizeof(when), "%F %H:%M UTC", gmtime(&r->time));
    fprintf(out, "<h1>Drill %s, server%s ", r->drill, plural(r));
    put_escaped(out, r->targets);
    fputs("</h1><p>Cluster ", out);
    put_escaped(out, r->cluster);
    fprintf(out, ", %s. The fault lasted %.1f s. Objectives: <b class='%s'>%s</b></p>\n", when,
            ms(r->fault_ns, r->undo_ns) / 1000, r->is_met ? "ok" : "no",
            r->is_met ? "met" : "not met");
    fprintf(out, "<svg viewBox='0 0 %d %d' role='img' aria-label='calls per second over time'>\n",
            LEFT + WIDTH + 10, bottom + 24);
    plot(out, load, r, DRILL_USE, top);
    plot(out, load, r, DRILL_CHANGE, top + HEIGHT + GAP);
    draw_marker(out, r, r->fault_ns, "fault", bottom, true /* is_left */);
    draw_marker(out, r, r->undo_ns, "ended", bottom, false /* is_left */);

    double total_s = ms(r->start_ns, r->end_ns) / 1000;
    int step = total_s > 12 ? (int)(total_s / 12) + 1 : 1;
    for (int s = 0; s <= total_s; s += step)
        fprintf(out, "<text x='%.1f' y='%d' text-anchor='middle'>%d s</text>\n",
                LEFT + s / total_s * WIDTH, bottom + 18, s);

    fputs("</svg><table><tr><th><th>calls<th>failed<th>RTO<th>longest call<th>median<th>allowed\n",
          out);
    for (int i = 0; i < DRILL_KINDS; i++)
        fprintf(out, "<tr><td>%s<td>%lu<td>%lu<td>%.0f ms<td>%.0f ms<td>%.2f ms<td>%u ms\n",
                kind_names[i], r->kinds[i].calls, r->kinds[i].errors, r->kinds[i].gap_ms,
                r->kinds[i].longest_ms, r->kinds[i].p50_ms,
                i == DRILL_USE ? r->objectives.use_ms : r->objectives.change_ms);
    fprintf(out,
            "</table><p>RTO: the longest time without a success. "
            "RPO: %lu acknowledged changes lost. Failed calls allowed: %s. ",
            r->lost, errors_allowed(r));
    print_first_error(out, r);
    fputs("</p></html>\n", out);
    if (fclose(out) == 0)
        return CLI_OK;

    km_log(KM_LOG_ERROR, "cannot write %s: %s", path, strerror(errno));
    return CLI_FAILED;
}
