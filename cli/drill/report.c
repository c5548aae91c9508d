/* SPDX-License-Identifier: Apache-2.0
 *
 * Collects the objectives and facts of a drill, and prints reports as text or JSON. Main thread.
 */
#include "cli/drill/report.h"

#include "common/util/clock.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <stdarg.h>
#include <unistd.h>

const char *const drill_outcome_names[] = {"passed", "FAILED", "skipped"};
const char *const drill_kind_names[DRILL_KINDS] = {"Signatures", "Changes"};

/* --- results --- */

void drill_result_init(struct drill_result *ret, const char *drill, const char *description)
{
    *ret = (struct drill_result){.drill = drill,
                                 .description = description,
                                 .time_ms = km_utc_ms(),
                                 .details = json_object()};
    km_check_allocation(ret->details != NULL);
}

void drill_add_objective(struct drill_result *result, const char *id, const char *name, bool is_met,
                         const char *limit, const char *format, ...)
{
    va_list args;

    assert(result->n_objectives < DRILL_OBJECTIVES_MAX);
    struct drill_objective *objective = &result->objectives[result->n_objectives++];
    *objective = (struct drill_objective){.id = id, .name = name, .is_met = is_met};
    snprintf(objective->limit, sizeof(objective->limit), "%s", limit);

    va_start(args, format);
    vsnprintf(objective->measured, sizeof(objective->measured), format, args);
    va_end(args);
    km_sanitize_text(objective->measured);
}

void drill_add_fact(struct drill_result *result, const char *name, const char *format, ...)
{
    va_list args;

    if (result->n_facts == DRILL_FACTS_MAX)
        return;

    struct drill_fact *fact = &result->facts[result->n_facts++];
    fact->name = name;

    va_start(args, format);
    vsnprintf(fact->text, sizeof(fact->text), format, args);
    va_end(args);
    km_sanitize_text(fact->text);
}

enum drill_outcome drill_outcome_of(const struct drill_result *result)
{
    for (size_t i = 0; i < result->n_objectives; i++)
        if (!result->objectives[i].is_met)
            return DRILL_FAILED;
    return result->skipped[0] != '\0' ? DRILL_SKIPPED : DRILL_PASSED;
}

const char *drill_explain(const struct drill_result *result, char ret[DRILL_TEXT_SIZE])
{
    struct km_error text = {0};

    km_error_set(&text, "%s", result->skipped);
    for (size_t i = 0; i < result->n_objectives; i++) {
        const struct drill_objective *objective = &result->objectives[i];

        if (objective->is_met)
            continue;
        km_error_set(&text, "%s%s%s: %s", text.cause, text.cause[0] != '\0' ? "; " : "",
                     objective->name, objective->measured);
        if (objective->limit[0] != '\0')
            km_error_set(&text, "%s (limit: %s)", text.cause, objective->limit);
    }

    snprintf(ret, DRILL_TEXT_SIZE, "%.*s", DRILL_TEXT_SIZE - 1,
             text.cause[0] != '\0' ? text.cause : "all objectives met");
    km_sanitize_text(ret);
    return ret;
}

static size_t count_outcome(const struct drill_report *report, enum drill_outcome outcome)
{
    size_t n = 0;

    for (size_t i = 0; i < report->n; i++)
        n += drill_outcome_of(&report->results[i]) == outcome;
    return n;
}

bool drill_report_is_met(const struct drill_report *report)
{
    return count_outcome(report, DRILL_PASSED) > 0 && count_outcome(report, DRILL_FAILED) == 0 &&
           report->stopped[0] == '\0';
}

const char *drill_report_totals(const struct drill_report *report, char ret[DRILL_TEXT_SIZE])
{
    snprintf(ret, DRILL_TEXT_SIZE, "%zu passed, %zu failed, %zu skipped%s%.256s",
             count_outcome(report, DRILL_PASSED), count_outcome(report, DRILL_FAILED),
             count_outcome(report, DRILL_SKIPPED), report->stopped[0] != '\0' ? "; " : "",
             report->stopped);
    return ret;
}

/* --- JSON --- */

static json_t *text_or_null(const char *text)
{
    return text[0] != '\0' ? json_string(text) : NULL;
}

static json_t *result_json(const struct drill_result *result)
{
    static const char *const outcomes[] = {"passed", "failed", "skipped"};
    const enum drill_outcome outcome = drill_outcome_of(result);
    json_t *missed = json_array();
    char time[KM_TIME_SIZE];
    char reason[DRILL_TEXT_SIZE];

    for (size_t i = 0; i < result->n_objectives; i++)
        if (!result->objectives[i].is_met)
            json_array_append_new(missed, json_string(result->objectives[i].id));

    /* clang-format off */
    json_t *object = json_pack("{s:s, s:o?, s:s, s:s, s:o, s:o, s:o?}",
        "drill", result->drill,
        "cluster", text_or_null(result->cluster),
        "time", km_format_time(result->time_ms, time),
        "outcome", outcomes[outcome],
        "met", outcome == DRILL_SKIPPED ? json_null() : json_boolean(outcome == DRILL_PASSED),
        "failed_objectives", missed,
        "reason", text_or_null(outcome == DRILL_PASSED ? "" : drill_explain(result, reason)));
    /* clang-format on */

    km_check_allocation(json_object_update(object, result->details) == 0);
    return object;
}

static json_t *report_json(const struct drill_report *report)
{
    json_t *drills = json_array();

    for (size_t i = 0; i < report->n; i++)
        json_array_append_new(drills, result_json(&report->results[i]));

    return json_pack("{s:b, s:o?, s:o}", "met", drill_report_is_met(report), "stopped",
                     text_or_null(report->stopped), "drills", drills);
}

/* --- text --- */

static void print_stats(const struct drill_result *result)
{
    printf("\n  %-10s %9s %7s %15s %15s %10s\n", "", "CALLS", "FAILED", "LONGEST GAP",
           "SLOWEST CALL", "MEDIAN");
    for (int kind = 0; kind < DRILL_KINDS; kind++) {
        const struct drill_stats *stats = &result->kinds[kind];

        printf("  %-10s %9lu %7lu %12.0f ms %12.0f ms %7.2f ms\n", drill_kind_names[kind],
               stats->calls, stats->errors, stats->gap_ms, stats->longest_ms, stats->p50_ms);
    }
}

static void print_result(const struct drill_result *result)
{
    printf("%s: %s\n", result->drill, drill_outcome_names[drill_outcome_of(result)]);
    for (size_t i = 0; i < result->n_facts; i++)
        printf("  %-12s %s\n", result->facts[i].name, result->facts[i].text);

    printf("\n  %-26s %-8s %-10s %s\n", "OBJECTIVE", "RESULT", "LIMIT", "MEASURED");
    for (size_t i = 0; i < result->n_objectives; i++) {
        const struct drill_objective *objective = &result->objectives[i];

        int column = printf("  %-26s %-8s %-10s", objective->name,
                            objective->is_met ? "met" : "NOT MET", objective->limit);
        if (isatty(STDOUT_FILENO))
            cli_print_wrapped(column, "\n                                                 ",
                              objective->measured);
        else
            printf(" %s\n", objective->measured);
    }

    if (result->end_ns != 0)
        print_stats(result);
}

static void print_all(const struct drill_report *report)
{
    char text[DRILL_TEXT_SIZE];

    for (size_t i = 0; i < report->n; i++) {
        if (drill_outcome_of(&report->results[i]) != DRILL_SKIPPED) {
            print_result(&report->results[i]);
            putchar('\n');
        }
    }

    printf("Summary: %s\n", drill_report_totals(report, text));
    for (const struct drill_result *at = report->results; at < report->results + report->n; at++)
        printf("  %-15s %-8s %s\n", at->drill, drill_outcome_names[drill_outcome_of(at)],
               drill_explain(at, text));
}

void drill_print(const struct drill_report *report, bool is_json)
{
    if (is_json)
        cli_json_print(report->is_all ? report_json(report) : result_json(report->results));
    else if (report->is_all)
        print_all(report);
    else
        print_result(report->results);
}
