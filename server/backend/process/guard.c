/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks each request before a child executes it, because the network process may be running an
 * attacker's code. The service has made the same checks, so an honest request always passes.
 *
 * The guard reads a record's metadata before it is authenticated. That is sound because a back end
 * reaches the secret only through a seal over those bytes, or a cache entry that equals them.
 *
 * Only unextractable keys can be kept secret. The network process decides which public keys are
 * trusted, so it could have any other key wrapped under its own. Any thread.
 */
#include "server/backend/process/guard.h"

#include "common/crypto/mech_param.h"
#include "common/pkcs11/param_set.h"
#include "common/util/array.h"
#include "common/util/try.h"
#include "common/object/metadata.h"
#include "common/object/metadata_cache.h"
#include "server/policy/attributes.h"
#include "server/policy/lineage.h"
#include "server/policy/separation.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PURPOSE_LEN_MAX 32
#define SECRETS_MAX 6 /* attributes, those of an RSA key */

struct check {
    const Kmh__Request *request;
    const struct km_mech *mech;
    const Kml__Metadata *key;   /* of request->object, or NULL */
    const Kml__Metadata *other; /* of request->other, or NULL */
    Kml__Metadata *drafts[KM_REQUEST_DRAFTS_MAX];
    size_t n_drafts;
    struct km_error *error;
};

static CK_RV refuse_field(const struct check *check, const char *field)
{
    return km_fail_rv(check->error, CKR_ARGUMENTS_BAD,
                      "the request to the back end has a missing or invalid %s", field);
}

static CK_RV enforce(const struct check *check, struct km_decision decision)
{
    if (decision.rv == CKR_OK)
        return CKR_OK;

    km_error_set_constant(check->error, decision.reason);
    check->error->rv = decision.rv;
    return decision.rv;
}

static bool is_extractable(const Kml__Metadata *key)
{
    return km_metadata_bool(key, CKA_EXTRACTABLE, false);
}

static const struct km_attr_row *row_of(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_row(type, metadata->class_, metadata->key_type);
}

/* --- new metadata --- */

/* Attributes are found by binary search, so in an unsorted list the guard could see one value, and
 * a later request another. */
static CK_RV check_form(const struct check *check, const Kml__Metadata *draft)
{
    if (!draft || draft->id.len != KM_OBJECT_ID_LEN ||
        km_metadata_ulong(draft, CKA_CLASS, draft->class_) != draft->class_ ||
        km_metadata_ulong(draft, CKA_KEY_TYPE, draft->key_type) != draft->key_type)
        return refuse_field(check, "id, class or key type");

    for (size_t i = 0; i < draft->n_attrs; i++) {
        const Kml__Attr *attr = draft->attrs[i];

        if ((i > 0 && draft->attrs[i - 1]->type >= attr->type) ||
            !km_attr_is_valid(attr->type, attr->value.data, attr->value.len))
            return refuse_field(check, "attribute list");
    }

    return CKR_OK;
}

static bool is_sealable(const Kml__Metadata *draft)
{
    if (draft->class_ == CKO_SECRET_KEY)
        return km_secret_type_is_known(draft->key_type);
    if (draft->class_ == CKO_PRIVATE_KEY)
        return km_key_type_is_asymmetric(draft->key_type);
    return draft->class_ == CKO_DATA;
}

static CK_RV check_new(const struct check *check, const Kml__Metadata *draft)
{
    KM_TRY(check_form(check, draft));
    if (!is_sealable(draft))
        return refuse_field(check, "class or key type");

    /* A data object with CKA_SENSITIVE would satisfy a key's template, and still be readable. */
    for (size_t i = 0; i < draft->n_attrs; i++) {
        CK_ATTRIBUTE_TYPE type = draft->attrs[i]->type;

        if (type < CKA_VENDOR_DEFINED && !row_of(draft, type))
            return km_attr_refuse(check->error, CKR_ATTRIBUTE_TYPE_INVALID, type,
                                  KM_ATTR_IS_FOREIGN);
    }

    return CKR_OK;
}

static CK_RV check_import(const struct check *check)
{
    return check_new(check, check->drafts[0]);
}

static CK_RV check_generate(const struct check *check)
{
    const Kml__Metadata *public_key = check->request->public_metadata;
    const Kml__Metadata *key = check->drafts[0];
    const struct km_mech *mech = check->mech;

    KM_TRY(check_new(check, key));
    if (!mech || !(mech->flags & (public_key ? CKF_GENERATE_KEY_PAIR : CKF_GENERATE)) ||
        !km_metadata_is_secret_or_private_key(key) || key->key_type != mech->key_type)
        return refuse_field(check, "mechanism");

    if (!public_key) {
        if (!km_secret_len_is_valid(key->key_type, km_metadata_ulong(key, CKA_VALUE_LEN, 0)))
            return refuse_field(check, "key size");
        return CKR_OK;
    }

    KM_TRY(check_form(check, public_key));
    if (public_key->class_ != CKO_PUBLIC_KEY || public_key->key_type != key->key_type)
        return refuse_field(check, "public key");

    CK_ULONG bits = km_metadata_ulong(public_key, CKA_MODULUS_BITS, 0);
    if (key->key_type == CKK_RSA && (bits < mech->min || bits > mech->max))
        return refuse_field(check, "key size");
    return CKR_OK;
}

/* The HSM itself may allow the key to be wrapped, for example in order to clone it. */
static CK_RV check_adopt(const struct check *check)
{
    const Kml__Metadata *key = check->drafts[0];

    KM_TRY(check_new(check, key));
    if (!km_metadata_is_secret_or_private_key(key) || is_extractable(key))
        return km_fail_rv(check->error, CKR_TEMPLATE_INCONSISTENT,
                          "an adopted key must be unextractable");
    return CKR_OK;
}

/* --- changed metadata --- */

/* Compares the packed form, which includes the fields of later releases. */
static bool have_same_lineage(const Kml__Metadata *a, const Kml__Metadata *b)
{
    if (!a->lineage || !b->lineage)
        return a->lineage == b->lineage;

    size_t len = kml__lineage__get_packed_size(a->lineage);
    KM_CLEANUP(km_freep)
    uint8_t *packed = malloc(len + kml__lineage__get_packed_size(b->lineage) + 1);
    return packed && kml__lineage__pack(a->lineage, packed) == len &&
           kml__lineage__pack(b->lineage, packed + len) == len &&
           memcmp(packed, packed + len, len) == 0;
}

/* Permits what C_CopyObject does. The public attributes matter too: with another modulus or curve,
 * one signature can reveal the private key. */
static CK_RV check_reseal(const struct check *check)
{
    const Kml__Metadata *old = check->key;
    const Kml__Metadata *draft = check->drafts[0];

    KM_TRY(check_form(check, draft));
    if (draft->class_ != old->class_ || draft->key_type != old->key_type ||
        !have_same_lineage(old, draft))
        return km_fail_rv(check->error, CKR_ATTRIBUTE_READ_ONLY,
                          "an object's class, key type and lineage cannot be changed");
    if (old->class_ == CKO_DATA)
        return CKR_OK;

    for (size_t i = 0; i < old->n_attrs; i++)
        if (!km_metadata_find(draft, old->attrs[i]->type))
            return km_attr_refuse(check->error, CKR_ATTRIBUTE_READ_ONLY, old->attrs[i]->type,
                                  "cannot be removed");

    for (size_t i = 0; i < draft->n_attrs; i++) {
        const Kml__Attr *attr = draft->attrs[i];

        if (attr->type == CKA_UNIQUE_ID ||
            km_attr_is(km_metadata_find(old, attr->type), &attr->value))
            continue;

        const struct km_attr_row *row = row_of(old, attr->type);
        const char *refusal = KM_ATTR_IS_FOREIGN;
        if (row)
            refusal = km_attributes_change_refusal(row, &attr->value, KM_AF_SET | KM_AF_COPY);
        if (refusal)
            return km_attr_refuse(check->error, CKR_ATTRIBUTE_READ_ONLY, attr->type, refusal);
    }

    return CKR_OK;
}

/* --- using a key --- */

static CK_RV check_mechanism(const struct check *check, enum km_operation_type operation,
                             const Kmw__Mechanism *param)
{
    if (!check->mech || !param)
        return refuse_field(check, "mechanism");

    KM_TRY(km_mech_check_param(check->mech, km_operation_function(operation), param, check->error));
    if (operation == KM_OPERATION_GENERATE)
        return CKR_OK;
    return enforce(check, km_attributes_decide_use(check->key, operation, check->mech));
}

static CK_RV check_use(const struct check *check)
{
    static const enum km_operation_type operations[] = {
        [KMW__CRYPTO_REQUEST__OPERATION__SIGN] = KM_OPERATION_SIGN,
        [KMW__CRYPTO_REQUEST__OPERATION__VERIFY] = KM_OPERATION_VERIFY,
        [KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT] = KM_OPERATION_ENCRYPT,
        [KMW__CRYPTO_REQUEST__OPERATION__DECRYPT] = KM_OPERATION_DECRYPT,
    };
    const Kmw__CryptoRequest *use = check->request->use;

    if (!use || (unsigned)use->operation >= KM_COUNT(operations))
        return refuse_field(check, "operation");

    /* The service sends C_SignRecover as SIGN, because the computation is the same. */
    enum km_operation_type operation = operations[use->operation];
    if (operation == KM_OPERATION_SIGN && !km_metadata_bool(check->key, CKA_SIGN, false) &&
        km_metadata_bool(check->key, CKA_SIGN_RECOVER, false))
        operation = KM_OPERATION_SIGN_RECOVER;

    KM_TRY(check_mechanism(check, operation, use->mechanism));
    return km_mech_check_use(check->mech, use, check->error);
}

/* Every purpose has its own key, from which no other key follows, so any short name will do. */
static CK_RV check_mac(const struct check *check)
{
    if (strlen(check->request->purpose) > PURPOSE_LEN_MAX)
        return refuse_field(check, "purpose");
    return CKR_OK;
}

/* --- exporting a key --- */

static CK_RV check_extractable(const struct check *check, const Kml__Metadata *key)
{
    if (km_metadata_is_secret_or_private_key(key) && is_extractable(key))
        return CKR_OK;
    return km_fail_rv(check->error, CKR_KEY_UNEXTRACTABLE, "the key's CKA_EXTRACTABLE is false");
}

/* A sensitive key is revealed on its way to the HSM that wraps it. */
static CK_RV check_reveal(const struct check *check)
{
    return check->key->class_ == CKO_DATA ? CKR_OK : check_extractable(check, check->key);
}

/* The attributes of a built-in key become part of a template for the HSM. With CKA_TOKEN and
 * CKA_LABEL among them, a known key could pose as part of a key set. */
static CK_RV check_secrets(const struct check *check, const Kml__Metadata *key)
{
    const ProtobufCBinaryData *packed = &check->request->data;
    Kmw__Template *secrets = kmw__template__unpack(NULL, packed->len, packed->data);
    bool is_valid = secrets && secrets->n_attrs <= SECRETS_MAX;

    for (size_t i = 0; secrets && i < secrets->n_attrs; i++) {
        const Kmw__Attr *attr = secrets->attrs[i];
        const struct km_attr_row *row = row_of(key, attr->type);

        is_valid &= row && (row->flags & KM_AF_SECRET);
        km_wipe(attr->value.data, attr->value.len);
    }

    kmw__template__free_unpacked(secrets, NULL);
    return is_valid ? CKR_OK : refuse_field(check, "secret attribute");
}

static CK_RV check_wrap(const struct check *check)
{
    KM_TRY(check_mechanism(check, KM_OPERATION_WRAP, check->request->param));
    if (check->other)
        return check_extractable(check, check->other);

    KM_TRY(check_new(check, check->drafts[0]));
    return check_secrets(check, check->drafts[0]);
}

/* --- making keys from keys --- */

/* A derived key can inherit more protection than the template asks for. */
static bool satisfies(const Kml__Metadata *draft, const Kmw__Attr *imposed)
{
    const struct km_attr_row *row = row_of(draft, imposed->type);
    const Kml__Attr *attr = km_metadata_find(draft, imposed->type);

    if (!row || !attr)
        return false;
    return km_attr_is(attr, &imposed->value) ||
           !km_attributes_change_refusal(row, &attr->value, KM_AF_STICKY_TRUE | KM_AF_STICKY_FALSE);
}

/* Checks what `source` (may be NULL) demands of a key that is made from it. */
static CK_RV check_source(const struct check *check, const Kml__Metadata *source,
                          CK_ATTRIBUTE_TYPE template_type, const Kml__Metadata *draft)
{
    if (!source)
        return CKR_OK;
    if (km_lineage_keeps_bytes(check->mech) && is_extractable(draft))
        KM_TRY(check_extractable(check, source));

    KM_CLEANUP(km_message_freep)
    Kmw__Template *imposed = km_lineage_template(source, template_type);
    if (!imposed)
        return refuse_field(check, "template");

    for (size_t i = 0; i < imposed->n_attrs; i++)
        if (!satisfies(draft, imposed->attrs[i]))
            return km_attr_refuse(check->error, CKR_TEMPLATE_INCONSISTENT, imposed->attrs[i]->type,
                                  "contradicts the template that the key imposes");
    return CKR_OK;
}

static bool yields_class(const struct km_mech *mech, enum km_operation_type operation,
                         CK_OBJECT_CLASS class)
{
    if (mech->type == CKM_HKDF_DATA)
        return class == CKO_DATA;
    return class == CKO_SECRET_KEY ||
           (class == CKO_PRIVATE_KEY && operation == KM_OPERATION_UNWRAP);
}

static CK_RV check_separation(const struct check *check, enum km_operation_type operation)
{
    const struct km_policy_object key = {.metadata = check->key};
    const struct km_policy_object other = {.metadata = check->other};
    const struct km_policy_request request = {
        .operation = operation,
        .mech = check->mech,
        .param = check->request->param,
        .key = &key,
        .other = check->other ? &other : NULL,
        .drafts = check->drafts,
        .n_drafts = check->n_drafts,
    };

    return enforce(check, km_separation_decide_bound(&request));
}

static CK_RV check_results(const struct check *check, enum km_operation_type operation,
                           CK_ATTRIBUTE_TYPE template_type)
{
    const Kmw__Mechanism *param = check->request->param;
    const struct km_mech *mech = check->mech;
    size_t output_len = check->request->data_len;

    KM_TRY(check_mechanism(check, operation, param));

    /* The request has a second key exactly if the mechanism's parameter names one. */
    if ((param->other != NULL) != (check->other != NULL))
        return refuse_field(check, "second key");
    if (check->other)
        KM_TRY(enforce(check, km_attributes_decide_use(check->other, operation, mech)));

    bool yields_several = mech->param == KM_MP_SP800 || mech->param == KM_MP_SP800_FEEDBACK;
    if (output_len > KM_ATTR_VALUE_MAX || (check->n_drafts > 1 && !yields_several))
        return refuse_field(check, "amount of output");

    for (size_t i = 0; i < check->n_drafts; i++) {
        const Kml__Metadata *draft = check->drafts[i];

        KM_TRY(check_new(check, draft));
        if (!yields_class(mech, operation, draft->class_))
            return refuse_field(check, "class");
        KM_TRY(check_source(check, check->key, template_type, draft));
        KM_TRY(check_source(check, check->other, template_type, draft));

        CK_ULONG len = km_metadata_ulong(draft, CKA_VALUE_LEN, 0);
        output_len += len < KM_ATTR_VALUE_MAX ? len : KM_ATTR_VALUE_MAX;
    }

    KM_TRY(check_separation(check, operation));
    return km_mech_check_work(mech, param, output_len, check->error);
}

static CK_RV check_derive(const struct check *check)
{
    if (check->key)
        return check_results(check, KM_OPERATION_DERIVE, CKA_DERIVE_TEMPLATE);
    if (check->request->mechanism == CKM_PKCS5_PBKD2)
        return check_results(check, KM_OPERATION_GENERATE, CKA_DERIVE_TEMPLATE);
    return refuse_field(check, "key");
}

static CK_RV check_unwrap(const struct check *check)
{
    return check_results(check, KM_OPERATION_UNWRAP, CKA_UNWRAP_TEMPLATE);
}

static CK_RV check_encapsulate(const struct check *check)
{
    return check_results(check, KM_OPERATION_ENCAPSULATE, CKA_ENCAPSULATE_TEMPLATE);
}

static CK_RV check_decapsulate(const struct check *check)
{
    return check_results(check, KM_OPERATION_DECAPSULATE, CKA_DECAPSULATE_TEMPLATE);
}

/* --- requests --- */

/* An operation without a row is refused. */
static const struct rule {
    Kmh__Request__Op op;
    bool needs_key;
    CK_RV (*check)(const struct check *check); /* NULL: the handler accepts any input */
} rules[] = {
    {KMH__REQUEST__OP__USE, true, check_use},
    {KMH__REQUEST__OP__MAC, false, check_mac},
    {KMH__REQUEST__OP__GENERATE, false, check_generate},
    {KMH__REQUEST__OP__IMPORT, false, check_import},
    {KMH__REQUEST__OP__ADOPT, false, check_adopt},
    {KMH__REQUEST__OP__RESEAL, true, check_reseal},
    {KMH__REQUEST__OP__REWRAP, true, check_reseal},
    {KMH__REQUEST__OP__REVEAL, true, check_reveal},
    {KMH__REQUEST__OP__WRAP, true, check_wrap},
    {KMH__REQUEST__OP__UNWRAP, true, check_unwrap},
    {KMH__REQUEST__OP__DERIVE, false, check_derive},
    {KMH__REQUEST__OP__ENCAPSULATE, true, check_encapsulate},
    {KMH__REQUEST__OP__DECAPSULATE, true, check_decapsulate},
    {KMH__REQUEST__OP__CHECK_KEY, true, NULL},
    {KMH__REQUEST__OP__FORGET, true, NULL},
    {KMH__REQUEST__OP__DESTROY, true, NULL},
    {KMH__REQUEST__OP__STATUS, false, NULL},
    {KMH__REQUEST__OP__MECHANISMS, false, NULL},
    {KMH__REQUEST__OP__RETIRE, false, NULL},
    {KMH__REQUEST__OP__RESCAN, false, NULL},
    {KMH__REQUEST__OP__LIST, false, NULL},
    {KMH__REQUEST__OP__DESCRIBE, false, NULL},
    {KMH__REQUEST__OP__REMOVE, false, NULL},
    {KMH__REQUEST__OP__READ_KEY_FILES, false, NULL},
    {KMH__REQUEST__OP__LOAD_MASTER_KEY, false, NULL},
    {KMH__REQUEST__OP__ROTATE_MASTER_KEY, false, NULL},
};

static CK_RV apply_rule(struct check *check)
{
    const Kmh__Request *request = check->request;

    if (request->n_more_metadata >= KM_REQUEST_DRAFTS_MAX)
        return refuse_field(check, "amount of output");

    check->drafts[check->n_drafts++] = request->metadata;
    for (size_t i = 0; i < request->n_more_metadata; i++)
        check->drafts[check->n_drafts++] = request->more_metadata[i];

    for (const struct rule *rule = rules; rule < rules + KM_COUNT(rules); rule++) {
        if (rule->op != request->op)
            continue;
        if (rule->needs_key && !check->key)
            return refuse_field(check, "key");
        return rule->check ? rule->check(check) : CKR_OK;
    }

    return refuse_field(check, "operation");
}

/* Unpacking a key's metadata for each use would take longer than most symmetric operations. */
static struct km_metadata_cache *cache;

static void create_cache(void)
{
    cache = km_metadata_cache_new();
}

/* Reads `record`, which may be NULL. This fails for the keyring's own seals, whose associated data
 * is not valid metadata. The caller releases `*ret_shared`, also on failure. */
static bool read_record(const Kml__Object *record, struct km_shared_metadata **ret_shared,
                        const Kml__Metadata **ret)
{
    if (!record)
        return true;

    if (record->metadata.len > 0)
        *ret_shared = km_metadata_cache_get(cache, record->metadata.data, record->metadata.len);
    if (!*ret_shared)
        return false;

    *ret = km_shared_metadata(*ret_shared);
    return record->seal.len > 0 || !km_metadata_is_secret_or_private_key(*ret);
}

enum km_backend_result km_guard_check(const Kmh__Request *request, struct km_error *error)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    struct check check = {.request = request, .mech = km_mech(request->mechanism), .error = error};
    struct km_shared_metadata *key = NULL;
    struct km_shared_metadata *other = NULL;
    enum km_backend_result result = KM_BE_BAD_RECORD;

    pthread_once(&once, create_cache);
    if (!cache)
        return KM_BE_NO_MEMORY;

    if (read_record(request->object, &key, &check.key) &&
        read_record(request->other, &other, &check.other)) {
        error->rv = apply_rule(&check);
        result = error->rv == CKR_OK ? KM_BE_OK : KM_BE_ARG;
    } else {
        km_fail_rv(error, CKR_DEVICE_ERROR,
                   "the record of a key has malformed metadata or no seal");
    }

    km_shared_metadata_unref(key);
    km_shared_metadata_unref(other);
    return result;
}
