/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the metadata of a new object from its template. The first pass checks each attribute
 * against its row of attr.def. The second pass goes over that table to find missing attributes and
 * to add defaults. The rules that involve several attributes come last. Values are untrusted, so
 * each is checked before it is used. No state; any thread.
 *
 * C_CopyObject and C_SetAttributeValue follow the same table. An attribute that can change in only
 * one direction is restricted in copies too.
 */
#include "server/service/objects/template.h"

#include "common/crypto/cert.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"
#include "server/policy/attributes.h"
#include "server/policy/lineage.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

struct builder {
    Kml__Metadata *metadata;
    Kml__Attr **secrets;
    size_t n_secrets;
    enum km_template_phase phase;
    bool is_so;
    struct km_error *error;
};

static CK_RV no_memory(struct km_error *error)
{
    return km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");
}

static CK_RV check_memory(const struct builder *builder, enum km_err err)
{
    return err ? no_memory(builder->error) : CKR_OK;
}

/* --- one attribute --- */

/* The attributes of a nested template are checked only by their kind, because the object that
 * they will apply to is not known yet. */
static bool is_nested_valid(const ProtobufCBinaryData *value)
{
    KM_CLEANUP(km_message_freep)
    Kmw__Template *template =
        km_message_decode(&kmw__template__descriptor, NULL, value->data, value->len);
    if (!template || template->n_attrs > KM_ATTRS_MAX)
        return false;

    for (size_t i = 0; i < template->n_attrs; i++) {
        const Kmw__Attr *attr = template->attrs[i];

        if (km_attr_kind(attr->type) == KM_ATTR_TEMPLATE ||
            !km_attr_is_valid(attr->type, attr->value.data, attr->value.len))
            return false;
    }

    return true;
}

/* True if the value has the format that its row of attr.def requires. */
static bool is_value_valid(const struct km_attr_row *row, const ProtobufCBinaryData *value)
{
    if (!km_attr_is_valid(row->type, value->data, value->len))
        return false;
    return row->kind != KM_ATTR_TEMPLATE || is_nested_valid(value);
}

static bool append_secret(Kml__Attr ***secrets, size_t *n, CK_ATTRIBUTE_TYPE type,
                          const ProtobufCBinaryData *value)
{
    Kml__Attr **grown = realloc(*secrets, (*n + 1) * sizeof(grown[0]));

    if (!grown)
        return false;

    *secrets = grown;
    grown[*n] = km_attr_new(type, value->data, value->len);
    if (!grown[*n])
        return false;

    (*n)++;
    return true;
}

static const Kml__Attr *secret_of(const struct builder *builder, CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < builder->n_secrets; i++)
        if (builder->secrets[i]->type == type)
            return builder->secrets[i];
    return NULL;
}

/* Checks that the template of a new object may contain `attr`. `row` may be NULL. */
static CK_RV check_attr(const struct builder *builder, const struct km_attr_row *row,
                        const Kmw__Attr *attr)
{
    /* Data that CKM_HKDF_DATA derives follows the rules for created objects. */
    bool is_created = builder->phase == KM_PHASE_CREATE || builder->phase == KM_PHASE_ADOPT ||
                      builder->metadata->class_ == CKO_DATA;
    unsigned flag = is_created ? KM_AF_CREATE : KM_AF_GENERATE;

    if (!row)
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_TYPE_INVALID, attr->type,
                              KM_ATTR_IS_FOREIGN);
    if ((row->flags & flag) == 0)
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_READ_ONLY, attr->type,
                              KM_ATTR_IS_READ_ONLY);
    if (!is_value_valid(row, &attr->value))
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_VALUE_INVALID, attr->type,
                              KM_ATTR_IS_MALFORMED);
    if ((row->flags & KM_AF_SO) != 0 && attr->value.data[0] != 0 && !builder->is_so)
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_READ_ONLY, attr->type,
                              KM_ATTR_NEEDS_SO);

    return CKR_OK;
}

/* Adds one attribute of a new object's template to the metadata or to the secrets. */
static CK_RV take_attr(struct builder *builder, const Kmw__Attr *attr)
{
    const struct km_attr_row *row =
        km_attr_row(attr->type, builder->metadata->class_, builder->metadata->key_type);

    KM_TRY(check_attr(builder, row, attr));

    bool is_secret = (row->flags & KM_AF_SECRET) != 0;
    const Kml__Attr *existing = is_secret ? secret_of(builder, attr->type)
                                          : km_metadata_find(builder->metadata, attr->type);

    if (existing && km_attr_is(existing, &attr->value))
        return CKR_OK;

    /* set_class_and_type has set these two, possibly from the mechanism. */
    if (existing && (attr->type == CKA_CLASS || attr->type == CKA_KEY_TYPE))
        return km_attr_refuse(builder->error, CKR_TEMPLATE_INCONSISTENT, attr->type,
                              "does not fit the operation");
    if (existing)
        return km_attr_refuse(builder->error, CKR_TEMPLATE_INCONSISTENT, attr->type,
                              KM_ATTR_IS_REPEATED);

    if (!is_secret)
        return check_memory(builder, km_metadata_put(builder->metadata, attr->type,
                                                     attr->value.data, attr->value.len));
    if (!append_secret(&builder->secrets, &builder->n_secrets, attr->type, &attr->value))
        return no_memory(builder->error);

    return CKR_OK;
}

/* Checks for required attributes and adds the defaults from attr.def. */
static CK_RV add_defaults(struct builder *builder, const Kmw__Template *template)
{
    size_t n;
    const struct km_attr_row *rows = km_attr_rows(&n);

    for (size_t i = 0; i < n; i++) {
        const struct km_attr_row *row = &rows[i];
        uint8_t value[8];

        if (km_attr_row(row->type, builder->metadata->class_, builder->metadata->key_type) != row)
            continue;
        if (km_metadata_find(builder->metadata, row->type) || secret_of(builder, row->type))
            continue;
        if (builder->phase == KM_PHASE_CREATE && (row->flags & KM_AF_REQUIRED) != 0)
            return km_attr_refuse(builder->error, CKR_TEMPLATE_INCOMPLETE, row->type,
                                  KM_ATTR_IS_MISSING);
        if (row->init < 0) /* no default */
            continue;

        size_t len = km_attr_default(row, template, builder->phase == KM_PHASE_UNWRAP, value);
        KM_TRY(check_memory(builder, km_metadata_put(builder->metadata, row->type, value, len)));
    }

    return CKR_OK;
}

/* --- rules over several attributes --- */

/* Checks the rules that involve several attributes, for new or changed metadata. Errors:
 * CKR_TEMPLATE_INCONSISTENT. */
static CK_RV check_combination(const Kml__Metadata *metadata, struct km_error *error)
{
    const Kml__Attr *start = km_metadata_find(metadata, CKA_START_DATE);
    const Kml__Attr *end = km_metadata_find(metadata, CKA_END_DATE);

    if (start && end && start->value.len == sizeof(CK_DATE) && end->value.len == sizeof(CK_DATE) &&
        memcmp(start->value.data, end->value.data, sizeof(CK_DATE)) > 0)
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_END_DATE,
                              "is before CKA_START_DATE");
    if (km_metadata_bool(metadata, CKA_ALWAYS_AUTHENTICATE, false) && !metadata->is_private)
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_ALWAYS_AUTHENTICATE,
                              "needs CKA_PRIVATE");
    if (!km_metadata_find(metadata, CKA_KEYMOOT_KMIP) &&
        (km_metadata_find(metadata, CKA_KEYMOOT_ACTIVATION) ||
         km_metadata_find(metadata, CKA_KEYMOOT_DEACTIVATION)))
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_KEYMOOT_KMIP,
                              "is needed for a date of activation or deactivation");

    return CKR_OK;
}

/* Sets is_session and is_private from the attributes. */
static void read_flags(Kml__Metadata *metadata)
{
    metadata->is_session = !km_metadata_bool(metadata, CKA_TOKEN, false);
    metadata->is_private = km_metadata_bool(metadata, CKA_PRIVATE, true);
}

/* Adds the attributes that record how a key came to exist. */
static enum km_err add_origin(struct builder *builder, const struct km_mech *mech)
{
    Kml__Metadata *metadata = builder->metadata;
    static const Kml__Lineage__Origin origins[] = {
        [KM_PHASE_CREATE] = KML__LINEAGE__ORIGIN__IMPORTED,
        [KM_PHASE_GENERATE] = KML__LINEAGE__ORIGIN__GENERATED,
        [KM_PHASE_UNWRAP] = KML__LINEAGE__ORIGIN__UNWRAPPED,
        [KM_PHASE_DERIVE] = KML__LINEAGE__ORIGIN__DERIVED,
        [KM_PHASE_ADOPT] = KML__LINEAGE__ORIGIN__ADOPTED,
    };
    bool is_generated = builder->phase == KM_PHASE_GENERATE;
    bool is_sensitive = km_metadata_bool(metadata, CKA_SENSITIVE, false);
    bool is_extractable = km_metadata_bool(metadata, CKA_EXTRACTABLE, true);

    KM_TRY(km_metadata_put_bool(metadata, CKA_LOCAL, is_generated));
    KM_TRY(km_metadata_put_ulong(metadata, CKA_KEY_GEN_MECHANISM,
                                 is_generated ? mech->type : CK_UNAVAILABLE_INFORMATION));
    if (km_metadata_is_secret_or_private_key(metadata)) {
        KM_TRY(km_metadata_put_bool(metadata, CKA_ALWAYS_SENSITIVE, is_generated && is_sensitive));
        KM_TRY(
            km_metadata_put_bool(metadata, CKA_NEVER_EXTRACTABLE, is_generated && !is_extractable));
    }

    /* A key that is made from a password counts as imported, because its owner can compute it. */
    bool is_from_password = is_generated && mech->scheme == KM_MS_PBKDF2;
    return km_lineage_init(metadata, origins[is_from_password ? KM_PHASE_CREATE : builder->phase]);
}

/* Checks the curve or parameter set of a key pair. */
static CK_RV check_param_set(struct builder *builder)
{
    CK_ATTRIBUTE_TYPE type = km_param_set_attr(builder->metadata->key_type);
    const Kml__Attr *attr = km_metadata_find(builder->metadata, type);

    if (builder->metadata->key_type == CKK_RSA)
        return CKR_OK;
    if (!attr)
        return km_attr_refuse(builder->error, CKR_TEMPLATE_INCOMPLETE, type, KM_ATTR_IS_MISSING);

    return km_param_set_check(builder->metadata->key_type, attr->value.data, attr->value.len,
                              builder->error);
}

static CK_RV check_rsa_request(struct builder *builder, const struct km_mech *mech)
{
    CK_ULONG bits = km_metadata_ulong(builder->metadata, CKA_MODULUS_BITS, 0);
    const Kml__Attr *exponent = km_metadata_find(builder->metadata, CKA_PUBLIC_EXPONENT);
    uint64_t e = 0;

    if (bits == 0)
        return km_attr_refuse(builder->error, CKR_TEMPLATE_INCOMPLETE, CKA_MODULUS_BITS,
                              KM_ATTR_IS_MISSING);

    /* FIPS 186-5 5.1. For an odd size, OpenSSL would generate a key that is one bit shorter. */
    if (bits < mech->min || bits > mech->max || bits % 2 != 0)
        return km_fail_rv(builder->error, CKR_KEY_SIZE_RANGE,
                          "CKA_MODULUS_BITS is %lu" KM_REMEDY
                          "choose an even number from %lu to %lu",
                          bits, mech->min, mech->max);
    if (!exponent || exponent->value.len == 0)
        return check_memory(
            builder, km_metadata_put(builder->metadata, CKA_PUBLIC_EXPONENT, "\x01\x00\x01", 3));

    for (size_t i = 0; i < exponent->value.len; i++) {
        if (e >> 24 != 0)
            return km_attr_refuse(builder->error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_PUBLIC_EXPONENT,
                                  "is longer than 32 bits");
        e = e << 8 | exponent->value.data[i];
    }

    if (e < 65537 || e % 2 == 0) /* FIPS 186-5 A.1.1 */
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_PUBLIC_EXPONENT,
                              "must be odd and at least 65537");
    return CKR_OK;
}

static CK_RV check_secret_request(struct builder *builder)
{
    CK_ULONG len = km_metadata_ulong(builder->metadata, CKA_VALUE_LEN, 0);
    const Kml__Attr *kcv = km_metadata_find(builder->metadata, CKA_CHECK_VALUE);

    if (!km_metadata_find(builder->metadata, CKA_VALUE_LEN)) {
        len = km_secret_len_fixed(builder->metadata->key_type);
        if (len == 0)
            return km_attr_refuse(builder->error, CKR_TEMPLATE_INCOMPLETE, CKA_VALUE_LEN,
                                  KM_ATTR_IS_MISSING);
        KM_TRY(check_memory(builder, km_metadata_put_ulong(builder->metadata, CKA_VALUE_LEN, len)));
    }

    if (!km_secret_len_is_valid(builder->metadata->key_type, len))
        return km_attr_refuse(builder->error, CKR_KEY_SIZE_RANGE, CKA_VALUE_LEN,
                              "is not a valid length for this key type");
    if (kcv && kcv->value.len > 0)
        return km_attr_refuse(builder->error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_CHECK_VALUE,
                              "cannot be specified for a key that is being generated");

    return CKR_OK;
}

static CK_RV check_request(struct builder *builder, const struct km_mech *mech)
{
    switch (builder->metadata->class_) {
    case CKO_PUBLIC_KEY:
        return builder->metadata->key_type == CKK_RSA ? check_rsa_request(builder, mech)
                                                      : check_param_set(builder);
    case CKO_SECRET_KEY:
        return check_secret_request(builder);
    default:
        return CKR_OK; /* the public key's template determines a private key */
    }
}

static CK_RV complete_certificate(struct builder *builder)
{
    Kml__Metadata *metadata = builder->metadata;
    struct km_cert cert = {
        .type = metadata->key_type,
        .category = km_metadata_ulong(metadata, CKA_CERTIFICATE_CATEGORY, 0),
        .value = km_metadata_value(metadata, CKA_VALUE),
        .url = km_metadata_value(metadata, CKA_URL),
        .hash_of_subject = km_metadata_value(metadata, CKA_HASH_OF_SUBJECT_PUBLIC_KEY),
        .hash_of_issuer = km_metadata_value(metadata, CKA_HASH_OF_ISSUER_PUBLIC_KEY),
        .check_value = km_metadata_value(metadata, CKA_CHECK_VALUE),
        .public_key_info = km_metadata_value(metadata, CKA_PUBLIC_KEY_INFO),
    };
    struct km_cert_derived derived;

    KM_TRY(km_cert_check(NULL, &cert, &derived, builder->error));
    KM_CLEANUP(km_freep) uint8_t *key_info = derived.public_key_info;

    if (derived.check_value_len > 0 &&
        km_metadata_put(metadata, CKA_CHECK_VALUE, derived.check_value, derived.check_value_len))
        return no_memory(builder->error);
    if (key_info &&
        km_metadata_put(metadata, CKA_PUBLIC_KEY_INFO, key_info, derived.public_key_info_len))
        return no_memory(builder->error);
    return CKR_OK;
}

static CK_RV complete_created(struct builder *builder)
{
    switch (builder->metadata->class_) {
    case CKO_CERTIFICATE:
        return complete_certificate(builder);
    case CKO_PUBLIC_KEY:
        return km_pubkey_complete(builder->metadata, builder->error);
    case CKO_PRIVATE_KEY:
        /* Some key types accept either a value or a seed. */
        if (builder->n_secrets == 0)
            return km_attr_refuse(builder->error, CKR_TEMPLATE_INCOMPLETE, CKA_VALUE,
                                  "is missing, and so is CKA_SEED");

        return check_param_set(builder);
    default:
        return CKR_OK;
    }
}

/* --- class and key type --- */

/* Reads a CK_ULONG that the template must have. A malformed one is CK_UNAVAILABLE_INFORMATION. */
static CK_RV read_required(const Kmw__Template *template, CK_ATTRIBUTE_TYPE type, uint64_t *ret,
                           struct km_error *error)
{
    if (!km_attr_find(template->attrs, template->n_attrs, type))
        return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE, type, KM_ATTR_IS_MISSING);

    *ret = km_attr_ulong(template->attrs, template->n_attrs, type, CK_UNAVAILABLE_INFORMATION);
    return CKR_OK;
}

static CK_RV read_key_type(const Kmw__Template *template, Kml__Metadata *metadata,
                           struct km_error *error)
{
    KM_TRY(read_required(template, CKA_KEY_TYPE, &metadata->key_type, error));

    bool is_supported = metadata->class_ == CKO_SECRET_KEY
                            ? km_secret_type_is_known(metadata->key_type)
                            : km_key_type_is_asymmetric(metadata->key_type);
    if (!is_supported)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_KEY_TYPE,
                              KM_ATTR_IS_UNSUPPORTED);
    return CKR_OK;
}

static CK_RV read_class_and_type(const Kmw__Template *template, Kml__Metadata *metadata,
                                 struct km_error *error)
{
    KM_TRY(read_required(template, CKA_CLASS, &metadata->class_, error));
    if (km_metadata_is_key(metadata))
        return read_key_type(template, metadata, error);
    if (metadata->class_ == CKO_DATA)
        return CKR_OK;
    if (metadata->class_ != CKO_CERTIFICATE)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_CLASS,
                              "is not a supported object class");

    /* A certificate's type is stored in `key_type`, because it selects the rows of attr.def in the
     * same way. */
    KM_TRY(read_required(template, CKA_CERTIFICATE_TYPE, &metadata->key_type, error));
    if (metadata->key_type > CKC_WTLS)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_CERTIFICATE_TYPE,
                              "is not a supported certificate type");
    return CKR_OK;
}

static CK_RV set_class_and_type(const Kmw__Template *template, struct builder *builder,
                                const struct km_mech *mech, CK_OBJECT_CLASS class)
{
    Kml__Metadata *metadata = builder->metadata;

    if (builder->phase == KM_PHASE_GENERATE) {
        CK_FLAGS flag = class == CKO_SECRET_KEY ? CKF_GENERATE : CKF_GENERATE_KEY_PAIR;
        assert(mech);
        if ((mech->flags & flag) == 0)
            return km_fail_rv(builder->error, CKR_MECHANISM_INVALID,
                              "the mechanism does not generate keys of this class");

        metadata->class_ = class;
        metadata->key_type = mech->key_type;
        assert(km_metadata_is_key(metadata));
        if (mech->scheme == KM_MS_PBKDF2 &&
            km_attr_find(template->attrs, template->n_attrs, CKA_KEY_TYPE))
            KM_TRY(read_key_type(template, metadata, builder->error));
    } else if (builder->phase == KM_PHASE_DERIVE) {
        metadata->class_ = km_attr_ulong(template->attrs, template->n_attrs, CKA_CLASS, class);
        if (metadata->class_ != class)
            return km_fail_rv(builder->error, CKR_TEMPLATE_INCONSISTENT,
                              "the mechanism does not derive objects of this class");

        metadata->key_type = CKK_GENERIC_SECRET;
        if (km_metadata_is_key(metadata) &&
            km_attr_find(template->attrs, template->n_attrs, CKA_KEY_TYPE))
            KM_TRY(read_key_type(template, metadata, builder->error));
    } else {
        KM_TRY(read_class_and_type(template, metadata, builder->error));
        if (builder->phase == KM_PHASE_UNWRAP && !km_metadata_is_secret_or_private_key(metadata))
            return km_attr_refuse(builder->error, CKR_TEMPLATE_INCONSISTENT, CKA_CLASS,
                                  "must be a private or secret key for unwrapping");
    }

    if (km_metadata_is_key(metadata))
        KM_TRY(check_memory(builder,
                            km_metadata_put_ulong(metadata, CKA_KEY_TYPE, metadata->key_type)));
    return check_memory(builder, km_metadata_put_ulong(metadata, CKA_CLASS, metadata->class_));
}

/* --- new objects --- */

CK_RV km_template_take_secrets(Kml__Metadata *metadata, Kml__Attr ***ret, size_t *ret_n)
{
    Kml__Attr **secrets = NULL;
    size_t n = 0;

    for (size_t i = 0; i < metadata->n_attrs && metadata->is_private; i++) {
        Kml__Attr *attr = metadata->attrs[i];
        const struct km_attr_row *row =
            km_attr_row(attr->type, metadata->class_, metadata->key_type);
        if (!row || (row->flags & KM_AF_SEALED) == 0 || attr->value.len == 0)
            continue;
        if (!append_secret(&secrets, &n, attr->type, &attr->value)) {
            km_secret_attrs_free(secrets, n);
            return CKR_HOST_MEMORY;
        }

        km_wipe(attr->value.data, attr->value.len);
        km_metadata_remove(metadata, attr->type);
        i--; /* the next attribute has moved here */
    }

    *ret = secrets;
    *ret_n = n;
    return CKR_OK;
}

static void builder_fini(struct builder *builder)
{
    km_secret_attrs_free(builder->secrets, builder->n_secrets);
    kml__metadata__free_unpacked(builder->metadata, NULL);
}

CK_RV km_template_new(const Kmw__Template *template, enum km_template_phase phase,
                      const struct km_mech *mech, CK_OBJECT_CLASS class, bool is_so,
                      Kml__Metadata **ret_metadata, Kml__Attr ***ret_secrets, size_t *ret_n_secrets,
                      struct km_error *error)
{
    KM_CLEANUP(builder_fini)
    struct builder builder = {.phase = phase, .is_so = is_so, .error = error};

    if (template->n_attrs > KM_ATTRS_MAX)
        return km_fail_rv(error, CKR_ARGUMENTS_BAD, "a template has at most 128 attributes");

    KM_TRY(check_memory(&builder, km_metadata_new(&builder.metadata)));
    KM_TRY(set_class_and_type(template, &builder, mech, class));
    for (size_t i = 0; i < template->n_attrs; i++)
        KM_TRY(take_attr(&builder, template->attrs[i]));
    KM_TRY(add_defaults(&builder, template));

    read_flags(builder.metadata);
    if (km_metadata_is_key(builder.metadata))
        KM_TRY(check_memory(&builder, add_origin(&builder, mech)));

    KM_TRY(check_combination(builder.metadata, error));
    if (phase == KM_PHASE_GENERATE)
        KM_TRY(check_request(&builder, mech));
    if (phase == KM_PHASE_CREATE)
        KM_TRY(complete_created(&builder));
    if (builder.n_secrets == 0 &&
        km_template_take_secrets(builder.metadata, &builder.secrets, &builder.n_secrets) != CKR_OK)
        return no_memory(error);

    *ret_metadata = builder.metadata;
    *ret_secrets = builder.secrets;
    *ret_n_secrets = builder.n_secrets;
    builder = (struct builder){0};
    return CKR_OK;
}

/* --- copies and changes --- */

static CK_RV change_attr(Kml__Metadata *metadata, const Kmw__Attr *attr, unsigned allowed,
                         bool is_so, struct km_error *error)
{
    const struct km_attr_row *row = km_attr_row(attr->type, metadata->class_, metadata->key_type);
    const Kml__Attr *existing = km_metadata_find(metadata, attr->type);

    if (!row)
        return km_attr_refuse(error, CKR_ATTRIBUTE_TYPE_INVALID, attr->type, KM_ATTR_IS_FOREIGN);
    if ((row->flags & KM_AF_SECRET) != 0)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");
    if (!is_value_valid(row, &attr->value))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, attr->type, KM_ATTR_IS_MALFORMED);
    if (km_attr_is(existing, &attr->value) &&
        ((allowed & KM_AF_COPY) != 0 || (row->flags & allowed) != 0))
        return CKR_OK; /* applications repeat unchanged values when they copy */

    const char *refusal = km_attributes_change_refusal(row, &attr->value, allowed);
    if (refusal)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, refusal);
    if ((row->flags & KM_AF_SO) != 0 && attr->value.data[0] != 0 && !is_so)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, KM_ATTR_NEEDS_SO);
    if (km_metadata_put(metadata, attr->type, attr->value.data, attr->value.len) != KM_OK)
        return no_memory(error);

    return CKR_OK;
}

/* Two different values for one attribute would make the result depend on their order. */
static CK_RV check_duplicates(const Kmw__Template *template, struct km_error *error)
{
    if (template->n_attrs > KM_ATTRS_MAX)
        return km_fail_rv(error, CKR_ARGUMENTS_BAD, "a template has at most 128 attributes");

    for (size_t i = 0; i < template->n_attrs; i++)
        for (size_t j = 0; j < i; j++)
            if (template->attrs[i]->type == template->attrs[j]->type &&
                !km_bytes_equal(template->attrs[i]->value, template->attrs[j]->value))
                return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, template->attrs[i]->type,
                                      KM_ATTR_IS_REPEATED);

    return CKR_OK;
}

/* `draft` is a change or a copy of `old`. */
static CK_RV check_kmip(const Kml__Metadata *old, const Kml__Metadata *draft, bool is_copy,
                        struct km_error *error)
{
    const CK_ATTRIBUTE_TYPE type = CKA_KEYMOOT_REVOCATION;
    CK_ULONG state = km_metadata_ulong(draft, type, 0);

    if (!is_copy && km_metadata_find(old, CKA_KEYMOOT_KMIP) &&
        !km_metadata_same_value(old, draft, CKA_ID))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, CKA_ID,
                              "identifies the key to KMIP clients, and cannot be changed");
    if (is_copy && km_metadata_ulong(old, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER) !=
                       km_metadata_ulong(draft, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, CKA_KEYMOOT_DEACTIVATION,
                              "cannot be changed in a copy");
    if (!km_metadata_find(draft, type) || km_metadata_same_value(old, draft, type))
        return CKR_OK;

    if (is_copy || draft->is_session || !km_metadata_find(draft, CKA_KEYMOOT_KMIP))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, type,
                              "can be set only on an existing token key with CKA_KEYMOOT_KMIP");
    if (state < km_metadata_ulong(old, type, KMW__KEY_STATE__KEY_DEACTIVATED) ||
        state > KMW__KEY_STATE__KEY_COMPROMISED)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, type,
                              "must be 2 (deactivated) or 3 (compromised), and cannot decrease");
    return CKR_OK;
}

static CK_RV change(const Kml__Metadata *old, const Kmw__Template *template, unsigned allowed,
                    bool is_so, Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_TRY(check_duplicates(template, error));

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_message_dup(&old->base);
    if (!metadata)
        return no_memory(error);

    for (size_t i = 0; i < template->n_attrs; i++)
        KM_TRY(change_attr(metadata, template->attrs[i], allowed, is_so, error));

    read_flags(metadata);
    KM_TRY(check_combination(metadata, error));
    KM_TRY(check_kmip(old, metadata, allowed & KM_AF_COPY, error));

    *ret_metadata = KM_TAKE(metadata);
    return CKR_OK;
}

CK_RV km_template_copy(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                       Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;

    KM_TRY(change(old, template, KM_AF_SET | KM_AF_COPY, is_so, &metadata, error));
    if (km_metadata_set_random_id(metadata) != KM_OK)
        return km_fail_rv(error, CKR_HOST_MEMORY,
                          "cannot generate an object id: out of memory or random bytes");

    metadata->version = 1;
    metadata->revised = 0;

    /* A token object does not depend on a login or on the keys that it came from. */
    if (!metadata->is_session) {
        metadata->login_epoch = 0;
        free(metadata->session_history.data);
        metadata->session_history = (ProtobufCBinaryData){0, NULL};
        for (size_t i = 0; i < metadata->n_ancestors; i++)
            free(metadata->ancestors[i].data);

        free(metadata->ancestors);
        free(metadata->ancestors_revised);
        metadata->ancestors = NULL;
        metadata->ancestors_revised = NULL;
        metadata->n_ancestors = metadata->n_ancestors_revised = 0;
    }

    *ret_metadata = KM_TAKE(metadata);
    return CKR_OK;
}

/* True for attributes that only name or describe an object and do not affect its use. */
static bool is_name(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_LABEL || type == CKA_ID || type == CKA_SUBJECT || type == CKA_KEYMOOT_KMIP ||
           type == CKA_KEYMOOT_DELETION_ALLOWED;
}

CK_RV km_template_set(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                      Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_TRY(change(old, template, KM_AF_SET, is_so, ret_metadata, error));

    (*ret_metadata)->version = old->version + 1;
    for (size_t i = 0; i < template->n_attrs; i++)
        if (!is_name(template->attrs[i]->type) &&
            !km_attr_is(km_metadata_find(old, template->attrs[i]->type),
                        &template->attrs[i]->value))
            (*ret_metadata)->revised = (*ret_metadata)->version;
    return CKR_OK;
}
