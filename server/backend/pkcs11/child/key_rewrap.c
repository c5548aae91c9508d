/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes a new record for an existing HSM key, with other metadata or under another key set. The old
 * record is authenticated first, and the new one is tested before it is returned. Runs in the child
 * process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

/* Unwraps the key so that it can be wrapped again, and wraps it under the KEK that `to` and the
 * request's metadata select. */
static CK_RV rewrap(struct km_p11 *p11, const struct km_keyset *from, const struct km_keyset *to,
                    const Kml__Metadata *old, const Kmh__Seal *seal, const Kmh__Request *request,
                    Kml__Object *ret)
{
    CK_OBJECT_HANDLE key = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(&p11->library, &session));

    CK_RV rv = km_p11_unwrap_key(p11, session, from, old, &seal->key, true /* for_rewrap */, &key);
    if (rv == CKR_OK)
        rv = km_p11_seal(p11, session, to, request->metadata, key, ret);
    km_p11_finish_creation(p11, session, key, rv);
    return rv == CKR_OK ? km_record_test(p11, ret, request->object, KM_NO_OBJECT) : rv;
}

/* Computes a new tag and leaves the wrapped key unchanged. */
static CK_RV retag(struct km_p11 *p11, const struct km_keyset *set, const Kmh__Seal *seal,
                   Kml__Metadata *metadata, Kml__Object *ret)
{
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(&p11->library, &session));
    CK_RV rv = km_record_make(p11, session, set, metadata, seal->form, &seal->key, ret);
    km_library_session_release(&p11->library, session, rv);

    return rv == CKR_OK ? km_record_test(p11, ret, NULL, KM_NO_OBJECT) : rv;
}

/* Authenticates the request's record and unpacks its metadata. The caller frees both results, also
 * on failure. */
static enum km_backend_result open_old(struct km_p11 *p11, const Kmh__Request *request,
                                       Kml__Metadata **ret_metadata, Kmh__Seal **ret_seal,
                                       struct km_keyset *ret_set, struct km_error *error)
{
    KM_TRY(km_record_open(p11, request->object, ret_seal, ret_set, error));
    *ret_metadata = km_metadata_unpack(request->object);
    return *ret_metadata ? KM_BE_OK : KM_BE_NO_MEMORY;
}

enum km_backend_result km_p11_reseal(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    bool is_adopted = km_hsm_is_adopted(request->object);
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    KM_CLEANUP(km_message_freep) Kml__Metadata *old = NULL;
    struct km_keyset set;
    CK_RV rv;

    if (!is_adopted && !km_p11_can_seal(p11, request->metadata, error))
        return KM_BE_UNSUPPORTED;

    KM_TRY(open_old(p11, request, &old, &seal, &set, error));

    bool is_native = seal->form == KMH__SEAL__FORM__NATIVE;
    if (is_native && !km_bytes_equal(seal->key, request->metadata->id))
        return km_p11_refuse(CKR_FUNCTION_NOT_SUPPORTED, "an HSM in native mode cannot copy keys",
                             error);

    /* A token object has no wrapped key, and a wrapped key stays valid under the same KEK. */
    bool keeps_kek = km_record_kek(old) == km_record_kek(request->metadata);
    bool needs_wrap = !keeps_kek || km_p11_needs_wrap_for_secret_id(request->metadata);
    if (is_native || is_adopted || !needs_wrap)
        rv = retag(p11, &set, seal, request->metadata, &ret->object);
    else /* the old record is extractable, so its key can be wrapped again */
        rv = rewrap(p11, &set, &set, old, seal, request, &ret->object);

    return km_p11_map_refusal(p11, rv, "sealing a record", true /* can_wait */, error);
}

enum km_backend_result km_p11_rewrap(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    struct km_keyset from;
    struct km_keyset to;
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    KM_CLEANUP(km_message_freep) Kml__Metadata *old = NULL;

    KM_TRY(open_old(p11, request, &old, &seal, &from, error));

    bool is_wrapped = seal->form == KMH__SEAL__FORM__RFC5649;
    bool lacks_twin = is_wrapped && from.keys[km_record_rewrap_kek(old)] == KM_NO_OBJECT;
    if (!km_p11_get_keyset(p11, request->number, &to) || lacks_twin) {
        km_error_set(error,
                     "records of key set %u can be rewrapped only by the HSM on which keymoot hsm "
                     "rotate ran",
                     from.number);
        return KM_BE_RETRY_OTHER;
    }

    CK_RV rv;
    if (is_wrapped)
        rv = rewrap(p11, &from, &to, old, seal, request, &ret->object);
    else
        rv = retag(p11, &to, seal, request->metadata, &ret->object);
    return km_p11_map_refusal(p11, rv, "moving a key to another key set", true /* can_wait */,
                              error);
}
