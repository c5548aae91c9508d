/* SPDX-License-Identifier: Apache-2.0
 *
 * Requests to the cluster. Functions that return enum cli_exit return CLI_OK or the exit status.
 * They log the reason for a failure, unless they take a struct km_error. The caller frees replies,
 * usually through KM_CLEANUP(cluster_free_reply). `config` is as in connect.h; functions without it
 * use the command's. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"
#include "common/program/client/connect.h"

#include <limits.h>

#define CLUSTER_STEP_S 8 /* timeout of one request within a longer procedure */

/* The arguments that select a server. */
struct cluster_selector {
    const char *name; /* or NULL */
    unsigned id;      /* or 0 */
};

/* Rows for option tables. */
/* clang-format off */
#define CLUSTER_MEMBER_OPTIONS(selector) \
    {NULL, KM_OPT_TEXT, &(selector)->name, "SERVER", .help = "the server's name"}, \
    {"id", KM_OPT_NUMBER, &(selector)->id, "ID", .min = 1, .max = UINT_MAX, \
     .help = "select by id, which unlike the name is never used for another server"}
#define CLUSTER_RECONFIGURE_OPTION(target) \
    {"timeout", KM_OPT_NUMBER, target, "SECONDS", \
     .help = "time to wait for the change (default: at least 30)", .min = 1, .max = 86400}
/* clang-format on */

/* --- connecting --- */

/* Returns the command's client (borrowed), which the first call opens as cli_options says. Exits
 * with CLI_CONF if that fails. */
struct km_client *cluster_connect(void);

/* Makes `client` the command's client, and takes it. */
void cluster_use_client(struct km_client *client);

/* Opens the command's client for a membership change that may take `timeout_s` in total, and
 * returns that time. With 0, it follows from the cluster's timers. */
unsigned cluster_connect_for_reconfigure(unsigned timeout_s);

/* Creates a client that connects only to `server`; see km_client_conf for `is_pinned`. Logs the
 * reason and returns NULL on failure. */
struct km_client *cluster_open_server(const char *config, const struct km_client_server *server,
                                      unsigned timeout_ms, bool is_pinned);

#define CLUSTER_HOST_SIZE 256

/* Writes the host of the HOST:PORT `address`, without brackets, and returns `ret`. */
const char *cluster_host_of(const char *address, char ret[CLUSTER_HOST_SIZE]);

/* --- requests --- */

/* Applies --wait and --dry-run to the requests of `command`, and tells a terminal of slow ones. */
void cluster_apply_options(const struct cli_command *command);

/* As cli_confirm_or_exit, before a change that the servers make. With --dry-run it returns too, but
 * the next request, apart from a login, only asks the servers whether they would make its change.
 * The command then exits with their answer. Until then the caller must change nothing itself. */
void cluster_confirm_or_exit(const char *question);

/* As cluster_try_call, but asks only `server`. The timeout is request->timeout_ms, or a second
 * plus a few round trips. */
enum cli_exit cluster_try_call_server(const Kmw__Server *server, Kmw__Request *request,
                                      Kmw__Reply **ret, struct km_error *error);

/* As cluster_try_call, for a change that must be applied exactly once even if it is retried.
 * Registers a client session and gives the request a sequence number. */
enum cli_exit cluster_call_once(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret);

/* --- cluster status; `cluster_status` is never NULL in these replies --- */

/* Fetches the status from the leader if possible, else from a server with a valid lease, else from
 * any server. */
enum cli_exit cluster_fetch_status(struct km_client *client, Kmw__Reply **ret);

/* Fetches the status from the first server that replies, which may be out of date. */
enum cli_exit cluster_try_status(struct km_client *client, Kmw__Reply **ret,
                                 struct km_error *error);

/* Fetches the status from `server` itself, for facts that only it knows, such as its HSM's state.
 * Returns NULL if the server does not reply within a second plus a few round trips. */
Kmw__Reply *cluster_fetch_server_status(const Kmw__Server *server);

/* Fetches the status from a configured server that is not called `name`, if possible from one with
 * a valid lease. Returns NULL if none replies. */
Kmw__Reply *cluster_fetch_status_except(const char *name);

/* True if `status` is more authoritative than `other`: it is the leader's, or has a valid lease. */
bool cluster_status_outranks(const Kmw__ClusterStatusReply *status,
                             const Kmw__ClusterStatusReply *other);

/* True if the HSM is up or busy. `hsm` may be NULL. */
bool cluster_is_hsm_working(const Kmw__HsmStatus *hsm);

/* Returns the member with `id`, or NULL. */
const Kmw__Server *cluster_find(const Kmw__ClusterStatusReply *status, uint64_t id);

/* As cluster_find, but also finds removed servers. */
const Kmw__Server *cluster_find_any(const Kmw__ClusterStatusReply *status, uint64_t id);

/* Returns the highest feature level that all members support, or 0 if one has not reported its
 * level. */
unsigned cluster_common_level(const Kmw__ClusterStatusReply *status);

/* --- requests that a command cannot do without ---
 *
 * On failure, these log the reason and exit, so the caller must have nothing to undo or to wipe.
 * Their results are borrowed, and live as long as the process. */

/* cluster_try_call with the command's client, for the operation `body`. */
Kmw__Reply *cluster_call_or_exit(ProtobufCMessage *body);

/* Likewise cluster_call_once, within `token` unless that is NULL. */
Kmw__Reply *cluster_change_or_exit(const Kmw__TokenInfo *token, ProtobufCMessage *body);

/* Returns the token with `label`. Its id has 16 bytes. */
const Kmw__TokenInfo *cluster_require_token(struct km_client *client, const char *label);

/* cluster_fetch_status with the command's client. */
const Kmw__ClusterStatusReply *cluster_require_status(void);

/* Returns the selected server: a member or, so that its removal can be completed, the last such
 * server that was removed. `*ret_status`, unless that is NULL, gets the status that lists it. */
const Kmw__Server *cluster_require_server(const struct cluster_selector *selector,
                                          const Kmw__ClusterStatusReply **ret_status);

/* --- membership changes, with the command's client --- */

enum cluster_progress {
    CLUSTER_DONE,
    CLUSTER_PENDING,
    CLUSTER_NOT_BEGUN,
    CLUSTER_IMPOSSIBLE,
    CLUSTER_UNKNOWN, /* the reporting server has no valid lease */
};

/* Determines the progress of a membership change from a status. */
typedef enum cluster_progress (*cluster_progress_fn)(const Kmw__ClusterStatusReply *status,
                                                     const void *arg);

/* Repeats the membership change `request` until it is done or `timeout_s` has passed. The status
 * decides the outcome, because a server replies within a few seconds even if the change takes
 * longer, a lost reply may hide a success, and the leader may change. */
enum cli_exit cluster_reconfigure(Kmw__Request *request, unsigned timeout_s,
                                  cluster_progress_fn progress_of, const void *arg);

/* True if `status` lists a member with this name. */
bool cluster_is_member(const Kmw__ClusterStatusReply *status, const char *name);

#define CLUSTER_TWO_HISTORIES_ADVICE                                                             \
    "stop the servers that were founded or restored by mistake, and keep their data; see \"Two " \
    "histories\" in docs/reference/backup.md"

/* Asks the configured servers that `status` does not list. Returns true, and describes it in
 * `ret`, if one of them serves another history. */
bool cluster_find_other_history(const Kmw__ClusterStatusReply *status, struct km_error *ret);
