/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the templates of keys, loads a record's key into the HSM, and destroys native keys.
 * Unwrapped keys are session objects, extractable only if their record says so. The cache shares
 * them by reference count. When the last reference is released, the key is put on the `evicted`
 * list, because destroying it may take a network round trip and must not happen under the cache's
 * locks. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/pkcs11/child/adopt.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <stdlib.h>

static CK_KEY_TYPE hsm_key_type(CK_KEY_TYPE type)
{
    if (km_key_type_is_asymmetric(type) || type == CKK_AES)
        return type;
    return CKK_GENERIC_SECRET; /* HMAC keys */
}

/* Returns the usage attributes that apply to the key type, terminated by 0. HSMs reject the
 * others, even with the value false. */
static const CK_ATTRIBUTE_TYPE *uses_of(CK_KEY_TYPE type)
{
    static const CK_ATTRIBUTE_TYPE of_rsa[] = {CKA_SIGN, CKA_DECRYPT, CKA_UNWRAP, 0};
    static const CK_ATTRIBUTE_TYPE of_curves[] = {CKA_SIGN, CKA_DERIVE, 0};
    static const CK_ATTRIBUTE_TYPE of_hmac[] = {CKA_SIGN, CKA_VERIFY, CKA_DERIVE, 0};
    static const CK_ATTRIBUTE_TYPE of_aes[] = {CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN,   CKA_VERIFY,
                                               CKA_WRAP,    CKA_UNWRAP,  CKA_DERIVE, 0};

    if (type == CKK_RSA)
        return of_rsa;
    if (type == CKK_AES)
        return of_aes;
    return km_key_type_is_asymmetric(type) ? of_curves : of_hmac;
}

CK_ATTRIBUTE_TYPE km_key_test_use(const Kml__Metadata *metadata)
{
    return metadata->key_type == CKK_AES ? CKA_ENCRYPT : CKA_SIGN;
}

static bool permits(const Kml__Metadata *metadata, enum km_key_disposition disposition,
                    CK_ATTRIBUTE_TYPE use)
{
    if (disposition == KM_DISPOSITION_TEST_AND_WRAP && use == km_key_test_use(metadata))
        return true;
    if (use == CKA_SIGN && km_metadata_bool(metadata, CKA_SIGN_RECOVER, false))
        return true;

    return km_metadata_bool(metadata, use, false);
}

/* Returns the point at the end of an EC key's SubjectPublicKeyInfo, or nothing. */
static ProtobufCBinaryData ec_point_of(const Kml__Metadata *metadata)
{
    const struct km_param_set *curve = km_metadata_param_set(metadata);
    const Kml__Attr *info = km_metadata_find(metadata, CKA_PUBLIC_KEY_INFO);

    if (metadata->key_type != CKK_EC || !curve || !info || info->value.len < curve->public_len)
        return (ProtobufCBinaryData){0, NULL};
    return km_bytes(info->value.data + info->value.len - curve->public_len, curve->public_len);
}

void km_key_template(const struct km_hsm_conf *conf, const Kml__Metadata *metadata, bool is_token,
                     enum km_key_disposition disposition, struct km_attrs *ret)
{
    CK_KEY_TYPE type = hsm_key_type(metadata->key_type);
    char label[KM_NATIVE_LABEL_SIZE];

    ret->ec_point = ec_point_of(metadata);
    km_attrs_ulong(ret, CKA_CLASS, metadata->class_);
    km_attrs_ulong(ret, CKA_KEY_TYPE, type);
    km_attrs_bool(ret, CKA_TOKEN, is_token);
    if (is_token) {
        ret->is_cloned = true;
        km_attrs_bytes(ret, CKA_ID, metadata->id.data, metadata->id.len);
        km_attrs_text(ret, CKA_LABEL, "%s", km_native_label(conf, metadata->mark, label));
    }

    km_attrs_bool(ret, CKA_PRIVATE,
                  is_token || disposition != KM_DISPOSITION_KEEP || !conf->quirks.encrypts_private);
    km_attrs_bool(ret, CKA_SENSITIVE, disposition != KM_DISPOSITION_READ);
    km_attrs_bool(ret, CKA_EXTRACTABLE,
                  disposition != KM_DISPOSITION_KEEP ||
                      km_metadata_bool(metadata, CKA_EXTRACTABLE, false));

    for (const CK_ATTRIBUTE_TYPE *use = uses_of(type); *use != 0; use++)
        km_attrs_bool(ret, *use, permits(metadata, disposition, *use));
}

enum km_keyset_role km_record_kek(const Kml__Metadata *metadata)
{
    bool is_private = metadata->class_ == CKO_PRIVATE_KEY;

    if (km_metadata_bool(metadata, CKA_EXTRACTABLE, false))
        return is_private ? KM_KR_PRIVATE_OPEN : KM_KR_SECRET_OPEN;
    return is_private ? KM_KR_PRIVATE : KM_KR_SECRET;
}

enum km_keyset_role km_record_rewrap_kek(const Kml__Metadata *metadata)
{
    if (km_metadata_bool(metadata, CKA_EXTRACTABLE, false))
        return km_record_kek(metadata);
    return metadata->class_ == CKO_PRIVATE_KEY ? KM_KR_PRIVATE_TWIN : KM_KR_SECRET_TWIN;
}

CK_RV km_p11_unwrap_key(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                        const Kml__Metadata *metadata, const ProtobufCBinaryData *wrapped,
                        bool for_rewrap, CK_OBJECT_HANDLE *ret)
{
    const struct km_hsm_quirks *quirks = &p11->library.conf->quirks;
    CK_MECHANISM mechanism = {quirks->wrap_mechanism, NULL, 0};
    struct km_wrapped_key key = {wrapped->data, wrapped->len,
                                 km_metadata_ulong(metadata, CKA_VALUE_LEN, 0)};
    enum km_keyset_role kek = km_record_kek(metadata);
    struct km_attrs attrs = {.n = 0};

    if (for_rewrap)
        kek = km_record_rewrap_kek(metadata);
    km_key_template(p11->library.conf, metadata, false /* is_token */,
                    for_rewrap ? KM_DISPOSITION_WRAP : KM_DISPOSITION_KEEP, &attrs);
    return km_library_unwrap(&p11->library, session, &mechanism, set->keys[kek], key, attrs, ret);
}

/* --- deferred destruction --- */

static void on_release(void *arg, unsigned long handle)
{
    struct km_p11 *p11 = arg;

    pthread_mutex_lock(&p11->evicted_lock);
    if (p11->n_evicted == p11->evicted_capacity) {
        size_t max = p11->evicted_capacity > 0 ? 2 * p11->evicted_capacity : 64;
        CK_OBJECT_HANDLE *grown = realloc(p11->evicted, max * sizeof(*grown));
        if (grown) {
            p11->evicted = grown;
            p11->evicted_capacity = max;
        }
    }

    /* Without memory for the list, the key stays in the HSM until the library is finalized. */
    if (p11->n_evicted < p11->evicted_capacity)
        p11->evicted[p11->n_evicted++] = handle;
    pthread_mutex_unlock(&p11->evicted_lock);
}

void km_p11_destroy_evicted(struct km_p11 *p11)
{
    CK_SESSION_HANDLE session;

    pthread_mutex_lock(&p11->evicted_lock);
    KM_CLEANUP(km_freep) CK_OBJECT_HANDLE *evicted = KM_TAKE(p11->evicted);
    size_t n = p11->n_evicted;
    p11->n_evicted = 0;
    p11->evicted_capacity = 0;
    pthread_mutex_unlock(&p11->evicted_lock);

    if (n == 0 || km_library_session_take(&p11->library, &session) != CKR_OK)
        return;

    for (size_t i = 0; i < n; i++)
        p11->library.f->C_DestroyObject(session, evicted[i]);
    km_library_session_release(&p11->library, session, CKR_OK);
}

/* --- loading --- */

/* Finds the token object with this CKA_ID (native mode). */
static CK_RV find_native(struct km_p11 *p11, CK_SESSION_HANDLE session,
                         const Kml__Metadata *metadata, const ProtobufCBinaryData *id,
                         CK_OBJECT_HANDLE *ret)
{
    struct km_attrs attrs = {.n = 0};
    CK_ULONG n = 0;

    km_attrs_ulong(&attrs, CKA_CLASS, metadata->class_);
    km_attrs_bytes(&attrs, CKA_ID, id->data, id->len);

    km_p11_lock_objects(p11);
    CK_RV rv = km_object_find(&p11->library, session, attrs.list, attrs.n, ret, 1, &n);
    km_p11_unlock_objects(p11);
    if (rv == CKR_OK && n == 0)
        *ret = KM_NO_OBJECT;
    return rv;
}

CK_RV km_p11_fetch(struct km_p11 *p11, const struct km_keyset *set, const Kml__Metadata *metadata,
                   const Kmh__Seal *seal, CK_OBJECT_HANDLE *ret)
{
    CK_SESSION_HANDLE session;
    CK_RV rv;

    KM_TRY(km_library_session_take(&p11->library, &session));
    if (seal->form == KMH__SEAL__FORM__NATIVE)
        rv = find_native(p11, session, metadata, &seal->key, ret);
    else if (seal->form == KMH__SEAL__FORM__ADOPTED)
        rv = km_adopted_find(p11, session, metadata, &seal->key, ret);
    else
        rv =
            km_p11_unwrap_key(p11, session, set, metadata, &seal->key, false /* for_rewrap */, ret);

    km_library_session_release(&p11->library, session, rv);
    return rv;
}

enum km_backend_result km_p11_check_unused_id(struct km_p11 *p11, const Kml__Metadata *metadata,
                                              struct km_error *error)
{
    const Kmh__Seal seal = {.form = KMH__SEAL__FORM__NATIVE, .key = metadata->id};
    CK_OBJECT_HANDLE existing = KM_NO_OBJECT;

    CK_RV rv = km_p11_fetch(p11, NULL /* set */, metadata, &seal, &existing);
    if (rv != CKR_OK || existing == KM_NO_OBJECT)
        return km_p11_map_error(p11, rv, "searching for a key", KM_BE_UNAVAILABLE, error);

    km_fail_rv(error, CKR_ACTION_PROHIBITED, "the HSM already has a key with the new key's id");
    return KM_BE_ARG;
}

static CK_RV destroy_native(struct km_p11 *p11, CK_SESSION_HANDLE session,
                            const Kml__Metadata *metadata, const ProtobufCBinaryData *id)
{
    CK_OBJECT_HANDLE key;

    KM_TRY(find_native(p11, session, metadata, id, &key));
    return key == KM_NO_OBJECT ? CKR_OK : p11->library.f->C_DestroyObject(session, key);
}

enum km_backend_result km_p11_destroy(struct km_p11 *p11, Kmh__Request *request,
                                      struct km_p11_reply *ret, struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    CK_SESSION_HANDLE session;
    struct km_keyset set;

    (void)ret;
    if (!km_hsm_is_native(request->object)) {
        error->rv = CKR_ARGUMENTS_BAD;
        return KM_BE_ARG;
    }

    km_key_cache_evict(p11->cache, request->object);
    KM_TRY(km_record_open(p11, request->object, &seal, &set, error));

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(request->object);
    CK_RV rv = metadata ? km_library_session_take(&p11->library, &session) : CKR_HOST_MEMORY;
    if (rv == CKR_OK) {
        rv = destroy_native(p11, session, metadata, &seal->key);
        /* The same destruction may have been cloned from another HSM at that moment. */
        if (rv != CKR_OK)
            rv = destroy_native(p11, session, metadata, &seal->key);
        km_library_session_release(&p11->library, session, rv);
    }

    return km_p11_map_error(p11, rv, "destroying a key", KM_BE_REFUSED, error);
}

/* Creates the cache entry from the metadata, without calling the HSM. */
static struct km_loaded_key *new_loaded_key(struct km_p11 *p11, const Kml__Metadata *metadata,
                                            const Kmh__Seal *seal, CK_OBJECT_HANDLE handle)
{
    struct km_loaded_key *key = km_loaded_key_new(metadata->class_, metadata->key_type);
    const Kml__Attr *modulus = km_metadata_find(metadata, CKA_MODULUS);

    if (!key)
        return NULL;

    key->param_set = km_metadata_param_set(metadata);
    if (key->param_set)
        key->len = key->param_set->secret_len;
    else
        key->len = modulus ? modulus->value.len : km_metadata_ulong(metadata, CKA_VALUE_LEN, 0);

    /* The public key checks the HSM's results. The record's public key was validated, so only the
     * allocation can fail. */
    if (modulus && km_pubkey_load(metadata, &key->pkey, NULL) != CKR_OK) {
        km_loaded_key_release(key);
        return NULL;
    }

    key->has_ancestors = metadata->n_ancestors > 0;
    key->handle = handle;
    if (seal->form == KMH__SEAL__FORM__RFC5649) /* token objects stay in the HSM */
        key->on_release = on_release;
    key->arg = p11;
    return key;
}

enum km_backend_result km_p11_load(struct km_p11 *p11, const Kml__Object *object,
                                   struct km_loaded_key **ret, struct km_error *error)
{
    struct km_loaded_key *key = km_key_cache_get(p11->cache, object);
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    CK_OBJECT_HANDLE handle = KM_NO_OBJECT;
    struct km_keyset set;

    if (key) {
        *ret = key;
        return KM_BE_OK;
    }

    km_p11_destroy_evicted(p11);
    KM_TRY(km_record_open(p11, object, &seal, &set, error));

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);
    CK_RV rv = metadata ? km_p11_fetch(p11, &set, metadata, seal, &handle) : CKR_HOST_MEMORY;
    if (km_fault_of(rv) == KM_FAULT_FULL) {
        km_key_cache_evict_all(p11->cache);
        km_p11_destroy_evicted(p11);
        rv = metadata ? km_p11_fetch(p11, &set, metadata, seal, &handle) : CKR_HOST_MEMORY;
    }

    if (rv != CKR_OK && seal->form == KMH__SEAL__FORM__RFC5649)
        return km_p11_map_refusal(p11, rv, "loading a key", false /* can_wait */, error);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "loading a key", KM_BE_UNAVAILABLE, error);
    if (handle == KM_NO_OBJECT) {
        km_fail_rv(error, CKR_KEY_HANDLE_INVALID,
                   "this HSM does not have the key, or has not received it yet");
        return KM_BE_RETRY_OTHER;
    }

    key = new_loaded_key(p11, metadata, seal, handle);
    if (!key)
        return KM_BE_NO_MEMORY;

    km_key_cache_put(p11->cache, object, key);
    *ret = key;
    return KM_BE_OK;
}
