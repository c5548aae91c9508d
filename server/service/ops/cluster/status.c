/* SPDX-License-Identifier: Apache-2.0
 *
 * Reports the cluster as this server sees it: the status and the metrics for administrators, and
 * the list of servers for clients. None of these requests changes anything. Any thread.
 */
#include "server/service/ops/cluster/status.h"

#include "common/client/client.h"
#include "common/policy/check.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "common/wire/revocation.h"
#include "config.h"
#include "server/service/call/statistics.h"
#include "server/service/ops/operations.h"
#include "server/service/state/findings.h"
#include "server/store/store_alerts.h"
#include "server/store/store_review.h"
#include "server/util/rate_counters.h"

#include <raft.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define RELAYS_PER_S 30 /* for each identity */
#define ENDORSEMENT_MARGIN_MS 50
#define STATE_DIGEST_LEN 32
#define HTTP_CERTIFICATE_MAX 4096

const char *km_member_role_text(int role)
{
    switch (role) {
    case RAFT_VOTER:
        return "voter";
    case RAFT_STANDBY:
        return "standby";
    default:
        return "spare";
    }
}

static void put_member(Kmw__Server *server, struct km_member *member)
{
    km_server_init(server, member);
    server->peer_address = member->peer_address;
    server->role = (char *)km_member_role_text(member->role);
    server->is_leader = member->is_leader;
    server->is_up = member->is_up;
    server->applied = member->applied;
    server->round_trip_us = member->round_trip_us;
    server->feature_level = member->feature_level;
    server->problem = member->down_reason;
    if (member->has_first_key)
        server->first_key = km_bytes(member->first_key, KM_TLS_KEY_LEN);
}

/* Finds the member that `record` describes, or appends it to the removed servers. NULL: out of
 * memory. */
static Kmw__Server *server_of_record(struct km_call *call, Kmw__ClusterStatusReply *out,
                                     const Kml__ServerRecord *record)
{
    for (size_t i = 0; i < out->n_servers; i++)
        if (out->servers[i]->id == record->id)
            return out->servers[i];

    Kmw__Server *server = km_call_alloc(call, 1, sizeof(*server));
    struct km_member *member = km_call_alloc(call, 1, sizeof(*member));
    if (!server || !member)
        return NULL;

    if (km_member_unpack(record->address, member) != KM_OK)
        *member = (struct km_member){0};
    member->id = record->id;
    member->role = record->is_voter ? RAFT_VOTER : RAFT_STANDBY;
    put_member(server, member);
    return out->removed[out->n_removed++] = server;
}

static bool put_history_and_keys(struct km_call *call, Kmw__ClusterStatusReply *out)
{
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);

    out->removed =
        cluster ? km_call_alloc(call, cluster->n_servers + 1, sizeof(*out->removed)) : NULL;
    if (!out->removed)
        return false;

    out->history = cluster->history;

    for (size_t i = 0; i < cluster->n_servers; i++) {
        const Kml__ServerRecord *record = cluster->servers[i];
        if (record->id == 0)
            continue;

        Kmw__Server *server = server_of_record(call, out, record);
        if (!server)
            return false;

        server->tls_keys = record->tls_keys;
        server->is_bound = record->member_key.len > 0;
        server->is_revoked = record->is_removed;
        server->has_notice = record->notice.len > 0;
    }

    return true;
}

Kmw__ClusterSettings *km_call_settings(struct km_call *call)
{
    struct km_settings *settings = km_call_alloc(call, 1, sizeof(*settings));
    Kmw__ClusterSettings *out = km_call_alloc(call, 1, sizeof(*out));

    if (!settings || !out)
        return NULL;

    *settings = km_store_settings(call->service->store);
    kmw__cluster_settings__init(out);
    out->election_ms = settings->election_ms;
    out->lease_ms = settings->lease_ms;
    out->longest_lease_ms = settings->longest_lease_ms;
    out->leader_zone = settings->leader_zone;
    return settings->election_ms != 0 ? out : NULL;
}

/* Returns the audit log's state in the call's arena, or NULL if memory is short. */
static Kmw__AuditStatus *audit_status_of(struct km_call *call)
{
    struct km_audit_status *status = km_call_alloc(call, 1, sizeof(*status));
    Kmw__AuditStatus *out = km_call_alloc(call, 1, sizeof(*out));
    char **warnings = km_call_alloc(call, KM_AUDIT_WARNINGS_MAX, sizeof(*warnings));

    if (!status || !out || !warnings)
        return NULL;

    km_audit_status(call->service->audit, status);
    kmw__audit_status__init(out);
    out->bytes = status->bytes;
    out->limit_bytes = status->limit_bytes;
    out->copy_bytes = status->copy_bytes;
    out->free_bytes = status->free_bytes;
    out->damage_ms = status->damage_ms;

    out->warnings = warnings;
    out->n_warnings = status->n_warnings;
    for (size_t i = 0; i < status->n_warnings; i++)
        warnings[i] = km_error_flatten(&status->warnings[i]);
    return out;
}

struct finding_list {
    struct km_call *call;
    Kmw__ClusterStatusReply *out;
    bool has_failed;
};

static void put_finding(void *arg, const struct km_finding *found)
{
    struct finding_list *list = arg;
    Kmw__ClusterStatusReply *out = list->out;
    const struct km_health_rule *rule = &km_health_rules[found->id];
    char *cause = km_call_copy(list->call, found->cause, strlen(found->cause));
    char *remedy = km_call_copy(list->call, found->remedy, strlen(found->remedy));

    list->has_failed |= !cause || !remedy || out->n_findings == KM_FINDINGS_MAX;
    if (list->has_failed)
        return;

    Kmw__Finding *finding = out->findings[out->n_findings++];
    finding->topic = (char *)rule->topic;
    finding->severity = (char *)km_severity_name(rule->severity);
    finding->cause = cause;
    finding->remedy = remedy;
    if (!rule->is_in_warnings)
        return;

    Kmw__Warning *warning = out->warnings[out->n_warnings++];
    warning->topic = finding->topic;
    warning->message = cause;
    warning->remedy = remedy;
}

/* Returns false if memory is short. */
static bool put_findings(struct km_call *call, Kmw__ClusterStatusReply *out)
{
    struct finding_list list = {.call = call, .out = out};

    out->reports_findings = true;
    out->findings = km_call_alloc_messages(call, &kmw__finding__descriptor, KM_FINDINGS_MAX);
    out->warnings = km_call_alloc_messages(call, &kmw__warning__descriptor, KM_HEALTH_RULES);
    if (!out->findings || !out->warnings)
        return false;

    km_service_find(call->service, &(struct km_findings){put_finding, &list});
    return !list.has_failed;
}

static enum km_flow execute_status(struct km_call *call)
{
    struct km_service *service = call->service;
    uint64_t digest_index;
    Kmw__ClusterStatusReply out = KMW__CLUSTER_STATUS_REPLY__INIT;
    struct km_members *members = km_call_members(call);
    Kmw__Server **list = km_call_alloc_messages(call, &kmw__server__descriptor, KM_SERVERS_MAX);
    uint8_t *digest = km_call_alloc(call, STATE_DIGEST_LEN, 1);
    struct km_error *problem = km_call_alloc(call, 1, sizeof(*problem));
    struct km_error *key_problem = km_call_alloc(call, 1, sizeof(*key_problem));

    KM_CHECK_MEMORY(call, members && list && digest && problem && key_problem);

    const struct km_replica_status status = members->status;
    km_store_digest(service->store, digest, &digest_index);
    out.cluster = (char *)service->conf.cluster;
    out.release = (char *)PACKAGE_VERSION;
    out.term = status.term;
    out.commit_index = status.commit_index;
    out.leader = status.leader;
    out.answered_by = service->conf.server_id;
    out.lease_valid = status.has_lease;
    out.feature_level = km_store_feature_level(service->store);
    out.auto_promote_voters = km_store_auto_promote(service->store, &out.auto_promote_after_s);
    out.settings = km_call_settings(call);
    out.digest = km_bytes(digest, STATE_DIGEST_LEN);
    out.hsm = km_hsm_report(call);
    if (out.hsm)
        km_hsm_watch(km_router_hsm(service->backend));
    out.is_hsm_for_master_key = service->conf.is_hsm_for_master_key;
    out.policy_votes = km_policy_votes_for_change(call->policy);
    out.audit = audit_status_of(call);
    if (!km_service_is_healthy(service, problem))
        out.problem = km_error_flatten(problem);
    if (status.has_lease && km_master_keys_is_only_in_memory(service->master_keys, key_problem))
        out.master_key_warning = km_error_flatten(key_problem);

    struct km_key_file key_files[KM_KEY_FILES];
    km_master_keys_files(service->master_keys, key_files);
    out.is_master_key_encrypted = key_files[KM_KEY_FILE_CURRENT].is_encrypted;

    const struct km_backup_status backups = km_store_backup_status(service->store);
    out.backup_index = backups.index;
    out.backup_time_ms = backups.time_ms;
    out.keys_since_backup = backups.n_keys_missing;
    out.lacks_spare_hsm = backups.lacks_spare;

    struct km_alert_totals alerts = km_store_alert_totals(service->store);
    out.open_alerts = alerts.open;
    out.blocked_identities = alerts.blocked;

    out.servers = list;
    out.n_servers = status.n_members;
    for (size_t i = 0; i < out.n_servers; i++)
        put_member(list[i], &members->list[i]);

    KM_CHECK_MEMORY(call, put_history_and_keys(call, &out) && put_findings(call, &out));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_cluster_status, km_effects_of_operation, .execute = execute_status);

bool km_call_list_revocations(struct km_call *call, ProtobufCBinaryData **ret, size_t *ret_n)
{
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);

    *ret = cluster ? km_call_alloc(call, cluster->n_servers + 1, sizeof(**ret)) : NULL;
    if (!*ret)
        return false;

    *ret_n = 0;
    for (size_t i = 0; i < cluster->n_servers; i++)
        if (cluster->servers[i]->notice.len > 0)
            (*ret)[(*ret_n)++] = cluster->servers[i]->notice;
    return true;
}

/* Adds what `keymoot doctor` needs to know about this server. Returns false if memory is short. */
static bool put_own_state(struct km_call *call, Kmw__ServerListReply *out)
{
    struct km_error *problem = km_call_alloc(call, 1, sizeof(*problem));
    if (!problem)
        return false;

    out->time_ms = km_utc_ms();
    out->release = (char *)PACKAGE_VERSION;
    out->certificate_end_s = (uint64_t)km_service_certificate(call->service).end_s;
    out->is_serving = km_service_is_healthy(call->service, problem);
    if (call->identity->role == KM_ROLE_SERVER) {
        out->problem = km_error_flatten(problem);
        out->hsm = km_hsm_report(call);
    } else if (km_store_review_stage(call->service->store) != KM_REVIEW_NONE) {
        km_error_set(problem, KM_REVIEW_PENDING);
        out->problem = km_error_flatten(problem);
    }

    return true;
}

static enum km_flow put_endorsements(struct km_call *call, const struct km_member *members,
                                     Kmw__ServerListReply *out)
{
    const Kmw__ServerList *in = call->in->server_list;
    unsigned longest_ms = 0;

    for (size_t i = 0; i < out->n_servers; i++)
        longest_ms = MAX(longest_ms, members[i].round_trip_us / 1000);

    out->offers_endorsements = longest_ms >= KM_DISTANT_MS;
    if (in->nonce.len != KM_ENDORSEMENT_NONCE_LEN || in->endorsements == 0 || out->n_servers < 2)
        return KM_FLOW_CONTINUE;
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    /* Members limit their time for endorsements, so one identity must not use it up. */
    const struct km_rate rate = {call->identity->who, "relayed checks", RELAYS_PER_S,
                                 1000 /* ms */};
    if (km_rate_count(call->service->rate_counters, &rate, km_now_ms()) != KM_OK)
        return KM_FLOW_CONTINUE;

    size_t n_wanted = MIN(in->endorsements, out->n_servers - 1);
    unsigned timeout_ms = MIN(2 * longest_ms + ENDORSEMENT_MARGIN_MS, km_call_left_ms(call));

    out->endorsements = km_call_alloc(call, n_wanted, sizeof(*out->endorsements));
    KM_CHECK_MEMORY(call, out->endorsements);

    out->n_endorsements =
        km_replica_collect_endorsements(call->service->replica, in->nonce.data, n_wanted,
                                        timeout_ms, &call->arena.allocator, out->endorsements);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_server_list(struct km_call *call)
{
    Kmw__ServerListReply out = KMW__SERVER_LIST_REPLY__INIT;
    struct km_members *members = km_call_members(call);

    out.servers = km_call_alloc_messages(call, &kmw__server__descriptor, KM_SERVERS_MAX);
    KM_CHECK_MEMORY(call, members && out.servers);

    /* Without a lease, leave out the members, which may be out of date. A signed revocation always
     * stays valid. */
    out.n_servers = members->status.has_lease ? members->status.n_members : 0;
    for (size_t i = 0; i < out.n_servers; i++) {
        out.servers[i]->name = members->list[i].name;
        out.servers[i]->zone = members->list[i].zone;
        out.servers[i]->address = members->list[i].address;
        if (call->identity->role == KM_ROLE_SERVER)
            out.servers[i]->peer_address = members->list[i].peer_address;
    }

    /* An anonymous caller gets only what it needs to keep its JWT from a removed server. */
    if (!call->identity->is_anonymous) {
        KM_STEP(put_endorsements(call, members->list, &out));
        KM_CHECK_MEMORY(call, put_own_state(call, &out));
    }

    KM_CHECK_MEMORY(call, km_call_list_revocations(call, &out.notices, &out.n_notices));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_server_list, km_effects_of_operation, .execute = execute_server_list);

/* The sandbox lets the server see that backup.conf exists, but not read it. */
static bool has_backup_conf(const char *server_conf)
{
    char path[PATH_MAX];

    return access(km_path_beside(server_conf, "backup.conf", path), F_OK) == 0;
}

/* No CA certifies the monitoring port, so Prometheus's machine gets its certificate here. */
static enum km_flow describe_endpoint(struct km_call *call)
{
    const struct km_service_conf *conf = &call->service->conf;
    Kmw__MetricsReply out = KMW__METRICS_REPLY__INIT;
    ProtobufCBinaryData *certificate = &out.http_certificate;
    char path[PATH_MAX];

    out.has_backup_conf = conf->conf_path && has_backup_conf(conf->conf_path);
    if (!conf->http_address)
        return km_call_reply(call, &out.base);

    out.is_scraped = km_service_is_scraped(call->service);
    out.http_address = (char *)conf->http_address;
    snprintf(path, sizeof(path), "%s/metrics.crt", conf->data_dir);
    if (km_file_read(path, HTTP_CERTIFICATE_MAX, &certificate->data, &certificate->len, NULL) ==
        KM_OK)
        KM_CHECK_MEMORY(call, km_call_own(call, certificate->data, certificate->len));
    return km_call_reply(call, &out.base);
}

/* Collecting takes up to milliseconds, so it runs on the compute pool. That is available even while
 * requests that wait for a quorum fill the blocking pool. */
static enum km_flow execute_metrics(struct km_call *call)
{
    if (call->in->metrics->wants_endpoint)
        return describe_endpoint(call);

    struct km_samples *samples = km_call_alloc(call, 1, sizeof(*samples));

    KM_CHECK_MEMORY(call, samples);

    km_samples_init(samples, &call->arena);
    km_service_collect_metrics(call->service, samples);
    KM_CHECK_MEMORY(call, !samples->has_failed);

    return km_call_reply(call, &samples->reply.base);
}

KM_DEFINE_OP(km_op_metrics, km_effects_of_operation, .execute = execute_metrics,
             .runs_on_worker = true);
