/* SPDX-License-Identifier: Apache-2.0
 *
 * Takes commands from local callers and from other members, submits them to libraft or forwards
 * them to the leader, and returns their results.
 *
 * Invariants: each proposal completes exactly once. If libraft or the leader may have accepted
 * it, a failure is reported as KM_ERR_UNDECIDED, and a retry with the same origin gets the
 * original result. A revoking command completes only after every server has applied it or
 * lost its lease (lease.h). Runs on the event loop, except for the functions marked [any] in the
 * headers.
 */
#include "server/raft/replica_private.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/raft/io_private.h"

#include <assert.h>
#include <stdlib.h>

static void proposal_free(struct km_proposal *proposal)
{
    kml__command__free_unpacked(proposal->command, NULL);
    kml__result__free_unpacked(proposal->result, NULL);
    free(proposal);
}

static void reply_to_requester(struct km_proposal *proposal, enum km_err err)
{
    struct km_peer_control control = {
        .id = proposal->request_id, .err = err, .index = proposal->index};
    ProtobufCBinaryData packed = {0};

    if (err == KM_OK && km_message_pack(&proposal->result->base, &packed) != KM_OK)
        control = (struct km_peer_control){.id = proposal->request_id, .err = KM_ERR_UNDECIDED};

    control.bytes = packed.data;
    control.len = packed.len;
    km_replica_send_control(proposal->replica, proposal->requester, KM_PEER_PROPOSE_REPLY,
                            &control);
    free(packed.data);
}

/* Reports the outcome and frees the proposal. New requests from the callback go through the
 * inbox, so the list stays intact. */
static void finish(struct km_proposal *proposal, enum km_err err)
{
    struct km_replica *replica = proposal->replica;

    TAILQ_REMOVE(&replica->proposals, proposal, link);
    replica->n_proposals--;
    if (proposal->requester != 0)
        reply_to_requester(proposal, err);
    else
        proposal->cb(proposal->arg, err, err == KM_OK ? proposal->index : 0,
                     err == KM_OK ? proposal->result : NULL);
    proposal_free(proposal);
}

void km_proposals_add(struct km_replica *replica, struct km_proposal *proposal)
{
    proposal->replica = replica;
    proposal->state = KM_PROPOSAL_WAITING;
    proposal->deadline_us = km_replica_now_us(replica) + KM_REPLICA_WAIT_MS * 1000;
    TAILQ_INSERT_TAIL(&replica->proposals, proposal, link);
    if (++replica->n_proposals > KM_REPLICA_PROPOSALS_MAX)
        finish(proposal, KM_ERR_BUSY);
}

/* True for revocations, and for other changes that a read under the lease must not miss: of the
 * version that a label names, and of the list of tokens. */
static bool does_revoke(const Kml__Command *command)
{
    switch (command->body_case) {
    case KML__COMMAND__BODY_OBJECT_CREATE:
        return command->object_create->revocation || command->object_create->new_version ||
               command->object_create->n_restorations > 0;
    case KML__COMMAND__BODY_OBJECT_REPLACE:
        return !command->object_replace->skips_lease_wait;
    case KML__COMMAND__BODY_KEY_STATE:
        return !command->key_state->skips_lease_wait;
    case KML__COMMAND__BODY_POLICY_CHANGE:
        return !KM_MUTANT(KM_MUTANT_NO_POLICY_WAIT);
    case KML__COMMAND__BODY_IDENTITY_REVOKE:
        return !KM_MUTANT(KM_MUTANT_NO_IDENTITY_WAIT);
    case KML__COMMAND__BODY_ALERT_CLEAR:
    case KML__COMMAND__BODY_DESTRUCTION_CANCEL:
    case KML__COMMAND__BODY_IDENTITY_ENROLL:
    case KML__COMMAND__BODY_IDENTITY_INVITE:
    case KML__COMMAND__BODY_MASTER_KEY_UPDATE:
    case KML__COMMAND__BODY_OBJECT_DESTROY:
    case KML__COMMAND__BODY_PIN_CHANGE:
    case KML__COMMAND__BODY_REVIEW_FINISH:
    case KML__COMMAND__BODY_SERVER_INVITE:
    case KML__COMMAND__BODY_SERVER_NOTICE:
    case KML__COMMAND__BODY_TOKEN_DELETE:
    case KML__COMMAND__BODY_TOKEN_INIT:
    case KML__COMMAND__BODY_TOKEN_SET:
    case KML__COMMAND__BODY_TOKEN_UNLOCK:
    case KML__COMMAND__BODY_VERSION_PROMOTE:
        return true;
    default:
        return false;
    }
}

/* True if reads under the lease show the command's effect, although it waits for no lease. */
static bool affects_reads(const Kml__Command *command)
{
    return command->body_case == KML__COMMAND__BODY_OBJECT_CREATE ||
           command->body_case == KML__COMMAND__BODY_PIN_ATTEMPT ||
           command->body_case == KML__COMMAND__BODY_KEY_SET_SPARE ||
           command->body_case == KML__COMMAND__BODY_VENDOR_BACKUP ||
           command->body_case == KML__COMMAND__BODY_BACKUP_RECORD;
}

/* --- at the leader --- */

static void send_noop_barrier(struct km_replica *replica);

static void on_noop_barrier(struct raft_barrier *req, int status)
{
    struct km_replica *replica = req->data;

    replica->is_noop_pending = false;
    if (status == 0 && replica->needs_noop)
        send_noop_barrier(replica);
}

/* Appends an empty entry so that followers learn the commit index now instead of at the next
 * heartbeat. At most one is pending, which keeps the overhead low on a busy log. */
static void send_noop_barrier(struct km_replica *replica)
{
    replica->needs_noop = replica->is_noop_pending;
    if (replica->is_noop_pending || replica->phase != KM_RUNNING ||
        raft_state(replica->raft) != RAFT_LEADER)
        return;

    replica->noop_barrier.data = replica;
    replica->is_noop_pending =
        raft_barrier(replica->raft, &replica->noop_barrier, on_noop_barrier) == 0;
}

static void on_applied(struct raft_apply *req, int status, void *result)
{
    struct km_proposal *proposal = req->data;
    struct km_replica *replica = proposal->replica;
    struct km_applied_result *applied = result;

    if (status != 0) {
        finish(proposal, KM_ERR_UNDECIDED);
        return;
    }

    assert(applied && applied->result);
    proposal->index = km_raft_apply_index(req);
    proposal->result = KM_TAKE(applied->result);

    bool waits_for_leases = proposal->waits_for_leases || does_revoke(proposal->command);
    if (waits_for_leases || proposal->requester != 0 || affects_reads(proposal->command))
        send_noop_barrier(replica);
    if (!waits_for_leases) {
        finish(proposal, KM_OK);
        return;
    }

    if (raft_state(replica->raft) != RAFT_LEADER) {
        /* The command was applied, but older leases may remain. A retry waits for them. */
        finish(proposal, KM_ERR_UNDECIDED);
        return;
    }

    km_replica_sync_lease(replica);
    proposal->wait = km_replica_lease_wait(replica, proposal->index);
    proposal->term = raft_current_term(replica->raft);
    proposal->state = KM_PROPOSAL_LEASE_WAIT;
}

/* Returns true if member `id` supports feature level `level`. In a new cluster, members that
 * have not reported yet are assumed to run this release. */
static bool supports_level(const struct km_replica *replica, uint64_t id, uint32_t level)
{
    uint32_t known = km_store_index(replica->store) == 0 ? KM_FEATURE_LEVEL : 0;

    for (size_t i = 0; i < replica->n_peers; i++)
        if (replica->peers[i].id == id && replica->peers[i].feature_level != 0)
            known = replica->peers[i].feature_level;
    return level <= (id == replica->conf.id ? KM_FEATURE_LEVEL : known);
}

/* Returns false if the command would stop a server: it sets a level that some member does not
 * support. `leader` is the server that would propose it. */
static bool is_level_allowed(const struct km_replica *replica, const Kml__Command *command,
                             uint64_t leader)
{
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);

    if (command->body_case != KML__COMMAND__BODY_FEATURE_LEVEL)
        return true;
    if (leader != replica->conf.id)
        return supports_level(replica, leader, command->feature_level->level);

    for (unsigned i = 0; i < configuration->n; i++)
        if (!supports_level(replica, configuration->servers[i].id, command->feature_level->level))
            return false;

    return true;
}

/* Packs a command for the log or for the leader, unless applying it would stop a server. Every
 * proposal passes through here. The caller frees `ret->base` with raft_free. */
static enum km_err encode_checked(const struct km_replica *replica, Kml__Command *command,
                                  struct raft_buffer *ret)
{
    uint32_t level = km_message_level(&command->base);
    struct km_error cause = {0};

    /* An upgrade would not help a command with an unknown field, which km_store_check refuses. */
    if (level > km_store_feature_level(replica->store) && level <= KM_FEATURE_LEVEL)
        return KM_ERR_VERSION;

    command->version = KM_LOG_VERSION;
    size_t len = kml__command__get_packed_size(command);
    if (len > KM_COMMAND_MAX)
        return KM_ERR_TOO_LARGE;

    uint8_t *packed = raft_malloc(len);
    if (!packed)
        return KM_ERR_NOMEM;

    kml__command__pack(command, packed);

    if (km_store_check(replica->store, packed, len, &cause) != KM_OK) {
        km_log(KM_LOG_WARN, "raft: refused to propose an invalid command: %s",
               KM_ERROR_TEXT(&cause));
        raft_free(packed);
        return KM_ERR_ARG;
    }

    *ret = (struct raft_buffer){.base = packed, .len = len};
    return KM_OK;
}

/* Passes a command to libraft, and returns the result of raft_apply. */
static int apply(struct km_proposal *proposal, struct raft_buffer *buf)
{
    struct km_replica *replica = proposal->replica;

    /* Only commands must leave the reserve of disk space free. Barriers and membership changes may
     * use it (bug S in workarounds.md). */
    raft_set_capacity_threshold(replica->raft, KM_REPLICA_RESERVE_KIB);

    /* A follower that was silent between two ticks would get the entry only with its next heartbeat
     * (bug AA). So make that heartbeat due, but only once per tick, because it may be down. */
    if (!replica->has_proposed_since_tick && !KM_MUTANT(KM_MUTANT_BUG_AA))
        raft_set_heartbeat_timeout(replica->raft, 0);
    replica->has_proposed_since_tick = true;

    int rv = raft_apply(replica->raft, &proposal->apply, buf, 1, on_applied);

    raft_set_heartbeat_timeout(replica->raft, replica->heartbeat_ms);
    if (!KM_MUTANT(KM_MUTANT_BUG_S))
        raft_set_capacity_threshold(replica->raft, 0);
    return rv;
}

static void propose(struct km_proposal *proposal)
{
    struct km_replica *replica = proposal->replica;
    struct raft_buffer buf;

    if (!is_level_allowed(replica, proposal->command, replica->conf.id)) {
        finish(proposal, KM_ERR_VERSION);
        return;
    }

    /* Before its barrier, a leader may not know the log's time, which breaks ties between
     * clocks. */
    proposal->command->time_ms = km_replica_is_leader(replica) ? km_replica_time_ms(replica) : 0;
    if (KM_MUTANT(KM_MUTANT_NO_ORIGIN) && proposal->command->origin) {
        kml__origin__free_unpacked(proposal->command->origin, NULL);
        proposal->command->origin = NULL;
    }

    enum km_err err = encode_checked(replica, proposal->command, &buf);
    if (err) {
        finish(proposal, err);
        return;
    }

    proposal->apply.data = proposal;
    proposal->term = raft_current_term(replica->raft);
    proposal->state = KM_PROPOSAL_IN_RAFT;

    int rv = apply(proposal, &buf);
    if (rv == RAFT_NOTLEADER) {
        raft_free(buf.base);
        proposal->state = KM_PROPOSAL_WAITING;
    } else if (rv == RAFT_NOSPACE) {
        raft_free(buf.base);
        finish(proposal, KM_ERR_FULL);
    } else if (rv != 0) {
        finish(proposal, KM_ERR_UNDECIDED); /* libraft may have freed the buffer */
    }
}

static void ignore_result(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    (void)arg, (void)err, (void)index, (void)result;
}

void km_proposals_submit(struct km_replica *replica, Kml__Command *command, km_propose_cb cb)
{
    struct km_proposal *proposal = km_io_check_alloc(calloc(1, sizeof(*proposal)));

    proposal->command = km_io_check_alloc(km_message_dup(&command->base));
    proposal->cb = cb ? cb : ignore_result;
    proposal->arg = replica;
    proposal->replica = replica;
    TAILQ_INSERT_TAIL(&replica->proposals, proposal, link);
    replica->n_proposals++;
    propose(proposal); /* its deadline has passed, so it is neither retried nor forwarded */
}

void km_proposals_set_initial_level(struct km_replica *replica)
{
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;
    Kml__Command command = km_command_of(&body.base);

    body.level = KM_FEATURE_LEVEL;
    km_proposals_submit(replica, &command, NULL);
}

void km_proposals_begin_history(struct km_replica *replica, km_propose_cb cb)
{
    Kml__HistoryBegin body = KML__HISTORY_BEGIN__INIT;
    Kml__Command command = km_command_of(&body.base);
    uint64_t id[KM_HISTORY_LEN / sizeof(uint64_t)];

    for (size_t i = 0; i < KM_COUNT(id); i++)
        id[i] = replica->platform->random(replica->platform);

    body.history = km_bytes(id, sizeof(id));
    km_proposals_submit(replica, &command, cb);
}

/* --- at a follower --- */

static void forward(struct km_proposal *proposal, uint64_t leader)
{
    struct km_replica *replica = proposal->replica;

    if (!is_level_allowed(replica, proposal->command, leader)) {
        finish(proposal, KM_ERR_VERSION);
        return;
    }

    /* The leader checks again, but a local check avoids forwarding an invalid command. */
    struct raft_buffer buf;
    enum km_err err = encode_checked(replica, proposal->command, &buf);
    if (err) {
        finish(proposal, err);
        return;
    }

    struct km_peer_control control = {.id = ++replica->next_id,
                                      .code = proposal->waits_for_leases ? KM_PEER_AWAIT_LEASES : 0,
                                      .bytes = buf.base,
                                      .len = buf.len};
    proposal->forward_id = control.id;
    proposal->leader = leader;
    proposal->term = raft_current_term(replica->raft);
    proposal->state = KM_PROPOSAL_FORWARDED;
    km_replica_send_control(replica, leader, KM_PEER_PROPOSE, &control);
    raft_free(buf.base);
}

void km_proposals_on_reply(struct km_replica *replica, uint64_t from,
                           const struct km_peer_control *control)
{
    struct km_proposal *proposal;

    TAILQ_FOREACH (proposal, &replica->proposals, link)
        if (proposal->state == KM_PROPOSAL_FORWARDED && proposal->forward_id == control->id &&
            proposal->leader == from)
            break;
    if (!proposal)
        return;

    /* The command was not proposed, so retry at the next leader. */
    if (control->err == KM_ERR_NOT_LEADER || control->err == KM_ERR_CLOSED) {
        proposal->state = KM_PROPOSAL_WAITING;
        proposal->retry_us = km_replica_now_us(replica) + 1000 * (uint64_t)replica->heartbeat_ms;
        return;
    }

    if (control->err != KM_OK) {
        finish(proposal, control->err);
        return;
    }

    proposal->result = kml__result__unpack(NULL, control->len, control->bytes);
    if (!proposal->result) {
        finish(proposal, KM_ERR_UNDECIDED);
        return;
    }

    proposal->index = control->index;
    proposal->state = KM_PROPOSAL_APPLYING;
}

/* Commands that state what the leader itself has observed. */
static bool is_leader_only(const Kml__Command *command)
{
    return command->body_case == KML__COMMAND__BODY_HISTORY_BEGIN ||
           command->body_case == KML__COMMAND__BODY_SERVER_BIND ||
           command->body_case == KML__COMMAND__BODY_SERVER_REVOKE ||
           command->body_case == KML__COMMAND__BODY_LEASE_SETTLED;
}

static enum km_err accept_request(struct km_replica *replica, uint64_t from,
                                  const struct km_peer_control *control)
{
    if (raft_state(replica->raft) != RAFT_LEADER || replica->phase != KM_RUNNING ||
        !km_replica_is_member(replica, from))
        return KM_ERR_NOT_LEADER;

    struct km_proposal *proposal = calloc(1, sizeof(*proposal));
    if (!proposal)
        return KM_ERR_NOMEM;

    proposal->command = kml__command__unpack(NULL, control->len, control->bytes);
    if (!proposal->command || is_leader_only(proposal->command)) {
        proposal_free(proposal);
        return KM_ERR_PROTO;
    }

    proposal->requester = from;
    proposal->request_id = control->id;
    proposal->waits_for_leases = control->code == KM_PEER_AWAIT_LEASES;
    km_proposals_add(replica, proposal);
    return KM_OK;
}

void km_proposals_on_request(struct km_replica *replica, uint64_t from,
                             const struct km_peer_control *control)
{
    struct km_peer_control refusal = {.id = control->id,
                                      .err = accept_request(replica, from, control)};

    if (refusal.err)
        km_replica_send_control(replica, from, KM_PEER_PROPOSE_REPLY, &refusal);
}

/* --- on every server --- */

/* A notice is about a removed server, so it only has to reach the remaining ones. */
static bool is_wait_over(const struct km_proposal *proposal, uint64_t now_us)
{
    if (proposal->command->body_case == KML__COMMAND__BODY_SERVER_NOTICE)
        return km_lease_members_are_past(&proposal->replica->lease, &proposal->wait, now_us);

    return km_replica_lease_wait_is_over(proposal->replica, &proposal->wait);
}

/* A member's command is not forwarded a second time, and ends with that membership. */
static bool is_orphaned(const struct km_proposal *proposal)
{
    return proposal->requester != 0 &&
           (raft_state(proposal->replica->raft) != RAFT_LEADER ||
            !km_replica_is_member(proposal->replica, proposal->requester));
}

static void run(struct km_proposal *proposal, uint64_t now_us)
{
    struct km_replica *replica = proposal->replica;
    uint64_t leader = km_replica_leader(replica);
    bool is_late = now_us >= proposal->deadline_us;

    switch (proposal->state) {
    case KM_PROPOSAL_WAITING:
        if (is_late || is_orphaned(proposal))
            finish(proposal, KM_ERR_NOT_LEADER);
        else if (now_us < proposal->retry_us)
            break;
        else if (raft_state(replica->raft) == RAFT_LEADER && km_replica_is_ready(replica) &&
                 replica->phase == KM_RUNNING && !km_changes_is_draining(replica))
            propose(proposal);
        else if (leader != 0 && leader != replica->conf.id)
            forward(proposal, leader);
        break;
    case KM_PROPOSAL_IN_RAFT:
        break;
    case KM_PROPOSAL_FORWARDED:
        if (is_late || leader != proposal->leader ||
            raft_current_term(replica->raft) != proposal->term)
            finish(proposal, KM_ERR_UNDECIDED);
        break;
    case KM_PROPOSAL_LEASE_WAIT:
        /* Fail after losing leadership, because the next leader's grants are unknown here. */
        if (raft_state(replica->raft) != RAFT_LEADER ||
            raft_current_term(replica->raft) != proposal->term)
            finish(proposal, KM_ERR_UNDECIDED);
        else if (is_wait_over(proposal, now_us))
            finish(proposal, KM_OK);
        else if (is_late) /* retries must not accumulate during a long lease */
            finish(proposal, KM_ERR_UNDECIDED);
        break;
    case KM_PROPOSAL_APPLYING:
        if (raft_last_applied(replica->raft) >= proposal->index)
            finish(proposal, KM_OK);
        else if (is_late)
            finish(proposal, KM_ERR_UNDECIDED);
        break;
    }
}

void km_proposals_run(struct km_replica *replica)
{
    struct km_proposal *proposal;
    struct km_proposal *next;

    if (TAILQ_EMPTY(&replica->proposals))
        return;

    uint64_t now_us = km_replica_now_us(replica);
    for (proposal = TAILQ_FIRST(&replica->proposals); proposal; proposal = next) {
        next = TAILQ_NEXT(proposal, link);
        run(proposal, now_us);
    }
}

bool km_proposals_are_drained(struct km_replica *replica)
{
    const struct km_proposal *proposal;

    TAILQ_FOREACH (proposal, &replica->proposals, link)
        if (proposal->state == KM_PROPOSAL_LEASE_WAIT)
            return false;

    return raft_last_applied(replica->raft) >= raft_last_index(replica->raft);
}

void km_proposals_fail(struct km_replica *replica)
{
    struct km_proposal *proposal;
    struct km_proposal *next;

    for (proposal = TAILQ_FIRST(&replica->proposals); proposal; proposal = next) {
        next = TAILQ_NEXT(proposal, link);
        if (proposal->state != KM_PROPOSAL_IN_RAFT) /* libraft fails its own when it closes */
            finish(proposal,
                   proposal->state == KM_PROPOSAL_WAITING ? KM_ERR_CLOSED : KM_ERR_UNDECIDED);
    }
}

static void post(struct km_replica *replica, Kml__Command *command, bool waits_for_leases,
                 km_propose_cb cb, void *arg)
{
    struct km_proposal *proposal = command ? calloc(1, sizeof(*proposal)) : NULL;

    if (!proposal) {
        kml__command__free_unpacked(command, NULL);
        cb(arg, KM_ERR_NOMEM, 0, NULL);
        return;
    }

    proposal->command = command;
    proposal->waits_for_leases = waits_for_leases;
    proposal->cb = cb;
    proposal->arg = arg;

    enum km_err err = km_replica_post(replica, (struct km_inbox_item){.proposal = proposal});
    if (err) {
        proposal_free(proposal);
        cb(arg, err, 0, NULL);
    }
}

void km_replica_propose(struct km_replica *replica, Kml__Command *command, km_propose_cb cb,
                        void *arg)
{
    post(replica, command, false /* waits_for_leases */, cb, arg);
}

void km_replica_propose_lease_wait(struct km_replica *replica, km_propose_cb cb, void *arg)
{
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = km_command_of(&body.base);

    post(replica, km_message_dup(&command.base), true /* waits_for_leases */, cb, arg);
}
