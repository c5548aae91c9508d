/* SPDX-License-Identifier: Apache-2.0
 *
 * The jobs that connect this server's audit log with the replicated state. Each function is the
 * `run` function of a struct km_job and takes a struct km_audit_upkeep.
 */
#ifndef KM_JOBS_AUDIT_UPKEEP_H
#define KM_JOBS_AUDIT_UPKEEP_H

#include "server/jobs/audit_copier.h"

/* Zeroed at first, except for `env` here and in `copier`. */
struct km_audit_upkeep {
    const struct km_job_env *env;
    struct km_audit_copier copier; /* used only by km_job_commit_audit_head */
    bool is_compared;              /* used only by km_job_maintain_audit */
};

/* Copies this server's new audit records to other members, and commits its audit head to the
 * replicated log. The audit head is the sequence number and hash of the newest record. */
unsigned km_job_commit_audit_head(void *upkeep);

/* Compares the audit log with the committed head, and applies the policy's retention and quota. */
unsigned km_job_maintain_audit(void *upkeep);

#endif
