/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot hsm check` (docs/reference/hsm.md): hsm_check.c tries the modes and settings,
 * hsm_check_keys.c tests keys through the back end that a server uses, hsm_check_unit.c applies the
 * service's confinement, and hsm_check_report.c prints. Main thread.
 */
#pragma once

#include "server/backend/hsm.h"
#include "common/config/conf.h"

/* Checks the HSM of `conf` and prints the report. `so_pin` is a PIN source, or NULL. `unit` is the
 * value of --unit, or NULL. Returns true if keymoot works with the given settings; otherwise sets
 * `error`. The process stays confined. */
bool km_hsm_check_run(const struct km_server_conf *conf, const char *so_pin, const char *unit,
                      struct km_error *error);

/* True once a signal has asked the check to stop. */
bool km_hsm_check_is_interrupted(void);

/* Tests each kind of key and a rotation, on a token that has key set 1, and prints a row for each.
 * Leaves token objects behind. Returns false and sets `error` if a required step fails. */
bool km_hsm_check_keys(const struct km_hsm_conf *conf, const char *so_pin, struct km_error *error);

/* Confines this process like the service, and prints a row. `hsm` is loaded as a test, but gets no
 * PIN. `*ret_lines` is static text that the unit lacks and that was added to it, or NULL. Returns
 * false and sets `error` if the check cannot go on. */
bool km_hsm_check_confine(const struct km_server_conf *conf, const struct km_hsm_conf *hsm,
                          const char *unit, const char **ret_lines, struct km_error *error);

/* --- the report, which names no token, path or host --- */

/* From now on, also writes the report to `path`, unless that is NULL. Errors: KM_ERR_IO;
 * KM_ERR_EXISTS if `path` is something other than an earlier report. */
enum km_err km_hsm_check_open_report(const char *path, struct km_error *error) KM_CHECKED;

/* Closes that file. Errors: KM_ERR_IO if any write has failed. */
enum km_err km_hsm_check_close_report(struct km_error *error) KM_CHECKED;

/* Prints the first lines of the report. */
void km_hsm_check_print_title(void);

/* Prints text as it is. */
void km_hsm_check_print_text(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Prints a heading. The following rows belong to `mode`, which is static text, or NULL for none. */
void km_hsm_check_print_heading(const char *mode, const char *heading);

/* Prints one row. */
void km_hsm_check_print(const char *result, const char *name, const char *text);

/* The same for the reason of `error`, without its remedy, which is meant for a cluster. */
void km_hsm_check_print_cause(const char *result, const char *name, const struct km_error *error);
