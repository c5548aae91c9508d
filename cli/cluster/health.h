/* SPDX-License-Identifier: Apache-2.0
 *
 * The health rules that no single server can apply, because they compare the reports of all: the
 * quorum, servers that are down or out of contact, the loss of a zone, and the timers. Any thread.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/health/rules.h"
#include "common/wire/hsm_count.h"

/* The cluster's status, and what each server reports about itself. Both are borrowed. */
struct cluster_report {
    const Kmw__ClusterStatusReply *status;
    Kmw__Reply **replies; /* in the order of status->servers; NULL if the server did not answer */
};

/* The HSMs that work. The numbers are the highest of their servers. Initialize it with {0}. */
struct cluster_hsms {
    struct km_hsm_count hsms;
    unsigned n_servers;
    unsigned min_hsms;
    unsigned n_needed;
    bool replicates;
};

/* Applies the rules that are observed, except the one about old servers. */
void cluster_observe(const struct cluster_report *report, const struct km_findings *findings);

/* Returns what server `i` of the report says about itself, or NULL if it did not answer. */
const Kmw__ClusterStatusReply *cluster_own_status(const struct cluster_report *report, size_t i);

/* Returns why server `i` does not serve (borrowed), or an empty string. */
const char *cluster_problem_of(const struct cluster_report *report, size_t i);

/* True if any certificate with the server's name could take its place. */
bool cluster_admits_any_key(const Kmw__Server *server);

/* True if no server before number `i` of `status` is in its zone. */
bool cluster_is_first_in_zone(const Kmw__ClusterStatusReply *status, size_t i);

/* Returns the round trip that server `from` has measured to server `to`, or 0. */
double cluster_round_trip_ms(const struct cluster_report *report, size_t from, size_t to);

/* Returns the longest round trip that a server has measured to another, or 0. */
unsigned cluster_longest_round_trip_ms(const struct cluster_report *report);

/* Returns true if a round trip is too long for the election timeout. `remedy` then gets the command
 * that sets suitable timers. */
bool cluster_timers_are_too_short(const struct cluster_report *report, struct km_error *remedy);

/* Adds the HSM of the server with this name, if it has one that works. `hsm` may be NULL. */
void cluster_hsms_add(struct cluster_hsms *working, const char *server, const Kmw__HsmStatus *hsm);

/* Returns a remark for the number of HSMs if servers share one, or an empty string. */
const char *cluster_hsms_remark(const struct cluster_hsms *working);

/* Adds a finding if some HSMs work, but too few. */
void cluster_check_hsms(const struct cluster_hsms *working, const struct km_findings *findings);
