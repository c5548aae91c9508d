/* SPDX-License-Identifier: Apache-2.0
 *
 * The tokens that the agent serves, and their mounts in Vault's API.
 */
#ifndef KM_AGENT_MOUNTS_H
#define KM_AGENT_MOUNTS_H

#include "agent/options.h"
#include "agent/vault/agent.h"

/* Fills the zeroed `server` with the tokens and mounts of --token and --mount, and reads the PINs.
 * Logs errors. Call mounts_close afterwards, also after a failure. */
enum cli_exit mounts_open(struct agent_server *server, const struct agent_options *options);

/* Closes the logins, and frees the mounts. */
void mounts_close(struct agent_server *server);

#endif
