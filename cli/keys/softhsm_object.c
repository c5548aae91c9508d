/* SPDX-License-Identifier: Apache-2.0
 *
 * Selects the attributes of a SoftHSMv2 object that can be imported. An attribute is dropped only
 * if that permits nothing new, so an object with an unknown or a missing one is refused. No state;
 * any thread.
 */
#include "cli/keys/softhsm.h"

#include "common/crypto/curve_template.h"
#include "common/util/clock.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/x509.h"
#include "common/plaintext/key_value.h"
#include "common/object/pubkey.h"

#include <inttypes.h>
#include <stdlib.h>

static const Kmw__Attr *find(const struct softhsm_object *object, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_find(object->file.attrs, object->file.n_attrs, type);
}

static bool is_set(const struct softhsm_object *object, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_bool(object->file.attrs, object->file.n_attrs, type, false);
}

static enum km_err put(struct softhsm_object *object, const Kmw__Attr *attr)
{
    return km_metadata_put(object->metadata, attr->type, attr->value.data, attr->value.len);
}

/* --- class and type --- */

static enum km_err read_name(struct softhsm_object *object)
{
    const struct softhsm_file *file = &object->file;
    Kml__Metadata *metadata = object->metadata;
    const Kmw__Attr *label = find(object, CKA_LABEL);
    const Kmw__Attr *id = find(object, CKA_ID);

    metadata->class_ =
        km_attr_ulong(file->attrs, file->n_attrs, CKA_CLASS, CK_UNAVAILABLE_INFORMATION);
    metadata->key_type = km_attr_subtype(file->attrs, file->n_attrs);

    if ((label && put(object, label) != KM_OK) || (id && put(object, id) != KM_OK))
        return KM_ERR_NOMEM;
    return KM_OK;
}

static bool is_supported(const Kml__Metadata *metadata)
{
    switch (metadata->class_) {
    case CKO_DATA:
        return true;
    case CKO_CERTIFICATE:
        return metadata->key_type == CKC_X_509;
    case CKO_PUBLIC_KEY:
    case CKO_PRIVATE_KEY:
        return km_key_type_is_asymmetric(metadata->key_type);
    case CKO_SECRET_KEY:
        return km_secret_type_is_known(metadata->key_type);
    default:
        return false;
    }
}

/* Detects a file that ends early and so lacks a key's restrictions, which are stored last. */
static bool is_complete(const struct softhsm_object *object)
{
    if (km_metadata_is_secret_or_private_key(object->metadata) &&
        !find(object, CKA_UNWRAP_TEMPLATE))
        return false;

    return find(object, CKA_CLASS) && find(object, CKA_PRIVATE) && find(object, CKA_LABEL) &&
           find(object, CKA_MODIFIABLE) && is_set(object, CKA_TOKEN);
}

/* --- attributes --- */

/* SoftHSMv2 leaves these empty or wrong in some objects. They follow from the value. */
static bool is_computed(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_PUBLIC_KEY_INFO || type == CKA_CHECK_VALUE || type == CKA_VALUE_LEN;
}

static enum km_err check_attr(const Kmw__Attr *attr, struct km_error *error)
{
    if (!km_attr_name(attr->type))
        return km_fail(error, KM_ERR_UNSUPPORTED,
                       "it has the unknown attribute 0x%" PRIx64 ", which may restrict it" KM_REMEDY
                       "if the file is damaged, use another copy of the token",
                       attr->type);
    if (!km_attr_is_valid(attr->type, attr->value.data, attr->value.len))
        return km_fail(error, KM_ERR_UNSUPPORTED,
                       "its %s is malformed or longer than 64 KiB" KM_REMEDY
                       "correct it in SoftHSMv2",
                       km_attr_name(attr->type));

    return KM_OK;
}

static enum km_err take_attr(struct softhsm_object *object, const Kmw__Attr *attr)
{
    Kml__Metadata *metadata = object->metadata;
    const struct km_attr_row *row = km_attr_row(attr->type, metadata->class_, metadata->key_type);

    if (!row || !(row->flags & KM_AF_CREATE) || is_computed(attr->type))
        return KM_OK;

    if (row->flags & KM_AF_SO) {
        if (is_set(object, attr->type))
            object->warning = "only the SO can set its CKA_TRUSTED; do that with a PKCS#11 tool";
        return KM_OK;
    }

    if (row->flags & (KM_AF_SECRET | KM_AF_SEALED)) {
        Kml__Attr *secret = &object->storage[object->n_secrets];

        /* An RSA key may lack its factors. */
        if (attr->value.len == 0 && metadata->class_ == CKO_PRIVATE_KEY)
            return KM_OK;

        kml__attr__init(secret);
        secret->type = attr->type;
        secret->value = attr->value;
        object->secrets[object->n_secrets++] = secret;
        return KM_OK;
    }

    return put(object, attr);
}

static enum km_err take_attrs(struct softhsm_object *object, struct km_error *error)
{
    Kmw__Template all = {.attrs = object->file.attrs, .n_attrs = object->file.n_attrs};

    for (size_t i = 0; i < all.n_attrs; i++)
        KM_TRY(check_attr(all.attrs[i], error));

    km_template_translate_curve(&all);
    object->metadata->key_type = km_attr_subtype(all.attrs, all.n_attrs);

    for (size_t i = 0; i < all.n_attrs; i++)
        KM_TRY(take_attr(object, all.attrs[i]));
    return KM_OK;
}

/* --- what follows from the value --- */

static CK_RV describe_asymmetric(struct softhsm_object *object, struct km_error *error)
{
    Kml__Metadata *metadata = object->metadata;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;

    /* Leave the slow check of an RSA key's factors against its modulus to the servers. */
    if (metadata->class_ == CKO_PUBLIC_KEY || metadata->key_type == CKK_RSA)
        return km_pubkey_complete(metadata, error);

    KM_TRY(km_pair_build(metadata, object->secrets, object->n_secrets, &pkey, error));
    return km_pubkey_describe(pkey, metadata, error);
}

static CK_RV describe_secret(struct softhsm_object *object, struct km_error *error)
{
    struct km_algorithms crypto = {0};
    CK_RV rv = CKR_FUNCTION_FAILED;

    if (object->n_secrets != 1)
        return km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE, SOFTHSM_DAMAGED, "it has no value");

    const ProtobufCBinaryData *bytes = &object->secrets[0]->value;
    const struct km_secret value = {.data = bytes->data, .len = bytes->len};

    if (km_algorithms_open(&crypto) == KM_OK)
        rv = km_secret_describe(&crypto, &value, object->metadata, error);
    km_algorithms_close(&crypto);

    const Kmw__Attr *given = find(object, CKA_CHECK_VALUE);
    if (rv != CKR_OK || !given || given->value.len == 0 ||
        km_attr_is(km_metadata_find(object->metadata, CKA_CHECK_VALUE), &given->value))
        return rv;

    /* SoftHSMv2 stores a wrong check value for some derived keys, but never for a generated one. */
    if (is_set(object, CKA_LOCAL))
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID, SOFTHSM_DAMAGED,
                          "the key does not match its check value");

    object->warning = "the key does not match its check value in SoftHSMv2; unless it is a "
                      "derived key, the file is damaged, so test the key on old data";
    return CKR_OK;
}

static enum km_err describe_key(struct softhsm_object *object, struct km_error *error)
{
    const Kml__Metadata *metadata = object->metadata;
    struct km_error cause = {.cause = "the key is invalid",
                             .remedy = "use another copy of the token"};
    CK_RV rv = metadata->class_ == CKO_SECRET_KEY ? describe_secret(object, &cause)
                                                  : describe_asymmetric(object, &cause);

    km_openssl_clear_errors();
    if (rv != CKR_OK)
        return km_fail_from(error, KM_ERR_UNSUPPORTED, &cause);

    if (!km_attr_is_within_dates(km_metadata_value(metadata, CKA_START_DATE),
                                 km_metadata_value(metadata, CKA_END_DATE), km_utc_ms(),
                                 true /* checks_end */))
        object->warning = "today is not within its CKA_START_DATE and CKA_END_DATE, which keymoot "
                          "enforces; if the key is still in use, change them with a PKCS#11 tool";
    return KM_OK;
}

/* Adds the certificate's public key, which shows to which key it belongs. */
static enum km_err describe_certificate(Kml__Metadata *metadata)
{
    const ProtobufCBinaryData *value = km_metadata_value(metadata, CKA_VALUE);
    if (metadata->key_type != CKC_X_509 || !value || value->len == 0)
        return KM_OK;

    ProtobufCBinaryData info = km_x509_copy_key_info(*value);
    enum km_err err =
        info.data ? km_metadata_put(metadata, CKA_PUBLIC_KEY_INFO, info.data, info.len) : KM_OK;

    free(info.data);
    return err;
}

static enum km_err build_metadata(struct softhsm_object *object, struct km_error *error)
{
    KM_TRY(km_metadata_new(&object->metadata));
    KM_TRY(read_name(object));

    /* The servers choose the unique id, so drop the original's. */
    km_metadata_remove(object->metadata, CKA_UNIQUE_ID);

    if (!is_complete(object))
        return km_fail(error, KM_ERR_CORRUPT, SOFTHSM_DAMAGED, "attributes are missing");
    if (!is_supported(object->metadata))
        return km_fail(
            error, KM_ERR_UNSUPPORTED,
            "keymoot lacks this type of object" KM_REMEDY
            "replace it, and see \"Differences from SoftHSMv2\" in docs/reference/migration.md");

    KM_TRY(take_attrs(object, error));
    if (object->metadata->class_ == CKO_DATA)
        return KM_OK;
    if (object->metadata->class_ == CKO_CERTIFICATE)
        return describe_certificate(object->metadata);
    return describe_key(object, error);
}

enum km_err softhsm_object_decode(struct softhsm_object *object, const struct km_secret *key,
                                  struct km_error *error)
{
    enum km_err err = softhsm_file_decode(&object->file, key, error);

    if (!err)
        err = build_metadata(object, error);
    if (err == KM_ERR_NOMEM || err == KM_ERR_CRYPTO)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return err;
}

void softhsm_object_fini(struct softhsm_object *object)
{
    kml__metadata__free_unpacked(object->metadata, NULL);
    km_secret_free(&object->file.content);
}
