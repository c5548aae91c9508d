/* SPDX-License-Identifier: Apache-2.0
 *
 * Conclusions from a cluster's status, shared by the commands that report on it. Any thread.
 */
#pragma once

#include "cli/client/cluster.h"

/* The cluster's status, and what each server reports about itself. Both are borrowed. */
struct cluster_report {
    const Kmw__ClusterStatusReply *status;
    Kmw__Reply **replies; /* in the order of status->servers; NULL if the server did not answer */
};

/* Returns what server `i` of the report says about itself, or NULL if it did not answer. */
const Kmw__ClusterStatusReply *cluster_own_status(const struct cluster_report *report, size_t i);

/* Returns the longest round trip that a server has measured to another, or 0. */
unsigned cluster_longest_round_trip_ms(const struct cluster_report *report);

/* Returns true if a round trip is too long for the election timeout. `remedy` then gets the command
 * that sets suitable timers. */
bool cluster_timers_are_too_short(const struct cluster_report *report, struct km_error *remedy);

/* True if all servers are known to support a higher feature level than the one in use. */
bool cluster_can_upgrade(const Kmw__ClusterStatusReply *status);

/* Returns the age of the last backup by this machine's clock. There must be a backup. */
uint64_t cluster_backup_age_s(const Kmw__ClusterStatusReply *status);

/* Returns the servers' warnings, each once, as an array of objects with a topic, a message and a
 * remedy. The caller releases it. */
json_t *cluster_warnings(const struct cluster_report *report);

/* Judges the zones and the backup (health.c). Returns an array of results as in `doctor --json`,
 * which the caller releases. Commands in the remedies name `operator_config`. */
json_t *cluster_health(const struct cluster_report *report, const char *operator_config);

/* True if cluster_health reports the servers' warnings with this topic, in its check "backup". */
bool cluster_is_backup_topic(const char *topic);

/* A server whose HSM encrypts the master key cannot start without it. */
#define CLUSTER_MIN_HSMS_ADVICE                                                                   \
    "lower min_hsms in every server.conf and restart only the servers whose HSMs work, one at a " \
    "time"

/* Prints the settings as one line. */
void cluster_print_settings(const Kmw__ClusterSettings *settings);

/* True if no server before number `i` of `status` is in its zone. */
bool cluster_is_first_in_zone(const Kmw__ClusterStatusReply *status, size_t i);
