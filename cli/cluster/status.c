/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster status: prints the leader's view of the cluster, and what each server reports
 * about its own health, HSM and round trips.
 *
 * A server without a lease may lack any part of the log, and after a restart it applies none until
 * there is a leader. So what it has found is shown as possibly stale, and what it has not found is
 * unknown. Main thread.
 */
#include "cli/cluster/status.h"

#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/wire/timers.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* The election timeout, in round trips: the least that causes no warning, and the recommended. */
#define ELECTION_ROUND_TRIPS_MIN 4
#define ELECTION_ROUND_TRIPS 5
#define ELECTION_STEP_MS 300 /* for its multiples, the recommended lease is whole seconds */

#define WARNINGS_MAX 32 /* from one server */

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

const Kmw__ClusterStatusReply *cluster_own_status(const struct cluster_report *report, size_t i)
{
    return report->replies[i] ? report->replies[i]->cluster_status : NULL;
}

static const char *absence_reason(const Kmw__Server *server)
{
    return server->problem[0] != '\0' ? server->problem : "no contact";
}

/* Returns why server `i` does not serve, or an empty string. */
static const char *problem_of(const struct cluster_report *report, size_t i)
{
    const Kmw__Server *server = report->status->servers[i];
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);

    if (!server->is_up)
        return absence_reason(server);
    return own ? own->problem : "no answer at its client address";
}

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

static bool admits_any_key(const Kmw__Server *server)
{
    return !server->is_bound && server->first_key.len == 0;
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
    const char *problem = problem_of(report, i);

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
    cli_table_bool(table, admits_any_key(server));
    cli_table_cell(table, "%s", own && own->hsm ? own->hsm->reason : "");
}

/* Prints the explanations that would make the table too wide. Returns true if there was one. */
static bool print_reasons(const struct cluster_report *report, size_t i)
{
    const Kmw__Server *server = report->status->servers[i];
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);
    const char *problem = problem_of(report, i);
    int len = 0;

    if (server->is_up && problem[0] != '\0')
        len += km_print(stdout, "not serving: %s: %s\n", server->name, problem);
    if (!server->is_up && admits_any_key(server)) /* one that is up is about to be bound */
        len += km_print(stdout,
                        "warning: %s: it has never connected, so any certificate with its name can "
                        "take its place; start it or remove it\n",
                        server->name);
    if (own && own->hsm && own->hsm->reason[0] != '\0')
        len += km_print(stdout, "HSM of %s: %s: %s\n", server->name, own->hsm->state,
                        own->hsm->reason);
    if (own && own->master_key_warning[0] != '\0')
        len += km_print(stdout, "warning: %s: %s\n", server->name, own->master_key_warning);
    for (size_t j = 0; own && own->audit && j < own->audit->n_warnings; j++)
        len += km_print(stdout, "warning: %s: %s\n", server->name, own->audit->warnings[j]);

    return len > 0;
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

/* Returns the round trip that server `from` has measured to server `to`, or 0. */
static double round_trip_ms(const struct cluster_report *report, size_t from, size_t to)
{
    const Kmw__ClusterStatusReply *own = cluster_own_status(report, from);
    const Kmw__Server *peer = own ? cluster_find(own, report->status->servers[to]->id) : NULL;

    return peer ? peer->round_trip_us / 1000.0 : 0;
}

/* Returns an object that maps the names of the other servers to their round trips from `from`. */
static json_t *round_trips_json(const struct cluster_report *report, size_t from)
{
    json_t *object = json_object();

    for (size_t to = 0; to < report->status->n_servers; to++) {
        double ms = round_trip_ms(report, from, to);

        if (ms > 0)
            json_object_set_new(object, report->status->servers[to]->name, json_real(ms));
    }

    return object;
}

unsigned cluster_longest_round_trip_ms(const struct cluster_report *report)
{
    const Kmw__ClusterStatusReply *status = report->status;
    unsigned longest_ms = 0;

    for (size_t from = 0; from < status->n_servers; from++)
        for (size_t to = 0; to < status->n_servers; to++)
            longest_ms = MAX(longest_ms, (unsigned)round_trip_ms(report, from, to));

    return longest_ms;
}

bool cluster_timers_are_too_short(const struct cluster_report *report, struct km_error *remedy)
{
    const Kmw__ClusterStatusReply *status = report->status;
    unsigned longest_ms = cluster_longest_round_trip_ms(report);

    if (!status->settings || longest_ms * ELECTION_ROUND_TRIPS_MIN <= status->settings->election_ms)
        return false;

    unsigned election_ms =
        MIN(roundup(longest_ms * ELECTION_ROUND_TRIPS, ELECTION_STEP_MS), KM_ELECTION_MAX_MS);
    unsigned lease_ms = MAX(km_recommended_lease_ms(election_ms), status->settings->lease_ms);

    km_error_set(remedy, "keymoot cluster set --election-timeout %ums --lease %ums", election_ms,
                 lease_ms);
    return true;
}

static void print_round_trips(const struct cluster_report *report)
{
    size_t n = report->status->n_servers;
    struct km_error remedy = {0};

    if (n < 2 || n > KM_SERVERS_MAX)
        return;

    struct cli_column headings[KM_SERVERS_MAX + 2] = {{"ROUND TRIP (ms)", ""}};
    for (size_t i = 0; i < n; i++)
        headings[i + 1] = (struct cli_column){report->status->servers[i]->name, ""};

    struct cli_table *table = cli_table_new("", headings, false /* is_json */);
    for (size_t from = 0; from < n; from++) {
        cli_table_cell(table, "from %s", report->status->servers[from]->name);

        for (size_t to = 0; to < n; to++) {
            double ms = round_trip_ms(report, from, to);

            if (ms > 0)
                cli_table_cell(table, "%.*f", ms < 10 ? 1 : 0, ms);
            else
                cli_table_cell(table, from == to ? "-" : "?");
        }
    }

    printf("\n");
    cli_table_print(table);
    cli_table_free(table);

    if (cluster_timers_are_too_short(report, &remedy))
        km_print(
            stdout,
            "\nwarning: the round trips are too long for the election timeout, so elections may "
            "fail; run\n    %s\n",
            remedy.reason);
}

/* --- warnings --- */

static void add_warning(json_t *warnings, const char *topic, const char *message,
                        const char *remedy)
{
    json_auto_t *warning =
        json_pack("{s:s, s:s, s:s}", "topic", topic, "message", message, "remedy", remedy);

    for (size_t i = 0; i < json_array_size(warnings); i++)
        if (json_equal(json_array_get(warnings, i), warning))
            return;
    json_array_append(warnings, warning);
}

static void add_warnings_of(json_t *warnings, const Kmw__ClusterStatusReply *status)
{
    for (size_t i = 0; status && i < MIN(status->n_warnings, WARNINGS_MAX); i++) {
        const Kmw__Warning *warning = status->warnings[i];

        /* These say that there is no usable backup. */
        if (status->lease_valid || !cluster_is_backup_topic(warning->topic))
            add_warning(warnings, warning->topic, warning->message, warning->remedy);
    }
}

json_t *cluster_warnings(const struct cluster_report *report)
{
    json_t *warnings = json_array();

    add_warnings_of(warnings, report->status);
    for (size_t i = 0; i < report->status->n_servers; i++)
        add_warnings_of(warnings, cluster_own_status(report, i));
    return warnings;
}

static void print_warnings(const json_t *warnings)
{
    for (size_t i = 0; i < json_array_size(warnings); i++) {
        const json_t *warning = json_array_get(warnings, i);

        km_print(stdout, "\nwarning: %s\nremedy: %s\n", km_json_text(warning, "message"),
                 km_json_text(warning, "remedy"));
    }
}

/* --- the whole report --- */

bool cluster_can_upgrade(const Kmw__ClusterStatusReply *status)
{
    return status->lease_valid && cluster_common_level(status) > status->feature_level;
}

uint64_t cluster_backup_age_s(const Kmw__ClusterStatusReply *status)
{
    uint64_t now_ms = (uint64_t)km_utc_ms();

    return now_ms > status->backup_time_ms ? (now_ms - status->backup_time_ms) / 1000 : 0;
}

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

static void print_unfinished_removals(const Kmw__ClusterStatusReply *status)
{
    for (size_t i = 0; i < status->n_removed; i++) {
        const Kmw__Server *server = status->removed[i];

        if (server->tls_keys.len > 0 && !server->has_notice)
            km_print(stdout,
                     "applications still accept the removed server %s: repeat `keymoot cluster "
                     "remove --id %" PRIu64 "`\n\n",
                     server->name, server->id);
    }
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
                       json_t *warnings)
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
        "s:o, s:o, s:O, s:o, s:O}",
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
        "timers_remedy", cluster_timers_are_too_short(report, &remedy) ? remedy.reason : NULL,
        "last_backup", last_backup_json(status),
        "keys_since_backup", count_json(status, status->keys_since_backup),
        "open_alerts", count_json(status, status->open_alerts),
        "blocked_identities", count_json(status, status->blocked_identities),
        "warnings", warnings,
        "health", cluster_health(report, "OPERATOR.CONF"),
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

/* Prints each server that is down with the reason, and whether the quorum is lost. */
static void print_missing(const Kmw__ClusterStatusReply *status)
{
    size_t n_voters = 0;
    size_t n_up = 0;
    size_t n_missing = 0;

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *s = status->servers[i];
        bool is_voter = strcmp(s->role, "voter") == 0;
        n_voters += is_voter;
        n_up += is_voter && s->is_up;
        n_missing += !s->is_up;
        if (!s->is_up)
            km_print(stdout, "missing: %s: %s\n", s->name, absence_reason(s));
    }

    if (2 * n_up <= n_voters && n_missing > 0) {
        size_t n_needed = n_voters / 2 + 1 - n_up;

        km_print(stdout,
                 "QUORUM LOST: %zu more voter%s needed. Changes fail, and keys work only until "
                 "the lease expires.\n",
                 n_needed, n_needed == 1 ? " is" : "s are");
    }
    if (n_missing > 0)
        printf("\n");
}

static void print_text(const struct cluster_report *report, struct cli_table *table)
{
    const Kmw__ClusterStatusReply *status = report->status;
    bool has_reasons = false;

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
    print_missing(status);
    print_unfinished_removals(status);

    for (size_t i = 0; i < status->n_servers; i++)
        has_reasons |= print_reasons(report, i);
    if (has_reasons)
        printf("\n");

    cli_table_print(table);
    print_round_trips(report);
    if (cluster_can_upgrade(status))
        km_print(
            stdout,
            "\nall servers support feature level %u; run `keymoot cluster upgrade` to enable it\n",
            cluster_common_level(status));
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

    json_auto_t *warnings = cluster_warnings(&report);
    struct km_error conflict = {0};

    if (cluster_find_other_history(status, &conflict))
        add_warning(warnings, "history", conflict.reason, CLUSTER_TWO_HISTORIES_ADVICE);

    if (is_json) {
        print_json(&report, table, warnings);
    } else {
        print_text(&report, table);
        print_warnings(warnings);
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
