/* SPDX-License-Identifier: Apache-2.0
 *
 * The result of a drill, and the reports on it as text, JSON and HTML. Main thread. The functions
 * exit the process if memory runs out.
 */
#pragma once

#include "cli/drill/workload.h"

#include "common/util/identity.h"

#include <limits.h>

#define DRILL_ERRORS_ANY UINT_MAX
#define DRILL_OBJECTIVES_MAX 8
#define DRILL_FACTS_MAX 48
#define DRILL_ELECTIONS_MAX 16
#define DRILL_BARS_MAX 200
#define DRILL_TEXT_SIZE 512

/* Upper limits for the load. */
struct drill_limits {
    unsigned errors; /* failed calls, or DRILL_ERRORS_ANY */

    /* For a single call, and for the longest interval without a success. 0 selects the default. */
    unsigned ms[DRILL_KINDS];
};

struct drill_objective {
    const char *id; /* in JSON */
    const char *name;
    bool is_met;
    char limit[32];
    char measured[DRILL_TEXT_SIZE];
};

/* One line of a report that is not an objective. */
struct drill_fact {
    const char *name;
    char text[DRILL_TEXT_SIZE];
};

struct drill_election {
    uint64_t at_ns; /* when the drill learned of it */
    uint64_t term;
    char leader[KM_NAME_MAX + 1];
};

/* The calls that ended in one interval. */
struct drill_bar {
    unsigned succeeded;
    unsigned failed;
};

/* The calls of one kind. */
struct drill_stats {
    unsigned long calls;
    unsigned long errors;
    double longest_ms; /* the slowest call */
    double p50_ms;
    double gap_ms; /* recovery time (RTO): the longest interval without a success */
    uint64_t gap_start_ns;

    /* Consecutive intervals of `bar_ms`, one of which begins with the fault. */
    struct drill_bar bars[DRILL_BARS_MAX];
    size_t n_bars;
    uint64_t bars_start_ns;
    unsigned bar_ms;
};

struct drill_result {
    const char *drill;
    const char *description;
    uint64_t time_ms; /* UTC, of the start */
    char cluster[KM_NAME_MAX + 1];
    char skipped[DRILL_TEXT_SIZE]; /* why the drill did not run; empty if it did */

    struct drill_objective objectives[DRILL_OBJECTIVES_MAX];
    size_t n_objectives;
    struct drill_fact facts[DRILL_FACTS_MAX];
    size_t n_facts;
    json_t *details; /* an object with further members of the JSON report */

    /* For faults. The *_ns values come from load_now_ns, and are 0 if the step was not reached. */
    char targets[256]; /* server names, separated by commas */
    char leader[KM_NAME_MAX + 1];
    uint64_t start_ns;
    uint64_t fault_ns;
    uint64_t undo_ns;
    uint64_t healthy_ns;
    uint64_t end_ns;
    struct drill_election elections[DRILL_ELECTIONS_MAX];
    size_t n_elections;
    struct drill_limits limits;
    struct drill_stats kinds[DRILL_KINDS];
};

/* The results of `keymoot drill run all`, or the result of another command. */
struct drill_report {
    struct drill_result *results;
    size_t n;
    bool is_all;
    char stopped[DRILL_TEXT_SIZE]; /* why `keymoot drill run all` ended early, or empty */
};

/* --- results --- */

/* Initializes `ret`, and borrows the strings. The caller releases ret->details. */
void drill_result_init(struct drill_result *ret, const char *drill, const char *description);

/* Adds an objective, with the measured value from `format`. Borrows `id` and `name`. */
void drill_add_objective(struct drill_result *result, const char *id, const char *name, bool is_met,
                         const char *limit, const char *format, ...)
    __attribute__((format(printf, 6, 7)));

/* Adds a fact, unless there are too many. Borrows `name`, and sanitizes the text. */
void drill_add_fact(struct drill_result *result, const char *name, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Adds the statistics, objectives and facts of a stopped load, which has `lost` changes
 * (measure.c). Returns false if a change was lost or too many calls failed. */
bool drill_measure(const struct drill_load *load, unsigned long lost, struct drill_result *result);

/* Returns the milliseconds from one time to another, which are negative if that is earlier. */
double drill_ms(uint64_t from_ns, uint64_t to_ns);

/* --- reports --- */

enum drill_outcome { DRILL_PASSED, DRILL_FAILED, DRILL_SKIPPED };

/* "passed", "FAILED" and "skipped"; and "Signatures" and "Changes". */
extern const char *const drill_outcome_names[];
extern const char *const drill_kind_names[DRILL_KINDS];

/* A drill has failed if it missed an objective. */
enum drill_outcome drill_outcome_of(const struct drill_result *result);

/* Writes the missed objectives, the reason for skipping or "all objectives met". Returns `ret`. */
const char *drill_explain(const struct drill_result *result, char ret[DRILL_TEXT_SIZE]);

/* True if a drill passed, none failed, and the run did not end early. */
bool drill_report_is_met(const struct drill_report *report);

/* Writes the numbers of drills by outcome, and returns `ret`. */
const char *drill_report_totals(const struct drill_report *report, char ret[DRILL_TEXT_SIZE]);

/* Prints the report to standard output, as text or JSON. */
void drill_print(const struct drill_report *report, bool is_json);

/* Logs an error and returns false if the HTML report cannot be written, or would overwrite another
 * kind of file (page.c). */
bool drill_may_write_page(const char *path);

/* Writes a self-contained HTML report. Logs an error and returns false on failure. */
bool drill_write_page(const struct drill_report *report, const char *path);
