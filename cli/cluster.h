/* SPDX-License-Identifier: Apache-2.0
 *
 * Asking the cluster, with the words for everything that can go wrong. All functions log their own
 * errors.
 */
#ifndef KM_CLI_CLUSTER_H
#define KM_CLI_CLUSTER_H

#include "cli/cli.h"

#include "common/client/client.h"

#include <limits.h>

/* Rows of a command's options (cli.h). */
#define CLUSTER_CONFIG_OPTION(target)    \
    {"config", CLI_TEXT, target, "FILE", \
     .help = "client.conf to use; else $KEYMOOT_CONF, else /etc/keymoot/client.conf"}
#define CLUSTER_TIMEOUT_OPTION(target)                                                \
    {"timeout",                                                                       \
     CLI_NUMBER,                                                                      \
     target,                                                                          \
     "SECONDS",                                                                       \
     .help = "how long to wait for an answer: timeout_ms of client.conf unless told", \
     .min = 1,                                                                        \
     .max = 86400}
#define CLUSTER_MEMBER_OPTION(target)                 \
    {"id",                                            \
     CLI_NUMBER,                                      \
     target,                                          \
     "ID",                                            \
     .help = "its number (`keymoot cluster status`)", \
     .is_required = true,                             \
     .min = 1,                                        \
     .max = UINT_MAX}
/* For cluster_settle; the target starts with CLUSTER_SETTLE_S. */
#define CLUSTER_SETTLE_S 30
#define CLUSTER_SETTLE_OPTION(target)                                                       \
    {"timeout", CLI_NUMBER,  target, "SECONDS", .help = "how long to wait: 30 unless told", \
     .min = 1,  .max = 86400}

/* Reads `config` (NULL: KEYMOOT_CONF or the standard place) and makes a client. `deadline_s`
 * replaces the configured deadlines unless 0. CLI_OK, or the code to exit with. The caller frees
 * with km_client_free. */
enum cli_exit cluster_open(const char *config, unsigned deadline_s, struct km_client **ret);

/* Reads `config` as cluster_open does. CLI_OK, or the code to exit with. Free with
 * km_client_conf_fini. */
enum cli_exit cluster_read_conf(const char *config, struct km_client_conf *ret);

/* Sends `request` and hands out an answer that the cluster gave without refusing. CLI_OK, or the
 * code to exit with; why goes to `ret_why` (CLUSTER_WHY_LEN bytes), or into the log if that is
 * NULL. Freed with kmw__reply__free_unpacked(reply, NULL). */
#define CLUSTER_WHY_LEN 512
enum cli_exit cluster_ask(struct km_client *client, Kmw__Request *request, char *ret_why,
                          Kmw__Reply **ret);

/* The same for a change that happens exactly once, however often it has to be sent: registers, and
 * numbers it. Logs why not. */
enum cli_exit cluster_change(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret);

/* The token of that label, in `*ret_reply`, which the caller frees; logs why not. Its id has 16
 * bytes. */
enum cli_exit cluster_find_token(struct km_client *client, const char *label,
                                 Kmw__Reply **ret_reply, Kmw__TokenInfo **ret);

/* ClusterStatus as the first server that answers sees it, which may be behind. `ret_why` as for
 * cluster_ask. */
enum cli_exit cluster_peek_status(struct km_client *client, char *ret_why, Kmw__Reply **ret);
/* ClusterStatus, logging why not: the leader's own answer if it can be had, else one from a server
 * that is fresh, else any. `config` as for cluster_open. `(*ret)->cluster_status` is not NULL on
 * CLI_OK. */
enum cli_exit cluster_ask_status(struct km_client *client, const char *config, Kmw__Reply **ret);

/* The status as this one server knows it, at the address that a status gave for it; NULL when it
 * does not answer within a second or two. For what only it knows: its HSM. */
Kmw__Reply *cluster_ask_server(const char *config, const Kmw__Server *server);

/* A request that this one server has to answer, within its `timeout_ms` or else a second or two.
 * As cluster_ask. */
enum cli_exit cluster_tell_server(const char *config, const Kmw__Server *server,
                                  Kmw__Request *request, char *ret_why, Kmw__Reply **ret);

/* How far a change of the members is, by a status. */
enum cluster_standing {
    CLUSTER_DONE,
    CLUSTER_PENDING,
    CLUSTER_NOT_BEGUN,
    CLUSTER_IMPOSSIBLE,
    CLUSTER_UNKNOWN
};
typedef enum cluster_standing (*cluster_standing_fn)(const Kmw__ClusterStatusReply *status,
                                                     const void *arg);

/* Asks for a change of the members as often as it takes until it is done or `deadline_s` has
 * passed. A server answers each request within a few seconds, a lost answer may hide a success, and
 * leaders change: so the status decides. */
enum cli_exit cluster_settle(struct km_client *client, const char *config, Kmw__Request *request,
                             unsigned deadline_s, cluster_standing_fn standing, const void *arg);
#define CLUSTER_STEP_S 8 /* for cluster_open: one request of several */

/* The status from a server in `config` that is not called `name`, if possible from one with a
 * lease. The caller frees it. NULL if none answers. */
Kmw__Reply *cluster_ask_others(const char *config, const char *name);

/* Prints what the removal of `server`, a present or removed member in `status`, would do. */
void cluster_print_removal(struct km_client *client, const Kmw__ClusterStatusReply *status,
                           const Kmw__Server *server);

/* Removes `server` or completes its removal, publishes the revocation of its keys and prints the
 * lines for client.conf. CLI_OK, or the code to exit with. */
enum cli_exit cluster_remove(struct km_client *client, const char *config,
                             const Kmw__Server *server, unsigned deadline_s);

/* Like cluster_find, but also finds removed servers. */
const Kmw__Server *cluster_find_any(const Kmw__ClusterStatusReply *status, uint64_t id);

/* The server with `id` in a status, or NULL. */
const Kmw__Server *cluster_find(const Kmw__ClusterStatusReply *status, uint64_t id);

/* The highest feature level that every server of a status knows; 0: one has not told. */
unsigned cluster_common_level(const Kmw__ClusterStatusReply *status);

#endif
