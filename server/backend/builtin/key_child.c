/* SPDX-License-Identifier: Apache-2.0
 *
 * The requests of the key process. It serves each channel that the network process opens on a
 * thread of its own, and keeps no state that a new process could not rebuild.
 */
#include "server/backend/builtin/key_child.h"

#include "common/util/try.h"
#include "server/backend/process/guard.h"
#include "server/backend/process/messages.h"
#include "common/object/metadata.h"

#include <poll.h>
#include <stdlib.h>

/* --- executing a request --- */

static enum km_backend_result set_data(struct km_key_reply *reply, const void *data, size_t len)
{
    return km_metadata_bytes(&reply->message.data, data, len) ? KM_BE_NO_MEMORY : KM_BE_OK;
}

static enum km_backend_result read_key_files(struct km_backend *builtin, const Kmh__Request *in,
                                             struct km_key_reply *out)
{
    struct km_key_file files[KM_KEY_FILES];

    builtin->master_key_ops->read_files(builtin, in->must_sync, files);
    return set_data(out, files, sizeof(files));
}

static enum km_backend_result load_master_key(struct km_backend *builtin, const Kmh__Request *in,
                                              struct km_key_reply *out)
{
    uint8_t check[KM_MASTER_CHECK_LEN];

    out->message.err = builtin->master_key_ops->load(builtin, in->data, check);
    return set_data(out, check, sizeof(check));
}

static enum km_backend_result dispatch(struct km_backend *builtin, Kmh__Request *in,
                                       struct km_key_reply *out)
{
    ProtobufCBinaryData *data = &out->message.data;

    switch (in->op) {
    case KMH__REQUEST__OP__READ_KEY_FILES:
        return read_key_files(builtin, in, out);
    case KMH__REQUEST__OP__LOAD_MASTER_KEY:
        return load_master_key(builtin, in, out);
    case KMH__REQUEST__OP__ROTATE_MASTER_KEY:
        out->message.err = builtin->master_key_ops->rotate(builtin, in->data, in->check, data);
        return KM_BE_OK;
    default:
        return km_backend_call(builtin, in, out->objects, data, &out->error);
    }
}

void km_key_child_execute(struct km_backend *builtin, Kmh__Request *request,
                          struct km_key_reply *ret)
{
    Kmh__Reply *message = &ret->message;

    kmh__reply__init(message);
    ret->error = (struct km_error){0};
    for (size_t i = 0; i < KM_REQUEST_DRAFTS_MAX; i++) {
        kml__object__init(&ret->objects[i]);
        ret->object_list[i] = &ret->objects[i];
    }

    message->result = km_guard_check(request, &ret->error);
    if (message->result == KM_BE_OK)
        message->result = dispatch(builtin, request, ret);

    message->rv = ret->error.rv;
    message->reason = ret->error.cause;
    message->remedy = ret->error.remedy;
    message->objects = ret->object_list;
    while (message->n_objects < KM_REQUEST_DRAFTS_MAX &&
           ret->objects[message->n_objects].metadata.data)
        message->n_objects++;
}

void km_key_reply_fini(struct km_key_reply *reply)
{
    km_wipe(reply->message.data.data, reply->message.data.len);
    free(reply->message.data.data);

    for (size_t i = 0; i < reply->message.n_objects; i++)
        km_object_clear(&reply->objects[i]);
}

/* --- serving a channel --- */

/* The network process cancels a request by closing its channel. */
static bool is_closed(const void *arg)
{
    const struct km_ipc_channel *channel = arg;
    struct pollfd hangup = {.fd = channel->fd};

    return poll(&hangup, 1, 0) > 0;
}

static enum km_err serve_batch(struct km_backend *builtin, struct km_ipc_channel *channel,
                               const Kmh__Batch *batch)
{
    struct km_key_reply replies[KM_BACKEND_BATCH_MAX];
    Kmh__Reply *list[KM_BACKEND_BATCH_MAX];
    Kmh__Batch out = KMH__BATCH__INIT;
    Kml__Object *object = NULL;

    if (batch->n_requests > KM_BACKEND_BATCH_MAX)
        return KM_ERR_TOO_LARGE;

    out.replies = list;
    out.n_replies = batch->n_requests;
    for (size_t i = 0; i < out.n_replies; i++) {
        Kmh__Request request = *batch->requests[i];

        /* Uses of the same key bring its record only once. */
        object = request.object ? request.object : object;
        request.object = object;
        km_key_child_execute(builtin, &request, &replies[i]);
        km_child_request_wipe(&request);
        list[i] = &replies[i].message;
    }

    enum km_err err = km_ipc_send(channel, &out.base);
    for (size_t i = 0; i < out.n_replies; i++)
        km_key_reply_fini(&replies[i]);
    return err;
}

void km_key_child_serve(void *builtin, struct km_ipc_channel *channel)
{
    km_backend_set_cancel_check(is_closed, channel);

    for (;;) {
        KM_CLEANUP(km_message_freep)
        Kmh__Batch *batch = km_ipc_next(channel, &kmh__batch__descriptor);
        if (!batch || serve_batch(builtin, channel, batch) != KM_OK)
            return;
    }
}
