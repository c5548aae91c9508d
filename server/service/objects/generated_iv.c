/* SPDX-License-Identifier: Apache-2.0
 *
 * Generates a requested IV, and puts it in front of the result. The policy relies on the caller not
 * choosing it, so this is not left to the back ends. It has at least 96 random bits (SP 800-38D
 * 8.2.2). Runs on the call's thread.
 */
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/generated_iv.h"
#include "server/service/objects/reply.h"
#include "server/service/state/state_private.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

enum km_flow km_iv_generate(struct km_call *call, Kmw__Mechanism *ret)
{
    struct km_backend *backend = call->service->backend;

    *ret = *call->parsed.param;
    if (!call->parsed.param->generate_iv)
        return KM_FLOW_CONTINUE;

    ret->iv.data = km_call_alloc(call, MAX(ret->iv.len, KM_HSM_IV_LEN), 1);
    KM_CHECK_MEMORY(call, ret->iv.data);

    if (backend->ops->random(backend, ret->iv.data, ret->iv.len) != KM_BE_OK)
        return km_call_err(call, KM_ERR_CRYPTO, "generating an IV");
    return KM_FLOW_CONTINUE;
}

enum km_flow km_iv_reply(struct km_call *call, const Kmw__Mechanism *param, uint8_t *data,
                         size_t len)
{
    if (!call->parsed.param->generate_iv)
        return km_reply_bytes(call, data, len);

    uint8_t *both = realloc(data, param->iv.len + len);
    if (!both) {
        free(data);
        return km_call_no_memory(call);
    }

    memmove(both + param->iv.len, both, len);
    memcpy(both, param->iv.data, param->iv.len);
    return km_reply_bytes(call, both, param->iv.len + len);
}
