/* SPDX-License-Identifier: Apache-2.0
 *
 * What the agent reads at its start: the bearer token, and the PINs of the tokens.
 */
#pragma once

#include "common/program/start/agent_options.h"
#include "agent/vault/agent.h"

/* --- bearer.c: the bearer token that programs send to the agent --- */

/* A regular file is read again whenever it has changed, so that replacing or removing it revokes a
 * stolen token. A pipe or a variable is read once. */

/* Reads the token from `source` (borrowed) as pin_obtain does, and sets `server->bearer`. The
 * caller frees its `token`, also after a failure. Main thread. Logs errors. */
enum cli_exit bearer_open(struct agent_server *server, const char *source, bool generates);

/* --- mounts.c: the tokens that the agent serves, and their mounts in Vault's API --- */

/* Fills the zeroed `server` with the tokens and mounts of --token and --mount, and reads the PINs.
 * Logs errors. Call mounts_close afterwards, also after a failure. */
enum cli_exit mounts_open(struct agent_server *server, const struct agent_options *options);

/* Closes the logins, and frees the mounts. */
void mounts_close(struct agent_server *server);
