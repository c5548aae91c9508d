/* SPDX-License-Identifier: Apache-2.0
 *
 * The logins of commands. The functions log their errors. Main thread, except for login_change.
 */
#pragma once

#include "cli/client/cluster.h"
#include "libclient/login.h"

/* Returns `pin_file` or, if that is NULL, the source (pin.h) that $KEYMOOT_PIN_FILE or
 * $KEYMOOT_PIN provides (borrowed), or NULL. */
const char *login_pin_file(const char *pin_file);

/* Calls login_new with a client for the command's options, and the login_pin_file of `pin_file`.
 * The PIN comes from the terminal if that is NULL. Returns CLI_OK or the exit status. */
enum cli_exit login_open(const char *token, const char *pin_file, struct login **ret);

/* Opens the login that cli_options describes, or exits. It is closed when the process exits. */
struct login *login_connect(void);

/* Sends the change `body` with login_try_call, and logs the reason for a failure. */
enum cli_exit login_change(struct login *login, ProtobufCMessage *body, Kmw__Reply **ret);

/* Sets login_hooks.renew for the logins that are opened later. */
void login_set_renewal(enum km_err (*renew)(void));
