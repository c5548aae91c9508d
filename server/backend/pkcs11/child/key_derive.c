/* SPDX-License-Identifier: Apache-2.0
 *
 * Derives keys from HSM keys. The base key stays in the HSM. The derived value passes through this
 * process, and is imported unless the application may read it. Runs in the child process, on any
 * thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/try.h"
#include "server/backend/builtin/derive_wrap.h"
#include "common/object/metadata.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

/* Returns a derived value in the reply if the application may read it, and otherwise imports it
 * into the HSM. */
static enum km_backend_result deliver_derived(struct km_p11 *p11, Kmh__Request *request,
                                              struct km_secret *value, struct km_p11_reply *ret,
                                              struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret encoded = KM_SECRET_EMPTY;

    if (km_p11_is_readable(request->metadata)) {
        if (km_metadata_bytes(&ret->message.data, value->data, value->len) != KM_OK)
            return KM_BE_NO_MEMORY;
        return KM_BE_OK;
    }

    error->rv = km_secret_describe(&p11->crypto, value, request->metadata, error);
    if (error->rv == CKR_OK)
        error->rv = km_value_encode(value, &encoded);
    if (error->rv != CKR_OK)
        return KM_BE_ARG;

    return km_p11_import_secret(p11, request->number, request->metadata, &encoded, &ret->object,
                                error);
}

/* Derives a temporary key in the HSM and reads its value, which must have ret->len bytes. */
static CK_RV derive_and_read(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE base,
                             CK_MECHANISM *mechanism, struct km_secret *ret)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object key = {p11, session, KM_NO_OBJECT};
    CK_ATTRIBUTE value = {CKA_VALUE, ret->data, ret->len};
    struct km_attrs attrs = {.n = 0};

    km_attrs_ulong(&attrs, CKA_CLASS, CKO_SECRET_KEY);
    km_attrs_ulong(&attrs, CKA_KEY_TYPE, CKK_GENERIC_SECRET);
    km_attrs_ulong(&attrs, CKA_VALUE_LEN, ret->len);
    km_attrs_bool(&attrs, CKA_TOKEN, false);
    km_attrs_bool(&attrs, CKA_SENSITIVE, false);
    km_attrs_bool(&attrs, CKA_EXTRACTABLE, true);

    KM_TRY(km_library_derive(&p11->library, session, mechanism, base, attrs, &key.handle));
    KM_TRY(p11->library.f->C_GetAttributeValue(session, key.handle, &value, 1));
    return value.ulValueLen == ret->len ? CKR_OK : CKR_DEVICE_ERROR;
}

static CK_RV derive_in_hsm(struct km_p11 *p11, const struct km_loaded_key *base,
                           CK_MECHANISM *mechanism, struct km_secret *ret)
{
    CK_SESSION_HANDLE session;

    KM_TRY(km_library_session_take(&p11->library, &session));
    CK_RV rv = derive_and_read(p11, session, base->handle, mechanism, ret);
    km_library_session_release(&p11->library, session, rv);
    return rv;
}

struct agreement {
    const struct km_loaded_key *base;
    const struct km_mech *mech;
    uint8_t der[KM_POINT_DER_MAX]; /* the peer's point */
    size_t header_len;
    struct km_secret *secret;
};

/* The standard requires HSMs to accept the raw point. Those that also accept DER may mistake a raw
 * point for it, and some accept nothing else. */
static CK_RV agree(struct km_p11 *p11, void *arg)
{
    struct agreement *a = arg;
    size_t len = a->base->param_set->public_len;
    CK_ECDH1_DERIVE_PARAMS ecdh = {CKD_NULL, 0, NULL, len, a->der + a->header_len};
    CK_MECHANISM mechanism = {a->mech->type, &ecdh, sizeof(ecdh)};

    CK_RV raw_rv = derive_in_hsm(p11, a->base, &mechanism, a->secret);
    if (km_fault_of(raw_rv) != KM_FAULT_INPUT && km_fault_of(raw_rv) != KM_FAULT_AMBIGUOUS)
        return raw_rv;

    /* An HSM that has failed for a moment may reject DER, which is not the client's fault. */
    ecdh = (CK_ECDH1_DERIVE_PARAMS){CKD_NULL, 0, NULL, a->header_len + len, a->der};
    CK_RV rv = derive_in_hsm(p11, a->base, &mechanism, a->secret);
    return km_fault_of(rv) == KM_FAULT_INPUT ? raw_rv : rv;
}

/* The control for a Montgomery curve: u = 9 is of large order on both (RFC 7748). */
static CK_RV agree_with_valid_point(struct km_p11 *p11, void *arg)
{
    struct agreement valid = *(struct agreement *)arg;

    memset(valid.der + valid.header_len, 0, valid.base->param_set->public_len);
    valid.der[valid.header_len] = 9;
    return agree(p11, &valid);
}

/* The shared secret leaves the HSM, because all key derivation functions are computed here. */
CK_RV km_p11_agree(struct km_p11 *p11, const struct km_loaded_key *base, const struct km_mech *mech,
                   const Kmw__Mechanism *param, struct km_secret *ret, struct km_error *error)
{
    struct agreement a = {.base = base, .mech = mech, .secret = ret};

    if (base->key_type != CKK_EC && base->key_type != CKK_EC_MONTGOMERY)
        return CKR_KEY_TYPE_INCONSISTENT;

    a.header_len = km_point_der_header(a.der, base->param_set->public_len);
    if (!km_ecdh_peer(base->param_set, &param->public_data, a.der + a.header_len)) {
        km_error_set(error, "%s: public_data must be a point on the key's curve", mech->name);
        return CKR_MECHANISM_PARAM_INVALID;
    }

    if (km_secret_new(ret, base->param_set->secret_len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    /* km_ecdh_peer has validated any point but one of small order on a Montgomery curve. */
    CK_RV verdict = base->key_type == CKK_EC ? CKR_OK : CKR_MECHANISM_PARAM_INVALID;
    return km_p11_try(p11, &(struct km_p11_trial){agree, agree_with_valid_point, &a, verdict});
}

static CK_RV encrypt_data(struct km_p11 *p11, const struct km_loaded_key *base,
                          const struct km_mech *mech, const Kmw__Mechanism *param,
                          struct km_secret *ret)
{
    const ProtobufCBinaryData *data = &param->shared_data;
    CK_KEY_DERIVATION_STRING_DATA ecb = {data->data, data->len};
    CK_AES_CBC_ENCRYPT_DATA_PARAMS cbc = {{0}, data->data, data->len};

    if (base->key_type != CKK_AES)
        return CKR_KEY_TYPE_INCONSISTENT;
    if (km_secret_new(ret, data->len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (mech->type != CKM_AES_CBC_ENCRYPT_DATA)
        return derive_in_hsm(p11, base, &(CK_MECHANISM){mech->type, &ecb, sizeof(ecb)}, ret);

    memcpy(cbc.iv, param->iv.data, sizeof(cbc.iv));
    return derive_in_hsm(p11, base, &(CK_MECHANISM){mech->type, &cbc, sizeof(cbc)}, ret);
}

/* Computes the new key's value from the HSM's output. */
static CK_RV finish(const struct km_mech *mech, const Kmw__Mechanism *param,
                    const struct km_secret *derived, const Kml__Metadata *metadata,
                    struct km_secret *ret)
{
    bool is_ecdh = mech->scheme == KM_MS_ECDH;
    size_t default_len = is_ecdh ? km_ecdh_default_len(param, derived->len) : derived->len;
    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, default_len);

    if (!km_secret_len_is_valid(metadata->key_type, len) || (!is_ecdh && len > derived->len))
        return CKR_KEY_SIZE_RANGE;
    if (km_secret_new(ret, len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (is_ecdh)
        return km_ecdh_finish(derived, param, ret);

    memcpy(ret->data, derived->data, len);
    return CKR_OK;
}

enum km_backend_result km_p11_derive(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret derived = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;
    const struct km_mech *mech = km_mech(request->mechanism);
    struct km_loaded_key *base = NULL;
    CK_RV rv;

    if (mech->scheme != KM_MS_ECDH && mech->scheme != KM_MS_ENCRYPT_DATA)
        return km_p11_refuse(
            CKR_MECHANISM_INVALID,
            "HSM keys support derivation only with ECDH and CKM_AES_..._ENCRYPT_DATA", error);

    KM_TRY(km_p11_check_offered(p11->library.conf, mech, error));
    KM_TRY(km_p11_load(p11, request->object, &base, error));
    if (mech->scheme == KM_MS_ECDH)
        rv = km_p11_agree(p11, base, mech, request->param, &derived, error);
    else
        rv = encrypt_data(p11, base, mech, request->param, &derived);
    km_loaded_key_release(base);

    KM_TRY(km_p11_map_error(p11, rv, "deriving a key", KM_BE_REFUSED, error));
    assert(rv == CKR_OK);

    error->rv = finish(mech, request->param, &derived, request->metadata, &value);
    if (error->rv != CKR_OK)
        return KM_BE_ARG;

    return deliver_derived(p11, request, &value, ret, error);
}
