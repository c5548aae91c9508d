/* SPDX-License-Identifier: Apache-2.0
 *
 * The list of a cluster's findings, which `cluster status`, `doctor` and the console display. It is
 * a JSON array of objects with a topic, a severity, a cause and a remedy. Each finding is in it
 * once, with sanitized texts, and the most severe come first. Any thread.
 */
#pragma once

#include "cli/cluster/health.h"

/* Returns a destination that adds to the list `findings`, which it borrows. */
struct km_findings cluster_findings_in(json_t *findings);

/* Adds what the servers report, and what comparing their reports shows. */
void cluster_find_all(const struct cluster_report *report, json_t *findings);

/* Returns the findings that belong to doctor's check with this name, as results of `doctor --json`.
 * The checks "zones" and "backup" have a result even without a finding, unless report->status is
 * NULL. The caller releases the array. */
json_t *cluster_results(const struct cluster_report *report, const json_t *findings,
                        const char *check);

/* Returns the age of the last backup by this machine's clock. There must be a backup. */
uint64_t cluster_backup_age_s(const Kmw__ClusterStatusReply *status);
