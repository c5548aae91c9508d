/* SPDX-License-Identifier: Apache-2.0
 *
 * The bearer token that programs send to the agent. A regular file is read again whenever it has
 * changed, so that replacing or removing it revokes a stolen token. A pipe or a variable is read
 * once.
 */
#ifndef KM_AGENT_BEARER_H
#define KM_AGENT_BEARER_H

#include "agent/vault/agent.h"

/* Reads the token from `source` (borrowed) as pin_obtain does, and sets `server->bearer`. The
 * caller frees its `token`, also after a failure. Main thread. Logs errors. */
enum cli_exit bearer_open(struct agent_server *server, const char *source, bool generates);

#endif
