/* SPDX-License-Identifier: Apache-2.0
 *
 * What a drill measures from a program's side, and how it is told.
 */
#ifndef KM_CLI_DRILL_H
#define KM_CLI_DRILL_H

#include "cli/cli.h"
#include "cli/load.h"

#include <limits.h>
#include <time.h>

enum drill_kind { DRILL_USE, DRILL_CHANGE, DRILL_KINDS };

/* The load: threads that sign with one key of a token, one that writes to a data object of its own.
 */
struct drill_load;
struct drill_program {
    const char *module, *conf, *token, *pin_file;
    unsigned threads;
};
/* Logs in and starts the threads. Logs its own errors. */
enum cli_exit drill_load_start(const struct drill_program *program, struct drill_load **ret);
/* Calls that succeeded so far. */
unsigned long drill_load_calls(const struct drill_load *load, enum drill_kind kind);
/* Ends the threads, looks for acknowledged changes that are lost and removes the data object. The
 * logs stay readable until drill_load_free. */
void drill_load_stop(struct drill_load *load);
/* After drill_load_stop. NULL is fine. */
void drill_load_free(struct drill_load *load);

/* Objectives are the most that is allowed: failed calls, and how long one call or the time without
 * a success may be. */
#define DRILL_ERRORS_ANY UINT_MAX
struct drill_objectives {
    unsigned errors, use_ms, change_ms;
};
struct drill_result {
    const char *drill, *cluster, *victims;
    time_t time;                                  /* when it began */
    uint64_t start_ns, fault_ns, undo_ns, end_ns; /* load_now_ns */
    struct drill_objectives objectives;
    struct {
        unsigned long calls, errors;
        double longest_ms; /* one call */
        double gap_ms;     /* RTO: the longest time without any success */
        double p50_ms;
    } kinds[DRILL_KINDS];
    CK_RV first_error;
    unsigned long lost; /* RPO: acknowledged changes that are gone */
    bool is_met;
};
/* Fills all but what the caller knows: drill, cluster, victims, times and objectives. */
void drill_measure(const struct drill_load *load, struct drill_result *result);
void drill_print(const struct drill_result *result, bool is_json);
/* One page without references to others. */
enum cli_exit drill_write_page(const struct drill_load *load, const struct drill_result *result,
                               const char *path);

/* For drill_report.c: the calls of thread `i`, NULL behind the last. */
const struct load_log *drill_load_log(const struct drill_load *load, unsigned i);
unsigned long drill_load_lost(const struct drill_load *load);

/* False, with a logged error, if writing the HTML report would overwrite another kind of file. */
bool drill_may_write_page(const char *path);

#endif
