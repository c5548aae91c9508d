/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes existing HSM objects for adoption, and finds adopted keys again. Nothing here changes
 * or destroys a token object. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/adopt.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/error_rv.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <stdlib.h>

#define SEARCH_MS 1000 /* less than the parent's timeout for a key operation */

/* A use that a template restricts is not adopted, since keymoot would not know the restriction. */
static const struct {
    CK_ATTRIBUTE_TYPE type;
    CK_ATTRIBUTE_TYPE template;
    CK_ATTRIBUTE_TYPE inverse; /* the corresponding use of the public key */
} uses[] = {
    {CKA_SIGN, 0, CKA_VERIFY},
    {CKA_DECRYPT, 0, CKA_ENCRYPT},
    {CKA_UNWRAP, CKA_UNWRAP_TEMPLATE, CKA_WRAP},
    {CKA_DERIVE, CKA_DERIVE_TEMPLATE, 0},
    {CKA_VERIFY, 0, 0},
    {CKA_ENCRYPT, 0, 0},
    {CKA_WRAP, CKA_WRAP_TEMPLATE, 0},
};

/* Copied where the class has them. Secret values and CKA_TRUSTED never are. */
static const CK_ATTRIBUTE_TYPE copied[] = {
    CKA_ID,
    CKA_LABEL,
    CKA_PRIVATE,
    CKA_MODIFIABLE,
    CKA_SUBJECT,
    CKA_START_DATE,
    CKA_END_DATE,
    CKA_ALLOWED_MECHANISMS,
    CKA_EC_PARAMS,
    CKA_VALUE_LEN,
    CKA_VALUE,
    CKA_ISSUER,
    CKA_SERIAL_NUMBER,
    CKA_CERTIFICATE_CATEGORY,
};

/* --- finding --- */

/* A copy of the key counts only if it permits everything that the record does. */
static bool is_eligible(const struct km_hsm_object *key, const Kml__Metadata *metadata)
{
    struct km_object_names names;

    if (km_object_names_read(key, &names) != CKR_OK || names.message.key_type != metadata->key_type)
        return false;

    enum km_creator creator = km_creator_of(key->p11->library.conf->cluster, &names.message, NULL);
    if (creator == KM_CREATOR_RESERVED || creator == KM_CREATOR_TRANSPORT)
        return false;

    for (size_t i = 0; i < KM_COUNT(uses); i++)
        if (km_metadata_bool(metadata, uses[i].type, false) && !km_object_flag(key, uses[i].type))
            return false;

    return metadata->class_ != CKO_PRIVATE_KEY || !km_object_flag(key, CKA_ALWAYS_AUTHENTICATE);
}

struct search {
    struct km_p11 *p11;
    CK_SESSION_HANDLE session;
    const Kml__Metadata *metadata;
    const Kmh__Locator *locator;
    int64_t deadline_ms;
};

/* Tries the keys with this id and label (NULL: any). If there are too many to try before the
 * deadline, the client's retry starts at another one. */
static CK_RV search_by_name(const struct search *search, const ProtobufCBinaryData *id,
                            const ProtobufCBinaryData *label, CK_OBJECT_HANDLE *ret)
{
    struct km_attrs attrs = {.n = 0};
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};

    km_attrs_ulong(&attrs, CKA_CLASS, search->metadata->class_);
    km_search_by_key_type(&attrs, search->metadata->key_type);
    if (id)
        km_attrs_bytes(&attrs, CKA_ID, id->data, id->len);
    if (label)
        km_attrs_bytes(&attrs, CKA_LABEL, label->data, label->len);

    *ret = KM_NO_OBJECT;
    KM_TRY(km_token_objects_find(search->p11, search->session, attrs, &found));

    size_t start = (size_t)km_now_ms();
    for (size_t i = 0; i < found.n; i++) {
        const struct km_hsm_object key = {search->p11, search->session,
                                          found.list[(start + i) % found.n]};
        bool is_match = false;

        if (is_eligible(&key, search->metadata))
            KM_TRY(km_key_matches(&key, search->metadata, search->locator, &is_match));
        if (is_match)
            *ret = key.handle;
        if (is_match || km_now_ms() >= search->deadline_ms)
            break;
    }

    return CKR_OK;
}

CK_RV km_adopted_find(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kml__Metadata *metadata,
                      const ProtobufCBinaryData *packed, CK_OBJECT_HANDLE *ret)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Locator *locator = kmh__locator__unpack(NULL, packed->len, packed->data);
    if (!locator)
        return CKR_HOST_MEMORY;

    /* Tools that copy keys between HSMs often keep only one of the two names. */
    const struct search search = {p11, session, metadata, locator,
                                  .deadline_ms = km_now_ms() + SEARCH_MS};

    KM_TRY(search_by_name(&search, &locator->id, &locator->label, ret));
    if (*ret == KM_NO_OBJECT && locator->id.len > 0)
        KM_TRY(search_by_name(&search, &locator->id, NULL, ret));
    if (*ret == KM_NO_OBJECT && locator->label.len > 0)
        KM_TRY(search_by_name(&search, NULL, &locator->label, ret));
    return CKR_OK;
}

/* --- attributes --- */

/* `*ret` is 0 if the object has no such attribute. */
static CK_RV read_length(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type, CK_ULONG *ret)
{
    CK_ATTRIBUTE attr = {type, NULL, 0};
    CK_RV rv = km_object_read(object, &attr);

    *ret = rv == CKR_OK && attr.ulValueLen != CK_UNAVAILABLE_INFORMATION ? attr.ulValueLen : 0;
    return rv == CKR_ATTRIBUTE_TYPE_INVALID ? CKR_OK : rv;
}

/* Copies an attribute in wire form, unless it is empty. */
static CK_RV copy_attribute(const struct km_hsm_object *object, CK_ATTRIBUTE_TYPE type,
                            Kml__Metadata *metadata)
{
    KM_CLEANUP(km_message_freep) Kmw__Template *wire = NULL;
    CK_ULONG len;

    KM_TRY(read_length(object, type, &len));
    if (len == 0)
        return CKR_OK;

    KM_CLEANUP(km_freep) void *value = malloc(len);
    if (!value)
        return CKR_HOST_MEMORY;

    CK_ATTRIBUTE attr = {type, value, len};
    KM_TRY(km_object_read(object, &attr));
    KM_TRY(km_template_from_ck(&attr, 1, &wire, NULL));
    if (km_metadata_put(metadata, type, wire->attrs[0]->value.data, wire->attrs[0]->value.len))
        return CKR_HOST_MEMORY;
    return CKR_OK;
}

static CK_RV copy_attributes(const struct km_hsm_object *object, Kml__Metadata *metadata)
{
    for (size_t i = 0; i < KM_COUNT(copied); i++) {
        const struct km_attr_row *row =
            km_attr_row(copied[i], metadata->class_, metadata->key_type);

        if (row && !(row->flags & KM_AF_SECRET))
            KM_TRY(copy_attribute(object, copied[i], metadata));
    }

    return CKR_OK;
}

/* Every use gets a value, so that no default can add one. */
static CK_RV copy_uses(const struct km_hsm_object *object, Kml__Metadata *metadata)
{
    for (size_t i = 0; i < KM_COUNT(uses); i++) {
        CK_ULONG template_len = 0;
        if (!km_attr_row(uses[i].type, metadata->class_, metadata->key_type))
            continue;

        KM_TRY(copy_attribute(object, uses[i].type, metadata));

        bool is_permitted = km_metadata_bool(metadata, uses[i].type, false);
        if (is_permitted && uses[i].template)
            KM_TRY(read_length(object, uses[i].template, &template_len));

        /* A Luna reports an absent template as one byte long. */
        bool is_restricted = template_len >= sizeof(CK_ATTRIBUTE);
        if (km_metadata_put_bool(metadata, uses[i].type, is_permitted && !is_restricted))
            return CKR_HOST_MEMORY;
    }

    return CKR_OK;
}

/* The caller frees `*ret`, also on failure. */
static CK_RV new_metadata(CK_OBJECT_CLASS class, CK_ULONG type, Kml__Metadata **ret)
{
    Kml__Metadata *metadata = *ret = km_p11_metadata_new(class, type);
    if (!metadata)
        return CKR_HOST_MEMORY;

    km_metadata_remove(metadata, CKA_UNIQUE_ID);

    /* Tools leave out a certificate's subject, which is a required attribute. */
    bool is_certificate = class == CKO_CERTIFICATE;
    if (km_metadata_put_ulong(metadata, CKA_CLASS, class) ||
        km_metadata_put_ulong(metadata, is_certificate ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE,
                              type) ||
        (is_certificate && km_metadata_put(metadata, CKA_SUBJECT, NULL, 0)))
        return CKR_HOST_MEMORY;

    return CKR_OK;
}

/* --- describing --- */

/* Finds the public object with the private key's CKA_ID and this content, or KM_NO_OBJECT. */
static CK_RV find_public_object(const struct km_hsm_object *key, const Kmw__HsmObject *listed,
                                EVP_PKEY *public_key, struct km_hsm_object *ret)
{
    struct km_attrs attrs = {.n = 0};
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};

    km_attrs_ulong(&attrs, CKA_CLASS, CKO_PUBLIC_KEY);
    km_attrs_bytes(&attrs, CKA_ID, listed->id.data, listed->id.len);
    KM_TRY(km_token_objects_find(key->p11, key->session, attrs, &found));

    ret->handle = KM_NO_OBJECT;
    for (size_t i = 0; i < found.n && ret->handle == KM_NO_OBJECT; i++) {
        const struct km_hsm_object object = {key->p11, key->session, found.list[i]};
        KM_CLEANUP(km_pkey_freep)
        EVP_PKEY *candidate = km_object_public_key(&object, listed->key_type);

        if (candidate && EVP_PKEY_eq(candidate, public_key) == 1)
            *ret = object;
    }

    return CKR_OK;
}

/* Gives a public key that has no object the names of its private key, and the inverse uses. */
static CK_RV mirror_private_key(const struct km_hsm_object *key,
                                const Kml__Metadata *private_metadata, Kml__Metadata *metadata)
{
    for (size_t i = 0; i < KM_COUNT(uses); i++)
        if (uses[i].inverse &&
            km_metadata_put_bool(metadata, uses[i].inverse,
                                 km_metadata_bool(private_metadata, uses[i].type, false)))
            return CKR_HOST_MEMORY;

    KM_TRY(copy_attribute(key, CKA_ID, metadata));
    return copy_attribute(key, CKA_LABEL, metadata);
}

static CK_RV describe_pair(const struct km_hsm_object *key, const Kmh__Request *request,
                           Kmh__Description *description, struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *public_key = NULL;
    struct km_hsm_object public_object;

    KM_TRY(km_private_identify(key, description->object, &request->data, &public_key, error));
    KM_TRY(km_pubkey_describe(public_key, description->object, NULL));
    KM_TRY(new_metadata(CKO_PUBLIC_KEY, request->token_object->key_type, &description->public_key));
    KM_TRY(find_public_object(key, request->token_object, public_key, &public_object));

    Kml__Metadata *metadata = description->public_key;
    if (public_object.handle == KM_NO_OBJECT) {
        KM_TRY(mirror_private_key(key, description->object, metadata));
    } else {
        KM_TRY(copy_attributes(&public_object, metadata));
        KM_TRY(copy_uses(&public_object, metadata));
    }

    KM_TRY(km_pubkey_describe(public_key, metadata, NULL));
    km_metadata_remove(metadata, CKA_MODULUS_BITS); /* read-only in a template */
    return CKR_OK;
}

/* Refuses a copy of one of this cluster's key set keys under another name. */
static CK_RV check_not_in_key_set(const struct km_hsm_object *key,
                                  const Kmh__Description *description, struct km_error *error)
{
    struct km_p11 *p11 = key->p11;
    struct km_keysets sets;

    KM_TRY(km_p11_scan_keysets(p11, false /* is_thorough */, &sets));

    for (size_t i = 0; i < sets.n_keys; i++) {
        const struct km_hsm_object original = {p11, key->session, sets.keys[i].handle};
        CK_OBJECT_CLASS class = 0;
        CK_KEY_TYPE type = 0;
        bool is_match = false;

        KM_TRY(km_object_read(&original, &(CK_ATTRIBUTE){CKA_CLASS, &class, sizeof(class)}));
        if (class != description->object->class_)
            continue;

        /* yubihsm-pkcs11 2.7.2 to 2.8.0 cannot report an HMAC key's type. Such a key is tried. */
        CK_RV rv = km_object_read(&original, &(CK_ATTRIBUTE){CKA_KEY_TYPE, &type, sizeof(type)});
        if (rv != CKR_OK || type == description->object->key_type)
            KM_TRY(km_key_matches(&original, description->object, description->locator, &is_match));
        if (is_match)
            return km_fail_rv(error, CKR_ACTION_PROHIBITED,
                              "it is a copy of a key in this cluster's key set");
    }

    return CKR_OK;
}

static bool is_supported(const Kml__Metadata *metadata)
{
    if (metadata->class_ == CKO_SECRET_KEY)
        return km_secret_type_is_known(metadata->key_type);
    if (metadata->key_type == CKK_EC || metadata->key_type == CKK_EC_EDWARDS)
        return km_metadata_param_set(metadata) != NULL;

    return metadata->key_type == CKK_RSA;
}

static CK_RV describe_key(const struct km_hsm_object *key, const Kmh__Request *request,
                          Kmh__Description *description, struct km_error *error)
{
    Kml__Metadata *metadata = description->object;
    Kmh__Locator *locator = description->locator;

    if (!is_supported(metadata))
        return km_fail_rv(error, CKR_KEY_TYPE_INCONSISTENT,
                          "keymoot does not support this key type or curve");
    if (metadata->class_ == CKO_PRIVATE_KEY && km_object_flag(key, CKA_ALWAYS_AUTHENTICATE))
        return km_fail_rv(error, CKR_FUNCTION_REJECTED,
                          "keys with CKA_ALWAYS_AUTHENTICATE are not supported");

    KM_TRY(copy_uses(key, metadata));

    if (metadata->class_ == CKO_PRIVATE_KEY) {
        KM_TRY(describe_pair(key, request, description, error));
    } else {
        locator->check_value.len = KM_CHECK_VALUE_LEN;
        KM_TRY(km_secret_identify(key, metadata->key_type, &locator->check_method,
                                  locator->check_value.data, error));
    }

    return check_not_in_key_set(key, description, error);
}

static void free_metadata(Kmh__Description *description)
{
    kml__metadata__free_unpacked(description->object, NULL);
    kml__metadata__free_unpacked(description->public_key, NULL);
}

static CK_RV describe(struct km_p11 *p11, CK_SESSION_HANDLE session, Kmh__Request *request,
                      struct km_p11_reply *ret)
{
    const Kmw__HsmObject *listed = request->token_object;
    const struct km_hsm_object object = {p11, session, listed->handle};
    KM_CLEANUP(free_metadata) Kmh__Description description = KMH__DESCRIPTION__INIT;
    Kmh__Locator locator = KMH__LOCATOR__INIT;
    uint8_t check_value[KM_CHECK_VALUE_LEN];

    KM_TRY(km_object_check_listed(&object, listed));
    KM_TRY(new_metadata(listed->class_, listed->key_type, &description.object));
    KM_TRY(copy_attributes(&object, description.object));

    if (listed->class_ != CKO_CERTIFICATE) {
        locator.id = listed->id;
        locator.label = listed->cka_label;
        locator.check_value.data = check_value;
        description.locator = &locator;
        KM_TRY(describe_key(&object, request, &description, &ret->error));
    }

    return km_p11_reply_pack(ret, &description.base);
}

enum km_backend_result km_p11_describe(struct km_p11 *p11, Kmh__Request *request,
                                       struct km_p11_reply *ret, struct km_error *error)
{
    CK_RV rv = km_object_request_run(p11, describe, request, ret);

    /* Only keymoot's own refusals come with a reason. */
    if (error->cause[0] != '\0')
        return KM_BE_UNSUPPORTED;
    if (rv == CKR_OBJECT_HANDLE_INVALID)
        return km_p11_refuse(rv, "the object has changed or is gone" KM_REMEDY "repeat the command",
                             error);

    /* km_p11_map_error leaves most input errors without a reason. */
    if (km_fault_of(rv) == KM_FAULT_INPUT)
        km_error_set(error, "cannot read the object: %s", KM_RV_NAME(rv));
    return km_p11_map_error(p11, rv, "reading the object", KM_BE_REFUSED, error);
}

/* --- the record --- */

/* An adopted key that keymoot once created in native mode keeps its secret id, the hash of its
 * id, so that a revocation still applies. */
static bool put_secret_id(Kml__Metadata *metadata, const Kmh__Locator *locator)
{
    bool was_native = km_bytes_equal(locator->id, metadata->id);

    return km_record_put_secret_id(metadata, was_native ? &locator->id : &locator->check_value);
}

/* Checks the description again, because the network process may have altered or invented it. */
static CK_RV check_description(struct km_p11 *p11, CK_SESSION_HANDLE session,
                               Kml__Metadata *metadata, Kmh__Locator *locator)
{
    const Kmh__Description description = {.object = metadata, .locator = locator};

    if (!is_supported(metadata))
        return CKR_KEY_TYPE_INCONSISTENT;

    /* This also strips leading zeros from a modulus, whose length is taken for the key's size. */
    if (metadata->class_ == CKO_PRIVATE_KEY && km_pubkey_complete(metadata, NULL) != CKR_OK)
        return CKR_KEY_TYPE_INCONSISTENT;

    return check_not_in_key_set(&(struct km_hsm_object){p11, session, KM_NO_OBJECT}, &description,
                                NULL);
}

static CK_RV adopt(struct km_p11 *p11, Kmh__Request *request, Kmh__Locator *locator,
                   Kml__Object *ret)
{
    CK_SESSION_HANDLE session;
    struct km_keyset set;

    if (!km_p11_get_keyset(p11, request->number, &set))
        return CKR_WRAPPING_KEY_HANDLE_INVALID;
    KM_TRY(km_library_session_take(&p11->library, &session));

    CK_RV rv = check_description(p11, session, request->metadata, locator);
    if (rv == CKR_OK)
        rv = km_record_make(p11, session, &set, request->metadata, KMH__SEAL__FORM__ADOPTED,
                            &request->data, ret);

    km_library_session_release(&p11->library, session, rv);
    return rv;
}

enum km_backend_result km_p11_adopt(struct km_p11 *p11, Kmh__Request *request,
                                    struct km_p11_reply *ret, struct km_error *error)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Locator *locator = kmh__locator__unpack(NULL, request->data.len, request->data.data);
    if (!locator || !put_secret_id(request->metadata, locator))
        return KM_BE_NO_MEMORY;

    CK_RV rv = adopt(p11, request, locator, &ret->object);
    return km_p11_map_error(p11, rv, "sealing a record", KM_BE_UNAVAILABLE, error);
}
