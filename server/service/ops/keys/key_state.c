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
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/service/objects/key_info.h"
#include "server/service/objects/resolve.h"
#include "server/service/objects/search.h"
#include "server/service/ops/operations.h"

#include <stdio.h>
#include <string.h>

static bool is_key(uint64_t class)
{
    return class == CKO_PUBLIC_KEY || class == CKO_PRIVATE_KEY || class == CKO_SECRET_KEY;
}

static ProtobufCBinaryData fingerprint_of(const struct km_object *key)
{
    return km_bytes(key->fingerprint.data, key->fingerprint.len);
}

static enum km_flow parse_fingerprint(struct km_call *call, const ProtobufCBinaryData *fingerprint)
{
    if (fingerprint->len != KM_FINGERPRINT_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a key's fingerprint has 16 bytes");

    char *text = km_call_alloc(call, 2 * KM_FINGERPRINT_LEN + 1, 1);
    KM_CHECK_MEMORY(call, text);

    km_hex_encode(fingerprint->data, KM_FINGERPRINT_LEN, text, KM_HEX_SIZE(KM_FINGERPRINT_LEN));
    km_call_audit_text(call, "fingerprint", text);
    return KM_FLOW_CONTINUE;
}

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

    call->operation = operations[in->state];
    km_call_audit_number(call, "may_process", in->may_process);

    if (in->fingerprint.len > 0)
        return parse_fingerprint(call, &in->fingerprint);

    if (in->n_ids == 0 || in->n_ids > KM_OBJECTS_PER_COMMAND)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a state change names 1 to 64 keys");

    call->listed_ids = in->ids;
    call->n_listed = in->n_ids;
    return KM_FLOW_CONTINUE;
}

/* The change reaches every key with the fingerprint, so the rules must see their class. Those that
 * have a secret all have the same. */
static enum km_flow add_holder(struct km_call *call, struct km_fingerprint fingerprint)
{
    struct km_state_plan *plan = call->prepared;
    struct km_resolved_object *key = &plan->holders[plan->n_holders];

    KM_STEP(km_resolve_fingerprint(call, fingerprint, key));
    if (key->stored)
        plan->n_holders++;

    return KM_FLOW_CONTINUE;
}

/* True if the request keeps the state of its keys, and sets may_process where it was not set. */
static bool only_allows_processing(const struct km_call *call)
{
    const Kmw__KeySetState *in = call->in->key_state;
    Kml__KeyStatus__State state = (Kml__KeyStatus__State)in->state;
    bool is_disabled = false;

    if (!in->may_process)
        return false;

    if (call->n_listed == 0) {
        Kml__KeyStatus now = km_store_fingerprint_status(call->service->store, call->token.id,
                                                         km_fingerprint_from(in->fingerprint));

        return now.state == state && !now.may_process;
    }

    for (size_t i = 0; i < call->n_listed; i++) {
        if (call->listed[i].stored->state != state)
            return false;
        is_disabled |= !call->listed[i].stored->may_process;
    }

    return is_disabled;
}

Kml__KeyStatus km_key_state_wanted(const struct km_call *call)
{
    const Kmw__KeySetState *in = call->in->key_state;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    status.state = (Kml__KeyStatus__State)in->state;
    status.may_process = in->may_process && in->state != KMW__KEY_STATE__KEY_ACTIVE;
    return status;
}

static void visit_copies(const struct km_call *call, struct km_fingerprint fingerprint,
                         km_key_state_fn *visit, void *arg)
{
    struct km_store *store = call->service->store;
    struct km_copy_cursor cursor = {0};
    const struct km_object *key;

    while ((key = km_store_next_copy(store, call->token.id, fingerprint, &cursor))) {
        visit(arg, km_object_status(key), fingerprint, key);
        km_object_unref(key);
    }

    visit(arg, km_store_fingerprint_status(store, call->token.id, fingerprint), fingerprint, NULL);
}

static bool is_first_with_fingerprint(const struct km_call *call, size_t i)
{
    const ProtobufCBinaryData fingerprint = fingerprint_of(call->listed[i].stored);

    for (size_t j = 0; j < i; j++) {
        const ProtobufCBinaryData earlier = fingerprint_of(call->listed[j].stored);

        if (km_bytes_equal(earlier, fingerprint))
            return false;
    }

    return true;
}

void km_key_state_each(const struct km_call *call, km_key_state_fn *visit, void *arg)
{
    if (call->n_listed == 0)
        visit_copies(call, km_fingerprint_from(call->in->key_state->fingerprint), visit, arg);

    for (size_t i = 0; i < call->n_listed; i++) {
        const struct km_object *key = call->listed[i].stored;

        if (key->fingerprint.len == 0)
            visit(arg, km_object_status(key), key->fingerprint, key);
        else if (is_first_with_fingerprint(call, i))
            visit_copies(call, key->fingerprint, visit, arg);
    }
}

static void note_restriction(void *arg, Kml__KeyStatus status, struct km_fingerprint fingerprint,
                             const struct km_object *key)
{
    const struct km_call *call = arg;
    struct km_state_plan *plan = call->prepared;
    const Kml__KeyStatus wanted = km_key_state_wanted(call);

    (void)fingerprint;
    (void)key;
    if (status.state != KML__KEY_STATUS__STATE__ACTIVE &&
        (wanted.state == KML__KEY_STATUS__STATE__ACTIVE || !status.may_process))
        plan->resumes_key = true;
}

static enum km_flow prepare_state(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared = km_call_alloc(call, 1, sizeof(*plan));
    KM_CHECK_MEMORY(call, plan);

    KM_STEP(km_call_sync(call));
    KM_STEP(km_key_state_select_versions(call));

    plan->holders = km_call_alloc(call, call->n_listed + 1, sizeof(*plan->holders));
    KM_CHECK_MEMORY(call, plan->holders);

    if (call->n_listed == 0) {
        plan->fingerprint = km_fingerprint_from(call->in->key_state->fingerprint);
        KM_STEP(add_holder(call, plan->fingerprint));
    }

    for (size_t i = 0; i < call->n_listed; i++) {
        if (!is_key(call->listed[i].stored->class) &&
            !km_metadata_is_named_secret(call->listed[i].policy_object.metadata))
            return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the object is not a key");
        KM_STEP(add_holder(call, call->listed[i].stored->fingerprint));
    }

    if (plan->series)
        return km_key_state_prepare_versions(call);

    if (only_allows_processing(call))
        call->operation = KM_OPERATION_KEY_RESUME;
    if (call->operation == KM_OPERATION_KEY_RESUME)
        km_key_state_each(call, note_restriction, call);

    return KM_FLOW_CONTINUE;
}

enum km_flow km_key_state_propose(struct km_call *call, Kml__Command command,
                                  const Kml__Result **ret)
{
    Kml__KeyState body = *command.key_state;

    body.skips_lease_wait = true;
    command.key_state = &body;
    return km_change_propose(call, &command, ret);
}

/* Sets body->ids, stored in `id_bytes`, to the next copies that lack body->status. Applying the
 * command copies and hashes each of them on the event loop thread, so their size is bounded as well
 * as their number. */
static void select_copies(struct km_call *call, struct km_fingerprint fingerprint,
                          struct km_copy_cursor *cursor,
                          uint8_t id_bytes[KM_OBJECTS_PER_COMMAND][KM_ID_LEN], Kml__KeyState *body)
{
    size_t bytes = 0;

    body->n_ids = 0;
    while (body->n_ids < KM_OBJECTS_PER_COMMAND && bytes < KM_COMMAND_MAX) {
        const struct km_object *copy =
            km_store_next_copy(call->service->store, call->token.id, fingerprint, cursor);
        if (!copy)
            return;

        if (copy->state != body->status->state ||
            copy->may_process != (body->status->may_process != 0)) {
            uint8_t *id = memcpy(id_bytes[body->n_ids], copy->id, KM_ID_LEN);

            body->ids[body->n_ids++] = km_bytes(id, KM_ID_LEN);
            bytes += copy->metadata_len + copy->seal_len;
        }

        km_object_unref(copy);
    }
}

/* Clients control how many copies there are, so each log entry covers a bounded number. */
enum km_flow km_key_state_change_copies(struct km_call *call, Kml__Command command,
                                        struct km_fingerprint fingerprint)
{
    struct km_copy_cursor cursor = {0};
    uint8_t id_bytes[KM_OBJECTS_PER_COMMAND][KM_ID_LEN];
    ProtobufCBinaryData ids[KM_OBJECTS_PER_COMMAND];
    Kml__KeyState body = *command.key_state;

    command.key_state = &body;
    body.ids = ids;

    for (;;) {
        const Kml__Result *result = NULL;

        select_copies(call, fingerprint, &cursor, id_bytes, &body);

        /* A refused command or a new copy may have left some behind the cursor. */
        if (body.n_ids == 0) {
            cursor = (struct km_copy_cursor){0};
            select_copies(call, fingerprint, &cursor, id_bytes, &body);
        }

        if (body.n_ids == 0)
            return KM_FLOW_CONTINUE;

        /* The application may destroy a copy meanwhile. That must not stop a revocation. */
        KM_STEP(km_key_state_propose(call, command, &result));
        if (result->rv != CKR_OK && result->rv != CKR_OBJECT_HANDLE_INVALID)
            return km_call_rv(call, result->rv, result->reason);
        if (km_now_ms() >= call->deadline_ms)
            return km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED,
                                   "some copies of the key may be left; repeat the request");
    }
}

/* Puts the fingerprints of the request's keys into `body`, so that destroying an object cannot
 * make the command fail. */
static enum km_flow name_fingerprints(struct km_call *call, Kml__KeyState *body)
{
    body->fingerprints = km_call_alloc(call, call->n_listed + 1, sizeof(*body->fingerprints));
    KM_CHECK_MEMORY(call, body->fingerprints);

    if (call->n_listed == 0)
        body->fingerprints[body->n_fingerprints++] = call->in->key_state->fingerprint;

    for (size_t i = 0; i < call->n_listed; i++)
        if (call->listed[i].stored->fingerprint.len > 0)
            body->fingerprints[body->n_fingerprints++] = fingerprint_of(call->listed[i].stored);
    return KM_FLOW_CONTINUE;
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
           (key = km_store_next_copy(call->service->store, call->token.id, fingerprint, &cursor)))
        KM_STEP(add_to_page(call, key, page));
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_keys_to_page(struct km_call *call, const ProtobufCBinaryData *ids, size_t n,
                                     struct km_page *page)
{
    for (size_t i = 0; i < n && !page->has_more; i++) {
        const ProtobufCBinaryData *id = &ids[i];
        const struct km_object *key =
            id->len == KM_ID_LEN ? km_store_object(call->service->store, id->data) : NULL;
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

    KM_STEP(km_key_state_find_series(call, &series));
    if (!series)
        KM_STEP(add_copies_to_page(call, km_fingerprint_from(in->fingerprint), &page));

    for (size_t i = series ? series->n_versions : 0; i-- > 0;) {
        const Kml__SeriesVersion *version = series->versions[i];

        if (in->version == 0 || in->version == version->number)
            KM_STEP(add_keys_to_page(call, version->ids, version->n_ids, &page));
    }

    KM_STEP(add_keys_to_page(call, result->ids, result->n_ids, &page));
    return km_reply_keys(call, &page);
}

static enum km_flow execute_state(struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared;
    const Kmw__KeySetState *in = call->in->key_state;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__KeyStatus status = km_key_state_wanted(call);
    Kml__Command command = KML__COMMAND__INIT;
    const Kml__Result *result = NULL;

    /* This request needed no approval, so it must not undo a suspension that overtakes it. */
    if (call->operation == KM_OPERATION_KEY_RESUME && !plan->resumes_key) {
        KM_STEP(km_change_await_revocations(call)); /* an earlier one may have been interrupted */
        return reply_state(call, &(Kml__Result){.ids = call->listed_ids, .n_ids = call->n_listed});
    }

    if (plan->series)
        return km_key_state_execute_versions(call);

    body.token = km_bytes(call->token.id, KM_ID_LEN);
    body.status = &status;
    body.is_resumption = call->operation == KM_OPERATION_KEY_RESUME;
    body.ids = call->listed_ids;
    body.n_ids = call->n_listed;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;

    KM_STEP(name_fingerprints(call, &body));
    KM_STEP(km_change_check_number(call));

    /* The named keys go first. New copies then inherit their state, so the rest is finite. */
    KM_STEP(km_key_state_propose(call, command, &result));
    if (result->rv != CKR_OK)
        return km_call_rv(call, result->rv, result->reason);

    KM_STEP(km_key_state_change_copies(call, command, plan->fingerprint));
    for (size_t i = 0; i < call->n_listed; i++)
        KM_STEP(km_key_state_change_copies(call, command, call->listed[i].stored->fingerprint));

    /* The key's first rotation may have overtaken this request. Its versions were not authorized,
     * so start again. */
    const Kml__Series *series;
    KM_STEP(km_key_state_find_series(call, &series));
    if (series && in->version == 0 && !body.is_resumption)
        return km_call_conflict(call, "the key was rotated during the request");

    /* Only now may a retry find the change complete. */
    return km_change_commit(call, &command);
}

KM_DEFINE_OP(km_op_key_state, km_effects_of_key_state, .parse = parse_state,
             .prepare = prepare_state, .describe = km_key_state_describe, .execute = execute_state,
             .reply = reply_state);
