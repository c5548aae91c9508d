/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WrapKey and C_UnwrapKey inside the HSM. Which key may go out under which other one is the
 * service's to say; here a wrapped key leaves, and never a value. RSA_AES_KEY_WRAP, by which clouds
 * take keys in, is put together from the two mechanisms that it consists of, so HSMs need not know
 * it.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "server/object/metadata.h"
#include "server/object/pubkey.h"

#include <stdlib.h>

#define WRAPPED_MAX 16384
#define UNWRAP_MAX \
    2560 /* bytes; RSA-4096 needs 2400. Longer numbers could keep the HSM busy for minutes */
#define VALUE_MAX 4096 /* bytes of a value that is read */
#define SEMIBLOCK 8    /* wrapped keys are longer by it */

/* A key that is in the HSM for one operation: a loaded one, or one made for it. */
struct guest {
    CK_OBJECT_HANDLE handle;
    struct km_loaded_key *loaded;
};

static void release(struct km_p11 *p11, CK_SESSION_HANDLE session, struct guest *guest)
{
    if (!guest->loaded && guest->handle != KM_NO_OBJECT)
        p11->library.f->C_DestroyObject(session, guest->handle);
    km_loaded_key_release(guest->loaded);
}

static enum km_backend_result load(struct km_p11 *p11, const Kml__Object *object, struct guest *ret,
                                   struct km_error *error)
{
    enum km_backend_result result = km_p11_load(p11, object, &ret->loaded, error);

    if (result == KM_BE_OK)
        ret->handle = ret->loaded->handle;
    return result;
}

static const CK_ULONG secret_class = CKO_SECRET_KEY, public_class = CKO_PUBLIC_KEY, aes = CKK_AES,
                      rsa = CKK_RSA;

/* --- wrapping */

bool km_p11_wraps_by(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_KW || mech->scheme == KM_MS_KWP || mech->scheme == KM_MS_OAEP ||
           mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_RSA_AES_WRAP;
}

/* The public key of a record without a seal. */
static CK_RV bring_public(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Object *object,
                          struct guest *ret)
{
    Kml__Metadata *metadata =
        kml__metadata__unpack(NULL, object->metadata.len, object->metadata.data);
    const Kml__Attr *n = metadata ? km_metadata_find(metadata, CKA_MODULUS) : NULL;
    const Kml__Attr *e = metadata ? km_metadata_find(metadata, CKA_PUBLIC_EXPONENT) : NULL;
    struct km_attrs attrs = {.n = 0};
    CK_RV rv = !metadata ? CKR_HOST_MEMORY : CKR_WRAPPING_KEY_TYPE_INCONSISTENT;

    if (n && e) {
        km_attrs_ulong(&attrs, CKA_CLASS, &public_class);
        km_attrs_ulong(&attrs, CKA_KEY_TYPE, &rsa);
        km_attrs_bytes(&attrs, CKA_MODULUS, n->value.data, n->value.len);
        km_attrs_bytes(&attrs, CKA_PUBLIC_EXPONENT, e->value.data, e->value.len);
        km_attrs_bool(&attrs, CKA_TOKEN, false);
        km_attrs_bool(&attrs, CKA_PRIVATE, false);
        km_attrs_bool(&attrs, CKA_WRAP, true);
        km_attrs_bool(&attrs, CKA_ENCRYPT, false);
        km_attrs_bool(&attrs, CKA_VERIFY, false);
        rv = p11->library.f->C_CreateObject(session, attrs.list, attrs.n, &ret->handle);
    }

    if (metadata)
        kml__metadata__free_unpacked(metadata, NULL);
    return rv;
}

/* A key that the built-in back end keeps: its attributes came with the call. */
static CK_RV bring_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kmh__Call *call,
                          struct guest *ret)
{
    Kmw__Template *secrets = kmw__template__unpack(NULL, call->data.len, call->data.data);
    CK_RV rv = CKR_HOST_MEMORY;

    if (secrets && call->metadata->class_ == CKO_SECRET_KEY &&
        km_metadata_ulong(call->metadata, CKA_VALUE_LEN, 0) % SEMIBLOCK != 0)
        rv = CKR_KEY_SIZE_RANGE; /* SoftHSMv2 would add zeros */
    else if (secrets)
        rv = km_p11_create(p11, session, call->metadata, secrets, false /* token */, KM_KF_WRAPPED,
                           &ret->handle);

    km_p11_secrets_free(secrets);
    return rv;
}

/* The AES key between the RSA pair and the key (PKCS#11 v3.2 6.1.23). */
static void describe_temporary(struct km_attrs *attrs, bool wraps)
{
    km_attrs_ulong(attrs, CKA_CLASS, &secret_class);
    km_attrs_ulong(attrs, CKA_KEY_TYPE, &aes);
    km_attrs_bool(attrs, CKA_TOKEN, false);
    km_attrs_bool(attrs, CKA_PRIVATE, true);
    km_attrs_bool(attrs, CKA_SENSITIVE, true);
    km_attrs_bool(attrs, CKA_EXTRACTABLE, wraps);
    km_attrs_bool(attrs, CKA_WRAP, wraps);
    km_attrs_bool(attrs, CKA_UNWRAP, !wraps);
    km_attrs_bool(attrs, CKA_ENCRYPT, false);
    km_attrs_bool(attrs, CKA_DECRYPT, false);
    km_attrs_bool(attrs, CKA_SIGN, false);
    km_attrs_bool(attrs, CKA_VERIFY, false);
}

static CK_RV wrap_rsa_aes(struct km_p11 *p11, CK_SESSION_HANDLE session, struct km_plan *oaep,
                          CK_ULONG bits, CK_OBJECT_HANDLE with, CK_OBJECT_HANDLE key, uint8_t *ret,
                          CK_ULONG *ret_len)
{
    CK_FUNCTION_LIST *f = p11->library.f;
    CK_MECHANISM generate = {CKM_AES_KEY_GEN, NULL, 0};
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    CK_ULONG len = bits / 8;
    CK_ULONG metadata_len = *ret_len;
    CK_ULONG tail_len;
    CK_OBJECT_HANDLE temporary = KM_NO_OBJECT;
    struct km_attrs attrs = {.n = 0};
    CK_RV rv;

    describe_temporary(&attrs, true);
    km_attrs_ulong(&attrs, CKA_VALUE_LEN, &len);
    rv = f->C_GenerateKey(session, &generate, attrs.list, attrs.n, &temporary);
    if (rv == CKR_OK)
        rv = f->C_WrapKey(session, &oaep->mechanism, with, temporary, ret, &metadata_len);
    if (rv == CKR_OK) {
        tail_len = *ret_len - metadata_len;
        rv = f->C_WrapKey(session, &kwp, temporary, key, ret + metadata_len, &tail_len);
        *ret_len = metadata_len + tail_len;
    }

    if (temporary != KM_NO_OBJECT)
        f->C_DestroyObject(session, temporary);
    return rv;
}

static CK_RV wrap(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_mech *mech,
                  const Kmw__Mechanism *param, CK_OBJECT_HANDLE with, CK_OBJECT_HANDLE key,
                  ProtobufCBinaryData *ret)
{
    CK_ULONG len = WRAPPED_MAX;
    uint8_t *out = malloc(len);
    struct km_plan plan;
    CK_RV rv = out ? km_p11_plan(p11->library.conf, mech, param, false, &plan) : CKR_HOST_MEMORY;

    if (rv == CKR_OK)
        rv = mech->scheme == KM_MS_RSA_AES_WRAP
                 ? wrap_rsa_aes(p11, session, &plan, param->bits, with, key, out, &len)
                 : p11->library.f->C_WrapKey(session, &plan.mechanism, with, key, out, &len);
    if (rv == CKR_OK)
        *ret = (ProtobufCBinaryData){len, out};
    else
        free(out);
    return rv;
}

enum km_backend_result km_p11_wrap(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                   struct km_error *error)
{
    const struct km_mech *mech = km_mech(call->mechanism);
    struct guest with = {KM_NO_OBJECT, NULL};
    struct guest key = {KM_NO_OBJECT, NULL};
    enum km_backend_result result = KM_BE_OK;
    CK_SESSION_HANDLE session;
    CK_RV rv;

    error->rv = CKR_MECHANISM_INVALID;
    if (!mech || !call->object || !call->param || (!call->other && !call->metadata))
        return KM_BE_ARG;
    if (!km_p11_wraps_by(mech))
        return km_p11_refuse(CKR_MECHANISM_INVALID, "an HSM wraps by AES key wrap and RSA only",
                             error);

    rv = km_session_take(&p11->library, &session);
    if (rv != CKR_OK)
        return km_p11_judge(p11, rv, "wrapping a key", KM_BE_UNAVAILABLE, error);
    if (call->object->seal.len > 0)
        result = load(p11, call->object, &with, error);
    else
        rv = bring_public(p11, session, call->object, &with);
    if (result == KM_BE_OK && rv == CKR_OK && call->other)
        result = load(p11, call->other, &key, error);
    else if (result == KM_BE_OK && rv == CKR_OK)
        rv = bring_secret(p11, session, call, &key);
    if (result == KM_BE_OK && rv == CKR_OK)
        rv = wrap(p11, session, mech, call->param, with.handle, key.handle, &ret->message.data);

    release(p11, session, &with);
    release(p11, session, &key);
    km_session_give(&p11->library, session, rv);
    return result == KM_BE_OK ? km_p11_judge(p11, rv, "wrapping a key", KM_BE_ARG, error) : result;
}

/* --- unwrapping */

/* The value of a key that the program may read. */
static CK_RV read_value(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                        ProtobufCBinaryData *ret)
{
    CK_ATTRIBUTE value = {CKA_VALUE, malloc(VALUE_MAX), VALUE_MAX};
    CK_RV rv = value.pValue ? p11->library.f->C_GetAttributeValue(session, key, &value, 1)
                            : CKR_HOST_MEMORY;

    if (rv == CKR_OK && value.ulValueLen == 0)
        rv = CKR_WRAPPED_KEY_INVALID;
    if (rv == CKR_OK)
        *ret = (ProtobufCBinaryData){value.ulValueLen, value.pValue};
    else
        free(value.pValue);
    return rv;
}

/* Adds the public key, which signatures by `key` must prove. The template must not contradict it.
 */
static CK_RV describe_private(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                              Kml__Metadata *metadata, struct km_error *error)
{
    Kml__Metadata public = KML__METADATA__INIT;
    const struct km_param_set *param_set;
    EVP_PKEY *pkey = NULL;
    CK_RV rv;

    public.class_ = CKO_PUBLIC_KEY;
    public.key_type = metadata->key_type;
    if (metadata->key_type == CKK_RSA) {
        rv = km_p11_copy_attr(p11, session, key, CKA_MODULUS, &public);
        if (rv == CKR_OK)
            rv = km_p11_copy_attr(p11, session, key, CKA_PUBLIC_EXPONENT, &public);
    } else {
        rv = km_p11_copy_attr(p11, session, key, CKA_EC_PARAMS, &public);
        param_set = km_metadata_param_set(&public);
        if (rv == CKR_OK)
            rv = param_set && param_set->key_type == CKK_EC
                     ? km_p11_ec_point(p11, key, param_set, &public, error)
                     : CKR_CURVE_NOT_SUPPORTED;
    }

    if (rv == CKR_OK)
        rv = km_pubkey_load(&public, &pkey);
    if (rv == CKR_OK && metadata->key_type == CKK_RSA &&
        (EVP_PKEY_get_bits(pkey) < KM_RSA_BITS_MIN || EVP_PKEY_get_bits(pkey) > KM_RSA_BITS_MAX))
        rv = CKR_WRAPPED_KEY_LEN_RANGE;
    if (rv == CKR_OK && metadata->key_type == CKK_RSA)
        rv = km_p11_check_rsa_pair(p11, key, pkey, error);
    if (rv == CKR_OK)
        rv = km_pubkey_describe(pkey, metadata);

    EVP_PKEY_free(pkey);
    km_metadata_remove(&public, CKA_MODULUS);
    km_metadata_remove(&public, CKA_PUBLIC_EXPONENT);
    km_metadata_remove(&public, CKA_EC_PARAMS);
    km_metadata_remove(&public, CKA_EC_POINT);
    free(public.attrs);
    return rv;
}

static CK_RV describe_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                             CK_ULONG len, Kml__Metadata *metadata, struct km_error *error)
{
    if (len == 0) {
        km_error_set(error, "the HSM does not tell how long the unwrapped key is: the template "
                            "needs CKA_VALUE_LEN");
        return CKR_TEMPLATE_INCOMPLETE;
    }

    if (km_metadata_ulong(metadata, CKA_VALUE_LEN, len) != len)
        return CKR_TEMPLATE_INCONSISTENT;
    if (!km_secret_len_is_valid(metadata->key_type, len))
        return CKR_WRAPPED_KEY_LEN_RANGE;

    return km_metadata_put_ulong(metadata, CKA_VALUE_LEN, len) == KM_OK
               ? km_p11_describe_secret(p11, session, key, metadata)
               : CKR_HOST_MEMORY;
}

/* The HSM forgets how long a secret is; a first record of it tells. */
static CK_RV describe_wrapped(struct km_p11 *p11, CK_SESSION_HANDLE session,
                              const struct km_keyset *set, CK_OBJECT_HANDLE key,
                              Kml__Metadata *metadata, struct km_error *error)
{
    Kml__Object first = KML__OBJECT__INIT;
    Kmh__Seal *seal;
    CK_RV rv;

    if (metadata->class_ == CKO_PRIVATE_KEY)
        return describe_private(p11, session, key, metadata, error);

    rv = km_p11_seal(p11, session, set, metadata, key, &first);
    if (rv != CKR_OK)
        return rv;

    seal = km_record_read(&first);
    rv = seal ? describe_secret(p11, session, key, seal->key.len - SEMIBLOCK, metadata, error)
              : CKR_HOST_MEMORY;
    if (seal)
        kmh__seal__free_unpacked(seal, NULL);

    free(first.metadata.data);
    free(first.seal.data);
    return rv;
}

static CK_RV unwrap_rsa_aes(struct km_p11 *p11, CK_SESSION_HANDLE session, struct km_plan *oaep,
                            const struct km_loaded_key *with, const ProtobufCBinaryData *wrapped,
                            struct km_attrs *attrs, CK_OBJECT_HANDLE *ret)
{
    CK_FUNCTION_LIST *f = p11->library.f;
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    CK_OBJECT_HANDLE temporary = KM_NO_OBJECT;
    struct km_attrs between = {.n = 0};
    CK_RV rv;

    describe_temporary(&between, false);
    rv = f->C_UnwrapKey(session, &oaep->mechanism, with->handle, wrapped->data, with->len,
                        between.list, between.n, &temporary);
    if (rv == CKR_OK)
        rv = f->C_UnwrapKey(session, &kwp, temporary, wrapped->data + with->len,
                            wrapped->len - with->len, attrs->list, attrs->n, ret);
    if (temporary != KM_NO_OBJECT)
        f->C_DestroyObject(session, temporary);
    return rv;
}

/* One C_UnwrapKey of a program. */
struct unwrapping {
    const struct km_mech *mech;
    const struct km_loaded_key *with;
    Kmh__Call *call;
};

static CK_RV check_wrapped_len(const struct unwrapping *u, struct km_error *error)
{
    size_t rsa_len = u->mech->scheme == KM_MS_RSA_AES_WRAP ? u->with->len : 0;

    if (u->call->data.len > rsa_len && u->call->data.len <= rsa_len + UNWRAP_MAX)
        return CKR_OK;

    km_error_set(error, "a wrapped key for an HSM must be %zu to %zu bytes", rsa_len + 1,
                 rsa_len + UNWRAP_MAX);
    return CKR_WRAPPED_KEY_LEN_RANGE;
}

static CK_RV bring_wrapped(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct unwrapping *u, enum km_key_fate fate, CK_OBJECT_HANDLE *ret,
                           struct km_error *error)
{
    const ProtobufCBinaryData *wrapped = &u->call->data;
    struct km_attrs attrs = {.n = 0};
    struct km_key_text text;
    struct km_plan plan;
    CK_RV rv = km_p11_plan(p11->library.conf, u->mech, u->call->param, false, &plan);

    if (rv == CKR_OK)
        rv = check_wrapped_len(u, error);
    if (rv != CKR_OK)
        return rv;

    km_key_template(p11->library.conf, u->call->metadata, fate == KM_KF_STAYS /* token */, fate,
                    &text, &attrs);
    rv = u->mech->scheme == KM_MS_RSA_AES_WRAP
             ? unwrap_rsa_aes(p11, session, &plan, u->with, wrapped, &attrs, ret)
             : p11->library.f->C_UnwrapKey(session, &plan.mechanism, u->with->handle, wrapped->data,
                                           wrapped->len, attrs.list, attrs.n, ret);
    return km_fault_of(rv) == KM_FAULT_UNCLEAR && km_p11_is_well(p11) ? CKR_WRAPPED_KEY_INVALID
                                                                      : rv;
}

/* Bytes of a secret that stays in the HSM: what that says; where it has forgotten, what follows
 * from the wrapped key, or else the template's word. 0: nobody tells. */
static CK_ULONG native_len(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct unwrapping *u, CK_OBJECT_HANDLE key)
{
    bool is_aes = u->call->metadata->key_type == CKK_AES; /* needs no padding */
    CK_ULONG len = 0;
    CK_ATTRIBUTE attr = {CKA_VALUE_LEN, &len, sizeof(len)};

    if (p11->library.f->C_GetAttributeValue(session, key, &attr, 1) == CKR_OK && len > 0)
        return len;
    if (u->mech->scheme == KM_MS_KW || (u->mech->scheme == KM_MS_KWP && is_aes))
        return u->call->data.len - SEMIBLOCK;
    if (u->mech->scheme == KM_MS_RSA_AES_WRAP && is_aes)
        return u->call->data.len - u->with->len - SEMIBLOCK;

    return km_metadata_ulong(u->call->metadata, CKA_VALUE_LEN, 0);
}

static CK_RV describe_native(struct km_p11 *p11, CK_SESSION_HANDLE session,
                             const struct unwrapping *u, CK_OBJECT_HANDLE key,
                             struct km_error *error)
{
    struct guest signer = {KM_NO_OBJECT, NULL};
    Kml__Metadata *metadata = u->call->metadata;
    CK_RV rv;

    if (metadata->class_ != CKO_PRIVATE_KEY)
        return describe_secret(p11, session, key, native_len(p11, session, u, key), metadata,
                               error);
    if (km_metadata_bool(metadata, CKA_SIGN, false))
        return describe_private(p11, session, key, metadata, error);

    rv = bring_wrapped(p11, session, u, KM_KF_ASKED, &signer.handle,
                       error); /* the one that stays may not sign */
    if (rv == CKR_OK)
        rv = describe_private(p11, session, signer.handle, metadata, error);
    release(p11, session, &signer);
    return rv;
}

static CK_RV unwrap_into_record(struct km_p11 *p11, CK_SESSION_HANDLE session,
                                const struct unwrapping *u, CK_OBJECT_HANDLE key, Kml__Object *ret,
                                struct km_error *error)
{
    struct km_keyset set;
    CK_RV rv;

    if (!km_p11_set(p11, u->call->number, &set))
        return CKR_WRAPPING_KEY_HANDLE_INVALID;

    rv = km_p11_is_native(p11)
             ? describe_native(p11, session, u, key, error)
             : describe_wrapped(p11, session, &set, key, u->call->metadata, error);
    return rv == CKR_OK ? km_p11_keep(p11, session, &set, u->call->metadata, key, ret) : rv;
}

static enum km_key_fate fate_of(const struct km_p11 *p11, const Kml__Metadata *metadata)
{
    if (km_p11_is_readable(metadata))
        return KM_KF_READ;
    if (km_p11_is_native(p11))
        return KM_KF_STAYS;

    return metadata->class_ == CKO_PRIVATE_KEY ? KM_KF_ASKED : KM_KF_WRAPPED;
}

static CK_RV unwrap(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct unwrapping *u,
                    struct km_answer *ret, struct km_error *error)
{
    enum km_key_fate fate = fate_of(p11, u->call->metadata);
    struct guest key = {KM_NO_OBJECT, NULL};
    CK_RV rv = bring_wrapped(p11, session, u, fate, &key.handle, error);

    if (rv == CKR_OK)
        rv = fate == KM_KF_READ
                 ? read_value(p11, session, key.handle, &ret->message.data)
                 : unwrap_into_record(p11, session, u, key.handle, &ret->object, error);
    if (fate != KM_KF_STAYS || rv != CKR_OK)
        release(p11, session, &key);
    return rv;
}

enum km_backend_result km_p11_unwrap(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    const struct km_mech *mech = km_mech(call->mechanism);
    struct km_loaded_key *with = NULL;
    CK_SESSION_HANDLE session;
    enum km_backend_result result;
    const char *why;
    CK_RV rv;

    error->rv = CKR_MECHANISM_INVALID;
    if (!mech || !call->object || !call->metadata || !call->param)
        return KM_BE_ARG;

    why = km_p11_is_readable(call->metadata) ? NULL : km_p11_obstacle(p11, call->metadata);
    if (why)
        return km_p11_refuse(CKR_TEMPLATE_INCONSISTENT, why, error);

    result = km_p11_load(p11, call->object, &with, error);
    if (result != KM_BE_OK)
        return result;

    rv = km_session_take(&p11->library, &session);
    if (rv == CKR_OK) {
        rv = unwrap(p11, session, &(struct unwrapping){mech, with, call}, ret, error);
        km_session_give(&p11->library, session, rv);
    }

    km_loaded_key_release(with);
    return km_p11_judge(p11, rv, "unwrapping a key", KM_BE_ARG, error);
}
