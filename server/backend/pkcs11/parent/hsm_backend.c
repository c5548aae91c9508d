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
        km_error_set(&ret->problem, "its key set is not in the log yet");
    } else if (!km_keyset_list_admits(&ret->sets, ret_listed, &error)) {
        km_error_copy(&ret->problem, &error);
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
        km_error_copy(error, &status.problem);
        km_error_amend(error, "the HSM is %s: %s", km_hsm_state_name(status.state), error->cause);
        return false;
    }

    if (!ret_set)
        return true;

    *ret_set = km_keyset_list_newest(&listed);
    if (km_keyset_list_has(&status.sets, km_keyset_list_find(&listed, *ret_set)))
        return true;

    km_error_set(error, "this HSM lacks key set %u" KM_REMEDY "run keymoot hsm join", *ret_set);
    return false;
}

/* --- exchanging messages --- */

/* Returns NULL if the request was not admitted or got no reply. */
static Kmh__Reply *send_request(struct hsm *h, Kmh__Request request, struct km_error *error)
{
    bool needs_set = km_request_has(&request, KM_REQUEST_NEEDS_CURRENT_SET);

    if (km_request_has(&request, KM_REQUEST_CHECKS_SETS) &&
        !admit(h, needs_set ? &request.number : NULL, error))
        return NULL;

    Kmh__Reply *reply = km_supervisor_request(h->supervisor, &request, error);
    if (!reply || reply->result != KM_BE_NO_SPACE ||
        !km_request_has(&request, KM_REQUEST_REPEATS_IF_FULL))
        return reply;

    /* The child has now emptied its key cache, so a second attempt may succeed. */
    km_child_reply_free(reply);
    return km_supervisor_request(h->supervisor, &request, error);
}

static enum km_backend_result refuse_reply(struct km_error *error)
{
    km_fail_rv(error, CKR_DEVICE_ERROR, "the reply of the HSM process does not match the request");
    return KM_BE_UNAVAILABLE;
}

/* A key that the application may read is stored in the built-in back end. */
static enum km_backend_result import_value(struct hsm *h, Kml__Metadata *metadata,
                                           ProtobufCBinaryData value, Kml__Object *ret,
                                           struct km_error *error)
{
    Kml__Attr attr = KML__ATTR__INIT;
    Kml__Attr *secrets[] = {&attr};

    attr.type = CKA_VALUE;
    attr.value = value;
    return km_backend_import(h->builtin, metadata, secrets, 1, ret, error);
}

/* Has the child execute `request` as it is. */
static enum km_backend_result call_child(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                         struct km_error *error)
{
    struct hsm *h = as_hsm(backend);
    KM_CLEANUP(km_child_reply_freep) Kmh__Reply *reply = send_request(h, *request, error);

    error->rv = reply ? reply->rv : CKR_DEVICE_ERROR;
    KM_TRY(reply ? (enum km_backend_result)reply->result : KM_BE_UNAVAILABLE);

    if (km_request_has(request, KM_REQUEST_MAY_REVEAL) && reply->data.len > 0)
        return import_value(h, request->metadata, reply->data, ret_objects, error);
    if (!km_child_reply_take_objects(reply, request, ret_objects))
        return refuse_reply(error);

    if (ret_data)
        *ret_data = km_child_reply_take_data(reply);
    return KM_BE_OK;
}

/* --- operations that need more than call_child --- */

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

static enum km_backend_result hsm_use(struct km_backend *backend, const Kmh__Request *request,
                                      ProtobufCBinaryData *ret, struct km_error *error)
{
    const Kmw__CryptoRequest *use = request->use;
    ProtobufCBinaryData output = {0, NULL};

    if (request->object->seal.len == 0) /* a public key */
        return km_backend_call(as_hsm(backend)->builtin, request, NULL, ret, error);

    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT &&
        km_mech(request->mechanism)->scheme == KM_MS_KWP && use->data.len < AES_WRAPPED_MIN) {
        error->rv = CKR_ENCRYPTED_DATA_LEN_RANGE;
        return KM_BE_ARG;
    }

    KM_TRY(call_child(backend, request, NULL, &output, error));
    if (use->mechanism->generate_iv && take_iv(&output, use, error) != KM_BE_OK) {
        km_wipe(output.data, output.len);
        free(output.data);
        return KM_BE_UNAVAILABLE;
    }

    *ret = output;
    return KM_BE_OK;
}

static enum km_backend_result hsm_derive(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret, struct km_error *error)
{
    if (!request->object || request->other || request->n_more_metadata > 0 ||
        request->metadata->class_ == CKO_DATA) {
        km_fail_rv(error, CKR_FUNCTION_FAILED,
                   "an HSM can derive only a single key from a single HSM key");
        return KM_BE_UNSUPPORTED;
    }

    return call_child(backend, request, ret, NULL, error);
}

/* A key of the built-in back end is imported into the HSM temporarily and wrapped there. */
static enum km_backend_result hsm_wrap(struct km_backend *backend, const Kmh__Request *request,
                                       ProtobufCBinaryData *ret, struct km_error *error)
{
    Kmh__Request wrap = *request;
    KM_CLEANUP(km_secret_free) struct km_secret secrets = KM_SECRET_EMPTY;
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;

    if (km_hsm_set_of(request->other) == 0) {
        metadata = km_metadata_unpack(request->other);
        if (!metadata)
            return KM_BE_NO_MEMORY;

        KM_TRY(km_backend_reveal(as_hsm(backend)->builtin, request->other, &secrets, error));
        wrap.other = NULL;
        wrap.metadata = metadata;
        wrap.data = km_bytes(secrets.data, secrets.len);
    }

    KM_TRY(call_child(backend, &wrap, NULL, ret, error));
    return ret->len > 0 ? KM_BE_OK : refuse_reply(error);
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

static enum km_backend_result hsm_unwrap(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret, struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);

    if (check_wrapped_len(request->object, mech, request->data.len, error) != CKR_OK)
        return KM_BE_ARG;

    enum km_backend_result result = call_child(backend, request, ret, NULL, error);
    if (!km_unwrap_is_malleable(mech) || !may_depend_on_plaintext(result, error->rv))
        return result;

    error->rv = km_unwrap_refusal(error);
    km_error_advise(error, "an HSM may also need CKA_EXTRACTABLE set to false");
    return KM_BE_ARG;
}

/* The supervisor checks the HSM's health, so this only reports its last result. */
static enum km_backend_result last_health(struct km_backend *backend)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);
    return status.state == KM_HSM_UP ? KM_BE_OK : KM_BE_UNAVAILABLE;
}

/* --- struct km_backend_ops --- */

static enum km_backend_result hsm_call(struct km_backend *backend, const Kmh__Request *request,
                                       Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                       struct km_error *error)
{
    const char *refusal = km_request_row(request)->hsm_refusal;

    if (refusal) {
        km_fail_rv(error, CKR_FUNCTION_FAILED, "%s", refusal);
        return KM_BE_UNSUPPORTED;
    }

    switch (request->op) {
    case KMH__REQUEST__OP__STATUS:
        return last_health(backend);
    case KMH__REQUEST__OP__USE:
        return hsm_use(backend, request, ret_data, error);
    case KMH__REQUEST__OP__DERIVE:
        return hsm_derive(backend, request, ret_objects, error);
    case KMH__REQUEST__OP__WRAP:
        return hsm_wrap(backend, request, ret_data, error);
    case KMH__REQUEST__OP__UNWRAP:
        return hsm_unwrap(backend, request, ret_objects, error);
    default:
        return call_child(backend, request, ret_objects, ret_data, error);
    }
}

static bool hsm_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                               CK_MECHANISM_INFO *ret)
{
    return km_supervisor_mechanism_info(as_hsm(backend)->supervisor, mech->type, ret);
}

static void hsm_close(struct km_backend *backend)
{
    km_supervisor_free(as_hsm(backend)->supervisor);
    free(backend);
}

static const struct km_backend_ops ops = {
    .call = hsm_call,
    .mechanism_info = hsm_mechanism_info,
    .close = hsm_close,
};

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
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__RETIRE, NULL, NULL, NULL);
    struct km_keyset_message storage;

    request.listed = km_keyset_list_encode(listed, &storage);
    return call_child(backend, &request, NULL, NULL, error);
}

enum km_backend_result km_hsm_rewrap(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__REWRAP, old, NULL, NULL);

    request.metadata = (Kml__Metadata *)metadata;
    return call_child(backend, &request, ret, NULL, error);
}

enum km_backend_result km_hsm_check_key(struct km_backend *backend, const Kml__Object *object,
                                        struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__CHECK_KEY, object, NULL, NULL);

    return call_child(backend, &request, NULL, NULL, error);
}

enum km_backend_result km_hsm_destroy(struct km_backend *backend, const Kml__Object *object,
                                      struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__DESTROY, object, NULL, NULL);

    return km_hsm_is_native(object) ? call_child(backend, &request, NULL, NULL, error) : KM_BE_OK;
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
