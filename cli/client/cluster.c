/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects to the cluster and sends requests as the command's options say. Fetches the most
 * authoritative status, and follows a change of membership to its end. Logs failures. Main thread.
 */
#include "cli/client/cluster.h"

#include "cli/client/approval_wait.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define RECONFIGURE_S 30 /* the least default timeout of a membership change */
#define POLL_INTERVAL_US (200 * 1000)
#define LAG_POLLS_MAX 10 /* polls until a successful change must show in the status */

#define ROUND_TRIP_MS 300      /* assumed until a status is known */
#define ROUND_TRIP_MAX_MS 2000 /* a status that reports more is not believed */

/* How authoritative a status is. The leader hears from all servers. A server without a valid lease
 * may have been removed long ago. */
enum status_rank { RANK_NO_LEASE, RANK_FOLLOWER, RANK_LEADER };

/* These live as long as the process. */
static struct km_client *command_client;
static Kmw__Reply **kept_replies;
static size_t n_kept_replies;

/* The longest round trip between servers in the last status. */
static unsigned longest_round_trip_ms = ROUND_TRIP_MS;

/* --- connecting --- */

struct km_client *cluster_connect(void)
{
    if (!command_client)
        cli_exit_on_failure(
            cluster_open(cli_options.config, cli_options.timeout_s, &command_client));

    return command_client;
}

void cluster_use_client(struct km_client *client)
{
    assert(!command_client);
    command_client = client;
}

unsigned cluster_connect_for_reconfigure(unsigned timeout_s)
{
    assert(!command_client);
    if (timeout_s != 0) {
        cli_options.timeout_s = MIN(timeout_s, CLUSTER_STEP_S);
        cluster_connect();
        return timeout_s;
    }

    cluster_set_default_timeout(CLUSTER_STEP_S);
    unsigned longest_s = km_client_longest_call_ms(cluster_connect()) / 1000;
    return MAX(RECONFIGURE_S, longest_s + CLUSTER_STEP_S);
}

/* --- requests --- */

static enum km_err send_and_tell(call_fn send, struct km_client *client, Kmw__Request *request,
                                 Kmw__Reply **ret, struct km_error *error)
{
    KM_WAITING_FOR("%s", km_request_may_be_slow(request) ? "the cluster to create the key"
                                                         : CLUSTER_ANY_REPLY);

    return send(client, request, ret, error);
}

void cluster_confirm_or_exit(const char *question)
{
    call_hooks.is_dry_run_due = cli_options.confirm.dry_run;
    if (!call_hooks.is_dry_run_due)
        cli_confirm_or_exit(question);
}

/* Does not return. The servers refuse an operation that has no dry run, so nothing can change. */
static void finish_dry_run(call_fn send, struct km_client *client, Kmw__Request request)
{
    struct km_error error = {0};
    Kmw__Reply *reply = NULL;

    request.dry_run = true;
    request.change = NULL;
    fflush(stdout);

    enum cli_exit code = cli_status_of(send_and_tell(send, client, &request, &reply, &error));
    if (code != CLI_OK)
        cli_exit(cli_fail(code, &error));
    if (reply->reason[0] != '\0')
        km_log(KM_LOG_WARN, "%s", reply->reason);

    cluster_free_reply(&reply);
    cli_exit(cli_confirm("" /* a dry run asks nothing */));
}

static enum km_err send_with_options(call_fn send, struct km_client *client, Kmw__Request *request,
                                     Kmw__Reply **ret, struct km_error *error)
{
    bool is_part_of_login = request->op_case == KMW__REQUEST__OP_TOKEN_LIST ||
                            request->op_case == KMW__REQUEST__OP_LOGIN;

    if (call_hooks.is_dry_run_due && !is_part_of_login)
        finish_dry_run(send, client, *request);

    for (uint64_t previous = 0, pending;; previous = pending) {
        enum km_err err = send_and_tell(send, client, request, ret, error);
        if (err != KM_ERR_PENDING || !error)
            return err;

        pending = error->request.approval_id;
        KM_TRY(approval_obtain(client, request, pending, previous, error));
    }
}

void cluster_apply_options(const struct cli_command *command)
{
    call_hooks.wrap = send_with_options;
    if (command->flags & CLI_TAKES_WAIT)
        call_hooks.approval_remedy =
            "keep the same arguments, and add --wait to wait for the votes";
}

enum cli_exit cluster_call_once(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret)
{
    struct km_error error = {0};
    Kmw__Change change;

    enum cli_exit code = cli_status_of(cluster_try_register(client, &change, &error));
    if (code != CLI_OK)
        return cli_fail(code, &error);

    request->change = &change;
    code = CLI_LOGGED(cluster_try_call, client, request, ret);
    request->change = NULL;
    return code;
}

/* --- the status, and requests to single servers --- */

static void remember_round_trips(const Kmw__ClusterStatusReply *status)
{
    longest_round_trip_ms = 0;

    for (size_t i = 0; i < status->n_servers; i++) {
        unsigned round_trip_ms = status->servers[i]->round_trip_us / 1000;

        if (round_trip_ms > longest_round_trip_ms && round_trip_ms <= ROUND_TRIP_MAX_MS)
            longest_round_trip_ms = round_trip_ms;
    }
}

/* Returns the timeout for one request to one server, which may be in another region. It allows for
 * connecting and for lost packets, but is short enough if the server is down. */
static unsigned single_server_timeout_ms(void)
{
    return 1000 /* ms */ + 12 /* round trips */ * longest_round_trip_ms;
}

enum cli_exit cluster_try_status(struct km_client *client, Kmw__Reply **ret, struct km_error *error)
{
    Kmw__ClusterStatus status = KMW__CLUSTER_STATUS__INIT;
    Kmw__Request request = km_request_of(&status.base);

    KM_TRY(cli_status_of(cluster_try_call(client, &request, ret, error)));
    remember_round_trips((*ret)->cluster_status);
    return CLI_OK;
}

static enum status_rank rank(const Kmw__ClusterStatusReply *status)
{
    if (!status->lease_valid)
        return RANK_NO_LEASE;
    return status->answered_by == status->leader ? RANK_LEADER : RANK_FOLLOWER;
}

bool cluster_status_outranks(const Kmw__ClusterStatusReply *status,
                             const Kmw__ClusterStatusReply *other)
{
    return rank(status) > rank(other);
}

/* Leaves `server` in `conf`, after any other addresses that `conf` has for it. */
static void keep_only(struct km_client_conf *conf, const struct km_client_server *server)
{
    size_t n = 0;

    for (size_t i = 0; i < conf->n_servers && n < KM_SERVERS_MAX - 1; i++)
        if (strcmp(conf->servers[i].name, server->name) == 0 &&
            strcmp(conf->servers[i].address, server->address) != 0)
            conf->servers[n++] = conf->servers[i];

    conf->servers[n] = *server;
    conf->n_servers = n + 1;
}

struct km_client *cluster_open_server(const char *config, const struct km_client_server *server,
                                      unsigned timeout_ms, bool is_pinned)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_client *client = NULL;

    if (cluster_read_conf(config, &conf) != CLI_OK)
        return NULL;

    keep_only(&conf, server);
    conf.is_failure_expected = true;
    conf.is_pinned = is_pinned;
    conf.connect_timeout_ms = timeout_ms;
    km_client_conf_set_timeout(&conf, timeout_ms);
    return cluster_open_conf(config, &conf, &client) == CLI_OK ? client : NULL;
}

/* Fetches the status from `server` only. Returns NULL if it does not reply. */
static Kmw__Reply *fetch_single_status(const struct km_client_server *server)
{
    KM_WAITING_FOR("server %s", server->name);
    KM_CLEANUP(cluster_free_client)
    struct km_client *client = cluster_open_server(
        cli_options.config, server, single_server_timeout_ms(), false /* is_pinned */);
    Kmw__Reply *reply = NULL;

    if (!client || cluster_try_status(client, &reply, NULL) != CLI_OK)
        return NULL;
    return reply;
}

/* Replaces `*best` with the status from `server` if that ranks higher. */
static void improve_status(const struct km_client_server *server, Kmw__Reply **best)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = fetch_single_status(server);

    if (reply &&
        (!*best || cluster_status_outranks(reply->cluster_status, (*best)->cluster_status))) {
        cluster_free_reply(best);
        *best = KM_TAKE(reply);
    }
}

const char *cluster_host_of(const char *address, char ret[CLUSTER_HOST_SIZE])
{
    bool has_brackets = address[0] == '[';
    const char *host = address + has_brackets;

    snprintf(ret, CLUSTER_HOST_SIZE, "%.*s", (int)strcspn(host, has_brackets ? "]" : ":"), host);
    return ret;
}

Kmw__Reply *cluster_fetch_server_status(const Kmw__Server *server)
{
    struct km_client_server entry = cluster_address_of(server);

    return fetch_single_status(&entry);
}

enum cli_exit cluster_try_call_server(const Kmw__Server *server, Kmw__Request *request,
                                      Kmw__Reply **ret, struct km_error *error)
{
    KM_WAITING_FOR("server %s", server->name);
    struct km_client_server entry = cluster_address_of(server);
    unsigned timeout_ms = request->timeout_ms ? request->timeout_ms : single_server_timeout_ms();
    KM_CLEANUP(cluster_free_client)
    struct km_client *client =
        cluster_open_server(cli_options.config, &entry, timeout_ms, true /* is_pinned */);

    if (!client)
        return CALL_FAILURE(CLI_FAILED, error, "cannot create a client for server %s",
                            server->name);

    return cli_status_of(cluster_try_call(client, request, ret, error));
}

enum cli_exit cluster_fetch_status(struct km_client *client, Kmw__Reply **ret)
{
    struct km_error error = {0};
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    Kmw__Reply *best = NULL;

    enum cli_exit code = cluster_try_status(client, &best, &error);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    if (rank(best->cluster_status) != RANK_LEADER &&
        cluster_read_conf(cli_options.config, &conf) == CLI_OK) {
        for (size_t i = 0; i < conf.n_servers && rank(best->cluster_status) != RANK_LEADER; i++) {
            const Kmw__Server *leader =
                cluster_find(best->cluster_status, best->cluster_status->leader);
            bool is_leader = leader && strcmp(leader->name, conf.servers[i].name) == 0;

            if (is_leader || rank(best->cluster_status) == RANK_NO_LEASE)
                improve_status(&conf.servers[i], &best);
        }
    }

    *ret = best;
    return CLI_OK;
}

bool cluster_is_member(const Kmw__ClusterStatusReply *status, const char *name)
{
    for (size_t i = 0; i < status->n_servers; i++)
        if (strcmp(status->servers[i]->name, name) == 0)
            return true;
    return false;
}

static bool serves_other_history(const Kmw__ClusterStatusReply *status, ProtobufCBinaryData history)
{
    return status->lease_valid && history.len > 0 && status->history.len == history.len &&
           memcmp(status->history.data, history.data, history.len) != 0;
}

bool cluster_find_other_history(const Kmw__ClusterStatusReply *status, struct km_error *ret)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    if (cluster_read_conf(cli_options.config, &conf) != CLI_OK)
        return false;

    /* Skip the members, because their links compare histories, and the status shows a mismatch. */
    for (size_t i = 0; i < conf.n_servers; i++) {
        if (cluster_is_member(status, conf.servers[i].name))
            continue;

        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = fetch_single_status(&conf.servers[i]);
        if (reply && serves_other_history(reply->cluster_status, status->history)) {
            km_error_set(ret, "there are two clusters named %s: server %s has another history",
                         conf.cluster, conf.servers[i].name);
            return true;
        }
    }

    return false;
}

Kmw__Reply *cluster_fetch_status_except(const char *name)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    Kmw__Reply *best = NULL;

    if (cluster_read_conf(cli_options.config, &conf) != CLI_OK)
        return NULL;

    for (size_t i = 0; i < conf.n_servers && !(best && best->cluster_status->lease_valid); i++)
        if (strcmp(conf.servers[i].name, name) != 0)
            improve_status(&conf.servers[i], &best);

    return best;
}

/* --- changes of membership --- */

static enum cli_exit fetch_progress(cluster_progress_fn progress_of, const void *arg,
                                    enum cluster_progress *ret)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(cluster_fetch_status(cluster_connect(), &reply));

    *ret = reply->cluster_status->lease_valid ? progress_of(reply->cluster_status, arg)
                                              : CLUSTER_UNKNOWN;
    return CLI_OK;
}

/* After a successful change, the status may come from a server that has not applied it yet. The
 * number of polls is bounded, because a removed server never applies it. */
static enum cli_exit poll_while_lagging(cluster_progress_fn progress_of, const void *arg,
                                        int64_t end_ms, enum cluster_progress *progress)
{
    for (int polls = 0; polls < LAG_POLLS_MAX; polls++) {
        bool is_lagging = *progress == CLUSTER_NOT_BEGUN || *progress == CLUSTER_UNKNOWN;

        if (!is_lagging || km_boot_ms() >= end_ms)
            break;

        usleep(POLL_INTERVAL_US);
        KM_TRY(fetch_progress(progress_of, arg, progress));
    }

    return CLI_OK;
}

enum cli_exit cluster_reconfigure(Kmw__Request *request, unsigned timeout_s,
                                  cluster_progress_fn progress_of, const void *arg)
{
    KM_WAITING_FOR("the cluster to complete the change");
    const int64_t start_ms = km_boot_ms() - approval_wait.spent_ms;
    enum cluster_progress progress = CLUSTER_UNKNOWN;

    for (;;) {
        struct km_error error = {0};
        enum cli_exit result =
            cli_status_of(cluster_try_call(cluster_connect(), request, NULL, &error));
        const int64_t end_ms = start_ms + approval_wait.spent_ms + (int64_t)timeout_s * 1000;

        /* Give up after a failed --wait, because a retry could open a new approval. */
        if (result != CLI_OK && approval_wait.has_failed)
            return cli_fail(result, &error);

        enum cli_exit code = fetch_progress(progress_of, arg, &progress);
        if (code == CLI_OK && result == CLI_OK)
            code = poll_while_lagging(progress_of, arg, end_ms, &progress);
        if (code != CLI_OK)
            return result == CLI_OK ? CLI_OK : code;

        /* A successful reply is not enough while a new standby is still catching up. */
        if (progress == CLUSTER_DONE || (result == CLI_OK && progress != CLUSTER_PENDING))
            return CLI_OK;

        /* While the change is in progress, a refusal concerns only the repeated request. If the
         * change has not begun, the refusal is final. */
        bool is_final =
            result != CLI_UNREACHABLE && progress != CLUSTER_PENDING && progress != CLUSTER_UNKNOWN;

        if (is_final || progress == CLUSTER_IMPOSSIBLE || km_boot_ms() >= end_ms) {
            if (progress == CLUSTER_PENDING)
                km_log(KM_LOG_ERROR,
                       "the change is not finished after %u s" KM_REMEDY
                       "see `keymoot cluster status`",
                       timeout_s);
            else
                cli_fail(result, &error);
            return result == CLI_OK ? CLI_UNREACHABLE : result;
        }

        usleep(POLL_INTERVAL_US);
    }
}

/* --- lookups, and calls that exit on failure --- */

bool cluster_is_hsm_working(const Kmw__HsmStatus *hsm)
{
    return hsm && (strcmp(hsm->state, "up") == 0 || strcmp(hsm->state, "busy") == 0);
}

const Kmw__Server *cluster_find(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    for (size_t i = 0; i < status->n_servers; i++)
        if (status->servers[i]->id == id)
            return status->servers[i];

    return NULL;
}

const Kmw__Server *cluster_find_any(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    for (size_t i = 0; i < status->n_removed; i++)
        if (status->removed[i]->id == id)
            return status->removed[i];
    return cluster_find(status, id);
}

static Kmw__Reply *keep_reply(Kmw__Reply *reply)
{
    assert(reply);
    kept_replies = reallocarray(kept_replies, n_kept_replies + 1, sizeof(*kept_replies));
    km_check_allocation(kept_replies != NULL);
    kept_replies[n_kept_replies++] = reply;
    return reply;
}

Kmw__Reply *cluster_call_or_exit(ProtobufCMessage *body)
{
    Kmw__Request request = km_request_of(body);
    Kmw__Reply *reply = NULL;

    cli_exit_on_failure(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));
    return keep_reply(reply);
}

Kmw__Reply *cluster_change_or_exit(const Kmw__TokenInfo *token, ProtobufCMessage *body)
{
    Kmw__Request request = km_request_of(body);
    Kmw__Reply *reply = NULL;

    if (token)
        request.token = token->id;
    cli_exit_on_failure(cluster_call_once(cluster_connect(), &request, &reply));
    return keep_reply(reply);
}

const Kmw__TokenInfo *cluster_require_token(struct km_client *client, const char *label)
{
    struct km_error error = {0};
    Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;

    enum cli_exit code = cli_status_of(call_find_token(client, label, &reply, &token, &error));
    if (code != CLI_OK)
        cli_exit(cli_fail(code, &error));

    keep_reply(reply);
    return token;
}

const Kmw__ClusterStatusReply *cluster_require_status(void)
{
    Kmw__Reply *reply = NULL;

    cli_exit_on_failure(cluster_fetch_status(cluster_connect(), &reply));
    return keep_reply(reply)->cluster_status;
}

static const Kmw__Server *find_last_selected(const struct cluster_selector *selector,
                                             Kmw__Server *const *servers, size_t n)
{
    while (n-- > 0)
        if (selector->name ? strcmp(servers[n]->name, selector->name) == 0
                           : servers[n]->id == selector->id)
            return servers[n];
    return NULL;
}

const Kmw__Server *cluster_require_server(const struct cluster_selector *selector,
                                          const Kmw__ClusterStatusReply **ret_status)
{
    bool has_name = selector->name != NULL;
    bool has_id = selector->id != 0;

    if (has_name == has_id)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "give either a server's name or --id" KM_REMEDY
                                           "see `keymoot cluster status`"));

    const Kmw__ClusterStatusReply *status = cluster_require_status();
    if (ret_status)
        *ret_status = status;

    const Kmw__Server *server = find_last_selected(selector, status->servers, status->n_servers);
    if (!server)
        server = find_last_selected(selector, status->removed, status->n_removed);
    if (server)
        return server;

    if (selector->name)
        cli_exit(KM_LOG_FAILURE(CLI_NOT_FOUND,
                                "the cluster has no server named %s" KM_REMEDY
                                "see `keymoot cluster status`",
                                selector->name));
    cli_exit(KM_LOG_FAILURE(CLI_NOT_FOUND,
                            "the cluster has no server %u" KM_REMEDY "see `keymoot cluster status`",
                            selector->id));
}

unsigned cluster_common_level(const Kmw__ClusterStatusReply *status)
{
    unsigned level = status->n_servers > 0 ? status->servers[0]->feature_level : 0;

    for (size_t i = 1; i < status->n_servers; i++)
        level = MIN(level, status->servers[i]->feature_level);
    return level;
}
