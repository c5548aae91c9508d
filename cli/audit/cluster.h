/* SPDX-License-Identifier: Apache-2.0
 *
 * The servers that the audit commands read from, and the logs that they have. Every server is asked
 * separately, and any of them may be down or hostile. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"

#define AUDIT_SOURCES_MAX (2 * KM_SERVERS_MAX)

/* clang-format off */
#define AUDIT_TIMEOUT_OPTION CLI_TIMEOUT_OPTION("time to wait for each server (default: 5)")
/* clang-format on */

struct audit_source {
    struct km_client_server server;
    struct km_client *client;
    Kmw__Reply *reply; /* to AuditHeads, with valid positions; NULL: there has been none */
    bool is_up;
    uint64_t member_id; /* 0: no server lists it as a member */
    enum cli_exit code; /* of its last failure */
    struct km_error error;
    bool has_warned;
    int64_t retry_ms; /* km_now_ms before which it is not asked again */
};

/* Starts zeroed, except for the options. */
struct audit_cluster {
    bool wants_checkpoints;

    struct audit_source *sources;
    size_t n_sources;
    uint64_t *logs; /* the ids of the servers that have written records, sorted */
    size_t n_logs;
    bool is_incomplete; /* a warning has said that records are missing */
    json_t *gaps;       /* sentences about what the answer may lack; NULL until there is one */
};

/* Asks all members for their heads, and warns about those that do not answer. Fails if none does.
 * Call audit_cluster_close afterwards, also after a failure. */
enum cli_exit audit_cluster_open(struct audit_cluster *cluster);

/* Asks the members again. Results as for audit_cluster_open. */
enum cli_exit audit_cluster_refresh(struct audit_cluster *cluster);

/* Frees what `cluster` holds. Returns `code`, or CLI_UNREACHABLE if that is CLI_OK but records were
 * missing. */
enum cli_exit audit_cluster_close(struct audit_cluster *cluster, enum cli_exit code);

/* Warns that records may be missing, and adds the sentence to cluster->gaps, unless it is there. */
void audit_cluster_add_gap(struct audit_cluster *cluster, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Sends `request` to a source that is up. If that fails, warns, marks the source as down and
 * returns NULL. The caller frees the reply. */
Kmw__Reply *audit_source_call(struct audit_source *source, Kmw__Request *request);

/* Warns that a source cannot be used, and marks it as down. `constant` is the reason. */
void audit_source_fail(struct audit_source *source, const char *constant);

/* The same with the reason and the remedy of `cause`, which may be the source's own error. */
void audit_source_fail_from(struct audit_source *source, const struct km_error *cause);

/* Returns the end of the source's own log or of its copy, or NULL if it is down or has neither. */
const Kmw__AuditPosition *audit_source_head(const struct audit_source *source, uint64_t log);

/* Returns the source whose own log is `log`, or NULL unless it is up. */
struct audit_source *audit_log_owner(const struct audit_cluster *cluster, uint64_t log);

/* Returns the last record of `log` to read: its owner's head, or else the end of the longest copy.
 */
uint64_t audit_log_end(const struct audit_cluster *cluster, uint64_t log);

/* Returns the highest committed head of `log` that a source reports, or 0. */
uint64_t audit_log_committed(const struct audit_cluster *cluster, uint64_t log);

/* True if `log` belongs to a current member. */
bool audit_log_is_current(const struct audit_cluster *cluster, uint64_t log);

/* True if a member does not answer. */
bool audit_cluster_lacks_member(const struct audit_cluster *cluster);
