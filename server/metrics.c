/* SPDX-License-Identifier: Apache-2.0
 *
 * The metrics that describe a server's state; server/service/call/statistics.c has those of
 * requests. Names follow the Prometheus conventions. Reads only state that any thread may read.
 */
#include "config.h"

#include "server/metrics.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/audit/audit.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/call/statistics.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/state.h"
#include "server/service/state/findings.h"
#include "server/store/store_alerts.h"
#include "server/store/store_approval.h"
#include "server/store/store_identity.h"
#include "server/store/store_policy.h"
#include "server/store/store_table.h"

#include <inttypes.h>
#include <raft.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/statvfs.h>

#define LOOP_STALL_MS 5000 /* without a turn of the event loop, until /live fails */

#define EXPIRIES_MAX 32 /* identities that are named: so many valid ones, and so many expired */

/* Each named approval is a new series and a notification, so applications get only a few. */
#define CLIENT_APPROVALS_MAX 8
#define APPROVALS_PER_CLIENT 2

/* A server whose certificate seems invalid reaches nobody, so only these pages can report it. */
static bool check_health(const struct km_metrics *metrics, struct km_error *error)
{
    long long now_s = km_certificate_time_s();
    struct km_validity certificate = km_service_certificate(metrics->service);

    if (now_s >= certificate.start_s && now_s <= certificate.end_s)
        return km_service_is_healthy(metrics->service, error);

    km_error_set(error, "this server's certificate %s, or its clock is wrong",
                 now_s < certificate.start_s ? "is not valid yet" : "has expired");
    return false;
}

static void collect_server(const struct km_metrics *metrics, struct km_samples *out)
{
    const struct km_server_conf *conf = metrics->conf;

    km_samples_begin(out, "server_info", "gauge", "Identity and version of this server");
    km_samples_add(out,
                   KM_LABELS("cluster", conf->cluster, "server", conf->name, "zone", conf->zone,
                             "version", PACKAGE_VERSION),
                   1);

    km_samples_gauge(out, "healthy", "1 if applications can use keys on this server; see /health",
                     check_health(metrics, NULL));
    km_samples_gauge(out, "time_seconds", "This server's clock, as a Unix time",
                     (double)km_utc_ms() / 1e3);
    km_samples_gauge(out, "start_time_seconds", "When this server started, as a Unix time",
                     (double)metrics->start_ms / 1e3);
    km_samples_gauge(out, "certificate_expiry_timestamp_seconds",
                     "Expiry of this server's certificate, as a Unix time",
                     (double)km_service_certificate(metrics->service).end_s);
}

static void collect_members(const struct km_replica_status *status, const struct km_member *members,
                            struct km_samples *out)
{
    const struct km_member *end = members + status->n_members;

    km_samples_begin(out, "member_up", "gauge", "1 if this server is in contact with the member");
    for (const struct km_member *member = members; member < end; member++)
        km_samples_add(out, KM_LABELS("member", member->name, "zone", member->zone), member->is_up);

    km_samples_begin(out, "member_is_voter", "gauge", "1 if the member counts towards the quorum");
    for (const struct km_member *member = members; member < end; member++)
        km_samples_add(out, KM_LABELS("member", member->name, "zone", member->zone),
                       member->role == RAFT_VOTER);

    km_samples_begin(out, "member_round_trip_seconds", "gauge",
                     "Shortest recent round trip to the member");
    for (const struct km_member *member = members; member < end; member++)
        if (member->round_trip_us != 0)
            km_samples_add(out, KM_LABELS("member", member->name, "zone", member->zone),
                           member->round_trip_us / 1e6);

    km_samples_begin(out, "member_lag_entries", "gauge",
                     "Committed log entries that the member has not reported as applied");
    for (const struct km_member *member = members; member < end; member++)
        if (member->is_up)
            km_samples_add(
                out, KM_LABELS("member", member->name, "zone", member->zone),
                (double)(status->commit_index - MIN(member->applied, status->commit_index)));
}

static void collect_cluster(const struct km_metrics *metrics, struct km_samples *out)
{
    struct km_replica_status status;
    struct km_member *members = km_arena_array(out->arena, KM_SERVERS_MAX, sizeof(*members));

    if (!members) {
        out->has_failed = true;
        return;
    }

    km_replica_status(metrics->replica, &status, members, KM_SERVERS_MAX);
    km_samples_gauge(out, "raft_is_leader", "1 if this server is the Raft leader",
                     status.leader == metrics->conf->id);
    km_samples_gauge(out, "raft_has_quorum",
                     "1 if this server hears from the leader, or as the leader from a majority",
                     status.has_quorum);
    km_samples_gauge(out, "raft_term", "Current Raft term", (double)status.term);
    km_samples_gauge(out, "raft_commit_index", "Index of the last log entry known to be committed",
                     (double)status.commit_index);
    km_samples_gauge(out, "raft_applied_index",
                     "Index of the last log entry that this server has applied",
                     (double)status.applied);

    collect_members(&status, members, out);
}

static void collect_hsm(const struct km_metrics *metrics, struct km_samples *out)
{
    struct km_backend *hsm = km_router_hsm(metrics->backend);
    struct km_hsm_status status;

    if (!hsm)
        return;

    km_hsm_status(hsm, &status);
    km_samples_gauge(out, "hsm_up", "1 if this server's HSM is available",
                     status.state == KM_HSM_UP);
    km_samples_gauge(out, "hsm_keys_loaded", "Keys currently loaded in the HSM",
                     (double)status.loaded);
    km_samples_counter(out, "hsm_restarts_total",
                       "Restarts of the process that runs the HSM's library", status.restarts);
}

static void collect_tokens(const struct km_metrics *metrics, struct km_samples *out)
{
    struct km_token *tokens = NULL;
    size_t n_tokens = 0;
    uint64_t n_objects = 0;

    out->has_failed |= km_store_tokens(metrics->store, &tokens, &n_tokens) != KM_OK;
    for (size_t i = 0; i < n_tokens; i++)
        n_objects += tokens[i].objects;
    free(tokens);

    km_samples_gauge(out, "tokens", "Tokens in the cluster", (double)n_tokens);
    km_samples_gauge(out, "objects", "Keys and other objects in all tokens", (double)n_objects);
    km_samples_gauge(out, "pin_lockouts", "Pairs of a PIN and an identity for which it is locked",
                     (double)km_service_count_pin_lockouts(metrics->service));
    km_samples_gauge(out, "key_certificate_expiry_timestamp_seconds",
                     "When the first certificate of a current key expires, as a Unix time, or 0",
                     (double)km_service_key_certificates(metrics->service).first_end_s);
}

static void collect_backup(const struct km_metrics *metrics, struct km_samples *out)
{
    const struct km_backup_status status = km_store_backup_status(metrics->store);

    km_samples_gauge(out, "backup_timestamp_seconds",
                     "When the last backup that can be restored was taken, as a Unix time, or 0",
                     (double)status.time_ms / 1000);
    km_samples_gauge(out, "keys_since_backup", "Keys and secrets that are not backed up",
                     (double)status.n_keys_missing);
}

/* --- clients' certificates --- */

/* The identities whose expiry is closest to the present, closest first. */
struct expiries {
    struct {
        char who[KM_WHO_MAX];
        uint64_t not_after_s;
        uint64_t distance_s;
    } rows[EXPIRIES_MAX];
    uint64_t n; /* including those that did not fit */
};

/* Expired certificates have their own list, so that they cannot hide the next to expire. */
struct certificate_survey {
    uint64_t now_s;
    struct expiries valid;
    struct expiries expired;
};

static void insert_expiry(struct expiries *list, const char *who, uint64_t not_after_s,
                          uint64_t distance_s)
{
    size_t i = MIN(list->n, EXPIRIES_MAX);

    list->n++;
    while (i > 0 && list->rows[i - 1].distance_s > distance_s)
        i--;
    if (i == EXPIRIES_MAX)
        return;

    memmove(&list->rows[i + 1], &list->rows[i], (EXPIRIES_MAX - 1 - i) * sizeof(list->rows[0]));
    snprintf(list->rows[i].who, KM_WHO_MAX, "%s", who);
    list->rows[i].not_after_s = not_after_s;
    list->rows[i].distance_s = distance_s;
}

static bool survey_identity(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct certificate_survey *survey = arg;
    const Kml__Identity *record = value;
    uint64_t not_after_s = (uint64_t)km_identity_validity(record, NULL /* pinned */).end_s;

    (void)key;
    if (not_after_s >= survey->now_s)
        insert_expiry(&survey->valid, record->who, not_after_s, not_after_s - survey->now_s);
    else if (not_after_s > 0)
        insert_expiry(&survey->expired, record->who, not_after_s, survey->now_s - not_after_s);
    return true;
}

static void collect_expiries(const struct expiries *list, struct km_samples *out)
{
    for (size_t i = 0; i < MIN(list->n, EXPIRIES_MAX); i++)
        km_samples_add(out, KM_LABELS("identity", list->rows[i].who),
                       (double)list->rows[i].not_after_s);
}

static void collect_client_certificates(const struct km_metrics *metrics, struct km_samples *out)
{
    struct certificate_survey survey = {.now_s = km_replica_time_ms(metrics->replica) / 1000};

    km_store_table_each(metrics->store, KM_TABLE_IDENTITIES, survey_identity, &survey);

    km_samples_begin(out, "client_certificates", "gauge",
                     "Identities by the state of their latest certificate that is not revoked");
    km_samples_add(out, KM_LABELS("state", "valid"), (double)survey.valid.n);
    km_samples_add(out, KM_LABELS("state", "expired"), (double)survey.expired.n);

    km_samples_begin(out, "client_certificate_expiry_timestamp_seconds", "gauge",
                     "Expiry of the certificates that expire next or expired last, as a Unix time");
    collect_expiries(&survey.valid, out);
    collect_expiries(&survey.expired, out);
}

/* --- the policy and approvals --- */

static void collect_policy(const struct km_metrics *metrics, struct km_samples *out)
{
    KM_CLEANUP(km_message_freep) Kml__Policy *policy = km_store_current_policy(metrics->store);
    uint8_t hash[KM_SHA256_LEN];
    char hex[KM_HEX_SIZE(sizeof(hash))];

    if (policy)
        km_sha256(policy->text.data, policy->text.len, hash);
    else
        km_sha256(km_starter_policy, strlen(km_starter_policy), hash);

    km_hex_encode(hash, sizeof(hash), hex, sizeof(hex));
    km_samples_begin(out, "policy_version", "gauge", "Version and hash of the policy in force");
    km_samples_add(out, KM_LABELS("sha256", hex), policy ? (double)policy->version : 0);
}

struct approval_survey {
    uint64_t policy_version;
    uint64_t now_ms;
    uint64_t ids[3 * KM_APPROVALS_PER_ROLE]; /* of clients, operators and officers */
    size_t n;
    char named[CLIENT_APPROVALS_MAX][KM_WHO_MAX]; /* their requesters */
    size_t n_named;
};

/* Runs under the store's lock, so the caller checks for revocations afterwards. */
static bool survey_approval(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct approval_survey *survey = arg;
    const Kml__Approval *approval = value;

    (void)key;
    if (km_approval_is_open(approval, survey->policy_version, survey->now_ms))
        survey->ids[survey->n++] = approval->id;
    return survey->n < KM_COUNT(survey->ids);
}

/* Returns false if no further approval of `requester` may have its own Prometheus time series. */
static bool reserve_series(struct approval_survey *survey, const char *requester)
{
    unsigned n_own = 0;

    if (!km_has_role(requester, KM_ROLE_CLIENT) && !km_is_kmip_client(requester))
        return true;

    for (size_t i = 0; i < survey->n_named; i++)
        n_own += strcmp(survey->named[i], requester) == 0;
    if (n_own == APPROVALS_PER_CLIENT || survey->n_named == CLIENT_APPROVALS_MAX)
        return false;

    snprintf(survey->named[survey->n_named++], sizeof(survey->named[0]), "%s", requester);
    return true;
}

static void collect_approvals(const struct km_metrics *metrics, struct km_samples *out)
{
    struct approval_survey survey = {.policy_version = km_store_policy_version(metrics->store),
                                     .now_ms = km_replica_time_ms(metrics->replica)};
    unsigned n_pending = 0;

    km_store_table_each(metrics->store, KM_TABLE_APPROVALS, survey_approval, &survey);
    km_samples_begin(out, "approval_expiry_timestamp_seconds", "gauge",
                     "When a pending approval expires, as a Unix time");

    for (size_t i = 0; i < survey.n; i++) {
        KM_CLEANUP(km_message_freep)
        Kml__Approval *approval = km_store_approval(metrics->store, survey.ids[i]);
        char id[KM_HEX_SIZE(sizeof(approval->id))];

        if (approval && !km_approval_final_state(metrics->store, approval, survey.policy_version,
                                                 survey.now_ms)) {
            n_pending++;
            snprintf(id, sizeof(id), "%016" PRIx64, approval->id);
            if (reserve_series(&survey, approval->requester))
                km_samples_add(out, KM_LABELS("approval", id, "requester", approval->requester),
                               (double)approval->expires_ms / 1e3);
        }
    }

    km_samples_gauge(out, "approvals_pending", "Changes that wait for votes or for their requester",
                     n_pending);
}

/* --- disks, connections and alerts --- */

static void collect_data_disk(const struct km_metrics *metrics, struct km_samples *out)
{
    struct statvfs disk;

    if (statvfs(metrics->conf->data_dir, &disk) != 0)
        return;

    km_samples_gauge(out, "data_disk_free_bytes", "Free space on the disk of the data directory",
                     (double)disk.f_bavail * (double)disk.f_frsize);
    km_samples_gauge(out, "data_disk_size_bytes", "Size of the disk of the data directory",
                     (double)disk.f_blocks * (double)disk.f_frsize);
}

static void collect_audit(const struct km_metrics *metrics, struct km_samples *out)
{
    struct km_audit_status status;

    km_audit_status(metrics->audit, &status);
    km_samples_gauge(out, "audit_bytes", "Size of this server's audit log", (double)status.bytes);
    km_samples_gauge(out, "audit_limit_bytes",
                     "Size that the quota and the disk allow the audit log",
                     (double)status.limit_bytes);
    km_samples_gauge(out, "audit_copy_bytes", "Size of the copies of other servers' audit logs",
                     (double)status.copy_bytes);
    km_samples_gauge(out, "audit_disk_free_bytes", "Free space on the disk of the audit log",
                     (double)status.free_bytes);
    km_samples_gauge(out, "audit_disk_reserve_bytes",
                     "Free space below which applications are refused",
                     (double)status.reserve_bytes);
    km_samples_counter(out, "audit_early_drops_total",
                       "Segments of the audit log that were dropped before their retention ended",
                       (double)status.early_drops);
    km_samples_gauge(out, "audit_damage_timestamp_seconds",
                     "When the audit log was last found damaged, as a Unix time, or 0",
                     (double)(status.damage_ms / 1000));
    km_samples_gauge(out, "audit_warnings", "Warnings about the audit log; see /health",
                     (double)status.n_warnings);
}

static void collect_connections(const struct km_metrics *metrics, struct km_samples *out)
{
    const struct km_client_listener *listener = metrics->listener;
    struct km_client_listener_counts counts = {0};

    if (listener)
        km_client_listener_counts(listener, &counts);

    km_samples_gauge(out, "client_connections", "Open client connections", (double)counts.open_now);
    km_samples_gauge(out, "client_connections_used", "Open client connections that are not spare",
                     (double)counts.used_now);
    km_samples_gauge(out, "client_connections_max", "The limit on the connections of applications",
                     counts.connections_max);
    km_samples_counter(out, "client_connections_accepted_total", "Accepted client connections",
                       (double)counts.accepted);

    km_samples_begin(out, "client_connections_rejected_total", "counter",
                     "Client connections that were closed before their first request");
    km_samples_add(out, KM_LABELS("reason", "certificate"), (double)counts.refused_tls);
    km_samples_add(out, KM_LABELS("reason", "limit"), (double)counts.refused_limit);
    km_samples_add(out, KM_LABELS("reason", "timeout"), (double)counts.timed_out);
    km_samples_add(out, KM_LABELS("reason", "malformed"), (double)counts.malformed);

    km_samples_begin(out, "client_handshakes_total", "counter", "TLS handshakes with clients");
    km_samples_add(out, KM_LABELS("outcome", "completed"), (double)counts.handshakes.completed);
    km_samples_add(out, KM_LABELS("outcome", "refused"), (double)counts.handshakes.refused);
    km_samples_add(out, KM_LABELS("outcome", "withdrawn"), (double)counts.handshakes.withdrawn);
    km_samples_add(out, KM_LABELS("outcome", "abandoned"), (double)counts.handshakes.abandoned);
    km_samples_counter(out, "client_handshake_seconds_total",
                       "Processor time of completed handshakes",
                       (double)counts.handshakes.time_us / 1e6);
    km_samples_gauge(out, "client_handshake_threads", "Threads for handshakes",
                     counts.handshakes.n_threads);
    km_samples_gauge(out, "client_handshakes_waiting", "Connections whose handshake has not begun",
                     (double)counts.handshakes.waiting_now);
}

static void collect_alerts(const struct km_metrics *metrics, struct km_samples *out)
{
    struct km_alert_queue *queue = km_service_alert_queue(metrics->service);
    struct km_alert_totals totals = km_store_alert_totals(metrics->store);

    km_samples_gauge(out, "alerts_open", "Alerts in the cluster that no officer has cleared",
                     (double)totals.open);
    km_samples_gauge(out, "identities_blocked", "Identities that an open alert blocks",
                     (double)totals.blocked);
    km_samples_counter(out, "rate_limited_total",
                       "Requests that a rate limit of the policy refused",
                       (double)km_service_rate_limited(metrics->service));

    km_samples_begin(out, "alert_events_total", "counter",
                     "Requests that raised an alert or added to one");
    for (enum km_alert_kind kind = 0; kind < KM_N_ALERT_KINDS; kind++)
        km_samples_add(out, KM_LABELS("kind", km_alert_kinds[kind]),
                       (double)km_alert_queue_total(queue, kind));
}

static void collect_issuers(const struct km_metrics *metrics, struct km_samples *out)
{
    km_service_collect_issuers(metrics->service, out);
}

/* --- findings --- */

struct finding_survey {
    struct km_samples *out;
    bool is_found[KM_HEALTH_RULES];
};

static void add_finding_sample(struct km_samples *out, enum km_health_id id, const char *member,
                               double value)
{
    const char *topic = km_health_rules[id].topic;
    const char *severity = km_severity_name(km_health_rules[id].severity);

    if (member)
        km_samples_add(out, KM_LABELS("topic", topic, "severity", severity, "member", member),
                       value);
    else
        km_samples_add(out, KM_LABELS("topic", topic, "severity", severity), value);
}

static void collect_finding(void *arg, const struct km_finding *finding)
{
    struct finding_survey *survey = arg;

    if (finding->member || !survey->is_found[finding->id])
        add_finding_sample(survey->out, finding->id, finding->member, 1);
    survey->is_found[finding->id] = true;
}

static void collect_findings(const struct km_metrics *metrics, struct km_samples *out)
{
    struct finding_survey survey = {.out = out};

    km_samples_begin(out, "finding", "gauge", "1 if this server reports such a finding");
    km_service_find(metrics->service, &(struct km_findings){collect_finding, &survey});
    for (enum km_health_id id = 0; id < KM_HEALTH_RULES; id++)
        if (!survey.is_found[id] && !km_health_rules[id].is_observed)
            add_finding_sample(out, id, NULL /* member */, 0);

    km_samples_begin(out, "warning", "gauge", "1 if `keymoot cluster status` warns of the topic");
    for (enum km_health_id id = 0; id < KM_HEALTH_RULES; id++)
        if (km_health_rules[id].is_in_warnings)
            km_samples_add(out, KM_LABELS("topic", km_health_rules[id].topic), survey.is_found[id]);
}

void km_metrics_collect(void *metrics, struct km_samples *samples)
{
    collect_server(metrics, samples);
    collect_cluster(metrics, samples);
    collect_hsm(metrics, samples);
    collect_tokens(metrics, samples);
    collect_backup(metrics, samples);
    collect_client_certificates(metrics, samples);
    collect_policy(metrics, samples);
    collect_issuers(metrics, samples);
    collect_approvals(metrics, samples);
    collect_data_disk(metrics, samples);
    collect_audit(metrics, samples);
    collect_connections(metrics, samples);
    collect_alerts(metrics, samples);
    collect_findings(metrics, samples);
}

/* --- pages --- */

static enum km_http_status write_local_metrics(const struct km_metrics *metrics, FILE *out)
{
    struct km_arena arena;
    struct km_samples samples;

    km_arena_init(&arena);
    km_samples_init(&samples, &arena);
    km_service_collect_metrics(metrics->service, &samples);
    if (!samples.has_failed)
        km_samples_print(&samples.reply, out);

    km_arena_fini(&arena);
    return samples.has_failed ? KM_HTTP_UNAVAILABLE : KM_HTTP_OK;
}

/* The pipeline checks the role, revocations and the policy, and audits a denial. */
static enum km_http_status write_metrics_for(const struct km_metrics *metrics,
                                             const struct km_identity *identity, FILE *out)
{
    Kmw__Metrics body = KMW__METRICS__INIT;
    Kmw__Request request = km_request_of(&body.base);

    KM_CLEANUP(km_message_freep)
    Kmw__Reply *reply = km_service_call_as(metrics->service, identity, &request);
    if (!reply)
        return KM_HTTP_UNAVAILABLE;

    if (reply->result_case == KMW__REPLY__RESULT_METRICS) {
        km_samples_print(reply->metrics, out);
        return KM_HTTP_OK;
    }

    fprintf(out, "%s\n", reply->reason);
    return reply->verdict == KMW__REPLY__VERDICT__ANSWER ? KM_HTTP_FORBIDDEN : KM_HTTP_UNAVAILABLE;
}

static enum km_http_status write_metrics(void *arg, const struct km_http_caller *caller, FILE *out)
{
    const struct km_metrics *metrics = arg;

    if (!caller->is_local && !caller->identity) {
        fputs("this page requires the certificate of an auditor, an operator or an officer\n", out);
        return KM_HTTP_FORBIDDEN;
    }

    enum km_http_status status = caller->is_local
                                     ? write_local_metrics(metrics, out)
                                     : write_metrics_for(metrics, caller->identity, out);
    if (status == KM_HTTP_OK)
        km_service_note_scrape(metrics->service);
    return status;
}

static enum km_http_status write_health(void *arg, const struct km_http_caller *caller, FILE *out)
{
    const struct km_metrics *metrics = arg;
    struct km_error error = {0};
    struct km_audit_status audit;
    bool is_healthy = check_health(metrics, &error);
    enum km_http_status status = is_healthy ? KM_HTTP_OK : KM_HTTP_UNAVAILABLE;

    /* The reasons name servers, paths and HSMs. */
    if (!caller->is_local) {
        fputs(is_healthy ? "ok\n" : "unavailable\n", out);
        return status;
    }

    fprintf(out, "%s\n", is_healthy ? "ok" : KM_ERROR_TEXT(&error));

    km_audit_status(metrics->audit, &audit);
    for (size_t i = 0; i < audit.n_warnings; i++)
        fprintf(out, "warning: %s\n", KM_ERROR_TEXT(&audit.warnings[i]));
    return status;
}

/* A supervisor restarts the server if this fails. That would not bring back a quorum or an HSM, and
 * would end the leases of all servers at once, so neither counts here. */
static enum km_http_status write_live(void *arg, const struct km_http_caller *caller, FILE *out)
{
    const struct km_metrics *metrics = arg;
    bool is_live = km_now_ms() - metrics->loop_turn_ms < LOOP_STALL_MS;

    (void)caller;
    fputs(is_live ? "ok\n" : "the event loop has stalled\n", out);
    return is_live ? KM_HTTP_OK : KM_HTTP_UNAVAILABLE;
}

const struct km_http_page km_metrics_pages[] = {
    {"/metrics", "text/plain; version=0.0.4; charset=utf-8", write_metrics},
    {"/health", "text/plain; charset=utf-8", write_health},
    {"/live", "text/plain; charset=utf-8", write_live},
    {0},
};
