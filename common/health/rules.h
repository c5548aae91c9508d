/* SPDX-License-Identifier: Apache-2.0
 *
 * Health rules and their findings. A finding is something that a person must see to, and each row
 * of rules.def is one kind. `cluster status`, `doctor`, the console and the metrics display
 * findings, and judge nothing themselves. Any thread.
 */
#pragma once

#include <stdint.h>

#define KM_FINDINGS_MAX 128 /* of one server: more than one for each rule and each member */

/* A server whose HSM encrypts the master key cannot start without it. */
#define KM_MIN_HSMS_ADVICE                                                                        \
    "lower min_hsms in every server.conf and restart only the servers whose HSMs work, one at a " \
    "time"

enum km_severity {
    KM_SEVERITY_NOTICE,  /* somebody has begun something that is not finished; raises no alert */
    KM_SEVERITY_WARNING, /* works now, but would break with time or when a component fails */
    KM_SEVERITY_ERROR,   /* is broken or unsafe now */
};

enum km_health_id {
#define KM_HEALTH_RULE(name, ...) KM_HEALTH_##name,
#include "common/health/rules.def"
#undef KM_HEALTH_RULE
    KM_HEALTH_RULES
};

struct km_health_rule {
    const char *topic;
    enum km_severity severity;
    uint64_t limit;       /* the threshold, if it has one; its row gives the unit */
    unsigned percent;     /* of a capacity; that share is the threshold if it exceeds `limit` */
    uint64_t percent_max; /* the most that the share may be */
    const char *remedy;   /* NULL if each finding has its own */
    const char *check;    /* of `keymoot doctor`, that shows it; NULL: "warnings" */
    bool is_observed;     /* only a command that asks all servers finds it, so it has no metric */
    bool is_cluster_wide; /* one server's report is enough, and a follower's may be behind */
    bool needs_lease;     /* a server that may be out of date would find it wrongly */
    bool needs_operator;  /* the remedy ends with an operator's command, in backquotes */

    /* The metric `warning` and the lists `warnings` have it. Their topics are fixed, so that the
     * alerts of their users keep their meaning. */
    bool is_in_warnings;
};

extern const struct km_health_rule km_health_rules[KM_HEALTH_RULES];

/* All texts are borrowed. */
struct km_finding {
    enum km_health_id id;
    const char *cause;
    const char *remedy;
    const char *member; /* the member that lags, or NULL */
};

/* Where findings go. A finding and its texts are valid only during the call of `add`. */
struct km_findings {
    void (*add)(void *arg, const struct km_finding *finding);
    void *arg;
};

/* Returns "notice", "warning" or "error". */
const char *km_severity_name(enum km_severity severity);

/* Returns the first rule with this topic, or NULL if this release has none. */
const struct km_health_rule *km_health_find_rule(const char *topic);

/* Adds a finding with the rule's remedy. `format` gives the cause. */
void km_health_report(const struct km_findings *findings, enum km_health_id id, const char *format,
                      ...) __attribute__((format(printf, 3, 4)));

/* As km_health_report, with another remedy unless `remedy` is NULL. */
void km_health_report_with(const struct km_findings *findings, enum km_health_id id,
                           const char *remedy, const char *format, ...)
    __attribute__((format(printf, 4, 5)));

/* The following rules add a finding if there is one. Servers apply them to their own state. The
 * command line applies them to what it learns from a server that reports no findings to it. */

/* `problem` says why the server does not serve keys, and is empty if that is unknown. */
void km_health_report_not_serving(const struct km_findings *findings, const char *server,
                                  const char *problem);

/* `state` and `reason` are as in kmw.HsmStatus. */
void km_health_check_hsm(const struct km_findings *findings, const char *server, const char *state,
                         const char *reason);

/* Judges a clock that is `ahead_ms` ahead of the cluster's, or behind it if that is negative.
 * `kind` and `name` are its owner, such as "server" and "a". */
void km_health_check_clock(const struct km_findings *findings, const char *kind, const char *name,
                           int64_t ahead_ms);

/* Judges the free space of a server's disk. `size_bytes` is 0 if the size is unknown. */
void km_health_check_disk(const struct km_findings *findings, const char *server,
                          uint64_t free_bytes, uint64_t size_bytes);

/* Judges a member that is up and keeps a copy of the log. */
void km_health_check_lag(const struct km_findings *findings, const char *member, uint64_t applied,
                         uint64_t commit_index);

/* `backup_ms` is the UTC time of the last backup, or 0. That backup lacks `n_keys` keys. */
void km_health_check_backup_age(const struct km_findings *findings, uint64_t backup_ms,
                                uint64_t n_keys, uint64_t now_ms);

/* Judges the numbers of the policy's open alerts, and of the identities that they block. */
void km_health_check_alerts(const struct km_findings *findings, uint64_t n_open,
                            uint64_t n_blocked);
