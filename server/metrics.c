/* SPDX-License-Identifier: Apache-2.0 */
#include "server/metrics.h"

#include "config.h"

#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/health.h"

#include <inttypes.h>

static void begin(FILE *out, const char *name, const char *type, const char *help)
{
    fprintf(out, "# HELP keymoot_%s %s\n# TYPE keymoot_%s %s\n", name, help, name, type);
}

static void put(FILE *out, const char *name, const char *type, const char *help, uint64_t value)
{
    begin(out, name, type, help);
    fprintf(out, "keymoot_%s %" PRIu64 "\n", name, value);
}

static void put_requests(const struct km_metrics *metrics, FILE *out)
{
    static const char *const outcomes[] = {"done", "refused", "asked_again"};
    struct km_request_counts tally;

    begin(out, "requests_total", "counter",
          "Requests by operation: done; refused with an error for the program; or left to another "
          "server or a later try");
    for (unsigned i = 0; km_service_request_counts(metrics->service, i, &tally); i++) {
        const uint64_t n[] = {tally.succeeded, tally.failed, tally.retried};
        for (int k = 0; k < 3; k++)
            fprintf(out, "keymoot_requests_total{operation=\"%s\",outcome=\"%s\"} %" PRIu64 "\n",
                    tally.operation, outcomes[k], n[k]);
    }
}

static void put_connections(const struct km_metrics *metrics, FILE *out)
{
    struct km_client_listener_counts counts;

    km_client_listener_counts(metrics->listener, &counts);
    put(out, "connections", "gauge", "Programs' connections", counts.open_now);
    put(out, "connections_total", "counter", "Programs' connections that were accepted",
        counts.accepted);
    begin(out, "connections_refused_total", "counter",
          "Programs' connections that were closed before their first request");
    const struct {
        const char *why;
        uint64_t n;
    } rows[] = {{"certificate", counts.refused_tls},
                {"limit", counts.refused_limit},
                {"time", counts.timed_out},
                {"malformed", counts.malformed}};

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++)
        fprintf(out, "keymoot_connections_refused_total{why=\"%s\"} %" PRIu64 "\n", rows[i].why,
                rows[i].n);
}

static void put_cluster(const struct km_metrics *metrics, FILE *out)
{
    struct km_replica_status status;
    struct km_member *members = calloc(KM_SERVERS_MAX, sizeof(*members));

    km_replica_status(metrics->replica, &status, members, members ? KM_SERVERS_MAX : 0);
    put(out, "leader", "gauge", "1 on the server that leads", status.leader == metrics->conf->id);
    put(out, "term", "gauge", "Raft's term: it grows with each election", status.term);
    put(out, "commit_index", "gauge", "Newest change that is known to be committed",
        status.commit_index);
    put(out, "applied_index", "gauge", "Newest change that this server has applied",
        status.applied);
    begin(out, "member_up", "gauge", "Whether this server hears that member of the cluster");

    for (size_t i = 0; i < status.n_members; i++)
        fprintf(out, "keymoot_member_up{member=\"%s\",zone=\"%s\"} %d\n", members[i].name,
                members[i].zone, members[i].is_up);
    free(members);
}

static void put_hsm(const struct km_metrics *metrics, FILE *out)
{
    struct km_backend *hsm = km_router_hsm(metrics->backend);
    struct km_hsm_status status;

    if (!hsm)
        return;

    km_hsm_status(hsm, &status);
    put(out, "hsm_up", "gauge", "Whether this server's HSM is in use", status.state == KM_HSM_UP);
    put(out, "hsm_keys_loaded", "gauge", "Keys that are loaded in the HSM now", status.loaded);
    put(out, "hsm_restarts_total", "counter",
        "How often the process of the HSM's library was started again", status.restarts);
}

static bool write_metrics(void *arg, FILE *out)
{
    const struct km_metrics *metrics = arg;

    begin(out, "info", "gauge", "Who this is");
    fprintf(out, "keymoot_info{cluster=\"%s\",server=\"%s\",zone=\"%s\",version=\"%s\"} 1\n",
            metrics->conf->cluster, metrics->conf->name, metrics->conf->zone, PACKAGE_VERSION);
    put(out, "in_service", "gauge", "Whether programs can use keys here now; /health says why not",
        km_service_is_healthy(metrics->service, NULL));
    put(out, "certificate_end_seconds", "gauge",
        "When this server's certificate ends, in seconds since 1970",
        (uint64_t)metrics->certificate_end);
    put_cluster(metrics, out);
    put_hsm(metrics, out);
    put_connections(metrics, out);
    put_requests(metrics, out);
    return true;
}

static bool write_health(void *arg, FILE *out)
{
    const struct km_metrics *metrics = arg;
    struct km_error error = {0};
    bool is_healthy = km_service_is_healthy(metrics->service, &error);

    fprintf(out, "%s\n", is_healthy ? "ok" : error.reason);
    return is_healthy;
}

const struct km_http_page km_metrics_pages[] = {
    {"/metrics", "text/plain; version=0.0.4; charset=utf-8", write_metrics},
    {"/health", "text/plain; charset=utf-8", write_health},
    {0},
};
