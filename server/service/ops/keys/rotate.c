/* SPDX-License-Identifier: Apache-2.0
 *
 * KeyRotate, KeyPromote and KeyRetire (docs/reference/rotation.md). A request can name a key by any
 * of its objects, so `prepare` replaces the call's key with the secret or private key that the
 * policy has to decide on. Each request is one log entry. Runs on a thread that may block.
 */
#include "common/wire/message.h"
#include "server/policy/lineage.h"
#include "server/service/objects/promotion.h"
#include "server/service/objects/rotation_plan.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/generate.h"

#define PROCESSING_USAGES (KM_USAGE_DECRYPT | KM_USAGE_UNWRAP | KM_USAGE_DECAPSULATE)

/* What `prepare` passes to `execute`. */
struct plan {
    struct km_error refusal; /* is reported only to a caller that the policy allows */

    struct km_rotation rotation;
    const struct km_resolved_object *existing; /* answers the request instead of a new version */
    struct km_resolved_object public_key;      /* of rotation.model */
    bool awaits_backup;                        /* the new version cannot be used before that */
    bool replaces_current;                     /* it needs no promotion, even if it is staged */
    bool only_signs;                           /* as in kml.VersionPromote */

    struct km_resolved_object revoked; /* `stored` is NULL if no version is revoked */
    Kml__KeyStatus status;             /* its new state */

    /* Parts of the log command: */
    Kml__ObjectCreate creation;
    Kml__NewVersion version;
    Kml__SeriesVersion first;
    ProtobufCBinaryData first_ids[KM_OBJECTS_PER_VERSION];
    struct km_identity first_creator;
    Kml__KeyState revocation;
    ProtobufCBinaryData revoked_name;
};

static ProtobufCBinaryData id_of(const struct km_object *object)
{
    return km_bytes(object->id, KM_ID_LEN);
}

static ProtobufCBinaryData series_of(const struct km_resolved_object *key)
{
    return km_bytes(key->policy_object.version.series, KM_ID_LEN);
}

static bool is_current(const struct km_resolved_object *key)
{
    return km_version_is_current(&key->policy_object.version);
}

static bool is_refused(const struct plan *plan)
{
    return plan->refusal.cause[0] != '\0';
}

/* The first step of each `prepare` function. */
static enum km_flow new_plan(struct km_call *call, struct plan **ret)
{
    if (!call->resolved.keys[KM_KEY_MAIN]->stored)
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID, "session keys have no versions");

    call->prepared.extra = *ret = km_call_alloc(call, 1, sizeof(**ret));
    KM_CHECK_MEMORY(call, *ret);

    return km_call_sync(call);
}

/* --- revoking a version --- */

static bool is_suspended(const struct km_policy_object *key)
{
    return km_listed_state(key->restrictions) == KMW__KEY_STATE__KEY_SUSPENDED;
}

/* A version that cannot process data now must not regain that until its key is resumed. */
static void set_revoked_status(struct plan *plan, Kml__KeyStatus__State state, bool may_process)
{
    const struct km_policy_object *key = &plan->revoked.policy_object;
    bool is_disabled = !km_use_is_allowed(key->restrictions, KM_USE_PROCESS);
    bool is_paused = is_suspended(key) || key->stored_status.is_processing_suspended;

    kml__key_status__init(&plan->status);
    plan->status.state = state;
    plan->status.may_process = may_process && !is_disabled;
    plan->status.is_processing_suspended = may_process && is_disabled && is_paused;
}

/* Fills plan->revocation. The state also applies to the public key and to copies. */
static void build_revocation(const struct km_call *call, struct plan *plan)
{
    Kml__KeyState *body = &plan->revocation;

    plan->revoked_name = km_state_name_bytes(&plan->revoked.stored->state_name);

    kml__key_state__init(body);
    body->token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body->status = &plan->status;
    body->names = &plan->revoked_name;
    body->n_names = 1;
}

static void effects_of_revocation(struct km_call *call, struct km_effects *effects)
{
    const struct plan *plan = call->prepared.extra;
    const struct km_policy_object *key = &plan->revoked.policy_object;
    const struct km_effect effect = {
        .action = KM_ACTION_REVOKE,
        .object = key,
        .state_name = &plan->revoked.stored->state_name,
        .is_routine =
            plan->existing || is_refused(plan) || key->stored_status.state == plan->status.state,
    };

    km_effects_add(effects, effect);
}

static void describe_revocation(struct km_subject *subject)
{
    const struct plan *plan = subject->call->prepared.extra;
    const struct km_resolved_object *key = &plan->revoked;
    char name[KM_SUBJECT_NAME_SIZE];
    const Kml__Metadata *metadata = key->policy_object.metadata;
    bool is_replaced = subject->call->parsed.operation == KM_OPERATION_KEY_REPLACE;

    /* A replacement also adds a version, which it must do only once. */
    if (is_replaced)
        km_subject_allow_repetition_while(subject, plan->rotation.newest);
    else
        km_subject_allow_repetition(subject);
    km_subject_bind(subject, key->stored->id, KM_ID_LEN);

    subject->is_commenting = true;
    km_subject_say(subject, "permanently %s version %u of %s in token '%s'",
                   is_replaced ? "revoke" : "retire", key->policy_object.version.number,
                   km_subject_object_alias(metadata, name), subject->call->resolved.token.label);
    km_subject_say_object(subject, "", metadata, key->stored->fingerprint);
    km_subject_list_copies(subject, key->stored->fingerprint, key->stored->id);
    km_subject_end_list(subject, "copies");

    if (is_replaced)
        km_subject_say(subject, "it is marked as compromised, and the key gets a new version");
    km_subject_say(subject, "the revoked version and its copies may then %s",
                   km_subject_remaining_uses(plan->status));
}

/* --- KeyRotate --- */

static enum km_flow parse_rotate(struct km_call *call)
{
    const Kmw__KeyRotate *in = call->in->key_rotate;

    if (in->imported && (in->key || in->compromised_version > 0))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "imported excludes key and compromised_version");
    if (in->imported)
        call->parsed.operation = KM_OPERATION_VERSION_IMPORT;

    if (in->compromised_version > 0) {
        call->parsed.operation = KM_OPERATION_KEY_REPLACE;
        km_call_audit_number(call, "compromised_version", in->compromised_version);
    }

    km_call_name_key(call, KM_KEY_MAIN, in->imported ? in->imported->key : in->key,
                     CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

/* Data that a compromised version protects must stay readable. */
static enum km_flow find_compromised(struct km_call *call, struct plan *plan, uint32_t number)
{
    KM_STEP(
        km_resolve_version(call, series_of(&plan->rotation.current).data, number, &plan->revoked));
    if (!plan->revoked.stored)
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                          "the key has no such version" KM_REMEDY "see `keymoot key show`");

    uint32_t usages = km_lineage_usages(plan->revoked.policy_object.metadata);

    set_revoked_status(plan, KML__KEY_STATUS__STATE__COMPROMISED, usages & PROCESSING_USAGES);
    return KM_FLOW_CONTINUE;
}

static bool revokes_current(const struct plan *plan)
{
    return plan->revoked.stored && is_current(&plan->revoked);
}

/* Decides when the new version becomes current. A revocation is never refused for the sake of its
 * successor, which stays prepared if its promotion would harm existing data. */
static void plan_promotion(const struct km_call *call, struct plan *plan)
{
    const Kmw__KeyRotate *in = call->in->key_rotate;
    const struct km_rotation *rotation = &plan->rotation;
    const struct km_resolved_object *current = &rotation->current;

    if (revokes_current(plan))
        plan->replaces_current =
            in->is_selected_by_id || !km_promotion_harm_to_data(call, current, NULL);
    else if (in->promotes)
        plan->replaces_current =
            in->is_selected_by_id || !km_promotion_harm(call, current, NULL).effect;

    plan->only_signs = plan->replaces_current && !in->is_selected_by_id &&
                       km_promotion_only_signs(call, current, NULL);

    /* A prepared pair must be able to sign its certificate request. Its promotion waits instead. */
    bool must_sign = !plan->replaces_current &&
                     current->policy_object.metadata->class_ == CKO_PRIVATE_KEY &&
                     km_metadata_bool(current->policy_object.metadata, CKA_SIGN, false);

    plan->awaits_backup =
        km_rotation_class_needs_backup(rotation) ||
        (!revokes_current(plan) && !must_sign && km_promotion_needs_backup(call, current, NULL));
}

/* True if a request gets the pending version instead of another one. That holds where it waits for
 * a person, or for the class's sake. A version that waits by default does not change what a
 * rotation does: each one adds a version. */
static bool reuses_pending(const struct plan *plan)
{
    const struct km_rotation *rotation = &plan->rotation;
    const struct km_version *pending = &rotation->pending.policy_object.version;

    if (!rotation->pending.stored || (pending->awaits_backup && !plan->awaits_backup))
        return false;
    if (plan->revoked.stored)
        return true;
    if (pending->mode == KML__SERIES__MODE__STAGED)
        return !plan->replaces_current;
    return !pending->awaits_backup || km_rotation_class_needs_backup(rotation);
}

/* Returns the version that an earlier run of the same command has made, or NULL. */
static const struct km_resolved_object *find_existing(const struct plan *plan)
{
    const struct km_rotation *rotation = &plan->rotation;
    const struct km_resolved_object *revoked = &plan->revoked;

    if (revoked->stored &&
        km_listed_state(revoked->policy_object.restrictions) != KMW__KEY_STATE__KEY_COMPROMISED)
        return NULL;
    if (reuses_pending(plan))
        return &rotation->pending;

    bool is_replaced = revoked->stored && rotation->current.policy_object.version.number >
                                              revoked->policy_object.version.number;
    return is_replaced ? &rotation->current : NULL;
}

/* True if a client may know the value of `version`, but could not know that of a new one: it was
 * imported, or was made before the key became sensitive or unextractable. */
static bool is_more_exposed(const Kml__Metadata *version, const Kml__Metadata *model)
{
    if (!km_lineage_is_generated(version))
        return true;
    if (km_metadata_bool(model, CKA_SENSITIVE, false) &&
        !km_metadata_bool(version, CKA_ALWAYS_SENSITIVE, false))
        return true;
    return !km_metadata_bool(model, CKA_EXTRACTABLE, true) &&
           !km_metadata_bool(version, CKA_NEVER_EXTRACTABLE, false);
}

/* A new version would let applications go on with a key that an administrator has disabled. */
static void check_state(const struct km_call *call, struct plan *plan)
{
    const struct km_policy_object *current = &plan->rotation.current.policy_object;

    if (is_suspended(current) && !revokes_current(plan))
        km_error_set(
            &plan->refusal,
            "the key is suspended" KM_REMEDY
            "an officer can resume it, or replace it with `keymoot key rotate --compromised`");
    else if (current->restrictions != 0 && !km_call_is_officer(call))
        km_error_set(&plan->refusal, "the key's current version is revoked" KM_REMEDY
                                     "only an officer can rotate it");
}

static enum km_flow prepare_rotate(struct km_call *call)
{
    const Kmw__KeyRotate *in = call->in->key_rotate;
    struct plan *plan = NULL;

    KM_STEP(new_plan(call, &plan));
    KM_STEP(km_rotation_read(call, call->resolved.keys[KM_KEY_MAIN], &plan->rotation));
    call->resolved.keys[KM_KEY_MAIN] = &plan->rotation.model;
    if (in->compromised_version > 0)
        KM_STEP(find_compromised(call, plan, in->compromised_version));

    /* What was just read may come from an earlier attempt at this request. */
    KM_STEP(km_change_replay(call));

    if (in->expect_newest > 0 && in->expect_newest != plan->rotation.newest) {
        km_error_set(&plan->refusal, "the newest version is %u, not %u", plan->rotation.newest,
                     in->expect_newest);
        return KM_FLOW_CONTINUE;
    }

    plan_promotion(call, plan);

    /* A version that a client may know cannot stand for a new one. */
    plan->existing = find_existing(plan);
    if (plan->existing && !in->imported &&
        is_more_exposed(plan->existing->policy_object.metadata,
                        plan->rotation.model.policy_object.metadata))
        plan->existing = NULL;

    if (plan->existing && in->imported)
        km_error_set(&plan->refusal,
                     "version %u is not current yet" KM_REMEDY
                     "run `keymoot key promote` before you import another",
                     plan->existing->policy_object.version.number);
    if (plan->existing)
        return KM_FLOW_CONTINUE;

    check_state(call, plan);
    if (is_refused(plan) ||
        !km_rotation_check(call, &plan->rotation, (enum km_rotation_mode)in->mode, &plan->refusal))
        return KM_FLOW_CONTINUE;

    km_call_audit_text(call, "mode", km_rotation_mode_name(plan->rotation.mode));
    return km_draft_version(call, &plan->rotation, in->imported, &plan->public_key);
}

static void effects_of_rotate(struct km_call *call, struct km_effects *effects)
{
    const struct plan *plan = call->prepared.extra;

    km_effects_add(effects, (struct km_effect){.action = KM_ACTION_ROTATE,
                                               .object = effects->request->key,
                                               .is_routine = plan->existing || is_refused(plan)});
    if (call->in->key_rotate->imported)
        km_effects_add_drafts(effects);
    if (plan->revoked.stored)
        effects_of_revocation(call, effects);
}

static void describe_rotate(struct km_subject *subject)
{
    if (subject->call->parsed.operation == KM_OPERATION_KEY_REPLACE)
        describe_revocation(subject);
    else
        km_subject_describe_arguments(subject);
}

/* Describes the key as version 1, for its first rotation. */
static void build_first_version(struct plan *plan)
{
    const Kml__Metadata *key = plan->rotation.model.policy_object.metadata;
    Kml__SeriesVersion *first = &plan->first;
    struct km_identity *creator = &plan->first_creator;

    kml__series_version__init(first);
    first->ids = plan->first_ids;
    if (plan->public_key.stored)
        first->ids[first->n_ids++] = id_of(plan->public_key.stored);
    first->ids[first->n_ids++] = key->id;

    first->created_ms = key->created_ms;
    if (km_identity_parse(key->owner, creator) == KM_OK)
        first->creator = creator->who;

    plan->version.first = first;
    plan->version.is_first_restored = key->is_restored;
}

static void build_creation(struct km_call *call, struct plan *plan)
{
    const struct km_rotation *rotation = &plan->rotation;
    Kml__NewVersion *version = &plan->version;

    kml__new_version__init(version);
    version->series = series_of(&rotation->current);
    version->mode = (Kml__Series__Mode)rotation->mode;
    version->awaits_backup = plan->awaits_backup;
    version->is_wait_optional =
        plan->awaits_backup && km_promotion_may_end_wait(call, rotation->class);
    version->creator = (char *)call->identity->who;
    version->replaces_current = plan->replaces_current;
    version->only_signs = plan->only_signs;

    /* Concurrent requests must not leave several versions waiting that one would serve, or import
     * one twice. At feature level 1, replaces_current also overrides a suspension, so the current
     * version must be the one that was checked. */
    bool is_reusable =
        rotation->mode == KM_ROTATION_STAGED
            ? !plan->replaces_current || km_store_feature_level(call->service->store) < 2
            : km_rotation_class_needs_backup(rotation);

    version->expect_newest = rotation->newest;
    version->has_expectation = call->in->key_rotate->expect_newest > 0 || is_reusable ||
                               plan->revoked.stored || call->in->key_rotate->imported;

    /* Without `first`, the store would begin a new series if this one is destroyed meanwhile. */
    build_first_version(plan);

    kml__object_create__init(&plan->creation);
    plan->creation.new_version = version;
    if (rotation->current.policy_object.restrictions == 0)
        plan->creation.source = id_of(rotation->current.stored);
    if (plan->revoked.stored) {
        build_revocation(call, plan);
        plan->creation.revocation = &plan->revocation;
    }
}

static enum km_flow reply_rotate(struct km_call *call, const Kml__Result *result)
{
    if (result->n_ids > 0)
        km_call_audit_number(call, "key_version",
                             km_store_version_of(call->service->store, result->ids[0].data).number);
    return km_reply_result(call, result);
}

static enum km_flow reply_existing(struct km_call *call, const struct plan *plan)
{
    const Kml__SeriesVersion *version =
        km_series_version(plan->rotation.series, plan->existing->policy_object.version.number);

    if (plan->revoked.stored)
        KM_STEP(km_change_await_revocations(call));

    km_call_audit_number(call, "exists", 1);
    return reply_rotate(call, &(Kml__Result){.ids = version->ids, .n_ids = version->n_ids});
}

static enum km_flow import_drafts(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;
    Kml__Object records[] = {KML__OBJECT__INIT, KML__OBJECT__INIT};
    struct km_error error = {0};
    size_t last = call->prepared.n_drafts - 1;

    enum km_backend_result result =
        km_backend_import(backend, call->prepared.drafts[last], call->prepared.secrets,
                          call->prepared.n_secrets, &records[last], &error);
    KM_STEP(km_call_take_records(call, result, records, &error));

    /* A public key has no seal. */
    if (last > 0)
        KM_STEP(km_call_encode(call, &call->prepared.drafts[0]->base, &records[0].metadata));
    return km_drafts_publish(call, records);
}

static enum km_flow execute_rotate(struct km_call *call)
{
    struct plan *plan = call->prepared.extra;

    if (is_refused(plan))
        return km_call_error(call, CKR_ACTION_PROHIBITED, &plan->refusal);
    if (plan->existing)
        return reply_existing(call, plan);

    build_creation(call, plan);

    /* A dry run makes no key, so it can try only the revocation. */
    if (km_call_is_dry_run(call) && !plan->revoked.stored)
        return km_call_done(call);
    if (km_call_is_dry_run(call)) {
        const Kml__Command revocation = km_command_of(&plan->revocation.base);

        return km_call_audit_proposal(call, &revocation);
    }

    call->prepared.create_command = &plan->creation;
    if (call->in->key_rotate->imported)
        return import_drafts(call);
    return km_generate_drafts(call);
}

KM_DEFINE_OP(km_op_key_rotate, effects_of_rotate, .parse = parse_rotate, .prepare = prepare_rotate,
             .describe = describe_rotate, .execute = execute_rotate, .reply = reply_rotate);

/* --- KeyPromote and KeyRetire --- */

/* Resolves the selected version into `*ret`, and makes it the call's key. */
static enum km_flow select_version(struct km_call *call, struct km_resolved_object *ret)
{
    const struct km_resolved_object *named = call->resolved.keys[KM_KEY_MAIN];
    uint32_t number = named->policy_object.version.number;

    KM_STEP(km_resolve_version(call, named->policy_object.version.series, number, ret));
    if (!ret->stored)
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID, "the version has been destroyed");
    if (!km_metadata_is_secret_or_private_key(ret->policy_object.metadata))
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                          "the object is not a secret key or a private key");

    call->resolved.keys[KM_KEY_MAIN] = ret;
    km_call_audit_number(call, "key_version", number);
    return KM_FLOW_CONTINUE;
}

static enum km_flow parse_promote(struct km_call *call)
{
    km_call_name_key(call, KM_KEY_MAIN, call->in->key_promote->key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

/* `current->stored` is NULL if that version was destroyed. The store checks the states. */
static void check_promotion(const struct km_call *call, const struct km_resolved_object *current,
                            struct plan *plan)
{
    const struct km_resolved_object *next = &plan->rotation.pending;
    const struct km_version *version = &next->policy_object.version;
    struct km_harm harm = {0};

    if (version->mode == KML__SERIES__MODE__STAGED && !call->in->key_promote->is_selected_by_id)
        harm = km_promotion_harm(call, current, next);

    if (harm.effect)
        km_error_set(&plan->refusal,
                     "cannot promote version %u: %s" KM_REMEDY
                     "%s, or if applications select it by CKA_ID or only for TLS, use `keymoot key "
                     "promote --selected-by-id`",
                     version->number, harm.effect, harm.remedy);
    else if (km_promotion_needs_backup(call, current, next))
        km_error_set(&plan->refusal,
                     "version %u is not backed up, so a restore would lose its data" KM_REMEDY
                         KM_BACKUP_REMEDY,
                     version->number);
}

/* A version that cannot be used must not replace one that can. The store checks the states again,
 * but not the dates. Those of a transparent key are its handle's, whichever version is current. */
static void check_usability(const struct km_call *call, const struct km_policy_object *current,
                            struct plan *plan)
{
    const struct km_policy_object *next = &plan->rotation.pending.policy_object;
    unsigned restrictions = km_call_restrictions(call, next);

    if (next->version.mode == KML__SERIES__MODE__TRANSPARENT)
        restrictions &= ~KM_OUTSIDE_DATES;

    const struct km_use_refusal refusal = km_use_refusal(restrictions, KM_USE_PROTECT);
    if (refusal.restriction &&
        km_use_is_allowed(km_call_restrictions(call, current), KM_USE_PROTECT))
        km_error_set(&plan->refusal, "version %u is not active: %s", next->version.number,
                     refusal.reason);
}

static enum km_flow prepare_promote(struct km_call *call)
{
    struct plan *plan = NULL;

    KM_STEP(new_plan(call, &plan));
    KM_STEP(select_version(call, &plan->rotation.pending));

    const struct km_resolved_object *next = &plan->rotation.pending;
    struct km_resolved_object current;

    KM_STEP(km_resolve_version(call, series_of(next).data, next->policy_object.version.current,
                               &current));
    if (!is_current(next))
        check_promotion(call, &current, plan);
    if (!is_current(next) && current.stored)
        check_usability(call, &current.policy_object, plan);

    /* A version that has been current keeps what was decided then. Data may also have been
     * encrypted to the one that it replaces. */
    if (call->in->key_promote->is_selected_by_id)
        plan->only_signs = false;
    else if (next->policy_object.version.is_prepared)
        plan->only_signs = km_promotion_only_signs(call, &current, next);
    else
        plan->only_signs = next->policy_object.version.only_signs ||
                           (current.stored && current.policy_object.version.only_signs);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_promote(struct km_call *call)
{
    const struct km_resolved_object *key = call->resolved.keys[KM_KEY_MAIN];
    const struct plan *plan = call->prepared.extra;
    Kml__VersionPromote body = KML__VERSION_PROMOTE__INIT;

    if (is_refused(plan))
        return km_call_error(call, CKR_ACTION_PROHIBITED, &plan->refusal);
    if (key->policy_object.version.mode == KML__SERIES__MODE__NONE)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the key has only one version" KM_REMEDY
                          "run `keymoot key rotate` first");

    body.series = series_of(key);
    body.number = key->policy_object.version.number;
    body.is_by_officer = km_call_is_officer(call);
    body.only_signs = plan->only_signs;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_key_promote, km_effects_of_operation, .parse = parse_promote,
             .prepare = prepare_promote, .execute = execute_promote);

static enum km_flow parse_retire(struct km_call *call)
{
    km_call_name_key(call, KM_KEY_MAIN, call->in->key_retire->key, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

/* The store checks this again. Repeating a retirement changes nothing, and is allowed. */
static void check_client_retirement(const struct km_call *call, struct plan *plan)
{
    const struct km_policy_object *key = &plan->revoked.policy_object;

    if (key->restrictions != 0 && key->restrictions != KM_DEACTIVATED_MAY_PROCESS)
        km_error_set(&plan->refusal, "the version is not active" KM_REMEDY "ask an officer");
    else if (km_store_has_copy(call->service->store, plan->revoked.stored))
        km_error_set(&plan->refusal,
                     "the token has a copy of the version, which would be retired too" KM_REMEDY
                     "ask an officer");
}

static enum km_flow prepare_retire(struct km_call *call)
{
    struct plan *plan = NULL;

    KM_STEP(new_plan(call, &plan));
    KM_STEP(select_version(call, &plan->revoked));

    const struct km_policy_object *key = &plan->revoked.policy_object;

    if (is_current(&plan->revoked))
        km_error_set(&plan->refusal, "the current version cannot be retired" KM_REMEDY
                                     "rotate the key or promote another version first");
    else if (is_suspended(key))
        km_error_set(&plan->refusal,
                     "the version is suspended" KM_REMEDY "an officer must resume or revoke it");
    else if (!km_call_is_officer(call))
        check_client_retirement(call, plan);

    set_revoked_status(plan, KML__KEY_STATUS__STATE__DEACTIVATED, true /* may_process */);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_retire(struct km_call *call)
{
    struct plan *plan = call->prepared.extra;

    if (is_refused(plan))
        return km_call_error(call, CKR_ACTION_PROHIBITED, &plan->refusal);

    build_revocation(call, plan);
    plan->revocation.retired_id = id_of(plan->revoked.stored);
    plan->revocation.is_by_client = !km_call_is_officer(call);

    return km_change_commit(call, &plan->revocation.base);
}

KM_DEFINE_OP(km_op_key_retire, effects_of_revocation, .parse = parse_retire,
             .prepare = prepare_retire, .describe = describe_revocation, .execute = execute_retire);
