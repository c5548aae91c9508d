/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the records of generated and imported HSM keys. In wrap mode a new key is a short-lived
 * session object that is wrapped into a record and destroyed; its first use loads it like any other
 * key. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <string.h>

#define WRAPPED_MAX 16384
#define VALUE_MAX 4096 /* bytes of an attribute */
#define CHECK_VALUE_LEN 3
#define HMAC_BLOCK_MIN 64 /* bytes; the smallest block size of any hash */

bool km_p11_is_native(const struct km_p11 *p11)
{
    return p11->library.conf->quirks.mode == KM_HSM_NATIVE;
}

enum km_backend_result km_p11_refuse(CK_RV rv, const char *constant, struct km_error *error)
{
    km_error_set_constant(error, constant);
    error->rv = rv;
    return KM_BE_UNSUPPORTED;
}

bool km_p11_is_readable(const Kml__Metadata *metadata)
{
    return metadata->class_ != CKO_PRIVATE_KEY && km_metadata_is_readable(metadata);
}

/* Checks that the key is still the same after the HSM has wrapped it for its record. HMAC itself
 * pads keys with zeros up to the block size (RFC 2104), so the HSM's padding matters only if the
 * key is longer than that or can be exported. */
static CK_RV check_padding(struct km_p11 *p11, const Kml__Metadata *metadata,
                           struct km_error *error)
{
    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, 0);
    bool is_extractable = km_metadata_bool(metadata, CKA_EXTRACTABLE, false);

    if ((len <= HMAC_BLOCK_MIN && !is_extractable) || km_p11_wraps_len(p11, len))
        return CKR_OK;

    if (len <= HMAC_BLOCK_MIN)
        return km_fail_rv(
            error, CKR_TEMPLATE_INCONSISTENT,
            "the HSM pads the keys that it wraps, so it cannot store an extractable secret key of "
            "%lu bytes" KM_REMEDY
            "set CKA_EXTRACTABLE to false in the template, or use a multiple of 8 bytes",
            len);

    return km_fail_rv(error, CKR_TEMPLATE_INCONSISTENT,
                      "the HSM pads the keys that it wraps, so it cannot store a secret key of %lu "
                      "bytes" KM_REMEDY "use a multiple of 8 bytes, or set unsupported = builtin "
                      "in [hsm] and generate or import the key",
                      len);
}

static bool only_derives(const Kml__Metadata *metadata)
{
    static const CK_ATTRIBUTE_TYPE others[] = {CKA_SIGN,    CKA_VERIFY, CKA_ENCRYPT,
                                               CKA_DECRYPT, CKA_WRAP,   CKA_UNWRAP};

    for (size_t i = 0; i < KM_COUNT(others); i++)
        if (km_metadata_bool(metadata, others[i], false))
            return false;
    return km_metadata_bool(metadata, CKA_DERIVE, false);
}

/* Returns the rule that the key violates, or NULL. */
static const char *violated_rule(struct km_p11 *p11, const Kml__Metadata *metadata)
{
    if (metadata->class_ != CKO_PRIVATE_KEY && metadata->class_ != CKO_SECRET_KEY)
        return "an HSM stores only private and secret keys";
    if (km_metadata_is_readable(metadata))
        return "an HSM does not store keys whose value applications may read";
    if (metadata->is_session && km_p11_is_native(p11))
        return "an HSM in native mode does not store session keys";

    return NULL;
}

/* Returns why a new key of this kind would be useless in the HSM, or NULL. */
static const char *why_useless(const struct km_p11 *p11, const Kml__Metadata *metadata)
{
    const ProtobufCBinaryData *allowed = km_metadata_value(metadata, CKA_ALLOWED_MECHANISMS);

    if (!km_p11_can_use_key_type(p11, metadata->key_type, nullptr))
        return "the HSM has no mechanism for keys of this type" KM_REMEDY
               "set unsupported = builtin in [hsm] to store them in the built-in back end";
    if (!km_p11_can_use_key_type(p11, metadata->key_type, allowed))
        return "the HSM has none of the mechanisms that the key allows" KM_REMEDY
               "allow another, or set unsupported = builtin in [hsm] to store the key in the "
               "built-in back end";
    if (p11->library.conf->quirks.is_always_sensitive && only_derives(metadata))
        return "keymoot cannot derive keys with this HSM, and the key has no other use" KM_REMEDY
               "set unsupported = builtin in [hsm] to store it in the built-in back end";

    return NULL;
}

bool km_p11_can_seal(struct km_p11 *p11, const Kml__Metadata *metadata, struct km_error *error)
{
    const char *rule = violated_rule(p11, metadata);

    if (rule) {
        km_p11_refuse(CKR_TEMPLATE_INCONSISTENT, rule, error);
        return false;
    }

    return km_p11_is_native(p11) || check_padding(p11, metadata, error) == CKR_OK;
}

bool km_p11_can_store(struct km_p11 *p11, const Kml__Metadata *metadata, struct km_error *error)
{
    const char *reason = why_useless(p11, metadata);

    if (!km_p11_can_seal(p11, metadata, error))
        return false;
    if (reason)
        km_p11_refuse(CKR_TEMPLATE_INCONSISTENT, reason, error);
    return !reason;
}

/* --- building the record of an HSM key --- */

/* Wrapping is deterministic under one KEK, so all secret ids use KM_KR_SECRET, even if the
 * record uses another KEK. It is the stricter one: keys that it unwraps are unextractable. */
bool km_p11_needs_wrap_for_secret_id(const Kml__Metadata *metadata)
{
    return metadata->secret_id.len == KM_SECRET_ID_REQUESTED &&
           km_record_kek(metadata) == KM_KR_SECRET_OPEN;
}

CK_RV km_p11_seal(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                  Kml__Metadata *metadata, CK_OBJECT_HANDLE key, Kml__Object *ret)
{
    CK_MECHANISM mechanism = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    CK_OBJECT_HANDLE kek = set->keys[km_record_kek(metadata)];
    uint8_t wrapped[WRAPPED_MAX];
    CK_ULONG len = sizeof(wrapped);

    if (km_p11_is_native(p11))
        return km_record_make(p11, session, set, metadata, KMH__SEAL__FORM__NATIVE, &metadata->id,
                              ret);

    if (km_p11_needs_wrap_for_secret_id(metadata)) {
        KM_TRY(p11->library.f->C_WrapKey(session, &mechanism, set->keys[KM_KR_SECRET], key, wrapped,
                                         &len));
        if (!km_record_put_secret_id(metadata, &(ProtobufCBinaryData){len, wrapped}))
            return CKR_HOST_MEMORY;
        len = sizeof(wrapped);
    }

    KM_TRY(p11->library.f->C_WrapKey(session, &mechanism, kek, key, wrapped, &len));
    return km_record_make(p11, session, set, metadata, KMH__SEAL__FORM__RFC5649,
                          &(ProtobufCBinaryData){len, wrapped}, ret);
}

CK_RV km_p11_seal_and_test(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct km_keyset *set, Kml__Metadata *metadata,
                           CK_OBJECT_HANDLE key, Kml__Object *ret)
{
    KM_TRY(km_p11_seal(p11, session, set, metadata, key, ret));
    return km_record_test(p11, ret, NULL, key);
}

Kml__Metadata *km_p11_metadata_new(CK_OBJECT_CLASS class, CK_KEY_TYPE type)
{
    Kml__Metadata *metadata;

    if (km_metadata_new(&metadata) != KM_OK)
        return NULL;

    metadata->class_ = class;
    metadata->key_type = type;
    return metadata;
}

CK_RV km_p11_copy_attr(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                       CK_ATTRIBUTE_TYPE type, Kml__Metadata *metadata)
{
    uint8_t value[VALUE_MAX];
    CK_ATTRIBUTE attr = {type, value, sizeof(value)};
    CK_RV rv = p11->library.f->C_GetAttributeValue(session, object, &attr, 1);

    if (rv == CKR_ATTRIBUTE_TYPE_INVALID || rv == CKR_ATTRIBUTE_SENSITIVE)
        return CKR_OK;
    if (rv != CKR_OK || attr.ulValueLen == 0 || attr.ulValueLen > sizeof(value))
        return rv;

    return km_metadata_put(metadata, type, value, attr.ulValueLen) ? CKR_HOST_MEMORY : CKR_OK;
}

CK_RV km_p11_digest_key(struct km_p11 *p11, CK_OBJECT_HANDLE key, size_t n_zeros,
                        uint8_t ret[SHA_DIGEST_LENGTH])
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    uint8_t zeros[KM_SEMIBLOCK] = {0};
    CK_ULONG len = SHA_DIGEST_LENGTH;
    CK_SESSION_HANDLE session;

    KM_TRY(km_operation_session_take(&p11->library, &session));

    CK_RV rv = f->C_DigestInit(session, &(CK_MECHANISM){CKM_SHA_1, NULL, 0});
    if (rv == CKR_OK)
        rv = f->C_DigestKey(session, key);
    if (rv == CKR_OK && n_zeros > 0)
        rv = f->C_DigestUpdate(session, zeros, n_zeros);
    if (rv == CKR_OK)
        rv = f->C_DigestFinal(session, ret, &len);

    km_operation_session_release(&p11->library, session, rv);
    return rv;
}

/* The check value is the start of an encrypted zero block for AES, and of the SHA-1 hash for other
 * key types (PKCS#11 v3.2 4.10.2). */
static CK_RV compute_check_value(struct km_p11 *p11, CK_OBJECT_HANDLE key, CK_KEY_TYPE type,
                                 uint8_t ret[CHECK_VALUE_LEN])
{
    uint8_t zeros[KM_BLOCK] = {0};
    uint8_t out[SHA_DIGEST_LENGTH] = {0};
    CK_ULONG len = KM_BLOCK;
    CK_RV rv;

    if (type == CKK_AES)
        rv = km_p11_compute(p11, CKA_ENCRYPT, CKM_AES_ECB, key, km_bytes(zeros, len), out, &len);
    else
        rv = km_p11_digest_key(p11, key, 0, out);

    memcpy(ret, out, CHECK_VALUE_LEN);
    km_wipe(out, sizeof(out));
    return rv;
}

CK_RV km_p11_describe_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                             Kml__Metadata *metadata, struct km_error *error)
{
    const Kml__Attr *given = km_metadata_find(metadata, CKA_CHECK_VALUE);
    uint8_t value[CHECK_VALUE_LEN];
    CK_ATTRIBUTE attr = {CKA_CHECK_VALUE, value, sizeof(value)};

    if (given && given->value.len == 0) {
        km_metadata_remove(metadata, CKA_CHECK_VALUE);
        return CKR_OK;
    }

    bool is_reported = p11->library.f->C_GetAttributeValue(session, key, &attr, 1) == CKR_OK &&
                       attr.ulValueLen == sizeof(value);
    if (!is_reported && compute_check_value(p11, key, metadata->key_type, value) != CKR_OK)
        return given ? km_fail_rv(error, CKR_TEMPLATE_INCONSISTENT,
                                  "the HSM cannot verify this key's CKA_CHECK_VALUE" KM_REMEDY
                                  "omit it")
                     : CKR_OK;

    if (given && !km_bytes_equal(given->value, km_bytes(value, sizeof(value))))
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_CHECK_VALUE does not match the key");

    if (km_metadata_put(metadata, CKA_CHECK_VALUE, value, sizeof(value)))
        return CKR_HOST_MEMORY;
    return CKR_OK;
}

/* --- generating --- */

/* A new key is either a token object that stays, or a session object that is wrapped. */
static enum km_key_disposition new_key_disposition(const struct km_p11 *p11)
{
    return km_p11_is_native(p11) ? KM_DISPOSITION_KEEP : KM_DISPOSITION_WRAP;
}

static CK_RV describe_pair(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE public,
                           Kml__Metadata *public_metadata, Kml__Metadata *metadata)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;

    KM_TRY(km_p11_copy_attr(p11, session, public, km_public_attr(public_metadata->key_type),
                            public_metadata));

    if (public_metadata->key_type == CKK_RSA)
        KM_TRY(km_p11_copy_attr(p11, session, public, CKA_PUBLIC_EXPONENT, public_metadata));
    KM_TRY(km_pubkey_load(public_metadata, &pkey, NULL));
    return km_pair_describe(pkey, public_metadata, metadata);
}

static CK_RV generate_pair(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct km_mech *mech, Kml__Metadata *public_metadata,
                           Kml__Metadata *metadata, CK_OBJECT_HANDLE *ret)
{
    const struct km_param_set *param_set = km_metadata_param_set(public_metadata);
    const Kml__Attr *exponent = km_metadata_find(public_metadata, CKA_PUBLIC_EXPONENT);
    CK_ULONG bits = km_metadata_ulong(public_metadata, CKA_MODULUS_BITS, 0);
    CK_MECHANISM mechanism = {mech->type, NULL, 0};
    struct km_attrs public_attrs = {.n = 0};
    struct km_attrs attrs = {.n = 0};
    CK_OBJECT_HANDLE public = KM_NO_OBJECT;

    /* CKA_TOKEN is left out, so the public key is a session object if the HSM supports those. */
    km_attrs_bool(&public_attrs, CKA_VERIFY, true);
    if (mech->key_type == CKK_RSA) {
        km_attrs_ulong(&public_attrs, CKA_MODULUS_BITS, bits);
        if (exponent)
            km_attrs_bytes(&public_attrs, CKA_PUBLIC_EXPONENT, exponent->value.data,
                           exponent->value.len);
    } else if (param_set) {
        km_attrs_bytes(&public_attrs, CKA_EC_PARAMS, param_set->oid, param_set->oid_len);
    }

    km_key_template(p11->library.conf, metadata, km_p11_is_native(p11), new_key_disposition(p11),
                    &attrs);

    km_p11_lock_objects(p11);
    CK_RV rv = km_library_generate_pair(&p11->library, session, &mechanism, public_attrs, attrs,
                                        &public, ret);
    km_p11_unlock_objects(p11);
    if (rv != CKR_OK)
        return rv;

    rv = describe_pair(p11, session, public, public_metadata, metadata);
    p11->library.f->C_DestroyObject(session, public);
    return rv;
}

static CK_RV generate_secret(struct km_p11 *p11, CK_SESSION_HANDLE session,
                             const struct km_mech *mech, Kml__Metadata *metadata,
                             CK_OBJECT_HANDLE *ret, struct km_error *error)
{
    CK_MECHANISM mechanism = {
        mech->key_type == CKK_AES ? CKM_AES_KEY_GEN : CKM_GENERIC_SECRET_KEY_GEN, NULL, 0};
    struct km_attrs attrs = {.n = 0};

    km_key_template(p11->library.conf, metadata, km_p11_is_native(p11), new_key_disposition(p11),
                    &attrs);
    km_attrs_ulong(&attrs, CKA_VALUE_LEN, km_metadata_ulong(metadata, CKA_VALUE_LEN, 0));

    km_p11_lock_objects(p11);
    CK_RV rv = km_library_generate(&p11->library, session, &mechanism, attrs, ret);
    km_p11_unlock_objects(p11);
    return rv == CKR_OK ? km_p11_describe_secret(p11, session, *ret, metadata, error) : rv;
}

/* Wrapping is how keymoot stores the key, not something that the application requested. If the
 * HSM cannot wrap the key, the application therefore gets `rv` instead of the HSM's error. */
static enum km_backend_result hide_wrap_error(enum km_backend_result result, CK_RV rv,
                                              struct km_error *error)
{
    if (result != KM_BE_UNSUPPORTED)
        return result;

    if (error->rv == CKR_KEY_NOT_WRAPPABLE)
        km_error_set(error,
                     "the HSM cannot wrap keys of this type, so wrap mode cannot generate or "
                     "import them" KM_REMEDY "create one with the HSM's tools and run keymoot hsm "
                     "adopt, or set unsupported = builtin in [hsm]");
    error->rv = rv;
    return result;
}

void km_p11_finish_creation(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                            CK_RV rv)
{
    if (key != KM_NO_OBJECT && (!km_p11_is_native(p11) || rv != CKR_OK))
        p11->library.f->C_DestroyObject(session, key);
    km_library_session_release(&p11->library, session, rv);
}

static enum km_backend_result generate(struct km_p11 *p11, const struct km_mech *mech,
                                       unsigned set_number, Kml__Metadata *public_metadata,
                                       Kml__Metadata *metadata, Kml__Object *ret,
                                       struct km_error *error)
{
    CK_OBJECT_HANDLE key = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;
    struct km_keyset set;

    if (!km_p11_can_store(p11, metadata, error))
        return KM_BE_UNSUPPORTED;

    KM_TRY(km_p11_check_offered(p11->library.conf, mech, error));
    if (!km_p11_get_keyset(p11, set_number, &set))
        return km_p11_map_error(p11, CKR_WRAPPING_KEY_HANDLE_INVALID, "generating a key",
                                KM_BE_UNAVAILABLE, error);

    CK_RV rv = km_library_session_take(&p11->library, &session);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "generating a key", KM_BE_UNAVAILABLE, error);

    /* SoftHSMv2 2.6.1 fails sporadically under load (SoftHSMv2 issue 573). */
    for (int tries = 0; tries < 2; tries++) {
        if (public_metadata)
            rv = generate_pair(p11, session, mech, public_metadata, metadata, &key);
        else
            rv = generate_secret(p11, session, mech, metadata, &key, error);
        if ((rv != CKR_GENERAL_ERROR && rv != CKR_FUNCTION_FAILED) || key != KM_NO_OBJECT)
            break;
    }

    if (key == KM_NO_OBJECT)
        rv = km_p11_detect_full_tpm(p11, rv);
    if (rv == CKR_OK)
        rv = km_p11_seal_and_test(p11, session, &set, metadata, key, ret);

    km_p11_finish_creation(p11, session, key, rv);
    return hide_wrap_error(km_p11_map_new_key_error(p11, rv, "generating a key", error),
                           CKR_MECHANISM_INVALID, error);
}

enum km_backend_result km_p11_generate(struct km_p11 *p11, Kmh__Request *request,
                                       struct km_p11_reply *ret, struct km_error *error)
{
    Kml__Metadata *public = request->public_metadata;

    KM_TRY(generate(p11, km_mech(request->mechanism), request->number, public, request->metadata,
                    &ret->object, error));
    if (public && (km_metadata_string(&public->backend, "hsm") ||
                   km_message_pack(&public->base, &ret->public_object.metadata)))
        return KM_BE_NO_MEMORY;

    return KM_BE_OK;
}

bool km_p11_can_generate(struct km_p11 *p11, CK_KEY_TYPE type, const uint8_t *oid, size_t oid_len)
{
    KM_CLEANUP(km_object_clear) Kml__Object object = KML__OBJECT__INIT;
    struct km_error error = {0};

    /* A trial key would stay in the HSM, so trust the mechanism list. */
    if (km_p11_is_native(p11))
        return true;

    KM_CLEANUP(km_message_freep)
    Kml__Metadata *public = km_p11_metadata_new(CKO_PUBLIC_KEY, type);
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *private = km_p11_metadata_new(CKO_PRIVATE_KEY, type);
    if (!public || !private || km_metadata_put(public, CKA_EC_PARAMS, oid, oid_len))
        return false;

    return generate(p11, km_mech_generator(type), KM_KEYSET_NEWEST, public, private, &object,
                    &error) == KM_BE_OK;
}

/* --- importing --- */

static void add_from_metadata(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type,
                              struct km_attrs *attrs)
{
    const Kml__Attr *attr = km_metadata_find(metadata, type);

    if (attr)
        km_attrs_bytes(attrs, type, attr->value.data, attr->value.len);
}

static CK_RV create(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Metadata *metadata,
                    const Kmw__Template *secrets, enum km_key_disposition disposition,
                    CK_OBJECT_HANDLE *ret)
{
    const struct km_param_set *param_set = km_metadata_param_set(metadata);
    struct km_attrs attrs = {.n = 0};
    bool is_token = disposition == KM_DISPOSITION_KEEP;

    km_key_template(p11->library.conf, metadata, is_token, disposition, &attrs);
    if (metadata->key_type == CKK_RSA) {
        add_from_metadata(metadata, CKA_MODULUS, &attrs);
        add_from_metadata(metadata, CKA_PUBLIC_EXPONENT, &attrs);
    } else if (param_set) {
        km_attrs_bytes(&attrs, CKA_EC_PARAMS, param_set->oid, param_set->oid_len);
    }

    for (size_t i = 0; i < secrets->n_attrs; i++)
        km_attrs_bytes(&attrs, secrets->attrs[i]->type, secrets->attrs[i]->value.data,
                       secrets->attrs[i]->value.len);

    km_p11_lock_objects(p11);
    CK_RV rv = km_library_create(&p11->library, session, attrs, ret);
    km_p11_unlock_objects(p11);
    return rv;
}

CK_RV km_p11_create(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Metadata *metadata,
                    ProtobufCBinaryData packed, enum km_key_disposition disposition,
                    CK_OBJECT_HANDLE *ret)
{
    Kmw__Template *secrets = kmw__template__unpack(NULL, packed.len, packed.data);
    if (!secrets)
        return CKR_HOST_MEMORY;

    CK_RV rv = create(p11, session, metadata, secrets, disposition, ret);

    for (size_t i = 0; i < secrets->n_attrs; i++)
        km_wipe(secrets->attrs[i]->value.data, secrets->attrs[i]->value.len);
    kmw__template__free_unpacked(secrets, NULL);
    return rv;
}

static CK_RV import(struct km_p11 *p11, unsigned set_number, Kml__Metadata *metadata,
                    const struct km_secret *secret, Kml__Object *ret)
{
    CK_OBJECT_HANDLE key = KM_NO_OBJECT;
    CK_SESSION_HANDLE session;
    struct km_keyset set;

    if (!km_p11_get_keyset(p11, set_number, &set))
        return CKR_WRAPPING_KEY_HANDLE_INVALID;
    KM_TRY(km_library_session_take(&p11->library, &session));

    CK_RV rv = km_p11_create(p11, session, metadata, km_bytes(secret->data, secret->len),
                             new_key_disposition(p11), &key);
    if (rv == CKR_OK)
        rv = km_p11_seal_and_test(p11, session, &set, metadata, key, ret);

    km_p11_finish_creation(p11, session, key, rv);
    return rv;
}

enum km_backend_result km_p11_import_secret(struct km_p11 *p11, unsigned set_number,
                                            Kml__Metadata *metadata, const struct km_secret *secret,
                                            Kml__Object *ret, struct km_error *error)
{
    if (!km_p11_can_store(p11, metadata, error))
        return KM_BE_UNSUPPORTED;

    CK_RV rv = import(p11, set_number, metadata, secret, ret);
    return hide_wrap_error(km_p11_map_new_key_error(p11, rv, "importing a key", error),
                           CKR_TEMPLATE_INCONSISTENT, error);
}

enum km_backend_result km_p11_import(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;

    error->rv = km_key_import(&p11->crypto, request->metadata, request->secrets, request->n_secrets,
                              &secret, error);
    if (error->rv != CKR_OK)
        return KM_BE_ARG;

    return km_p11_import_secret(p11, request->number, request->metadata, &secret, &ret->object,
                                error);
}
