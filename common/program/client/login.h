/* SPDX-License-Identifier: Apache-2.0
 *
 * Opens logins with the configuration and the PIN that the options name. Main thread.
 */
#pragma once

#include "common/program/client/connect.h"
#include "libclient/login.h"

/* Returns `pin_file` or, if that is NULL, the source (pin.h) that $KEYMOOT_PIN_FILE or
 * $KEYMOOT_PIN provides (borrowed), or NULL. */
const char *login_pin_file(const char *pin_file);

/* Calls login_new with a client for the command's options, and the login_pin_file of `pin_file`.
 * The PIN comes from the terminal if that is NULL. Returns CLI_OK or the exit status. */
enum cli_exit login_open(const char *token, const char *pin_file, struct login **ret);

/* Sets login_hooks.renew for the logins that are opened later. */
void login_set_renewal(enum km_err (*renew)(void));
