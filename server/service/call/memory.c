/* SPDX-License-Identifier: Apache-2.0
 *
 * Memory and references that a call owns. Small allocations come from its arena; everything else
 * is on a list of cleanups, which run in reverse order. Runs on the call's thread.
 */
#include "server/service/call/memory.h"

#include "common/object/metadata.h"
#include "server/service/call/call.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"
#include "server/util/fair_share.h"

#include <malloc.h>
#include <stdlib.h>

#define LARGE_READ_BYTES (4u * 1024 * 1024)

enum cleanup_kind {
    FREE_BYTES,
    FREE_MESSAGE,
    UNREF_METADATA,
    UNREF_OBJECT,
    UNREF_POLICY,
    FREE_CALL,
    END_LARGE_READ,
};

struct km_cleanup {
    struct km_cleanup *next;
    enum cleanup_kind kind;
    void *data;
    size_t len;
};

void *km_call_alloc(struct km_call *call, size_t n, size_t size)
{
    return km_arena_array(&call->arena, n, size);
}

void *km_call_copy(struct km_call *call, const void *data, size_t len)
{
    void *copy = km_call_alloc(call, len + 1, 1);

    if (copy && len > 0)
        memcpy(copy, data, len);
    return copy;
}

void *km_call_alloc_messages(struct km_call *call, const ProtobufCMessageDescriptor *type, size_t n)
{
    void **list = km_call_alloc(call, n, sizeof(*list));
    uint8_t *messages = km_call_alloc(call, n, type->sizeof_message);

    if (!list || !messages)
        return NULL;

    for (size_t i = 0; i < n; i++) {
        list[i] = messages + i * type->sizeof_message;
        protobuf_c_message_init(type, list[i]);
    }

    return list;
}

static void clean(const struct km_call *call, enum cleanup_kind kind, void *data, size_t len)
{
    if (kind == FREE_MESSAGE) {
        protobuf_c_message_free_unpacked(data, NULL);
    } else if (kind == UNREF_METADATA) {
        km_shared_metadata_unref(data);
    } else if (kind == UNREF_OBJECT) {
        const struct km_object *object = data;

        /* This call may have loaded the key after the wipe job evicted it. */
        if (object->seal_len > 0 && km_object_is_removed(object))
            km_service_evict_key(call->service, object);
        km_object_unref(object);
    } else if (kind == UNREF_POLICY) {
        km_policies_unref(data);
    } else if (kind == FREE_CALL) {
        km_call_free(data);
    } else if (kind == END_LARGE_READ) {
        malloc_trim(0); /* or the heap of each thread in turn would keep this call's memory */
        km_fair_share_release(call->service->large_reads, data, 1);
    } else if (data) {
        km_wipe(data, len);
        free(data);
    }
}

static bool add_cleanup(struct km_call *call, enum cleanup_kind kind, void *data, size_t len)
{
    struct km_cleanup *cleanup = km_call_alloc(call, 1, sizeof(*cleanup));
    if (!cleanup) {
        clean(call, kind, data, len);
        return false;
    }

    *cleanup = (struct km_cleanup){call->cleanups, kind, data, len};
    call->cleanups = cleanup;
    return true;
}

bool km_call_own(struct km_call *call, void *data, size_t len)
{
    return add_cleanup(call, FREE_BYTES, data, len);
}

bool km_call_own_message(struct km_call *call, ProtobufCMessage *message)
{
    return add_cleanup(call, FREE_MESSAGE, message, 0);
}

bool km_call_own_policy(struct km_call *call, const struct km_policies *policies)
{
    return add_cleanup(call, UNREF_POLICY, (void *)policies, 0);
}

bool km_call_own_call(struct km_call *call, struct km_call *other)
{
    return add_cleanup(call, FREE_CALL, other, 0);
}

bool km_call_own_shared_metadata(struct km_call *call, struct km_shared_metadata *shared)
{
    return add_cleanup(call, UNREF_METADATA, shared, 0);
}

bool km_call_own_object(struct km_call *call, const struct km_object *object)
{
    return add_cleanup(call, UNREF_OBJECT, (void *)object, 0);
}

bool km_call_is_large(const struct km_call *call)
{
    return call->resolved.decoded_bytes > LARGE_READ_BYTES;
}

enum km_flow km_call_charge_decoding(struct km_call *call, size_t len)
{
    bool was_large = km_call_is_large(call);

    call->resolved.decoded_bytes += len;
    if (was_large || !km_call_is_large(call))
        return KM_FLOW_CONTINUE;

    /* Copy the identity, because the cleanup runs after the reply. */
    struct km_identity *identity = km_call_copy(call, call->identity, sizeof(*identity));
    KM_CHECK_MEMORY(call, identity);

    unsigned wait_ms = call->context == KM_CONTEXT_BLOCKING ? km_call_left_ms(call) : 0;
    if (!km_fair_share_acquire_wait(call->service->large_reads, identity, 1, wait_ms))
        return km_call_busy(call, "other requests for very large keys are in progress; try again");
    KM_CHECK_MEMORY(call, add_cleanup(call, END_LARGE_READ, identity, 0));

    return KM_FLOW_CONTINUE;
}

void km_call_clean(struct km_call *call)
{
    for (struct km_cleanup *cleanup = call->cleanups; cleanup; cleanup = cleanup->next)
        clean(call, cleanup->kind, cleanup->data, cleanup->len);
    call->cleanups = NULL;

    km_secret_attrs_free(call->prepared.secrets, call->prepared.n_secrets);
    call->prepared.secrets = NULL;
    call->prepared.n_secrets = 0;
}

enum km_flow km_call_series(struct km_call *call, const uint8_t id[KM_ID_LEN],
                            const Kml__Series **ret)
{
    Kml__Series *series = km_store_series(call->service->store, id);

    if (series && !km_call_own_message(call, &series->base))
        return km_call_no_memory(call);

    *ret = series;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_call_encode(struct km_call *call, const ProtobufCMessage *message,
                            ProtobufCBinaryData *ret)
{
    ret->len = protobuf_c_message_get_packed_size(message);
    ret->data = km_call_alloc(call, ret->len, 1);
    KM_CHECK_MEMORY(call, ret->data);

    protobuf_c_message_pack(message, ret->data);
    return KM_FLOW_CONTINUE;
}
