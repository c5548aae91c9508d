/* SPDX-License-Identifier: Apache-2.0
 *
 * The application load that runs during a drill. Call all functions on the main thread.
 */
#pragma once

#include "cli/core/cli.h"
#include "cli/drill/load.h"

#define DRILL_NEEDS_PIN                                                                        \
    "drill: the load needs the token's user PIN; give --pin-file, or a --client-context that " \
    "has a PIN file"

/* The kinds of calls: signatures, and changes to an object. */
enum drill_kind { DRILL_USE, DRILL_CHANGE, DRILL_KINDS };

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
 * the process must then start no other load. */
enum cli_exit drill_load_start(const struct drill_load_options *options, struct drill_load **ret);

/* Returns the number of successful signatures so far. */
unsigned long drill_load_signatures(const struct drill_load *load);

/* Stops the threads, destroys the data object, and returns the number of acknowledged changes that
 * were lost. */
unsigned long drill_load_stop(struct drill_load *load);

/* Returns the calls of thread `i` (borrowed), or NULL after the last thread. Only when stopped. */
const struct load_log *drill_load_log(const struct drill_load *load, unsigned i);

/* Frees a stopped load and finalizes the module. NULL is fine. */
void drill_load_free(struct drill_load *load);
