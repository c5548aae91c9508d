/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates, copies, changes, reads and finds objects (PKCS#11 v3.2 5.7). The handlers may block.
 */
#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "server/backend/router.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/service/objects/authorize.h"
#include "server/service/objects/key_show.h"
#include "server/service/objects/kmip_names.h"
#include "server/service/objects/search.h"
#include "server/service/ops/operations.h"

#include <string.h>

/* In native mode an import writes a permanent object to the HSM, which a dry run must not do. */
static struct km_backend *backend_for_import(const struct km_call *call)
{
    struct km_keyset_list sets;

    if (!km_call_is_dry_run(call))
        return call->service->backend;

    km_store_keysets(call->service->store, &sets);
    if (sets.mode == KM_HSM_NATIVE)
        return km_router_builtin(call->service->backend);
    return call->service->backend;
}

/* Makes the record for the call's draft: with a new secret, the source object's secret, or none. */
static enum km_flow make_record(struct km_call *call, Kml__Object *ret)
{
    struct km_backend *backend = call->service->backend;
    const struct km_resolved_object *source = call->resolved.keys[KM_KEY_MAIN];
    Kml__Metadata *metadata = call->prepared.drafts[0];
    bool is_value_cleared = metadata->class_ == CKO_DATA && km_metadata_find(metadata, CKA_VALUE);
    struct km_error error = {0};

    if (call->prepared.n_secrets > 0) {
        struct km_backend *importer = backend_for_import(call);
        enum km_backend_result result = km_backend_import(
            importer, metadata, call->prepared.secrets, call->prepared.n_secrets, ret, &error);
        return km_call_take_records(call, result, ret, &error);
    }

    if (source && source->record.seal.len > 0 && !is_value_cleared)
        return km_call_take_records(
            call, km_backend_reseal(backend, &source->record, metadata, ret, &error), ret, &error);

    if (metadata->is_session)
        return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                          "session objects without a secret stay in the module");
    return km_call_encode(call, &metadata->base, &ret->metadata);
}

/* True if the call's draft gives the attribute a new value. */
static bool is_changed(const struct km_call *call, CK_ATTRIBUTE_TYPE type)
{
    return km_metadata_find(call->prepared.drafts[0], type) &&
           !km_metadata_same_value(call->prepared.drafts[0], km_call_key(call, KM_KEY_MAIN), type);
}

/* Commits `record` in the place of the token object that the request names. */
static enum km_flow commit_replacement(struct km_call *call, Kml__Object *record)
{
    const struct km_resolved_object *old = call->resolved.keys[KM_KEY_MAIN];
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;

    body.object = record;
    body.expect_version = old->stored->version;
    body.needs_unused_id = km_class_needs_unused_id(
        call->policy, &call->resolved.token, old->policy_object.metadata, call->prepared.drafts[0]);

    body.needs_unused_private_label = km_call_gateway(call) && is_changed(call, CKA_LABEL);

    /* Only a first label can bring a key into such a class. */
    body.needs_unused_label =
        is_changed(call, CKA_LABEL) &&
        km_class_requires_unique(call->policy, &call->resolved.token, call->prepared.drafts[0]);

    body.skips_lease_wait = call->prepared.changes && call->prepared.changes->n_attrs == 1 &&
                            call->prepared.changes->attrs[0]->type == CKA_KEYMOOT_KMIP;
    return km_change_commit(call, &body.base);
}

/* --- certificates --- */

static bool is_renewal(const struct km_call *call)
{
    return call->in->op_case == KMW__REQUEST__OP_OBJECT_CREATE && call->in->object_create->renews;
}

/* A certificate gets the class of its key, so that the same rules cover both. */
static enum km_flow classify_certificate(struct km_call *call, Kml__Metadata *draft)
{
    struct km_resolved_object key;
    ProtobufCBinaryData packed;

    KM_STEP(km_call_encode(call, &draft->base, &packed));
    KM_STEP(km_resolve_certified_key(call, packed, &key));
    if (key.stored && km_class_inherit(key.policy_object.metadata, draft) != KM_OK)
        return km_call_no_memory(call);

    return KM_FLOW_CONTINUE;
}

/* A renewed certificate stays the same object. Applications therefore never find two or none, and
 * restoring an older backup does not bring the old one back beside it. */
static enum km_flow draft_renewal(struct km_call *call, Kml__Metadata *draft)
{
    static const CK_ATTRIBUTE_TYPE kept[] = {CKA_UNIQUE_ID, CKA_LABEL, CKA_PRIVATE, CKA_COPYABLE,
                                             CKA_DESTROYABLE};
    const Kml__Metadata *old = km_call_key(call, KM_KEY_MAIN);

    if (!km_call_is_user(call))
        return km_call_rv(call, CKR_USER_NOT_LOGGED_IN, "log in to renew a certificate");
    if (old->class_ != CKO_CERTIFICATE || draft->class_ != CKO_CERTIFICATE || old->is_session ||
        old->key_type != draft->key_type ||
        !km_metadata_same_value(old, draft, CKA_PUBLIC_KEY_INFO))
        return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                          "only a certificate can be renewed, by one for the same key");
    if (km_metadata_bool(old, CKA_TRUSTED, false) || !km_metadata_bool(old, CKA_MODIFIABLE, true))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the old certificate is trusted or not modifiable" KM_REMEDY
                          "remove it with a PKCS#11 tool, or leave it behind with `keymoot key csr "
                          "--new-version`");

    for (size_t i = 0; i < KM_COUNT(kept); i++) {
        const ProtobufCBinaryData *value = km_metadata_value(old, kept[i]);

        if (value && km_metadata_put(draft, kept[i], value->data, value->len) != KM_OK)
            return km_call_no_memory(call);
    }

    draft->is_private = old->is_private;
    draft->version = old->version + 1;
    if (km_metadata_bytes(&draft->id, old->id.data, old->id.len) || km_class_inherit(old, draft))
        return km_call_no_memory(call);
    return KM_FLOW_CONTINUE;
}

/* --- create and copy --- */

static enum km_flow parse_create(struct km_call *call)
{
    if (is_renewal(call))
        km_call_name_key(call, KM_KEY_MAIN, call->in->object_create->renews,
                         CKR_OBJECT_HANDLE_INVALID);

    call->parsed.wants_unused_label = call->in->object_create->needs_unused_label;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_create(struct km_call *call)
{
    KM_STEP(km_draft_new(call, call->in->object_create->template_, KM_PHASE_CREATE, CKO_DATA));

    /* A session object is never proposed, so nothing would stop its creation. */
    if (km_call_is_dry_run(call) && call->prepared.drafts[0]->is_session)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a dry run is only for a token object");

    if (is_renewal(call))
        return draft_renewal(call, call->prepared.drafts[0]);
    if (call->prepared.drafts[0]->class_ == CKO_CERTIFICATE)
        return classify_certificate(call, call->prepared.drafts[0]);
    return KM_FLOW_CONTINUE;
}

static void effects_of_create(struct km_call *call, struct km_effects *effects)
{
    km_effects_of_creation(call, effects);
    if (is_renewal(call))
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_MODIFY,
                                                   .object = effects->request->key});
}

static enum km_flow execute_create(struct km_call *call)
{
    Kml__Object record = KML__OBJECT__INIT;

    KM_STEP(make_record(call, &record));
    return is_renewal(call) ? commit_replacement(call, &record) : km_drafts_publish(call, &record);
}

KM_DEFINE_OP(km_op_object_create, effects_of_create, .parse = parse_create,
             .prepare = prepare_create, .execute = execute_create, .reply = km_reply_result);

static enum km_flow parse_copy(struct km_call *call)
{
    km_call_name_key(call, KM_KEY_MAIN, call->in->object_copy->source, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_copy(struct km_call *call)
{
    call->prepared.reads_secret = true;
    return km_draft_copy(call, call->in->object_copy->template_);
}

KM_DEFINE_OP(km_op_object_copy, km_effects_of_creation, .parse = parse_copy,
             .prepare = prepare_copy, .execute = execute_create, .reply = km_reply_result);

/* --- set --- */

static enum km_flow parse_set(struct km_call *call)
{
    km_call_name_key(call, KM_KEY_MAIN, call->in->object_set->key, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

/* Requires the object to have version `expected`, unless that is 0. If the object changes between
 * this check and the commit, the store refuses the change, and the request runs again. */
static enum km_flow check_version(struct km_call *call, uint64_t expected)
{
    const struct km_resolved_object *object = call->resolved.keys[KM_KEY_MAIN];

    if (expected == 0 || expected == object->policy_object.metadata->version)
        return KM_FLOW_CONTINUE;

    /* This store may be behind, or may just have applied an earlier attempt at this request. */
    KM_STEP(km_call_sync(call));
    KM_STEP(km_change_replay(call));
    if (object->stored && km_object_is_removed(object->stored))
        return km_call_conflict(call, "the object was changed concurrently");

    return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH,
                      "the object has changed since it was read" KM_REMEDY "read it again");
}

static const char *revocation_name(const struct km_call *call)
{
    CK_ULONG state = km_metadata_ulong(call->prepared.drafts[0], CKA_KEYMOOT_REVOCATION, 0);

    return state == KMW__KEY_STATE__KEY_COMPROMISED ? "compromised" : "deactivated";
}

/* A KMIP key never returns to an earlier state (KMIP 1.4 3.22), so a date that has passed stays. */
static enum km_flow check_dates(struct km_call *call)
{
    const struct km_policy_object *key = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    const Kml__Metadata *draft = call->prepared.drafts[0];
    unsigned restrictions = km_call_restrictions(call, key);

    if (is_changed(call, CKA_KEYMOOT_ACTIVATION) && !(restrictions & KM_AWAITS_ACTIVATION) &&
        km_metadata_ulong(draft, CKA_KEYMOOT_ACTIVATION, 0) != 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the key has been active, so its activation cannot be postponed");
    if (!is_changed(call, CKA_KEYMOOT_DEACTIVATION))
        return KM_FLOW_CONTINUE;

    if (restrictions & KM_REVOKED_BY_CLIENT)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the key is revoked, which is permanent" KM_REMEDY "create a new key");

    km_call_audit_number(call, "deactivation",
                         km_metadata_ulong(draft, CKA_KEYMOOT_DEACTIVATION, 0));
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_set(struct km_call *call)
{
    KM_STEP(check_version(call, call->in->object_set->expect_version));
    KM_STEP(km_draft_update(call, call->in->object_set->template_));

    if (is_changed(call, CKA_KEYMOOT_REVOCATION))
        km_call_audit_text(call, "revocation", revocation_name(call));
    if (km_metadata_find(call->prepared.drafts[0], CKA_KEYMOOT_KMIP) && !km_call_is_user(call))
        return km_call_rv(call, CKR_USER_NOT_LOGGED_IN, "log in to change a KMIP key");

    KM_STEP(km_kmip_check_changes(call));
    return check_dates(call);
}

/* True if no later change can restore the object. Setting CKA_SENSITIVE counts too: it makes a key
 * useless to an application that has to read it. */
static bool is_permanent(const Kml__Metadata *object, const Kmw__Template *changes)
{
    for (size_t i = 0; i < changes->n_attrs; i++) {
        const Kmw__Attr *attr = changes->attrs[i];
        const struct km_attr_row *row = km_attr_row(attr->type, object->class_, object->key_type);

        if (row && (row->flags & (KM_AF_STICKY_TRUE | KM_AF_STICKY_FALSE | KM_AF_SEALED)) &&
            !km_attr_is(km_metadata_find(object, attr->type), &attr->value))
            return true;

        /* The mark ends a key's rotation, and lets a client revoke it despite a waiting period.
         * Only a readable key can be replaced after that, by importing its value elsewhere. */
        if (attr->type == CKA_KEYMOOT_KMIP && !km_metadata_find(object, attr->type) &&
            !km_metadata_is_readable(object))
            return true;
    }

    return false;
}

static void effects_of_set(struct km_call *call, struct km_effects *effects)
{
    const struct km_policy_object *object = effects->request->key;

    if (object->metadata->is_session)
        return;

    /* This is part of a key's first Get, which must need nothing but the action of every Get. */
    if (km_kmip_only_ends_freshness(call, object->metadata)) {
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_NONE, .object = object});
        return;
    }

    /* A key that gives up its name is lost to its users, and another key can take its place. */
    bool is_found_by_name = km_call_gateway(call) ? km_kmip_key_is_named(call, object)
                                                  : object->metadata->namespace_tag != 0;
    bool loses_name = is_found_by_name && is_changed(call, CKA_LABEL);

    km_effects_add_operation(effects);
    if (loses_name || is_permanent(object->metadata, call->prepared.changes))
        km_effects_add(
            effects,
            (struct km_effect){.action = KM_ACTION_DESTROY, .object = object, .is_implied = true});
    if (is_changed(call, CKA_KEYMOOT_REVOCATION) || is_changed(call, CKA_KEYMOOT_DEACTIVATION))
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_REVOKE, .object = object});

    km_effects_add_labels(call, effects);
}

static void describe_deactivation(struct km_subject *subject, uint64_t date_s)
{
    char date[KM_UTC_TEXT_MAX];

    if (date_s >= KM_DATE_NEVER)
        km_subject_say(subject, "the key no longer has a date of deactivation");
    else if (date_s <= km_call_time_ms(subject->call) / 1000)
        km_subject_say(subject, "the key is revoked: deactivated");
    else
        km_subject_say(subject, "the key is revoked at %s: deactivated",
                       km_utc_format_readable(1000 * date_s, date));
}

static void describe_set(struct km_subject *subject)
{
    const struct km_resolved_object *object = subject->call->resolved.keys[KM_KEY_MAIN];
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const Kmw__Template *changes = subject->call->prepared.changes;

    km_subject_allow_repetition(subject);
    km_subject_summarize(subject, "permanently change", object);

    /* The loop binds the template. It leaves out the KMIP attributes, whose dates differ in each
     * attempt. So they count as changed even if they are not. */
    subject->request = &subject->call->in->object_set->key->base;

    for (size_t i = 0; i < changes->n_attrs; i++) {
        const Kmw__Attr *attr = changes->attrs[i];
        const char *name = km_attr_name(attr->type);

        if (attr->type != CKA_KEYMOOT_KMIP &&
            km_attr_is(km_metadata_find(metadata, attr->type), &attr->value))
            continue;

        km_subject_bind(subject, name, strlen(name));
        if (attr->type != CKA_KEYMOOT_KMIP)
            km_subject_bind(subject, attr->value.data, attr->value.len);

        if (attr->type == CKA_KEYMOOT_REVOCATION)
            km_subject_say(subject, "the key is revoked: %s", revocation_name(subject->call));
        else if (attr->type == CKA_KEYMOOT_DEACTIVATION)
            describe_deactivation(subject, km_attr_get_u64(attr->value.data));
        else if (attr->type == CKA_KEYMOOT_KMIP && !km_metadata_find(metadata, attr->type))
            km_subject_say(subject, "the key becomes a KMIP key, which is never rotated");
        else if (attr->type == CKA_LABEL &&
                 (km_call_gateway(subject->call) || metadata->namespace_tag != 0))
            km_subject_say(subject, "the key is renamed, and another key can take its name");
        else if (km_attr_kind(attr->type) == KM_ATTR_BOOL)
            km_subject_say(subject, "%s becomes %s", name, attr->value.data[0] ? "true" : "false");
        else
            km_subject_say(subject, "%s is overwritten", name);
    }
}

static enum km_flow execute_set(struct km_call *call)
{
    Kml__Object record = KML__OBJECT__INIT;

    KM_STEP(make_record(call, &record));
    if (!call->resolved.keys[KM_KEY_MAIN]->stored)
        return km_drafts_publish(call, &record);

    return commit_replacement(call, &record);
}

KM_DEFINE_OP(km_op_object_set, effects_of_set, .parse = parse_set, .prepare = prepare_set,
             .describe = describe_set, .execute = execute_set, .reply = km_reply_result);

/* --- get --- */

static enum km_flow parse_get(struct km_call *call)
{
    const Kmw__ObjectGet *in = call->in->object_get;

    if (in->with_secrets && in->local_use_mechanism != 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "with_secrets and local_use_mechanism exclude each other");

    km_call_name_key(call, KM_KEY_MAIN, in->key, CKR_OBJECT_HANDLE_INVALID);
    call->parsed.needs_current_version = true;
    call->parsed.asks_for_export = in->with_secrets;
    call->parsed.is_audited = in->with_secrets || in->local_use_mechanism != 0;
    return KM_FLOW_CONTINUE;
}

/* Catches up first: a lease does not cover a block by an alert, and an export cannot be undone. */
static enum km_flow make_export(struct km_call *call)
{
    call->parsed.operation = KM_OPERATION_OBJECT_EXPORT;
    call->prepared.reads_secret = true;
    return km_call_require_current(call);
}

/* Returns what the module may do with its own copy of the key (the policy's `local_use`). The
 * lifetime is 0 if the servers must perform every operation. The application has not asked for this
 * optimization, so it must not need an approval, raise an alert or escape a rate limit. */
static Kmw__LocalUse local_use_of(const struct km_call *call)
{
    const struct km_policy_object *key = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    const struct km_token *token = &call->resolved.token;
    const struct km_mech *mech = km_mech(call->in->object_get->local_use_mechanism);
    Kmw__LocalUse use = KMW__LOCAL_USE__INIT;

    if (!mech || !(mech->flags & (CKF_ENCRYPT | CKF_SIGN)))
        return use;
    if (!key->metadata->is_session || key->metadata->class_ != CKO_SECRET_KEY || token->is_strict)
        return use;
    if (!km_call_may_freely(call, KM_OPERATION_OBJECT_EXPORT, key, NULL /* mech */))
        return use;

    if (mech->flags & CKF_ENCRYPT) {
        use.may_encrypt = km_call_may_freely(call, KM_OPERATION_ENCRYPT, key, mech);
        use.may_decrypt = km_call_may_freely(call, KM_OPERATION_DECRYPT, key, mech);
    } else {
        use.may_sign = km_call_may_freely(call, KM_OPERATION_SIGN, key, mech);
        use.may_verify = km_call_may_freely(call, KM_OPERATION_VERIFY, key, mech);
    }

    if (use.may_encrypt || use.may_decrypt || use.may_sign || use.may_verify)
        use.lifetime_ms =
            (uint32_t)km_policy_token_settings(call->policy, token->label).local_use_ms;

    return use;
}

/* The request is an export if the policy permits local use, and otherwise reads no secret. */
static enum km_flow prepare_local_use(struct km_call *call)
{
    const Kmw__LocalUse use = local_use_of(call);

    call->parsed.is_audited = use.lifetime_ms > 0;
    if (use.lifetime_ms == 0)
        return KM_FLOW_CONTINUE;

    KM_STEP(make_export(call));
    km_call_audit_number(call, "local_use_ms", use.lifetime_ms);
    if (use.may_sign && use.may_verify)
        km_call_audit_text(call, "local_mac", "sign verify");
    else if (use.may_sign || use.may_verify)
        km_call_audit_text(call, "local_mac", use.may_sign ? "sign" : "verify");
    return KM_FLOW_CONTINUE;
}

/* A request for a sensitive key's secrets still gets the other attributes (PKCS#11 v3.2 5.7.5). */
static enum km_flow prepare_get(struct km_call *call)
{
    const struct km_policy_object *object = &call->resolved.keys[KM_KEY_MAIN]->policy_object;

    /* This is no denial: clients poll deleted secrets, and that must not raise an alert. */
    if (km_metadata_deleted_ms(object->metadata) != 0)
        return km_call_rv(
            call, CKR_OBJECT_HANDLE_INVALID,
            "version %u is deleted" KM_REMEDY
            "store a new version, or undelete this one with `keymoot secret history --undelete`",
            object->version.number);

    if (call->in->object_get->local_use_mechanism != 0)
        return prepare_local_use(call);

    if (call->in->object_get->with_secrets && !km_lineage_is_protected(object->metadata))
        KM_STEP(make_export(call));
    if (km_metadata_is_named_secret(object->metadata))
        km_call_audit_number(call, "key_version", object->version.number);

    return KM_FLOW_CONTINUE;
}

static void effects_of_get(struct km_call *call, struct km_effects *effects)
{
    if (km_metadata_has_sealed_value(km_call_key(call, KM_KEY_MAIN)))
        km_effects_add_operation(effects);
}

static void describe_get(struct km_subject *subject)
{
    const struct km_resolved_object *object = subject->call->resolved.keys[KM_KEY_MAIN];

    km_subject_summarize(subject, "read the value of", object);
    if (object->policy_object.version.mode != KML__SERIES__MODE__NONE)
        km_subject_say(subject, "version %u", object->policy_object.version.number);
}

static enum km_flow execute_get(struct km_call *call)
{
    const struct km_resolved_object *object = call->resolved.keys[KM_KEY_MAIN];
    Kmw__Template *secrets = NULL;

    if (call->prepared.reads_secret && object->record.seal.len > 0)
        KM_STEP(km_resolve_secrets(call, object, &secrets));

    KM_STEP(km_reply_objects(call, 1));
    KM_STEP(km_reply_object(call, &object->policy_object, secrets));
    if (secrets && call->in->object_get->local_use_mechanism != 0) {
        const Kmw__LocalUse use = local_use_of(call);

        call->out.objects->local_use = km_call_copy(call, &use, sizeof(use));
        KM_CHECK_MEMORY(call, call->out.objects->local_use);
    }

    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_object_get, effects_of_get, .parse = parse_get, .prepare = prepare_get,
             .describe = describe_get, .execute = execute_get);

/* --- find --- */

static enum km_flow execute_find(struct km_call *call)
{
    const Kmw__ObjectFind *in = call->in->object_find;
    struct km_page page;

    KM_STEP(km_search(call, in->template_, &in->after, in->as_of, in->max, &page));

    KM_STEP(km_reply_objects(call, page.n_objects));
    for (size_t i = 0; i < page.n_objects; i++) {
        KM_STEP(km_reply_object(call, &page.objects[i].policy_object, NULL));
        if (page.objects[i].policy_object.erase_ms != 0 && in->key_namespace[0] != '\0')
            call->out.objects->objects[i]->state = KMW__KEY_STATE__KEY_DESTROYED;
    }

    if (in->show && page.n_objects == 1)
        KM_STEP(km_show_found_key(call, in->show, page.objects[0].stored->id,
                                  &call->out.objects->show));

    call->out.objects->more = page.has_more;
    call->out.objects->as_of = page.as_of;
    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_object_find, km_effects_of_operation, .execute = execute_find);
