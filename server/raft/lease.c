/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes leases, and the time for which a leader is certain to be the only one. Runs on the
 * event loop, except where lease.h says otherwise.
 *
 * Definitions
 *
 * - E is the election timeout and L is the lease length. Both are settings in the log.
 * - Every message carries its sender's timestamp. A member "echoes" a leader's timestamp by
 *   returning it with a successful AppendEntries result in that leader's term.
 * - A leader's confirmed time is its newest timestamp s such that a majority of the voters in its
 *   latest configuration has echoed s or a later one.
 * - A revocation is a command after which something must no longer be usable, such as the
 *   destruction of a key.
 *
 * Rules
 *
 * 1. A lease has a start, and lasts for the L of the settings that its holder has applied. Neither
 *    a new term nor the loss of the leader ends it.
 * 2. Once a leader has applied a barrier of its term, its lease starts at its confirmed time.
 * 3. A grant contains the leader's commit index, and takes effect when the member has applied that
 *    index. Its start is a timestamp from one of the member's own acknowledgements, moved back so
 *    that it is no later than the leader's confirmed time. A grant that waited in the socket of a
 *    paused process is therefore as old as it should be.
 * 4. A revocation at index i completes when each server has reported that it applied i, or when
 *    the longest L in use, plus a margin for clock drift, has passed since the latest start that
 *    the server can have without having applied i.
 * 5. Shortening L does not lower the longest L in use until that change has completed like a
 *    revocation (replica_settings.c).
 *
 * The proofs below assume that clocks keep running, but a hypervisor can stop those of its guest.
 * Three more rules use the clocks of others. They can only deny a lease, so a lie is never unsafe.
 *
 * 6. If a peer's clock has suddenly gained on ours, all our earlier timestamps are void: no lease
 *    starts at one, and none counts as a confirmed time.
 * 7. A lease does not cover a caller by whose clock it has ended. That request needs a strict read.
 *    So does one from a caller that is far ahead, which is then told to correct its estimate; it
 *    could otherwise not use the lease during an election.
 * 8. A leader is certain of its role for much less than a lease (theorem B), so a shorter pause
 *    can depose it unnoticed. A read is therefore strict if its caller is ahead by over E / 8.
 *
 * Lemma: a leader's confirmed time is earlier than the election of any later leader.
 *
 * Proof. Let X be the first leader of a later term. The latest configurations of the two leaders
 * are equal or differ by one change: no change is proposed before a barrier of the proposer's
 * term, and a server that is two changes behind lacks a committed entry and cannot be elected.
 * Their majorities therefore intersect, so some server m both echoed the confirmed time and voted
 * for X. m cannot echo for a term after voting in a later one.
 *
 * Theorem A: no use of an object that starts after its revocation completed can succeed.
 *
 * Proof. Let X be the leader that completes the revocation at index i, and consider a server that
 * has not applied i. If its lease comes from an earlier term, it started before X's election, by
 * the lemma. If it comes from X, X recorded the grant, and issued it before committing i. A lease
 * from a later term needs i to be applied. X waits for former members as well as present
 * ones: a server is recorded in the store before it is removed, and counts until a leader has
 * recorded that its lease has expired (replica_settings.c). The server's L comes from a committed
 * entry before i, which X has applied too, so by rule 5 X waits at least that long.
 *
 * Theorem B: until 0.75 E after its confirmed time, no later term has a leader. For this purpose,
 * only echoes from members with the leader's own settings count. The leader then has every
 * acknowledged change, and can serve reads without contacting other servers.
 *
 * Proof. Take m from the lemma. If m is the old leader, it voted only after stepping down.
 * Otherwise m was following it. A follower that has a leader refuses votes and pre-votes, whatever
 * their term, until at least E after it last heard from that leader, and clocks drift by less than
 * E / 4 in that time. Four events could make m vote earlier, and each is excluded:
 *
 * - m applies a shorter E. But the leader applied it first, and then discarded all echoes.
 * - m restarts and forgets its leader. It accepts no Raft message for the longest E on m's
 *   disk after a start (the boot wait), unless the server has never run before.
 * - The vote request has disrupt_leader set. A server sets it after receiving TimeoutNow, which
 *   the leader sends only after km_lease_drop. libraft keeps the flag in later elections (bug H in
 *   workarounds.md), so io_message.c clears it in every term but the one that follows the
 *   TimeoutNow.
 * - m hears from a leader of a later term. But X was the first.
 *
 * Theorem A does not use theorem B, so revocations are safe whatever the election timeout is.
 */
#include "server/raft/lease.h"
#include "server/raft/mutant.h"

#include <assert.h>
#include <string.h>
#include <sys/param.h>

#define LAG_MAX_US 2000000 /* or the election timeout, if that is longer */

#define CLOCK_PERIOD_US 1000000 /* all members exchange a message this often */
#define CLOCK_JITTER_US 100000  /* the variation of delays that rule 6 ignores */
#define CALLER_LEAD_US 500000   /* "far ahead" in rule 7, or an eighth of the lease if longer */

/* --- every server --- */

void km_lease_init(struct km_lease *lease, uint64_t self)
{
    memset(lease, 0, sizeof(*lease));
    lease->self = self;
}

void km_lease_set_timers(struct km_lease *lease, unsigned election_ms, unsigned length_ms)
{
    lease->election_us = 1000 * (uint64_t)election_ms;
    atomic_store(&lease->length_us, 1000 * (uint64_t)length_ms);

    for (size_t i = 0; i < lease->n_members; i++)
        lease->members[i].promised_us = 0;
}

static struct km_lease_member *find(struct km_lease *lease, uint64_t id)
{
    for (size_t i = 0; i < lease->n_members; i++)
        if (lease->members[i].id == id)
            return &lease->members[i];
    return NULL;
}

static void renew(struct km_lease *lease, uint64_t start_us)
{
    if (!lease->is_ended && lease->is_member && start_us > atomic_load(&lease->start_us))
        atomic_store(&lease->start_us, start_us);
}

bool km_lease_is_valid(const struct km_lease *lease, uint64_t now_us)
{
    uint64_t start_us = atomic_load(&lease->start_us);

    return start_us > atomic_load(&lease->void_us) &&
           now_us < start_us + atomic_load(&lease->length_us);
}

bool km_lease_covers_caller(const struct km_lease *lease, uint64_t lead_us, uint64_t now_us)
{
    if (KM_MUTANT(KM_MUTANT_NO_CALLER_CLOCK))
        return true;

    return lead_us <= MAX(atomic_load(&lease->length_us) / 8, CALLER_LEAD_US) &&
           km_lease_is_valid(lease, now_us + lead_us);
}

bool km_lease_covers_read(const struct km_lease *lease, uint64_t lead_us)
{
    return lead_us <= lease->election_us / 8;
}

uint64_t km_lease_compare_clock(struct km_lease *lease, struct km_lease_peer_clock *clock,
                                uint64_t their_stamp_us, uint64_t now_us)
{
    const struct km_lease_period sample = {now_us, (int64_t)(their_stamp_us - now_us)};

    if (clock->current.start_us == 0)
        clock->current = clock->previous = sample;

    /* Their clock may run 10% faster than ours. */
    int64_t known_us = MAX(clock->current.lead_us, clock->previous.lead_us);
    uint64_t allowed_us = CLOCK_JITTER_US + (now_us - clock->previous.start_us) / 8;
    uint64_t gain_us =
        sample.lead_us > known_us ? (uint64_t)sample.lead_us - (uint64_t)known_us : 0;

    if (now_us >= clock->current.start_us + CLOCK_PERIOD_US) {
        clock->previous = clock->current;
        clock->current = sample;
    }

    clock->current.lead_us = MAX(clock->current.lead_us, sample.lead_us);
    if (gain_us <= allowed_us || KM_MUTANT(KM_MUTANT_NO_PEER_CLOCK))
        return 0;

    atomic_store(&lease->void_us, now_us);
    return gain_us;
}

bool km_lease_was_granted(const struct km_lease *lease)
{
    return atomic_load(&lease->start_us) != 0;
}

void km_lease_end(struct km_lease *lease)
{
    lease->is_ended = true;
    atomic_store(&lease->start_us, 0);
}

void km_lease_set_members(struct km_lease *lease, const uint64_t *ids, const bool *is_voter,
                          size_t n, uint64_t now_us)
{
    struct km_lease_member members[KM_REPLICA_MEMBERS_MAX];

    assert(n <= KM_REPLICA_MEMBERS_MAX);
    for (size_t i = 0; i < n; i++) {
        struct km_lease_member *known = find(lease, ids[i]);

        members[i] = known ? *known : (struct km_lease_member){.id = ids[i]};
        members[i].is_voter = is_voter[i];
        if (known)
            known->id = 0; /* only those that leave keep their id */
    }

    for (size_t i = 0; i < lease->n_members; i++)
        if (lease->members[i].id != 0)
            lease->left_us = MAX(lease->left_us, lease->members[i].granted_us);

    memcpy(lease->members, members, n * sizeof(members[0]));
    lease->n_members = n;
    lease->is_member = find(lease, lease->self) != NULL;
    if (!lease->is_member)
        atomic_store(&lease->start_us, 0);
    km_lease_tick(lease, now_us);
}

static void forget_timestamps(struct km_lease_member *member)
{
    member->echoed_us = 0;
    member->promised_us = 0;
    member->stamp_us = 0;
    member->received_us = 0;
}

void km_lease_set_term(struct km_lease *lease, uint64_t term, bool is_leader, uint64_t now_us)
{
    if (lease->term == term && lease->is_leader == is_leader)
        return;

    for (size_t i = 0; i < lease->n_members; i++) {
        forget_timestamps(&lease->members[i]);
        lease->members[i].granted_us = 0;
        lease->members[i].awaited_index = 0;
    }

    if (is_leader)
        lease->elected_us = now_us;
    lease->term = term;
    lease->is_leader = is_leader;
    lease->has_barrier = false;
    lease->is_transferring = false;
    lease->n_pending = 0;
}

/* --- the leader --- */

/* Returns the newest timestamp that a majority of the voters has echoed, or 0. */
static uint64_t majority_us(const struct km_lease *lease, bool needs_promise, uint64_t now_us)
{
    uint64_t echoed[KM_REPLICA_MEMBERS_MAX];
    size_t n = 0;

    if (!lease->is_leader || lease->is_ended)
        return 0;
    if (!lease->has_barrier && !KM_MUTANT(KM_MUTANT_LEASE_NO_BARRIER))
        return 0;

    for (size_t i = 0; i < lease->n_members; i++) {
        const struct km_lease_member *member = &lease->members[i];
        uint64_t value = needs_promise ? member->promised_us : member->echoed_us;
        size_t at = n;

        if (!member->is_voter)
            continue;
        if (member->id == lease->self)
            value = now_us;

        for (; at > 0 && echoed[at - 1] < value; at--) /* insertion sort, newest first */
            echoed[at] = echoed[at - 1];
        echoed[at] = value;
        n++;
    }

    if (n == 0)
        return 0;

    uint64_t newest_us = KM_MUTANT(KM_MUTANT_NO_MAJORITY) ? echoed[0] : echoed[n / 2];
    return newest_us > atomic_load(&lease->void_us) ? newest_us : 0;
}

uint64_t km_lease_confirmed_us(const struct km_lease *lease, uint64_t now_us)
{
    return majority_us(lease, false /* needs_promise */, now_us);
}

bool km_lease_is_leading(const struct km_lease *lease, uint64_t now_us)
{
    uint64_t promised_us = majority_us(lease, true /* needs_promise */, now_us);
    uint64_t span_us = lease->election_us * 3 / 4;

    if (KM_MUTANT(KM_MUTANT_LONG_LEASE))
        span_us *= 2;
    return promised_us != 0 && !lease->is_transferring && now_us < promised_us + span_us;
}

void km_lease_tick(struct km_lease *lease, uint64_t now_us)
{
    renew(lease, km_lease_confirmed_us(lease, now_us));
}

void km_lease_set_barrier(struct km_lease *lease, uint64_t now_us)
{
    lease->has_barrier = lease->is_leader;
    km_lease_tick(lease, now_us);
}

void km_lease_drop(struct km_lease *lease)
{
    lease->is_transferring = !KM_MUTANT(KM_MUTANT_KEPT_LEASE);
}

void km_lease_on_ack(struct km_lease *lease, uint64_t id, const struct km_lease_ack *ack,
                     uint64_t now_us)
{
    struct km_lease_member *member = find(lease, id);

    if (!lease->is_leader || ack->term != lease->term || !member || ack->echo_us == 0 ||
        ack->echo_us > now_us)
        return;

    member->echoed_us = MAX(member->echoed_us, ack->echo_us);
    if (ack->has_our_settings || KM_MUTANT(KM_MUTANT_ANY_SETTINGS))
        member->promised_us = MAX(member->promised_us, ack->echo_us);

    member->stamp_us = ack->stamp_us;
    member->received_us = now_us;
    km_lease_tick(lease, now_us);
}

void km_lease_on_member_restart(struct km_lease *lease, uint64_t id)
{
    struct km_lease_member *member = find(lease, id);

    if (member)
        forget_timestamps(member);
}

void km_lease_on_member_applied(struct km_lease *lease, uint64_t id, uint64_t applied)
{
    struct km_lease_member *member = find(lease, id);

    /* The index may decrease: a restarted member applies its log again, and has no lease until it
     * receives a new grant. */
    if (member)
        member->applied = applied;
}

/* A member that acknowledges messages but applies entries late, as with a hung disk, must lose its
 * lease. Otherwise every attempt at a revocation would wait for it anew. */
static bool is_lagging(const struct km_lease *lease, struct km_lease_member *member,
                       uint64_t commit, uint64_t now_us)
{
    bool is_late = now_us > member->awaited_since_us + MAX(lease->election_us, LAG_MAX_US);

    if (member->applied >= member->awaited_index) {
        member->is_lagging = is_late && member->applied < commit && member->awaited_index != 0;
        member->awaited_index = commit;
        member->awaited_since_us = now_us;
    } else if (is_late) {
        member->is_lagging = true;
    }

    return member->is_lagging;
}

uint64_t km_lease_grant(struct km_lease *lease, uint64_t id, uint64_t commit, uint64_t now_us)
{
    struct km_lease_member *member = find(lease, id);

    if (!lease->is_leader || !member || is_lagging(lease, member, commit, now_us))
        return 0;

    /* The member made its timestamp before we received it. */
    uint64_t start_us = MIN(km_lease_confirmed_us(lease, now_us), member->received_us);
    uint64_t shift_us = member->received_us - start_us;

    if (start_us == 0 || member->stamp_us <= shift_us)
        return 0;

    member->granted_us = MAX(member->granted_us, start_us);
    return member->stamp_us - shift_us;
}

/* Returns true if a server has lost any lease from before the command. `granted_us` is the latest
 * start that this leader has granted to it, or 0. */
static bool has_expired(const struct km_lease *lease, const struct km_lease_wait *wait,
                        uint64_t granted_us, uint64_t now_us)
{
    uint64_t earlier_term_us = KM_MUTANT(KM_MUTANT_NO_ELECTION_WAIT) ? 0 : lease->elected_us;
    uint64_t start_us = MIN(MAX(granted_us, earlier_term_us), wait->applied_us);
    uint64_t length_us = 1000 * (uint64_t)wait->longest_ms;

    /* The holder's clock may run 10% slower than ours. The millisecond allows for rounding. */
    uint64_t margin_us = length_us / 8 + 1000;

    return now_us >= start_us + length_us + margin_us || KM_MUTANT(KM_MUTANT_NO_LEASE_WAIT);
}

bool km_lease_members_are_past(const struct km_lease *lease, const struct km_lease_wait *wait,
                               uint64_t now_us)
{
    for (size_t i = 0; i < lease->n_members; i++) {
        const struct km_lease_member *member = &lease->members[i];

        if (member->id != lease->self && member->applied < wait->index &&
            !has_expired(lease, wait, member->granted_us, now_us))
            return false;
    }

    return true;
}

bool km_lease_former_members_are_past(const struct km_lease *lease,
                                      const struct km_lease_wait *wait, uint64_t now_us)
{
    return has_expired(lease, wait, lease->left_us, now_us) || KM_MUTANT(KM_MUTANT_REMOVED_GRANTS);
}

/* --- followers --- */

void km_lease_accept(struct km_lease *lease, uint64_t term, uint64_t their_stamp_us)
{
    if (term != lease->accepted_term || their_stamp_us > lease->accepted_us) {
        lease->accepted_term = term;
        lease->accepted_us = their_stamp_us;
    }
}

uint64_t km_lease_echo(const struct km_lease *lease, uint64_t term)
{
    return term == lease->accepted_term ? lease->accepted_us : 0;
}

void km_lease_on_grant(struct km_lease *lease, uint64_t term, uint64_t commit, uint64_t start_us,
                       uint64_t applied, uint64_t now_us)
{
    size_t at;

    if (lease->is_leader || term != lease->term || start_us == 0 || start_us > now_us)
        return;
    if (KM_MUTANT(KM_MUTANT_GRANT_FROM_ARRIVAL))
        start_us = now_us;
    if (commit <= applied || KM_MUTANT(KM_MUTANT_EARLY_GRANT)) {
        renew(lease, start_us);
        return;
    }

    /* Commit indexes only grow within a term. If the queue is full, replace its newest element:
     * the oldest ones will take effect first. */
    at = lease->n_pending < KM_LEASE_PENDING_MAX ? lease->n_pending++ : KM_LEASE_PENDING_MAX - 1;
    lease->pending[at].commit = commit;
    lease->pending[at].start_us = start_us;
}

void km_lease_on_applied(struct km_lease *lease, uint64_t applied)
{
    size_t kept = 0;

    for (size_t i = 0; i < lease->n_pending; i++) {
        if (lease->pending[i].commit > applied)
            lease->pending[kept++] = lease->pending[i];
        else
            renew(lease, lease->pending[i].start_us);
    }

    lease->n_pending = kept;
}
