/* SPDX-License-Identifier: Apache-2.0
 *
 * The /metrics and /health pages. Metric names follow the Prometheus naming conventions. Runs on
 * the HTTP server's thread, and reads only state that any thread may read.
 */
#include "server/metrics.h"

#include "common/util/clock.h"
#include "config.h"

#include "server/audit/audit.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/alert_queue.h"
#include "server/service/health.h"
#include "server/store/store_alerts.h"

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

static void put_request_count(FILE *out, const char *operation, const char *outcome, uint64_t n)
{
    fprintf(out, "keymoot_requests_total{operation=\"%s\",outcome=\"%s\"} %" PRIu64 "\n", operation,
            outcome, n);
}

static void put_requests(const struct km_metrics *metrics, FILE *out)
{
    struct km_request_counts counts;

    begin(out, "requests_total", "counter",
          "Requests by operation and outcome; retry means that the client was told to try again");

    for (unsigned i = 0; km_service_request_counts(metrics->service, i, &counts); i++) {
        put_request_count(out, counts.operation, "success", counts.succeeded);
        put_request_count(out, counts.operation, "error", counts.failed);
        put_request_count(out, counts.operation, "retry", counts.retried);
    }
}

static void put_alerts(const struct km_metrics *metrics, FILE *out)
{
    struct km_alert_queue *queue = km_service_alert_queue(metrics->service);
    struct km_alert_totals totals = km_store_alert_totals(metrics->store);

    put(out, "alerts_open", "gauge", "Alerts in the cluster that no officer has cleared",
        totals.open);
    put(out, "identities_blocked", "gauge", "Identities that an open alert blocks", totals.blocked);
    put(out, "rate_limited_total", "counter", "Requests that a rate limit of the policy refused",
        km_service_rate_limited(metrics->service));

    begin(out, "alert_events_total", "counter", "Requests that raised an alert or added to one");

    for (enum km_alert_kind kind = 0; kind < KM_N_ALERT_KINDS; kind++)
        fprintf(out, "keymoot_alert_events_total{kind=\"%s\"} %" PRIu64 "\n", km_alert_kinds[kind],
                km_alert_queue_total(queue, kind));
}

static void put_connections(const struct km_metrics *metrics, FILE *out)
{
    struct km_client_listener_counts counts;

    km_client_listener_counts(metrics->listener, &counts);
    put(out, "client_connections", "gauge", "Open client connections", counts.open_now);
    put(out, "client_connections_accepted_total", "counter", "Accepted client connections",
        counts.accepted);
    begin(out, "client_connections_rejected_total", "counter",
          "Client connections that were closed before their first request");

    const struct {
        const char *reason;
        uint64_t n;
    } rows[] = {{"certificate", counts.refused_tls},
                {"limit", counts.refused_limit},
                {"timeout", counts.timed_out},
                {"malformed", counts.malformed}};

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++)
        fprintf(out, "keymoot_client_connections_rejected_total{reason=\"%s\"} %" PRIu64 "\n",
                rows[i].reason, rows[i].n);
}

static void put_cluster(const struct km_metrics *metrics, FILE *out)
{
    struct km_replica_status status;
    struct km_member *members = calloc(KM_SERVERS_MAX, sizeof(*members));

    km_replica_status(metrics->replica, &status, members, members ? KM_SERVERS_MAX : 0);
    put(out, "raft_is_leader", "gauge", "1 if this server is the Raft leader",
        status.leader == metrics->conf->id);
    put(out, "raft_term", "gauge", "Current Raft term", status.term);
    put(out, "raft_commit_index", "gauge", "Index of the last log entry known to be committed",
        status.commit_index);
    put(out, "raft_applied_index", "gauge",
        "Index of the last log entry that this server has applied", status.applied);

    begin(out, "member_up", "gauge", "1 if this server is in contact with the cluster member");

    for (size_t i = 0; i < status.n_members; i++)
        fprintf(out, "keymoot_member_up{member=\"%s\",zone=\"%s\"} %d\n", members[i].name,
                members[i].zone, members[i].is_up);

    begin(out, "member_round_trip_seconds", "gauge",
          "Shortest recent round trip to the cluster member");

    for (size_t i = 0; i < status.n_members; i++)
        if (members[i].round_trip_us != 0)
            fprintf(out, "keymoot_member_round_trip_seconds{member=\"%s\",zone=\"%s\"} %.6f\n",
                    members[i].name, members[i].zone, members[i].round_trip_us / 1e6);
    free(members);
}

static void put_hsm(const struct km_metrics *metrics, FILE *out)
{
    struct km_backend *hsm = km_router_hsm(metrics->backend);
    struct km_hsm_status status;

    if (!hsm)
        return;

    km_hsm_status(hsm, &status);
    put(out, "hsm_up", "gauge", "1 if this server's HSM is available", status.state == KM_HSM_UP);
    put(out, "hsm_keys_loaded", "gauge", "Keys currently loaded in the HSM", status.loaded);
    put(out, "hsm_restarts_total", "counter", "Restarts of the process that runs the HSM's library",
        status.restarts);
}

static void count_lockout(void *arg, const char *identity, uint64_t user_type, uint32_t failed)
{
    (void)identity, (void)user_type;
    *(uint64_t *)arg += failed >= KM_PIN_TRIES;
}

static void put_lockouts(const struct km_metrics *metrics, FILE *out)
{
    uint64_t n = 0;

    km_store_each_pin_failures(metrics->store, NULL /* all tokens */, count_lockout, &n);
    put(out, "pin_lockouts", "gauge", "Pairs of a PIN and an identity for which it is locked", n);
}

static void put_audit(const struct km_metrics *metrics, FILE *out)
{
    struct km_audit_status status;

    km_audit_status(metrics->audit, &status);
    put(out, "audit_bytes", "gauge", "Size of this server's audit log", status.bytes);
    put(out, "audit_limit_bytes", "gauge", "Size that the quota and the disk allow the audit log",
        status.limit_bytes);
    put(out, "audit_copy_bytes", "gauge", "Size of the copies of other servers' audit logs",
        status.copy_bytes);
    put(out, "audit_disk_free_bytes", "gauge", "Free space on the disk of the audit log",
        status.free_bytes);
    put(out, "audit_disk_reserve_bytes", "gauge", "Free space below which applications are refused",
        status.reserve_bytes);
    put(out, "audit_early_drops_total", "counter",
        "Segments of the audit log that were dropped before their retention ended",
        status.early_drops);
    put(out, "audit_damage_timestamp_seconds", "gauge",
        "When the audit log was last found damaged, as a Unix time, or 0", status.damage_ms / 1000);
    put(out, "audit_warnings", "gauge", "Warnings about the audit log; see /health",
        status.n_warnings);
}

/* A server whose certificate seems invalid reaches nobody, so only these pages can report it. */
static bool check_health(const struct km_metrics *metrics, struct km_error *error)
{
    long long now_s = km_certificate_time_s();

    if (now_s >= metrics->certificate_start && now_s <= metrics->certificate_end)
        return km_service_is_healthy(metrics->service, error);

    km_error_set(error, "this server's certificate %s, or its clock is wrong",
                 now_s < metrics->certificate_start ? "is not valid yet" : "has expired");
    return false;
}

static bool write_metrics(void *arg, FILE *out)
{
    const struct km_metrics *metrics = arg;

    begin(out, "server_info", "gauge", "Identity and version of this server");
    fprintf(out, "keymoot_server_info{cluster=\"%s\",server=\"%s\",zone=\"%s\",version=\"%s\"} 1\n",
            metrics->conf->cluster, metrics->conf->name, metrics->conf->zone, PACKAGE_VERSION);
    put(out, "healthy", "gauge", "1 if applications can use keys on this server; see /health",
        check_health(metrics, NULL));
    put(out, "certificate_expiry_timestamp_seconds", "gauge",
        "Expiry of this server's certificate, as a Unix time", (uint64_t)metrics->certificate_end);

    put_cluster(metrics, out);
    put_hsm(metrics, out);
    put_lockouts(metrics, out);
    put_audit(metrics, out);
    put_connections(metrics, out);
    put_requests(metrics, out);
    put_alerts(metrics, out);
    return true;
}

static bool write_health(void *arg, FILE *out)
{
    const struct km_metrics *metrics = arg;
    struct km_error error = {0};
    struct km_audit_status audit;
    bool is_healthy = check_health(metrics, &error);

    fprintf(out, "%s\n", is_healthy ? "ok" : error.reason);

    km_audit_status(metrics->audit, &audit);
    for (size_t i = 0; i < audit.n_warnings; i++)
        fprintf(out, "warning: %s\n", audit.warnings[i].reason);
    return is_healthy;
}

const struct km_http_page km_metrics_pages[] = {
    {"/metrics", "text/plain; version=0.0.4; charset=utf-8", write_metrics},
    {"/health", "text/plain; charset=utf-8", write_health},
    {0},
};
