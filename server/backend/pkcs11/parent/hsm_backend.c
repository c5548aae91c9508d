/* SPDX-License-Identifier: Apache-2.0
 *
 * The HSM back end in the server process. Each operation is a blocking request to the child
 * process, whose replies are not trusted because the vendor's library runs there. Public keys
 * and readable keys are delegated to the built-in back end. Any thread.
 */
#include "server/backend/hsm.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/pkcs11/parent/supervisor.h"
#include "server/backend/process/messages.h"
#include "common/object/metadata.h"
#include "server/store/store.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Bytes. RSA-4096 needs 2400, and longer numbers could keep the HSM busy for minutes. */
#define UNWRAP_MAX 2560

/* Bytes (RFC 5649). NSS reports shorter input as a lack of memory, which clients would retry. */
#define AES_WRAPPED_MIN 16

struct hsm {
    struct km_backend base;
    struct km_backend *builtin; /* borrowed */
    struct km_supervisor *supervisor;
    struct km_store *_Atomic store; /* borrowed; NULL: the key sets are not compared */
    struct km_hsm_quirks quirks;
};

static struct hsm *as_hsm(struct km_backend *backend)
{
    return (struct hsm *)backend;
}

/* Reads the HSM's status and compares its key sets with the log's. `ret_listed` is empty without a
 * store. */
static void read_status(struct hsm *h, struct km_hsm_status *ret, struct km_keyset_list *ret_listed)
{
    struct km_store *store = h->store;
    struct km_error error = {0};

    ret_listed->n = 0;
    km_supervisor_status(h->supervisor, ret);
    if (!store)
        return;

    km_store_keysets(store, ret_listed);
    if (ret->state != KM_HSM_UP)
        return;

    if (ret_listed->n == 0) {
        ret->state = KM_HSM_STARTING;
        snprintf(ret->reason, sizeof(ret->reason), "its key set is not in the log yet");
    } else if (!km_keyset_list_admits(&ret->sets, ret_listed, &error)) {
        snprintf(ret->reason, sizeof(ret->reason), "%s", error.reason);
        ret->cause_len = error.cause_len;
        ret->state = KM_HSM_REFUSED;
    }
}

/* True if the HSM's key sets allow a call; otherwise sets the reason. A call that creates a record
 * under the current set passes `ret_set` and receives its number. */
static bool admit(struct hsm *h, uint32_t *ret_set, struct km_error *error)
{
    struct km_hsm_status status;
    struct km_keyset_list listed;

    if (!h->store)
        return true;

    read_status(h, &status, &listed);
    if (status.state != KM_HSM_UP) {
        km_error_copy(error, status.reason, status.cause_len);
        km_error_set(error, "the HSM is %s: %s", km_hsm_state_name(status.state), error->reason);
        return false;
    }

    if (!ret_set)
        return true;

    *ret_set = km_keyset_list_newest(&listed);
    if (km_keyset_list_has(&status.sets, km_keyset_list_find(&listed, *ret_set)))
        return true;

    km_error_set(error, "this HSM lacks key set %u; run keymoot hsm join", *ret_set);
    return false;
}

/* Returns the result of `reply`, which is NULL if there was none. */
static enum km_backend_result result_of(const Kmh__Reply *reply)
{
    return reply ? (enum km_backend_result)reply->result : KM_BE_UNAVAILABLE;
}

/* Sends a request that creates the object `metadata` and, unless it is NULL, `public_metadata`.
 * If `ret_value` is not NULL, the child may return bytes there instead of an object. */
static enum km_backend_result create_object(struct hsm *h, Kmh__Request *request,
                                            Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                            Kml__Object *ret_public, Kml__Object *ret,
                                            ProtobufCBinaryData *ret_value, struct km_error *error)
{
    request->public_metadata = public_metadata;
    request->metadata = metadata;

    bool needs_current_set = ret && request->op != KMH__REQUEST__OP__RESEAL;
    error->rv = CKR_DEVICE_ERROR;
    if (!admit(h, needs_current_set ? &request->number : NULL, error))
        return KM_BE_UNAVAILABLE;

    KM_CLEANUP(km_child_reply_freep)
    Kmh__Reply *reply = km_supervisor_request(h->supervisor, request, error);
    if (reply && reply->result == KM_BE_NO_SPACE) {
        /* The child has now emptied its key cache, so a second attempt may succeed. */
        km_child_reply_free(reply);
        reply = km_supervisor_request(h->supervisor, request, error);
    }

    error->rv = reply ? reply->rv : CKR_DEVICE_ERROR;
    KM_TRY(result_of(reply));
    if (ret_value && reply->data.len > 0) {
        *ret_value = reply->data;
        reply->data = (ProtobufCBinaryData){0, NULL};
        return KM_BE_OK;
    }

    if (!ret || !km_child_reply_take_metadata(reply->object, metadata) ||
        (public_metadata && !km_child_reply_take_metadata(reply->public_object, public_metadata))) {
        km_fail_rv(error, CKR_DEVICE_ERROR,
                   "the reply of the HSM process does not match the request");
        return KM_BE_UNAVAILABLE;
    }

    km_child_reply_take_object(reply->object, ret);
    if (public_metadata)
        km_child_reply_take_object(reply->public_object, ret_public);
    return KM_BE_OK;
}

/* Sends a request whose reply consists only of a result. */
static enum km_backend_result request_result(struct km_backend *backend,
                                             const Kmh__Request *request, struct km_error *error)
{
    KM_CLEANUP(km_child_reply_freep)
    Kmh__Reply *reply = km_supervisor_request(as_hsm(backend)->supervisor, request, error);

    return result_of(reply);
}

/* --- struct km_backend_ops --- */

static enum km_backend_result hsm_generate(struct km_backend *backend, const struct km_mech *mech,
                                           Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                           Kml__Object *ret_public, Kml__Object *ret_secret,
                                           struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__GENERATE, NULL, mech, NULL);

    return create_object(as_hsm(backend), &request, public_metadata, metadata, ret_public,
                         ret_secret, NULL, error);
}

static enum km_backend_result hsm_import(struct km_backend *backend, Kml__Metadata *metadata,
                                         Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__IMPORT, NULL, NULL, NULL);

    request.secrets = (Kml__Attr **)secrets;
    request.n_secrets = n;
    return create_object(as_hsm(backend), &request, NULL, metadata, NULL, ret, NULL, error);
}

static enum km_backend_result rebuild_record(struct km_backend *backend, Kmh__Request__Op op,
                                             const Kml__Object *old, const Kml__Metadata *metadata,
                                             Kml__Object *ret, struct km_error *error)
{
    Kmh__Request request = km_child_request_of(op, old, NULL, NULL);
    KM_CLEANUP(km_message_freep) Kml__Metadata *copy = km_message_dup(&metadata->base);

    if (!copy)
        return KM_BE_NO_MEMORY;
    return create_object(as_hsm(backend), &request, NULL, copy, NULL, ret, NULL, error);
}

static enum km_backend_result hsm_reseal(struct km_backend *backend, const Kml__Object *old,
                                         const Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error)
{
    return rebuild_record(backend, KMH__REQUEST__OP__RESEAL, old, metadata, ret, error);
}

static bool hsm_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                               CK_MECHANISM_INFO *ret)
{
    return km_supervisor_mechanism_info(as_hsm(backend)->supervisor, mech->type, ret);
}

/* Moves a generated IV from the end of `output` to the request's mechanism. */
static enum km_backend_result take_iv(ProtobufCBinaryData *output, const Kmw__CryptoRequest *use,
                                      struct km_error *error)
{
    ProtobufCBinaryData *iv = &use->mechanism->iv;
    size_t len = use->data.len + use->mechanism->tag_bits / 8;

    if (output->len != len + iv->len && output->len != len + KM_HSM_IV_LEN) {
        km_fail_rv(error, CKR_DEVICE_ERROR, "the HSM process returned no IV");
        return KM_BE_UNAVAILABLE;
    }

    iv->len = output->len - len;
    memcpy(iv->data, output->data + len, iv->len);
    output->len = len;
    return KM_BE_OK;
}

static enum km_backend_result hsm_use(struct km_backend *backend, const Kml__Object *object,
                                      const struct km_mech *mech, const Kmw__CryptoRequest *use,
                                      uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    struct hsm *h = as_hsm(backend);
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__USE, object, mech, NULL);

    if (object->seal.len == 0) /* a public key */
        return h->builtin->ops->use(h->builtin, object, mech, use, ret, ret_len, error);

    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT && mech->scheme == KM_MS_KWP &&
        use->data.len < AES_WRAPPED_MIN) {
        error->rv = CKR_ENCRYPTED_DATA_LEN_RANGE;
        return KM_BE_ARG;
    }

    request.use = (Kmw__CryptoRequest *)use;
    KM_CLEANUP(km_child_reply_freep)
    Kmh__Reply *reply =
        admit(h, NULL, error) ? km_supervisor_request(h->supervisor, &request, error) : NULL;

    error->rv = reply ? reply->rv : CKR_DEVICE_ERROR;
    KM_TRY(result_of(reply));
    if (use->mechanism->generate_iv)
        KM_TRY(take_iv(&reply->data, use, error));

    *ret = KM_TAKE(reply->data.data);
    *ret_len = reply->data.len;
    return KM_BE_OK;
}

/* Derives or unwraps a key. If the application may read it, the child returns its value, which is
 * stored in the built-in back end. */
static enum km_backend_result create_from_key(struct hsm *h, Kmh__Request *request,
                                              Kml__Metadata *metadata, Kml__Object *ret,
                                              struct km_error *error)
{
    Kml__Attr attr = KML__ATTR__INIT;
    Kml__Attr *secrets[] = {&attr};

    attr.type = CKA_VALUE;
    KM_TRY(create_object(h, request, NULL, metadata, NULL, ret, &attr.value, error));
    if (attr.value.len == 0)
        return KM_BE_OK;

    enum km_backend_result result =
        h->builtin->ops->import(h->builtin, metadata, secrets, 1, ret, error);
    km_wipe(attr.value.data, attr.value.len);
    free(attr.value.data);
    return result;
}

static enum km_backend_result hsm_derive(struct km_backend *backend, const struct km_derivation *d,
                                         Kml__Metadata *const *metadata, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request =
        km_child_request_of(KMH__REQUEST__OP__DERIVE, d->base, d->mech, d->param);

    if (!d->base || d->other || n != 1 || metadata[0]->class_ == CKO_DATA) {
        km_fail_rv(error, CKR_FUNCTION_FAILED,
                   "an HSM can derive only a single key from a single HSM key");
        return KM_BE_UNSUPPORTED;
    }

    return create_from_key(as_hsm(backend), &request, metadata[0], ret, error);
}

/* A key of the built-in back end is imported into the HSM temporarily and wrapped there. */
static enum km_backend_result hsm_wrap(struct km_backend *backend, const Kml__Object *with,
                                       const Kml__Object *key, const struct km_mech *mech,
                                       const Kmw__Mechanism *param, uint8_t **ret, size_t *ret_len,
                                       struct km_error *error)
{
    struct hsm *h = as_hsm(backend);
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__WRAP, with, mech, param);
    KM_CLEANUP(km_secret_free) struct km_secret secrets = KM_SECRET_EMPTY;
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;
    ProtobufCBinaryData wrapped = {0, NULL};

    if (km_hsm_set_of(key) != 0) {
        request.other = (Kml__Object *)key;
    } else {
        metadata = km_metadata_unpack(key);
        if (!metadata)
            return KM_BE_NO_MEMORY;

        KM_TRY(h->builtin->ops->reveal(h->builtin, key, &secrets, error));
        request.data = km_bytes(secrets.data, secrets.len);
    }

    KM_TRY(create_object(h, &request, NULL, metadata, NULL, NULL, &wrapped, error));
    *ret = wrapped.data;
    *ret_len = wrapped.len;
    return KM_BE_OK;
}

/* Whether the HSM may have decrypted the wrapped key before it refused it. */
static bool may_depend_on_plaintext(enum km_backend_result result, CK_RV rv)
{
    return result == KM_BE_ARG || result == KM_BE_DENIED || rv == CKR_KEY_NOT_WRAPPABLE;
}

/* The length of a wrapped key is public, so it is checked before the errors become uniform. */
static CK_RV check_wrapped_len(const Kml__Object *with, const struct km_mech *mech, size_t len,
                               struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(with);

    if (!metadata)
        return km_fail_rv(error, CKR_HOST_MEMORY, "%s", km_err_text(KM_ERR_NOMEM));

    const Kml__Attr *modulus = km_metadata_find(metadata, CKA_MODULUS);
    size_t rsa_len = modulus ? modulus->value.len : 0;
    bool has_aes = mech->key_type == CKK_AES || mech->scheme == KM_MS_RSA_AES_WRAP;
    size_t min = rsa_len + (has_aes ? AES_WRAPPED_MIN : 0);
    size_t max = rsa_len + (has_aes ? UNWRAP_MAX : 0);
    if (len >= min && len <= max)
        return CKR_OK;

    return km_fail_rv(error, CKR_WRAPPED_KEY_LEN_RANGE,
                      "a wrapped key for an HSM must be %zu to %zu bytes", min, max);
}

static enum km_backend_result hsm_unwrap(struct km_backend *backend, const Kml__Object *with,
                                         const struct km_mech *mech, const Kmw__Mechanism *param,
                                         const ProtobufCBinaryData *wrapped,
                                         Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__UNWRAP, with, mech, param);

    if (check_wrapped_len(with, mech, wrapped->len, error) != CKR_OK)
        return KM_BE_ARG;

    request.data = *wrapped;
    enum km_backend_result result =
        create_from_key(as_hsm(backend), &request, metadata, ret, error);

    if (!km_unwrap_is_malleable(mech) || !may_depend_on_plaintext(result, error->rv))
        return result;

    error->rv = km_unwrap_refusal(error);
    km_error_set(error, "%s; an HSM may also need CKA_EXTRACTABLE set to false", error->reason);
    return KM_BE_ARG;
}

/* A failure is harmless: a restarted child has an empty cache. */
static void hsm_evict(struct km_backend *backend, const Kml__Object *object)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__FORGET, object, NULL, NULL);

    request_result(backend, &request, &(struct km_error){0});
}

static enum km_backend_result hsm_probe(struct km_backend *backend)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);

    return status.state == KM_HSM_UP ? KM_BE_OK : KM_BE_UNAVAILABLE;
}

static void hsm_close(struct km_backend *backend)
{
    km_supervisor_free(as_hsm(backend)->supervisor);
    free(backend);
}

static const struct km_backend_ops ops = {
    .close = hsm_close,
    .mechanism_info = hsm_mechanism_info,
    .generate = hsm_generate,
    .import = hsm_import,
    .reseal = hsm_reseal,
    .use = hsm_use,
    .derive = hsm_derive,
    .wrap = hsm_wrap,
    .unwrap = hsm_unwrap,
    .evict = hsm_evict,
    .probe = hsm_probe,
};

/* --- token objects --- */

/* Sends a request whose reply contains a packed message of `type`. `ret` points to a pointer to
 * such a message. */
static enum km_backend_result query(struct km_backend *backend, const Kmh__Request *request,
                                    const ProtobufCMessageDescriptor *type,
                                    ProtobufCAllocator *allocator, void *ret,
                                    struct km_error *error)
{
    void **message = ret;
    KM_CLEANUP(km_child_reply_freep)
    Kmh__Reply *reply = km_supervisor_request(as_hsm(backend)->supervisor, request, error);

    KM_TRY(result_of(reply));
    *message = protobuf_c_message_unpack(type, allocator, reply->data.len, reply->data.data);
    return *message ? KM_BE_OK : KM_BE_NO_MEMORY;
}

enum km_backend_result km_hsm_list(struct km_backend *backend, uint64_t after,
                                   ProtobufCAllocator *allocator, Kmw__HsmListReply **ret,
                                   struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__LIST, NULL, NULL, NULL);
    Kmw__HsmObject cursor = KMW__HSM_OBJECT__INIT;

    cursor.handle = after;
    request.token_object = &cursor;

    return query(backend, &request, &kmw__hsm_list_reply__descriptor, allocator, ret, error);
}

enum km_backend_result km_hsm_describe(struct km_backend *backend, const Kmw__HsmAdopt *adoption,
                                       ProtobufCAllocator *allocator, Kmh__Description **ret,
                                       struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__DESCRIBE, NULL, NULL, NULL);

    request.token_object = adoption->object;
    request.data = adoption->public_key;

    return query(backend, &request, &kmh__description__descriptor, allocator, ret, error);
}

enum km_backend_result km_hsm_adopt(struct km_backend *backend, Kml__Metadata *metadata,
                                    const ProtobufCBinaryData *locator, Kml__Object *ret,
                                    struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__ADOPT, NULL, NULL, NULL);

    request.data = *locator;
    return create_object(as_hsm(backend), &request, NULL, metadata, NULL, ret, NULL, error);
}

enum km_backend_result km_hsm_remove(struct km_backend *backend, Kmw__HsmObject *object,
                                     struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__REMOVE, NULL, NULL, NULL);

    request.token_object = object;
    return request_result(backend, &request, error);
}

/* --- status and key sets --- */

const char *km_hsm_state_name(enum km_hsm_state state)
{
    static const char *const names[] = {
        [KM_HSM_STARTING] = "starting",       [KM_HSM_UP] = "up",
        [KM_HSM_UNAVAILABLE] = "unavailable", [KM_HSM_REFUSED] = "refused",
        [KM_HSM_STOPPED] = "stopped",
    };

    return names[state];
}

bool km_hsm_is_software(struct km_backend *backend)
{
    return as_hsm(backend)->quirks.is_software;
}

unsigned km_hsm_failover_ms(struct km_backend *backend)
{
    return 1000 * km_hsm_failover_s(&as_hsm(backend)->quirks);
}

void km_hsm_watch(struct km_backend *backend)
{
    km_supervisor_watch(as_hsm(backend)->supervisor);
}

void km_hsm_status(struct km_backend *backend, struct km_hsm_status *ret)
{
    struct km_keyset_list listed;

    read_status(as_hsm(backend), ret, &listed);
}

void km_hsm_follow_log(struct km_backend *backend, struct km_store *store)
{
    as_hsm(backend)->store = store;
    km_supervisor_follow_log(as_hsm(backend)->supervisor, store);
}

void km_hsm_interrupt(struct km_backend *backend)
{
    km_supervisor_interrupt(as_hsm(backend)->supervisor);
}

void km_hsm_rescan(struct km_backend *backend)
{
    km_supervisor_rescan(as_hsm(backend)->supervisor);
}

enum km_backend_result km_hsm_retire(struct km_backend *backend,
                                     const struct km_keyset_list *listed, struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__RETIRE, NULL, NULL, NULL);
    struct km_keyset_message storage;

    request.listed = km_keyset_list_encode(listed, &storage);
    return request_result(backend, &request, error);
}

enum km_backend_result km_hsm_rewrap(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    return rebuild_record(backend, KMH__REQUEST__OP__REWRAP, old, metadata, ret, error);
}

enum km_backend_result km_hsm_check_key(struct km_backend *backend, const Kml__Object *object,
                                        struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__CHECK_KEY, object, NULL, NULL);

    return request_result(backend, &request, error);
}

enum km_backend_result km_hsm_destroy(struct km_backend *backend, const Kml__Object *object,
                                      struct km_error *error)
{
    Kmh__Request request = km_child_request_of(KMH__REQUEST__OP__DESTROY, object, NULL, NULL);

    return km_hsm_is_native(object) ? request_result(backend, &request, error) : KM_BE_OK;
}

/* --- opening --- */

enum km_err km_hsm_open(const struct km_hsm_conf *conf, struct km_backend *builtin,
                        struct km_backend **ret, struct km_error *error)
{
    struct hsm *h = calloc(1, sizeof(*h));
    enum km_err err = h ? km_supervisor_new(conf, &h->supervisor) : KM_ERR_NOMEM;

    if (err != KM_OK) {
        km_error_set(error, "cannot start the HSM supervisor: %s", km_err_text(err));
        free(h);
        return err;
    }

    h->base.ops = &ops;
    h->builtin = builtin;
    h->quirks = conf->quirks;
    *ret = &h->base;
    return KM_OK;
}
