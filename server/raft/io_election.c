/* SPDX-License-Identifier: Apache-2.0
 *
 * How elections of libraft's become faster, and safe for a sole voter: who campaigns when, who may
 * vote already, and in which term a server leads. All of it goes through what libraft reads anyway,
 * its timers and its messages. Loop thread.
 */
#include "server/raft/io_private.h"

#define ELECTION_SLOTS 6 /* elections are begun in turn, a sixth of the election timeout apart */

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

/* A refused request for its vote is what makes libraft take a new term. */
void km_io_renew_sole_term(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_message m = {.type = RAFT_REQUEST_VOTE, .server_id = io->id, .server_address = ""};

    if (raft->state != RAFT_FOLLOWER || raft->current_term == io->sole_term ||
        !km_io_is_sole_voter(io, &raft->configuration) || KM_MUTANT(KM_MUTANT_BUG_M))
        return;

    io->sole_term = raft->current_term + 1;
    m.request_vote = (struct raft_request_vote){
        .version = 2, .term = io->sole_term, .candidate_id = io->id, .disrupt_leader = true};
    io->recv(&io->raft_io, &m); /* the refusal goes to this server itself: send drops it */
}

/* libraft's follower refuses a vote until its own timer has run out, which is once to twice the
 * election timeout, so that an election waits for the later of two timers. What Raft asks for is
 * one election timeout since it heard its leader (dissertation 4.2.3), and the leases rest on no
 * more. */
void km_io_forget_silent_leader(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    raft_time silence = KM_MUTANT(KM_MUTANT_EARLY_VOTE) ? 0 : raft->election_timeout;

    if (raft->state == RAFT_FOLLOWER &&
        io->raft_io.time(&io->raft_io) >= raft->election_timer_start + silence)
        raft->follower_state.current_leader.id = 0;
}

/* Who may campaign first goes by rank among the voters, not by lot: at random the first of two
 * followers waits a third of an election timeout longer than it must, and now and then both
 * campaign at once. Who is refused a pre-vote asks again in the same rhythm, since that costs
 * nobody a term: the other one may have heard the leader a little later. */
void km_io_stagger_elections(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    unsigned rank = 0;

    for (unsigned i = 0; i < raft->configuration.n; i++)
        rank += raft->configuration.servers[i].role == RAFT_VOTER &&
                raft->configuration.servers[i].id < io->id;
    if (rank > ELECTION_SLOTS)
        rank = ELECTION_SLOTS;
    if (raft->state == RAFT_FOLLOWER)
        raft->follower_state.randomized_election_timeout =
            raft->election_timeout + rank * raft->election_timeout / ELECTION_SLOTS;
    if (raft->state == RAFT_CANDIDATE && raft->candidate_state.in_pre_vote)
        raft->candidate_state.randomized_election_timeout =
            (1 + rank) * raft->election_timeout / ELECTION_SLOTS;
}

/* Two candidates of one term have voted for themselves, and would wait for the lots that they drew.
 * The one for whom the other can vote asks again soon. */
void km_io_break_tie(struct km_io *io, const struct raft_request_vote *other)
{
    struct raft *raft = km_io_core(io);
    bool is_first = io->stored_term != other->last_log_term ? io->stored_term > other->last_log_term
                    : io->stored != other->last_log_index   ? io->stored > other->last_log_index
                                                            : io->id < other->candidate_id;

    if (raft->state == RAFT_CANDIDATE && !raft->candidate_state.in_pre_vote && !other->pre_vote &&
        other->term == raft->current_term && is_first)
        raft->candidate_state.randomized_election_timeout = raft->election_timeout / ELECTION_SLOTS;
}

/* libraft has no call for it: it is what a reply from a later term does. */
void km_io_step_down(struct km_io *io)
{
    struct raft *raft = km_io_core(io);
    struct raft_message m = {
        .type = RAFT_APPEND_ENTRIES_RESULT, .server_id = io->id, .server_address = ""};

    if (raft->state != RAFT_LEADER || io->is_closing)
        return;

    m.append_entries_result =
        (struct raft_append_entries_result){.version = 1, .term = raft->current_term + 1};
    io->recv(&io->raft_io, &m);
}
