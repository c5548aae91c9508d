/* SPDX-License-Identifier: Apache-2.0
 *
 * Merges the findings of all servers with the observed ones. A server may be of another release,
 * so a topic or a severity may be unknown here.
 */
#include "cli/cluster/findings.h"

#include "common/util/clock.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#define HOUR_S 3600

/* --- the list --- */

static enum km_severity severity_named(const char *name)
{
    for (enum km_severity severity = 0; severity < KM_SEVERITY_ERROR; severity++)
        if (strcmp(name, km_severity_name(severity)) == 0)
            return severity;
    return KM_SEVERITY_ERROR;
}

static enum km_severity severity_of(const json_t *finding)
{
    return severity_named(km_json_text(finding, "severity"));
}

static json_t *sanitized(const char *text)
{
    KM_CLEANUP(km_freep) char *copy = strdup(text);

    km_check_allocation(copy != NULL);
    km_sanitize_text(copy);
    return json_string(copy);
}

static void insert(json_t *findings, const char *topic, enum km_severity severity,
                   const char *cause, const char *remedy)
{
    json_auto_t *finding = json_pack("{s:o, s:s, s:o, s:o}", "topic", sanitized(topic), "severity",
                                     km_severity_name(severity), "cause", sanitized(cause),
                                     "remedy", sanitized(remedy));
    size_t i = 0;

    for (; i < json_array_size(findings) && severity_of(json_array_get(findings, i)) >= severity;
         i++)
        if (json_equal(json_array_get(findings, i), finding))
            return;
    km_check_allocation(json_array_insert(findings, i, finding) == 0);
}

static void add(void *findings, const struct km_finding *finding)
{
    const struct km_health_rule *rule = &km_health_rules[finding->id];

    insert(findings, rule->topic, rule->severity, finding->cause, finding->remedy);
}

struct km_findings cluster_findings_in(json_t *findings)
{
    return (struct km_findings){add, findings};
}

/* --- the servers' findings --- */

/* One server's report. `is_main` if it is the one that describes the whole cluster. */
struct source {
    json_t *findings;
    const Kmw__ClusterStatusReply *status;
    bool is_main;
};

static void accept_finding(const struct source *source, const char *topic,
                           enum km_severity severity, const char *cause, const char *remedy)
{
    const struct km_health_rule *rule = km_health_find_rule(topic);

    if (rule && rule->is_cluster_wide && !source->is_main)
        return;
    if (rule && rule->needs_lease && !source->status->lease_valid)
        return;

    insert(source->findings, topic, severity, cause, remedy);
}

static void accept_derived(void *source, const struct km_finding *finding)
{
    const struct km_health_rule *rule = &km_health_rules[finding->id];

    accept_finding(source, rule->topic, rule->severity, finding->cause, finding->remedy);
}

/* A server of 0.1.0-rc1 reports only its warnings, and the facts for most other rules. */
static void derive_findings(struct source *source)
{
    const Kmw__ClusterStatusReply *status = source->status;
    const struct km_findings derived = {accept_derived, source};
    const Kmw__Server *self = cluster_find(status, status->answered_by);
    const char *name = self ? self->name : "(unknown)";

    for (size_t i = 0; i < MIN(status->n_warnings, KM_FINDINGS_MAX); i++) {
        const Kmw__Warning *warning = status->warnings[i];
        const struct km_health_rule *rule = km_health_find_rule(warning->topic);

        accept_finding(source, warning->topic, rule ? rule->severity : KM_SEVERITY_WARNING,
                       warning->message, warning->remedy);
    }

    if (status->problem[0] != '\0')
        km_health_report_not_serving(&derived, name, status->problem);
    if (status->master_key_warning[0] != '\0')
        km_health_report(&derived, KM_HEALTH_MASTER_KEY, "server %s: %s", name,
                         status->master_key_warning);
    if (status->hsm)
        km_health_check_hsm(&derived, name, status->hsm->state, status->hsm->reason);
    if (status->audit)
        km_health_check_disk(&derived, name, status->audit->free_bytes, 0 /* size_bytes */);
    for (size_t i = 0; status->audit && i < MIN(status->audit->n_warnings, KM_FINDINGS_MAX); i++)
        km_health_report(&derived, KM_HEALTH_AUDIT, "server %s: %s", name,
                         status->audit->warnings[i]);

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];

        if (server->is_up && strcmp(server->role, "spare") != 0)
            km_health_check_lag(&derived, server->name, server->applied, status->commit_index);
    }

    km_health_check_backup_age(&derived, status->backup_time_ms, status->keys_since_backup,
                               (uint64_t)km_utc_ms());
    km_health_check_alerts(&derived, status->open_alerts, status->blocked_identities);
    km_health_report(&derived, KM_HEALTH_OLD_SERVER,
                     "server %s runs an earlier release, which does not report locked PINs", name);
}

static void add_reported(struct source source)
{
    const Kmw__ClusterStatusReply *status = source.status;

    if (!status->reports_findings)
        derive_findings(&source);

    for (size_t i = 0; i < MIN(status->n_findings, KM_FINDINGS_MAX); i++) {
        const Kmw__Finding *finding = status->findings[i];

        accept_finding(&source, finding->topic, severity_named(finding->severity), finding->cause,
                       finding->remedy);
    }
}

void cluster_find_all(const struct cluster_report *report, json_t *findings)
{
    const struct km_findings list = cluster_findings_in(findings);

    cluster_observe(report, &list);
    add_reported((struct source){findings, report->status, true /* is_main */});
    for (size_t i = 0; i < report->status->n_servers; i++)
        if (cluster_own_status(report, i))
            add_reported((struct source){findings, cluster_own_status(report, i), false});
}

/* --- as results of doctor's checks --- */

/* Takes `message`. `remedy` may be NULL. */
static void add_result(json_t *results, const char *check, const char *status, json_t *message,
                       const char *remedy)
{
    json_t *result = json_pack("{s:s, s:s, s:o, s:s?}", "check", check, "status", status, "message",
                               message, "remedy", remedy);

    km_check_allocation(json_array_append_new(results, result) == 0);
}

uint64_t cluster_backup_age_s(const Kmw__ClusterStatusReply *status)
{
    uint64_t now_ms = (uint64_t)km_utc_ms();

    return now_ms > status->backup_time_ms ? (now_ms - status->backup_time_ms) / 1000 : 0;
}

static json_t *describe_backup(const Kmw__ClusterStatusReply *status)
{
    if (!status->lease_valid)
        return json_string(
            "the last backup is unknown, because no server that answers has a lease");
    if (status->backup_index == 0)
        return json_string("there is no backup yet, and no key needs one");

    return json_sprintf("the last backup is %" PRIu64 " h old; newer keys: %" PRIu64,
                        cluster_backup_age_s(status) / HOUR_S, status->keys_since_backup);
}

static json_t *describe_zones(const struct cluster_report *report)
{
    bool has_hsms = false;

    for (size_t i = 0; i < report->status->n_servers; i++)
        has_hsms |= cluster_own_status(report, i) && cluster_own_status(report, i)->hsm;

    return json_sprintf("the cluster keeps its quorum%s without any one zone",
                        has_hsms ? " and enough HSMs" : "");
}

json_t *cluster_results(const struct cluster_report *report, const json_t *findings,
                        const char *check)
{
    json_t *results = json_array();

    for (size_t i = 0; i < json_array_size(findings); i++) {
        const json_t *finding = json_array_get(findings, i);
        const struct km_health_rule *rule = km_health_find_rule(km_json_text(finding, "topic"));

        if (strcmp(rule && rule->check ? rule->check : "warnings", check) == 0)
            add_result(
                results, check, severity_of(finding) == KM_SEVERITY_ERROR ? "error" : "warning",
                json_string(km_json_text(finding, "cause")), km_json_text(finding, "remedy"));
    }

    if (!report->status || json_array_size(results) > 0)
        return results;

    if (strcmp(check, "zones") == 0)
        add_result(results, check, "ok", describe_zones(report), NULL);
    if (strcmp(check, "backup") == 0)
        add_result(results, check, report->status->lease_valid ? "ok" : "skipped",
                   describe_backup(report->status), NULL);
    return results;
}
