/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds KeyShowReply messages. Runs on a blocking thread.
 */
#include "server/service/objects/key_show.h"

#include "common/object/metadata.h"
#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/key_info.h"
#include "server/service/objects/resolve.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/state/state_private.h"

static const struct {
    CK_ATTRIBUTE_TYPE type;
    const char *name;
} usages[] = {
    {CKA_ENCRYPT, "encrypt"},
    {CKA_DECRYPT, "decrypt"},
    {CKA_SIGN, "sign"},
    {CKA_VERIFY, "verify"},
    {CKA_WRAP, "wrap"},
    {CKA_UNWRAP, "unwrap"},
    {CKA_DERIVE, "derive"},
    {CKA_ENCAPSULATE, "encapsulate"},
    {CKA_DECAPSULATE, "decapsulate"},
};

static char *or_empty(const char *text)
{
    return (char *)(text ? text : "");
}

static void put_class(const struct km_key_class *class, Kmw__KeyShowReply *out)
{
    out->mode = (Kmw__RotationMode) class->rotation.mode;
    out->owner = or_empty(class->owner);
    out->purpose = or_empty(class->purpose);
    out->classification = or_empty(class->classification);
}

static enum km_flow put_usages(struct km_call *call, const Kml__Metadata *key,
                               Kmw__KeyShowReply *out)
{
    const ProtobufCBinaryData *mechanisms = km_metadata_value(key, CKA_ALLOWED_MECHANISMS);

    out->usages = km_call_alloc(call, KM_COUNT(usages), sizeof(*out->usages));
    KM_CHECK_MEMORY(call, out->usages);

    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (km_metadata_bool(key, usages[i].type, false))
            out->usages[out->n_usages++] = or_empty(usages[i].name);

    if (mechanisms)
        out->mechanisms = *mechanisms;
    out->is_readable = km_metadata_is_secret_or_private_key(key) && km_metadata_is_readable(key);
    out->may_be_reproduced = km_lineage_is_protected(key) && km_lineage_is_repeatable(key) &&
                             !key->lineage->has_guarded_source;
    return KM_FLOW_CONTINUE;
}

static enum km_flow describe_destroyed(struct km_call *call, const Kml__Series *series,
                                       const Kml__SeriesVersion *version, Kmw__KeyInfo **ret)
{
    Kmw__KeyInfo info = KMW__KEY_INFO__INIT;

    info.state = KMW__KEY_STATE__KEY_DESTROYED;
    info.series = series->id;
    info.fingerprint = version->fingerprint;
    info.key_version = version->number;
    info.is_current = version->number == series->current;
    info.is_prepared = version->is_prepared;

    *ret = km_call_copy(call, &info, sizeof(info));
    return *ret ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow put_version(struct km_call *call, const Kmw__KeyShow *in,
                                const struct km_resolved_object *key, const Kml__Series *series,
                                const Kml__SeriesVersion *version, Kmw__KeyShowReply *out)
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *object =
        km_store_version_object(call->service->store, key->stored->id, version->number);
    Kmw__KeyInfo *info = NULL;

    if (object)
        KM_STEP(km_describe_object(call, object, &info));
    else
        KM_STEP(describe_destroyed(call, series, version, &info));
    if (!info) /* the caller may not see it */
        return KM_FLOW_CONTINUE;

    /* The attributes of a transparent key are those of its handle. */
    if (object && in->with_objects && series->mode != KML__SERIES__MODE__TRANSPARENT)
        KM_STEP(km_describe_for_signing(call, object, info));

    info->created_ms = version->created_ms;
    info->creator = version->creator;
    out->versions[out->n_versions++] = info;
    return KM_FLOW_CONTINUE;
}

static enum km_flow put_versions(struct km_call *call, const Kmw__KeyShow *in,
                                 const struct km_resolved_object *key, Kmw__KeyShowReply *out)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, key->stored->id, &series));
    if (!series)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the key was destroyed");

    if (!km_series_is_implied(series)) /* or it will get the mode of its class */
        out->mode = (Kmw__RotationMode)series->mode;
    out->versions = km_call_alloc(call, series->n_versions, sizeof(*out->versions));
    KM_CHECK_MEMORY(call, out->versions);

    for (size_t i = 0; i < series->n_versions; i++) {
        uint32_t number = series->versions[i]->number;

        if (in->only_version == 0 || number == in->only_version || number == series->current)
            KM_STEP(put_version(call, in, key, series, series->versions[i], out));
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_show_key(struct km_call *call, const Kmw__KeyShow *in,
                         const struct km_resolved_object *key, Kmw__KeyShowReply **ret)
{
    const Kml__Metadata *metadata = key->policy_object.metadata;
    const struct km_key_class *class = km_call_class_of(call, metadata);
    Kmw__KeyShowReply *out = km_call_alloc(call, 1, sizeof(*out));
    struct km_error *problem = km_call_alloc(call, 1, sizeof(*problem));

    KM_CHECK_MEMORY(call, out && problem);

    kmw__key_show_reply__init(out);
    if (key->stored)
        KM_STEP(km_describe_key(call, key->stored, &out->key));
    if (!out->key)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "there is no such token object");

    out->next_rotation_ms = out->key->next_rotation_ms;
    if (out->next_rotation_ms != 0 || km_metadata_find(metadata, CKA_KEYMOOT_KMIP))
        KM_STEP(km_explain_rotation(call, key->stored, problem));
    out->rotation_problem = km_error_flatten(problem);

    const char *harm = NULL;

    KM_STEP(km_explain_promotion(call, key, &harm));
    out->promotion_problem = or_empty(harm);

    out->destruction_wait_ms =
        km_class_destruction_wait_ms(call->policy, &call->resolved.token, metadata);
    out->undo_ms = km_call_undo_ms(call, metadata);
    if (class)
        put_class(class, out);
    KM_STEP(put_usages(call, metadata, out));
    KM_STEP(put_versions(call, in, key, out));
    KM_STEP(km_named_secret_get_custom_metadata(call, metadata, &out->custom_metadata));

    *ret = out;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_show_found_key(struct km_call *call, const Kmw__KeyShow *in,
                               const uint8_t id[KM_ID_LEN], Kmw__KeyShowReply **ret)
{
    struct km_resolved_object key;

    /* The other roles need the action `inspect` for the key, and gateways may not ask at all. */
    if (call->identity->role != KM_ROLE_CLIENT || km_call_gateway(call))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_resolve_id(call, id, &key));
    return key.stored ? km_show_key(call, in, &key, ret) : KM_FLOW_CONTINUE;
}
