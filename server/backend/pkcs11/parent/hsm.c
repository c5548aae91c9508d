/* SPDX-License-Identifier: Apache-2.0
 *
 * The back end "hsm" as a server sees it: each function is a call to the child process. Public keys
 * and values that a program may read are the built-in back end's, which needs no HSM for them.
 */
#include "server/backend/pkcs11/parent/hsm.h"

#include "server/backend/pkcs11/child/objects.h"
#include "server/backend/pkcs11/ipc/channel.h"
#include "server/backend/pkcs11/parent/supervisor.h"
#include "server/object/metadata.h"
#include "server/store/store.h"

#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct hsm {
    struct km_backend base;
    struct km_backend *builtin; /* borrowed */
    struct km_keeper *keeper;
    struct km_store *_Atomic store; /* borrowed; NULL: the key sets are not compared */
    bool is_software;
};

static struct hsm *of(struct km_backend *backend)
{
    return (struct hsm *)backend;
}

static enum km_backend_result unsupported(struct km_error *error, const char *why)
{
    error->rv = CKR_FUNCTION_FAILED;
    km_error_set(error, "%s", why);
    return KM_BE_UNSUPPORTED;
}

/* Reads the HSM's status and compares its key sets with the log's. `ret_listed` is empty without a
 * store. */
static void read_status(struct hsm *h, struct km_hsm_status *ret, struct km_keyset_list *ret_listed)
{
    struct km_store *store = h->store;
    struct km_error error = {0};

    ret_listed->n = 0;
    km_keeper_status(h->keeper, ret);
    if (!store)
        return;

    km_store_keysets(store, ret_listed);
    if (ret->state != KM_HSM_UP)
        return;

    if (ret_listed->n == 0) {
        ret->state = KM_HSM_STARTING;
        snprintf(ret->reason, sizeof(ret->reason), "its key set is not in the log yet");
    } else if (!km_keyset_list_admits(&ret->sets, ret_listed, &error)) {
        snprintf(ret->reason, sizeof(ret->reason), "%.*s", (int)sizeof(ret->reason) - 1,
                 error.reason);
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
        km_error_set(error, "the HSM is %s: %s", km_hsm_state_name(status.state), status.reason);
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

/* Moves an object out of an answer. */
static void take_object(Kml__Object *from, Kml__Object *ret)
{
    kml__object__init(ret);
    ret->metadata = from->metadata;
    ret->seal = from->seal;
    from->metadata = from->seal = (ProtobufCBinaryData){0, NULL};
}

/* The caller's metadata becomes what the child made of it. Both are malloc'ed, so their contents
 * change places. False: it is none, or another object's; the library can write what it likes into
 * an answer. */
static bool take_head(const Kml__Object *object, Kml__Metadata *metadata)
{
    Kml__Metadata *made = object ? kml__metadata__unpack(NULL, object->metadata.len,
                                                         object->metadata.data)
                                 : NULL,
                  old = *metadata;
    bool is_same;

    if (!made)
        return false;

    is_same = km_bytes_are_equal(&made->id, &metadata->id) &&
              km_bytes_are_equal(&made->token, &metadata->token) &&
              made->class_ == metadata->class_;
    if (is_same) {
        *metadata = *made;
        *made = old;
    }

    kml__metadata__free_unpacked(made, NULL);
    return is_same;
}

/* A call that makes one object for `metadata`; `public_metadata` with it or NULL. `ret_value`: what
 * the HSM gave out instead of an object, or NULL: that does not happen. */
static enum km_backend_result make(struct hsm *h, Kmh__Call *call, Kml__Metadata *public_metadata,
                                   Kml__Metadata *metadata, Kml__Object *ret_public,
                                   Kml__Object *ret, ProtobufCBinaryData *ret_value,
                                   struct km_error *error)
{
    Kmh__Answer *answer;
    enum km_backend_result result;

    call->public_metadata = public_metadata;
    call->metadata = metadata;

    bool needs_current_set = ret && call->op != KMH__CALL__OP__RESEAL;
    error->rv = CKR_DEVICE_ERROR;
    if (!admit(h, needs_current_set ? &call->number : NULL, error))
        return KM_BE_UNAVAILABLE;

    answer = km_keeper_call(h->keeper, call, error);
    if (answer &&
        answer->result == KM_BE_NO_SPACE) { /* the child process has emptied its key cache since */
        km_keeper_release(answer);
        answer = km_keeper_call(h->keeper, call, error);
    }

    if (!answer) {
        error->rv = CKR_DEVICE_ERROR;
        return KM_BE_UNAVAILABLE;
    }

    result = (enum km_backend_result)answer->result;
    error->rv = answer->rv;
    if (result != KM_BE_OK)
        goto out;
    if (ret_value && answer->data.len > 0) {
        *ret_value = answer->data;
        answer->data = (ProtobufCBinaryData){0, NULL};
    } else if (ret && take_head(answer->object, metadata) &&
               (!public_metadata || take_head(answer->public_object, public_metadata))) {
        take_object(answer->object, ret);
        if (public_metadata)
            take_object(answer->public_object, ret_public);
    } else {
        km_error_set(error, "the answer of the HSM's library is not what it was asked for");
        error->rv = CKR_DEVICE_ERROR;
        result = KM_BE_UNAVAILABLE;
    }

out:
    km_keeper_release(answer);
    return result;
}

/* --- the interface --- */

static enum km_backend_result hsm_generate(struct km_backend *backend, const struct km_mech *mech,
                                           Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                           Kml__Object *ret_public, Kml__Object *ret_secret,
                                           struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__GENERATE;
    call.mechanism = mech->type;
    return make(of(backend), &call, public_metadata, metadata, ret_public, ret_secret, NULL, error);
}

static enum km_backend_result hsm_import(struct km_backend *backend, Kml__Metadata *metadata,
                                         Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__IMPORT;
    call.secrets = (Kml__Attr **)(uintptr_t)secrets;
    call.n_secrets = n;
    return make(of(backend), &call, NULL, metadata, NULL, ret, NULL, error);
}

static enum km_backend_result same_key(struct km_backend *backend, Kmh__Call__Op op,
                                       const Kml__Object *old, const Kml__Metadata *metadata,
                                       Kml__Object *ret, struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    enum km_backend_result result = KM_BE_NO_MEMORY;
    Kml__Metadata *copy = NULL;

    call.op = op;
    call.object = (Kml__Object *)(uintptr_t)old;
    if (km_metadata_dup(metadata, &copy) != KM_OK)
        return result;

    result = make(of(backend), &call, NULL, copy, NULL, ret, NULL, error);
    kml__metadata__free_unpacked(copy, NULL);
    return result;
}

static enum km_backend_result hsm_reseal(struct km_backend *backend, const Kml__Object *old,
                                         const Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error)
{
    return same_key(backend, KMH__CALL__OP__RESEAL, old, metadata, ret, error);
}

enum km_backend_result km_hsm_rewrap(struct km_backend *backend, const Kml__Object *old,
                                     const Kml__Metadata *metadata, Kml__Object *ret,
                                     struct km_error *error)
{
    return same_key(backend, KMH__CALL__OP__REWRAP, old, metadata, ret, error);
}

static enum km_backend_result hsm_reveal(struct km_backend *backend, const Kml__Object *object,
                                         struct km_secret *ret, struct km_error *error)
{
    (void)backend;
    (void)object;
    (void)ret;
    return unsupported(error, "keys of an HSM do not leave it");
}

static bool hsm_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                               CK_MECHANISM_INFO *ret)
{
    return km_keeper_offers(of(backend)->keeper, mech->type, ret);
}

static Kmh__Call use_call(const Kml__Object *object, const struct km_mech *mech,
                          const Kmw__Use *use)
{
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__USE;
    call.mechanism = mech->type;
    call.object = (Kml__Object *)(uintptr_t)object;
    call.use = (Kmw__Use *)(uintptr_t)use;
    return call;
}

/* What an answer (or NULL) came to; it is released. */
static enum km_backend_result take_use(Kmh__Answer *answer, uint8_t **ret, size_t *ret_len,
                                       struct km_error *error)
{
    enum km_backend_result result =
        answer ? (enum km_backend_result)answer->result : KM_BE_UNAVAILABLE;

    error->rv = answer ? answer->rv : CKR_DEVICE_ERROR;
    if (result == KM_BE_OK) {
        *ret = answer->data.data;
        *ret_len = answer->data.len;
        answer->data = (ProtobufCBinaryData){0, NULL};
    }

    km_keeper_release(answer);
    return result;
}

static enum km_backend_result hsm_use(struct km_backend *backend, const Kml__Object *object,
                                      const struct km_mech *mech, const Kmw__Use *use,
                                      uint8_t **ret, size_t *ret_len, struct km_error *error)
{
    struct hsm *h = of(backend);
    Kmh__Call call = use_call(object, mech, use);

    if (object->seal.len == 0) /* a public key */
        return h->builtin->ops->use(h->builtin, object, mech, use, ret, ret_len, error);
    if (!admit(h, NULL, error))
        return take_use(NULL, ret, ret_len, error);

    return take_use(km_keeper_call(h->keeper, &call, error), ret, ret_len, error);
}

static void on_used(void *arg, Kmh__Answer *answer)
{
    struct km_hsm_later *later = arg;
    uint8_t *data = NULL;
    size_t len = 0;
    struct km_error error = {0};

    km_error_set(&error, "%s", answer ? answer->reason : "the HSM is busy or does not answer");

    enum km_backend_result result = take_use(answer, &data, &len, &error);

    later->used(later, result, data, len, &error);
}

/* The answer has to be one packet, too, and is hardly longer than the question. */
#define LATER_MAX (KM_PACKET_MAX / 2)

bool km_hsm_use_later(struct km_backend *backend, const Kml__Object *object,
                      const struct km_mech *mech, const Kmw__Use *use, bool is_one_of_many,
                      struct km_hsm_later *later)
{
    Kmh__Call call = use_call(object, mech, use);

    return use->data.len <= LATER_MAX && admit(of(backend), NULL, NULL) &&
           km_keeper_post(of(backend)->keeper, &call, is_one_of_many, on_used, later);
}

bool km_hsm_is_soon(struct km_backend *backend)
{
    return of(backend)->is_software && km_keeper_is_at_rest(of(backend)->keeper);
}

void km_hsm_interrupt(struct km_backend *backend)
{
    km_keeper_interrupt(of(backend)->keeper);
}

void km_hsm_settle(struct km_backend *backend)
{
    km_keeper_settle(of(backend)->keeper);
}

/* A value that the program may read becomes an object of the built-in back end. */
static enum km_backend_result keep_readable(struct hsm *h, ProtobufCBinaryData *value,
                                            Kml__Metadata *metadata, Kml__Object *ret,
                                            struct km_error *error)
{
    Kml__Attr attr = KML__ATTR__INIT;
    Kml__Attr *secrets[] = {&attr};
    enum km_backend_result result;

    attr.type = CKA_VALUE;
    attr.value = *value;
    result = h->builtin->ops->import(h->builtin, metadata, secrets, 1, ret, error);
    km_wipe(value->data, value->len);
    free(value->data);
    return result;
}

static enum km_backend_result make_from_key(struct hsm *h, Kmh__Call *call, Kml__Metadata *metadata,
                                            Kml__Object *ret, struct km_error *error)
{
    ProtobufCBinaryData value = {0, NULL};
    enum km_backend_result result = make(h, call, NULL, metadata, NULL, ret, &value, error);

    return result == KM_BE_OK && value.len > 0 ? keep_readable(h, &value, metadata, ret, error)
                                               : result;
}

static enum km_backend_result hsm_derive(struct km_backend *backend, const struct km_derivation *d,
                                         Kml__Metadata *const *heads, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;

    if (!d->base || d->other || n != 1 || heads[0]->class_ == CKO_DATA)
        return unsupported(error, "an HSM derives one key from one of its keys");

    call.op = KMH__CALL__OP__DERIVE;
    call.mechanism = d->mech->type;
    call.object = (Kml__Object *)(uintptr_t)d->base;
    call.param = (Kmw__Mechanism *)(uintptr_t)d->param;
    return make_from_key(of(backend), &call, heads[0], ret, error);
}

/* A key of the built-in back end goes into the HSM for a moment, to be wrapped there. */
static enum km_backend_result hsm_wrap(struct km_backend *backend, const Kml__Object *with,
                                       const Kml__Object *key, const struct km_mech *mech,
                                       const Kmw__Mechanism *param, uint8_t **ret, size_t *ret_len,
                                       struct km_error *error)
{
    struct hsm *h = of(backend);
    struct km_secret secrets = KM_SECRET_EMPTY;
    ProtobufCBinaryData wrapped = {0, NULL};
    Kmh__Call call = KMH__CALL__INIT;
    enum km_backend_result result = KM_BE_OK;
    Kml__Metadata *metadata = NULL;

    call.op = KMH__CALL__OP__WRAP;
    call.mechanism = mech->type;
    call.object = (Kml__Object *)(uintptr_t)with;
    call.param = (Kmw__Mechanism *)(uintptr_t)param;
    if (km_hsm_set_of(key) != 0) {
        call.other = (Kml__Object *)(uintptr_t)key;
    } else {
        metadata = kml__metadata__unpack(NULL, key->metadata.len, key->metadata.data);
        result =
            metadata ? h->builtin->ops->reveal(h->builtin, key, &secrets, error) : KM_BE_NO_MEMORY;
        call.data = (ProtobufCBinaryData){secrets.len, secrets.data};
    }

    if (result == KM_BE_OK)
        result = make(h, &call, NULL, metadata, NULL, NULL, &wrapped, error);
    if (result == KM_BE_OK) {
        *ret = wrapped.data;
        *ret_len = wrapped.len;
    }

    km_secret_free(&secrets);
    if (metadata)
        kml__metadata__free_unpacked(metadata, NULL);
    return result;
}

/* Whether the HSM may have decrypted the wrapped key before it refused it. */
static bool may_depend_on_plaintext(enum km_backend_result result, CK_RV rv)
{
    return result == KM_BE_ARG || result == KM_BE_DENIED || rv == CKR_KEY_NOT_WRAPPABLE;
}

static enum km_backend_result hsm_unwrap(struct km_backend *backend, const Kml__Object *with,
                                         const struct km_mech *mech, const Kmw__Mechanism *param,
                                         const ProtobufCBinaryData *wrapped,
                                         Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    enum km_backend_result result;

    call.op = KMH__CALL__OP__UNWRAP;
    call.mechanism = mech->type;
    call.object = (Kml__Object *)(uintptr_t)with;
    call.param = (Kmw__Mechanism *)(uintptr_t)param;
    call.data = *wrapped;
    result = make_from_key(of(backend), &call, metadata, ret, error);

    if (!km_unwrap_is_malleable(mech) || !may_depend_on_plaintext(result, error->rv))
        return result;

    error->rv = km_unwrap_refusal(error);
    return KM_BE_ARG;
}

static enum km_backend_result
hsm_encapsulate(struct km_backend *backend, const Kml__Object *public_key,
                const struct km_mech *mech, const Kmw__Mechanism *param, Kml__Metadata *metadata,
                Kml__Object *ret, uint8_t **ret_ciphertext, size_t *ret_len, struct km_error *error)
{
    struct km_backend *builtin = of(backend)->builtin; /* a public key */

    return builtin->ops->encapsulate(builtin, public_key, mech, param, metadata, ret,
                                     ret_ciphertext, ret_len, error);
}

static enum km_backend_result
hsm_decapsulate(struct km_backend *backend, const Kml__Object *private_key,
                const struct km_mech *mech, const Kmw__Mechanism *param,
                const ProtobufCBinaryData *ciphertext, Kml__Metadata *metadata, Kml__Object *ret,
                struct km_error *error)
{
    (void)backend;
    (void)private_key;
    (void)mech;
    (void)param;
    (void)ciphertext;
    (void)metadata;
    (void)ret;
    return unsupported(error, "an HSM decapsulates no keys");
}

static void hsm_evict(struct km_backend *backend, const Kml__Object *object)
{
    struct km_error error = {0};
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__FORGET;
    call.object = (Kml__Object *)(uintptr_t)object;
    km_keeper_release(km_keeper_call(of(backend)->keeper, &call,
                                     &error)); /* an HSM that is away has forgotten all */
}

/* PINs and tickets are checked on every server, also where there is no HSM. */
static enum km_backend_result hsm_mac(struct km_backend *backend, const char *purpose,
                                      const uint8_t *data, size_t len, uint8_t ret[32])
{
    struct km_backend *builtin = of(backend)->builtin;

    return builtin->ops->mac(builtin, purpose, data, len, ret);
}

static enum km_backend_result hsm_random(struct km_backend *backend, uint8_t *ret, size_t len)
{
    struct km_error error = {0};
    Kmh__Call call = KMH__CALL__INIT;
    enum km_backend_result result;
    Kmh__Answer *answer;

    call.op = KMH__CALL__OP__RANDOM;
    call.number = (uint32_t)len;
    answer = km_keeper_call(of(backend)->keeper, &call, &error);
    result = answer ? (enum km_backend_result)answer->result : KM_BE_UNAVAILABLE;
    if (result == KM_BE_OK && answer->data.len != len)
        result = KM_BE_UNAVAILABLE;
    if (result == KM_BE_OK && len > 0)
        memcpy(ret, answer->data.data, len);

    km_keeper_release(answer);
    return result;
}

static enum km_backend_result hsm_probe(struct km_backend *backend)
{
    struct km_hsm_status status;

    km_hsm_status(backend, &status);

    return status.state == KM_HSM_UP ? KM_BE_OK : KM_BE_UNAVAILABLE;
}

static void hsm_close(struct km_backend *backend)
{
    struct hsm *h = of(backend);

    if (!h)
        return;

    km_keeper_free(h->keeper);
    free(h);
}

static const struct km_backend_ops ops = {
    .class = "hsm",
    .close = hsm_close,
    .mechanism_info = hsm_mechanism_info,
    .generate = hsm_generate,
    .import = hsm_import,
    .reseal = hsm_reseal,
    .reveal = hsm_reveal,
    .use = hsm_use,
    .derive = hsm_derive,
    .wrap = hsm_wrap,
    .unwrap = hsm_unwrap,
    .encapsulate = hsm_encapsulate,
    .decapsulate = hsm_decapsulate,
    .evict = hsm_evict,
    .mac = hsm_mac,
    .random = hsm_random,
    .probe = hsm_probe,
};

/* --- token objects (objects.h) --- */

/* Makes a call whose answer is a packed message of `type` (NULL: none). */
static enum km_backend_result query(struct km_backend *backend, const Kmh__Call *call,
                                    const ProtobufCMessageDescriptor *type,
                                    ProtobufCAllocator *allocator, void **ret,
                                    struct km_error *error)
{
    Kmh__Answer *answer = km_keeper_call(of(backend)->keeper, call, error);
    enum km_backend_result result =
        answer ? (enum km_backend_result)answer->result : KM_BE_UNAVAILABLE;

    if (result == KM_BE_OK && type) {
        *ret = protobuf_c_message_unpack(type, allocator, answer->data.len, answer->data.data);
        if (!*ret)
            result = KM_BE_NO_MEMORY;
    }

    km_keeper_release(answer);
    return result;
}

enum km_backend_result km_hsm_list(struct km_backend *backend, uint64_t after,
                                   ProtobufCAllocator *allocator, Kmw__HsmListReply **ret,
                                   struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    Kmw__HsmObject cursor = KMW__HSM_OBJECT__INIT;
    void *page = NULL;

    cursor.handle = after;
    call.op = KMH__CALL__OP__LIST;
    call.token_object = &cursor;

    enum km_backend_result result =
        query(backend, &call, &kmw__hsm_list_reply__descriptor, allocator, &page, error);
    *ret = page;
    return result;
}

enum km_backend_result km_hsm_describe(struct km_backend *backend, const Kmw__HsmAdopt *request,
                                       ProtobufCAllocator *allocator, Kmh__Description **ret,
                                       struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    void *description = NULL;

    call.op = KMH__CALL__OP__DESCRIBE;
    call.token_object = request->object;
    call.data = request->public_key;

    enum km_backend_result result =
        query(backend, &call, &kmh__description__descriptor, allocator, &description, error);
    *ret = description;
    return result;
}

enum km_backend_result km_hsm_adopt(struct km_backend *backend, Kml__Metadata *metadata,
                                    const ProtobufCBinaryData *locator, Kml__Object *ret,
                                    struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__ADOPT;
    call.data = *locator;
    return make(of(backend), &call, NULL, metadata, NULL, ret, NULL, error);
}

enum km_backend_result km_hsm_remove(struct km_backend *backend, Kmw__HsmObject *object,
                                     struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;

    call.op = KMH__CALL__OP__REMOVE;
    call.token_object = object;
    return query(backend, &call, NULL, NULL, NULL, error);
}

/* --- what only HSMs have --- */

enum km_err km_hsm_open(const struct km_hsm_conf *conf, struct km_backend *builtin,
                        struct km_backend **ret, struct km_error *error)
{
    struct hsm *h = calloc(1, sizeof(*h));
    enum km_err err = h ? km_keeper_new(conf, &h->keeper) : KM_ERR_NOMEM;

    if (err != KM_OK) {
        km_error_set(error, "the HSM's keeper does not start: %s", km_err_text(err));
        free(h);
        return err;
    }

    h->base.ops = &ops;
    h->builtin = builtin;
    h->is_software = conf->quirks.is_software;
    *ret = &h->base;
    return KM_OK;
}

bool km_hsm_is_software(const struct km_backend *backend)
{
    return ((const struct hsm *)(const void *)backend)->is_software;
}

void km_hsm_status(struct km_backend *backend, struct km_hsm_status *ret)
{
    struct km_keyset_list listed;

    read_status(of(backend), ret, &listed);
}

const char *km_hsm_state_name(enum km_hsm_state state)
{
    static const char *const names[] = {
        [KM_HSM_STARTING] = "starting",       [KM_HSM_UP] = "up",
        [KM_HSM_UNAVAILABLE] = "unavailable", [KM_HSM_REFUSED] = "refused",
        [KM_HSM_STOPPED] = "stopped",
    };

    return names[state];
}

void km_hsm_follow_log(struct km_backend *backend, struct km_store *store)
{
    of(backend)->store = store;
}

/* A call that answers by its result alone. */
static enum km_backend_result about(struct km_backend *backend, Kmh__Call__Op op,
                                    const Kml__Object *object, Kmw__HsmKeySets *listed,
                                    struct km_error *error)
{
    Kmh__Call call = KMH__CALL__INIT;
    enum km_backend_result result;
    Kmh__Answer *answer;

    call.op = op;
    call.object = (Kml__Object *)(uintptr_t)object;
    call.listed = listed;
    answer = km_keeper_call(of(backend)->keeper, &call, error);
    result = answer ? (enum km_backend_result)answer->result : KM_BE_UNAVAILABLE;
    km_keeper_release(answer);
    return result;
}

void km_hsm_rescan(struct km_backend *backend)
{
    struct km_error error = {0};

    about(backend, KMH__CALL__OP__RESCAN, NULL, NULL, &error);
}

enum km_backend_result km_hsm_retire(struct km_backend *backend,
                                     const struct km_keyset_list *listed, struct km_error *error)
{
    struct km_keyset_message storage;

    return about(backend, KMH__CALL__OP__RETIRE, NULL, km_keyset_list_encode(listed, &storage),
                 error);
}

enum km_backend_result km_hsm_prove(struct km_backend *backend, const Kml__Object *object,
                                    struct km_error *error)
{
    return about(backend, KMH__CALL__OP__PROVE, object, NULL, error);
}

enum km_backend_result km_hsm_destroy(struct km_backend *backend, const Kml__Object *object,
                                      struct km_error *error)
{
    return km_hsm_is_native(object) ? about(backend, KMH__CALL__OP__DESTROY, object, NULL, error)
                                    : KM_BE_OK;
}
