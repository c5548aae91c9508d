/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes the report on one or all drills as an HTML page. It has no scripts and refers to no other
 * file, so that it can be mailed and archived. Main thread.
 */
#include "config.h"

#include "cli/drill/report.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <libgen.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

/* Tells a report from other web pages. */
#define PAGE_START                                          \
    "<!doctype html><html lang='en'><meta charset='utf-8'>" \
    "<meta name='viewport' content='width=device-width'><title>keymoot drill "

/* The layout of a chart, in pixels. Rows of labels lie between its top and the bars. */
enum { LEFT = 70, WIDTH = 860, RIGHT = 20, HEIGHT = 140, BOTTOM = 44, ROW = 18 };
enum { GAP_ROW = 1, ELECTION_ROW = 3, ELECTION_ROWS_MAX = 4 };

/* The console's style sheet, and its classes for the outcomes. */
static const char style[] = {
#embed "../../console/page/style.css" suffix(, 0)
};
static const char *const tones[] = {
    [DRILL_PASSED] = "good", [DRILL_FAILED] = "critical", [DRILL_SKIPPED] = "neutral"};

/* Writes `markup` as it is, followed by the escaped `text`. */
static void put(FILE *out, const char *markup, const char *text)
{
    fputs(markup, out);
    for (; *text != '\0'; text++) {
        if (strchr("&<>\"'", *text))
            fprintf(out, "&#%d;", *text);
        else
            fputc(*text, out);
    }
}

/* --- charts --- */

struct chart {
    FILE *out;
    const struct drill_result *result;
    enum drill_kind kind;
    const struct drill_stats *stats;
    int top;         /* of the bars */
    double rate_max; /* calls per second at `top` */
};

static double x_of(const struct chart *chart, uint64_t at_ns)
{
    const struct drill_result *result = chart->result;

    return LEFT +
           WIDTH * drill_ms(result->start_ns, at_ns) / drill_ms(result->start_ns, result->end_ns);
}

static double height_of(const struct chart *chart, double rate)
{
    return HEIGHT * rate / chart->rate_max;
}

static double rate_of(const struct drill_stats *stats, unsigned calls)
{
    return calls * 1000.0 / stats->bar_ms;
}

/* Returns the smallest of 1, 2, 5, 10, 20 and so on that divides `range` into at most `n` steps. */
static int step_for(double range, int n)
{
    static const int factors[] = {1, 2, 5};

    for (int power = 1;; power *= 10)
        for (size_t i = 0; i < KM_COUNT(factors); i++)
            if ((double)factors[i] * power * n >= range)
                return factors[i] * power;
}

/* Also sets the chart's scale. */
static void draw_rate_axis(struct chart *chart)
{
    const struct drill_stats *stats = chart->stats;
    double highest = 1;

    for (size_t i = 0; i < stats->n_bars; i++)
        highest = MAX(highest, rate_of(stats, stats->bars[i].succeeded + stats->bars[i].failed));

    const int step = step_for(highest, 5);
    while (chart->rate_max < highest)
        chart->rate_max += step;

    for (int rate = 0; rate <= chart->rate_max; rate += step) {
        double y = chart->top + HEIGHT - height_of(chart, rate);

        fprintf(chart->out,
                "<path d='M%d %.1fh%d' class='grid'/>"
                "<text x='%d' y='%.1f' text-anchor='end'>%d</text>\n",
                LEFT, y, WIDTH, LEFT - 6, y + 4, rate);
    }

    fprintf(chart->out,
            "<text transform='translate(16 %d) rotate(-90)' text-anchor='middle'>"
            "calls per second</text>\n",
            chart->top + HEIGHT / 2);
}

static void draw_time_axis(const struct chart *chart)
{
    const struct drill_result *result = chart->result;
    const double first_s = drill_ms(result->fault_ns, result->start_ns) / 1000;
    const double last_s = drill_ms(result->fault_ns, result->end_ns) / 1000;
    const int step = step_for(last_s - first_s, 16);
    const int y = chart->top + HEIGHT;

    for (int s = (int)(first_s / step) * step; s <= last_s; s += step) {
        double x = LEFT + WIDTH * (s - first_s) / (last_s - first_s);

        fprintf(chart->out,
                "<path d='M%.1f %dv5' class='grid'/>"
                "<text x='%.1f' y='%d' text-anchor='middle'>%d</text>\n",
                x, y, x, y + ROW, s);
    }

    fprintf(chart->out,
            "<text x='%d' y='%d' text-anchor='middle'>seconds since the fault began</text>\n",
            LEFT + WIDTH / 2, y + 2 * ROW);
}

/* Draws `calls` in interval `i`, on top of `calls_below`. */
static void draw_bar(const struct chart *chart, size_t i, const char *class, unsigned calls,
                     unsigned calls_below)
{
    const struct drill_stats *stats = chart->stats;
    const uint64_t bar_ns = stats->bar_ms * UINT64_C(1000000);
    const uint64_t at_ns = stats->bars_start_ns + i * bar_ns;
    const double x = x_of(chart, at_ns);

    if (calls == 0)
        return;

    fprintf(chart->out,
            "<rect x='%.1f' y='%.1f' width='%.1f' height='%.1f' class='%s'>"
            "<title>%.1f s: %g per second %s</title></rect>\n",
            x, chart->top + HEIGHT - height_of(chart, rate_of(stats, calls + calls_below)),
            x_of(chart, at_ns + bar_ns) - x - 1, height_of(chart, rate_of(stats, calls)), class,
            drill_ms(chart->result->fault_ns, at_ns) / 1000, rate_of(stats, calls), class);
}

/* Opens a label in `row`, beside the range from `left` to `right`, where there is more room. */
static void begin_label(const struct chart *chart, int row, double left, double right,
                        const char *class)
{
    const bool is_right = LEFT + WIDTH - right > left - LEFT;

    fprintf(chart->out, "<text x='%.1f' y='%d' text-anchor='%s' class='%s'>",
            is_right ? right + 6 : left - 6, row * ROW + 13, is_right ? "start" : "end", class);
}

static void draw_fault(const struct chart *chart)
{
    const double left = x_of(chart, chart->result->fault_ns);
    const double right = x_of(chart, chart->result->undo_ns);

    fprintf(chart->out,
            "<rect x='%.1f' y='0' width='%.1f' height='%d' class='fault'/>"
            "<text x='%.1f' y='13' class='fault'>",
            left, right - left, chart->top + HEIGHT, left + 6);
    put(chart->out, "fault on ", chart->result->targets);
    fputs("</text>\n", chart->out);
}

static void draw_election(const struct chart *chart, const struct drill_election *election, int row)
{
    const double x = x_of(chart, election->at_ns);

    fprintf(chart->out, "<path d='M%.1f %dV%d' class='election'/>", x, row * ROW + 2,
            chart->top + HEIGHT);
    begin_label(chart, row, x, x, "election");
    put(chart->out, "", election->leader);
    fprintf(chart->out, " elected leader at %.2f s</text>\n",
            drill_ms(chart->result->fault_ns, election->at_ns) / 1000);
}

static void draw_gap(const struct chart *chart, int row)
{
    const struct drill_stats *stats = chart->stats;
    const unsigned limit_ms = chart->result->limits.ms[chart->kind];
    const char *class = stats->gap_ms > limit_ms ? "gap missed" : "gap";
    const double left = x_of(chart, stats->gap_start_ns);
    const double right = x_of(chart, stats->gap_start_ns + (uint64_t)(stats->gap_ms * 1e6));

    fprintf(chart->out, "<path d='M%.1f %dv-8H%.1fv8' class='%s'/>", left, row * ROW + 14, right,
            class);

    /* A long gap leaves no room beside it. */
    if (right - left > WIDTH / 3)
        begin_label(chart, row + 1, left, left, class);
    else
        begin_label(chart, row, left, right, class);

    fprintf(chart->out, "no success for %.0f ms", stats->gap_ms);
    if (stats->gap_ms > limit_ms)
        fprintf(chart->out, ", over the limit of %u ms", limit_ms);
    fputs("</text>\n", chart->out);
}

static void draw_chart(FILE *out, const struct drill_result *result, enum drill_kind kind)
{
    const int n_rows = ELECTION_ROW + (int)MIN(result->n_elections, ELECTION_ROWS_MAX);
    const struct drill_stats *stats = &result->kinds[kind];
    struct chart chart = {out, result, kind, stats, .top = n_rows * ROW + 6};

    fprintf(out,
            "<section class='card'><h2>%s per second "
            "<span class='muted'>each bar is the average of %g s%s</span></h2>\n"
            "<div class='scroll' tabindex='0'>",
            drill_kind_names[kind], stats->bar_ms / 1000.0,
            stats->errors > 0 ? "; failed calls are red" : "");
    fprintf(out, "<svg viewBox='0 0 %d %d' role='img' aria-label='%s per second'>\n",
            LEFT + WIDTH + RIGHT, chart.top + HEIGHT + BOTTOM, drill_kind_names[kind]);

    draw_fault(&chart);
    draw_rate_axis(&chart);
    draw_time_axis(&chart);
    for (size_t i = 0; i < stats->n_bars; i++) {
        draw_bar(&chart, i, "succeeded", stats->bars[i].succeeded, 0);
        draw_bar(&chart, i, "failed", stats->bars[i].failed, stats->bars[i].succeeded);
    }

    for (size_t i = 0; i < result->n_elections; i++)
        draw_election(&chart, &result->elections[i], ELECTION_ROW + (int)(i % ELECTION_ROWS_MAX));
    draw_gap(&chart, GAP_ROW);
    fputs("</svg></div></section>\n", out);
}

/* --- tables --- */

static void put_objectives(FILE *out, const struct drill_result *result)
{
    fputs("<section class='card'><h2>Objectives</h2>"
          "<table><thead><tr><th>Objective<th>Result<th>Limit<th>Measured<tbody>\n",
          out);
    for (size_t i = 0; i < result->n_objectives; i++) {
        const struct drill_objective *objective = &result->objectives[i];

        fprintf(out, "<tr class='%s'><td>%s<td data-label='Result'><b class='badge'>%s</b>",
                tones[objective->is_met ? DRILL_PASSED : DRILL_FAILED], objective->name,
                objective->is_met ? "met" : "NOT MET");
        put(out, "<td data-label='Limit'>", objective->limit);
        put(out, "<td data-label='Measured' class='text wide'>", objective->measured);
        fputc('\n', out);
    }
    fputs("</table></section>\n", out);
}

static void put_facts(FILE *out, const struct drill_result *result)
{
    fputs("<section class='card'><h2>What happened</h2><dl class='facts'>\n", out);
    put(out, "<dt>Scenario<dd>", result->description);
    for (size_t i = 0; i < result->n_facts; i++) {
        put(out, "<dt>", result->facts[i].name);
        put(out, "<dd>", result->facts[i].text);
        fputc('\n', out);
    }
    fputs("</dl></section>\n", out);
}

static void put_stats(FILE *out, const struct drill_result *result)
{
    fputs("<section class='card'><h2>Calls</h2><table><thead><tr><th>Kind<th>Calls<th>Failed"
          "<th>Longest time without a success<th>Slowest call<th>Median<tbody>\n",
          out);
    for (int kind = 0; kind < DRILL_KINDS; kind++) {
        const struct drill_stats *stats = &result->kinds[kind];

        fprintf(out,
                "<tr><td>%s<td data-label='Calls'>%lu<td data-label='Failed'>%lu"
                "<td data-label='Longest gap'>%.0f ms<td data-label='Slowest call'>%.0f ms"
                "<td data-label='Median'>%.2f ms\n",
                drill_kind_names[kind], stats->calls, stats->errors, stats->gap_ms,
                stats->longest_ms, stats->p50_ms);
    }
    fputs("</table></section>\n", out);
}

/* --- the page --- */

static void put_verdict(FILE *out, enum drill_outcome outcome, const char *text)
{
    const bool has_passed = outcome == DRILL_PASSED;

    fprintf(out, "<div class='verdict %s'><span class='symbol'>%s</span><div><strong>%s</strong>",
            tones[outcome], has_passed ? "&check;" : "!", has_passed ? "Passed" : "FAILED");
    put(out, "<p>", text);
    fputs("</p></div></div>\n", out);
}

static void put_result(FILE *out, const struct drill_result *result)
{
    char text[DRILL_TEXT_SIZE];

    put_verdict(out, drill_outcome_of(result), drill_explain(result, text));
    put_facts(out, result);
    put_objectives(out, result);

    if (result->end_ns != 0) {
        draw_chart(out, result, DRILL_USE);
        draw_chart(out, result, DRILL_CHANGE);
        put_stats(out, result);
    }
}

static void put_all(FILE *out, const struct drill_report *report)
{
    const struct drill_result *end = report->results + report->n;
    char text[DRILL_TEXT_SIZE];

    put_verdict(out, drill_report_is_met(report) ? DRILL_PASSED : DRILL_FAILED,
                drill_report_totals(report, text));

    fputs("<section class='card'>"
          "<table><thead><tr><th>Drill<th>Result<th>Servers<th>Details<tbody>\n",
          out);
    for (const struct drill_result *at = report->results; at < end; at++) {
        const enum drill_outcome outcome = drill_outcome_of(at);

        fprintf(out, "<tr class='%s'><td>%s<td data-label='Result'><b class='badge'>%s</b>",
                tones[outcome], at->drill, drill_outcome_names[outcome]);
        put(out, "<td data-label='Servers'>", at->targets);
        put(out, "<td data-label='Details' class='text wide'>", drill_explain(at, text));
        fputc('\n', out);
    }
    fputs("</table></section>\n", out);

    for (const struct drill_result *at = report->results; at < end; at++) {
        if (drill_outcome_of(at) != DRILL_SKIPPED) {
            fprintf(out, "<h2 class='heading'>%s</h2>\n", at->drill);
            put_result(out, at);
        }
    }
}

/* Names the account, because a restore drill needs no identity in the cluster. */
static void put_author(FILE *out)
{
    const struct passwd *account = getpwuid(getuid());
    const char *sudo_user = getenv("SUDO_USER");
    char host[256] = "";

    (void)gethostname(host, sizeof(host) - 1);
    put(out, "Run by ", account ? account->pw_name : "an unnamed account");
    if (sudo_user)
        put(out, " for ", sudo_user);
    put(out, " on ", host);
    put(out, " with keymoot ", PACKAGE_VERSION);
}

bool drill_may_write_page(const char *path)
{
    char start[sizeof(PAGE_START)] = "";
    char copy[PATH_MAX];
    struct stat st;

    snprintf(copy, sizeof(copy), "%s", path);
    bool exists = stat(path, &st) == 0;
    if (access(exists ? path : dirname(copy), W_OK) != 0)
        return KM_LOG_FAILURE(false, "cannot write %s: %s", path, strerror(errno));
    if (!exists || !S_ISREG(st.st_mode) || st.st_size == 0)
        return true;

    KM_CLEANUP(km_fclosep) FILE *in = fopen(path, "r");
    if (!in || !fgets(start, sizeof(start), in) || strcmp(start, PAGE_START) != 0)
        return KM_LOG_FAILURE(
            false, "%s exists and is not an earlier report" KM_REMEDY "give --html another name",
            path);
    return true;
}

bool drill_write_page(const struct drill_report *report, const char *path)
{
    const struct drill_result *first = report->results;
    const char *name = report->is_all ? "all" : first->drill;
    char time[KM_TIME_SIZE];
    FILE *out = fopen(path, "w");

    if (!out)
        return KM_LOG_FAILURE(false, "cannot write %s: %s", path, strerror(errno));

    fprintf(out,
            PAGE_START "%s</title><style>%s</style>\n"
                       "<body class='report'><header><div class='masthead'>"
                       "<span class='product'>keymoot</span>",
            name, style);
    put(out, "<span id='cluster-name'>", first->cluster);
    fputs("</span><span id='identity'>", out);
    put_author(out);
    fprintf(out,
            "</span></div></header>\n<main><div class='heading'><h1>Drill: %s</h1>"
            "<span class='muted'>%s</span></div>\n",
            name, km_format_time(first->time_ms, time));

    if (report->is_all)
        put_all(out, report);
    else
        put_result(out, first);
    fputs("</main></html>\n", out);

    bool has_failed = ferror(out);
    if (fclose(out) != 0 || has_failed)
        return KM_LOG_FAILURE(false, "cannot write %s: %s", path, strerror(errno));
    return true;
}
