/* SPDX-License-Identifier: Apache-2.0
 *
 * What is done on a server's own machine is the server program's affair: such a command becomes
 * keymootd, whose messages and exit code are the command's.
 */
#ifndef KM_CLI_DAEMON_H
#define KM_CLI_DAEMON_H

/* Becomes keymootd ($KEYMOOTD, or beside this program, or in PATH) with `arguments`, which end with
 * NULL. Returns only if there is no such program, and has said so. */
void cli_become_daemon(char **arguments);

#endif
