/* SPDX-License-Identifier: Apache-2.0
 *
 * Exactly-once changes (Raft dissertation 6.3). A client session and a number identify each
 * change, and a keyed hash identifies its content. Every server answers a retry with the result
 * of the first attempt. Runs on threads that may block.
 */
#include "server/service/objects/change.h"

#include "common/wire/message.h"
#include "server/service/call/audit.h"
#include "server/service/call/caller.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/progress.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/effects.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/objects/recheck.h"
#include "server/service/state/state_private.h"
#include "server/util/fair_share.h"

#include <string.h>
#include <sys/param.h>

/* The most that one command counts towards KM_UNCOMMITTED_BYTES. An identity can have one such
 * command in progress, and two identities that do still leave room for small ones. */
#define CHARGE_MAX (KM_UNCOMMITTED_BYTES / 8 * 3)
#define HASH_LEN 32
#define UNCHARGED_MAX 4096    /* bytes; see km_change_propose */
#define RETRY_ROTATIONS_MAX 2 /* of the master key, between a change and its retry */

/* The hash is keyed because a request may contain a PIN. If the reply has a new ticket, the
 * hash covers the old one: a replay with a later ticket is a different request. */
static enum km_flow hash_request(struct km_call *call, uint32_t generation, uint8_t ret[HASH_LEN])
{
    struct km_backend *backend = call->service->backend;
    const ProtobufCMessage *op = (const void *)call->in->token_init; /* any member of the union */
    uint32_t op_case = (uint32_t)call->in->op_case;
    size_t header_len = 1 + sizeof(op_case) + KM_ID_LEN;
    size_t ticket_len = (call->row->flags & KM_ROW_RENEWS_TICKET) ? call->in->ticket.len : 0;
    size_t len = header_len + protobuf_c_message_get_packed_size(op) + ticket_len;

    uint8_t *data = km_call_alloc(call, len, 1);

    KM_CHECK_MEMORY(call, data);

    /* The input: a byte for this use of the MAC key, op_case, token, operation and ticket. */
    data[0] = 'C';
    for (size_t i = 0; i < sizeof(op_case); i++)
        data[1 + i] = (uint8_t)(op_case >> (8 * i));
    if (call->resolved.has_token)
        memcpy(data + 1 + sizeof(op_case), call->resolved.token.id, KM_ID_LEN);

    protobuf_c_message_pack(op, data + header_len);
    if (ticket_len > 0)
        memcpy(data + len - ticket_len, call->in->ticket.data, ticket_len);

    return km_call_backend(call, km_backend_mac(backend, "pin", generation, data, len, ret), NULL);
}

/* Two of the store's refusals are translated. CKR_FUNCTION_REJECTED is a conflict with another
 * change, so the client should retry. CKR_DEVICE_ERROR is an invalid client session, so it must
 * register again. */
static enum km_flow reply_with_result(struct km_call *call, const Kml__Result *result)
{
    if (result->rv == CKR_FUNCTION_REJECTED)
        return km_call_conflict(call, result->reason);
    if (result->rv == CKR_DEVICE_ERROR)
        return km_call_result(call, CKR_FUNCTION_REJECTED, result);
    if (result->rv != CKR_OK) {
        enum km_flow flow = km_call_result(call, result->rv, result);

        if (result->is_name_taken)
            call->out.failure = KM_FAILURE(CONFLICT);
        return flow;
    }

    call->outcome.is_committed = true;
    return call->row->functions->reply ? call->row->functions->reply(call, result)
                                       : km_call_done(call);
}

enum km_flow km_change_await_revocations(struct km_call *call)
{
    enum km_err err = km_replica_await_revocations(call->service->replica, km_call_left_ms(call));
    if (err)
        return km_call_err(call, err == KM_ERR_TIMEOUT ? KM_ERR_UNDECIDED : err,
                           "waiting for the change to take effect on all servers");

    return KM_FLOW_CONTINUE;
}

static enum km_err find_result(struct km_call *call, const uint8_t hash[HASH_LEN],
                               Kml__Result **ret)
{
    const Kmw__Change *change = call->in->change;

    return km_store_result(call->service->store, change->session, change->number,
                           call->identity->uri, hash, ret);
}

enum km_flow km_change_replay(struct km_call *call)
{
    Kml__Result *result = NULL;

    if (!call->in->change)
        return KM_FLOW_CONTINUE;

    /* Session numbers repeat when one backup is restored twice. */
    uint64_t history = call->in->change->history;
    if (history != 0 && history != km_replica_history_tag(call->service->replica))
        return km_call_rv(call, CKR_FUNCTION_REJECTED,
                          "this change's session belongs to another history");

    KM_STEP(hash_request(call, call->sync.mac_generation, call->outcome.hash));

    enum km_err err = find_result(call, call->outcome.hash, &result);
    if (err == KM_ERR_DENIED) { /* the session may be newer than this store */
        KM_STEP(km_call_sync(call));
        err = find_result(call, call->outcome.hash, &result);
    }

    /* The first attempt may have been hashed under another master key. */
    uint32_t newest = km_store_mac_generation(call->service->store);
    for (uint32_t age = 0; err == KM_ERR_DENIED && age <= newest && age <= RETRY_ROTATIONS_MAX;
         age++) {
        uint8_t hash[HASH_LEN];

        KM_STEP(hash_request(call, newest - age, hash));
        err = find_result(call, hash, &result);
    }

    if (err == KM_ERR_NOT_FOUND)
        return KM_FLOW_CONTINUE;
    if (err == KM_ERR_DENIED)
        return km_call_rv(call, CKR_FUNCTION_REJECTED,
                          "this change's session is unknown or expired, or its number was used for "
                          "a different change");
    if (err || !km_call_own_message(call, &result->base))
        return km_call_err(call, err ? err : KM_ERR_NOMEM, "looking up the change");

    call->outcome.is_replay = true;
    km_call_audit_number(call, "replay", 1);

    /* The server that proposed the change may have crashed before the other leases expired. */
    if (result->rv == CKR_OK && (call->row->flags & KM_ROW_REVOKES))
        KM_STEP(km_change_await_revocations(call));
    return reply_with_result(call, result);
}

/* The store applies a numbered command only once, so the next leader can be given it again. */
static enum km_err replicate(struct km_call *call, Kml__Command *command, Kml__Result **ret)
{
    bool is_undecided = false;

    for (;;) {
        enum km_err err = km_service_propose(call->service, command, km_call_left_ms(call), ret);
        bool is_temporary =
            err == KM_ERR_UNDECIDED || err == KM_ERR_NOT_LEADER || err == KM_ERR_BUSY;

        is_undecided |= err == KM_ERR_UNDECIDED;
        if (!is_temporary || !command->origin || !km_call_should_retry(call))
            return err && is_undecided ? KM_ERR_UNDECIDED : err;
    }
}

static enum km_flow submit(struct km_call *call, Kml__Command *command, const Kml__Result **ret)
{
    Kml__Result *result = NULL;
    Kml__Credential actor = km_credential_of(call->identity);
    Kml__Credential gateway = km_credential_of(call->peer);
    Kml__Quota quota = km_call_quota(call);
    Kml__Command attributed = *command;

    attributed.actor = &actor;
    attributed.quota = &quota;
    if (km_call_gateway(call))
        attributed.gateway = &gateway;

    enum km_err err = replicate(call, &attributed, &result);

    if (!err && !km_call_own_message(call, &result->base))
        err = KM_ERR_UNDECIDED;
    if (err == KM_ERR_TOO_LARGE)
        return km_call_err(call, err,
                           "writing the change (at most 1 MiB; use fewer or smaller attributes)");
    if (err)
        return km_call_err(call, err, "writing the change");

    *ret = result;
    return KM_FLOW_CONTINUE;
}

/* Waits until the identity's share has room for `command`. Sets `*ret_charge` only on success. */
static enum km_flow reserve_bytes(struct km_call *call, const Kml__Command *command,
                                  size_t *ret_charge)
{
    size_t charge = MIN(kml__command__get_packed_size(command), CHARGE_MAX);

    if (!km_fair_share_acquire_wait(call->service->uncommitted, call->identity, charge,
                                    km_call_left_ms(call)))
        return km_call_busy(call, "over this identity's share of 256 KiB of uncommitted changes; "
                                  "write fewer large objects at a time");

    *ret_charge = charge;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_change_propose(struct km_call *call, ProtobufCMessage *body,
                               const Kml__Result **ret)
{
    Kml__Command command = km_command_of(body);
    size_t charge = 0;

    KM_STEP(km_effects_check_command(call, &command));

    /* Small commands do not wait, so that a full share cannot keep a wrong PIN from counting. */
    if (kml__command__get_packed_size(&command) > UNCHARGED_MAX)
        KM_STEP(reserve_bytes(call, &command, &charge));

    enum km_flow flow = km_call_audit_proposal(call, &command);
    if (flow == KM_FLOW_CONTINUE)
        flow = submit(call, &command, ret);

    km_fair_share_release(call->service->uncommitted, call->identity, charge);
    return flow;
}

enum km_flow km_change_require(struct km_call *call, ProtobufCMessage *body)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_change_propose(call, body, &result));
    if (result->rv != CKR_OK)
        return km_call_result(call, result->rv, result);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_change_attempt(struct km_call *call, ProtobufCMessage *body)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_change_propose(call, body, &result));
    if (result->rv == CKR_FUNCTION_REJECTED)
        return km_call_busy(call, result->reason);
    if (result->rv != CKR_OK)
        return km_call_result(call, result->rv, result);

    call->outcome.is_committed = true;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_change_run(struct km_call *call, ProtobufCMessage *body)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_change_propose(call, body, &result));
    if (result->rv != CKR_OK)
        return km_call_result(call, CKR_ARGUMENTS_BAD, result);

    call->outcome.is_committed = true;
    return km_call_done(call);
}

enum km_flow km_change_check_number(struct km_call *call)
{
    const Kmw__Change *change = call->in->change;

    /* A background job does not retry. Its commands say which state they expect. */
    if (km_identity_is_system(call->identity) || km_call_is_dry_run(call))
        return KM_FLOW_CONTINUE;

    if (!change || change->session == 0 || change->number == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a change requires a client session and a number");
    return KM_FLOW_CONTINUE;
}

/* The steps before a numbered change is submitted. If one fails, nothing has reached the log.
 * The caller releases `*charge` in either case. */
static enum km_flow prepare_commit(struct km_call *call, const Kml__Command *command,
                                   size_t *charge)
{
    KM_STEP(km_change_check_number(call));

    km_call_end_preparation(call);
    if (command->body_case == KML__COMMAND__BODY_OBJECT_CREATE)
        KM_STEP(km_hsm_check_new(call, command->object_create));

    km_call_await_lease(call);
    KM_STEP(reserve_bytes(call, command, charge));
    if (km_call_is_abandoned(call))
        return km_call_busy(call, "the client stopped waiting, so the change was discarded");

    KM_STEP(km_effects_check_command(call, command));
    KM_STEP(km_call_audit_proposal(call, command));
    enum km_flow flow = km_recheck(call);

    /* An earlier attempt at this same change may have ended the login or deleted the token. A retry
     * gets its result. */
    if (flow == KM_FLOW_REPLY && call->out.rv == CKR_USER_NOT_LOGGED_IN)
        return km_call_busy(call, "the login ended during the request");
    if (flow == KM_FLOW_REPLY && call->out.rv == CKR_TOKEN_NOT_PRESENT)
        return km_call_busy(call, "the token was deleted during the request");

    /* The store would refuse the command, but its MACs under the old key would be in the log. */
    if (flow == KM_FLOW_CONTINUE &&
        call->sync.mac_generation != km_store_mac_generation(call->service->store))
        return km_call_conflict(call, "the master key changed during the request");

    return flow;
}

enum km_flow km_change_commit(struct km_call *call, ProtobufCMessage *body)
{
    Kml__Command command = km_command_of(body);
    bool creates_objects = command.body_case == KML__COMMAND__BODY_OBJECT_CREATE;
    Kml__Origin origin = KML__ORIGIN__INIT;
    const Kml__Result *result = NULL;
    size_t charge = 0;

    if (prepare_commit(call, &command, &charge) != KM_FLOW_CONTINUE) {
        km_fair_share_release(call->service->uncommitted, call->identity, charge);
        if (creates_objects)
            km_hsm_discard_uncommitted(call->service, command.object_create, NULL, 0);
        return KM_FLOW_REPLY;
    }

    if (call->in->change) {
        origin.session = call->in->change->session;
        origin.number = call->in->change->number;
        origin.acked = call->in->change->acked;
        origin.hash = km_bytes(call->outcome.hash, sizeof(call->outcome.hash));
        origin.mac_generation = call->sync.mac_generation;
        origin.identity = (char *)call->identity->uri;
        command.origin = &origin;
    }

    enum km_flow flow = submit(call, &command, &result);
    km_fair_share_release(call->service->uncommitted, call->identity, charge);
    if (flow != KM_FLOW_CONTINUE) {
        /* An undecided command may still store the keys. Any other has not reached the log. */
        if (creates_objects && call->out.verdict != KMW__REPLY__VERDICT__UNDECIDED)
            km_hsm_discard_uncommitted(call->service, command.object_create, NULL, 0);
        return flow;
    }

    /* The store may have refused the objects, or taken those of an earlier attempt. */
    if (creates_objects)
        km_hsm_discard_uncommitted(call->service, command.object_create, result->ids,
                                   result->n_ids);
    return reply_with_result(call, result);
}
