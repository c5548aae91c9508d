/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes libraft's elections faster, and safe for a sole voter. It decides when this server
 * campaigns, when it may vote, and in which term a sole voter leads. It does so by adjusting
 * libraft's timers and injecting messages. Runs on the event loop.
 */
#include "server/raft/io_private.h"

/* Voters start their elections one sixth of the election timeout apart. */
#define ELECTION_SLOTS 6

bool km_io_is_sole_voter(const struct km_io *io, const struct raft_configuration *configuration)
{
    unsigned voters = 0;
    bool is_self = false;

    for (unsigned i = 0; i < configuration->n; i++) {
        voters += configuration->servers[i].role == RAFT_VOTER;
        is_self = is_self || (configuration->servers[i].role == RAFT_VOTER &&
                              configuration->servers[i].id == io->id);
    }

    return is_self && voters == 1;
}

/* libraft has no function to start a term, so inject a vote request that it will refuse. */
void km_io_renew_sole_term(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_message m = {.type = RAFT_REQUEST_VOTE, .server_id = io->id, .server_address = ""};

    if (raft_state(raft) != RAFT_FOLLOWER || raft_current_term(raft) == io->sole_term ||
        !km_io_is_sole_voter(io, km_raft_configuration(raft)) || KM_MUTANT(KM_MUTANT_BUG_M))
        return;

    io->sole_term = raft_current_term(raft) + 1;
    m.request_vote = (struct raft_request_vote){
        .version = 2, .term = io->sole_term, .candidate_id = io->id, .disrupt_leader = true};

    /* km_io_send drops the refusal, which is addressed to this server. */
    io->recv(&io->raft_io, &m);
}

/* A libraft follower refuses votes until its own randomized timer expires, after one to two
 * election timeouts, so an election would wait for the later of two timers. Raft only requires
 * one election timeout since the last contact with the leader (dissertation 4.2.3), and the
 * leases assume no more than that. */
static void forget_silent_leader(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    raft_time silence = KM_MUTANT(KM_MUTANT_EARLY_VOTE) ? 0 : km_raft_election_timeout_ms(raft);

    if (io->raft_io.time(&io->raft_io) >= km_raft_election_timer_start_ms(raft) + silence)
        km_raft_forget_leader(raft);
}

/* Voters time out in the order of their ids. With random timeouts, the first of two followers
 * would wait a third of an election timeout longer than necessary, and both would sometimes
 * campaign at once. A refused pre-vote is retried on the same schedule: it does not raise any
 * term, and the other server may merely have heard the leader slightly later. */
void km_io_stagger_elections(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    const struct raft_configuration *configuration = km_raft_configuration(raft);
    unsigned timeout_ms = km_raft_election_timeout_ms(raft);
    unsigned rank = 0;

    for (unsigned i = 0; i < configuration->n; i++)
        rank +=
            configuration->servers[i].role == RAFT_VOTER && configuration->servers[i].id < io->id;

    /* A standby's timer restarts whenever it expires, and forget_silent_leader measures the silence
     * by that timer. Give a standby the last slot, so that it sees long silences. */
    if (rank > ELECTION_SLOTS || km_raft_own_role(raft) != RAFT_VOTER)
        rank = ELECTION_SLOTS;

    if (raft_state(raft) == RAFT_FOLLOWER)
        km_raft_set_randomized_timeout(raft, timeout_ms + rank * timeout_ms / ELECTION_SLOTS);
    else if (km_raft_is_in_pre_vote(raft))
        km_raft_set_randomized_timeout(raft, (1 + rank) * timeout_ms / ELECTION_SLOTS);
}

void km_io_set_timers(struct km_io *io, unsigned election_ms, unsigned heartbeat_ms)
{
    struct raft *raft = km_io_core(io);

    /* libraft triples both timers if it sees one particular pair (bug F in workarounds.md). */
    raft_set_heartbeat_timeout(raft, 1);
    raft_set_election_timeout(raft, election_ms);
    raft_set_heartbeat_timeout(raft, heartbeat_ms);
    km_io_stagger_elections(io);
}

/* Returns true if this server's log is more recent than the other candidate's. The lower id wins
 * between equal logs. */
static bool wins_tie(const struct km_io *io, const struct raft_request_vote *other)
{
    if (io->stored_term != other->last_log_term)
        return io->stored_term > other->last_log_term;
    if (io->stored != other->last_log_index)
        return io->stored > other->last_log_index;

    return io->id < other->candidate_id;
}

/* Two candidates in the same term have each voted for themselves, and would both wait for a new
 * random timeout. Instead, the one that the other can vote for retries soon. */
static void break_tie(struct km_io *io, const struct raft_request_vote *other)
{
    struct raft *raft = km_io_core(io);

    if (raft_state(raft) == RAFT_CANDIDATE && !km_raft_is_in_pre_vote(raft) && !other->pre_vote &&
        other->term == raft_current_term(raft) && wins_tie(io, other))
        km_raft_set_randomized_timeout(raft, km_raft_election_timeout_ms(raft) / ELECTION_SLOTS);
}

/* The candidate's configuration decides whose vote counts. A server must not consult its own, which
 * may be older (dissertation 4.1). */
void km_io_deliver_vote_request(struct km_io *io, struct raft_message *message)
{
    struct raft *raft = km_io_core(io);
    int role = km_raft_own_role(raft);

    forget_silent_leader(io);
    break_tie(io, &message->request_vote);

    /* A vote request changes no configuration, so the role can be restored afterwards. */
    if (!KM_MUTANT(KM_MUTANT_BUG_W))
        km_raft_set_own_role(raft, RAFT_VOTER);
    io->recv(&io->raft_io, message);
    km_raft_set_own_role(raft, role);
}

/* libraft has no function to step down, so inject a reply from a later term. */
void km_io_step_down(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_message m = {
        .type = RAFT_APPEND_ENTRIES_RESULT, .server_id = io->id, .server_address = ""};

    if (raft_state(raft) != RAFT_LEADER || io->is_closing)
        return;

    m.append_entries_result =
        (struct raft_append_entries_result){.version = 1, .term = raft_current_term(raft) + 1};
    io->recv(&io->raft_io, &m);
}
