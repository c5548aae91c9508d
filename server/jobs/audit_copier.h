/* SPDX-License-Identifier: Apache-2.0
 *
 * Copies this server's audit log to two other members, and with it the copies that this server has
 * of former members' logs (docs/reference/audit.md). One thread at a time.
 */
#ifndef KM_JOBS_AUDIT_COPIER_H
#define KM_JOBS_AUDIT_COPIER_H

#include "server/jobs/environment.h"

/* A member that has been asked to keep copies. */
struct km_copy_holder {
    uint64_t id;
    char address[256];
    struct km_client *client; /* NULL: the entry is unused */
    int64_t failing_since_ms; /* 0: the last round succeeded */
    bool has_warned;

    /* It was current at this head and log index. While neither changes, it is asked less often. */
    uint64_t head;
    uint64_t applied;
    int64_t recheck_ms;
};

/* Starts zeroed, except for `env`. */
struct km_audit_copier {
    const struct km_job_env *env;
    struct km_copy_holder holders[KM_REPLICA_MEMBERS_MAX];
};

/* Sends what the holders lack, up to the durable record `head` of this server's own log. Returns
 * false if one of them needs more rounds to catch up. Blocks, usually for less than a second. */
bool km_audit_copier_run(struct km_audit_copier *copier, uint64_t head);

/* Closes the connections. */
void km_audit_copier_fini(struct km_audit_copier *copier);

#endif
