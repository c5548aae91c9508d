/* SPDX-License-Identifier: Apache-2.0
 *
 * The rule by which the cluster keeps its voters. Plain arithmetic on what the leader sees;
 * steward.c asks once a second and does what it says.
 */
#ifndef KM_JOBS_VOTER_PROMOTION_H
#define KM_JOBS_VOTER_PROMOTION_H

#include "server/raft/replica.h"

#define KM_KEEP_SEEN_MAX 64
#define KM_KEEP_LAG_MAX 1000 /* entries that a standby may be behind when it is promoted */

/* When each member was last seen, by the leader's clock; zeroed at first and whenever this server
 * does not lead. */
struct km_keep {
    struct km_keep_seen {
        uint64_t id, up_ms;
    } seen[KM_KEEP_SEEN_MAX];
};

/* The next step towards `voters` voters (0: none is ever wanted), if there is one: the member and
 * its new role (RAFT_VOTER, RAFT_STANDBY). */
bool km_keep_next(struct km_keep *keep, uint32_t voters, uint32_t patience_s,
                  const struct km_member *members, size_t n, uint64_t commit_index, uint64_t now_ms,
                  uint64_t *ret_id, int *ret_role);

#endif
