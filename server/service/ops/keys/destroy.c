/* SPDX-License-Identifier: Apache-2.0
 *
 * C_DestroyObject (PKCS#11 v3.2 5.7.3) and `keymoot key destroy`. They differ only in the objects
 * that they select. If the class of those has a waiting period, they are only disabled, and
 * server/jobs/destruction.c erases them later. Otherwise they go to the trash. Runs on a thread
 * that may block.
 */
#include "common/util/sanitize.h"
#include "common/util/duration.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/policy/transparent.h"
#include "server/service/objects/promotion.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/ops/operations.h"
#include "server/service/state/usage.h"
#include "server/store/store_certificate.h"
#include "server/store/store_destruction.h"
#include "server/store/store_trash.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

/* Certificates beyond these limits stay, so that a client cannot make a key too big to destroy. */
#define CERTIFICATES_MAX 256
#define CERTIFICATE_BYTES_MAX (1024 * 1024)

/* What `prepare` passes to `execute`. */
struct plan {
    const struct km_resolved_object *named; /* the object that the request names */
    struct km_resolved_object *objects;     /* those that it changes */
    size_t n_objects;
    ProtobufCBinaryData *ids; /* of `objects`, once the selection is complete */
    bool is_whole_key;        /* it applies to all versions */
    uint64_t wait_ms;         /* of their class */
    uint64_t undo_ms;         /* without that, their time in the trash; 0: none */

    /* Of the key's kml.Series when the objects were chosen; 0 if there was none: */
    uint32_t newest;
    uint32_t current;
};

static bool is_cancellation(const struct km_call *call)
{
    return call->row->op == KMW__REQUEST__OP_KEY_DESTROY && call->in->key_destroy->cancels;
}

static Kml__Destruction destruction_of(const struct km_call *call, const uint8_t id[KM_ID_LEN])
{
    return km_store_destruction(call->service->store, id);
}

/* --- selecting the objects --- */

/* Adds an object to the plan, unless it has just been erased. A public key never selects a
 * private key, because any client can relabel it without a PIN. */
static enum km_flow select_object(struct km_call *call, const uint8_t id[KM_ID_LEN])
{
    struct plan *plan = call->prepared.extra;
    const struct km_object *object = km_store_object(call->service->store, id);
    bool names_public_key = call->resolved.keys[KM_KEY_MAIN]->stored->class == CKO_PUBLIC_KEY;

    if (object && (object->class == CKO_PUBLIC_KEY || !names_public_key))
        return km_resolve_stored(call, object, &plan->objects[plan->n_objects++]);

    km_object_unref(object);
    return KM_FLOW_CONTINUE;
}

/* True if the token has a copy of the private key `key` that is not scheduled for destruction. */
static bool has_private_copy(const struct km_call *call, const struct km_object *key)
{
    struct km_copy_cursor cursor = {0};
    const struct km_object *copy;
    bool is_found = false;

    while (!is_found && (copy = km_store_next_copy(call->service->store, call->resolved.token.id,
                                                   key->fingerprint, &cursor))) {
        is_found = copy->class == CKO_PRIVATE_KEY && memcmp(copy->id, key->id, KM_ID_LEN) != 0 &&
                   destruction_of(call, copy->id).erase_ms == 0;
        km_object_unref(copy);
    }

    return is_found;
}

/* An implied series lacks the public key. That stays as long as a copy of the private key does. */
static enum km_flow select_with_public_key(struct km_call *call,
                                           const struct km_resolved_object *key)
{
    struct km_resolved_object public_key;

    KM_STEP(select_object(call, key->stored->id));
    if (key->stored->class != CKO_PRIVATE_KEY ||
        (!is_cancellation(call) && has_private_copy(call, key->stored)))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_resolve_public_half(call, key, false /* needs_same_name */, &public_key));
    return public_key.stored ? select_object(call, public_key.stored->id) : KM_FLOW_CONTINUE;
}

/* Selects version `number`, or all versions if that is 0. */
static enum km_flow select_versions(struct km_call *call, const Kml__Series *series,
                                    uint32_t number)
{
    for (size_t i = 0; i < series->n_versions; i++) {
        const Kml__SeriesVersion *version = series->versions[i];

        for (size_t j = 0; j < version->n_ids; j++)
            if (number == 0 || version->number == number)
                KM_STEP(select_object(call, version->ids[j].data));
    }

    return KM_FLOW_CONTINUE;
}

/* True if a version other than `number` exists and is not scheduled for destruction. */
static bool has_other_versions(const struct km_call *call, const Kml__Series *series,
                               uint32_t number)
{
    for (size_t i = 0; i < series->n_versions; i++) {
        const Kml__SeriesVersion *version = series->versions[i];

        for (size_t j = 0; j < version->n_ids && version->number != number; j++)
            if (destruction_of(call, version->ids[j].data).erase_ms == 0)
                return true;
    }

    return false;
}

/* Refuses to destroy one version if applications would lose the others with it. If there are no
 * others, sets plan->is_whole_key instead. */
static enum km_flow check_single_version(struct km_call *call, const Kml__Series *series,
                                         struct plan *plan)
{
    uint32_t number = plan->named->policy_object.version.number;
    bool is_handle = km_transparent_is_handle(&plan->named->policy_object);

    if (number != series->current && !is_handle)
        return KM_FLOW_CONTINUE;

    if (!has_other_versions(call, series, number)) {
        plan->is_whole_key = true;
        return KM_FLOW_CONTINUE;
    }

    /* Readers of a secret then get no value, and never an older one. A suspended version stays,
     * because it is what keeps clients from adding another. */
    if (call->parsed.operation == KM_OPERATION_KEY_DESTROY &&
        km_metadata_is_named_secret(plan->named->policy_object.metadata) &&
        plan->named->policy_object.stored_status.state != KML__KEY_STATUS__STATE__SUSPENDED)
        return KM_FLOW_CONTINUE;

    if (is_handle)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "applications use all versions of a transparent key through version 1, "
                          "so it is destroyed only with the whole key" KM_REMEDY
                          "an officer can disable it with `keymoot key revoke --version 1`");
    return km_call_rv(call, CKR_ACTION_PROHIBITED,
                      "this is the current version" KM_REMEDY
                      "rotate the key first, or destroy the whole key");
}

/* The versions of a transparent key are useless without its handle and its current version. */
static enum km_flow check_single_cancellation(struct km_call *call, const Kml__Series *series)
{
    if (series->mode == KML__SERIES__MODE__TRANSPARENT &&
        destruction_of(call, series->id.data).erase_ms != 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the whole key is scheduled for destruction" KM_REMEDY
                          "cancel that without naming a version");

    return KM_FLOW_CONTINUE;
}

/* The custom metadata of a secret end with its last version, and return with any of them. */
static enum km_flow select_annotation(struct km_call *call, const Kml__Series *series)
{
    struct plan *plan = call->prepared.extra;
    const struct km_policy_object *named = &plan->named->policy_object;
    struct km_resolved_object annotation;

    if (!plan->is_whole_key && !is_cancellation(call) &&
        has_other_versions(call, series, named->version.number))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_named_secret_resolve_annotation(call, *km_metadata_value(named->metadata, CKA_LABEL),
                                               &annotation));
    if (annotation.stored)
        plan->objects[plan->n_objects++] = annotation;
    return KM_FLOW_CONTINUE;
}

/* An application that destroys the current version means to delete the key, and may then use its
 * names again. Sets plan->is_whole_key unless data could depend on another version. */
static enum km_flow check_signing_key(struct km_call *call, const Kml__Series *series,
                                      struct plan *plan)
{
    const struct km_resolved_object *named = plan->named;

    if (km_store_feature_level(call->service->store) < 2 || km_series_is_implied(series) ||
        named->policy_object.version.number != series->current ||
        !km_metadata_is_secret_or_private_key(named->policy_object.metadata))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < series->n_versions; i++) {
        struct km_resolved_object version;

        KM_STEP(km_resolve_version(call, series->id.data, series->versions[i]->number, &version));
        if (version.stored && series->versions[i]->number != series->current &&
            km_promotion_protects_data(call, named, &version))
            return KM_FLOW_CONTINUE;
    }

    plan->is_whole_key = true;
    return KM_FLOW_CONTINUE;
}

/* Selects all versions, except for a public key that the application will destroy next. It has not
 * made one without a label: Java stores no public keys, but a rotation does. */
static enum km_flow select_signing_key(struct km_call *call, const Kml__Series *series,
                                       struct plan *plan)
{
    size_t n = 0;

    KM_STEP(select_versions(call, series, 0 /* all */));

    for (size_t i = 0; i < plan->n_objects; i++) {
        const struct km_resolved_object *object = &plan->objects[i];
        const ProtobufCBinaryData *label =
            km_metadata_value(object->policy_object.metadata, CKA_LABEL);

        if (object->stored->class != CKO_PUBLIC_KEY || !label || label->len == 0 ||
            object->policy_object.version.number != series->current)
            plan->objects[n++] = *object;
    }

    plan->n_objects = n;
    return KM_FLOW_CONTINUE;
}

static enum km_flow select_objects(struct km_call *call, const Kml__Series *series,
                                   struct plan *plan)
{
    const struct km_resolved_object *named = plan->named;
    bool is_pkcs11 = call->parsed.operation == KM_OPERATION_OBJECT_DESTROY;
    bool is_transparent = series->mode == KML__SERIES__MODE__TRANSPARENT;
    bool is_secret = km_metadata_is_named_secret(named->policy_object.metadata);

    plan->objects =
        km_call_alloc(call, series->n_versions * KM_OBJECTS_PER_VERSION + CERTIFICATES_MAX,
                      sizeof(*plan->objects));
    KM_CHECK_MEMORY(call, plan->objects);

    if (is_pkcs11 && !is_transparent)
        KM_STEP(check_signing_key(call, series, plan));
    if (plan->is_whole_key)
        return select_signing_key(call, series, plan);

    /* Otherwise C_DestroyObject takes only the named object, unless it is transparent or a secret.
     * The other exception is a disabled current version, which keeps clients from promoting
     * another. */
    bool is_disabled_current = !km_series_is_implied(series) &&
                               named->policy_object.version.number == series->current &&
                               named->policy_object.restrictions != 0;

    if (is_pkcs11 && !is_transparent && !is_secret && !is_disabled_current)
        return select_object(call, named->stored->id);
    if (km_series_is_implied(series))
        return select_with_public_key(call, named);

    if (is_pkcs11)
        plan->is_whole_key = km_transparent_is_handle(&named->policy_object);
    else
        plan->is_whole_key = call->in->key_destroy->key->version == 0;

    if (!plan->is_whole_key && is_cancellation(call))
        KM_STEP(check_single_cancellation(call, series));
    else if (!plan->is_whole_key)
        KM_STEP(check_single_version(call, series, plan));

    KM_STEP(select_versions(call, series,
                            plan->is_whole_key ? 0 : named->policy_object.version.number));
    return is_secret ? select_annotation(call, series) : KM_FLOW_CONTINUE;
}

/* --- selecting the certificates --- */

struct certificates {
    const struct km_call *call;
    uint8_t ids[CERTIFICATES_MAX][KM_ID_LEN];
    size_t n;
    size_t bytes;
};

static bool takes_certificates(const struct km_call *call, const struct km_resolved_object *key)
{
    const struct plan *plan = call->prepared.extra;

    if (is_cancellation(call) || !km_version_is_current(&key->policy_object.version))
        return true;

    /* Applications expect C_DestroyObject to leave the certificate. But if the key has versions,
     * that would appear beside the certificate of the current one. */
    if (call->parsed.operation == KM_OPERATION_OBJECT_DESTROY && plan->newest <= 1)
        return false;
    return !has_private_copy(call, key->stored); /* a copy still needs the certificate */
}

static void note_certificate(void *arg, const struct km_object *certificate,
                             const struct km_object *key)
{
    struct certificates *found = arg;
    const struct plan *plan = found->call->prepared.extra;

    for (size_t i = 0; i < plan->n_objects; i++) {
        if (found->n == CERTIFICATES_MAX || found->bytes >= CERTIFICATE_BYTES_MAX)
            return;

        if (memcmp(plan->objects[i].stored->id, key->id, KM_ID_LEN) == 0 &&
            takes_certificates(found->call, &plan->objects[i])) {
            memcpy(found->ids[found->n++], certificate->id, KM_ID_LEN);
            found->bytes += certificate->metadata_len;
        }
    }
}

/* Adds the certificates of the selected keys, except those that could get the request refused. */
static enum km_flow select_certificates(struct km_call *call, struct plan *plan)
{
    const struct km_key_class *class = km_call_class_of(call, plan->named->policy_object.metadata);
    struct certificates found = {.call = call};

    if (plan->named->stored->class == CKO_PRIVATE_KEY)
        km_store_each_certificate(call->service->store, call->resolved.token.id, note_certificate,
                                  &found);

    for (size_t i = 0; i < found.n; i++) {
        struct km_resolved_object certificate;

        KM_STEP(km_resolve_id(call, found.ids[i], &certificate));
        if (!certificate.stored)
            continue;

        const Kml__Metadata *metadata = certificate.policy_object.metadata;
        if (km_call_class_of(call, metadata) == class &&
            (km_metadata_bool(metadata, CKA_DESTROYABLE, true) || is_cancellation(call) ||
             km_call_is_officer(call)))
            plan->objects[plan->n_objects++] = certificate;
    }

    return KM_FLOW_CONTINUE;
}

/* --- the plan --- */

/* A key is not erased before a version that is waiting already, even if the class has a shorter
 * period by now. */
static uint64_t longest_wait_ms(const struct km_call *call)
{
    const struct plan *plan = call->prepared.extra;
    uint64_t longest_ms = 0;

    for (size_t i = 0; i < plan->n_objects; i++) {
        const struct km_resolved_object *object = &plan->objects[i];
        uint64_t begun_ms = destruction_of(call, object->stored->id).wait_ms;
        uint64_t class_ms = km_class_destruction_wait_ms(call->policy, &call->resolved.token,
                                                         object->policy_object.metadata);

        longest_ms = MAX(longest_ms, MAX(begun_ms, class_ms));
    }

    return longest_ms;
}

/* An officer takes over a destruction that a client began, so that no client can cancel it. */
static bool would_change(const struct km_call *call, const struct km_resolved_object *object)
{
    Kml__Destruction destruction = destruction_of(call, object->stored->id);

    if (is_cancellation(call))
        return destruction.erase_ms != 0 &&
               (km_call_is_officer(call) || !destruction.is_by_officer);
    return destruction.erase_ms == 0 || destruction.is_on_hold ||
           (km_call_is_officer(call) && !destruction.is_by_officer);
}

/* The command names only objects that it changes, because only those need an approval. */
static enum km_flow keep_changed_objects(struct km_call *call, struct plan *plan)
{
    size_t n = 0;

    plan->ids = km_call_alloc(call, plan->n_objects, sizeof(*plan->ids));
    KM_CHECK_MEMORY(call, plan->ids);

    for (size_t i = 0; i < plan->n_objects; i++) {
        if (would_change(call, &plan->objects[i])) {
            plan->ids[n] = plan->objects[i].policy_object.metadata->id;
            plan->objects[n++] = plan->objects[i];
        }
    }

    plan->n_objects = n;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare(struct km_call *call)
{
    const struct km_resolved_object *named = call->resolved.keys[KM_KEY_MAIN];
    struct plan *plan = km_call_alloc(call, 1, sizeof(*plan));
    const Kml__Series *series;

    KM_CHECK_MEMORY(call, plan);

    KM_STEP(km_call_series(call, named->stored->id, &series));
    if (!series || named->policy_object.version.mode != series->mode)
        return km_call_busy(call, "the key was rotated or destroyed during the request");

    call->prepared.extra = plan;
    plan->named = named;
    if (!km_series_is_implied(series)) { /* the store compares these with what it has stored */
        plan->newest = series->newest;
        plan->current = series->current;
    }

    KM_STEP(select_objects(call, series, plan));
    KM_STEP(select_certificates(call, plan));

    plan->wait_ms = longest_wait_ms(call);
    if (plan->wait_ms == 0)
        plan->undo_ms = km_call_undo_ms(call, named->policy_object.metadata);
    KM_STEP(keep_changed_objects(call, plan));

    if (!is_cancellation(call) && plan->wait_ms > 0)
        km_call_audit_number(call, "wait_ms", plan->wait_ms);
    return KM_FLOW_CONTINUE;
}

/* --- effects and approval --- */

static void effects_of_destruction(struct km_call *call, struct km_effects *effects)
{
    const struct plan *plan = call->prepared.extra;
    struct km_effect effect = {
        .action = km_operation_action(call->parsed.operation),
        .object = &plan->named->policy_object,

        /* A client cancels with the action to destroy, but that destroys nothing. */
        .is_routine =
            plan->n_objects == 0 || call->parsed.operation == KM_OPERATION_DESTRUCTION_CANCEL_OWN,
    };

    if (plan->n_objects == 0)
        km_effects_add(effects, effect);

    for (size_t i = 0; i < plan->n_objects; i++) {
        effect.object = &plan->objects[i].policy_object;
        km_effects_add(effects, effect);
    }
}

/* Describes the objects that a destruction or its cancellation changes. The digest covers their
 * versions only for a client, which could otherwise have a key approved under another label. */
static void describe_objects(struct km_subject *subject, const char *verb)
{
    const struct km_call *call = subject->call;
    const struct plan *plan = call->prepared.extra;
    const struct km_policy_object *named = &plan->named->policy_object;
    bool has_versions = named->version.mode != KML__SERIES__MODE__NONE;
    char name[KM_SUBJECT_NAME_SIZE];
    char scope[32] = "";

    if (has_versions && plan->is_whole_key)
        snprintf(scope, sizeof(scope), "all versions of ");
    else if (has_versions)
        snprintf(scope, sizeof(scope), "version %" PRIu32 " of ", named->version.number);

    /* A client's digest has this line with the label, even an empty one, in all releases. */
    if (call->identity->role == KM_ROLE_CLIENT) {
        char line[KM_SUBJECT_LINE_SIZE];

        snprintf(line, sizeof(line), "%s %s%s in token '%s'", verb, scope,
                 km_subject_object_name(named->metadata, name), call->resolved.token.label);
        km_sanitize_text(line);
        km_subject_bind(subject, line, strlen(line));
    }

    subject->is_commenting = true;
    km_subject_say(subject, "%s %s%s in token '%s'", verb, scope,
                   km_subject_object_alias(named->metadata, name), call->resolved.token.label);
    subject->is_commenting = call->identity->role != KM_ROLE_CLIENT;

    for (size_t i = 0; i < plan->n_objects; i++) {
        const struct km_resolved_object *object = &plan->objects[i];
        const struct km_version *version = &object->policy_object.version;
        bool is_current = km_version_is_current(version);

        /* Renewing a key's certificate must not void the votes for destroying the key. */
        if (object->stored->class == CKO_CERTIFICATE && named->metadata->class_ != CKO_CERTIFICATE)
            continue;

        if (subject->is_commenting)
            km_subject_bind(subject, object->stored->id, KM_ID_LEN);
        else
            km_subject_bind_object(subject, object);

        if (km_subject_list_object(subject, object->stored, is_current /* must_show */) &&
            has_versions)
            km_subject_say(subject, "  version %" PRIu32 "%s", version->number,
                           is_current ? ", the current one" : "");
    }

    km_subject_end_list(subject, "objects");
}

static void describe(struct km_subject *subject)
{
    const struct plan *plan = subject->call->prepared.extra;
    char wait[KM_DURATION_TEXT_MAX];

    if (is_cancellation(subject->call)) {
        describe_objects(subject, "cancel the destruction of");
        return;
    }

    describe_objects(subject, "destroy");

    /* After a cancellation, a repeated request would destroy the key a second time. */
    if (plan->wait_ms == 0)
        km_subject_allow_repetition(subject); /* that ends when an object is brought back */
    else
        km_subject_say(subject, "disabled at once, and erased after %s unless this is canceled",
                       km_duration_text(plan->wait_ms, wait));
}

/* --- the commands --- */

/* Answers a request that repeats an earlier one, whose server may have failed before the other
 * servers had applied it. */
static enum km_flow reply_unchanged(struct km_call *call)
{
    const struct plan *plan = call->prepared.extra;
    ProtobufCBinaryData id = plan->named->policy_object.metadata->id;

    KM_STEP(km_change_await_revocations(call));
    return call->row->functions->reply(call, &(Kml__Result){.ids = &id, .n_ids = 1});
}

/* A use reaches the log only after a second or so. */
static bool has_seen_use(const struct km_call *call, const struct plan *plan)
{
    for (size_t i = 0; i < plan->n_objects; i++)
        if (km_usage_last_use(call->service, plan->ids[i].data).last_ms != 0)
            return true;

    return false;
}

/* `key destroy` promises the wait. Churn comes through PKCS#11 and KMIP, or consists of secrets. */
static bool needs_full_wait(const struct km_call *call, const struct plan *plan)
{
    return call->parsed.operation == KM_OPERATION_KEY_DESTROY && !call->in->kmip_client &&
           !km_metadata_is_named_secret(plan->named->policy_object.metadata);
}

static enum km_flow execute_destroy(struct km_call *call)
{
    const struct plan *plan = call->prepared.extra;
    const uint8_t *series = plan->named->policy_object.version.series;
    Kml__ObjectDestroy body = KML__OBJECT_DESTROY__INIT;

    if (plan->n_objects == 0)
        return reply_unchanged(call);

    body.ids = plan->ids;
    body.n_ids = plan->n_objects;
    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.wait_ms = plan->wait_ms;
    body.undo_ms = plan->undo_ms;
    body.is_by_officer = km_call_is_officer(call);
    body.series = km_bytes(series, KM_ID_LEN);
    body.expect_newest = plan->newest;
    body.expect_current = plan->current;
    if (km_store_feature_level(call->service->store) >= 3) {
        body.is_used = has_seen_use(call, plan);
        body.needs_full_wait = needs_full_wait(call, plan);
    }

    return km_change_commit(call, &body.base);
}

static enum km_flow execute_cancel(struct km_call *call)
{
    const struct plan *plan = call->prepared.extra;
    Kml__DestructionCancel body = KML__DESTRUCTION_CANCEL__INIT;

    if (plan->n_objects == 0 && plan->named->policy_object.erase_ms != 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "an officer has destroyed this key, so only an officer can cancel that");
    if (plan->n_objects == 0)
        return reply_unchanged(call);

    body.ids = plan->ids;
    body.n_ids = plan->n_objects;
    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.is_by_officer = km_call_is_officer(call);

    return km_change_commit(call, &body.base);
}

/* Returns when the object `id` will be erased from the trash, or 0 if it is not there. */
static uint64_t trash_erase_ms(const struct km_call *call, const uint8_t id[KM_ID_LEN])
{
    KM_CLEANUP(km_trashed_fini) struct km_trashed trashed = {0};

    return km_store_trashed(call->service->store, id, &trashed) ? trashed.entry->erase_ms : 0;
}

/* Only the store knows whether a short-lived object found room in the trash. */
static void audit_undo_period(struct km_call *call, const Kml__Result *result)
{
    const struct plan *plan = call->prepared.extra;
    KM_CLEANUP(km_trashed_fini) struct km_trashed trashed = {0};

    if (!plan || plan->undo_ms == 0 || result->n_ids == 0)
        return;

    bool is_kept = km_store_trashed(call->service->store, result->ids[0].data, &trashed);
    km_call_audit_number(call, "undo_ms", is_kept ? trashed.entry->wait_ms : 0);
}

/* --- C_DestroyObject --- */

static enum km_flow parse_object(struct km_call *call)
{
    Kmw__Key *key = km_call_alloc(call, 1, sizeof(*key));

    KM_CHECK_MEMORY(call, key);

    kmw__key__init(key);
    key->id = call->in->object_destroy->id;
    km_call_name_key(call, KM_KEY_MAIN, key, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow reply_object(struct km_call *call, const Kml__Result *result)
{
    audit_undo_period(call, result);
    return km_call_done(call);
}

KM_DEFINE_OP(km_op_object_destroy, effects_of_destruction, .parse = parse_object,
             .prepare = prepare, .describe = describe, .execute = execute_destroy,
             .reply = reply_object);

/* --- KeyDestroy --- */

static enum km_flow parse_key(struct km_call *call)
{
    const Kmw__KeyDestroy *in = call->in->key_destroy;

    if (in->cancels)
        call->parsed.operation = km_call_is_officer(call) ? KM_OPERATION_DESTRUCTION_CANCEL
                                                          : KM_OPERATION_DESTRUCTION_CANCEL_OWN;
    if (in->key && in->key->sealed.len > 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the servers do not store session keys");

    km_call_name_key(call, KM_KEY_MAIN, in->key, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_key(struct km_call *call)
{
    return is_cancellation(call) ? execute_cancel(call) : execute_destroy(call);
}

/* Lists the changed objects that are not erased. */
static enum km_flow reply_key(struct km_call *call, const Kml__Result *result)
{
    Kmw__KeyListReply out = KMW__KEY_LIST_REPLY__INIT;

    out.keys = km_call_alloc_messages(call, &kmw__key_info__descriptor, result->n_ids);
    KM_CHECK_MEMORY(call, out.keys);

    for (size_t i = 0; i < result->n_ids; i++) {
        const uint8_t *id = result->ids[i].data;
        KM_CLEANUP(km_object_unrefp)
        const struct km_object *object = km_store_object(call->service->store, id);
        uint64_t erase_ms = object ? destruction_of(call, id).erase_ms : trash_erase_ms(call, id);
        if (!object && erase_ms == 0)
            continue;

        Kmw__KeyInfo *info = out.keys[out.n_keys++];
        info->id = result->ids[i];
        info->erase_ms = erase_ms;
        if (!object) {
            info->state = KMW__KEY_STATE__KEY_DESTROYED;
            continue;
        }

        info->class_ = object->class;
        info->key_version = km_store_version_of(call->service->store, id).number;
    }

    audit_undo_period(call, result);
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_key_destroy, effects_of_destruction, .parse = parse_key, .prepare = prepare,
             .describe = describe, .execute = execute_key, .reply = reply_key);
