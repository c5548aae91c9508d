/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends requests to the key process, and takes the results from its replies. Any thread.
 */
#include "server/backend/builtin/key_backend.h"

#include "server/backend/builtin/key_process.h"
#include "server/backend/process/messages.h"
#include "server/backend/process/monitor.h"

#include <assert.h>
#include <string.h>

#define UNAVAILABLE "the key process is unavailable" KM_REMEDY "see the server's log"

/* Returns the reply, or NULL. */
static Kmh__Reply *exchange(struct km_backend *backend, const Kmh__Request *request)
{
    Kmh__Request *list[] = {(Kmh__Request *)request};
    Kmh__Reply *reply;

    return km_key_process_call(backend, list, 1, &reply) ? reply : NULL;
}

/* Returns the result of `reply` (NULL: there was none), moves its output to the caller, and frees
 * it. */
static enum km_backend_result finish(const Kmh__Request *request, Kmh__Reply *reply,
                                     Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                     struct km_error *error)
{
    if (!reply) {
        km_fail_rv(error, CKR_DEVICE_ERROR, UNAVAILABLE);
        return KM_BE_UNAVAILABLE;
    }

    enum km_backend_result result = (enum km_backend_result)reply->result;
    if (reply->reason[0] != '\0')
        km_error_assign(error, reply->reason, reply->remedy);
    error->rv = reply->rv;

    if (result == KM_BE_OK && !km_child_reply_take_objects(reply, request, ret_objects))
        result = KM_BE_NO_MEMORY;
    if (result == KM_BE_OK && ret_data)
        *ret_data = km_child_reply_take_data(reply);

    km_child_reply_free(reply);
    return result;
}

/* --- struct km_backend_ops --- */

static enum km_backend_result call(struct km_backend *backend, const Kmh__Request *request,
                                   Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                   struct km_error *error)
{
    return finish(request, exchange(backend, request), ret_objects, ret_data, error);
}

static void call_batch(struct km_backend *backend, struct km_batched_request *batch, size_t n)
{
    Kmh__Request *list[KM_BACKEND_BATCH_MAX] = {NULL};
    Kmh__Reply *replies[KM_BACKEND_BATCH_MAX] = {NULL};

    assert(n > 0 && n <= KM_BACKEND_BATCH_MAX);
    for (size_t i = 0; i < n; i++)
        list[i] = &batch[i].request;

    /* The key process takes a missing record to be that of the request before. */
    for (size_t i = n - 1; i > 0; i--)
        if (list[i]->object == list[i - 1]->object)
            list[i]->object = NULL;

    km_key_process_call(backend, list, n, replies);
    for (size_t i = 0; i < n; i++)
        batch[i].result = finish(list[i], replies[i], NULL, &batch[i].data, &batch[i].error);
}

static const struct km_backend_ops ops = {
    .call = call,
    .call_batch = call_batch,
    .mechanism_info = km_software_mechanism_info,
    .close = km_key_process_close,
};

/* --- struct km_master_key_ops --- */

static bool read_files(struct km_backend *backend, bool must_sync,
                       struct km_key_file ret[KM_KEY_FILES])
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__READ_KEY_FILES, NULL, NULL, NULL);

    request.must_sync = must_sync;

    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = exchange(backend, &request);
    if (reply && reply->result == KM_BE_OK && reply->data.len == KM_KEY_FILES * sizeof(*ret)) {
        memcpy(ret, reply->data.data, reply->data.len);
        km_key_process_note_files(backend, ret);
        return true;
    }

    memset(ret, 0, KM_KEY_FILES * sizeof(*ret));
    km_error_set(&ret[0].error, UNAVAILABLE);
    return false;
}

static enum km_err rotate(struct km_backend *backend, ProtobufCBinaryData state,
                          ProtobufCBinaryData check, ProtobufCBinaryData *ret)
{
    Kmh__Request request =
        km_backend_request(KMH__REQUEST__OP__ROTATE_MASTER_KEY, NULL, NULL, NULL);

    request.data = state;
    request.check = check;

    Kmh__Reply *reply = exchange(backend, &request);
    enum km_err err = reply ? (enum km_err)reply->err : KM_OK;
    if (finish(&request, reply, NULL, ret, &(struct km_error){0}) != KM_BE_OK)
        return KM_ERR_CLOSED;
    return err;
}

static const struct km_master_key_ops master_key_ops = {read_files, km_key_process_load, rotate,
                                                        km_monitor_change_key};

enum km_err km_key_backend_open(struct km_backend **ret, struct km_error *error)
{
    const struct km_backend operations = {.ops = &ops, .master_key_ops = &master_key_ops};

    return km_key_process_open(&operations, ret, error);
}
