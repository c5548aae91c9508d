/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of health rules, and the rules that both the servers and the command line apply.
 */
#include "common/health/rules.h"

#include "common/util/clock.h"
#include "common/util/error.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define CAUSE_MAX (2 * KM_ERROR_CAUSE_MAX) /* a cause may quote an error */
#define HOUR_MS (3600 * UINT64_C(1000))
#define MIB (UINT64_C(1) << 20)

const struct km_health_rule km_health_rules[KM_HEALTH_RULES] = {
#define KM_HEALTH_RULE(name, topic_, severity_, ...) \
    [KM_HEALTH_##name] = {.topic = topic_, .severity = KM_SEVERITY_##severity_, __VA_ARGS__},
#include "common/health/rules.def"
#undef KM_HEALTH_RULE
};

const char *km_severity_name(enum km_severity severity)
{
    static const char *const names[] = {
        [KM_SEVERITY_NOTICE] = "notice",
        [KM_SEVERITY_WARNING] = "warning",
        [KM_SEVERITY_ERROR] = "error",
    };

    return names[severity];
}

const struct km_health_rule *km_health_find_rule(const char *topic)
{
    for (size_t i = 0; i < KM_HEALTH_RULES; i++)
        if (strcmp(km_health_rules[i].topic, topic) == 0)
            return &km_health_rules[i];
    return NULL;
}

__attribute__((format(printf, 3, 0))) static void
add(const struct km_findings *findings, struct km_finding finding, const char *format, va_list args)
{
    char cause[CAUSE_MAX];

    vsnprintf(cause, sizeof(cause), format, args);
    finding.cause = cause;
    if (!finding.remedy)
        finding.remedy = km_health_rules[finding.id].remedy;
    findings->add(findings->arg, &finding);
}

void km_health_report(const struct km_findings *findings, enum km_health_id id, const char *format,
                      ...)
{
    va_list args;

    va_start(args, format);
    add(findings, (struct km_finding){.id = id}, format, args);
    va_end(args);
}

void km_health_report_with(const struct km_findings *findings, enum km_health_id id,
                           const char *remedy, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    add(findings, (struct km_finding){.id = id, .remedy = remedy}, format, args);
    va_end(args);
}

/* --- rules --- */

void km_health_report_not_serving(const struct km_findings *findings, const char *server,
                                  const char *problem)
{
    km_health_report(findings, KM_HEALTH_NOT_SERVING, "server %s is not serving%s%s", server,
                     problem[0] != '\0' ? ": " : "", problem);
}

/* Returns NULL for the rule's own remedy. */
static const char *hsm_remedy(const char *state)
{
    if (strcmp(state, "stopped") == 0)
        return "on that server, correct the PIN file, or touch it if it is right; the server then "
               "tries again, but a systemd credential needs `systemctl restart keymootd`";
    if (strcmp(state, "refused") == 0)
        return km_health_rules[KM_HEALTH_HSM_KEY_SETS].remedy;
    return NULL;
}

void km_health_check_hsm(const struct km_findings *findings, const char *server, const char *state,
                         const char *reason)
{
    if (strcmp(state, "busy") == 0)
        return;

    if (strcmp(state, "up") != 0)
        km_health_report_with(findings, KM_HEALTH_HSM_DOWN, hsm_remedy(state),
                              "the HSM of server %s is %s: %s", server, state, reason);
    else if (reason[0] != '\0')
        km_health_report(findings, KM_HEALTH_HSM_KEY_SETS, "the HSM of server %s: %s", server,
                         reason);
}

void km_health_check_clock(const struct km_findings *findings, const char *kind, const char *name,
                           int64_t ahead_ms)
{
    uint64_t distance_ms = (uint64_t)imaxabs(ahead_ms);
    enum km_health_id id = distance_ms > km_health_rules[KM_HEALTH_CLOCK_WRONG].limit
                               ? KM_HEALTH_CLOCK_WRONG
                               : KM_HEALTH_CLOCK_SKEW;

    if (distance_ms > km_health_rules[id].limit)
        km_health_report(findings, id, "the clock of %s %s is %" PRIu64 " s %s the cluster's", kind,
                         name, (distance_ms + 500) / 1000, ahead_ms > 0 ? "ahead of" : "behind");
}

void km_health_check_disk(const struct km_findings *findings, const char *server,
                          uint64_t free_bytes, uint64_t size_bytes)
{
    uint64_t free_mib = free_bytes / MIB;
    enum km_health_id id = free_mib < km_health_rules[KM_HEALTH_DISK_FULL].limit
                               ? KM_HEALTH_DISK_FULL
                               : KM_HEALTH_DISK_LOW;
    const struct km_health_rule *rule = &km_health_rules[id];
    uint64_t share_mib = MIN(size_bytes / MIB * rule->percent / 100, rule->percent_max);

    if (free_mib < MAX(rule->limit, share_mib))
        km_health_report(findings, id, "server %s has %" PRIu64 " MiB free", server, free_mib);
}

void km_health_check_lag(const struct km_findings *findings, const char *member, uint64_t applied,
                         uint64_t commit_index)
{
    const struct km_health_rule *rule = &km_health_rules[KM_HEALTH_LAG];
    char cause[CAUSE_MAX];

    if (applied >= commit_index || commit_index - applied <= rule->limit)
        return;

    snprintf(cause, sizeof(cause), "server %s is %" PRIu64 " log entries behind", member,
             commit_index - applied);
    findings->add(findings->arg, &(struct km_finding){KM_HEALTH_LAG, cause, rule->remedy, member});
}

void km_health_check_backup_age(const struct km_findings *findings, uint64_t backup_ms,
                                uint64_t n_keys, uint64_t now_ms)
{
    enum km_health_id id = n_keys > 0 ? KM_HEALTH_BACKUP_MISSED : KM_HEALTH_BACKUP_OLD;
    uint64_t age_ms = now_ms > backup_ms ? now_ms - backup_ms : 0;

    if (backup_ms == 0 && n_keys > 0)
        km_health_report(findings, id, "there is no backup yet; keys without a backup: %" PRIu64,
                         n_keys);
    else if (backup_ms != 0 && age_ms > km_health_rules[id].limit * HOUR_MS)
        km_health_report(findings, id, "the last backup is %" PRIu64 " h old; newer keys: %" PRIu64,
                         age_ms / HOUR_MS, n_keys);
}

void km_health_check_alerts(const struct km_findings *findings, uint64_t n_open, uint64_t n_blocked)
{
    const char *alerts = n_open == 1 ? "alert is" : "alerts are";

    if (n_blocked > 0)
        km_health_report(findings, KM_HEALTH_IDENTITY_BLOCKED,
                         "%" PRIu64 " %s open, and %" PRIu64 " %s blocked", n_open, alerts,
                         n_blocked, n_blocked == 1 ? "identity is" : "identities are");
    else if (n_open > 0)
        km_health_report(findings, KM_HEALTH_ALERT_OPEN, "%" PRIu64 " %s open", n_open, alerts);
}
