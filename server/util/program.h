/* SPDX-License-Identifier: Apache-2.0
 *
 * The first and the last step of keymootd and keymoot-admin. Main thread.
 */
#pragma once

enum { KM_EXIT_USAGE = 2 }; /* the exit status for an invalid command line */

/* Opens the standard streams that are closed. Disables core dumps, and access through ptrace or
 * /proc/PID/mem by unprivileged processes, because the process will hold secrets. `name` is
 * borrowed for messages. Returns false if the program must not run. */
bool km_program_begin(const char *name);

/* Prints the JSON result, if there is one. Returns the exit status `code`, or a failure if standard
 * output could not be written, as on a full disk. */
int km_program_end(int code);
