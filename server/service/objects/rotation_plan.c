/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether and in which mode a key can be rotated. A key keeps the mode of its first
 * rotation, because applications depend on it. Runs on the call's thread.
 *
 * A new version is drafted from the templates with which an application would generate or import a
 * key like the existing one. It inherits only attributes that C_GenerateKey accepts, so never
 * CKA_TRUSTED.
 */
#include "server/service/objects/rotation_plan.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/object/metadata.h"
#include "server/policy/lineage.h"
#include "server/policy/rotation.h"
#include "server/policy/transparent.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/draft.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

/* --- reading --- */

static enum km_flow read_versions(struct km_call *call, struct km_rotation *rotation)
{
    const Kml__Series *series = rotation->series;
    struct km_resolved_object last = {0};

    for (size_t i = series->n_versions; i-- > 0 && !last.stored;)
        KM_STEP(km_resolve_version(call, series->id.data, series->versions[i]->number, &last));

    KM_STEP(km_resolve_version(call, series->id.data, series->current, &rotation->current));
    if (!rotation->current.stored)
        rotation->current = last;
    if (series->mode == KML__SERIES__MODE__TRANSPARENT)
        KM_STEP(km_resolve_version(call, series->id.data, 1, &rotation->model));

    const struct km_policy_object *facts = &last.policy_object;
    if (facts->version.is_prepared && facts->restrictions == 0)
        rotation->pending = last;

    rotation->newest = series->newest;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_rotation_read(struct km_call *call, const struct km_resolved_object *key,
                              struct km_rotation *ret)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, key->stored->id, &series));

    if (!series)
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID, "the key was destroyed");

    *ret = (struct km_rotation){.series = series};
    KM_STEP(read_versions(call, ret));

    if (!ret->current.stored ||
        !km_metadata_is_secret_or_private_key(ret->current.policy_object.metadata))
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                          "the object is not a secret key or a private key");
    if (!ret->model.stored)
        ret->model = ret->current;

    ret->class = km_call_class_of(call, ret->model.policy_object.metadata);
    return KM_FLOW_CONTINUE;
}

/* --- checking --- */

bool km_rotation_class_needs_backup(const struct km_rotation *rotation)
{
    return rotation->class && rotation->class->rotation.needs_backup;
}

/* Returns why `mode` is unsafe for the key (static), or NULL. */
static const char *refusal_of(const struct km_call *call, const struct km_rotation *rotation,
                              enum km_rotation_mode mode)
{
    const Kml__Metadata *key = rotation->model.policy_object.metadata;

    if (mode == KM_ROTATION_STAGED)
        return NULL;
    if (mode == KM_ROTATION_VERSIONED)
        return km_versioned_refusal(key);

    /* Every version of such a key acts with the lineage of the first, which was generated. */
    if (call->parsed.operation == KM_OPERATION_VERSION_IMPORT)
        return "an imported version would pass for one that has never left the cluster";

    const char *refusal = km_transparent_refusal(key);
    if (!refusal && km_store_has_copy(call->service->store, rotation->model.stored))
        return "the token has a copy of the key, which could not decrypt new data";
    return refusal;
}

static bool choose_mode(const struct km_call *call, struct km_rotation *rotation,
                        enum km_rotation_mode wanted, struct km_error *error)
{
    enum km_rotation_mode mode = wanted;
    const char *source = NULL;
    const char *remedy = "use --mode staged";

    if (!km_series_is_implied(rotation->series)) {
        mode = (enum km_rotation_mode)rotation->series->mode;
        source = "the key's earlier versions have";
        remedy = "create a new key";
    } else if (rotation->class && rotation->class->rotation.mode != KM_ROTATION_NONE) {
        mode = rotation->class->rotation.mode;
        source = "the key's class has";
        remedy = "give the key's class the mode staged, or create a new key";
    } else if (wanted == KM_ROTATION_NONE) {
        bool is_safe = !refusal_of(call, rotation, KM_ROTATION_TRANSPARENT);

        mode = is_safe ? KM_ROTATION_TRANSPARENT : KM_ROTATION_STAGED;
    }

    const char *name = km_rotation_mode_name(mode);
    const char *refusal = refusal_of(call, rotation, mode);

    rotation->mode = mode;
    if (wanted != KM_ROTATION_NONE && wanted != mode) {
        km_error_set(error, "%s the mode %s" KM_REMEDY "leave out --mode", source, name);
        return false;
    }

    if (refusal)
        km_error_set(error, "%s rotation is unsafe: %s" KM_REMEDY "%s", name, refusal, remedy);
    return !refusal;
}

bool km_rotation_check(const struct km_call *call, struct km_rotation *rotation,
                       enum km_rotation_mode wanted, struct km_error *error)
{
    const Kml__Metadata *key = rotation->model.policy_object.metadata;
    const Kml__Series *series = rotation->series;

    if (km_metadata_find(key, CKA_KEYMOOT_KMIP)) {
        km_error_set(error,
                     "a KMIP key keeps its value, because its clients know no versions" KM_REMEDY
                     "have the client change to a new key, and then revoke this one");
        return false;
    }

    /* Later versions inherit the limits of an imported one, even if they are generated. */
    if (call->parsed.operation == KM_OPERATION_VERSION_IMPORT && km_lineage_is_kek(key)) {
        km_error_set(error, "with an imported version, this key-encryption key could no longer "
                            "protect sensitive keys" KM_REMEDY "import the value as a new key");
        return false;
    }

    if (!choose_mode(call, rotation, wanted, error))
        return false;

    if (km_series_count(series) >= km_series_limit(series->mode)) {
        km_error_set(error,
                     "the key has reached the limit of %zu versions" KM_REMEDY
                     "destroy versions that no data needs any more, or create a new key",
                     km_series_limit(series->mode));
        return false;
    }

    if (!km_attr_is_within_dates(NULL, km_metadata_value(key, CKA_END_DATE), km_call_time_ms(call),
                                 true /* applies_protection */)) {
        km_error_set(error,
                     "a new version would have the key's CKA_END_DATE, which has passed" KM_REMEDY
                     "change that date, or create a new key");
        return false;
    }

    return true;
}

/* --- drafting --- */

static enum km_flow find_public_key(struct km_call *call, const struct km_rotation *rotation,
                                    struct km_resolved_object *ret)
{
    if (km_series_is_implied(rotation->series))
        return km_resolve_public_half(call, &rotation->model, true /* needs_same_name */, ret);

    const Kml__SeriesVersion *version =
        km_series_version(rotation->series, rotation->model.policy_object.version.number);
    const struct km_object *object = NULL;

    if (version && version->n_ids > 1) /* a pair, whose public key comes first */
        object = km_store_object(call->service->store, version->ids[0].data);

    return km_resolve_stored(call, object, ret);
}

static bool is_inherited(const Kml__Metadata *key, const Kml__Attr *attr)
{
    const struct km_attr_row *row = km_attr_row(attr->type, key->class_, key->key_type);

    switch (attr->type) {
    case CKA_CHECK_VALUE:
        return attr->value.len == 0; /* the key is to have none */
    case CKA_PUBLIC_EXPONENT: /* an imported key can have one that is too small to generate */
    case CKA_MODULUS_BITS:
        return false;
    default:
        return row && (row->flags & KM_AF_GENERATE);
    }
}

static void add_inherited(Kmw__Template *template, const Kml__Metadata *key)
{
    for (size_t i = 0; i < key->n_attrs; i++)
        if (is_inherited(key, key->attrs[i]))
            km_draft_template_add(template, key->attrs[i]->type, &key->attrs[i]->value);
}

/* Rotation is how a key that is older than its class's `sensitive` comes to meet it. */
static void make_sensitive(Kmw__Template *template)
{
    static uint8_t yes = CK_TRUE;
    static uint8_t no = CK_FALSE;

    for (size_t i = 0; i < template->n_attrs; i++) {
        Kmw__Attr *attr = template->attrs[i];

        if (attr->type == CKA_PRIVATE || attr->type == CKA_SENSITIVE)
            attr->value.data = &yes;
        else if (attr->type == CKA_EXTRACTABLE)
            attr->value.data = &no;
    }
}

/* For a private key whose public key is not in the token. */
static void add_counterparts(Kmw__Template *template, const Kml__Metadata *key)
{
    static const struct {
        CK_ATTRIBUTE_TYPE of_private;
        CK_ATTRIBUTE_TYPE of_public;
    } rows[] = {
        {CKA_TOKEN, CKA_TOKEN},           {CKA_KEY_TYPE, CKA_KEY_TYPE},
        {CKA_LABEL, CKA_LABEL},           {CKA_SUBJECT, CKA_SUBJECT},
        {CKA_START_DATE, CKA_START_DATE}, {CKA_END_DATE, CKA_END_DATE},
        {CKA_EC_PARAMS, CKA_EC_PARAMS},   {CKA_PARAMETER_SET, CKA_PARAMETER_SET},
        {CKA_SIGN, CKA_VERIFY},           {CKA_DECRYPT, CKA_ENCRYPT},
        {CKA_UNWRAP, CKA_WRAP},           {CKA_DECAPSULATE, CKA_ENCAPSULATE},
    };

    static uint8_t class[8] = {CKO_PUBLIC_KEY}; /* little-endian */

    km_draft_template_add(template, CKA_CLASS, &(ProtobufCBinaryData){sizeof(class), class});
    for (size_t i = 0; i < KM_COUNT(rows); i++)
        km_draft_template_add(template, rows[i].of_public,
                              km_metadata_value(key, rows[i].of_private));
}

static enum km_flow add_modulus_bits(struct km_call *call, Kmw__Template *template,
                                     const Kml__Metadata *key)
{
    const ProtobufCBinaryData *modulus = km_metadata_value(key, CKA_MODULUS);
    if (!modulus)
        return KM_FLOW_CONTINUE;

    uint8_t *bits = km_call_alloc(call, 8, 1);
    size_t len = modulus->len;

    KM_CHECK_MEMORY(call, bits);

    while (len > 0 && modulus->data[modulus->len - len] == 0)
        len--;

    km_attr_put_u64(bits, 8 * len);
    km_draft_template_add(template, CKA_MODULUS_BITS, &(ProtobufCBinaryData){8, bits});
    return KM_FLOW_CONTINUE;
}

/* True for the attributes that hold a key's value or give its size. */
static bool is_part_of_value(CK_ATTRIBUTE_TYPE type, CK_OBJECT_CLASS class, CK_KEY_TYPE key_type)
{
    const struct km_attr_row *row = km_attr_row(type, class, key_type);

    if (!row || type == CKA_CLASS || type == CKA_KEY_TYPE)
        return false;

    return (row->flags & (KM_AF_SECRET | KM_AF_REQUIRED)) || type == CKA_PUBLIC_EXPONENT ||
           type == CKA_VALUE_LEN;
}

/* Takes nothing else from `given`, so that the caller cannot lift a restriction of the key. */
static void replace_value(Kmw__Template *template, const Kmw__Template *given,
                          CK_OBJECT_CLASS class, CK_KEY_TYPE key_type)
{
    size_t n_kept = 0;

    for (size_t i = 0; i < template->n_attrs; i++)
        if (!is_part_of_value(template->attrs[i]->type, class, key_type))
            *template->attrs[n_kept++] = *template->attrs[i];
    template->n_attrs = n_kept;

    for (size_t i = 0; given && i < given->n_attrs; i++)
        if (is_part_of_value(given->attrs[i]->type, class, key_type))
            km_draft_template_add(template, given->attrs[i]->type, &given->attrs[i]->value);
}

static enum km_flow choose_mechanism(struct km_call *call, const Kml__Metadata *key)
{
    Kmw__Mechanism *param = km_call_alloc(call, 1, sizeof(*param));
    const struct km_mech *mech = km_mech_generator(key->key_type);

    KM_CHECK_MEMORY(call, param);
    if (!mech)
        return km_call_rv(call, CKR_MECHANISM_INVALID,
                          "keys of this type cannot be generated" KM_REMEDY
                          "import a new key instead");

    kmw__mechanism__init(param);
    param->type = mech->type;
    call->parsed.param = param;
    call->parsed.mech = mech;
    return KM_FLOW_CONTINUE;
}

static enum km_flow draft_public_key(struct km_call *call, const Kml__Metadata *key,
                                     const struct km_resolved_object *public_key,
                                     const Kmw__ImportedVersion *imported)
{
    Kmw__Template *template = NULL;

    KM_STEP(km_draft_template(call, &template));
    if (public_key->stored)
        add_inherited(template, public_key->policy_object.metadata);
    else
        add_counterparts(template, key);

    if (imported)
        replace_value(template, imported->public_template, CKO_PUBLIC_KEY, key->key_type);
    else
        KM_STEP(add_modulus_bits(call, template, key));

    return km_draft_successor(call, template, CKO_PUBLIC_KEY, key);
}

enum km_flow km_draft_version(struct km_call *call, const struct km_rotation *rotation,
                              const Kmw__ImportedVersion *imported,
                              struct km_resolved_object *ret_public)
{
    const Kml__Metadata *key = rotation->model.policy_object.metadata;
    const struct km_key_class *class = km_call_class_of(call, key);
    bool is_pair = key->class_ == CKO_PRIVATE_KEY;
    Kmw__Template *template = NULL;

    *ret_public = (struct km_resolved_object){0};
    if (!imported)
        KM_STEP(choose_mechanism(call, key));
    if (is_pair) {
        KM_STEP(find_public_key(call, rotation, ret_public));
        KM_STEP(draft_public_key(call, key, ret_public, imported));
    }

    KM_STEP(km_draft_template(call, &template));
    add_inherited(template, key);
    if (class && class->require.is_sensitive)
        make_sensitive(template);
    if (imported)
        replace_value(template, imported->template_, key->class_, key->key_type);

    /* The back end refuses a private key that does not match this attribute. */
    if (imported && is_pair)
        km_draft_template_add(template, CKA_PUBLIC_KEY_INFO,
                              km_metadata_value(call->prepared.drafts[0], CKA_PUBLIC_KEY_INFO));

    KM_STEP(km_draft_successor(call, template, key->class_, key));
    if (is_pair)
        KM_STEP(km_drafts_pair(call));

    if (rotation->mode == KM_ROTATION_TRANSPARENT)
        return KM_FLOW_CONTINUE;

    /* Give the version a CKA_ID of its own: its object id, which is random. */
    const ProtobufCBinaryData *id = &call->prepared.drafts[call->prepared.n_drafts - 1]->id;
    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        KM_CHECK_MEMORY(call,
                        !km_metadata_put(call->prepared.drafts[i], CKA_ID, id->data, id->len));

    return KM_FLOW_CONTINUE;
}
