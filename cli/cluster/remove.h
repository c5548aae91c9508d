/* SPDX-License-Identifier: Apache-2.0
 *
 * The removal of a server, for the commands that include one. Main thread.
 */
#ifndef KM_CLI_CLUSTER_REMOVE_H
#define KM_CLI_CLUSTER_REMOVE_H

#include "cli/client/cluster.h"

/* Prints what the removal of `server`, a current or removed member in `status`, would do. */
void cluster_print_removal(const Kmw__ClusterStatusReply *status, const Kmw__Server *server);

/* As cluster_confirm_or_exit, for the removal that was just printed. If the command then waits for
 * approval, it stops unless the removal is still as safe as printed. */
void cluster_confirm_removal(const char *question);

/* Removes `server` or completes its removal, publishes the revocation of its keys and prints the
 * lines for client.conf. `successor` is the server that replaces it, or NULL. */
enum cli_exit cluster_remove(const Kmw__Server *server, Kmw__Server *successor, unsigned timeout_s);

/* Calls cluster_require_server, cluster_print_removal and, after a confirmation, cluster_remove. */
enum cli_exit cluster_confirm_and_remove(const struct cluster_selector *selector,
                                         unsigned timeout_s);

#endif
