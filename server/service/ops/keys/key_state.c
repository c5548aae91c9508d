/* SPDX-License-Identifier: Apache-2.0
 *
 * Changes the states of keys (NIST SP 800-57 part 1 rev. 5, section 7). Officers
 * suspend, resume and revoke keys; operators only suspend them. A key that is not active applies no
 * protection: it does not sign, encrypt, wrap or derive. The standard leaves open whether it may
 * still process data that was protected earlier (verify, decrypt, unwrap). A server cannot tell
 * when data was protected, so it refuses unless the state has may_process.
 *
 * The state is not part of the sealed metadata, so a key can be disabled while its HSM is
 * unavailable. Runs on a thread that may block.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/service/objects/key_info.h"
#include "server/service/objects/search.h"
#include "server/service/ops/operations.h"

#include <assert.h>
#include <string.h>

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
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a state change names 1 to 64 keys");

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

Kml__KeyStatus km_key_state_wanted(const struct km_call *call)
{
    const Kmw__KeySetState *in = call->in->key_state;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    status.state = (Kml__KeyStatus__State)in->state;
    status.may_process = in->may_process && in->state != KMW__KEY_STATE__KEY_ACTIVE;
    return status;
}

static enum km_flow prepare_state(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra = km_call_alloc(call, 1, sizeof(*plan));
    KM_CHECK_MEMORY(call, plan);

    KM_STEP(km_call_sync(call));
    KM_STEP(km_key_state_select_versions(call));

    plan->holders = km_call_alloc(call, call->parsed.n_listed + 1, sizeof(*plan->holders));
    KM_CHECK_MEMORY(call, plan->holders);

    if (call->parsed.n_listed == 0) {
        plan->fingerprint = km_fingerprint_from(call->in->key_state->fingerprint);
        KM_STEP(add_key(call, km_state_name_of(plan->fingerprint, NULL), NULL));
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

    if (plan->series)
        return km_key_state_prepare_versions(call);

    const Kml__KeyStatus wanted = km_key_state_wanted(call);

    if (only_allows_processing(plan, wanted))
        call->parsed.operation = KM_OPERATION_KEY_RESUME;
    for (size_t i = 0; i < plan->n_keys && call->parsed.operation == KM_OPERATION_KEY_RESUME; i++)
        plan->resumes_key |= lifts_restriction(plan->keys[i].status, wanted);

    return KM_FLOW_CONTINUE;
}

static bool is_unchanged(const struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    const Kml__KeyStatus wanted = km_key_state_wanted(call);
    Kml__KeyStatus now;

    if (call->parsed.operation == KM_OPERATION_KEY_RESUME)
        return !plan->resumes_key;

    for (size_t i = 0; !plan->series && i < plan->n_keys; i++)
        if (!km_status_is_same(plan->keys[i].status, wanted))
            return false;

    for (size_t i = 0; plan->series && i < plan->series->n_versions; i++)
        if (km_key_state_of_version(call, plan->series->versions[i], &now) &&
            !km_status_is_same(now, km_status_of_version(now, wanted, false /* is_resumption */)))
            return false;
    return true;
}

/* Adds `key` to the page unless it is there already. Takes the reference. */
static enum km_flow add_to_page(struct km_call *call, const struct km_object *key,
                                struct km_page *page)
{
    bool is_new = true;

    for (size_t i = 0; i < page->n_objects; i++)
        is_new &= memcmp(page->objects[i].stored->id, key->id, KM_ID_LEN) != 0;
    if (is_new)
        return km_page_add(call, page, KM_FIND_PAGE_MAX, key);

    km_object_unref(key);
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_copies_to_page(struct km_call *call, struct km_fingerprint fingerprint,
                                       struct km_page *page)
{
    struct km_copy_cursor cursor = {0};
    const struct km_object *key;

    while (!page->has_more &&
           (key = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                     &cursor)))
        KM_STEP(add_to_page(call, key, page));
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_keys_to_page(struct km_call *call, const ProtobufCBinaryData *ids, size_t n,
                                     struct km_page *page)
{
    for (size_t i = 0; i < n && !page->has_more; i++) {
        const struct km_object *key =
            ids[i].len == KM_ID_LEN ? km_store_object(call->service->store, ids[i].data) : NULL;
        if (!key) /* destroyed since */
            continue;

        struct km_fingerprint fingerprint = key->fingerprint;
        KM_STEP(add_to_page(call, key, page));
        KM_STEP(add_copies_to_page(call, fingerprint, page));
    }

    return KM_FLOW_CONTINUE;
}

/* Lists the changed keys and their copies, up to one page. Versions are listed newest first. */
static enum km_flow reply_state(struct km_call *call, const Kml__Result *result)
{
    const Kmw__KeySetState *in = call->in->key_state;
    const Kml__Series *series;
    struct km_page page = {0};

    (void)result;
    KM_STEP(km_key_state_find_series(call, &series));
    if (!series && in->fingerprint.len == 0)
        KM_STEP(add_keys_to_page(call, in->ids, in->n_ids, &page));
    else if (!series)
        KM_STEP(add_copies_to_page(call, km_fingerprint_from(in->fingerprint), &page));

    for (size_t i = series ? series->n_versions : 0; i-- > 0;) {
        const Kml__SeriesVersion *version = series->versions[i];

        if (in->version == 0 || in->version == version->number)
            KM_STEP(add_keys_to_page(call, version->ids, version->n_ids, &page));
    }

    return km_reply_keys(call, &page);
}

/* Disables a key without versions, and then checks that it still has none. A command with that
 * condition would let a client delay a suspension by causing conflicts. */
static enum km_flow disable_unrotated(struct km_call *call, Kml__KeyState body)
{
    const Kml__Series *series;

    body.skips_lease_wait = true;

    KM_STEP(km_change_check_number(call));
    KM_STEP(km_change_require(call, &body.base));

    /* The key's first rotation may have overtaken this request. Its versions were not authorized,
     * so start again. */
    KM_STEP(km_key_state_find_series(call, &series));
    if (series)
        return km_call_conflict(call, "the key was rotated during the request");
    return KM_FLOW_CONTINUE;
}

/* True if the request names a key with versions, and all of them are revoked and unusable. */
static bool has_only_revoked_versions(const struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    Kml__KeyStatus now;

    for (size_t i = 0; plan->series && i < plan->series->n_versions; i++)
        if (km_key_state_of_version(call, plan->series->versions[i], &now) &&
            (now.state <= KML__KEY_STATUS__STATE__SUSPENDED || now.may_process))
            return false;
    return plan->series != NULL;
}

static enum km_flow execute_state(struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared.extra;
    ProtobufCBinaryData names[KM_OBJECTS_PER_COMMAND];
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__KeyStatus status = km_key_state_wanted(call);

    call->out.is_unchanged = is_unchanged(call);

    /* This request needed no approval, so it must not undo a suspension that overtakes it. */
    if (call->parsed.operation == KM_OPERATION_KEY_RESUME && !plan->resumes_key) {
        const struct km_resolved_object *key =
            call->parsed.n_listed > 0 ? call->resolved.listed : plan->holders;

        if (key->stored && key->policy_object.is_revoked_by_client)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a KMIP client has revoked the key, which is permanent; have the "
                              "client create a new key");
        if (key->stored && key->stored->class == CKO_SECRET_KEY &&
            key->policy_object.erase_ms == 0 &&
            key->policy_object.state > key->policy_object.stored_status.state)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "the key has the state of another key with the same value; see "
                              "`keymoot key list`, and resume that key");
        if (has_only_revoked_versions(call))
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "all versions of the key are revoked, which is permanent; rotate it, "
                              "or create a new key");

        KM_STEP(km_change_await_revocations(call)); /* an earlier one may have been interrupted */
        return reply_state(call, NULL);
    }

    for (size_t i = 0; i < plan->n_keys; i++)
        names[i] = km_state_name_bytes(&plan->keys[i].name);

    body.token = km_bytes(call->resolved.token.id, KM_ID_LEN);
    body.status = &status;
    body.is_resumption = call->parsed.operation == KM_OPERATION_KEY_RESUME;
    body.names = names;
    body.n_names = plan->n_keys;

    if (plan->series) {
        body.series = plan->series->id;
    } else if (call->in->key_state->version == 0 && !body.is_resumption) {
        status.is_whole_key = true;
        KM_STEP(disable_unrotated(call, body));
    }

    /* Only now may a retry find the change complete. */
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_key_state, km_effects_of_key_state, .parse = parse_state,
             .prepare = prepare_state, .describe = km_key_state_describe, .execute = execute_state,
             .reply = reply_state);
