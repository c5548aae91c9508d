/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses the servers that a drill affects, refuses a fault that the cluster would not survive, and
 * decides whether the cluster is fully healthy. Main thread.
 */
#include "cli/drill/drill.h"

#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/hsm_count.h"

#include <inttypes.h>
#include <netdb.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>

static bool is_voter(const Kmw__Server *server)
{
    return strcmp(server->role, "voter") == 0;
}

enum cli_exit drill_check_status(const Kmw__ClusterStatusReply *status)
{
    if (status->n_servers > KM_SERVERS_MAX)
        return KM_LOG_FAILURE(CLI_FAILED, "drill: the cluster's status has too many servers");

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];

        if (!server->name[0] || !server->address[0] || !server->peer_address[0])
            return KM_LOG_FAILURE(
                CLI_FAILED,
                "drill: the cluster's status lacks the name or an address of server %" PRIu64,
                server->id);
        if (!server->is_up)
            return KM_LOG_FAILURE(CLI_REFUSED,
                                  "drill: server %s is down already" KM_REMEDY
                                  "a drill needs all servers up",
                                  server->name);
    }

    return CLI_OK;
}

/* --- HSMs --- */

/* Returns the number of HSMs that `server` needs for a new key, or 0 if it has no working HSM.
 * Adds a working HSM to `count`, which may be NULL. */
static unsigned hsms_needed_by(const Kmw__Server *server, struct km_hsm_count *count)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = cluster_fetch_server_status(server);
    const Kmw__HsmStatus *hsm = reply ? reply->cluster_status->hsm : NULL;

    if (!hsm || !cluster_is_hsm_working(hsm))
        return 0;

    if (count)
        km_hsm_count_add_server(count, server->name, hsm);
    return MAX(km_hsms_needed(hsm), 1);
}

bool drill_hsm_works(const Kmw__Server *server)
{
    return hsms_needed_by(server, NULL) > 0;
}

/* Returns the number of working HSMs that the fault leaves. `*ret_needed` is the number that a new
 * key needs, or 0 if the cluster has no HSM. */
static unsigned count_hsms_left(const struct drill_fault *fault, unsigned *ret_needed)
{
    struct km_hsm_count left = {0};

    *ret_needed = 0;
    for (size_t i = 0; i < fault->status->n_servers; i++) {
        const Kmw__Server *server = fault->status->servers[i];
        unsigned n_needed = hsms_needed_by(server, drill_is_target(fault, server) ? NULL : &left);

        *ret_needed = MAX(*ret_needed, n_needed);
    }

    return left.n;
}

enum km_err drill_check_hsms(const struct drill_fault *fault, struct km_error *error)
{
    unsigned n_needed;
    unsigned n_left = count_hsms_left(fault, &n_needed);

    if (n_left < n_needed)
        return km_fail(error, KM_ERR_DENIED,
                       "too few HSMs would be left: %u, and the servers need %u (min_hsms)", n_left,
                       n_needed);
    return KM_OK;
}

static enum km_err check_hsm_target(const struct drill_fault *fault, struct km_error *error)
{
    unsigned n_needed;

    if (drill_hsm_works(fault->targets[0]) && count_hsms_left(fault, &n_needed) > 0)
        return KM_OK;

    return km_fail(error, KM_ERR_DENIED,
                   "server %s and at least one other server need a working HSM",
                   fault->targets[0]->name);
}

/* --- partitions --- */

/* A socket can be bound only to an address of this machine. */
static bool is_this_machine(const char *host)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
    struct addrinfo *list = NULL;
    bool is_local = false;

    if (getaddrinfo(host, NULL, &hints, &list) != 0)
        return false;

    for (const struct addrinfo *at = list; at && !is_local; at = at->ai_next) {
        KM_CLEANUP(km_closep) int fd = socket(at->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);

        is_local = fd >= 0 && bind(fd, at->ai_addr, at->ai_addrlen) == 0;
    }

    freeaddrinfo(list);
    return is_local;
}

/* The firewall rules isolate the whole machine of `target`. */
static enum km_err check_isolation(const struct drill_fault *fault, const Kmw__Server *target,
                                   struct km_error *error)
{
    char host[CLUSTER_HOST_SIZE];
    char other_host[CLUSTER_HOST_SIZE];

    cluster_host_of(target->address, host);
    for (size_t i = 0; i < fault->status->n_servers; i++) {
        const Kmw__Server *other = fault->status->servers[i];

        if (!drill_is_target(fault, other) &&
            strcmp(host, cluster_host_of(other->address, other_host)) == 0)
            return km_fail(error, KM_ERR_DENIED,
                           "servers %s and %s share a machine, so both would be isolated",
                           target->name, other->name);
    }

    if (is_this_machine(host))
        return km_fail(error, KM_ERR_DENIED,
                       "server %s is on this machine, so the drill would isolate itself" KM_REMEDY
                       "run it from another machine",
                       target->name);
    return KM_OK;
}

/* --- choosing --- */

bool drill_is_target(const struct drill_fault *fault, const Kmw__Server *server)
{
    for (size_t i = 0; i < fault->n_targets; i++)
        if (fault->targets[i] == server)
            return true;
    return false;
}

static bool should_target(const struct drill_fault *fault, const Kmw__Server *server,
                          const char *name, size_t quorum)
{
    switch (fault->drill->target) {
    case TARGET_LEADER:
        return server->is_leader;
    case TARGET_SERVER:
    case TARGET_HSM:
    case TARGET_DISK:
    case TARGET_CERTIFICATE:
        return strcmp(server->name, name) == 0;
    case TARGET_ZONE:
        return strcmp(server->zone, name) == 0;
    case TARGET_MAJORITY: /* spares the leader */
        return server->id != fault->status->leader && is_voter(server) && fault->n_targets < quorum;
    }

    return false;
}

enum km_err drill_choose_targets(struct drill_fault *fault, const char *name,
                                 struct km_error *error)
{
    const Kmw__ClusterStatusReply *status = fault->status;
    const enum drill_target kind = fault->drill->target;
    size_t n_voters = 0;
    size_t n_left = 0;

    for (size_t i = 0; i < status->n_servers; i++)
        n_voters += is_voter(status->servers[i]);

    const size_t quorum = n_voters / 2 + 1;
    fault->n_targets = 0;
    for (size_t i = 0; i < status->n_servers; i++) {
        if (should_target(fault, status->servers[i], name, quorum))
            fault->targets[fault->n_targets++] = status->servers[i];
        else
            n_left += is_voter(status->servers[i]);
    }

    if (fault->n_targets == 0)
        return km_fail(error, KM_ERR_DENIED,
                       "no such server or zone" KM_REMEDY "see `keymoot cluster status`");
    if (kind != TARGET_MAJORITY && n_left < quorum)
        return km_fail(error, KM_ERR_DENIED,
                       "only %zu of %zu voters would be left, which is not a quorum" KM_REMEDY
                       "use lose-quorum to test an outage",
                       n_left, n_voters);
    if (kind == TARGET_HSM)
        return check_hsm_target(fault, error);

    for (size_t i = 0; kind == TARGET_ZONE && i < fault->n_targets; i++)
        KM_TRY(check_isolation(fault, fault->targets[i], error));
    return KM_OK;
}

/* --- health --- */

bool drill_reports_problem(const Kmw__Server *server)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = cluster_fetch_server_status(server);
    return reply && reply->cluster_status->problem[0] != '\0';
}

static enum km_err check_own_status(const Kmw__Server *server, const Kmw__ClusterStatusReply *own,
                                    uint64_t commit_index, struct km_error *error)
{
    const Kmw__Server *self = own ? cluster_find(own, server->id) : NULL;

    if (!self)
        return km_fail(error, KM_ERR_BUSY, "server %s does not answer at %s", server->name,
                       server->address);
    if (own->problem[0] != '\0' || !own->lease_valid)
        return km_fail(error, KM_ERR_BUSY, "server %s does not serve: %s", server->name,
                       own->problem[0] != '\0' ? own->problem : "it has no lease");
    if (own->master_key_warning[0] != '\0')
        return km_fail(error, KM_ERR_BUSY, "server %s: %s", server->name, own->master_key_warning);
    for (size_t i = 0; i < own->n_warnings; i++)
        if (strcmp(own->warnings[i]->topic, "restart") == 0)
            return km_fail(error, KM_ERR_BUSY, "%s", own->warnings[i]->message);
    if (self->applied < commit_index)
        return km_fail(error, KM_ERR_BUSY, "server %s has not caught up", server->name);
    if (own->hsm && !cluster_is_hsm_working(own->hsm))
        return km_fail(error, KM_ERR_BUSY, "the HSM of server %s is %s", server->name,
                       own->hsm->state);
    return KM_OK;
}

static enum km_err check_server(const Kmw__Server *server, uint64_t commit_index,
                                struct km_error *error)
{
    if (!server->is_up)
        return km_fail(error, KM_ERR_BUSY, "server %s is down", server->name);
    if (strcmp(server->role, "spare") == 0) /* it has no copy of the log */
        return KM_OK;

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = cluster_fetch_server_status(server);
    return check_own_status(server, reply ? reply->cluster_status : NULL, commit_index, error);
}

enum km_err drill_check_health(struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (cluster_try_status(cluster_connect(), &reply, error) != CLI_OK)
        return KM_ERR_BUSY;

    const Kmw__ClusterStatusReply *status = reply->cluster_status;
    if (status->leader == 0)
        return km_fail(error, KM_ERR_BUSY, "there is no leader");
    for (size_t i = 0; i < status->n_servers; i++)
        KM_TRY(check_server(status->servers[i], status->commit_index, error));

    return KM_OK;
}
