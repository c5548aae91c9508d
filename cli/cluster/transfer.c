/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster transfer-leader: makes a named server, or a server in a zone, the leader. Main
 * thread.
 */
#include "cli/client/cluster.h"

#include "common/util/log.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <string.h>

/* The next leader, as the operator named it. Exactly one field is set. */
struct target {
    const char *name;
    const char *zone;
};

static bool matches(const struct target *target, const Kmw__Server *server)
{
    return target->name ? strcmp(server->name, target->name) == 0
                        : strcmp(server->zone, target->zone) == 0;
}

/* Returns true if `server` is a voter that serves. Otherwise `error` gets the reason. */
static bool can_lead(const Kmw__Server *server, struct km_error *error)
{
    if (strcmp(server->role, "voter") != 0) {
        km_error_set(error, "it is a %s" KM_REMEDY "see `keymoot cluster promote`", server->role);
        return false;
    }

    KM_CLEANUP(cluster_free_reply)
    Kmw__Reply *reply = server->is_up ? cluster_fetch_server_status(server) : NULL;
    const char *problem = reply ? reply->cluster_status->problem : "it is not reachable";

    km_error_set(error, "%s", problem);
    return problem[0] == '\0';
}

static void log_unknown_target(const Kmw__ClusterStatusReply *status, const struct target *target)
{
    char list[512] = "";
    size_t len = 0;

    for (size_t i = 0; i < status->n_servers && len < sizeof(list); i++)
        len += (size_t)snprintf(list + len, sizeof(list) - len, "%s%s (zone %s)", i > 0 ? ", " : "",
                                status->servers[i]->name, status->servers[i]->zone);

    km_log(KM_LOG_ERROR, "there is no %s '%s'" KM_REMEDY "the servers are %s",
           target->name ? "server" : "zone", target->name ? target->name : target->zone, list);
}

/* Returns the next leader, or logs why there is none and returns NULL. */
static const Kmw__Server *choose(const Kmw__ClusterStatusReply *status, const struct target *target)
{
    const Kmw__Server *leader = cluster_find(status, status->leader);
    const Kmw__Server *refused = NULL;
    struct km_error error = {0};

    if (leader && matches(target, leader))
        return leader;

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];

        if (!matches(target, server))
            continue;
        if (can_lead(server, &error))
            return server;
        refused = server;
    }

    if (refused)
        km_log(KM_LOG_ERROR, "server %s cannot lead: %s", refused->name, KM_ERROR_TEXT(&error));
    else
        log_unknown_target(status, target);
    return NULL;
}

static enum cluster_progress progress_of(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const Kmw__ClusterTransfer *transfer = arg;

    if (!cluster_find(status, transfer->id))
        return CLUSTER_IMPOSSIBLE;
    return status->leader == transfer->id ? CLUSTER_DONE : CLUSTER_NOT_BEGUN;
}

static void warn_about_preferred_zone(const Kmw__ClusterSettings *settings,
                                      const Kmw__Server *leader)
{
    if (settings && settings->leader_zone[0] != '\0' &&
        strcmp(settings->leader_zone, leader->zone) != 0)
        km_log(KM_LOG_WARN,
               "leadership will return to the preferred zone %s; to prevent that, run `keymoot "
               "cluster set --leader-zone none`",
               settings->leader_zone);
}

enum cli_exit cli_cluster_transfer(void)
{
    Kmw__ClusterTransfer transfer = KMW__CLUSTER_TRANSFER__INIT;
    Kmw__Request request = km_request_of(&transfer.base);
    struct target target = {0};
    unsigned timeout_s = 0;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &target.name, "SERVER", .help = "the next leader"},
        {"zone", KM_OPT_TEXT, &target.zone, "ZONE", .help = "the zone of the next leader"},
        CLUSTER_RECONFIGURE_OPTION(&timeout_s),
        {0},
    };

    cli_parse(options,
              "Give either SERVER or --zone. The next leader must be a voter that is serving. "
              "Changes wait while it catches up and is elected.",
              "--zone eu-west");
    if ((target.name && target.zone) || (!target.name && !target.zone))
        return KM_LOG_FAILURE(CLI_USAGE, "give either a server's name or --zone ZONE");

    timeout_s = cluster_connect_for_reconfigure(timeout_s);
    const Kmw__ClusterStatusReply *status = cluster_require_status();
    const Kmw__Server *server = choose(status, &target);

    if (!server)
        return CLI_REFUSED;

    transfer.id = server->id;
    km_result_set("server=%s id=%" PRIu64 " zone=%s", server->name, server->id, server->zone);
    KM_TRY(cluster_reconfigure(&request, timeout_s, progress_of, &transfer));

    printf("server %s in zone %s is the leader\n", server->name, server->zone);
    km_result_set("changed=%d", server->id != status->leader);
    warn_about_preferred_zone(status->settings, server);
    return CLI_OK;
}
