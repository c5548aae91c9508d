/* SPDX-License-Identifier: Apache-2.0
 *
 * The logins of commands. The functions log their errors. Main thread, except for login_change.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/program/client/login.h"

/* Opens the login that cli_options describes, or exits. It is closed when the process exits. */
struct login *login_connect(void);

/* Sends the change `body` with login_try_call, and logs the reason for a failure. */
enum cli_exit login_change(struct login *login, ProtobufCMessage *body, Kmw__Reply **ret);
