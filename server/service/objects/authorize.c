/* SPDX-License-Identifier: Apache-2.0
 *
 * Has the operation list its effects, and presents them to the policy. Runs on the call's thread.
 */
#include "server/service/objects/authorize.h"

#include "common/policy/action.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"
#include "server/policy/lineage.h"
#include "server/policy/transparent.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/change.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

#include <string.h>

#define COPIES_EXAMINED_MAX 64

static const struct km_policy_object *facts_of(const struct km_resolved_object *object)
{
    return object ? &object->policy_object : NULL;
}

static bool is_same_access(const struct km_query *a, const struct km_query *b)
{
    bool is_same_class = a->class && b->class ? !strcmp(a->class, b->class) : a->class == b->class;

    return is_same_class && a->action == b->action && a->is_any_class == b->is_any_class &&
           a->is_routine == b->is_routine;
}

static void add_query(struct km_call *call, const struct km_query *query)
{
    for (size_t i = 0; i < call->access.n_queries; i++)
        if (is_same_access(&call->access.queries[i], query))
            return;

    call->access.queries[call->access.n_queries++] = *query;
}

static enum km_flow list_queries(struct km_call *call)
{
    const struct km_effects *effects = call->access.effects;
    uint64_t now_ms = km_call_time_ms(call);

    call->access.queries =
        km_call_alloc(call, effects->n * KM_QUERIES_PER_EFFECT, sizeof(*call->access.queries));
    KM_CHECK_MEMORY(call, call->access.queries);

    for (size_t i = 0; i < effects->n; i++) {
        struct km_query queries[KM_QUERIES_PER_EFFECT];
        size_t n =
            km_effect_queries(call->policy, effects->request, &effects->items[i], now_ms, queries);

        for (size_t j = 0; j < n; j++)
            add_query(call, &queries[j]);
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_authorize_list_effects(struct km_call *call)
{
    struct km_policy_request *request = km_call_alloc(call, 1, sizeof(*request));
    struct km_effects *effects = km_call_alloc(call, 1, sizeof(*effects));

    KM_CHECK_MEMORY(call, request && effects);

    *request = (struct km_policy_request){
        .operation = call->parsed.operation,
        .label = call->parsed.label,
        .mech = call->parsed.mech,
        .param = call->parsed.param,
        .data_len = call->parsed.use ? call->parsed.use->data.len : 0,
        .key = facts_of(call->resolved.keys[KM_KEY_MAIN]),
        .other = facts_of(call->resolved.keys[KM_KEY_OTHER]),
        .target = facts_of(call->resolved.keys[KM_KEY_TARGET]),
        .drafts = call->prepared.drafts,
        .n_drafts = call->prepared.n_drafts,
        .changes = call->prepared.changes,
        .effects = effects,
    };
    km_call_complete_request(call, request);

    km_effects_init(effects, request, &call->arena.allocator);
    (*call->row->effects)(call, effects);
    KM_CHECK_MEMORY(call, !effects->has_failed);

    call->access.request = request;
    call->access.effects = effects;
    return list_queries(call);
}

/* Orders the keys of one type. km_lineage_strength does not tell all sizes of XTS and RSA keys
 * apart. */
static size_t size_of(const Kml__Metadata *key)
{
    const struct km_param_set *param_set = km_metadata_param_set(key);
    const ProtobufCBinaryData *modulus = km_metadata_value(key, CKA_MODULUS);

    if (param_set)
        return param_set->bits;
    if (modulus)
        return modulus->len;
    if (key->key_type == CKK_AES_XTS)
        return km_metadata_ulong(key, CKA_VALUE_LEN, 0);
    return km_lineage_strength(key);
}

static enum km_flow check_imported_version(struct km_call *call, const Kml__Metadata *version)
{
    Kml__KeyStatus status = km_store_value_status(call->service->store, call->resolved.token.id,
                                                  km_fingerprint_of_metadata(version));

    /* A state outlasts its object, and would disable the key that gets this version. */
    if (status.state != KML__KEY_STATUS__STATE__ACTIVE)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the token has suspended or revoked this value" KM_REMEDY
                          "import another one");

    /* Generated versions, also the replacement of a compromised one, inherit the size. */
    const Kml__Metadata *current = km_call_key(call, KM_KEY_MAIN);
    if (size_of(version) == size_of(current) &&
        km_metadata_param_set(version) != km_metadata_param_set(current))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the value has another curve or parameter set" KM_REMEDY
                          "import it as a new key");
    if (size_of(version) < size_of(current))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the value is shorter than the key's current version" KM_REMEDY
                          "check the input, or import it as a new key");

    return KM_FLOW_CONTINUE;
}

/* Tells an import that wants an unused label whether it repeats an earlier one. It needs a key
 * whose check value the caller can read, so whoever could use it to test a guess of the key's value
 * can do that already, without a request. */
static enum km_flow check_repetition(struct km_call *call, const Kml__Metadata *made,
                                     struct km_fingerprint fingerprint)
{
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    struct km_resolved_object copy;

    if (!call->parsed.wants_unused_label || made->class_ != CKO_SECRET_KEY || !made->is_private ||
        made->is_session)
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < COPIES_EXAMINED_MAX; i++) {
        KM_STEP(km_resolve_stored(
            call,
            km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint, &cursor),
            &copy));
        if (!copy.stored)
            break;

        const Kml__Metadata *stored = copy.policy_object.metadata;
        const ProtobufCBinaryData *check = km_metadata_value(stored, CKA_CHECK_VALUE);

        if (!km_metadata_same_value(stored, made, CKA_LABEL) ||
            !km_metadata_same_value(stored, made, CKA_ID) || !check || check->len == 0 ||
            km_transparent_is_rotated(&copy.policy_object) ||
            !km_call_may(call, KM_OPERATION_OBJECT_SEE, &copy.policy_object))
            continue;

        /* The key may come from an earlier attempt at this request. */
        KM_STEP(km_change_replay(call));
        return km_call_refuse(call, KM_FAILURE(CONFLICT), CKR_KEY_NOT_NEEDED,
                              "the token already has this key, with this label" KM_REMEDY
                              "use that key");
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow authorize_record(struct km_call *call, const Kml__Object *record)
{
    Kml__Metadata *metadata =
        kml__metadata__unpack(&call->arena.allocator, record->metadata.len, record->metadata.data);
    struct km_resolved_object duplicate;

    KM_CHECK_MEMORY(call, metadata);

    const struct km_fingerprint fingerprint =
        km_fingerprint_of(metadata->class_, record->metadata.data, record->metadata.len);

    KM_STEP(km_resolve_fingerprint(call, fingerprint, &duplicate));
    if (!duplicate.stored && metadata->class_ == CKO_SECRET_KEY)
        KM_STEP(
            km_resolve_stored(call,
                              km_store_related_key(call->service->store, call->resolved.token.id,
                                                   fingerprint, metadata->namespace_tag),
                              &duplicate));

    struct km_policy_request request = *call->access.request;

    /* A client without the PIN must not be able to keep a KMIP client from registering a value. */
    bool is_planted =
        duplicate.stored && km_call_gateway(call) && !duplicate.policy_object.metadata->is_private;

    request.made = metadata;
    if (duplicate.stored && !is_planted &&
        km_metadata_is_secret_or_private_key(duplicate.policy_object.metadata))
        request.duplicate = duplicate.policy_object.metadata;

    struct km_decision decision = km_call_decide(call, &request);
    if (decision.rv != CKR_OK)
        return km_call_deny(call, &decision);
    if (call->parsed.operation == KM_OPERATION_VERSION_IMPORT)
        KM_STEP(check_imported_version(call, metadata));
    KM_STEP(check_repetition(call, metadata, fingerprint));

    km_call_consult_report_only(call, &request);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_authorize_records(struct km_call *call, const Kml__Object *records)
{
    const struct km_resolved_object *source = call->resolved.keys[KM_KEY_MAIN];

    /* A change, and a copy of a token key, were decided in full on their drafts. */
    if (call->prepared.changes || (call->prepared.reads_secret && source->stored))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (km_metadata_is_secret_or_private_key(call->prepared.drafts[i]))
            KM_STEP(authorize_record(call, &records[i]));

    return KM_FLOW_CONTINUE;
}

/* --- access without supervision --- */

static bool names_action(const struct km_selector *selector)
{
    return selector->actions != KM_ACTIONS_ALL;
}

static bool alert_watches(const struct km_alert_rule *alert, const struct km_query *query)
{
    if (!km_selector_matches(&alert->selector, query))
        return false;

    switch (alert->kind) {
    case KM_ALERT_EXPORT:
        return query->action == KM_ACTION_EXPORT && !query->is_routine;
    case KM_ALERT_FAILED_DECRYPTIONS:
        return query->action == KM_ACTION_DECRYPT;
    default:
        return names_action(&alert->selector);
    }
}

/* True if an approval, a rate limit or an alert is about this access in particular. */
static bool is_supervised(const struct km_policy *policy, const struct km_query *query)
{
    for (size_t i = 0; i < policy->n_approvals; i++)
        if (km_approval_rule_matches(&policy->approvals[i], query))
            return true;

    for (size_t i = 0; i < policy->n_rate_limits; i++) {
        const struct km_selector *selector = &policy->rate_limits[i].selector;

        if (names_action(selector) && km_selector_matches(selector, query))
            return true;
    }

    for (size_t i = 0; i < policy->n_alerts; i++)
        if (alert_watches(&policy->alerts[i], query))
            return true;

    return false;
}

bool km_call_may_freely(const struct km_call *call, enum km_operation_type operation,
                        const struct km_policy_object *key, const struct km_mech *mech)
{
    static const Kmw__Mechanism no_param = KMW__MECHANISM__INIT;
    struct km_policy_request request = {
        .operation = operation,
        .mech = mech,
        .param = mech ? &no_param : NULL,
        .key = key,
    };
    struct km_effects effects;

    km_call_complete_request(call, &request);
    km_effects_init(&effects, &request, NULL /* arena */);
    km_effects_add_operation(&effects);
    request.effects = &effects;

    struct km_decision decision = km_call_decide(call, &request);
    if (decision.rv != CKR_OK || decision.needs_pin)
        return false;

    uint64_t now_ms = km_call_time_ms(call);
    for (size_t i = 0; i < effects.n; i++) {
        struct km_query queries[KM_QUERIES_PER_EFFECT];
        size_t n = km_effect_queries(call->policy, &request, &effects.items[i], now_ms, queries);

        for (size_t j = 0; j < n; j++)
            if (is_supervised(call->policy, &queries[j]))
                return false;
    }

    return true;
}
