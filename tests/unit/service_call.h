/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes arbitrary bytes through the request pipeline, without a network.
 */
#pragma once

#include "common/wire/message.h"
#include "server/service/call/call.h"
#include "server/service/pipeline.h"

#include <stdlib.h>

/* Processes one request on the calling thread. The caller frees the encoded reply `*ret`, which
 * is NULL when out of memory. */
static inline void service_call(struct km_service *service, const struct km_identity *identity,
                                const uint8_t *data, size_t len, uint8_t **ret, size_t *ret_len)
{
    struct km_call *call = km_call_new(service, identity);
    ProtobufCBinaryData reply;

    *ret = NULL;
    *ret_len = 0;
    if (!call)
        return;

    if (km_pipeline_decode(call, data, len) == KM_FLOW_CONTINUE) {
        call->context = KM_CONTEXT_BLOCKING;
        if (km_pipeline_run(call) != KM_FLOW_REPLY)
            abort();
    }

    km_pipeline_finish(call);
    if (km_message_pack(&call->out.base, &reply) == KM_OK) {
        *ret = reply.data;
        *ret_len = reply.len;
    }

    km_call_free(call);
}
