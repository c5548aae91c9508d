/* SPDX-License-Identifier: Apache-2.0
 *
 * The application load that runs during a drill (drill_load.c), and the report on it
 * (drill_report.c). Call all functions on the main thread.
 */
#ifndef KM_CLI_DRILL_H
#define KM_CLI_DRILL_H

#include "cli/cli.h"
#include "cli/load.h"

#include <limits.h>
#include <time.h>

/* The kinds of calls: signatures, and changes to an object. */
enum drill_kind { DRILL_USE, DRILL_CHANGE, DRILL_KINDS };

/* --- the load --- */

/* Threads that sign with one key of a token, and one thread that updates a data object. */
struct drill_load;

struct drill_load_options {
    const char *module;
    const char *conf; /* client.conf */
    const char *token;
    const char *pin_file;
    unsigned threads; /* that sign; at most 64 */
};

/* Logs in and starts the threads. Returns CLI_OK, or logs the reason and returns the exit status;
 * the process must then exit. */
enum cli_exit drill_load_start(const struct drill_load_options *options, struct drill_load **ret);

/* Returns the number of successful calls so far. */
unsigned long drill_load_calls(const struct drill_load *load, enum drill_kind kind);

/* Stops the threads, counts lost changes and destroys the data object. */
void drill_load_stop(struct drill_load *load);

/* Returns the calls of thread `i` (borrowed), or NULL after the last thread. Only when stopped. */
const struct load_log *drill_load_log(const struct drill_load *load, unsigned i);

/* Returns the number of acknowledged changes that were lost. Only when stopped. */
unsigned long drill_load_lost(const struct drill_load *load);

/* Frees a stopped load. NULL is fine. */
void drill_load_free(struct drill_load *load);

/* --- the report --- */

#define DRILL_ERRORS_ANY UINT_MAX

/* Upper limits. The times apply to a single call and to the longest interval without a success. */
struct drill_objectives {
    unsigned errors; /* failed calls, or DRILL_ERRORS_ANY */
    unsigned use_ms;
    unsigned change_ms;
};

struct drill_stats {
    unsigned long calls;
    unsigned long errors;
    double longest_ms; /* the slowest call */
    double gap_ms;     /* recovery time (RTO): the longest interval without a success */
    double p50_ms;
};

struct drill_result {
    /* Set by the caller. The *_ns values come from load_now_ns. */
    const char *drill;
    const char *cluster;
    const char *targets; /* server names, separated by commas */
    time_t time;         /* of the start */
    uint64_t start_ns;
    uint64_t fault_ns;
    uint64_t undo_ns;
    uint64_t end_ns;
    struct drill_objectives objectives;

    /* Set by drill_measure. */
    struct drill_stats kinds[DRILL_KINDS];
    CK_RV first_error;
    unsigned long lost; /* data loss (RPO): acknowledged changes that are missing */
    bool is_met;
};

/* Computes the statistics of a stopped load and compares them with the objectives. */
void drill_measure(const struct drill_load *load, struct drill_result *result);

/* Prints the result to standard output, as text or JSON. */
void drill_print(const struct drill_result *result, bool is_json);

/* Logs an error and returns false if the HTML report would overwrite another kind of file. */
bool drill_may_write_page(const char *path);

/* Writes a self-contained HTML report. Returns CLI_OK, or logs the reason and returns CLI_FAILED.
 */
enum cli_exit drill_write_page(const struct drill_load *load, const struct drill_result *result,
                               const char *path);

#endif
