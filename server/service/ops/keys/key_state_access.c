/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes a KeySetState request: its effects for the policy, and its subject for approvers.
 *
 * Only a change that is permanent or lifts a restriction needs votes. The digest of its approval
 * covers no versions or labels of objects, because a client could change those to keep an officer
 * from acting. Runs on a thread that may block.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/util/hex.h"

#include <assert.h>
#include <endian.h>
#include <stdlib.h>
#include <string.h>

/* --- effects --- */

/* Adds `action` on the copies of `key`, which can differ in class. */
static void add_copies(struct km_call *call, struct km_effects *effects, enum km_action action,
                       const struct km_planned_key *key)
{
    const struct km_fingerprint fingerprint = km_state_name_fingerprint(key->name);
    const struct km_object *copy;

    if (fingerprint.len == 0) {
        km_effects_add_sample(call, effects, action, key->object);
        return;
    }

    /* Skip public keys: a client could import one into a class whose rules stop the officer. */
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        km_effects_add_sample(call, effects, action, copy);
        km_object_unref(copy);
    }

    /* If the token lacks the secret, the state applies when that is unwrapped, into any class. */
    if (!cursor.is_started)
        km_effects_add(effects, (struct km_effect){
                                    .action = action, .is_any_class = true, .is_implied = true});
}

/* The rules must allow the action on these keys. Whether it changes them is decided for each copy,
 * unless the request is for all versions. */
static void add_keys(const struct km_state_plan *plan, struct km_effects *effects,
                     const struct km_resolved_object *keys, size_t n)
{
    struct km_effect effect = {
        .action = km_operation_action(effects->request->operation),
        .covers_versions = plan->series != NULL,
    };

    effect.is_routine = !plan->series || (effect.action == KM_ACTION_RESUME && !plan->resumes_key);

    for (size_t i = 0; i < n; i++) {
        effect.object = &keys[i].policy_object;
        effect.state_name = &keys[i].stored->state_name;
        km_effects_add(effects, effect);
    }
}

void km_state_effects(struct km_call *call, struct km_effects *effects)
{
    const struct km_state_plan *plan = call->prepared.extra;
    enum km_action action = km_operation_action(call->parsed.operation);
    const Kml__KeyStatus wanted = km_state_wanted(call);

    add_keys(plan, effects, call->resolved.listed, call->parsed.n_listed);
    add_keys(plan, effects, plan->holders, plan->n_holders);
    if (effects->n == 0)
        km_effects_add(effects, (struct km_effect){.action = action,
                                                   .state_name = &plan->keys[0].name,
                                                   .is_routine = true});

    /* A suspension is for emergencies, so no copy that a client makes may prevent or delay it. */
    if (action == KM_ACTION_SUSPEND)
        return;

    /* A resumption lifts even a suspension that overtakes it, so it counts for all its keys. */
    for (size_t i = 0; i < plan->n_keys; i++) {
        const struct km_planned_key *key = &plan->keys[i];

        if (plan->resumes_key)
            add_copies(call, effects, KM_ACTION_RESUME, key);
        if (key->status.state != wanted.state && wanted.state > KML__KEY_STATUS__STATE__SUSPENDED)
            add_copies(call, effects, KM_ACTION_REVOKE, key);
    }
}

/* --- approval --- */

/* What the digest covers of a key and all its copies. The numbers are big-endian. */
struct bound_key {
    uint64_t kind; /* these two are its km_state_name */
    uint8_t id[KM_ID_LEN];
    uint64_t state; /* these three are the restriction that a resumption lifts */
    uint64_t may_process;
    uint64_t since_ms;
};

/* Each object takes two lines. The other four are for the text around the list. */
static_assert(KM_SUBJECT_LINES_MAX >= 4 + 2 * (KM_OBJECTS_PER_VERSION + KM_SUBJECT_LISTED_MAX),
              "approvers see every key");

static void list_key(struct km_subject *subject, const struct km_planned_key *key)
{
    const struct km_fingerprint fingerprint = km_state_name_fingerprint(key->name);
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    if (fingerprint.len == 0)
        km_subject_list_object(subject, key->object, true /* must_show */);
    else if (!km_subject_list_copies(subject, fingerprint, NULL))
        km_subject_say(subject, "public or destroyed key, fingerprint %s",
                       km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex)));
}

static int compare_keys(const void *a, const void *b)
{
    return memcmp(a, b, sizeof(struct bound_key));
}

/* The digest must not depend on the copies by which the request names its keys, or their order. */
static void omit_key_names(struct km_subject *subject)
{
    Kmw__KeySetState *request =
        km_call_copy(subject->call, subject->call->in->key_state, sizeof(*request));

    if (!request) {
        subject->has_failed = true;
        return;
    }

    request->n_ids = 0;
    request->fingerprint.len = 0;
    subject->request = &request->base;
}

static void bind_keys(struct km_subject *subject, const struct km_state_plan *plan)
{
    struct bound_key bound[KM_OBJECTS_PER_VERSION] = {0};

    for (size_t i = 0; i < plan->n_keys; i++) {
        const struct km_planned_key *key = &plan->keys[i];

        bound[i].kind = htobe64(key->name.kind);
        memcpy(bound[i].id, key->name.id, KM_ID_LEN);
        if (plan->resumes_key) {
            bound[i].state = htobe64(key->status.state);
            bound[i].may_process = htobe64(key->status.may_process != 0);
            bound[i].since_ms = htobe64(key->status.since_ms);
        }
    }

    omit_key_names(subject);
    qsort(bound, plan->n_keys, sizeof(bound[0]), compare_keys);
    km_subject_bind(subject, bound, plan->n_keys * sizeof(bound[0]));
}

static const char *verb_of_state_change(const struct km_call *call)
{
    if (call->parsed.operation == KM_OPERATION_KEY_DEACTIVATE)
        return "permanently retire";
    if (call->parsed.operation == KM_OPERATION_KEY_REVOKE)
        return "permanently revoke";

    return km_state_wanted(call).may_process ? "partly resume" : "resume";
}

/* A client can copy a key, and rotate the copy under a harmless label. */
static void list_copies_of_versions(struct km_subject *subject, const Kml__Series *series)
{
    for (size_t i = 0; i < series->n_versions; i++) {
        const Kml__SeriesVersion *version = series->versions[i];

        if (version->n_ids == 0 && version->fingerprint.len > 0)
            km_subject_list_copies(subject, km_fingerprint_from(version->fingerprint), NULL);

        for (size_t j = 0; j < version->n_ids; j++) {
            const struct km_object *key =
                km_store_object(subject->call->service->store, version->ids[j].data);

            if (key && (key->class != CKO_PUBLIC_KEY || version->n_ids == 1))
                km_subject_list_copies(subject, key->fingerprint, key->id);
            km_object_unref(key);
        }
    }

    km_subject_end_list(subject, "copies");
}

/* Votes against a key must not carry over to the replacement that an officer has made since. */
static void bind_replacement(struct km_subject *subject, const Kml__Series *series)
{
    uint32_t number = 0;

    for (size_t i = 0; i < series->n_versions; i++)
        if (km_has_role(series->versions[i]->creator, KM_ROLE_OFFICER))
            number = htobe32(series->versions[i]->number);

    km_subject_bind(subject, &number, sizeof(number));
}

/* A client could keep an officer from revoking a key by rotating it, so the digest covers a
 * client's versions only if a resumption lifts their restrictions. */
static void describe_all_versions(struct km_subject *subject)
{
    const struct km_state_plan *plan = subject->call->prepared.extra;
    const struct km_call *call = subject->call;
    const Kml__Series *series = plan->series;
    const struct km_resolved_object *newest = &call->resolved.listed[call->parsed.n_listed - 1];
    const Kml__Metadata *metadata = newest->policy_object.metadata;

    km_subject_say(subject, "this applies to all %zu versions of the key, and to their copies",
                   km_series_count(series));
    if (!plan->resumes_key)
        km_subject_say(subject, "and to versions that applications or the schedule add meanwhile");
    km_subject_say_object(subject, "the newest is ", metadata, newest->stored->fingerprint);
    list_copies_of_versions(subject, series);

    omit_key_names(subject);
    km_subject_bind(subject, series->id.data, series->id.len);
    bind_replacement(subject, series);

    for (size_t i = 0; i < series->n_versions && plan->resumes_key; i++) {
        Kml__KeyStatus now;

        if (!km_state_read_version(call, series->versions[i], &now) ||
            now.state == KML__KEY_STATUS__STATE__ACTIVE)
            continue;

        const uint64_t lifted[] = {htobe64(series->versions[i]->number), htobe64(now.state),
                                   htobe64(now.may_process != 0), htobe64(now.since_ms)};
        km_subject_bind(subject, lifted, sizeof(lifted));
    }
}

/* Lists of approvals show only this line. */
static void summarize(struct km_subject *subject)
{
    const struct km_state_plan *plan = subject->call->prepared.extra;
    const struct km_call *call = subject->call;
    char name[KM_SUBJECT_NAME_SIZE];
    bool has_others = false;

    if (km_state_names_one_value(plan)) {
        km_subject_key_name(subject, km_state_name_fingerprint(plan->keys[0].name),
                            plan->keys[0].object, name);
        has_others = plan->n_keys > 1;
    } else {
        const struct km_object *newest = call->resolved.listed[call->parsed.n_listed - 1].stored;

        km_subject_key_name(subject, newest->fingerprint, newest, name);
    }

    km_subject_say(subject, "%s %s%s in token '%s'", verb_of_state_change(call), name,
                   has_others ? " and other keys" : "", call->resolved.token.label);
}

void km_state_describe(struct km_subject *subject)
{
    const struct km_state_plan *plan = subject->call->prepared.extra;
    const struct km_call *call = subject->call;

    subject->is_commenting = true;
    summarize(subject);

    if (km_state_wanted(call).may_process)
        km_subject_say(subject, "the key may then %s",
                       km_subject_remaining_uses(km_state_wanted(call)));
    else if (plan->series && !plan->resumes_key)
        km_subject_allow_repetition_while(subject, plan->series->newest);
    else
        km_subject_allow_repetition(subject);

    if (!km_state_names_one_value(plan)) {
        describe_all_versions(subject);
        return;
    }

    if (call->in->key_state->version > 0)
        km_subject_say(subject, "this applies only to version %u", call->in->key_state->version);

    for (size_t i = 0; i < plan->n_keys; i++)
        list_key(subject, &plan->keys[i]);
    km_subject_end_list(subject, "copies of these keys");
    bind_keys(subject, plan);
}
