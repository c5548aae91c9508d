/* SPDX-License-Identifier: Apache-2.0
 *
 * Translates the back end's operations to requests for the key process; key_child.c translates them
 * back. Any thread.
 */
#include "server/backend/builtin/key_backend.h"

#include "common/wire/message.h"
#include "server/backend/builtin/key_process.h"
#include "server/backend/process/messages.h"
#include "server/backend/process/monitor.h"

#include <assert.h>
#include <string.h>

/* protobuf-c's messages have no const pointers, but sending one changes nothing. */
#define BORROW(pointer) ((void *)(pointer))

/* Moves the objects that `request` has created to the array `ret`, and completes its metadata,
 * except for a reseal, whose metadata is constant. The public key of a pair comes second. */
static bool take_objects(const Kmh__Request *request, Kmh__Reply *reply, Kml__Object *ret)
{
    Kml__Metadata *const *more = request->more_metadata;
    size_t n = 1 + request->n_more_metadata;

    if (request->public_metadata) {
        more = &request->public_metadata;
        n = 2;
    }

    if (reply->n_objects != n)
        return false;

    for (size_t i = 0; i < n && request->op != KMH__REQUEST__OP__RESEAL; i++)
        if (!km_child_reply_take_metadata(reply->objects[i],
                                          i == 0 ? request->metadata : more[i - 1]))
            return false;

    for (size_t i = 0; i < n; i++)
        km_child_reply_take_object(reply->objects[i], &ret[i]);
    return true;
}

/* Returns the result of `reply` (NULL: there was none), moves its data to `ret_data` unless that is
 * NULL, and frees it. */
static enum km_backend_result finish(Kmh__Reply *reply, uint8_t **ret_data, size_t *ret_len,
                                     struct km_error *error)
{
    if (!reply) {
        km_fail_rv(error, CKR_DEVICE_ERROR, "the key process is unavailable; see the server's log");
        return KM_BE_UNAVAILABLE;
    }

    enum km_backend_result result = (enum km_backend_result)reply->result;
    if (reply->reason[0] != '\0')
        km_error_copy(error, reply->reason, reply->cause_len);
    error->rv = reply->rv;

    if (result == KM_BE_OK && ret_data) {
        *ret_data = reply->data.data;
        *ret_len = reply->data.len;
        reply->data = (ProtobufCBinaryData){0, NULL};
    }

    km_child_reply_free(reply);
    return result;
}

/* Returns the reply, or NULL. If the request creates objects, they go to `ret_objects`. */
static Kmh__Reply *call(struct km_backend *backend, Kmh__Request *request, Kml__Object *ret_objects)
{
    Kmh__Reply *reply;

    if (!km_key_process_call(backend, &request, 1, &reply))
        return NULL;

    if (ret_objects && reply->result == KM_BE_OK && !take_objects(request, reply, ret_objects))
        reply->result = KM_BE_NO_MEMORY;
    return reply;
}

static enum km_backend_result create(struct km_backend *backend, Kmh__Request *request,
                                     Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    request->metadata = metadata;
    return finish(call(backend, request, ret), NULL, NULL, error);
}

/* Sends a request whose reply has exactly `len` bytes of data. */
static enum km_backend_result query(struct km_backend *backend, Kmh__Request *request, void *ret,
                                    size_t len)
{
    Kmh__Reply *reply = call(backend, request, NULL);

    if (reply && reply->result == KM_BE_OK && len > 0) {
        if (reply->data.len == len)
            memcpy(ret, reply->data.data, len);
        else
            reply->result = KM_BE_UNAVAILABLE;
    }

    return finish(reply, NULL, NULL, &(struct km_error){0});
}

/* --- struct km_backend_ops --- */

static enum km_backend_result generate(struct km_backend *backend, const struct km_mech *mech,
                                       Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                       Kml__Object *ret_public, Kml__Object *ret_secret,
                                       struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__GENERATE, NULL, mech, NULL);
    Kml__Object made[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};

    request.public_metadata = public_metadata;
    enum km_backend_result result = create(backend, &request, metadata, made, error);

    *ret_secret = made[0];
    if (public_metadata)
        *ret_public = made[1];
    return result;
}

static enum km_backend_result import_key(struct km_backend *backend, Kml__Metadata *metadata,
                                         Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__IMPORT, NULL, NULL, NULL);

    request.secrets = BORROW(secrets);
    request.n_secrets = n;
    return create(backend, &request, metadata, ret, error);
}

static enum km_backend_result reseal(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__RESEAL, old, NULL, NULL);

    return create(backend, &request, BORROW(metadata), ret, error);
}

static enum km_backend_result reveal(struct km_backend *backend, const Kml__Object *object,
                                     struct km_secret *ret, struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__REVEAL, object, NULL, NULL);
    Kmh__Reply *reply = call(backend, &request, NULL);

    if (reply && reply->result == KM_BE_OK &&
        km_secret_new_from(ret, reply->data.data, reply->data.len) != KM_OK)
        reply->result = KM_BE_NO_MEMORY;

    return finish(reply, NULL, NULL, error);
}

static Kmh__Request new_use(const Kml__Object *object, const struct km_mech *mech,
                            const Kmw__CryptoRequest *use)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__USE, object, mech, NULL);

    request.use = BORROW(use);
    return request;
}

static enum km_backend_result use_key(struct km_backend *backend, const Kml__Object *object,
                                      const struct km_mech *mech, const Kmw__CryptoRequest *use,
                                      uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    Kmh__Request request = new_use(object, mech, use);

    return finish(call(backend, &request, NULL), ret, ret_len, error);
}

static void use_batch(struct km_backend *backend, struct km_key_use *uses, size_t n)
{
    Kmh__Request requests[KM_BACKEND_BATCH_MAX];
    Kmh__Request *list[KM_BACKEND_BATCH_MAX] = {NULL};
    Kmh__Reply *replies[KM_BACKEND_BATCH_MAX] = {NULL};

    assert(n > 0 && n <= KM_BACKEND_BATCH_MAX);
    for (size_t i = 0; i < n; i++) {
        requests[i] = new_use(uses[i].object, uses[i].mech, &uses[i].request);
        list[i] = &requests[i];
    }

    km_key_process_call(backend, list, n, replies);
    for (size_t i = 0; i < n; i++)
        uses[i].result = finish(replies[i], &uses[i].data, &uses[i].len, &uses[i].error);
}

static enum km_backend_result derive(struct km_backend *backend, const struct km_derivation *d,
                                     Kml__Metadata *const *metadata, size_t n, Kml__Object *ret,
                                     struct km_error *error)
{
    Kmh__Request request =
        km_child_request_of(KMH__REQUEST__OP__DERIVE, d->base, d->mech, d->param);

    request.other = BORROW(d->other);
    request.data_len = d->data_len;
    request.more_metadata = BORROW(metadata + 1);
    request.n_more_metadata = n - 1;
    return create(backend, &request, metadata[0], ret, error);
}

static enum km_backend_result wrap(struct km_backend *backend, const Kml__Object *with,
                                   const Kml__Object *key, const struct km_mech *mech,
                                   const Kmw__Mechanism *param, uint8_t **ret, size_t *ret_len,
                                   struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__WRAP, with, mech, param);

    request.other = BORROW(key);
    return finish(call(backend, &request, NULL), ret, ret_len, error);
}

static enum km_backend_result unwrap(struct km_backend *backend, const Kml__Object *with,
                                     const struct km_mech *mech, const Kmw__Mechanism *param,
                                     const ProtobufCBinaryData *wrapped, Kml__Metadata *metadata,
                                     Kml__Object *ret, struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__UNWRAP, with, mech, param);

    request.data = *wrapped;
    return create(backend, &request, metadata, ret, error);
}

static enum km_backend_result encapsulate(struct km_backend *backend, const Kml__Object *public_key,
                                          const struct km_mech *mech, const Kmw__Mechanism *param,
                                          Kml__Metadata *metadata, Kml__Object *ret,
                                          uint8_t **ret_ciphertext, size_t *ret_len,
                                          struct km_error *error)
{
    Kmh__Request request =
        km_child_request_of(KMH__REQUEST__OP__ENCAPSULATE, public_key, mech, param);

    request.metadata = metadata;
    return finish(call(backend, &request, ret), ret_ciphertext, ret_len, error);
}

static enum km_backend_result
decapsulate(struct km_backend *backend, const Kml__Object *private_key, const struct km_mech *mech,
            const Kmw__Mechanism *param, const ProtobufCBinaryData *ciphertext,
            Kml__Metadata *metadata, Kml__Object *ret, struct km_error *error)
{
    Kmh__Request request =
        km_child_request_of(KMH__REQUEST__OP__DECAPSULATE, private_key, mech, param);

    request.data = *ciphertext;
    return create(backend, &request, metadata, ret, error);
}

static void evict(struct km_backend *backend, const Kml__Object *object)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__FORGET, object, NULL, NULL);

    query(backend, &request, NULL, 0);
}

static enum km_backend_result mac(struct km_backend *backend, const char *purpose,
                                  uint32_t generation, const uint8_t *data, size_t len,
                                  uint8_t ret[32])
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__MAC, NULL, NULL, NULL);

    request.purpose = BORROW(purpose);
    request.number = generation;
    request.data = km_bytes(data, len);
    return query(backend, &request, ret, 32);
}

static enum km_backend_result probe(struct km_backend *backend)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__STATUS, NULL, NULL, NULL);

    return query(backend, &request, NULL, 0);
}

static const struct km_backend_ops ops = {
    .close = km_key_process_close,
    .mechanism_info = km_software_mechanism_info,
    .generate = generate,
    .import = import_key,
    .reseal = reseal,
    .reveal = reveal,
    .use = use_key,
    .use_batch = use_batch,
    .derive = derive,
    .wrap = wrap,
    .unwrap = unwrap,
    .encapsulate = encapsulate,
    .decapsulate = decapsulate,
    .evict = evict,
    .mac = mac,
    .random = km_software_random,
    .probe = probe,
};

/* --- struct km_master_key_ops --- */

static bool read_files(struct km_backend *backend, bool must_sync,
                       struct km_key_file ret[KM_KEY_FILES])
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__READ_KEY_FILES, NULL, NULL, NULL);

    request.must_sync = must_sync;
    if (query(backend, &request, ret, KM_KEY_FILES * sizeof(*ret)) == KM_BE_OK) {
        km_key_process_note_files(backend, ret);
        return true;
    }

    memset(ret, 0, KM_KEY_FILES * sizeof(*ret));
    km_error_set(&ret[0].error, "the key process is unavailable; see the server's log");
    return false;
}

static enum km_err rotate(struct km_backend *backend, ProtobufCBinaryData state,
                          ProtobufCBinaryData check, ProtobufCBinaryData *ret)
{
    Kmh__Request request =
        km_child_request_of(KMH__REQUEST__OP__ROTATE_MASTER_KEY, NULL, NULL, NULL);

    request.data = state;
    request.check = check;

    Kmh__Reply *reply = call(backend, &request, NULL);
    enum km_err err = reply ? (enum km_err)reply->err : KM_OK;
    if (finish(reply, &ret->data, &ret->len, &(struct km_error){0}) != KM_BE_OK)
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
