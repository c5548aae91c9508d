/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that reports the alerts that this server has detected.
 */
#ifndef KM_JOBS_ALERT_COMMIT_H
#define KM_JOBS_ALERT_COMMIT_H

#include "server/jobs/environment.h"
#include "server/service/state/alert_queue.h"
#include "server/store/store_alerts.h"

/* Only `env` must be set. The rest is the working memory of one round. */
struct km_alert_commit {
    const struct km_job_env *env;
    struct km_alert_report reports[KM_ALERT_REPORTS_MAX];
};

/* The `run` function of a struct km_job; takes a struct km_alert_commit. Writes new alerts to the
 * server's log and its audit log, and commits the queued reports. */
unsigned km_job_commit_alerts(void *alert_commit);

#endif
