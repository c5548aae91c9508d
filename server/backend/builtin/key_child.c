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

#define MAC_LEN 32

/* --- executing a request --- */

static enum km_backend_result set_data(struct km_key_reply *reply, const void *data, size_t len)
{
    return km_metadata_bytes(&reply->message.data, data, len) ? KM_BE_NO_MEMORY : KM_BE_OK;
}

static enum km_backend_result reveal(struct km_backend *builtin, const Kmh__Request *in,
                                     struct km_key_reply *out)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    KM_TRY(builtin->ops->reveal(builtin, in->object, &value, &out->error));
    return set_data(out, value.data, value.len);
}

static enum km_backend_result derive(struct km_backend *builtin, const Kmh__Request *in,
                                     struct km_key_reply *out)
{
    Kml__Metadata *metadata[KM_KEY_REPLY_OBJECTS_MAX] = {in->metadata};
    const struct km_derivation derivation = {
        .base = in->object,
        .other = in->other,
        .mech = km_mech(in->mechanism),
        .param = in->param,
        .data_len = in->data_len,
    };

    if (in->n_more_metadata >= KM_KEY_REPLY_OBJECTS_MAX)
        return KM_BE_ARG;

    for (size_t i = 0; i < in->n_more_metadata; i++)
        metadata[1 + i] = in->more_metadata[i];
    return builtin->ops->derive(builtin, &derivation, metadata, 1 + in->n_more_metadata,
                                out->objects, &out->error);
}

static enum km_backend_result mac(struct km_backend *builtin, const Kmh__Request *in,
                                  struct km_key_reply *out)
{
    uint8_t value[MAC_LEN];

    KM_TRY(builtin->ops->mac(builtin, in->purpose, in->number, in->data.data, in->data.len, value));
    return set_data(out, value, sizeof(value));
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
    const struct km_backend_ops *ops = builtin->ops;
    const struct km_mech *mech = km_mech(in->mechanism);
    ProtobufCBinaryData *data = &out->message.data;
    Kml__Object *made = out->objects;
    struct km_error *error = &out->error;

    switch (in->op) {
    case KMH__REQUEST__OP__USE:
        return ops->use(builtin, in->object, mech, in->use, &data->data, &data->len, error);
    case KMH__REQUEST__OP__GENERATE:
        return ops->generate(builtin, mech, in->public_metadata, in->metadata, made + 1, made,
                             error);
    case KMH__REQUEST__OP__IMPORT:
        return ops->import(builtin, in->metadata, in->secrets, in->n_secrets, made, error);
    case KMH__REQUEST__OP__RESEAL:
        return ops->reseal(builtin, in->object, in->metadata, made, error);
    case KMH__REQUEST__OP__REVEAL:
        return reveal(builtin, in, out);
    case KMH__REQUEST__OP__DERIVE:
        return derive(builtin, in, out);
    case KMH__REQUEST__OP__WRAP:
        if (!in->other) /* only an HSM wraps a key that has no record */
            return KM_BE_ARG;
        return ops->wrap(builtin, in->object, in->other, mech, in->param, &data->data, &data->len,
                         error);
    case KMH__REQUEST__OP__UNWRAP:
        return ops->unwrap(builtin, in->object, mech, in->param, &in->data, in->metadata, made,
                           error);
    case KMH__REQUEST__OP__ENCAPSULATE:
        return ops->encapsulate(builtin, in->object, mech, in->param, in->metadata, made,
                                &data->data, &data->len, error);
    case KMH__REQUEST__OP__DECAPSULATE:
        return ops->decapsulate(builtin, in->object, mech, in->param, &in->data, in->metadata, made,
                                error);
    case KMH__REQUEST__OP__FORGET:
        ops->evict(builtin, in->object);
        return KM_BE_OK;
    case KMH__REQUEST__OP__MAC:
        return mac(builtin, in, out);
    case KMH__REQUEST__OP__STATUS:
        return ops->probe(builtin);
    case KMH__REQUEST__OP__READ_KEY_FILES:
        return read_key_files(builtin, in, out);
    case KMH__REQUEST__OP__LOAD_MASTER_KEY:
        return load_master_key(builtin, in, out);
    case KMH__REQUEST__OP__ROTATE_MASTER_KEY:
        out->message.err = builtin->master_key_ops->rotate(builtin, in->data, in->check, data);
        return KM_BE_OK;
    default:
        return KM_BE_UNSUPPORTED;
    }
}

void km_key_child_execute(struct km_backend *builtin, Kmh__Request *request,
                          struct km_key_reply *ret)
{
    Kmh__Reply *message = &ret->message;

    kmh__reply__init(message);
    ret->error = (struct km_error){0};
    for (size_t i = 0; i < KM_KEY_REPLY_OBJECTS_MAX; i++) {
        kml__object__init(&ret->objects[i]);
        ret->object_list[i] = &ret->objects[i];
    }

    message->result = km_guard_check(request, &ret->error);
    if (message->result == KM_BE_OK)
        message->result = dispatch(builtin, request, ret);

    message->rv = ret->error.rv;
    message->reason = ret->error.reason;
    message->cause_len = ret->error.cause_len;
    message->objects = ret->object_list;
    while (message->n_objects < KM_KEY_REPLY_OBJECTS_MAX &&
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

    if (batch->n_requests > KM_BACKEND_BATCH_MAX)
        return KM_ERR_TOO_LARGE;

    out.replies = list;
    out.n_replies = batch->n_requests;
    for (size_t i = 0; i < out.n_replies; i++) {
        km_key_child_execute(builtin, batch->requests[i], &replies[i]);
        km_child_request_wipe(batch->requests[i]);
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
