/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot hsm check` (docs/reference/hsm.md): hsm_check.c runs the ceremonies and prints the
 * report, and hsm_check_keys.c tests keys through the back end that a server uses. Main thread.
 */
#pragma once

#include "server/backend/hsm.h"
#include "server/config/conf_hsm.h"

/* Checks the HSM and prints the report on standard output. `so_pin` is a PIN source, or NULL.
 * Returns true if keymoot works with the given settings; otherwise sets `error`. */
bool km_hsm_check_run(const struct km_conf_hsm *hsm, const char *so_pin, struct km_error *error);

/* Prints one row of the report. */
void km_hsm_check_print(const char *result, const char *name, const char *text);

/* The same for the reason of `error`, without its remedy, which is meant for a cluster. */
void km_hsm_check_print_cause(const char *result, const char *name, const struct km_error *error);

/* True once a signal has asked the check to stop. */
bool km_hsm_check_is_interrupted(void);

/* Tests each kind of key and a rotation, on a token that has key set 1, and prints a row for each.
 * Leaves token objects behind. Returns false and sets `error` if a required step fails. */
bool km_hsm_check_keys(const struct km_hsm_conf *conf, const char *so_pin, struct km_error *error);
