/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes leader leases and the grants that extend them to followers. Runs on the event loop,
 * except where lease.h says otherwise.
 *
 * Definitions
 *
 * - E is the election timeout, and S = 0.75 E is the lease duration (span_us).
 * - M is the margin for clock drift and rounding (margin_us).
 * - Every message carries its sender's timestamp. A member "echoes" a leader's timestamp by
 *   returning it with a successful AppendEntries result in that leader's term.
 * - A revocation is a command after which something must no longer be usable, such as the
 *   destruction of a key.
 *
 * Rules
 *
 * 1. Let s be the leader's newest timestamp such that a majority of the voters in its latest
 *    configuration has echoed s or a later one. The leader's lease lasts until s + S. It is
 *    valid only after a barrier of the leader's term has been applied, and ends for the rest of
 *    the term when a leadership transfer starts.
 * 2. A grant contains the leader's commit index and a timestamp f from one of the member's own
 *    acknowledgements. It takes effect when the member has applied that index. It runs from f,
 *    for at most S and at most the remainder of the leader's lease. Because it runs from f and
 *    not from its arrival, a grant that waited in the socket of a paused process has already
 *    expired when it is read.
 * 3. A revocation at index i completes only when, for each grant issued before i was committed,
 *    the member has applied i or the grant has expired by the leader's clock (arrival of f +
 *    duration + M).
 * 4. No revocation completes earlier than S + M after the leader's election.
 *
 * Theorem A: while the leader L of term T holds its lease, no later term has a leader.
 *
 * Proof. Suppose that X is the first leader of a later term. The latest configurations of L and
 * X are equal or differ by one change: no change is proposed before a barrier of the proposer's
 * term, and a server that is two changes behind lacks a committed entry and cannot be elected.
 * Their majorities therefore intersect, so some server m both voted for X and echoed s or a
 * later timestamp. m cannot echo for T after voting in a later term. Hence m heard from L at
 * time s or later, and voted afterwards.
 *
 * If m is L, it voted only after stepping down, which ended the lease. Otherwise m was following
 * L. A follower that has a leader refuses votes and pre-votes, whatever their term, until at
 * least E after it last heard from that leader. E exceeds S by E / 4, which is more than clocks
 * drift in that time, so the lease expired before m voted. Three events could make m vote
 * earlier, and each is excluded:
 *
 * - m restarts and forgets its leader. replica.c accepts no Raft message for E after a start
 *   (the boot wait), unless the server has never run before.
 * - The vote request has disrupt_leader set. A server sets it after receiving TimeoutNow, which
 *   L sends only after giving up its lease for the rest of T. libraft keeps the flag in later
 *   elections (bug H in io_private.h), so io_message.c clears it in every term but the one that
 *   follows the TimeoutNow.
 * - m hears from a leader of a later term. But X was the first.
 *
 * It follows that a leader with a valid lease has every acknowledged change, and can serve reads
 * without contacting other servers.
 *
 * Theorem B: no use of an object that starts after its revocation completed can succeed.
 *
 * Proof. Let X be the leader that completes the revocation. Rule 3 covers the grants of X's own
 * term. Grants of earlier terms can outlive the leadership that issued them: a leader may see a
 * later term in a reply (from a candidate that won its pre-vote, was partitioned and returned),
 * step down and vote at once, while a third server still holds its grant. However, every lease
 * of an earlier term ends at most S after a timestamp that one of X's voters echoed before
 * voting for X, and thus before X's election. No grant outlasts the lease that it came from. So
 * all leases and grants of earlier terms have expired S + M after X's election, and rule 4 waits
 * that long.
 *
 * This proof does not use theorem A. Revocations therefore remain safe if a server skips its
 * boot wait; reads do not.
 *
 * Grace periods
 *
 * A token may allow key use for a time G after a server's lease has expired. By the argument
 * above, a member's lease ends no later than the end of its grant or S + M after the election,
 * whichever is later. The member stops using the object G after that, or when it has applied i,
 * which it reports to the leader. A removed server reports nothing, and a new leader does not
 * know its grants. The revocation therefore also waits until S + M + G after this server last
 * saw a member leave. A server may have missed a removal while it was down, so its own start
 * counts as one.
 */
#include "server/raft/lease.h"
#include "server/raft/mutant.h"

#include <assert.h>
#include <string.h>

/* The maximum drift between two clocks during one lease, plus an allowance for rounding. */
static uint64_t margin_us(const struct km_lease *lease)
{
    return lease->span_us / 64 + 1000;
}

void km_lease_init(struct km_lease *lease, uint64_t self, unsigned election_ms, uint64_t now_us)
{
    memset(lease, 0, sizeof(*lease));
    lease->left_us = now_us;
    lease->self = self;
    lease->span_us = (uint64_t)election_ms * 750;
}

static struct km_lease_member *find(const struct km_lease *lease, uint64_t id)
{
    for (size_t i = 0; i < lease->n_members; i++)
        if (lease->members[i].id == id)
            return (struct km_lease_member *)&lease->members[i];
    return NULL;
}

static void set_valid_until(struct km_lease *lease, uint64_t until_us)
{
    if (until_us > atomic_load_explicit(&lease->last_until_us, memory_order_relaxed))
        atomic_store_explicit(&lease->last_until_us, until_us, memory_order_release);
    atomic_store_explicit(&lease->valid_until_us, until_us, memory_order_release);
}

bool km_lease_is_valid(const struct km_lease *lease, uint64_t now_us)
{
    return now_us < atomic_load_explicit(&lease->valid_until_us, memory_order_acquire);
}

bool km_lease_was_valid(const struct km_lease *lease, uint64_t now_us, uint64_t grace_us)
{
    uint64_t until_us = atomic_load_explicit(&lease->last_until_us, memory_order_acquire);

    return until_us != 0 && now_us < until_us + grace_us;
}

/* Returns when the leader's lease ends (rule 1), or 0 if it has none. */
static uint64_t lease_end_us(const struct km_lease *lease, uint64_t now_us)
{
    uint64_t echoed[KM_LEASE_MEMBERS_MAX];
    size_t n = 0;

    if (!lease->is_leader || lease->is_dropped)
        return 0;

    for (size_t i = 0; i < lease->n_members; i++) {
        const struct km_lease_member *member = &lease->members[i];
        uint64_t value = member->id == lease->self ? now_us : member->echoed_us;
        size_t at = n;

        if (!member->is_member || !member->is_voter)
            continue;

        for (; at > 0 && echoed[at - 1] < value; at--) /* insertion sort, newest first */
            echoed[at] = echoed[at - 1];
        echoed[at] = value;
        n++;
    }

    if (n == 0)
        return 0;
    if (KM_MUTANT(KM_MUTANT_NO_MAJORITY))
        return echoed[0] + lease->span_us;

    if (echoed[n / 2] == 0)
        return 0;
    if (KM_MUTANT(KM_MUTANT_LONG_LEASE))
        return echoed[n / 2] + 2 * lease->span_us;

    return echoed[n / 2] + lease->span_us;
}

static bool has_barrier(const struct km_lease *lease)
{
    return lease->has_barrier || KM_MUTANT(KM_MUTANT_LEASE_NO_BARRIER);
}

bool km_lease_is_leading(const struct km_lease *lease, uint64_t now_us)
{
    return has_barrier(lease) && now_us < lease_end_us(lease, now_us);
}

static void update_leader(struct km_lease *lease, uint64_t now_us)
{
    if (lease->is_leader)
        set_valid_until(lease, has_barrier(lease) ? lease_end_us(lease, now_us) : 0);
}

void km_lease_set_members(struct km_lease *lease, const uint64_t *ids, const bool *is_voter,
                          size_t n, uint64_t now_us)
{
    size_t kept = 0;

    for (size_t i = 0; i < lease->n_members; i++)
        lease->members[i].is_member = lease->members[i].is_voter = false;

    for (size_t i = 0; i < n; i++) {
        struct km_lease_member *member = find(lease, ids[i]);

        if (!member) {
            assert(lease->n_members < KM_LEASE_MEMBERS_MAX);
            member = &lease->members[lease->n_members++];
            memset(member, 0, sizeof(*member));
            member->id = ids[i];
        }

        member->is_member = true;
        member->is_voter = is_voter[i];
    }

    for (size_t i = 0; i < lease->n_members; i++) {
        if (!lease->members[i].is_member)
            lease->left_us = now_us;
        if (lease->members[i].is_member ||
            (lease->members[i].grant_end_us > now_us && !KM_MUTANT(KM_MUTANT_REMOVED_GRANTS)))
            lease->members[kept++] = lease->members[i];
    }

    lease->n_members = kept;
    update_leader(lease, now_us);
}

void km_lease_set_term(struct km_lease *lease, uint64_t term, bool is_leader, uint64_t now_us)
{
    if (lease->term == term && lease->is_leader == is_leader)
        return;
    if (lease->is_leader || is_leader)
        set_valid_until(lease, 0);
    if (is_leader)
        lease->elected_us = now_us;
    if (lease->term != term || is_leader) {
        for (size_t i = 0; i < lease->n_members; i++) {
            struct km_lease_member *member = &lease->members[i];

            member->echoed_us = member->stamp_us = member->received_us = 0;
            member->grant_end_us = 0;
        }

        lease->is_dropped = false;
        lease->n_pending = 0;
    }

    lease->term = term;
    lease->is_leader = is_leader;
    lease->has_barrier = false;
}

void km_lease_set_barrier(struct km_lease *lease, uint64_t now_us)
{
    lease->has_barrier = lease->is_leader;
    update_leader(lease, now_us);
}

void km_lease_drop(struct km_lease *lease)
{
    if (KM_MUTANT(KM_MUTANT_KEPT_LEASE))
        return;

    lease->is_dropped = true;
    if (lease->is_leader)
        set_valid_until(lease, 0);
}

void km_lease_tick(struct km_lease *lease, uint64_t now_us)
{
    update_leader(lease, now_us);
}

void km_lease_on_ack(struct km_lease *lease, uint64_t id, uint64_t term, uint64_t echo_us,
                     uint64_t their_stamp_us, uint64_t now_us)
{
    struct km_lease_member *member = find(lease, id);

    if (!lease->is_leader || term != lease->term || !member || echo_us == 0 || echo_us > now_us)
        return;
    if (echo_us > member->echoed_us)
        member->echoed_us = echo_us;

    member->stamp_us = their_stamp_us;
    member->received_us = now_us;
    update_leader(lease, now_us);
}

void km_lease_on_member_restart(struct km_lease *lease, uint64_t id)
{
    struct km_lease_member *member = find(lease, id);

    if (member)
        member->echoed_us = member->stamp_us = member->received_us = member->applied = 0;
}

void km_lease_on_member_applied(struct km_lease *lease, uint64_t id, uint64_t applied)
{
    struct km_lease_member *member = find(lease, id);

    /* The index may decrease: a restarted member applies its log again, and holds no grant until
     * it receives a new one. */
    if (member)
        member->applied = applied;
}

bool km_lease_grant(struct km_lease *lease, uint64_t id, uint64_t now_us, uint64_t *ret_echo_us,
                    uint64_t *ret_duration_us)
{
    struct km_lease_member *member = find(lease, id);
    uint64_t end_us = lease_end_us(lease, now_us);
    uint64_t duration_us;

    if (!member || !member->is_member || member->stamp_us == 0 || !has_barrier(lease) ||
        end_us <= now_us)
        return false;

    duration_us = end_us - now_us < lease->span_us ? end_us - now_us : lease->span_us;
    if (member->received_us + duration_us <= now_us)
        return false;
    if (member->received_us + duration_us + margin_us(lease) > member->grant_end_us)
        member->grant_end_us = member->received_us + duration_us + margin_us(lease);

    *ret_echo_us = member->stamp_us;
    *ret_duration_us = duration_us;
    return true;
}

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

void km_lease_on_grant(struct km_lease *lease, uint64_t term, uint64_t commit, uint64_t echo_us,
                       uint64_t duration_us, uint64_t applied, uint64_t now_us)
{
    uint64_t until_us = echo_us + duration_us;
    size_t at;

    if (lease->is_leader || term != lease->term || echo_us == 0 || echo_us > now_us ||
        duration_us > lease->span_us)
        return;
    if (KM_MUTANT(KM_MUTANT_GRANT_FROM_ARRIVAL))
        until_us = now_us + duration_us;
    if (until_us <= now_us)
        return;
    if (commit <= applied || KM_MUTANT(KM_MUTANT_EARLY_GRANT)) {
        if (until_us > atomic_load_explicit(&lease->valid_until_us, memory_order_relaxed))
            set_valid_until(lease, until_us);
        return;
    }

    /* Commit indexes only grow within a term. If the queue is full, replace its newest element:
     * the oldest ones will take effect first. */
    at = lease->n_pending < KM_LEASE_PENDING_MAX ? lease->n_pending++ : KM_LEASE_PENDING_MAX - 1;
    lease->pending[at].commit = commit;
    lease->pending[at].until_us = until_us;
}

void km_lease_on_applied(struct km_lease *lease, uint64_t applied)
{
    size_t kept = 0;

    for (size_t i = 0; i < lease->n_pending; i++) {
        if (lease->pending[i].commit > applied)
            lease->pending[kept++] = lease->pending[i];
        else if (!lease->is_leader &&
                 lease->pending[i].until_us >
                     atomic_load_explicit(&lease->valid_until_us, memory_order_relaxed))
            set_valid_until(lease, lease->pending[i].until_us);
    }

    lease->n_pending = kept;
}

static uint64_t later(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

void km_lease_wait_init(const struct km_lease *lease, uint64_t index, uint64_t now_us,
                        uint64_t grace_us, struct km_lease_wait *ret)
{
    uint64_t election_us = lease->elected_us + lease->span_us + margin_us(lease);

    ret->index = index;
    ret->horizon_us = KM_MUTANT(KM_MUTANT_NO_ELECTION_WAIT) || KM_MUTANT(KM_MUTANT_NO_LEASE_WAIT)
                          ? 0
                          : election_us;
    ret->n = 0;
    if (KM_MUTANT(KM_MUTANT_NO_GRACE))
        grace_us = 0;
    if (grace_us != 0 && lease->left_us != 0)
        ret->horizon_us =
            later(ret->horizon_us, lease->left_us + lease->span_us + margin_us(lease) + grace_us);

    for (size_t i = 0; i < lease->n_members && !KM_MUTANT(KM_MUTANT_NO_LEASE_WAIT); i++) {
        const struct km_lease_member *member = &lease->members[i];
        uint64_t until_us = grace_us == 0 ? member->grant_end_us
                                          : later(member->grant_end_us, election_us) + grace_us;

        if (until_us > now_us && member->id != lease->self) {
            ret->grants[ret->n].id = member->id;
            ret->grants[ret->n++].until_us = until_us;
        }
    }
}

bool km_lease_wait_is_over(const struct km_lease *lease, struct km_lease_wait *wait,
                           uint64_t now_us)
{
    size_t kept = 0;

    if (now_us < wait->horizon_us)
        return false;

    for (size_t i = 0; i < wait->n; i++) {
        const struct km_lease_member *member = find(lease, wait->grants[i].id);

        if (now_us < wait->grants[i].until_us && (!member || member->applied < wait->index))
            wait->grants[kept++] = wait->grants[i];
    }

    wait->n = kept;
    return kept == 0;
}
