/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster status: prints the leader's view of the cluster, and what each server reports
 * about its own health, HSM and round trips, and then the findings.
 *
 * A server without a lease may lack any part of the log, and after a restart it applies none until
 * there is a leader. So what it has found is shown as possibly stale, and what it has not found is
 * unknown. Main thread.
 */
#include "cli/cluster/status.h"

#include "cli/cluster/findings.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/hex.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define FINDING_INDENT 2
#define STALE_NOTE " (may be out of date)"

static const struct cli_column columns[] = {
    {"ID", "id"},
    {"NAME", "name"},
    {"ZONE", "zone"},
    {"ROLE", "role"},
    {"LEADER", "leader"},
    {"UP", "up"},
    {"SERVING", "serving"},
    {"LAG", "lag"},
    {"LEVEL", "feature_level"},
    {"HSM", "hsm"},
    {"RELEASE", "release"},
    {"ADDRESS", "address"},
    {NULL, "peer_address"},
    {NULL, "applied"},
    {NULL, "problem"},
    {NULL, "warning"},
    {NULL, "key"},
    {NULL, "admits_any_key"},
    {NULL, "hsm_reason"},
    {0},
};

static void add_hsm(struct cli_table *table, const Kmw__ClusterStatusReply *own)
{
    if (!own)
        cli_table_cell(table, "?");
    else if (!own->hsm)
        cli_table_cell(table, own->is_hsm_for_master_key ? "master-key" : "none");
    else
        cli_table_cell(table, "%s", own->hsm->state);
}

static void add_lag(struct cli_table *table, const Kmw__ClusterStatusReply *status,
                    const Kmw__Server *server)
{
    bool has_reported = server->is_up || server->applied != 0;

    if (!has_reported || !status->lease_valid)
        cli_table_cell(table, "%s", "");
    else if (server->applied < status->commit_index)
        cli_table_number(table, (json_int_t)(status->commit_index - server->applied));
    else
        cli_table_number(table, 0);
}

static void add_level(struct cli_table *table, const Kmw__Server *server)
{
    if (server->feature_level == 0) /* it has not reported one */
        cli_table_cell(table, "%s", "");
    else
        cli_table_number(table, server->feature_level);
}

/* Adds the fingerprint of the TLS key that the server uses or must use, if there is one. */
static void add_key(struct cli_table *table, const Kmw__Server *server)
{
    ProtobufCBinaryData keys = server->is_bound ? server->tls_keys : server->first_key;
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)] = "";

    if (keys.len >= KM_TLS_KEY_LEN)
        km_hex_encode(keys.data, KM_TLS_KEY_LEN, hex, sizeof(hex));
    cli_table_cell(table, "%s", hex);
}

static void add_row(struct cli_table *table, const struct cluster_report *report, size_t i)
{
    const Kmw__Server *server = report->status->servers[i];
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);
    const char *problem = cluster_problem_of(report, i);

    cli_table_number(table, server->id);
    cli_table_cell(table, "%s", server->name);
    cli_table_cell(table, "%s", server->zone);
    cli_table_cell(table, "%s", server->role);
    cli_table_bool(table, server->is_leader);
    cli_table_bool(table, server->is_up);
    cli_table_bool(table, problem[0] == '\0');
    add_lag(table, report->status, server);
    add_level(table, server);
    add_hsm(table, own);
    cli_table_cell(table, "%s", own ? own->release : "");
    cli_table_cell(table, "%s", server->address);

    cli_table_cell(table, "%s", server->peer_address);
    cli_table_number(table, server->applied);
    cli_table_cell(table, "%s", problem);
    cli_table_cell(table, "%s", own ? own->master_key_warning : "");
    add_key(table, server);
    cli_table_bool(table, cluster_admits_any_key(server));
    cli_table_cell(table, "%s", own && own->hsm ? own->hsm->reason : "");
}

/* Returns null if the count is unknown. */
static json_t *count_json(const Kmw__ClusterStatusReply *status, uint64_t n)
{
    return n > 0 || status->lease_valid ? json_integer((json_int_t)n) : json_null();
}

static json_t *audit_json(const Kmw__ClusterStatusReply *own)
{
    if (!own || !own->audit)
        return json_null();

    const Kmw__AuditStatus *audit = own->audit;
    json_t *warnings = json_array();
    for (size_t i = 0; i < audit->n_warnings; i++)
        json_array_append_new(warnings, json_string(audit->warnings[i]));

    /* clang-format off */
    return json_pack("{s:I, s:o, s:I, s:I, s:o, s:o}",
        "bytes", (json_int_t)audit->bytes,
        "limit_bytes", count_json(own, audit->limit_bytes),
        "copy_bytes", (json_int_t)audit->copy_bytes,
        "disk_free_bytes", (json_int_t)audit->free_bytes,
        "damage_ms", audit->damage_ms ? json_integer((json_int_t)audit->damage_ms) : json_null(),
        "warnings", warnings);
    /* clang-format on */
}

/* --- round trips --- */

/* Returns an object that maps the names of the other servers to their round trips from `from`. */
static json_t *round_trips_json(const struct cluster_report *report, size_t from)
{
    json_t *object = json_object();

    for (size_t to = 0; to < report->status->n_servers; to++) {
        double ms = cluster_round_trip_ms(report, from, to);

        if (ms > 0)
            json_object_set_new(object, report->status->servers[to]->name, json_real(ms));
    }

    return object;
}

static void print_round_trips(const struct cluster_report *report)
{
    size_t n = report->status->n_servers;

    if (n < 2 || n > KM_SERVERS_MAX)
        return;

    struct cli_column headings[KM_SERVERS_MAX + 2] = {{"ROUND TRIP (ms)", ""}};
    for (size_t i = 0; i < n; i++)
        headings[i + 1] = (struct cli_column){report->status->servers[i]->name, ""};

    struct cli_table *table = cli_table_new("", headings, false /* is_json */);
    for (size_t from = 0; from < n; from++) {
        cli_table_cell(table, "from %s", report->status->servers[from]->name);

        for (size_t to = 0; to < n; to++) {
            double ms = cluster_round_trip_ms(report, from, to);

            if (ms > 0)
                cli_table_cell(table, "%.*f", ms < 10 ? 1 : 0, ms);
            else
                cli_table_cell(table, from == to ? "-" : "?");
        }
    }

    printf("\n");
    cli_table_print(table);
    cli_table_free(table);
}

/* --- findings --- */

static void print_findings(const json_t *findings)
{
    for (size_t i = 0; i < json_array_size(findings); i++) {
        const json_t *finding = json_array_get(findings, i);

        putchar('\n');
        km_print_hanging(stdout, FINDING_INDENT, "%s: %s\n", km_json_text(finding, "severity"),
                         km_json_text(finding, "cause"));
        km_print_hanging(stdout, FINDING_INDENT, "remedy: %s\n", km_json_text(finding, "remedy"));
    }
}

/* Returns the findings that the list `warnings` has. */
static json_t *warnings_json(const json_t *findings)
{
    json_t *warnings = json_array();

    for (size_t i = 0; i < json_array_size(findings); i++) {
        const json_t *finding = json_array_get(findings, i);
        const struct km_health_rule *rule = km_health_find_rule(km_json_text(finding, "topic"));

        if (rule && rule->is_in_warnings)
            json_array_append_new(warnings, json_pack("{s:s, s:s, s:s}", "topic", rule->topic,
                                                      "message", km_json_text(finding, "cause"),
                                                      "remedy", km_json_text(finding, "remedy")));
    }

    return warnings;
}

/* Returns doctor's results for the zones and the backup. */
static json_t *health_json(const struct cluster_report *report, const json_t *findings)
{
    json_auto_t *zones = cluster_results(report, findings, "zones");
    json_auto_t *backup = cluster_results(report, findings, "backup");

    json_array_extend(zones, backup);
    return json_incref(zones);
}

/* --- the whole report --- */

/* Null means that there is no backup, so one that is unknown has null members. */
static json_t *last_backup_json(const Kmw__ClusterStatusReply *status)
{
    if (status->backup_index == 0 && !status->lease_valid)
        return json_pack("{s:n, s:n, s:n}", "index", "time_ms", "age_s");
    if (status->backup_index == 0)
        return json_null();

    /* clang-format off */
    return json_pack("{s:I, s:I, s:I}",
                     "index", (json_int_t)status->backup_index,
                     "time_ms", (json_int_t)status->backup_time_ms,
                     "age_s", (json_int_t)cluster_backup_age_s(status));
    /* clang-format on */
}

static void print_count(const Kmw__ClusterStatusReply *status, const char *name, uint64_t n)
{
    if (status->lease_valid)
        printf("%s: %" PRIu64, name, n);
    else if (n > 0)
        printf("%s: %" PRIu64 STALE_NOTE, name, n);
    else
        printf("%s: unknown", name);
}

static void print_backup(const Kmw__ClusterStatusReply *status)
{
    char age[KM_TIME_SIZE];

    if (status->backup_index == 0)
        printf("last backup: %s; ", status->lease_valid ? "none" : "unknown");
    else
        printf("last backup: %s ago (index %" PRIu64 ")%s",
               km_format_age(cluster_backup_age_s(status) * 1000, age), status->backup_index,
               status->lease_valid ? "; " : ", or later\n");

    print_count(status, status->backup_index == 0 ? "keys without a backup" : "newer keys",
                status->keys_since_backup);
    putchar('\n');
}

static void print_alerts(const Kmw__ClusterStatusReply *status)
{
    if (status->open_alerts == 0) {
        printf("open alerts: %s\n", status->lease_valid ? "none" : "unknown");
        return;
    }

    print_count(status, "open alerts", status->open_alerts);
    print_count(status, "; blocked identities", status->blocked_identities);
    puts(status->lease_valid ? "; see `keymoot alerts list`" : "");
}

static void print_history(const Kmw__ClusterStatusReply *status)
{
    char hex[KM_HEX_SIZE(16)];

    if (status->history.len > 0)
        printf("history id: %s\n",
               km_hex_encode(status->history.data, status->history.len, hex, sizeof(hex)));
}

static json_t *settings_json(const Kmw__ClusterSettings *settings)
{
    if (!settings)
        return json_null();

    return json_pack("{s:I, s:I, s:s?}", "election_ms", (json_int_t)settings->election_ms,
                     "lease_ms", (json_int_t)settings->lease_ms, "leader_zone",
                     settings->leader_zone[0] != '\0' ? settings->leader_zone : NULL);
}

static void print_json(const struct cluster_report *report, struct cli_table *table,
                       json_t *findings)
{
    const Kmw__ClusterStatusReply *status = report->status;
    struct km_error remedy = {0};
    char digest[KM_HEX_SIZE(32)];
    char history[KM_HEX_SIZE(16)];
    json_t *leader = status->leader != 0 ? json_integer((json_int_t)status->leader) : json_null();

    km_hex_encode(status->digest.data, status->digest.len, digest, sizeof(digest));
    km_hex_encode(status->history.data, status->history.len, history, sizeof(history));

    for (size_t i = 0; i < status->n_servers; i++) {
        json_t *server = json_array_get(cli_table_get_json(table), i);

        json_object_set_new(server, "round_trips_ms", round_trips_json(report, i));
        json_object_set_new(server, "audit", audit_json(cluster_own_status(report, i)));
    }

    /* clang-format off */
    cli_json_print(json_pack(
        "{s:s, s:o, s:o, s:o, s:I, s:b, s:I, s:s, s:s, s:I, s:I, s:o, s:s?, s:o, s:o, "
        "s:o, s:o, s:O, s:o, s:o, s:O}",
        "cluster", status->cluster,
        "term", count_json(status, status->term),
        "commit_index", count_json(status, status->commit_index),
        "leader_id", leader,
        "reported_by", (json_int_t)status->answered_by,
        "lease_valid", status->lease_valid,
        "feature_level", (json_int_t)status->feature_level,
        "digest", digest,
        "history", history,
        "auto_promote_voters", (json_int_t)status->auto_promote_voters,
        "auto_promote_after_s", (json_int_t)status->auto_promote_after_s,
        "settings", settings_json(status->settings),
        "timers_remedy",
            cluster_timers_are_too_short(report, &remedy) ? KM_ERROR_TEXT(&remedy) : NULL,
        "last_backup", last_backup_json(status),
        "keys_since_backup", count_json(status, status->keys_since_backup),
        "open_alerts", count_json(status, status->open_alerts),
        "blocked_identities", count_json(status, status->blocked_identities),
        "findings", findings,
        "warnings", warnings_json(findings),
        "health", health_json(report, findings),
        "servers", cli_table_get_json(table)));
    /* clang-format on */
}

static const char *name_of(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    const Kmw__Server *server = cluster_find(status, id);

    if (server)
        return server->name;
    if (id != 0)
        return "(not a member)";
    return status->lease_valid ? "none" : "unknown";
}

static void print_text(const struct cluster_report *report, struct cli_table *table)
{
    const Kmw__ClusterStatusReply *status = report->status;

    km_print(stdout, "cluster %s, leader %s", status->cluster, name_of(status, status->leader));
    if (status->term > 0)
        printf(", term %" PRIu64, status->term);
    if (status->lease_valid)
        printf(", commit index %" PRIu64 ", feature level %u", status->commit_index,
               status->feature_level);
    putchar('\n');

    if (status->settings)
        cluster_print_settings(status->settings);
    print_backup(status);
    print_alerts(status);
    print_history(status);
    if (status->auto_promote_voters > 0)
        printf("automatic promotion: target of %u voters, each replaced if down for %u s\n",
               status->auto_promote_voters, status->auto_promote_after_s);

    km_print(stdout, "reported by server %s (%s)\n\n", name_of(status, status->answered_by),
             status->lease_valid ? "lease valid"
                                 : "NO VALID LEASE: may be out of date, serves no keys");
    cli_table_print(table);
    print_round_trips(report);
}

/* Asks each server about itself, and prints the result. */
static void print_report(const Kmw__ClusterStatusReply *status, bool is_json)
{
    struct cluster_report report = {status, km_calloc(status->n_servers, sizeof(*report.replies))};
    struct cli_table *table = cli_table_new("servers", columns, is_json);

    for (size_t i = 0; i < status->n_servers; i++) {
        if (status->servers[i]->is_up)
            report.replies[i] = cluster_fetch_server_status(status->servers[i]);
        add_row(table, &report, i);
    }

    json_auto_t *findings = json_array();
    const struct km_findings list = cluster_findings_in(findings);
    struct km_error conflict = {0};

    cluster_find_all(&report, findings);
    if (cluster_find_other_history(status, &conflict))
        km_health_report_with(&list, KM_HEALTH_HISTORY, CLUSTER_TWO_HISTORIES_ADVICE, "%s",
                              KM_ERROR_TEXT(&conflict));

    if (is_json) {
        print_json(&report, table, findings);
    } else {
        print_text(&report, table);
        print_findings(findings);
    }

    for (size_t i = 0; i < status->n_servers; i++)
        kmw__reply__free_unpacked(report.replies[i], NULL);
    free(report.replies);
    cli_table_free(table);
}

enum cli_exit cli_cluster_status(void)
{
    cli_parse(NULL /* options */,
              "The report comes from the leader if it is reachable. The command requires an "
              "operator certificate.\n"
              "UP: the reporting server is in contact with this one. SERVING: it accepts key "
              "operations. LAG: the committed log entries that it has not applied. LEVEL: the "
              "highest feature level that it supports. ROUND TRIP: the shortest of the last few "
              "seconds.\n"
              "The findings follow, each with its severity (error, warning or notice), its cause "
              "and a remedy.\n"
              "A server without a lease may be out of date. Where it would report none or 0, the "
              "text says \"unknown\" and JSON has null.",
              "--context prod-operator");
    print_report(cluster_require_status(), cli_options.is_json);
    return CLI_OK;
}

void cluster_print_settings(const Kmw__ClusterSettings *settings)
{
    char election[KM_DURATION_TEXT_MAX];
    char lease[KM_DURATION_TEXT_MAX];

    km_result_merge(settings_json(settings));
    printf("election timeout %s, lease %s", km_duration_text(settings->election_ms, election),
           km_duration_text(settings->lease_ms, lease));
    if (settings->leader_zone[0] != '\0')
        printf(", preferred leader zone %s", settings->leader_zone);
    printf("\n");

    if (settings->longest_lease_ms > settings->lease_ms)
        km_print(
            stdout,
            "revocations wait for the previous lease of %s until all servers have the new one\n",
            km_duration_text(settings->longest_lease_ms, lease));
}
