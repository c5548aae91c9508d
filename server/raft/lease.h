/* SPDX-License-Identifier: Apache-2.0
 *
 * Leases tell a server that its store is current, so that it can use keys without contacting the
 * leader. The leader derives its lease from acknowledgements, and passes part of it on to the
 * other members as grants. This module only computes with timestamps that the replica supplies.
 * lease.c states the rules and proves them safe.
 *
 * Times are microseconds of this server's CLOCK_BOOTTIME, unless they are described as another
 * server's. km_lease_is_valid and km_lease_was_valid may be called on any thread; everything
 * else runs on the event loop.
 */
#ifndef KM_RAFT_LEASE_H
#define KM_RAFT_LEASE_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LEASE_MEMBERS_MAX 64
#define KM_LEASE_PENDING_MAX 16

/* What the leader knows about one member. */
struct km_lease_member {
    uint64_t id;
    bool is_member;
    bool is_voter;
    uint64_t echoed_us;   /* our newest timestamp that it echoed in this term */
    uint64_t stamp_us;    /* the timestamp of its latest acknowledgement, by its own clock */
    uint64_t received_us; /* when that acknowledgement arrived */
    uint64_t applied;     /* the applied index that it last reported */

    /* When the last of its grants in this term expires, including the margin for clock drift. */
    uint64_t grant_end_us;
};

struct km_lease {
    /* When the current lease or grant expires. Other threads read only this field and the next. */
    _Atomic uint64_t valid_until_us;

    /* The highest value that valid_until_us has had. Grace periods start here. */
    _Atomic uint64_t last_until_us;
    uint64_t self;
    uint64_t span_us;
    uint64_t term;
    bool is_leader;
    bool has_barrier;
    bool is_dropped;
    uint64_t elected_us;

    /* When a member last left the configuration, or may have left unobserved; 0 if never. */
    uint64_t left_us;

    /* The members of the latest configuration, and former members with unexpired grants. */
    struct km_lease_member members[KM_LEASE_MEMBERS_MAX];
    size_t n_members;

    /* The newest timestamp accepted from the leader of accepted_term, by that leader's clock. */
    uint64_t accepted_term;
    uint64_t accepted_us;
    struct {
        uint64_t commit;
        uint64_t until_us;

        /* Grants whose commit index has not been applied yet, in index order. */
    } pending[KM_LEASE_PENDING_MAX];
    size_t n_pending;
};

/* Initializes the state for server `self`. Pass 0 for `now_us` on the server's very first start,
 * when it cannot have missed the removal of a member. */
void km_lease_init(struct km_lease *lease, uint64_t self, unsigned election_ms, uint64_t now_us);

/* Sets the `n` members of the latest configuration, whether it is committed or not. */
void km_lease_set_members(struct km_lease *lease, const uint64_t *ids, const bool *is_voter,
                          size_t n, uint64_t now_us);

/* Sets this server's term and role. Losing leadership ends the lease immediately. */
void km_lease_set_term(struct km_lease *lease, uint64_t term, bool is_leader, uint64_t now_us);

/* Leader: records that a barrier of the current term has been applied. */
void km_lease_set_barrier(struct km_lease *lease, uint64_t now_us);

/* Leader: gives up the lease and stops granting for the rest of the term. Call it before
 * transferring leadership. */
void km_lease_drop(struct km_lease *lease);

/* Leader: recomputes the lease. A sole voter renews its lease only through this call. */
void km_lease_tick(struct km_lease *lease, uint64_t now_us);

/* Leader: records that member `id` echoed our timestamp `echo_us` in `term`. `their_stamp_us` is
 * the acknowledgement's timestamp by the member's clock. */
void km_lease_on_ack(struct km_lease *lease, uint64_t id, uint64_t term, uint64_t echo_us,
                     uint64_t their_stamp_us, uint64_t now_us);

/* Discards the timestamps of member `id`, which has restarted. Revocations still wait for the
 * grants that it was given. */
void km_lease_on_member_restart(struct km_lease *lease, uint64_t id);

/* Leader: records the applied index that member `id` reported. */
void km_lease_on_member_applied(struct km_lease *lease, uint64_t id, uint64_t applied);

/* Leader: issues and records a grant for `id`. It lasts `*ret_duration_us` from the member's own
 * timestamp `*ret_echo_us`. Send it with the current commit index. Returns false if no grant is
 * possible. */
bool km_lease_grant(struct km_lease *lease, uint64_t id, uint64_t now_us, uint64_t *ret_echo_us,
                    uint64_t *ret_duration_us);

/* Returns true if this server is the leader, has applied its barrier and holds a valid lease. */
bool km_lease_is_leading(const struct km_lease *lease, uint64_t now_us);

/* Follower: records that libraft accepted a message from the leader of `term`, with the leader's
 * timestamp `their_stamp_us`. */
void km_lease_accept(struct km_lease *lease, uint64_t term, uint64_t their_stamp_us);

/* Follower: returns the timestamp to echo in an acknowledgement for `term`, or 0. */
uint64_t km_lease_echo(const struct km_lease *lease, uint64_t term);

/* Follower: accepts a grant from the leader of `term`. It takes effect once the applied index,
 * now `applied`, reaches `commit`. Invalid and expired grants are ignored. */
void km_lease_on_grant(struct km_lease *lease, uint64_t term, uint64_t commit, uint64_t echo_us,
                       uint64_t duration_us, uint64_t applied, uint64_t now_us);

/* Activates the pending grants whose commit index is at most `applied`. */
void km_lease_on_applied(struct km_lease *lease, uint64_t applied);

/* Returns true if this server holds a valid lease or grant. */
bool km_lease_is_valid(const struct km_lease *lease, uint64_t now_us);

/* Returns true if this server held a valid lease or grant within the last `grace_us`. */
bool km_lease_was_valid(const struct km_lease *lease, uint64_t now_us, uint64_t grace_us);

/* The grants that a revocation must outlast. */
struct km_lease_wait {
    uint64_t index, horizon_us;
    size_t n;
    struct {
        uint64_t id;
        uint64_t until_us;
    } grants[KM_LEASE_MEMBERS_MAX];
};

/* Leader: records the grants that were issued before the command at `index` was committed. Call
 * it when that command is applied; later grants carry its index. `grace_us` is how long servers
 * may keep using the revoked object after their lease has expired. */
void km_lease_wait_init(const struct km_lease *lease, uint64_t index, uint64_t now_us,
                        uint64_t grace_us, struct km_lease_wait *ret);

/* Returns true once no server can use a grant that predates the command. Removes the grants that
 * have ended from `wait`. */
bool km_lease_wait_is_over(const struct km_lease *lease, struct km_lease_wait *wait,
                           uint64_t now_us);

#endif
