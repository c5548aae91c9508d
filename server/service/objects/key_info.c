/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds KeyInfo messages. A key can have a thousand versions with large attributes, so the call
 * keeps only a bounded part of each. Runs on the call's thread.
 */
#include "server/service/objects/key_info.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/array.h"
#include "common/util/quote.h"
#include "common/wire/message.h"
#include "server/backend/hsm_record.h"
#include "common/object/metadata.h"
#include "server/policy/algorithm.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/policy/rotation.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/promotion.h"
#include "server/service/objects/reply.h"
#include "server/service/objects/resolve.h"
#include "server/service/objects/rotation_plan.h"
#include "server/service/state/state_private.h"
#include "server/service/state/usage.h"
#include "server/store/store_certificate.h"

#include <string.h>
#include <sys/param.h>

#define CKA_ID_MAX 256
#define SIGNING_VALUES_MAX 4096 /* bytes; the largest public key has 2,614 */
#define VIOLATIONS_MAX 2        /* the algorithm and the rotation */

static enum km_flow copy_bytes(struct km_call *call, const void *data, size_t len,
                               ProtobufCBinaryData *ret)
{
    *ret = km_bytes(km_call_copy(call, data, len), len);
    return ret->data ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow copy_text(struct km_call *call, const char *text, char **ret)
{
    *ret = km_call_copy(call, text, strlen(text));
    return *ret ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow copy_attr(struct km_call *call, const Kml__Metadata *metadata,
                              CK_ATTRIBUTE_TYPE type, size_t len_max, ProtobufCBinaryData *ret)
{
    const ProtobufCBinaryData *value = km_metadata_value(metadata, type);

    return value ? copy_bytes(call, value->data, MIN(value->len, len_max), ret) : KM_FLOW_CONTINUE;
}

/* A label that is cut says so, because it must not pass for the whole one. */
static enum km_flow copy_label(struct km_call *call, const Kml__Metadata *metadata,
                               ProtobufCBinaryData *ret)
{
    const ProtobufCBinaryData *label = km_metadata_value(metadata, CKA_LABEL);
    const size_t mark_len = strlen(KM_CUT_MARK);

    KM_STEP(copy_attr(call, metadata, CKA_LABEL, KM_LISTED_LABEL_MAX, ret));
    if (label && label->len > ret->len)
        memcpy(ret->data + ret->len - mark_len, KM_CUT_MARK, mark_len);
    return KM_FLOW_CONTINUE;
}

/* --- compliance --- */

uint64_t km_schedule_base_ms(struct km_store *store, const struct km_object *object,
                             uint64_t created_ms)
{
    KM_CLEANUP(km_message_freep) Kml__Series *series = km_store_series(store, object->id);

    for (size_t i = 0; series && i < series->n_versions; i++)
        if (series->versions[i]->n_ids > 0 && !series->versions[i]->is_prepared)
            created_ms = series->versions[i]->created_ms;

    return created_ms;
}

static void explain_secret(struct km_store *store, const struct km_resolved_object *secret,
                           struct km_error *ret)
{
    KM_CLEANUP(km_message_freep) Kml__Series *series = km_store_series(store, secret->stored->id);
    const Kml__SeriesVersion *newest = series ? km_series_version(series, series->newest) : NULL;

    if (newest && newest->n_ids > 0 && newest->awaits_backup)
        km_error_set(ret, "version %u waits for `keymoot backup create`", newest->number);
    else if (secret->policy_object.restrictions != 0)
        km_error_set(ret, "the schedule skips a secret whose current version is not active");
    else if (!km_metadata_find(secret->policy_object.metadata, CKA_KEYMOOT_FORMAT))
        km_error_set(ret, "the cluster did not generate the secret" KM_REMEDY
                          "use `keymoot secret put`");
}

enum km_flow km_explain_rotation(struct km_call *call, const struct km_object *object,
                                 struct km_error *ret)
{
    struct km_resolved_object key;
    struct km_rotation rotation;

    /* The call needs a reference of its own. */
    KM_STEP(km_resolve_id(call, object->id, &key));
    if (!key.stored)
        return KM_FLOW_CONTINUE;

    if (km_metadata_is_named_secret(key.policy_object.metadata))
        explain_secret(call->service->store, &key, ret);
    if (!km_metadata_is_secret_or_private_key(key.policy_object.metadata))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_rotation_read(call, &key, &rotation));

    const struct km_version *pending = &rotation.pending.policy_object.version;
    uint64_t now_ms = km_call_time_ms(call);

    if (rotation.pending.stored &&
        !km_lineage_is_generated(rotation.pending.policy_object.metadata))
        km_error_set(ret,
                     "the imported version %u is waiting" KM_REMEDY
                     "unless you trust its source, revoke it",
                     pending->number);
    else if (rotation.pending.stored && pending->awaits_backup)
        km_error_set(ret, "version %u waits for `keymoot backup create`", pending->number);
    else if (rotation.pending.stored)
        km_error_set(ret, "version %u is prepared and waits for `keymoot key promote`",
                     pending->number);
    else if (rotation.current.policy_object.restrictions != 0 &&
             !km_metadata_find(key.policy_object.metadata, CKA_KEYMOOT_KMIP))
        km_error_set(ret, "the schedule skips a key whose current version is not active");
    else if (!km_algorithm_complies(call->policy, rotation.class,
                                    rotation.model.policy_object.metadata, now_ms, NULL))
        km_error_set(ret, "the policy allows no new keys of this algorithm" KM_REMEDY
                          "create another key");
    else
        km_rotation_check(call, &rotation, KM_ROTATION_NONE, ret);

    return KM_FLOW_CONTINUE;
}

enum km_flow km_explain_promotion(struct km_call *call, const struct km_resolved_object *key,
                                  const char **ret)
{
    struct km_rotation rotation;

    if (key->policy_object.version.mode != KML__SERIES__MODE__STAGED ||
        !km_metadata_is_secret_or_private_key(key->policy_object.metadata))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_rotation_read(call, key, &rotation));
    if (rotation.pending.stored)
        *ret = km_promotion_harm(call, &rotation.current, &rotation.pending).effect;
    return KM_FLOW_CONTINUE;
}

static enum km_flow put_compliance(struct km_call *call, const struct km_object *object,
                                   const Kml__Metadata *metadata, Kmw__KeyInfo *info)
{
    const struct km_key_class *class = km_call_class_of(call, metadata);
    uint64_t now_ms = km_call_time_ms(call);
    struct km_error violation = {0};
    struct km_error cause = {0};

    info->violations = km_call_alloc(call, VIOLATIONS_MAX, sizeof(*info->violations));
    KM_CHECK_MEMORY(call, info->violations);

    info->retires_ms = km_algorithm_retires_ms(call->policy, class, metadata, now_ms);
    if (!km_algorithm_complies(call->policy, class, metadata, now_ms, &violation))
        KM_STEP(
            copy_text(call, KM_ERROR_TEXT(&violation), &info->violations[info->n_violations++]));

    if (km_rotation_due_ms(class, info->created_ms, now_ms) == 0) /* the class has no schedule */
        return KM_FLOW_CONTINUE;

    info->next_rotation_ms = km_rotation_due_ms(
        class, km_schedule_base_ms(call->service->store, object, info->created_ms), now_ms);
    if (now_ms < info->next_rotation_ms)
        return KM_FLOW_CONTINUE;

    info->retires_ms = 0;
    KM_STEP(km_explain_rotation(call, object, &cause));
    km_error_set(&violation, "rotation is overdue%s%s", cause.cause[0] != '\0' ? ": " : "",
                 KM_ERROR_TEXT(&cause));
    return copy_text(call, KM_ERROR_TEXT(&violation), &info->violations[info->n_violations++]);
}

/* --- objects --- */

static enum km_flow put_names(struct km_call *call, const struct km_object *object,
                              const Kml__Metadata *metadata, Kmw__KeyInfo *info)
{
    info->class_ = object->class;
    info->key_type = object->key_type;
    info->key_class = (char *)km_class_name_of(call->policy, &call->resolved.token, metadata);
    info->algorithm = (char *)km_algorithm_name_of(metadata);

    KM_STEP(copy_bytes(call, object->id, KM_ID_LEN, &info->id));
    KM_STEP(
        copy_bytes(call, object->fingerprint.data, object->fingerprint.len, &info->fingerprint));
    KM_STEP(copy_label(call, metadata, &info->label));
    info->has_other_class = km_class_of(call->policy, &call->resolved.token, metadata) !=
                            km_policy_classify(call->policy, call->resolved.token.label,
                                               info->label.data, info->label.len);
    return copy_attr(call, metadata, CKA_ID, CKA_ID_MAX, &info->cka_id);
}

/* The dates of a transparent key are those of its handle. */
static enum km_flow read_restrictions(struct km_call *call, struct km_policy_object key,
                                      unsigned *ret)
{
    KM_CLEANUP(km_object_unrefp) const struct km_object *handle = NULL;
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;

    if (key.version.mode == KML__SERIES__MODE__TRANSPARENT)
        handle = km_store_object(call->service->store, key.version.series);
    if (handle) {
        key.metadata = metadata = km_stored_metadata(handle);
        KM_CHECK_MEMORY(call, metadata);
    }

    *ret = km_call_restrictions(call, &key);
    return KM_FLOW_CONTINUE;
}

static enum km_flow put_state(struct km_call *call, const struct km_policy_object *key,
                              Kmw__KeyInfo *info)
{
    const Kml__Metadata *metadata = key->metadata;
    const bool is_sensitive = km_metadata_bool(metadata, CKA_SENSITIVE, false);
    unsigned restrictions = 0;

    KM_STEP(read_restrictions(call, *key, &restrictions));

    info->state = km_listed_state(restrictions);
    info->may_process = restrictions != 0 && km_use_is_allowed(restrictions, KM_USE_PROCESS);
    info->may_verify = km_use_is_allowed(restrictions, KM_USE_VERIFY);
    info->may_export =
        km_use_is_allowed(restrictions, is_sensitive ? KM_USE_BE_WRAPPED : KM_USE_READ);
    info->erase_ms = key->erase_ms;
    info->deleted_ms = km_metadata_deleted_ms(metadata);

    /* Only the attributes tell since when a date or a KMIP client has decided the state. */
    info->since_ms =
        key->stored_status.since_ms ? key->stored_status.since_ms : metadata->created_ms;
    if ((restrictions & (KM_OUTSIDE_DATES | KM_REVOKED_BY_CLIENT)) &&
        info->state != (Kmw__KeyState)key->stored_status.state)
        info->since_ms = 0;

    uint64_t deactivation_s = km_metadata_ulong(metadata, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER);
    if (!(restrictions & KM_REVOKED_BY_CLIENT) && deactivation_s < KM_DATE_NEVER)
        info->deactivation_ms = 1000 * deactivation_s;
    return KM_FLOW_CONTINUE;
}

static enum km_flow put_version(struct km_call *call, const struct km_version *version,
                                Kmw__KeyInfo *info)
{
    info->key_version = version->number;
    info->is_current = km_version_is_current(version);
    info->is_prepared = version->is_prepared;
    info->awaits_backup = version->awaits_backup;
    return copy_bytes(call, version->series, KM_ID_LEN, &info->series);
}

static enum km_flow put_certificate(struct km_call *call, const struct km_object *object,
                                    const Kml__Metadata *metadata, Kmw__KeyInfo *info)
{
    struct km_resolved_object key;

    KM_STEP(km_resolve_certified_key(call, km_object_record(object).metadata, &key));

    /* A client could rename a certificate of its own class so that it fits another class's key. */
    if (key.stored && km_call_may(call, KM_OPERATION_OBJECT_SEE, &key.policy_object) &&
        km_call_class_of(call, metadata) == km_call_class_of(call, key.policy_object.metadata))
        KM_STEP(put_version(call, &key.policy_object.version, info));

    return copy_attr(call, metadata, CKA_VALUE, KM_ATTR_VALUE_MAX, &info->certificate);
}

/* Java and NSS leave a private key without a label, and name it by that of its certificate. */
static enum km_flow put_alias(struct km_call *call, const struct km_object *key, Kmw__KeyInfo *info)
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *certificate = km_store_key_certificate(call->service->store, key);
    if (!certificate)
        return KM_FLOW_CONTINUE;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(certificate);
    KM_CHECK_MEMORY(call, metadata);

    const struct km_policy_object facts = km_policy_object_of(call, certificate, metadata);
    if (!km_call_may(call, KM_OPERATION_OBJECT_SEE, &facts))
        return KM_FLOW_CONTINUE;
    return copy_label(call, metadata, &info->alias);
}

static enum km_flow put_history(struct km_call *call, const struct km_object *object,
                                const struct km_policy_object *key, Kmw__KeyInfo *info)
{
    const Kml__Metadata *metadata = key->metadata;

    KM_STEP(put_version(call, &key->version, info));
    KM_STEP(put_state(call, key, info));

    info->is_backed_up = km_store_is_backed_up(call->service->store, object);

    info->created_ms = metadata->created_ms;

    const struct km_use_time use = km_usage_last_use(call->service, object->id);

    info->last_use_ms = use.last_ms;
    info->uses_known_since_ms = use.known_since_ms;

    info->creator = km_call_who_of(call, metadata->owner);
    return info->creator ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static void put_exposure(const Kml__Metadata *metadata, Kmw__KeyInfo *info)
{
    static const char *const origins[] = {
        [KML__LINEAGE__ORIGIN__UNKNOWN] = "unknown",
        [KML__LINEAGE__ORIGIN__GENERATED] = "generated",
        [KML__LINEAGE__ORIGIN__IMPORTED] = "imported",
        [KML__LINEAGE__ORIGIN__UNWRAPPED] = "unwrapped",
        [KML__LINEAGE__ORIGIN__DERIVED] = "derived",
        [KML__LINEAGE__ORIGIN__ADOPTED] = "adopted",
    };

    if (metadata->lineage && (size_t)metadata->lineage->origin < KM_COUNT(origins))
        info->origin = (char *)origins[metadata->lineage->origin];
    info->is_extractable = km_metadata_bool(metadata, CKA_EXTRACTABLE, false);
    info->is_always_sensitive = km_metadata_bool(metadata, CKA_ALWAYS_SENSITIVE, false);
    info->is_never_extractable = km_metadata_bool(metadata, CKA_NEVER_EXTRACTABLE, false);
    info->is_trusted = km_metadata_bool(metadata, CKA_TRUSTED, false);
}

static enum km_flow put_backend(struct km_call *call, const struct km_object *object,
                                const Kml__Metadata *metadata, Kmw__KeyInfo *info)
{
    const Kml__Object record = km_object_record(object);

    /* A public key is not held by any back end. */
    if (object->seal_len == 0)
        return KM_FLOW_CONTINUE;

    info->key_set = km_hsm_set_of(&record);
    return copy_text(call, km_hsm_is_adopted(&record) ? "adopted" : metadata->backend,
                     &info->backend);
}

/* `as_of` is that of a search, or 0. */
static enum km_flow describe(struct km_call *call, const struct km_object *object,
                             const Kml__Metadata *metadata, uint64_t as_of, Kmw__KeyInfo **ret)
{
    const struct km_policy_object key = km_policy_object_of(call, object, metadata);

    *ret = NULL;
    if (!km_call_may(call, KM_OPERATION_OBJECT_SEE, &key))
        return KM_FLOW_CONTINUE;

    Kmw__KeyInfo *info = km_call_alloc(call, 1, sizeof(*info));
    KM_CHECK_MEMORY(call, info);

    kmw__key_info__init(info);
    KM_STEP(put_names(call, object, metadata, info));
    KM_STEP(put_history(call, object, &key, info));
    KM_STEP(put_backend(call, object, metadata, info));
    put_exposure(metadata, info);
    if (info->label.len == 0)
        KM_STEP(put_alias(call, object, info));
    if (object->class == CKO_CERTIFICATE)
        KM_STEP(put_certificate(call, object, metadata, info));

    uint32_t former = as_of ? km_former_version(call, info->series.data, as_of) : 0;
    if (former != 0)
        info->is_current = info->key_version == former;

    /* The age and the algorithm of a revoked or destroyed key no longer matter. */
    if (info->is_current && object->seal_len > 0 &&
        !(km_call_restrictions(call, &key) & (KM_REVOKED | KM_DELETED | KM_AWAITS_ERASURE)))
        KM_STEP(put_compliance(call, object, metadata, info));

    *ret = info;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_describe_object(struct km_call *call, const struct km_object *object,
                                Kmw__KeyInfo **ret)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    KM_CHECK_MEMORY(call, metadata);

    return describe(call, object, metadata, 0 /* as_of */, ret);
}

enum km_flow km_describe_for_signing(struct km_call *call, const struct km_object *object,
                                     Kmw__KeyInfo *info)
{
    static const CK_ATTRIBUTE_TYPE types[] = {
        CKA_CLASS, CKA_KEY_TYPE, CKA_SIGN, CKA_VERIFY, CKA_ALLOWED_MECHANISMS, CKA_PUBLIC_KEY_INFO};
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    Kmw__Object *out = km_call_alloc(call, 1, sizeof(*out));
    Kmw__Attr **attrs = km_call_alloc_messages(call, &kmw__attr__descriptor, KM_COUNT(types));
    size_t len = 0;

    KM_CHECK_MEMORY(call, metadata && out && attrs);

    const struct km_policy_object key = km_policy_object_of(call, object, metadata);
    if (!km_call_may(call, KM_OPERATION_OBJECT_GET, &key))
        return KM_FLOW_CONTINUE;

    kmw__object__init(out);
    out->id = info->id;
    out->key_version = info->key_version;
    out->needs_hsm = strcmp(metadata->backend, "hsm") == 0;
    out->attrs = attrs;

    for (size_t i = 0; i < KM_COUNT(types); i++) {
        const ProtobufCBinaryData *value = km_metadata_value(metadata, types[i]);
        if (!value)
            continue;

        len += value->len;
        if (len > SIGNING_VALUES_MAX)
            return KM_FLOW_CONTINUE;

        attrs[out->n_attrs]->type = types[i];
        KM_STEP(copy_bytes(call, value->data, value->len, &attrs[out->n_attrs++]->value));
    }

    info->object = out;
    return KM_FLOW_CONTINUE;
}

/* Takes the reference to `object`, which may be NULL. */
static enum km_flow describe_taken(struct km_call *call, const struct km_object *object,
                                   Kmw__KeyInfo **ret)
{
    KM_CLEANUP(km_object_unrefp) const struct km_object *owned = object;

    *ret = NULL;
    return owned ? km_describe_object(call, owned, ret) : KM_FLOW_CONTINUE;
}

enum km_flow km_describe_key(struct km_call *call, const struct km_object *object,
                             Kmw__KeyInfo **ret)
{
    struct km_store *store = call->service->store;
    struct km_version version = km_store_version_of(store, object->id);
    Kmw__KeyInfo *handle = NULL;

    KM_STEP(describe_taken(call, km_store_version_object(store, object->id, version.current), ret));
    if (!*ret)
        return km_describe_object(call, object, ret);

    if (version.mode == KML__SERIES__MODE__TRANSPARENT)
        KM_STEP(describe_taken(call, km_store_object(store, version.series), &handle));

    if (handle) {
        (*ret)->label = handle->label;
        (*ret)->cka_id = handle->cka_id;
        (*ret)->has_other_class = handle->has_other_class;
    }

    return KM_FLOW_CONTINUE;
}

/* --- lists --- */

static bool stands_for_key(const struct km_call *call, const struct km_resolved_object *object)
{
    const struct km_version *version = &object->policy_object.version;

    return call->in->op_case == KMW__REQUEST__OP_KEY_LIST && call->in->key_list->by_key &&
           km_version_is_handle(version, object->stored->id);
}

enum km_flow km_reply_keys(struct km_call *call, const struct km_page *page)
{
    Kmw__KeyListReply out = KMW__KEY_LIST_REPLY__INIT;

    out.keys = km_call_alloc(call, page->n_objects, sizeof(*out.keys));
    KM_CHECK_MEMORY(call, out.keys);

    out.as_of = page->as_of;
    if (page->has_more)
        out.next = page->objects[page->n_objects - 1].policy_object.metadata->id;

    for (size_t i = 0; i < page->n_objects; i++) {
        const struct km_resolved_object *object = &page->objects[i];
        Kmw__KeyInfo *info = NULL;

        if (stands_for_key(call, object))
            KM_STEP(km_describe_key(call, object->stored, &info));
        else
            KM_STEP(
                describe(call, object->stored, object->policy_object.metadata, page->as_of, &info));

        if (info)
            out.keys[out.n_keys++] = info;
    }

    return km_call_reply(call, &out.base);
}
