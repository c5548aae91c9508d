/* SPDX-License-Identifier: Apache-2.0
 *
 * Changes the states of keys (NIST SP 800-57 part 1 rev. 5, section 7). Officers suspend, resume
 * and revoke keys; operators only suspend them. A key that is not active applies no protection: it
 * does not sign, encrypt, wrap or derive. The standard leaves open whether it may still process
 * data that was protected earlier (verify, decrypt, unwrap). A server cannot tell when data was
 * protected, so it refuses unless the state has may_process.
 *
 * The state is not part of the sealed metadata, so a key can be disabled while its HSM is
 * unavailable. Runs on a thread that may block.
 *
 * A request changes a whole key, or one value: a version, or a fingerprint without objects. For a
 * whole key, one log entry changes the versions that exist when it is applied.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/util/array.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <assert.h>
#include <string.h>

/* --- the states of versions --- */

/* Sets call->parsed.operation and plan->resumes_key for a change of plan->series. Errors:
 * CKR_ACTION_PROHIBITED. */
static enum km_flow prepare_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra;
    const Kml__Series *series = plan->series;
    const Kml__KeyStatus wanted = km_state_wanted(call);
    const Kml__KeyStatus *newest = &plan->keys[0].status;
    bool restricts_any = false;
    Kml__KeyStatus now;

    for (size_t i = 0; i < series->n_versions; i++) {
        if (!km_state_read_version(call, series->versions[i], &now))
            continue;

        restricts_any |= now.state < wanted.state;
        if (wanted.may_process && wanted.state > SUSPENDED && now.state == SUSPENDED &&
            !now.may_process)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a suspended version may not process data now" KM_REMEDY
                              "leave out --process, or first repeat the suspension with --process");
    }

    /* As for a single key, adding may_process to the present state is a resumption. */
    if (wanted.may_process && !restricts_any && newest->state == wanted.state &&
        !newest->may_process)
        call->parsed.operation = KM_OPERATION_KEY_RESUME;
    if (call->parsed.operation != KM_OPERATION_KEY_RESUME)
        return KM_FLOW_CONTINUE;

    plan->resumes_key = series->is_suspended && wanted.state == ACTIVE;
    for (size_t i = 0; i < series->n_versions; i++)
        if (km_state_read_version(call, series->versions[i], &now))
            plan->resumes_key |= !km_status_is_same(
                now, km_status_of_version(now, wanted, true /* is_resumption */));

    return KM_FLOW_CONTINUE;
}

/* --- the request --- */

static enum km_flow parse_state(struct km_call *call)
{
    static const enum km_operation_type operations[] = {
        [KMW__KEY_STATE__KEY_ACTIVE] = KM_OPERATION_KEY_RESUME,
        [KMW__KEY_STATE__KEY_SUSPENDED] = KM_OPERATION_KEY_SUSPEND,
        [KMW__KEY_STATE__KEY_DEACTIVATED] = KM_OPERATION_KEY_DEACTIVATE,
        [KMW__KEY_STATE__KEY_COMPROMISED] = KM_OPERATION_KEY_REVOKE,
    };
    const Kmw__KeySetState *in = call->in->key_state;

    if ((unsigned)in->state >= KM_COUNT(operations))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "unknown key state");

    call->parsed.operation = operations[in->state];
    km_call_audit_number(call, "may_process", in->may_process);

    if (in->fingerprint.len == KM_FINGERPRINT_LEN && in->n_ids == 0)
        return km_call_audit_hex(call, "fingerprint", in->fingerprint);
    if (in->fingerprint.len == KM_FINGERPRINT_LEN)
        return KM_FLOW_CONTINUE;
    if (in->fingerprint.len > 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a key's fingerprint has 16 bytes");

    if (in->n_ids == 0 || in->n_ids > KM_OBJECTS_PER_COMMAND)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a state change names 1 to 64 objects");

    call->parsed.listed_ids = in->ids;
    call->parsed.n_listed = in->n_ids;
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_key(struct km_call *call, struct km_state_name name,
                            const struct km_object *object)
{
    struct km_state_plan *plan = call->prepared.extra;
    struct km_resolved_object *holder = &plan->holders[plan->n_holders];

    for (size_t i = 0; i < plan->n_keys; i++)
        if (memcmp(&plan->keys[i].name, &name, sizeof(name)) == 0)
            return KM_FLOW_CONTINUE;

    assert(plan->n_keys < KM_COUNT(plan->keys));
    plan->keys[plan->n_keys++] = (struct km_planned_key){
        .name = name,
        .status = km_store_status(call->service->store, call->resolved.token.id, name),
        .object = object,
    };

    /* The change reaches every key with the fingerprint, so the rules must see their class. Those
     * that have a secret all have the same. */
    KM_STEP(km_resolve_fingerprint(call, km_state_name_fingerprint(name), holder));
    if (holder->stored)
        plan->n_holders++;

    return KM_FLOW_CONTINUE;
}

/* True if the request keeps the state of its keys, and sets may_process where it was not set. */
static bool only_allows_processing(const struct km_state_plan *plan, Kml__KeyStatus wanted)
{
    bool is_disabled = false;

    for (size_t i = 0; i < plan->n_keys; i++) {
        if (plan->keys[i].status.state != wanted.state)
            return false;
        is_disabled |= !plan->keys[i].status.may_process;
    }

    return wanted.may_process && is_disabled;
}

static bool lifts_restriction(Kml__KeyStatus now, Kml__KeyStatus wanted)
{
    return now.state != KML__KEY_STATUS__STATE__ACTIVE &&
           (wanted.state == KML__KEY_STATUS__STATE__ACTIVE || !now.may_process);
}

static enum km_flow prepare_state(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra = km_call_alloc(call, 1, sizeof(*plan));
    KM_CHECK_MEMORY(call, plan);

    KM_STEP(km_call_sync(call));
    KM_STEP(km_state_select_versions(call));

    plan->holders = km_call_alloc(call, call->parsed.n_listed + 1, sizeof(*plan->holders));
    KM_CHECK_MEMORY(call, plan->holders);

    if (call->parsed.n_listed == 0) {
        struct km_fingerprint fingerprint = km_fingerprint_from(call->in->key_state->fingerprint);
        KM_STEP(add_key(call, km_state_name_of(fingerprint, NULL), NULL));
    }

    for (size_t i = 0; i < call->parsed.n_listed; i++) {
        const struct km_resolved_object *key = &call->resolved.listed[i];

        if (!km_metadata_is_key(key->policy_object.metadata) &&
            !km_metadata_is_named_secret(key->policy_object.metadata))
            return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the object is not a key");
        KM_STEP(add_key(call, key->stored->state_name, key->stored));
    }

    /* The ids may have selected the versions of a key with another fingerprint than the caller's.
     */
    if (call->in->key_state->fingerprint.len > 0 && call->in->key_state->n_ids > 0) {
        struct km_fingerprint actual = km_state_name_fingerprint(plan->keys[0].name);
        KM_STEP(km_call_audit_hex(call, "fingerprint", km_bytes(actual.data, actual.len)));
    }

    const Kml__KeyStatus wanted = km_state_wanted(call);

    /* Repeating the revocation of a value can only stop its processing. That needs no votes, so it
     * must not reach a version that is added meanwhile. */
    if (km_state_names_one_value(plan) && wanted.state > SUSPENDED && !wanted.may_process &&
        plan->keys[0].status.state == wanted.state)
        plan->series = NULL;
    if (plan->series)
        return prepare_versions(call);

    if (only_allows_processing(plan, wanted))
        call->parsed.operation = KM_OPERATION_KEY_RESUME;
    for (size_t i = 0; i < plan->n_keys && call->parsed.operation == KM_OPERATION_KEY_RESUME; i++)
        plan->resumes_key |= lifts_restriction(plan->keys[i].status, wanted);

    return KM_FLOW_CONTINUE;
}

static bool is_unchanged(const struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    const Kml__KeyStatus wanted = km_state_wanted(call);
    Kml__KeyStatus now;

    if (call->parsed.operation == KM_OPERATION_KEY_RESUME)
        return !plan->resumes_key;

    for (size_t i = 0; !plan->series && i < plan->n_keys; i++)
        if (!km_status_is_same(plan->keys[i].status, wanted))
            return false;

    for (size_t i = 0; plan->series && i < plan->series->n_versions; i++)
        if (km_state_read_version(call, plan->series->versions[i], &now) &&
            !km_status_is_same(now, km_status_of_version(now, wanted, false /* is_resumption */)))
            return false;
    return true;
}

/* True if the request names a whole key, and all its versions are revoked beyond `state`. */
static bool is_wholly_revoked(const struct km_call *call, Kml__KeyStatus__State state)
{
    const struct km_state_plan *plan = call->prepared.extra;
    Kml__KeyStatus now;

    for (size_t i = 0; plan->series && i < plan->series->n_versions; i++)
        if (km_state_read_version(call, plan->series->versions[i], &now) &&
            (now.state <= SUSPENDED || now.state <= state))
            return false;
    return plan->series != NULL;
}

/* True if a version of plan->series could still process data after a suspension or revocation. */
static bool keeps_processing(const struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    const Kml__KeyStatus wanted = km_state_wanted(call);
    Kml__KeyStatus now;

    for (size_t i = 0; i < plan->series->n_versions; i++)
        if (km_state_read_version(call, plan->series->versions[i], &now) &&
            km_status_of_version(now, wanted, false /* is_resumption */).may_process)
            return true;
    return false;
}

/* The store refuses a forbidden change of one value, but leaves each version of a whole key in a
 * state that it may have. So refuse here what no version can follow. */
static enum km_flow check_state(struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    const Kml__KeyStatus wanted = km_state_wanted(call);

    if (!plan->series)
        return KM_FLOW_CONTINUE;

    if (is_wholly_revoked(call, wanted.state) && is_unchanged(call))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the key is revoked and cannot return to a less restrictive state");
    if (call->parsed.operation != KM_OPERATION_KEY_RESUME && wanted.may_process &&
        !keeps_processing(call))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the key may not process data now" KM_REMEDY
                          "leave out --process, or first repeat its current state with --process");
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_state(struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    ProtobufCBinaryData names[KM_OBJECTS_PER_VERSION];
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__KeyStatus status = km_state_wanted(call);

    call->out.is_unchanged = is_unchanged(call);

    /* This request needed no approval, so it must not undo a suspension that overtakes it. */
    if (call->parsed.operation == KM_OPERATION_KEY_RESUME && !plan->resumes_key) {
        const struct km_resolved_object *key =
            call->parsed.n_listed > 0 ? call->resolved.listed : plan->holders;

        if (key->stored && (km_call_restrictions(call, &key->policy_object) & KM_REVOKED_BY_CLIENT))
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a KMIP client has revoked the key, which is permanent" KM_REMEDY
                              "have the client create a new key");
        if (key->stored && key->stored->class == CKO_SECRET_KEY &&
            key->policy_object.erase_ms == 0 &&
            km_listed_state(key->policy_object.restrictions) >
                (Kmw__KeyState)key->policy_object.stored_status.state)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "the key has the state of another key with the same value" KM_REMEDY
                              "see `keymoot key list`, and resume that key");
        if (is_wholly_revoked(call, status.state))
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "all versions of the key are revoked, which is permanent" KM_REMEDY
                              "rotate it, or create a new key");

        KM_STEP(km_change_await_revocations(call)); /* an earlier one may have been interrupted */
        return km_state_reply(call, NULL);
    }

    for (size_t i = 0; i < plan->n_keys; i++)
        names[i] = km_state_name_bytes(&plan->keys[i].name);

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.status = &status;
    body.is_resumption = call->parsed.operation == KM_OPERATION_KEY_RESUME;
    body.names = names;
    body.n_names = plan->n_keys;

    if (plan->series)
        body.series = plan->series->id;

    /* A backup may have later versions of this value, also in a series with another id. */
    status.is_whole_key =
        call->in->key_state->version == 0 && !body.is_resumption && km_state_names_one_value(plan);

    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_key_state, km_state_effects, .parse = parse_state, .prepare = prepare_state,
             .check = check_state, .describe = km_state_describe, .execute = execute_state,
             .reply = km_state_reply);
