/* SPDX-License-Identifier: Apache-2.0
 *
 * The sandbox of the agent. SECURITY.md lists its limits.
 */
#ifndef KM_AGENT_SANDBOX_H
#define KM_AGENT_SANDBOX_H

#include "agent/options.h"

/* Confines the process permanently. Call it before the process has threads. It can then open no
 * Unix stream socket, and besides system files only those in the directories of its configured
 * files. Logs a warning if the kernel lacks a part of the sandbox. Returns CLI_OK, or logs an error
 * and returns the exit status. */
enum cli_exit agent_sandbox_enter(const struct agent_options *options);

#endif
