/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds audit events from calls. A change has a durable "proposed" record before it can commit, so
 * neither a short deadline nor a crash leaves it unrecorded. Runs on the call's thread.
 */
#include "server/service/call/audit.h"

#include "common/policy/action.h"
#include "common/util/clock.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/call.h"
#include "server/service/call/caller.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"
#include "server/store/store_series.h"
#include "common/util/hex.h"
#include "server/service/call/memory.h"

#include <assert.h>
#include <string.h>

/* A key state change names up to KM_OBJECTS_PER_COMMAND keys, and some versions and copies. */
#define OBJECTS_MAX (2 * KM_OBJECTS_PER_COMMAND)

struct record {
    struct km_audit_event event;
    struct km_audit_object objects[OBJECTS_MAX];
    struct km_audit_arg args[KM_CALL_ARGS_MAX + 2]; /* + implied, and more_objects or claimed */
    char actions[KM_ACTIONS_TEXT_SIZE];
    char implied[KM_ACTIONS_TEXT_SIZE];
};

static void add_arg(struct km_call *call, struct km_audit_arg arg)
{
    assert(call->audit.n_args < KM_CALL_ARGS_MAX);
    call->audit.args[call->audit.n_args++] = arg;
}

void km_call_audit_number(struct km_call *call, const char *name, uint64_t value)
{
    add_arg(call, (struct km_audit_arg){.name = name, .number = value});
}

void km_call_audit_text(struct km_call *call, const char *name, const char *value)
{
    add_arg(call, (struct km_audit_arg){.name = name, .text = value});
}

enum km_flow km_call_audit_hex(struct km_call *call, const char *name, ProtobufCBinaryData value)
{
    char *text = km_call_alloc(call, KM_HEX_SIZE(value.len), 1);
    KM_CHECK_MEMORY(call, text);

    km_hex_encode(value.data, value.len, text, KM_HEX_SIZE(value.len));
    km_call_audit_text(call, name, text);
    return KM_FLOW_CONTINUE;
}

enum km_audit_priority km_call_audit_priority(const struct km_call *call)
{
    if (call->identity->role == KM_ROLE_CLIENT)
        return KM_AUDIT_APPLICATION;

    /* These changes also need registrations, which have no action, and votes. */
    enum km_action action = km_operation_action(call->parsed.operation);
    bool is_emergency = action == KM_ACTION_SUSPEND || action == KM_ACTION_POLICY ||
                        action == KM_ACTION_REVOKE_IDENTITY || action == KM_ACTION_REVOKE_OFFICER ||
                        action == KM_ACTION_NONE || (call->row->flags & KM_ROW_URGENT);

    return is_emergency ? KM_AUDIT_EMERGENCY : KM_AUDIT_ADMINISTRATION;
}

/* `metadata` is NULL if the object has not been resolved. */
static void add_object(struct record *record, const char *role, const ProtobufCBinaryData *id,
                       const Kml__Metadata *metadata, const Kmw__Template *attributes)
{
    if (id->len != KM_ID_LEN)
        return;

    assert(record->event.n_objects < OBJECTS_MAX);
    struct km_audit_object *object = &record->objects[record->event.n_objects++];
    *object = (struct km_audit_object){.role = role, .attributes = attributes};
    memcpy(object->id, id->data, KM_ID_LEN);
    object->is_unresolved = !metadata;
    if (!metadata)
        return;

    const Kml__Attr *label = km_metadata_find(metadata, CKA_LABEL);
    if (label)
        object->label = label->value;
    object->class = metadata->key_class;
    object->is_session = metadata->is_session;

    struct km_fingerprint fingerprint = km_fingerprint_of_metadata(metadata);
    object->has_fingerprint = fingerprint.len > 0;
    memcpy(object->fingerprint, fingerprint.data, sizeof(object->fingerprint));
}

/* Returns the metadata of the object `id` if the policy hid it from the caller, or NULL. */
static const Kml__Metadata *hidden_object(const struct km_call *call, const ProtobufCBinaryData *id)
{
    const Kml__Metadata *object = call->audit.hidden_object;

    return object && km_bytes_equal(object->id, *id) ? object : NULL;
}

static void add_version(struct record *record, const struct km_object *version)
{
    struct km_audit_object *object = &record->objects[record->event.n_objects++];

    *object = (struct km_audit_object){
        .role = "version", .is_unresolved = true, .has_fingerprint = version->fingerprint.len > 0};
    memcpy(object->id, version->id, KM_ID_LEN);
    memcpy(object->fingerprint, version->fingerprint.data, sizeof(object->fingerprint));
}

/* A later version of a transparent key is used under the id and the metadata of its handle. */
static void add_used_version(struct record *record, const struct km_resolved_object *key)
{
    if (key && key->stored &&
        memcmp(key->stored->id, key->policy_object.metadata->id.data, KM_ID_LEN) != 0)
        add_version(record, key->stored);
}

static void add_named_keys(struct record *record, const struct km_call *call)
{
    static const char *const roles[] = {
        [KM_KEY_MAIN] = "key", [KM_KEY_OTHER] = "other", [KM_KEY_TARGET] = "target"};

    for (enum km_key_role role = 0; role < KM_KEY_ROLES; role++) {
        const Kml__Metadata *key = km_call_key(call, role);
        const Kmw__Key *named = call->parsed.named[role].key;

        if (key)
            add_object(record, roles[role], &key->id, key, call->prepared.changes);
        else if (named)
            add_object(record, roles[role], &named->id, hidden_object(call, &named->id), NULL);
    }

    for (size_t i = 0; i < call->parsed.n_listed; i++) {
        const ProtobufCBinaryData *id = &call->parsed.listed_ids[i];
        const Kml__Metadata *key =
            call->resolved.listed ? call->resolved.listed[i].policy_object.metadata : NULL;

        add_object(record, "key", id, key ? key : hidden_object(call, id), NULL);
    }

    if (record->event.n_objects == 0 && call->audit.hidden_object)
        add_object(record, "key", &call->audit.hidden_object->id, call->audit.hidden_object, NULL);
}

static bool has_object(const struct record *record, const ProtobufCBinaryData *id)
{
    for (size_t i = 0; i < record->event.n_objects; i++)
        if (id->len == KM_ID_LEN && memcmp(record->objects[i].id, id->data, KM_ID_LEN) == 0)
            return true;

    return false;
}

/* Adds the actions of the effects, and those of their objects that the request does not name. */
static void add_effects(struct record *record, const struct km_call *call)
{
    uint64_t actions = 0;
    uint64_t required = 0;

    for (size_t i = 0; i < call->access.n_queries; i++) {
        actions |= KM_ACTION_BIT(call->access.queries[i].action);
        if (!call->access.queries[i].is_implied)
            required |= KM_ACTION_BIT(call->access.queries[i].action);
    }

    record->event.actions = km_actions_text(actions, record->actions);
    if (actions != required)
        record->args[record->event.n_args++] = (struct km_audit_arg){
            .name = "implied", .text = km_actions_text(actions & ~required, record->implied)};

    for (size_t i = 0;
         i < call->access.effects->n && record->event.n_objects < KM_OBJECTS_PER_COMMAND; i++) {
        const struct km_effect *effect = &call->access.effects->items[i];
        const char *role = record->event.n_objects == 0 ? "key" : "other";

        if (effect->object && !effect->is_implied && !has_object(record, &effect->metadata->id))
            add_object(record, role, &effect->metadata->id, effect->metadata, NULL);
    }
}

/* The ids come from the reply if there is one, because a retry gets the objects that the first
 * attempt created. */
static void add_new_objects(struct record *record, const struct km_call *call)
{
    bool creates = call->prepared.n_drafts > 0 || call->outcome.is_replay;

    if (!creates || call->prepared.changes)
        return;

    if (call->out.result_case == KMW__REPLY__RESULT_OBJECTS) {
        for (size_t i = 0; i < call->out.objects->n_objects && i < KM_DRAFTS_MAX; i++)
            add_object(record, "new", &call->out.objects->objects[i]->id,
                       i < call->prepared.n_drafts ? call->prepared.drafts[i] : NULL,
                       call->prepared.templates[i]);
    } else if (call->outcome.is_proposed) {
        for (size_t i = 0; i < call->prepared.n_drafts; i++)
            add_object(record, "new", &call->prepared.drafts[i]->id, call->prepared.drafts[i],
                       call->prepared.templates[i]);
    }
}

static void describe(const struct km_call *call, struct record *ret)
{
    struct km_audit_event *event = &ret->event;
    const struct km_token *token = km_call_named_token(call);

    *event = (struct km_audit_event){
        .utc_ms = km_utc_ms(),
        .identity = call->identity->uri,
        .serial = call->identity->serial,
        .issuer = call->identity->workload.issuer,
        .workload = call->identity->workload.description,
        .address = call->identity->address,
        .operation = "malformed",
        .objects = ret->objects,
        .args = memcpy(ret->args, call->audit.args, call->audit.n_args * sizeof(*call->audit.args)),
        .n_args = call->audit.n_args,
        .has_policy_version = call->policies != NULL,
        .policy_version = call->policies ? call->policies->version : 0,
        .feature_level = km_store_feature_level(call->service->store),
        .priority = km_call_audit_priority(call),
    };
    if (!call->row)
        return;

    event->operation =
        call->access.is_authenticated ? km_operation_name(call->parsed.operation) : call->row->name;
    event->request_id = call->in->id;
    event->token_label = token ? token->label : NULL;
    event->gateway = km_call_gateway(call) ? call->peer->who : NULL;
    event->program = call->in->program;
    event->uid = call->in->uid;

    if (token)
        event->token = token->id;
    else if ((call->row->flags & KM_ROW_TOKEN) && call->in->token.len == KM_ID_LEN)
        event->token = call->in->token.data;
    if (call->resolved.has_ticket)
        event->user = km_call_is_so(call) ? "so" : "user";
    if (call->parsed.mech)
        event->mechanism = call->parsed.mech->name;
    if (call->row->kind == KM_KIND_CHANGE && call->in->change) {
        event->session = call->in->change->session;
        event->number = call->in->change->number;
    }

    add_named_keys(ret, call);
    if (call->access.effects)
        add_effects(ret, call);
    add_used_version(ret, call->resolved.keys[KM_KEY_MAIN]);
    add_new_objects(ret, call);
}

static enum km_err write_proposal(struct km_service *service, struct km_audit_event *event)
{
    event->outcome = "proposed";
    event->budget = KM_AUDIT_BUDGET_NONE;
    event->wait = KM_AUDIT_WAIT_ALWAYS;
    return km_audit_write(service->audit, event);
}

enum km_err km_service_audit_proposal(struct km_service *service, struct km_audit_event event)
{
    if (!km_audit_admits(service->audit, KM_AUDIT_ADMINISTRATION, NULL))
        return KM_ERR_BUSY;

    event.utc_ms = km_utc_ms();
    event.priority = KM_AUDIT_ADMINISTRATION;
    event.identity = KM_SYSTEM_IDENTITY;
    event.feature_level = km_store_feature_level(service->store);
    return write_proposal(service, &event);
}

enum km_err km_service_audit_result(struct km_service *service, struct km_audit_event event,
                                    const Kml__Result *result)
{
    event.utc_ms = km_utc_ms();
    event.priority = KM_AUDIT_ADMINISTRATION;
    event.identity = KM_SYSTEM_IDENTITY;
    event.feature_level = km_store_feature_level(service->store);
    event.outcome = "answer";
    event.rv = result->rv;
    event.reason = result->reason;
    event.budget = KM_AUDIT_BUDGET_NONE;
    return km_audit_write(service->audit, &event);
}

/* This function and the next two return false if the record has no room for an object. */
static bool add_changed(struct record *record, const char *role, ProtobufCBinaryData id)
{
    if (has_object(record, &id))
        return true;
    if (record->event.n_objects == OBJECTS_MAX)
        return false;

    add_object(record, role, &id, NULL, NULL);
    return true;
}

static bool add_changed_version(struct record *record, struct km_store *store,
                                ProtobufCBinaryData id)
{
    KM_CLEANUP(km_object_unrefp) const struct km_object *version = km_store_object(store, id.data);

    if (!version || has_object(record, &id) || record->event.n_objects == OBJECTS_MAX)
        return add_changed(record, "version", id);

    add_version(record, version);
    return true;
}

static bool add_copies(struct record *record, const struct km_call *call, struct km_state_name name)
{
    const struct km_fingerprint fingerprint = km_state_name_fingerprint(name);
    struct km_copy_cursor cursor = {0};
    const struct km_object *copy;

    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        km_object_unref(copy);
        if (!add_changed(record, "copy", km_bytes(cursor.id, KM_ID_LEN)))
            return false;
    }

    return true;
}

/* Adds the versions and copies that change with the request's keys, as far as they fit. */
static void describe_key_state(struct record *record, const struct km_call *call,
                               const Kml__KeyState *body)
{
    struct km_store *store = call->service->store;
    KM_CLEANUP(km_message_freep)
    Kml__Series *series = body->series.len > 0 ? km_store_series(store, body->series.data) : NULL;
    bool fits = true;

    /* All versions come first, because a client can make any number of copies. */
    for (size_t i = 0; series && i < series->n_versions; i++)
        for (size_t k = 0; k < series->versions[i]->n_ids && fits; k++)
            fits = add_changed_version(record, store, series->versions[i]->ids[k]);

    for (size_t i = 0; series && i < series->n_versions && fits; i++) {
        KM_CLEANUP(km_object_unrefp)
        const struct km_object *key = km_store_version_holder(store, series, series->versions[i]);

        fits = !key || add_copies(record, call, key->state_name);
    }

    for (size_t i = 0; i < body->n_names && fits; i++)
        fits = add_copies(record, call, km_state_name_from(body->names[i]));

    if (!fits)
        record->args[record->event.n_args++] =
            (struct km_audit_arg){.name = "more_objects", .number = 1};
}

/* Adds what the command does beyond what the request names. */
static void describe_command(struct record *record, const struct km_call *call,
                             const Kml__Command *command)
{
    if (command->body_case == KML__COMMAND__BODY_TOKEN_INIT) {
        record->event.token = command->token_init->id.data;
        record->event.token_label = command->token_init->label;
    }

    if (command->body_case == KML__COMMAND__BODY_APPROVAL_REQUEST)
        record->event.operation = "approval.request";
    if (command->body_case == KML__COMMAND__BODY_APPROVAL_USE)
        record->event.operation = "approval.use";

    if (command->body_case == KML__COMMAND__BODY_PIN_ATTEMPT)
        record->event.operation =
            command->pin_attempt->is_good ? "pin.reset-failures" : "pin.count-failure";

    if (command->body_case == KML__COMMAND__BODY_KEY_STATE)
        describe_key_state(record, call, command->key_state);
}

enum km_flow km_call_audit_proposal(struct km_call *call, const Kml__Command *command)
{
    struct record record;

    /* Every change passes here before it has any effect. */
    if (km_call_is_dry_run(call)) {
        if (command)
            KM_STEP(km_call_try(call, command, &(struct km_trial){0}));
        return km_call_done(call);
    }

    call->outcome.is_proposed = true;
    describe(call, &record);

    const size_t n_named = record.event.n_objects;
    if (command)
        describe_command(&record, call, command);

    call->audit.n_changed = record.event.n_objects - n_named;
    if (call->audit.n_changed > 0) {
        call->audit.changed = km_call_copy(call, record.objects + n_named,
                                           call->audit.n_changed * sizeof(record.objects[0]));
        KM_CHECK_MEMORY(call, call->audit.changed);
    }

    enum km_err err = write_proposal(call->service, &record.event);
    if (err)
        return km_call_err(call, err == KM_ERR_BUSY ? KM_ERR_BUSY : KM_ERR_CLOSED,
                           "writing the audit log");

    /* The write may have taken long, and not every change is a command that names its actor. */
    return km_caller_check_standing(call);
}

static enum km_audit_budget budget_of(const struct km_call *call)
{
    char rule[KM_NAME_MAX + 1];

    /* These requests can escape the rate limits, so the budget for reads bounds their records. */
    bool is_read = call->outcome.is_replay || !call->parsed.is_audited ||
                   km_call_is_dry_run(call) ||
                   km_operation_action(call->parsed.operation) == KM_ACTION_AUDIT;

    if (call->out.verdict == KMW__REPLY__VERDICT__ANSWER && call->out.rv == CKR_OK &&
        !call->access.rule)
        return is_read ? KM_AUDIT_BUDGET_READS : KM_AUDIT_BUDGET_NONE;

    /* A request can be refused for another reason before the block is checked. */
    if (!call->access.has_valid_certificate || km_caller_is_blocked(call, rule))
        return KM_AUDIT_BUDGET_BARRED;

    return KM_AUDIT_BUDGET_REFUSALS;
}

bool km_call_counts_as_export(const struct km_call *call, bool with_routine)
{
    for (size_t i = 0; i < call->access.n_queries; i++) {
        const struct km_query *query = &call->access.queries[i];

        if (query->action == KM_ACTION_EXPORT && (with_routine || !query->is_routine))
            return true;
    }

    return false;
}

bool km_call_waits_for_audit(const struct km_call *call)
{
    return km_audit_is_synchronous(call->service->audit) ||
           (!call->access.rule && km_call_counts_as_export(call, true /* with_routine */));
}

/* Changes, exports and administration always have records of their own. */
static bool may_summarize(const struct km_call *call)
{
    return call->identity->role == KM_ROLE_CLIENT && !call->outcome.is_proposed &&
           !call->prepared.reads_secret && !call->resolved.keys[KM_KEY_TARGET] &&
           !km_call_counts_as_export(call, false /* with_routine */);
}

enum km_err km_call_audit_outcome(struct km_call *call, bool is_mandatory)
{
    static const char *const outcomes[] = {
        [KMW__REPLY__VERDICT__ANSWER] = "answer",
        [KMW__REPLY__VERDICT__RETRY_OTHER] = "retry_other",
        [KMW__REPLY__VERDICT__UNDECIDED] = "undecided",
        [KMW__REPLY__VERDICT__BUSY] = "busy",
    };
    struct record record;
    struct km_audit_event *event = &record.event;

    if (!call->parsed.is_audited && !call->access.rule && !call->access.would_deny &&
        call->access.is_authenticated)
        return KM_OK;

    /* Anyone on the network could fill the log otherwise. */
    if (call->identity->is_anonymous && !call->access.rule)
        return KM_OK;

    describe(call, &record);
    for (size_t i = 0;
         call->audit.changed && i < call->audit.n_changed && event->n_objects < OBJECTS_MAX; i++)
        record.objects[event->n_objects++] = call->audit.changed[i];

    /* Whoever has the master key can make up any number of names, so they share one budget. */
    if (km_caller_is_unlisted(call)) {
        event->identity = KM_ANONYMOUS;
        record.args[event->n_args++] =
            (struct km_audit_arg){.name = "claimed", .text = call->identity->who};
    }

    event->outcome = km_call_is_dry_run(call) ? "dry_run" : outcomes[call->out.verdict];
    event->rv = call->out.rv;
    event->rule = call->access.rule ? call->access.rule : call->access.allowing_rule;
    event->is_denied = call->access.rule != NULL;
    event->would_deny = call->access.would_deny;
    event->reason = call->reason;
    event->budget = is_mandatory ? KM_AUDIT_BUDGET_NONE : budget_of(call);
    event->may_summarize = may_summarize(call);
    event->wait = call->context == KM_CONTEXT_BLOCKING && km_call_waits_for_audit(call)
                      ? KM_AUDIT_WAIT_ALWAYS
                      : KM_AUDIT_WAIT_NEVER;

    return km_audit_write(call->service->audit, event);
}
