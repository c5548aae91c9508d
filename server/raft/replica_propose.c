/* SPDX-License-Identifier: Apache-2.0
 *
 * Proposals: from a caller here or a member that forwarded them, through libraft at the leader,
 * back to who asked. A proposal is answered exactly once, and never with an error that says "not
 * done" once libraft or the leader had it: then it is UNDECIDED, and a retry with the same origin
 * gets the first result. Commands that revoke are answered only when no older grant is left
 * (lease.h).
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"
#include "server/raft/io_private.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

void km_proposal_free(struct km_proposal *proposal)
{
    if (!proposal)
        return;
    if (proposal->command)
        kml__command__free_unpacked(proposal->command, NULL);
    if (proposal->result)
        kml__result__free_unpacked(proposal->result, NULL);

    free(proposal->wait);
    free(proposal);
}

static void reply_to_requester(struct km_proposal *p, enum km_err err)
{
    struct km_peer_control control = {.id = p->request_id, .err = err, .index = p->index};
    uint8_t *packed = NULL;

    if (err == KM_OK) {
        control.len = kml__result__get_packed_size(p->result);
        packed = malloc(control.len + 1);
        if (!packed)
            control = (struct km_peer_control){.id = p->request_id, .err = KM_ERR_UNDECIDED};
        else
            kml__result__pack(p->result, packed);
        control.bytes = packed;
    }

    km_replica_send_control(p->replica, p->requester, KM_PEER_PROPOSE_REPLY, &control);
    free(packed);
}

/* Answers and frees. The callback may ask for more: that goes through the inbox. */
static void finish(struct km_proposal *p, enum km_err err)
{
    struct km_replica *replica = p->replica;

    TAILQ_REMOVE(&replica->proposals, p, link);
    replica->n_proposals--;
    if (p->requester != 0)
        reply_to_requester(p, err);
    else
        p->cb(p->arg, err, err == KM_OK ? p->index : 0, err == KM_OK ? p->result : NULL);
    km_proposal_free(p);
}

void km_proposals_add(struct km_replica *replica, struct km_proposal *p)
{
    p->replica = replica;
    p->state = KM_PROPOSAL_WAITING;
    p->deadline_us = km_replica_now_us(replica) + KM_REPLICA_WAIT_MS * 1000;
    TAILQ_INSERT_TAIL(&replica->proposals, p, link);
    if (++replica->n_proposals > KM_REPLICA_PROPOSALS_MAX)
        finish(p, KM_ERR_BUSY);
}

static bool does_revoke(const Kml__Command *command)
{
    return command->body_case == KML__COMMAND__BODY_SERVER_NOTICE ||
           command->body_case == KML__COMMAND__BODY_TOKEN_INIT ||
           command->body_case == KML__COMMAND__BODY_PIN_CHANGE ||
           (command->body_case == KML__COMMAND__BODY_OBJECT_REPLACE &&
            !command->object_replace->skips_lease_wait) ||
           command->body_case == KML__COMMAND__BODY_MASTER_KEY_UPDATE ||
           command->body_case == KML__COMMAND__BODY_OBJECT_DESTROY ||
           command->body_case == KML__COMMAND__BODY_KEY_STATE ||
           command->body_case == KML__COMMAND__BODY_TOKEN_SET;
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

/* The others learn of a commit index with the next entry or the next heartbeat. Where somebody
 * waits for them to apply it, an empty entry spares him the heartbeat: a destruction took 60 ms,
 * and takes 5. One at a time, so a busy log pays little. */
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
    struct km_proposal *p = req->data;
    struct km_replica *replica = p->replica;
    struct km_applied_result *applied = result;

    if (status != 0) {
        finish(p, KM_ERR_UNDECIDED);
        return;
    }

    assert(applied && applied->result);
    p->index = km_raft_apply_index(req);
    p->result = applied->result;
    applied->result = NULL;

    bool waits_for_leases = p->waits_for_leases || does_revoke(p->command);
    if (waits_for_leases || p->requester != 0)
        send_noop_barrier(replica);
    if (!waits_for_leases) {
        finish(p, KM_OK);
        return;
    }

    p->wait = malloc(sizeof(*p->wait));
    if (!p->wait || raft_state(replica->raft) != RAFT_LEADER) {
        finish(p, KM_ERR_UNDECIDED); /* done, but maybe not everywhere: a retry waits for that */
        return;
    }

    km_replica_sync_lease(replica);
    km_lease_wait_init(&replica->lease, p->index, km_replica_now_us(replica),
                       1000 * km_store_revocation_wait_ms(replica->store, p->command), p->wait);
    p->term = raft_current_term(replica->raft);
    p->state = KM_PROPOSAL_LEASE_WAIT;
}

/* Has the member announced that it knows this feature level? Those who found a cluster do it with
 * one release. */
static bool supports_level(const struct km_replica *replica, uint64_t id, uint32_t level)
{
    uint32_t known = km_store_index(replica->store) == 0 ? KM_FEATURE_LEVEL : 0;

    for (size_t i = 0; i < replica->n_peers; i++)
        if (replica->peers[i].id == id && replica->peers[i].feature_level != 0)
            known = replica->peers[i].feature_level;
    return level <= (id == replica->conf.id ? KM_FEATURE_LEVEL : known);
}

/* An entry above the committed feature level would stop every server; a level that some member does
 * not know would stop that one. `leader` is who would propose it: an older release does not ask. */
static bool is_level_allowed(const struct km_replica *replica, const Kml__Command *command,
                             uint64_t leader)
{
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);
    uint32_t level = km_command_level(command);

    if (command->body_case != KML__COMMAND__BODY_FEATURE_LEVEL)
        return level <= km_store_feature_level(replica->store);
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
    struct km_error cause = {0};

    command->version = KM_LOG_VERSION;
    size_t len = kml__command__get_packed_size(command);
    if (len > KM_COMMAND_MAX)
        return KM_ERR_TOO_LARGE;

    uint8_t *packed = raft_malloc(len);
    if (!packed)
        return KM_ERR_NOMEM;

    kml__command__pack(command, packed);

    if (km_store_check(replica->store, packed, len, &cause) != KM_OK) {
        km_log(KM_LOG_WARN, "raft: refused to propose an invalid command: %s", cause.reason);
        raft_free(packed);
        return KM_ERR_ARG;
    }

    *ret = (struct raft_buffer){.base = packed, .len = len};
    return KM_OK;
}

static void propose(struct km_proposal *p)
{
    struct km_replica *replica = p->replica;
    struct raft_buffer buf;
    int rv;

    if (!is_level_allowed(replica, p->command, replica->conf.id)) {
        finish(p, KM_ERR_VERSION);
        return;
    }

    /* Before its barrier, a leader may not know the log's time, which decides between clocks. */
    p->command->time_ms = km_replica_is_leader(replica) ? km_replica_time_ms(replica) : 0;
    if (KM_MUTANT(KM_MUTANT_NO_ORIGIN) && p->command->origin) {
        kml__origin__free_unpacked(p->command->origin, NULL);
        p->command->origin = NULL;
    }

    Kml__Command command = *p->command;
    command.quota = NULL;
    if (command.origin && km_store_feature_level(replica->store) >= KM_FEATURE_LEVEL_QUOTAS)
        command.quota = (Kml__Quota *)(uintptr_t)replica->conf.quota;

    enum km_err err = encode_checked(replica, &command, &buf);
    if (err) {
        finish(p, err);
        return;
    }

    p->apply.data = p;
    p->term = raft_current_term(replica->raft);
    p->state = KM_PROPOSAL_IN_RAFT;
    raft_set_capacity_threshold(replica->raft, KM_REPLICA_RESERVE_KIB);
    rv = raft_apply(replica->raft, &p->apply, &buf, 1, on_applied);
    if (!KM_MUTANT(KM_MUTANT_BUG_S))
        raft_set_capacity_threshold(replica->raft,
                                    0); /* barriers and members go into the reserve */
    if (rv == 0)
        return;
    if (rv == RAFT_NOTLEADER || rv == RAFT_NOSPACE)
        raft_free(buf.base); /* libraft freed it, or may have, in every other case */
    if (rv == RAFT_NOTLEADER)
        p->state = KM_PROPOSAL_WAITING;
    else
        finish(p, rv == RAFT_NOSPACE ? KM_ERR_FULL : KM_ERR_UNDECIDED);
}

static void ignore_result(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    (void)arg, (void)err, (void)index, (void)result;
}

void km_proposals_submit(struct km_replica *replica, Kml__Command *command, km_propose_cb cb)
{
    struct km_proposal *p = km_io_check_alloc(calloc(1, sizeof(*p)));
    uint8_t *packed = km_io_check_alloc(malloc(kml__command__get_packed_size(command)));

    p->command =
        km_io_check_alloc(kml__command__unpack(NULL, kml__command__pack(command, packed), packed));
    free(packed);

    p->cb = cb ? cb : ignore_result;
    p->arg = replica;
    p->replica = replica;
    TAILQ_INSERT_TAIL(&replica->proposals, p, link);
    replica->n_proposals++;
    propose(p); /* its deadline has passed, so it is neither retried nor forwarded */
}

void km_proposals_set_initial_level(struct km_replica *replica)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;

    body.level = KM_FEATURE_LEVEL;
    command.body_case = KML__COMMAND__BODY_FEATURE_LEVEL;
    command.feature_level = &body;
    km_proposals_submit(replica, &command, NULL);
}

void km_proposals_begin_history(struct km_replica *replica, km_propose_cb cb)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__HistoryBegin body = KML__HISTORY_BEGIN__INIT;
    uint64_t id[KM_HISTORY_LEN / sizeof(uint64_t)];

    for (size_t i = 0; i < sizeof(id) / sizeof(id[0]); i++)
        id[i] = replica->platform->random(replica->platform);

    body.history = (ProtobufCBinaryData){sizeof(id), (uint8_t *)id};
    command.body_case = KML__COMMAND__BODY_HISTORY_BEGIN;
    command.history_begin = &body;
    km_proposals_submit(replica, &command, cb);
}

/* --- at a follower --- */

static void forward(struct km_proposal *p, uint64_t leader)
{
    struct km_replica *replica = p->replica;

    if (!is_level_allowed(replica, p->command, leader)) {
        finish(p, KM_ERR_VERSION);
        return;
    }

    /* The leader checks again, unless it runs an older release. */
    struct raft_buffer buf;
    enum km_err err = encode_checked(replica, p->command, &buf);
    if (err) {
        finish(p, err);
        return;
    }

    struct km_peer_control control = {
        .id = ++replica->next_id, .code = p->waits_for_leases, .bytes = buf.base, .len = buf.len};
    p->forward_id = control.id;
    p->leader = leader;
    p->term = raft_current_term(replica->raft);
    p->state = KM_PROPOSAL_FORWARDED;
    km_replica_send_control(replica, leader, KM_PEER_PROPOSE, &control);
    raft_free(buf.base);
}

void km_proposals_on_reply(struct km_replica *replica, uint64_t from,
                           const struct km_peer_control *control)
{
    struct km_proposal *p;

    TAILQ_FOREACH(p, &replica->proposals, link)
    if (p->state == KM_PROPOSAL_FORWARDED && p->forward_id == control->id && p->leader == from)
        break;
    if (!p)
        return;
    if (control->err == KM_ERR_NOT_LEADER ||
        control->err == KM_ERR_CLOSED) { /* surely not proposed: ask the next leader */
        p->state = KM_PROPOSAL_WAITING;
        p->retry_us = km_replica_now_us(replica) + 1000 * (uint64_t)replica->conf.heartbeat_ms;
        return;
    }

    if (control->err != KM_OK) {
        finish(p, control->err);
        return;
    }

    p->result = kml__result__unpack(NULL, control->len, control->bytes);
    if (!p->result) {
        finish(p, KM_ERR_UNDECIDED);
        return;
    }

    p->index = control->index;
    p->state = KM_PROPOSAL_APPLYING;
}

/* Commands that state what the leader itself has observed. */
static bool is_leader_only(const Kml__Command *command)
{
    return command->body_case == KML__COMMAND__BODY_HISTORY_BEGIN ||
           command->body_case == KML__COMMAND__BODY_SERVER_BIND ||
           command->body_case == KML__COMMAND__BODY_SERVER_REVOKE;
}

void km_proposals_on_request(struct km_replica *replica, uint64_t from,
                             const struct km_peer_control *control)
{
    struct km_peer_control refusal = {.id = control->id, .err = KM_ERR_NOMEM};
    struct km_proposal *p = NULL;

    if (raft_state(replica->raft) != RAFT_LEADER || replica->phase != KM_RUNNING ||
        !km_replica_is_member(replica, from)) {
        refusal.err = KM_ERR_NOT_LEADER;
        goto refuse;
    }

    p = calloc(1, sizeof(*p));
    if (!p)
        goto refuse;

    p->command = kml__command__unpack(NULL, control->len, control->bytes);
    refusal.err = KM_ERR_PROTO;
    if (!p->command || is_leader_only(p->command))
        goto refuse;

    p->requester = from;
    p->request_id = control->id;
    p->waits_for_leases = control->code == 1;
    km_proposals_add(replica, p);
    return;

refuse:
    km_proposal_free(p);
    km_replica_send_control(replica, from, KM_PEER_PROPOSE_REPLY, &refusal);
}

/* --- all of them --- */

static void run(struct km_proposal *p, uint64_t now_us)
{
    struct km_replica *replica = p->replica;
    uint64_t leader = km_replica_leader(replica);
    bool is_late = now_us >= p->deadline_us;

    switch (p->state) {
    case KM_PROPOSAL_WAITING:
        if (is_late || (p->requester != 0 && (raft_state(replica->raft) != RAFT_LEADER ||
                                              !km_replica_is_member(replica, p->requester))))
            finish(p, KM_ERR_NOT_LEADER);
        else if (now_us >= p->retry_us && raft_state(replica->raft) == RAFT_LEADER &&
                 km_replica_is_ready(replica) && replica->phase == KM_RUNNING)
            propose(p);
        else if (now_us >= p->retry_us && leader != 0 && leader != replica->conf.id)
            forward(p, leader);
        break;
    case KM_PROPOSAL_IN_RAFT:
        break;
    case KM_PROPOSAL_FORWARDED:
        if (is_late || leader != p->leader || raft_current_term(replica->raft) != p->term)
            finish(p, KM_ERR_UNDECIDED);
        break;
    case KM_PROPOSAL_LEASE_WAIT:
        if (raft_state(replica->raft) != RAFT_LEADER || raft_current_term(replica->raft) != p->term)
            finish(p, KM_ERR_UNDECIDED); /* grants of other leaders are not known here */
        else if (km_lease_wait_is_over(&replica->lease, p->wait, now_us))
            finish(p, KM_OK);
        break;
    case KM_PROPOSAL_APPLYING:
        if (raft_last_applied(replica->raft) >= p->index)
            finish(p, KM_OK);
        else if (is_late)
            finish(p, KM_ERR_UNDECIDED);
        break;
    }
}

void km_proposals_run(struct km_replica *replica)
{
    struct km_proposal *p;
    struct km_proposal *next;
    uint64_t now_us;

    if (TAILQ_EMPTY(&replica->proposals))
        return;

    now_us = km_replica_now_us(replica);
    for (p = TAILQ_FIRST(&replica->proposals); p; p = next) {
        next = TAILQ_NEXT(p, link);
        run(p, now_us);
    }
}

void km_proposals_fail(struct km_replica *replica)
{
    struct km_proposal *p;
    struct km_proposal *next;

    for (p = TAILQ_FIRST(&replica->proposals); p; p = next) {
        next = TAILQ_NEXT(p, link);
        if (p->state != KM_PROPOSAL_IN_RAFT) /* those libraft fails when it closes */
            finish(p, p->state == KM_PROPOSAL_WAITING ? KM_ERR_CLOSED : KM_ERR_UNDECIDED);
    }
}

static void post(struct km_replica *replica, Kml__Command *command, bool waits_for_leases,
                 km_propose_cb cb, void *arg)
{
    struct km_inbox_item *request = calloc(1, sizeof(*request));
    struct km_proposal *p = calloc(1, sizeof(*p));

    if (!request || !p || !command) {
        free(request);
        free(p);
        if (command)
            kml__command__free_unpacked(command, NULL);

        cb(arg, KM_ERR_NOMEM, 0, NULL);
        return;
    }

    p->command = command;
    p->waits_for_leases = waits_for_leases;
    p->cb = cb;
    p->arg = arg;
    request->proposal = p;
    if (km_replica_post(replica, request))
        return;

    km_proposal_free(p);
    free(request);
    cb(arg, KM_ERR_CLOSED, 0, NULL);
}

void km_replica_propose(struct km_replica *replica, Kml__Command *command, km_propose_cb cb,
                        void *arg)
{
    post(replica, command, false, cb, arg);
}

void km_replica_propose_lease_wait(struct km_replica *replica, const uint8_t *token,
                                   km_propose_cb cb, void *arg)
{
    Kml__Command *command = malloc(sizeof(*command));
    Kml__Tick *tick = malloc(sizeof(*tick));
    struct km_token settings;
    uint8_t *id = NULL;
    bool has_grace =
        token && km_store_token(replica->store, token, &settings) && settings.wait_ms != 0;

    if (has_grace)
        id = malloc(KM_ID_LEN);
    if (!command || !tick || (has_grace && !id)) {
        free(command);
        free(tick);
        free(id);
        cb(arg, KM_ERR_NOMEM, 0, NULL);
        return;
    }

    kml__command__init(command);
    kml__tick__init(tick);
    if (has_grace) {
        memcpy(id, token, KM_ID_LEN);
        tick->token = (ProtobufCBinaryData){KM_ID_LEN, id};
    }

    command->version = KM_LOG_VERSION;
    command->body_case = KML__COMMAND__BODY_TICK;
    command->tick = tick;
    post(replica, command, true, cb, arg);
}
