/* SPDX-License-Identifier: Apache-2.0
 *
 * A lease lets a server use keys without contacting any other server. It outlasts an election, so
 * losing the leader does not interrupt key use. The leader renews its lease with the members'
 * acknowledgements, and theirs with grants. This file also tells the leader when it is certain to
 * be the only one, which lets it serve reads. It only computes with timestamps that the replica
 * supplies. lease.c states the rules and proves them safe.
 *
 * Times are microseconds of this server's CLOCK_BOOTTIME, unless they are described as another
 * server's. km_lease_is_valid, km_lease_covers_* and km_lease_was_granted may be called on any
 * thread; everything else runs on the event loop.
 */
#pragma once

#include "server/raft/member.h"

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LEASE_PENDING_MAX 16

/* What the leader knows about one member. */
struct km_lease_member {
    uint64_t id;
    bool is_voter;
    uint64_t echoed_us;   /* our newest timestamp that it echoed in this term */
    uint64_t promised_us; /* the same, counting only echoes made under our election timeout */
    uint64_t stamp_us;    /* the timestamp of its latest acknowledgement, by its own clock */
    uint64_t received_us; /* when that acknowledgement arrived */
    uint64_t granted_us;  /* no lease that it was granted in this term starts later */
    uint64_t applied;     /* the applied index that it last reported */

    /* Measures how long it takes to apply an entry. */
    uint64_t awaited_index;
    uint64_t awaited_since_us;
    bool is_lagging;
};

/* How far another server's clock has recently been ahead of ours. A delay makes a message show too
 * little, so each period keeps the greatest lead. Initialize it with zeros. */
struct km_lease_peer_clock {
    struct km_lease_period {
        uint64_t start_us; /* 0 if it is unused */
        int64_t lead_us;
    } current, previous;
};

struct km_lease {
    /* This server's lease. Other threads read only the atomic fields. */
    _Atomic uint64_t start_us; /* 0 if it has never had one */
    _Atomic uint64_t length_us;
    _Atomic uint64_t void_us; /* when our clock was last found to have stood still, or 0 */
    bool is_ended;
    bool is_member;

    uint64_t self;
    _Atomic uint64_t election_us;
    uint64_t term;
    bool is_leader;
    bool has_barrier;
    bool is_transferring;
    uint64_t elected_us;

    /* The latest start that this leader has granted to a server that has left since. */
    uint64_t left_us;

    /* The members of the latest configuration. */
    struct km_lease_member members[KM_REPLICA_MEMBERS_MAX];
    size_t n_members;

    /* The newest timestamp accepted from the leader of accepted_term, by that leader's clock. */
    uint64_t accepted_term;
    uint64_t accepted_us;

    /* Grants whose commit index has not been applied yet, in index order. */
    struct {
        uint64_t commit;
        uint64_t start_us;
    } pending[KM_LEASE_PENDING_MAX];
    size_t n_pending;
};

/* --- every server --- */

/* Initializes the state for server `self`, without a lease. */
void km_lease_init(struct km_lease *lease, uint64_t self);

/* Sets the election timeout and the lease length of the latest applied settings. The length also
 * applies to the current lease. */
void km_lease_set_timers(struct km_lease *lease, unsigned election_ms, unsigned length_ms);

/* Sets the `n` members of the latest configuration, whether it is committed or not. A server
 * that is not among them has no lease. */
void km_lease_set_members(struct km_lease *lease, const uint64_t *ids, const bool *is_voter,
                          size_t n, uint64_t now_us);

/* Sets this server's term and role. The lease continues. */
void km_lease_set_term(struct km_lease *lease, uint64_t term, bool is_leader, uint64_t now_us);

/* Ends this server's lease and its part in renewing those of others, permanently. */
void km_lease_end(struct km_lease *lease);

/* Returns true if this server may use keys. */
bool km_lease_is_valid(const struct km_lease *lease, uint64_t now_us);

/* Returns true if the lease suffices for a caller that believes the time to be `lead_us` later
 * than this server does (rule 7). */
bool km_lease_covers_caller(const struct km_lease *lease, uint64_t lead_us, uint64_t now_us);

/* Returns true if a read for such a caller may rely on km_lease_is_leading (rule 8). */
bool km_lease_covers_read(const struct km_lease *lease, uint64_t lead_us);

/* Records the timestamp of a message from the server that `clock` follows. If it shows that our
 * clock has stood still, this ends the lease (rule 6) and returns the lost time; otherwise 0. */
uint64_t km_lease_compare_clock(struct km_lease *lease, struct km_lease_peer_clock *clock,
                                uint64_t their_stamp_us, uint64_t now_us);

/* Returns true if this server has had a lease since it started. */
bool km_lease_was_granted(const struct km_lease *lease);

/* --- the leader --- */

/* Records that a barrier of the current term has been applied. */
void km_lease_set_barrier(struct km_lease *lease, uint64_t now_us);

/* Makes km_lease_is_leading false for the rest of the term. Call it before transferring
 * leadership. */
void km_lease_drop(struct km_lease *lease);

/* Renews the lease. A sole voter does so only through this call. */
void km_lease_tick(struct km_lease *lease, uint64_t now_us);

/* An acknowledgement from a member. */
struct km_lease_ack {
    uint64_t term;
    uint64_t echo_us;      /* our timestamp that it echoes */
    uint64_t stamp_us;     /* when it was sent, by the member's clock */
    bool has_our_settings; /* the member's applied settings are durable and equal to ours */
};

/* Records an acknowledgement from member `id`. */
void km_lease_on_ack(struct km_lease *lease, uint64_t id, const struct km_lease_ack *ack,
                     uint64_t now_us);

/* Discards the timestamps of member `id`, which has restarted. */
void km_lease_on_member_restart(struct km_lease *lease, uint64_t id);

/* Records the applied index that member `id` reported. */
void km_lease_on_member_applied(struct km_lease *lease, uint64_t id, uint64_t applied);

/* Issues and records a grant for `id`, to be sent with the current commit index `commit`. Returns
 * the start of its lease by the member's clock, or 0 if no grant is possible. */
uint64_t km_lease_grant(struct km_lease *lease, uint64_t id, uint64_t commit, uint64_t now_us);

/* Returns true if this server has applied its barrier and no later term can have a leader. */
bool km_lease_is_leading(const struct km_lease *lease, uint64_t now_us);

/* Returns the newest of this leader's timestamps that a majority has echoed, or 0. */
uint64_t km_lease_confirmed_us(const struct km_lease *lease, uint64_t now_us);

/* A command that must take effect on every server. */
struct km_lease_wait {
    uint64_t index;
    uint64_t applied_us; /* when this leader had applied it */
    unsigned longest_ms; /* the longest lease length that a server may still be using */
};

/* Returns true once every member has applied the command or lost its lease. */
bool km_lease_members_are_past(const struct km_lease *lease, const struct km_lease_wait *wait,
                               uint64_t now_us);

/* Returns true once every server that has left the configuration has lost any lease from before
 * the command. */
bool km_lease_former_members_are_past(const struct km_lease *lease,
                                      const struct km_lease_wait *wait, uint64_t now_us);

/* --- followers --- */

/* Records that libraft accepted a message from the leader of `term`, with the leader's timestamp
 * `their_stamp_us`. */
void km_lease_accept(struct km_lease *lease, uint64_t term, uint64_t their_stamp_us);

/* Returns the timestamp to echo in an acknowledgement for `term`, or 0. */
uint64_t km_lease_echo(const struct km_lease *lease, uint64_t term);

/* Accepts a grant from the leader of `term`. It takes effect once the applied index, now
 * `applied`, reaches `commit`. Invalid grants are ignored. */
void km_lease_on_grant(struct km_lease *lease, uint64_t term, uint64_t commit, uint64_t start_us,
                       uint64_t applied, uint64_t now_us);

/* Activates the pending grants whose commit index is at most `applied`. */
void km_lease_on_applied(struct km_lease *lease, uint64_t applied);
