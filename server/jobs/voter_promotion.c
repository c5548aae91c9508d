/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps as many voters as the cluster was told to (kml.Keep): the leader makes a standby of a voter
 * that has been gone for long, and a voter of a standby that is there. In this order, since a voter
 * that is gone only raises the majority; and each step is seen from the members as they are, so a
 * new leader goes on where the old one fell. The steward's thread.
 */
#include "server/jobs/voter_promotion.h"

#include <raft.h>
#include <string.h>

static struct km_keep_seen *seen_of(struct km_keep *keep, uint64_t id, uint64_t now_ms)
{
    struct km_keep_seen *oldest = &keep->seen[0];

    for (size_t i = 0; i < KM_KEEP_SEEN_MAX; i++) {
        if (keep->seen[i].id == id)
            return &keep->seen[i];
        if (keep->seen[i].up_ms < oldest->up_ms)
            oldest = &keep->seen[i];
    }

    *oldest = (struct km_keep_seen){id, now_ms};
    return oldest;
}

/* Does a voter that is there stand in the zone already? */
static bool is_zone_taken(const struct km_member *members, size_t n, const char *zone)
{
    for (size_t i = 0; i < n; i++)
        if (members[i].role == RAFT_VOTER && members[i].is_up && strcmp(members[i].zone, zone) == 0)
            return true;
    return false;
}

bool km_keep_next(struct km_keep *keep, uint32_t voters, uint32_t patience_s,
                  const struct km_member *members, size_t n, uint64_t commit_index, uint64_t now_ms,
                  uint64_t *ret_id, int *ret_role)
{
    const struct km_member *gone = NULL;
    const struct km_member *next = NULL;
    size_t n_voters = 0;

    for (size_t i = 0; i < n; i++) {
        const struct km_member *m = &members[i];
        struct km_keep_seen *seen = seen_of(keep, m->id, now_ms);
        if (m->is_up)
            seen->up_ms = now_ms;
        if (m->role == RAFT_VOTER) {
            n_voters++;
            if (now_ms >= seen->up_ms + 1000 * (uint64_t)patience_s)
                gone = m;
        } else if (m->role == RAFT_STANDBY && m->is_up &&
                   m->applied + KM_KEEP_LAG_MAX >= commit_index &&
                   (!next || (is_zone_taken(members, n, next->zone) &&
                              !is_zone_taken(members, n, m->zone)))) {
            next = m;
        }
    }

    if (voters == 0 || (!gone && n_voters >= voters) || !next)
        return false;

    *ret_id = gone ? gone->id : next->id;
    *ret_role = gone ? RAFT_STANDBY : RAFT_VOTER;
    return true;
}
