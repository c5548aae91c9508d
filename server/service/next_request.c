/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs Login.next_request as a call of its own, through all stages of the pipeline. It gets only
 * the token and the ticket from the login. Runs on the login's thread.
 */
#include "server/service/next_request.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/service/call/memory.h"
#include "server/service/service.h"

/* These are quick, and harmless if the client repeats its login. */
static bool may_follow_login(const Kmw__Request *request)
{
    return request->op_case == KMW__REQUEST__OP_KEY_LIST ||
           request->op_case == KMW__REQUEST__OP_KEY_SHOW ||
           request->op_case == KMW__REQUEST__OP_OBJECT_FIND ||
           request->op_case == KMW__REQUEST__OP_CLIENT_REGISTER;
}

static bool has_logged_in(const struct km_call *call)
{
    return call->row && call->row->op == KMW__REQUEST__OP_LOGIN &&
           call->context == KM_CONTEXT_BLOCKING &&
           call->out.verdict == KMW__REPLY__VERDICT__ANSWER && call->out.rv == CKR_OK &&
           call->out.result_case == KMW__REPLY__RESULT_LOGIN && call->out.login->ticket.len > 0;
}

void km_next_request_run(struct km_call *call)
{
    if (!has_logged_in(call) || call->in->login->next_request.len == 0)
        return;

    const ProtobufCBinaryData packed = call->in->login->next_request;
    Kmw__Request *next = km_message_decode(&kmw__request__descriptor, &call->arena.allocator,
                                           packed.data, packed.len);
    if (!next || next->version != call->in->version || !may_follow_login(next))
        return;

    /* The login's reply must not be late because of it. */
    next->timeout_ms = km_call_left_ms(call) / 2;
    if (next->op_case != KMW__REQUEST__OP_CLIENT_REGISTER) {
        next->token = call->in->token;
        next->ticket = call->out.login->ticket;
    }

    KM_CLEANUP(km_message_freep)
    Kmw__Reply *reply = km_service_call_as(call->service, call->peer, next);
    uint8_t *bytes = reply ? km_call_alloc(call, kmw__reply__get_packed_size(reply), 1) : NULL;
    if (!bytes)
        return;

    call->out.login->next_reply = km_bytes(bytes, kmw__reply__pack(reply, bytes));
    if (reply->index > call->out.index)
        call->out.index = reply->index;
}
