/* SPDX-License-Identifier: Apache-2.0
 *
 * The built-in back end. Keys are sealed under the master key and used in memory with OpenSSL. A
 * record is trusted only after its seal has been authenticated together with its metadata, or after
 * identical bytes were found in the key cache.
 *
 * Any thread. The only locks are those of the keyring, the cache and each key's idle contexts.
 */
#include "server/backend/builtin/builtin_private.h"

#include "common/pkcs11/error_rv.h"
#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/key_cache.h"
#include "common/object/metadata.h"

#include <stdlib.h>

#define CACHE_KEYS 4096
#define CACHE_IDLE_S 600 /* an unused key is wiped after this time */

static enum km_backend_result result_from_err(enum km_err err)
{
    switch (err) {
    case KM_OK:
        return KM_BE_OK;
    case KM_ERR_CORRUPT:
        return KM_BE_BAD_RECORD;
    case KM_ERR_NOMEM:
        return KM_BE_NO_MEMORY;
    default:
        return KM_BE_UNAVAILABLE;
    }
}

/* Also stores the CK_RV in `error`. */
static enum km_backend_result report(enum km_err err, struct km_error *error)
{
    error->rv = km_err_rv(err);
    return result_from_err(err);
}

enum km_backend_result km_builtin_result(CK_RV rv, struct km_error *error)
{
    error->rv = rv;
    return rv == CKR_OK ? KM_BE_OK : KM_BE_ARG;
}

/* --- sealing --- */

/* Packs the metadata, computing its secret_id if that is requested. The id is a MAC, so that it
 * cannot be used to test guesses of the secret. */
static enum km_err pack_metadata(struct km_builtin *b, const Kml__Metadata *metadata,
                                 const struct km_secret *secret, ProtobufCBinaryData *ret)
{
    Kml__Metadata complete = *metadata;
    uint8_t mac[32];

    if (!secret || metadata->secret_id.len != KM_SECRET_ID_REQUESTED)
        return km_message_pack(&metadata->base, ret);
    /* The purpose is a key derivation label and must not change. */
    if (km_keyring_mac(b->base.keyring, "material", KM_MAC_FIRST, secret->data, secret->len, mac))
        return KM_ERR_CRYPTO;

    complete.secret_id = km_bytes(mac, KM_SECRET_ID_LEN);
    return km_message_pack(&complete.base, ret);
}

/* Packs the metadata and seals `secret` (may be NULL) with it. */
static enum km_err seal_object(struct km_builtin *b, const Kml__Metadata *metadata,
                               const struct km_secret *secret, Kml__Object *ret)
{
    Kml__Object object = KML__OBJECT__INIT;
    enum km_err err = pack_metadata(b, metadata, secret, &object.metadata);

    if (err == KM_OK && secret)
        err = km_keyring_seal(b->base.keyring, &object.metadata, secret, &object.seal);
    if (err == KM_OK)
        *ret = object;
    else
        km_object_clear(&object);
    return err;
}

static enum km_err unseal(struct km_builtin *b, const Kml__Object *object, struct km_secret *ret)
{
    enum km_err err = km_keyring_unseal(b->base.keyring, &object->metadata, &object->seal, ret);

    if (err != KM_ERR_NOMEM)
        return err;

    /* The cache may be holding all the locked memory. */
    km_key_cache_evict_all(b->cache);
    return km_keyring_unseal(b->base.keyring, &object->metadata, &object->seal, ret);
}

static enum km_err load_sealed(struct km_builtin *b, const Kml__Object *object,
                               const Kml__Metadata *metadata, struct km_loaded_key **ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;

    KM_TRY(unseal(b, object, &secret));
    enum km_err err = km_key_load(metadata, &secret, ret);
    if (err == KM_ERR_NOMEM) { /* as in unseal */
        km_key_cache_evict_all(b->cache);
        err = km_key_load(metadata, &secret, ret);
    }
    KM_TRY(err);

    (*ret)->has_ancestors = metadata->n_ancestors > 0;
    km_key_cache_put(b->cache, object, *ret);
    return KM_OK;
}

/* Returns a reference to the record's key, from the cache if possible. */
static enum km_err load(struct km_builtin *b, const Kml__Object *object, struct km_loaded_key **ret)
{
    *ret = km_key_cache_get(b->cache, object);
    if (*ret)
        return KM_OK;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);
    if (!metadata)
        return KM_ERR_CORRUPT;
    if (object->seal.len > 0)
        return load_sealed(b, object, metadata, ret);

    /* Only a public key has no seal; it is built from its metadata. */
    return metadata->class_ == CKO_PUBLIC_KEY ? km_public_key_load(metadata, ret) : KM_ERR_CORRUPT;
}

enum km_backend_result km_builtin_load(struct km_backend *backend, const Kml__Object *object,
                                       struct km_loaded_key **ret, struct km_error *error)
{
    return report(load(km_builtin_of(backend), object, ret), error);
}

enum km_backend_result km_builtin_check_key(struct km_backend *backend, const Kml__Object *object,
                                            struct km_error *error)
{
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;

    return km_builtin_load(backend, object, &key, error);
}

enum km_backend_result km_builtin_unseal(struct km_backend *backend, const Kml__Object *object,
                                         struct km_secret *ret, struct km_error *error)
{
    return report(unseal(km_builtin_of(backend), object, ret), error);
}

enum km_backend_result km_builtin_seal_object(struct km_backend *backend, Kml__Metadata *metadata,
                                              const struct km_secret *secret, Kml__Object *ret,
                                              struct km_error *error)
{
    KM_TRY(report(km_metadata_string(&metadata->backend, "builtin"), error));
    return report(seal_object(km_builtin_of(backend), metadata, secret, ret), error);
}

/* --- requests --- */

static enum km_backend_result builtin_generate(struct km_backend *backend,
                                               const Kmh__Request *request, Kml__Object *ret,
                                               ProtobufCBinaryData *, struct km_error *error)
{
    struct km_builtin *b = km_builtin_of(backend);
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    Kml__Object public_object = KML__OBJECT__INIT;
    const struct km_mech *mech = km_mech(request->mechanism);
    Kml__Metadata *public_metadata = request->public_metadata;
    Kml__Metadata *metadata = request->metadata;

    KM_TRY(km_builtin_result(km_key_generate(&b->crypto, mech, public_metadata, metadata, &secret),
                             error));
    if (public_metadata)
        KM_TRY(report(seal_object(b, public_metadata, NULL, &public_object), error));

    enum km_backend_result result =
        km_builtin_seal_object(backend, metadata, &secret, &ret[0], error);
    if (result == KM_BE_OK && public_metadata)
        ret[1] = public_object;
    else
        km_object_clear(&public_object);
    return result;
}

static enum km_backend_result builtin_import(struct km_backend *backend,
                                             const Kmh__Request *request, Kml__Object *ret,
                                             ProtobufCBinaryData *, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    CK_RV rv = km_key_import(&km_builtin_of(backend)->crypto, request->metadata, request->secrets,
                             request->n_secrets, &secret, error);

    KM_TRY(km_builtin_result(rv, error));
    return km_builtin_seal_object(backend, request->metadata, &secret, ret, error);
}

static enum km_backend_result builtin_reseal(struct km_backend *backend,
                                             const Kmh__Request *request, Kml__Object *ret,
                                             ProtobufCBinaryData *, struct km_error *error)
{
    struct km_builtin *b = km_builtin_of(backend);
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret copy = KM_SECRET_EMPTY;
    KM_CLEANUP(km_object_clear) Kml__Object object = KML__OBJECT__INIT;

    KM_TRY(report(unseal(b, request->object, &secret), error));
    KM_TRY(report(seal_object(b, request->metadata, &secret, &object), error));

    /* The result replaces the only record of the key, so it is opened and compared first. */
    KM_TRY(report(unseal(b, &object, &copy), error));
    if (!km_secret_equal(&secret, &copy))
        return report(KM_ERR_CORRUPT, error);

    *ret = object;
    kml__object__init(&object); /* the caller owns its fields now */
    return KM_BE_OK;
}

static enum km_backend_result builtin_reveal(struct km_backend *backend,
                                             const Kmh__Request *request, Kml__Object *,
                                             ProtobufCBinaryData *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;

    KM_TRY(km_builtin_unseal(backend, request->object, &value, error));
    return result_from_err(km_metadata_bytes(ret, value.data, value.len));
}

static km_use_fn *use_fn(const struct km_mech *mech, Kmw__CryptoRequest__Operation operation)
{
    bool is_cipher = operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT ||
                     operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT;

    switch (mech->scheme) {
    case KM_MS_NONE:
        return NULL;
    case KM_MS_PKCS1:
    case KM_MS_PSS:
    case KM_MS_OAEP:
    case KM_MS_RAW:
        return km_rsa_use;
    case KM_MS_MESSAGE:
    case KM_MS_PREHASH:
        return km_message_use;
    case KM_MS_ECDSA:
        return km_ec_use;
    default:
        return is_cipher ? km_cipher_use : km_mac_use;
    }
}

CK_RV km_builtin_use_loaded(struct km_backend *backend, struct km_loaded_key *key,
                            const struct km_mech *mech, const Kmw__CryptoRequest *use,
                            uint8_t **ret, size_t *ret_len)
{
    km_use_fn *fn = use_fn(mech, use->operation);

    return fn ? fn(&km_builtin_of(backend)->crypto, key, mech, use, ret, ret_len)
              : CKR_MECHANISM_INVALID;
}

static enum km_backend_result builtin_use(struct km_backend *backend, const Kmh__Request *request,
                                          Kml__Object *, ProtobufCBinaryData *ret,
                                          struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    const Kmw__CryptoRequest *use = request->use;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;
    bool needs_private = use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN ||
                         use->operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT;

    KM_TRY(km_builtin_load(backend, request->object, &key, error));
    if (!km_mech_accepts_key_type(mech, key->key_type) ||
        (needs_private && key->class == CKO_PUBLIC_KEY))
        return km_builtin_result(CKR_KEY_TYPE_INCONSISTENT, error);

    uint8_t *out = NULL;
    size_t out_len = 0;
    CK_RV rv = km_builtin_use_loaded(backend, key, mech, use, &out, &out_len);

    KM_TRY(km_builtin_result(rv, error));

    *ret = km_bytes(out, out_len);
    return KM_BE_OK;
}

static enum km_backend_result builtin_forget(struct km_backend *backend,
                                             const Kmh__Request *request, Kml__Object *,
                                             ProtobufCBinaryData *, struct km_error *)
{
    km_key_cache_evict_with_descendants(km_builtin_of(backend)->cache, request->object);
    return KM_BE_OK;
}

static enum km_backend_result builtin_mac(struct km_backend *backend, const Kmh__Request *request,
                                          Kml__Object *, ProtobufCBinaryData *ret,
                                          struct km_error *)
{
    uint8_t mac[KM_BACKEND_MAC_LEN];
    enum km_err err = km_keyring_mac(backend->keyring, request->purpose, request->number,
                                     request->data.data, request->data.len, mac);

    if (!err)
        err = km_metadata_bytes(ret, mac, sizeof(mac));
    km_wipe(mac, sizeof(mac));
    return result_from_err(err);
}

static enum km_backend_result builtin_status(struct km_backend *backend, const Kmh__Request *,
                                             Kml__Object *, ProtobufCBinaryData *,
                                             struct km_error *)
{
    uint8_t mac[KM_BACKEND_MAC_LEN];

    km_key_cache_evict_idle(km_builtin_of(backend)->cache, CACHE_IDLE_S);
    return result_from_err(km_keyring_mac(backend->keyring, "probe", KM_MAC_CURRENT, NULL, 0, mac));
}

static km_backend_call_fn *const handlers[] = {
    [KMH__REQUEST__OP__STATUS] = builtin_status,
    [KMH__REQUEST__OP__USE] = builtin_use,
    [KMH__REQUEST__OP__GENERATE] = builtin_generate,
    [KMH__REQUEST__OP__IMPORT] = builtin_import,
    [KMH__REQUEST__OP__RESEAL] = builtin_reseal,
    [KMH__REQUEST__OP__REVEAL] = builtin_reveal,
    [KMH__REQUEST__OP__FORGET] = builtin_forget,
    [KMH__REQUEST__OP__MAC] = builtin_mac,
    [KMH__REQUEST__OP__DERIVE] = km_builtin_derive,
    [KMH__REQUEST__OP__WRAP] = km_builtin_wrap,
    [KMH__REQUEST__OP__UNWRAP] = km_builtin_unwrap,
    [KMH__REQUEST__OP__ENCAPSULATE] = km_builtin_encapsulate,
    [KMH__REQUEST__OP__DECAPSULATE] = km_builtin_decapsulate,
};

/* --- struct km_backend_ops --- */

static enum km_backend_result builtin_call(struct km_backend *backend, const Kmh__Request *request,
                                           Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                           struct km_error *error)
{
    if ((size_t)request->op >= KM_COUNT(handlers) || !handlers[request->op])
        return KM_BE_UNSUPPORTED;
    return handlers[request->op](backend, request, ret_objects, ret_data, error);
}

static void builtin_call_batch(struct km_backend *backend, struct km_batched_request *batch,
                               size_t n)
{
    for (struct km_batched_request *item = batch; item < batch + n; item++)
        item->result = km_backend_call(backend, &item->request, NULL, &item->data, &item->error);
}

static void builtin_close(struct km_backend *backend)
{
    struct km_builtin *b = km_builtin_of(backend);

    for (size_t i = 0; i < KM_KEY_FILES; i++)
        km_secret_free(&b->files.keys[i]);
    pthread_mutex_destroy(&b->files.lock);
    pthread_mutex_destroy(&b->files.read_lock);

    km_keyring_free(b->base.keyring);
    km_key_cache_free(b->cache);
    km_algorithms_close(&b->crypto);
    free(b);
}

static const struct km_backend_ops builtin_ops = {
    .call = builtin_call,
    .call_batch = builtin_call_batch,
    .mechanism_info = km_software_mechanism_info,
    .close = builtin_close,
};

enum km_err km_builtin_open(struct km_secret *master_key, struct km_backend **ret)
{
    struct km_builtin *b = calloc(1, sizeof(*b));

    if (!b)
        return KM_ERR_NOMEM;

    b->base.ops = &builtin_ops;
    b->base.master_key_ops = &km_builtin_master_key_ops;
    pthread_mutex_init(&b->files.read_lock, NULL);
    pthread_mutex_init(&b->files.lock, NULL);
    b->cache = km_key_cache_new(CACHE_KEYS);

    enum km_err err = b->cache ? km_algorithms_open(&b->crypto) : KM_ERR_NOMEM;
    if (err == KM_OK)
        err = km_keyring_new(&b->crypto, master_key, &b->base.keyring);
    if (err != KM_OK) {
        builtin_close(&b->base);
        return err;
    }

    km_secret_free(master_key);
    *ret = &b->base;
    return KM_OK;
}
