/* SPDX-License-Identifier: Apache-2.0
 *
 * Accessors for the private fields of libraft's structures. No other file may use those fields.
 * Runs on the event loop.
 */
#include "server/raft/libraft_internals.h"

#include <assert.h>
#include <stddef.h>
#include <stdlib.h>

_Static_assert(RAFT_VERSION_NUMBER == 2200 || RAFT_VERSION_NUMBER == 2201,
               "these accessors were checked for libraft 0.22.0 and 0.22.1 only");

/* The type of a raft_transfer request. libraft defines it in its private membership.h. */
#define REQUEST_TRANSFER (RAFT_CHANGE + 1)

/* libraft's queues are circular lists. A node is an array of two pointers. */
enum { NEXT, PREV };

struct raft *km_raft_new(void)
{
    return calloc(1, sizeof(struct raft));
}

void km_raft_set_user_data(struct raft *raft, void *data)
{
    raft->data = data;
}

void *km_raft_user_data(const struct raft *raft)
{
    return raft->data;
}

struct raft *km_raft_of_io(const struct raft_io *io)
{
    return io->data;
}

struct raft_server *km_raft_find_server(const struct raft_configuration *configuration, raft_id id)
{
    for (unsigned i = 0; i < configuration->n; i++)
        if (configuration->servers[i].id == id)
            return &configuration->servers[i];

    return NULL;
}

const struct raft_configuration *km_raft_configuration(const struct raft *raft)
{
    return &raft->configuration;
}

const struct raft_configuration *km_raft_committed_configuration(const struct raft *raft)
{
    return &raft->configuration_committed;
}

raft_index km_raft_committed_configuration_index(const struct raft *raft)
{
    return raft->configuration_committed_index;
}

raft_index km_raft_uncommitted_configuration_index(const struct raft *raft)
{
    return raft->configuration_uncommitted_index;
}

int km_raft_own_role(const struct raft *raft)
{
    const struct raft_server *self = km_raft_find_server(&raft->configuration, raft->id);

    return self ? self->role : RAFT_SPARE;
}

void km_raft_set_own_role(struct raft *raft, int role)
{
    struct raft_server *self = km_raft_find_server(&raft->configuration, raft->id);

    if (self)
        self->role = role;
}

void km_raft_forget_change(struct raft *raft, const struct raft_change *request)
{
    if (raft->legacy.change == request)
        raft->legacy.change = NULL;
}

bool km_raft_has_transfer_request(const struct raft *raft)
{
    return raft->transfer != NULL;
}

raft_index km_raft_snapshot_index(const struct raft *raft)
{
    return raft->trail.snapshot.index;
}

raft_term km_raft_snapshot_term(const struct raft *raft)
{
    return raft->trail.snapshot.term;
}

raft_index km_raft_compacted_index(const struct raft *raft)
{
    return raft->trail.offset;
}

raft_term km_raft_term_of(const struct raft *raft, raft_index index)
{
    const struct raft_trail *trail = &raft->trail;

    if (index == trail->snapshot.index)
        return trail->snapshot.term;
    if (index <= trail->offset)
        return 0;

    /* The trail is a ring with the last index of each term, oldest first. */
    for (unsigned i = trail->front; i != trail->back; i = (i + 1) % trail->size)
        if (index <= trail->records[i].index)
            return trail->records[i].term;

    return 0;
}

bool km_raft_is_installing_snapshot(const struct raft *raft)
{
    return raft->snapshot.installing;
}

unsigned km_raft_election_timeout_ms(const struct raft *raft)
{
    return raft->election_timeout;
}

raft_time km_raft_election_timer_start_ms(const struct raft *raft)
{
    return raft->election_timer_start;
}

void km_raft_set_randomized_timeout(struct raft *raft, unsigned timeout_ms)
{
    if (raft->state == RAFT_FOLLOWER)
        raft->follower_state.randomized_election_timeout = timeout_ms;
    else if (raft->state == RAFT_CANDIDATE)
        raft->candidate_state.randomized_election_timeout = timeout_ms;
}

bool km_raft_is_in_pre_vote(const struct raft *raft)
{
    return raft->state == RAFT_CANDIDATE && raft->candidate_state.in_pre_vote;
}

bool km_raft_is_following(const struct raft *raft, raft_id leader)
{
    return raft->state == RAFT_FOLLOWER && raft->follower_state.current_leader.id == leader;
}

void km_raft_forget_leader(struct raft *raft)
{
    if (raft->state == RAFT_FOLLOWER)
        raft->follower_state.current_leader.id = 0;
}

raft_index km_raft_apply_index(const struct raft_apply *request)
{
    return request->index;
}

/* All request types begin with the same fields, so `type` can be read through this one. */
static struct raft_apply *request_of(void **node)
{
    return (struct raft_apply *)((char *)node - offsetof(struct raft_apply, queue));
}

static void run_callback(struct raft_apply *request)
{
    switch (request->type) {
    case RAFT_COMMAND:
        request->cb(request, request->status, request->result);
        break;
    case RAFT_BARRIER:
        ((struct raft_barrier *)request)->cb((struct raft_barrier *)request, request->status);
        break;
    case RAFT_CHANGE:
        ((struct raft_change *)request)->cb((struct raft_change *)request, request->status);
        break;
    case REQUEST_TRANSFER:
        ((struct raft_transfer *)request)->cb((struct raft_transfer *)request);
        break;
    default:
        assert(!"unknown libraft request type");
    }
}

void km_raft_run_completions(struct raft *raft)
{
    void **queue = raft->legacy.requests;

    while (queue[NEXT] != (void *)queue) {
        void **node = queue[NEXT];
        void **next = node[NEXT];
        void **prev = node[PREV];

        prev[NEXT] = next;
        next[PREV] = prev;
        run_callback(request_of(node));
    }
}
