/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates and changes session objects that contain no secret. A change builds a new object, so
 * threads that are reading the old one are not affected. No state; any thread.
 */
#include "module/core/session_object.h"

#include "common/crypto/cert.h"
#include "common/crypto/pubkey.h"
#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"
#include "common/util/hex.h"
#include "common/util/openssl_cleanup.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/new_template.h"
#include "common/wire/message.h"

#include <stdlib.h>

bool km_session_object_is_local(const Kmw__Template *template)
{
    CK_OBJECT_CLASS class =
        km_attr_ulong(template->attrs, template->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);

    return !km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, false) &&
           (class == CKO_DATA || class == CKO_CERTIFICATE || class == CKO_PUBLIC_KEY);
}

static CK_RV set_bytes(ProtobufCBinaryData *to, const void *data, size_t len)
{
    uint8_t *copy = malloc(len + 1);

    KM_REQUIRE(copy, CKR_HOST_MEMORY);
    if (len > 0)
        memcpy(copy, data, len);

    free(to->data);
    *to = km_bytes(copy, len);
    return CKR_OK;
}

CK_RV km_attr_put(Kmw__Attr ***attrs, size_t *n, CK_ATTRIBUTE_TYPE type, const void *data,
                  size_t len)
{
    Kmw__Attr *attr = (Kmw__Attr *)km_attr_find(*attrs, *n, type);
    Kmw__Attr **grown;

    if (!attr) {
        grown = reallocarray(*attrs, *n + 1, sizeof(Kmw__Attr *));
        KM_REQUIRE(grown, CKR_HOST_MEMORY);
        *attrs = grown;
        attr = malloc(sizeof(*attr));
        KM_REQUIRE(attr, CKR_HOST_MEMORY);
        kmw__attr__init(attr);
        attr->type = type;
        (*attrs)[(*n)++] = attr;
    }

    return set_bytes(&attr->value, data, len);
}

CK_RV km_session_object_put(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, const void *data,
                            size_t len)
{
    return km_attr_put(&object->attrs, &object->n_attrs, type, data, len);
}

CK_RV km_session_object_put_ulong(Kmw__Object *object, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    uint8_t bytes[8];

    km_attr_put_u64(bytes, value);
    return km_session_object_put(object, type, bytes, sizeof(bytes));
}

static CK_RV put_new_id(Kmw__Object *object)
{
    uint8_t id[KM_ID_LEN];
    char text[2 * KM_ID_LEN + 1];

    KM_REQUIRE(km_local_random(id, sizeof(id)), CKR_FUNCTION_FAILED);
    KM_TRY(set_bytes(&object->id, id, sizeof(id)));
    km_hex_encode(id, sizeof(id), text, sizeof(text));
    return km_session_object_put(object, CKA_UNIQUE_ID, text, 2 * KM_ID_LEN);
}

/* --- rules --- */

/* Like KM_REQUIRE, and explains the problem in `error`. */
#define REQUIRE_ATTR(condition, rv, type, problem) \
    KM_REQUIRE(condition, km_attr_refuse(error, rv, type, problem))

static bool is_same(const Kmw__Attr *a, const Kmw__Attr *b)
{
    return a && b && km_bytes_equal(a->value, b->value);
}

static CK_RV check_duplicates(const Kmw__Template *template, struct km_error *error)
{
    for (size_t i = 0; i < template->n_attrs; i++)
        for (size_t k = 0; k < i; k++)
            if (template->attrs[i]->type == template->attrs[k]->type)
                REQUIRE_ATTR(is_same(template->attrs[i], template->attrs[k]),
                             CKR_TEMPLATE_INCONSISTENT, template->attrs[i]->type,
                             KM_ATTR_IS_REPEATED);
    return CKR_OK;
}

/* Applies `template` to `object`. Each attribute's row in attr.def must have one of `flags`. */
static CK_RV apply_template(Kmw__Object *object, CK_OBJECT_CLASS class, CK_KEY_TYPE key_type,
                            const Kmw__Template *template, unsigned flags, bool is_so,
                            struct km_error *error)
{
    KM_TRY(check_duplicates(template, error));
    for (size_t i = 0; i < template->n_attrs; i++) {
        const Kmw__Attr *attr = template->attrs[i];
        const struct km_attr_row *row = km_attr_row(attr->type, class, key_type);
        bool is_true = attr->value.len == 1 && attr->value.data[0] != 0;

        REQUIRE_ATTR(row, CKR_ATTRIBUTE_TYPE_INVALID, attr->type, KM_ATTR_IS_FOREIGN);
        if ((flags & KM_AF_COPY) && km_session_object_has(object, attr))
            continue; /* applications often repeat unchanged values when copying */

        REQUIRE_ATTR(row->flags & flags, CKR_ATTRIBUTE_READ_ONLY, attr->type, KM_ATTR_IS_READ_ONLY);
        REQUIRE_ATTR(!(row->flags & KM_AF_SO) || !is_true || is_so, CKR_ATTRIBUTE_READ_ONLY,
                     attr->type, KM_ATTR_NEEDS_SO);
        if (!(flags & KM_AF_CREATE) && !km_session_object_has(object, attr)) {
            unsigned forbidding = is_true ? KM_AF_STICKY_FALSE : KM_AF_STICKY_TRUE;
            REQUIRE_ATTR(!(row->flags & forbidding), CKR_ATTRIBUTE_READ_ONLY, attr->type,
                         "can get this value only when the object is created");
        }

        KM_TRY(km_session_object_put(object, attr->type, attr->value.data, attr->value.len));
    }

    return CKR_OK;
}

/* Adds the default values, and checks that the required attributes are present. */
static CK_RV add_defaults(Kmw__Object *object, CK_OBJECT_CLASS class, CK_KEY_TYPE key_type,
                          const Kmw__Template *template, struct km_error *error)
{
    uint8_t value[8];
    size_t n;
    const struct km_attr_row *rows = km_attr_rows(&n);

    for (size_t i = 0; i < n; i++) {
        const struct km_attr_row *row = &rows[i];
        if (km_attr_row(row->type, class, key_type) != row || km_attr_value_of(object, row->type))
            continue;

        REQUIRE_ATTR(!(row->flags & KM_AF_REQUIRED), CKR_TEMPLATE_INCOMPLETE, row->type,
                     KM_ATTR_IS_MISSING);
        if (row->init >= 0) /* the attribute has a default */
            KM_TRY(km_session_object_put(
                object, row->type, value,
                km_attr_default(row, template, false /* is_unwrapped */, value)));
    }

    return CKR_OK;
}

static CK_RV check_dates(const Kmw__Object *object, struct km_error *error)
{
    const ProtobufCBinaryData *start = km_attr_value_of(object, CKA_START_DATE);
    const ProtobufCBinaryData *end = km_attr_value_of(object, CKA_END_DATE);

    if (start && end && start->len == sizeof(CK_DATE) && end->len == sizeof(CK_DATE))
        REQUIRE_ATTR(memcmp(start->data, end->data, sizeof(CK_DATE)) <= 0,
                     CKR_TEMPLATE_INCONSISTENT, CKA_END_DATE, "is before CKA_START_DATE");
    return CKR_OK;
}

static CK_RV strip_leading_zeros(Kmw__Object *object, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *number = km_attr_value_of(object, type);
    size_t zeros = 0;

    while (zeros < number->len && number->data[zeros] == 0)
        zeros++;
    return km_session_object_put(object, type, number->data + zeros, number->len - zeros);
}

/* Gives a valid public key the same encoding as a token object: RSA numbers without leading zeros,
 * and a point in a DER OCTET STRING. */
static CK_RV normalize_public_key(Kmw__Object *object, const EVP_PKEY *key)
{
    const ProtobufCBinaryData *point = km_attr_value_of(object, CKA_EC_POINT);
    const struct km_param_set *param_set = km_param_set_of_pkey(key);
    uint8_t der[KM_POINT_DER_MAX];

    if (!param_set) { /* RSA */
        KM_TRY(strip_leading_zeros(object, CKA_MODULUS));
        KM_TRY(strip_leading_zeros(object, CKA_PUBLIC_EXPONENT));
        return km_session_object_put_ulong(object, CKA_MODULUS_BITS,
                                           (CK_ULONG)EVP_PKEY_get_bits(key));
    }

    if (!point || point->len != param_set->public_len)
        return CKR_OK;

    size_t header_len = km_point_der_header(der, point->len);
    memcpy(der + header_len, point->data, point->len);
    return km_session_object_put(object, CKA_EC_POINT, der, header_len + point->len);
}

/* Validates a public key and adds the attributes that are computed from it. */
static CK_RV complete_public_key(Kmw__Object *object, struct km_error *error)
{
    const ProtobufCBinaryData *given = km_attr_value_of(object, CKA_PUBLIC_KEY_INFO);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_freep) uint8_t *info = NULL;
    size_t len = 0;

    KM_TRY(km_local_public_key(object, &key, error));
    KM_TRY(km_local_public_key_info(key, &info, &len));
    if (given && given->len > 0 && !km_bytes_equal(*given, km_bytes(info, len)))
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_PUBLIC_KEY_INFO,
                              KM_ATTR_MISMATCHES_KEY);
    KM_TRY(km_session_object_put(object, CKA_PUBLIC_KEY_INFO, info, len));
    KM_TRY(normalize_public_key(object, key));
    KM_TRY(km_session_object_put(object, CKA_LOCAL, &(uint8_t){0}, 1));
    return km_session_object_put_ulong(object, CKA_KEY_GEN_MECHANISM, CK_UNAVAILABLE_INFORMATION);
}

static CK_RV complete_certificate(Kmw__Object *object, CK_CERTIFICATE_TYPE cert_type,
                                  struct km_error *error)
{
    struct km_cert cert = {
        .type = cert_type,
        .category = km_attr_ulong(object->attrs, object->n_attrs, CKA_CERTIFICATE_CATEGORY, 0),
        .value = km_attr_value_of(object, CKA_VALUE),
        .url = km_attr_value_of(object, CKA_URL),
        .hash_of_subject = km_attr_value_of(object, CKA_HASH_OF_SUBJECT_PUBLIC_KEY),
        .hash_of_issuer = km_attr_value_of(object, CKA_HASH_OF_ISSUER_PUBLIC_KEY),
        .check_value = km_attr_value_of(object, CKA_CHECK_VALUE),
        .public_key_info = km_attr_value_of(object, CKA_PUBLIC_KEY_INFO),
    };
    struct km_cert_derived derived;

    KM_TRY(km_cert_check(km_local_context(), &cert, &derived, error));

    KM_CLEANUP(km_freep) uint8_t *info = derived.public_key_info;
    if (derived.check_value_len > 0)
        KM_TRY(km_session_object_put(object, CKA_CHECK_VALUE, derived.check_value,
                                     derived.check_value_len));
    if (info)
        KM_TRY(
            km_session_object_put(object, CKA_PUBLIC_KEY_INFO, info, derived.public_key_info_len));
    return CKR_OK;
}

/* Checks the class and subtype, which select the rules for all other attributes. */
static CK_RV check_types(CK_OBJECT_CLASS class, CK_KEY_TYPE subtype, struct km_error *error)
{
    bool is_cert = class == CKO_CERTIFICATE;
    CK_ATTRIBUTE_TYPE type = is_cert ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE;

    if (class == CKO_DATA)
        return CKR_OK;

    REQUIRE_ATTR(subtype != KM_KEY_TYPE_ANY, CKR_TEMPLATE_INCOMPLETE, type, KM_ATTR_IS_MISSING);
    REQUIRE_ATTR(is_cert ? subtype <= CKC_WTLS : km_key_type_is_asymmetric(subtype),
                 CKR_ATTRIBUTE_VALUE_INVALID, type, KM_ATTR_IS_UNSUPPORTED);
    return CKR_OK;
}

CK_RV km_session_object_new(const Kmw__Template *template, bool is_so, Kmw__Object **ret,
                            struct km_error *error)
{
    CK_OBJECT_CLASS class =
        km_attr_ulong(template->attrs, template->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);
    CK_KEY_TYPE subtype = km_attr_subtype(template->attrs, template->n_attrs);
    KM_CLEANUP(km_message_freep) Kmw__Object *object = malloc(sizeof(*object));

    KM_REQUIRE(object, CKR_HOST_MEMORY);
    kmw__object__init(object);
    object->version = 1;

    KM_TRY(check_types(class, subtype, error));
    KM_TRY(apply_template(object, class, subtype, template, KM_AF_CREATE, is_so, error));
    KM_TRY(add_defaults(object, class, subtype, template, error));
    KM_TRY(check_dates(object, error));
    KM_TRY(put_new_id(object));
    if (class == CKO_PUBLIC_KEY)
        KM_TRY(complete_public_key(object, error));
    if (class == CKO_CERTIFICATE)
        KM_TRY(complete_certificate(object, subtype, error));

    *ret = KM_TAKE(object);
    return CKR_OK;
}

/* --- changes --- */

static CK_RV change(const Kmw__Object *old, const Kmw__Template *template, unsigned flags,
                    bool is_so, Kmw__Object **ret)
{
    CK_OBJECT_CLASS class =
        km_attr_ulong(old->attrs, old->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);
    CK_KEY_TYPE subtype = km_attr_subtype(old->attrs, old->n_attrs);
    KM_CLEANUP(km_message_freep) Kmw__Object *object = km_message_dup(&old->base);
    KM_CLEANUP(km_template_log) struct km_error error = {0}; /* a refusal is logged on return */

    KM_REQUIRE(object, CKR_HOST_MEMORY);
    KM_TRY(apply_template(object, class, subtype, template, flags, is_so, &error));
    KM_TRY(check_dates(object, &error));
    *ret = KM_TAKE(object);
    return CKR_OK;
}

CK_RV km_session_object_copy(const Kmw__Object *source, const Kmw__Template *template, bool is_so,
                             Kmw__Object **ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Object *copy = NULL;

    if (!km_attr_bool(source->attrs, source->n_attrs, CKA_COPYABLE, true))
        return KM_REFUSAL(CKR_ACTION_PROHIBITED, "the object's CKA_COPYABLE is false");

    KM_TRY(change(source, template, KM_AF_SET | KM_AF_COPY, is_so, &copy));
    KM_TRY(put_new_id(copy));
    copy->version = 1;
    *ret = KM_TAKE(copy);
    return CKR_OK;
}

CK_RV km_session_object_set(const Kmw__Object *old, const Kmw__Template *template, bool is_so,
                            Kmw__Object **ret)
{
    if (!km_attr_bool(old->attrs, old->n_attrs, CKA_MODIFIABLE, true))
        return KM_REFUSAL(CKR_ACTION_PROHIBITED, "the object's CKA_MODIFIABLE is false");

    KM_TRY(change(old, template, KM_AF_SET, is_so, ret));
    (*ret)->version++;
    return CKR_OK;
}

CK_RV km_session_object_template(const Kmw__Object *source, const Kmw__Template *changes,
                                 Kmw__Template **ret)
{
    CK_OBJECT_CLASS class =
        km_attr_ulong(source->attrs, source->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);
    CK_KEY_TYPE key_type = km_attr_subtype(source->attrs, source->n_attrs);
    KM_CLEANUP(km_message_freep) Kmw__Object *changed = NULL;

    KM_TRY(km_session_object_copy(source, changes, false /* is_so */, &changed));

    KM_CLEANUP(km_message_freep) Kmw__Template *template = malloc(sizeof(*template));
    KM_REQUIRE(template, CKR_HOST_MEMORY);
    kmw__template__init(template);

    for (size_t i = 0; i < changed->n_attrs; i++) {
        const Kmw__Attr *attr = changed->attrs[i];
        const struct km_attr_row *row = km_attr_row(attr->type, class, key_type);
        if (row && (row->flags & KM_AF_CREATE))
            KM_TRY(km_attr_put(&template->attrs, &template->n_attrs, attr->type, attr->value.data,
                               attr->value.len));
    }

    *ret = KM_TAKE(template);
    return CKR_OK;
}

bool km_session_object_has(const Kmw__Object *object, const Kmw__Attr *attr)
{
    return is_same(attr, km_attr_find(object->attrs, object->n_attrs, attr->type));
}

bool km_session_object_matches(const Kmw__Object *object, const Kmw__Template *template)
{
    for (size_t i = 0; i < template->n_attrs; i++)
        if (!km_session_object_has(object, template->attrs[i]))
            return false;
    return true;
}
