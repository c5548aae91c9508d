/* SPDX-License-Identifier: Apache-2.0
 *
 * Membership changes: add (as spare, then standby, then voter), promote, demote and remove; and
 * transfers of leadership. A follower forwards them to the leader, which runs one at a time.
 *
 * Each step is derived from the current configuration, so repeating an interrupted addition
 * resumes it. Runs on the event loop, except for km_member_change.
 */
#include "server/raft/replica_private.h"

#include "common/util/try.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* The leader's timeout for a forwarded change. It equals the default request timeout, so that a
 * change ends soon after the request that authorized it. A repeated request resumes the change. */
#define CHANGE_MS 5000
#define RETRY_US 100000
#define CONTACT_WAIT_US 3000000 /* members hear from each other every second */
#define DRAIN_PAUSE_ELECTIONS 3

static void finish(struct km_member_change *change, enum km_err err)
{
    struct km_replica *replica = change->replica;

    TAILQ_REMOVE(&replica->changes, change, link);
    if (change->requester != 0) {
        struct km_peer_control control = {.id = change->request_id, .err = err};

        km_replica_send_control(replica, change->requester, KM_PEER_CHANGE_REPLY, &control);
    } else {
        assert(change->cb);
        change->cb(change->arg, err, 0, NULL);
    }

    free(change);
}

void km_changes_add(struct km_replica *replica, struct km_member_change *change)
{
    bool is_first = TAILQ_EMPTY(&replica->changes);

    change->replica = replica;
    change->stage = KM_STAGE_WAITING;
    change->added_us = km_replica_now_us(replica);
    if (change->deadline_us == 0)
        change->deadline_us = change->added_us + CHANGE_MS * 1000;

    TAILQ_INSERT_TAIL(&replica->changes, change, link);
    if (!is_first)
        finish(change, KM_ERR_BUSY);
}

/* --- at the leader --- */

/* Returns true if a member has the name in `packed`. A certificate name must identify one
 * member. */
static bool is_name_taken(const struct km_replica *replica, const char *packed)
{
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);
    size_t len = strcspn(packed, ";") + 1;

    for (unsigned i = 0; i < configuration->n; i++)
        if (strncmp(configuration->servers[i].address, packed, len) == 0)
            return true;

    return false;
}

static void on_changed(struct raft_change *req, int status)
{
    struct km_member_change *change = req->data;
    struct km_replica *replica = change->replica;
    uint64_t now_us = km_replica_now_us(replica);

    replica->is_changing = false;
    change->stage = KM_STAGE_WAITING;

    /* The server has not caught up. Retry until the deadline. */
    if (status == RAFT_NOCONNECTION) {
        change->retry_us = now_us + RETRY_US;
    } else if (status != 0) {
        finish(change, KM_ERR_UNDECIDED);
    } else if (change->operation == KM_MEMBER_REMOVE) {
        struct km_replica_peer *peer = km_replica_peer(replica, change->id);

        if (peer) {
            peer->removal_notice_until_us = now_us + KM_REPLICA_REMOVAL_NOTICE_MS * 1000;
            peer->removal_index = km_raft_committed_configuration_index(replica->raft);
        }

        finish(change, KM_OK);
    }
}

static void on_leadership_transferred(struct raft_transfer *req)
{
    (void)req; /* km_changes_run continues with the new leader */
}

static bool has_other_voter(const struct km_replica *replica)
{
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);

    for (unsigned i = 0; i < configuration->n; i++)
        if (configuration->servers[i].role == RAFT_VOTER &&
            configuration->servers[i].id != replica->conf.id)
            return true;

    return false;
}

/* Transfers leadership to `id`, or to any voter if that is 0. The change continues with the next
 * leader: if it was forwarded, it fails with KM_ERR_NOT_LEADER and its sender retries. */
static void start_transfer(struct km_member_change *change, uint64_t id)
{
    struct km_replica *replica = change->replica;
    struct raft *raft = replica->raft;

    change->stage = KM_STAGE_WAITING;
    if (km_raft_has_transfer_request(raft))
        return;

    km_lease_drop(&replica->lease);
    replica->leaving.data = replica;
    replica->leaving_term = raft_current_term(raft);
    if (raft_transfer(raft, &replica->leaving, id, on_leadership_transferred) != 0)
        km_io_step_down(replica->io);
}

static bool is_transferring(struct km_replica *replica)
{
    return raft_state(replica->raft) == RAFT_LEADER &&
           replica->leaving_term == raft_current_term(replica->raft);
}

/* Begins KM_MEMBER_LEAD. `server` is the next leader, or NULL if it is not a member. */
static void start_draining(struct km_member_change *change, const struct raft_server *server,
                           uint64_t now_us)
{
    struct km_replica *replica = change->replica;
    const struct km_replica_peer *peer = km_replica_peer(replica, change->id);

    if (!server) {
        finish(change, KM_ERR_NOT_FOUND);
    } else if (server->role != RAFT_VOTER) {
        finish(change, KM_ERR_ARG);
    } else if (change->id == replica->conf.id) {
        finish(change, KM_OK);
    } else if (!peer || !km_replica_is_peer_up(replica, peer)) {
        finish(change, KM_ERR_NET);
    } else if (peer->heard_us <= change->added_us) {
        /* A server that has just failed still counts as up, so wait for a new message. */
        if (now_us >= change->added_us + CONTACT_WAIT_US)
            finish(change, KM_ERR_NET);
    } else if (now_us < peer->next_drain_us) {
        finish(change, KM_ERR_TIMEOUT);
    } else {
        change->stage = KM_STAGE_DRAINING;
        change->drain_end_us = now_us + 1000 * (uint64_t)replica->election_ms;
    }
}

/* Proposals wait during each attempt, so a slow server gets no new one for a while. */
static void give_up_draining(struct km_member_change *change, uint64_t now_us)
{
    uint64_t election_us = 1000 * (uint64_t)change->replica->election_ms;
    struct km_replica_peer *peer = km_replica_peer(change->replica, change->id);

    if (peer)
        peer->next_drain_us = now_us + DRAIN_PAUSE_ELECTIONS * election_us;
    finish(change, KM_ERR_TIMEOUT);
}

/* The transfer starts only once the next leader has the whole log. Until then the leader keeps its
 * lease, so giving up costs no election. */
static void run_draining(struct km_member_change *change, uint64_t now_us)
{
    struct km_replica *replica = change->replica;
    raft_index matched = 0;

    if (raft_state(replica->raft) != RAFT_LEADER || replica->phase != KM_RUNNING)
        change->stage = KM_STAGE_WAITING;
    else if (now_us >= change->drain_end_us || now_us >= change->deadline_us)
        give_up_draining(change, now_us);
    else if (km_proposals_are_drained(replica) &&
             raft_match_index(replica->raft, change->id, &matched) == 0 &&
             matched == raft_last_index(replica->raft))
        start_transfer(change, change->id);
}

bool km_changes_is_draining(const struct km_replica *replica)
{
    const struct km_member_change *change = TAILQ_FIRST(&replica->changes);

    return change && change->stage == KM_STAGE_DRAINING;
}

static bool is_addition(enum km_member_operation operation)
{
    return operation == KM_MEMBER_ADD || operation == KM_MEMBER_ADD_STANDBY;
}

/* Returns the member's final role. Not meaningful for KM_MEMBER_REMOVE. */
static int role_after(enum km_member_operation operation)
{
    return operation == KM_MEMBER_ADD || operation == KM_MEMBER_PROMOTE ? RAFT_VOTER : RAFT_STANDBY;
}

static bool has_same_address(const struct km_member_change *change,
                             const struct raft_server *server)
{
    const Kml__ClusterState *cluster = change->replica->keys.cluster;

    return strcmp(km_server_address(cluster, server->id, server->address), change->address) == 0;
}

/* Returns the reason to refuse the change, or KM_OK. `server` is NULL if it is not a member. */
static enum km_err check_change(const struct km_member_change *change,
                                const struct raft_server *server)
{
    const struct km_replica *replica = change->replica;

    if (!is_addition(change->operation))
        return server ? KM_OK : KM_ERR_NOT_FOUND;

    /* An interrupted addition of the same server resumes, but a finished one is not repeated. */
    if (server) {
        bool was_voter = server->role == RAFT_VOTER && change->term == 0;
        return was_voter || !has_same_address(change, server) ? KM_ERR_EXISTS : KM_OK;
    }

    if (km_server_record(replica->keys.cluster, change->id))
        return KM_ERR_EXISTS; /* the id belongs to a removed server */
    if (is_name_taken(replica, change->address))
        return KM_ERR_EXISTS;
    if (km_raft_configuration(replica->raft)->n >= KM_REPLICA_MEMBERS_MAX)
        return KM_ERR_BUSY;
    return KM_OK;
}

/* Passes the next step of the change to libraft, and returns libraft's status. */
static int submit_step(struct km_member_change *change, const struct raft_server *server)
{
    struct raft *raft = change->replica->raft;

    change->change.data = change;
    change->term = raft_current_term(raft);
    if (change->operation == KM_MEMBER_REMOVE)
        return raft_remove(raft, &change->change, change->id, on_changed);
    if (!server)
        return raft_add(raft, &change->change, change->id, change->address, on_changed);

    int role = server->role == RAFT_SPARE ? RAFT_STANDBY : role_after(change->operation);
    return raft_assign(raft, &change->change, change->id, role, on_changed);
}

static void run_next_step(struct km_member_change *change, uint64_t now_us)
{
    struct km_replica *replica = change->replica;
    struct raft *raft = replica->raft;
    const struct raft_server *server = km_raft_find_server(km_raft_configuration(raft), change->id);

    if (replica->is_changing || km_raft_uncommitted_configuration_index(raft) != 0) {
        change->retry_us = now_us + RETRY_US;
        return;
    }

    if (change->operation == KM_MEMBER_LEAD) {
        start_draining(change, server, now_us);
        return;
    }

    /* The next leader removes or demotes this server (bug P in workarounds.md). */
    if ((change->operation == KM_MEMBER_REMOVE || change->operation == KM_MEMBER_DEMOTE) &&
        change->id == replica->conf.id && server && !KM_MUTANT(KM_MUTANT_BUG_P)) {
        if (has_other_voter(replica))
            start_transfer(change, 0 /* any voter */);
        else
            finish(change, KM_ERR_DENIED);
        return;
    }

    /* Later revocations find a former member, whose lease they must outlast, by its record. */
    if (change->operation == KM_MEMBER_REMOVE && server &&
        !km_server_record(replica->keys.cluster, change->id)) {
        change->retry_us = now_us + RETRY_US;
        return;
    }

    enum km_err err = check_change(change, server);
    bool is_done = server && change->operation != KM_MEMBER_REMOVE &&
                   (server->role == role_after(change->operation) ||
                    (is_addition(change->operation) && server->role == RAFT_VOTER));
    if (err || is_done) {
        finish(change, err);
        return;
    }

    int rv = submit_step(change, server);
    if (rv == 0) {
        change->stage = KM_STAGE_CHANGING;
        replica->is_changing = true;
        return;
    }

    km_raft_forget_change(raft, &change->change);
    if (rv == RAFT_DUPLICATEID || rv == RAFT_DUPLICATEADDRESS)
        finish(change, KM_ERR_EXISTS);
    else if (rv == RAFT_NOSPACE)
        finish(change, KM_ERR_FULL);
    else
        change->retry_us = now_us + RETRY_US;
}

static enum km_err accept_request(struct km_replica *replica, uint64_t from,
                                  const struct km_peer_control *control)
{
    struct km_member member;

    if (raft_state(replica->raft) != RAFT_LEADER || replica->phase != KM_RUNNING ||
        !km_replica_is_member(replica, from))
        return KM_ERR_NOT_LEADER;
    if (control->code < KM_MEMBER_ADD || control->code > KM_MEMBER_LEAD ||
        control->len >= KM_MEMBER_PACKED_MAX || control->index == 0)
        return KM_ERR_ARG;

    KM_CLEANUP(km_freep) struct km_member_change *change = calloc(1, sizeof(*change));
    if (!change)
        return KM_ERR_NOMEM;

    change->operation = (enum km_member_operation)control->code;
    change->id = control->index;
    change->requester = from;
    change->request_id = control->id;
    memcpy(change->address, control->bytes, control->len);
    if (is_addition(change->operation)) {
        KM_TRY(km_member_unpack(change->address, &member));
        KM_TRY(km_member_pack(&member, change->address));
    }

    km_changes_add(replica, KM_TAKE(change));
    return KM_OK;
}

void km_changes_on_request(struct km_replica *replica, uint64_t from,
                           const struct km_peer_control *control)
{
    struct km_peer_control refusal = {.id = control->id,
                                      .err = accept_request(replica, from, control)};

    if (refusal.err)
        km_replica_send_control(replica, from, KM_PEER_CHANGE_REPLY, &refusal);
}

static void send_removal_notices(struct km_replica *replica, uint64_t now_us)
{
    for (size_t i = 0; i < replica->n_peers; i++) {
        struct km_replica_peer *peer = &replica->peers[i];
        struct km_peer_control control = {.id = peer->id, .index = peer->removal_index};

        if (peer->removal_notice_until_us == 0)
            continue;
        if (now_us >= peer->removal_notice_until_us) {
            peer->removal_notice_until_us = 0;

            /* This reorders the peers, so handle the remaining ones in the next call. */
            km_replica_link_members(replica);
            return;
        }

        km_replica_send_control(replica, peer->id, KM_PEER_REMOVAL_NOTICE, &control);
    }
}

/* --- at a follower --- */

static void forward(struct km_member_change *change, uint64_t leader)
{
    struct km_replica *replica = change->replica;
    struct km_peer_control control = {.id = ++replica->next_id,
                                      .code = change->operation,
                                      .index = change->id,
                                      .bytes = (const uint8_t *)change->address,
                                      .len = strlen(change->address)};

    change->forward_id = control.id;
    change->leader = leader;
    change->term = raft_current_term(replica->raft);
    change->stage = KM_STAGE_FORWARDED;
    km_replica_send_control(replica, leader, KM_PEER_CHANGE, &control);
}

static void forward_again(struct km_member_change *change)
{
    change->stage = KM_STAGE_WAITING;
    change->term = 0;
    change->retry_us = km_replica_now_us(change->replica) + RETRY_US;
}

void km_changes_on_reply(struct km_replica *replica, uint64_t from,
                         const struct km_peer_control *control)
{
    struct km_member_change *change = TAILQ_FIRST(&replica->changes);

    if (!change || change->stage != KM_STAGE_FORWARDED || change->forward_id != control->id ||
        change->leader != from)
        return;

    if (control->err == KM_ERR_NOT_LEADER)
        forward_again(change);
    else
        finish(change, control->err);
}

/* --- on every server --- */

void km_changes_run(struct km_replica *replica)
{
    struct km_member_change *change = TAILQ_FIRST(&replica->changes);
    uint64_t now_us = km_replica_now_us(replica);
    uint64_t leader = km_replica_leader(replica);
    bool is_leader = raft_state(replica->raft) == RAFT_LEADER;

    /* If a transfer has failed, step down anyway: the lease is gone for the rest of this term. */
    if (is_transferring(replica) && raft_transferee(replica->raft) == 0) {
        km_io_step_down(replica->io);
        return;
    }

    send_removal_notices(replica, now_us);
    if (!change)
        return;

    switch (change->stage) {
    case KM_STAGE_WAITING:
        if (now_us >= change->deadline_us)
            finish(change, change->term != 0 ? KM_ERR_TIMEOUT : KM_ERR_NOT_LEADER);
        else if (change->term != 0 && !is_leader)
            finish(change, KM_ERR_UNDECIDED);
        else if (now_us < change->retry_us || replica->phase != KM_RUNNING ||
                 is_transferring(replica))
            break;
        else if (is_leader && km_replica_is_ready(replica))
            run_next_step(change, now_us);
        else if (leader != 0 && leader != replica->conf.id && change->requester == 0)
            forward(change, leader);
        else if (change->requester != 0 && !is_leader)
            finish(change, KM_ERR_NOT_LEADER);
        break;
    case KM_STAGE_FORWARDED:
        if (now_us < change->deadline_us && leader == change->leader &&
            raft_current_term(replica->raft) == change->term)
            break;
        else if (change->operation == KM_MEMBER_LEAD) /* the next leader reports the outcome */
            forward_again(change);
        else
            finish(change, KM_ERR_UNDECIDED);
        break;
    case KM_STAGE_DRAINING:
        run_draining(change, now_us);
        break;
    case KM_STAGE_CHANGING:
        break; /* libraft calls on_changed, at the latest when leadership is lost */
    }
}

void km_changes_fail(struct km_replica *replica)
{
    struct km_member_change *change = TAILQ_FIRST(&replica->changes);

    if (change && change->stage != KM_STAGE_CHANGING)
        finish(change, change->stage == KM_STAGE_WAITING && change->term == 0 ? KM_ERR_CLOSED
                                                                              : KM_ERR_UNDECIDED);
}

void km_member_change(struct km_replica *replica, enum km_member_operation operation, uint64_t id,
                      const char *address, unsigned deadline_ms, km_propose_cb cb, void *arg)
{
    struct km_member_change *change = calloc(1, sizeof(*change));

    if (!change) {
        cb(arg, KM_ERR_NOMEM, 0, NULL);
        return;
    }

    change->operation = operation;
    change->id = id;
    snprintf(change->address, sizeof(change->address), "%s", address);
    change->deadline_us = km_replica_now_us(replica) + 1000 * (uint64_t)deadline_ms;
    change->cb = cb;
    change->arg = arg;

    enum km_err err = km_replica_post(replica, (struct km_inbox_item){.change = change});
    if (err) {
        free(change);
        cb(arg, err, 0, NULL);
    }
}
