/* SPDX-License-Identifier: Apache-2.0
 *
 * The leader's job that rotates keys and generated secrets on the schedule of their class. It sends
 * ordinary requests through the pipeline, as the identity "system". Each names the newest version
 * that the job saw, so the store adds one version however many leaders try.
 *
 * The job keeps no state about single keys. It visits all objects at an interval that depends on
 * the shortest schedule, and rotates those that would be overdue at the next visit. A key that
 * cannot be rotated is therefore tried once in each interval. The same visit counts the
 * noncompliant keys for the metrics and the findings. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/hex.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/usability.h"
#include "server/policy/algorithm.h"
#include "server/policy/key_class.h"
#include "server/policy/rotation.h"
#include "server/service/call/statistics.h"
#include "server/service/objects/key_info.h"
#include "server/service/state/findings.h"
#include "server/store/store_review.h"
#include "server/store/store_series.h"

#include <string.h>
#include <sys/param.h>

#define DAY_MS (24 * 3600 * UINT64_C(1000))
#define IDLE_MS 1000
#define PAUSE_MS 100 /* between the rounds of a pass */
#define OBJECTS_PER_ROUND 1024
#define ROTATIONS_PER_ROUND 16

#define PASSES_PER_PERIOD 100
#define INTERVAL_MAX_MS (60 * 60 * 1000)
#define RETRY_INTERVAL_MS (60 * 1000)

struct round {
    struct km_key_rotation *job;
    const struct km_policy *policy;
    const struct km_token *token;
    uint64_t horizon_ms; /* keys that are due before this time are rotated */
    size_t n_objects;
    size_t n_rotations;
};

/* --- one key --- */

/* True if `version` of the key `id` waits for a promotion or a backup. */
static bool is_pending(struct km_store *store, const uint8_t id[KM_ID_LEN],
                       const Kml__SeriesVersion *version)
{
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *object = km_store_version_object(store, id, version->number);

    return version->is_prepared && object && km_store_key_state(store, object).restrictions == 0;
}

/* Returns the number of the newest version if the key with the current version `object` is due, or
 * 0. The newest version's age counts, so that the schedule does not undo a return to an older one.
 */
static uint32_t newest_if_due(const struct round *round, const struct km_object *object,
                              const Kml__Metadata *metadata)
{
    struct km_store *store = round->job->env->store;
    const struct km_key_class *class = km_class_of(round->policy, round->token, metadata);
    uint64_t due_ms = km_rotation_due_ms(class, metadata->created_ms, round->horizon_ms);

    if (due_ms == 0 || due_ms > round->horizon_ms)
        return 0;

    KM_CLEANUP(km_message_freep) Kml__Series *series = km_store_series(store, object->id);
    const Kml__SeriesVersion *last = series ? km_series_last(series) : NULL;

    if (!last || km_rotation_due_ms(class, last->created_ms, round->horizon_ms) > round->horizon_ms)
        return 0;
    return is_pending(store, object->id, last) ? 0 : series->newest;
}

static void send_request(struct round *round, const struct km_object *object, Kmw__Request *request)
{
    char id[KM_HEX_SIZE(KM_ID_LEN)];

    request->token = km_bytes(object->token, KM_ID_LEN);
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *reply = km_service_call_as_system(round->job->env->service, request);
    bool is_answered = reply && reply->verdict == KMW__REPLY__VERDICT__ANSWER;

    round->n_rotations++;
    round->job->must_retry |= !is_answered;
    if (!is_answered || reply->rv != CKR_OK)
        KM_LOG_LIMITED(KM_LOG_WARN,
                       "the scheduled rotation of object %s in token '%s' failed: %s; see `keymoot "
                       "key list --noncompliant`",
                       km_hex_encode(object->id, KM_ID_LEN, id, sizeof(id)), round->token->label,
                       reply ? reply->reason : "out of memory");
}

static void rotate_key(struct round *round, const struct km_object *object, uint32_t newest)
{
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    key.id = km_bytes(object->id, KM_ID_LEN);
    body.key = &key;
    body.expect_newest = newest;
    send_request(round, object, &request);
}

static void rotate_secret(struct round *round, const struct km_object *object,
                          const Kml__Metadata *metadata, uint32_t newest)
{
    const ProtobufCBinaryData *label = km_metadata_value(metadata, CKA_LABEL);
    Kmw__SecretPut body = KMW__SECRET_PUT__INIT;
    Kmw__Request request = km_request_of(&body.base);
    char name[KM_SECRET_NAME_MAX + 1];

    if (!label || label->len == 0 || label->len > KM_SECRET_NAME_MAX)
        return;

    memcpy(name, label->data, label->len);
    name[label->len] = '\0';

    body.name = name;
    body.rotates = true;
    body.has_expectation = true;
    body.expect_newest = newest;
    send_request(round, object, &request);
}

static bool is_overdue(const struct round *round, const struct km_key_class *class,
                       const struct km_object *object, const Kml__Metadata *metadata)
{
    const struct km_job_env *env = round->job->env;
    uint64_t now_ms = round->job->pass_ms;
    uint64_t due_ms = km_rotation_due_ms(class, metadata->created_ms, now_ms);

    if (due_ms == 0 || due_ms > now_ms)
        return false;

    uint64_t base_ms = km_schedule_base_ms(env->store, object, metadata->created_ms);
    return km_rotation_due_ms(class, base_ms, now_ms) <= now_ms;
}

/* Agrees with `keymoot key list --noncompliant`. */
static void count_violations(struct round *round, const struct km_object *object,
                             const Kml__Metadata *metadata)
{
    const struct km_key_class *class = km_class_of(round->policy, round->token, metadata);
    struct km_key_rotation *job = round->job;
    uint64_t retires_ms = km_algorithm_retires_ms(round->policy, class, metadata, job->pass_ms);
    uint64_t near_ms = job->pass_ms + km_health_rules[KM_HEALTH_RETIREMENT].limit * DAY_MS;

    job->counts.n_overdue += is_overdue(round, class, object, metadata);
    if (retires_ms != 0) {
        job->counts.n_retiring++;
        job->counts.n_near_retirement += retires_ms <= near_ms;
    } else if (!km_algorithm_complies(round->policy, class, metadata, job->pass_ms, NULL)) {
        job->counts.n_disallowed++;
    }
}

static void publish_counts(const struct km_key_rotation *job)
{
    struct km_service *service = job->env->service;

    km_statistics_set_noncompliance(service->statistics, job->counts);
    km_service_set_keys_near_retirement(service, job->counts.n_near_retirement);
}

static void rotate_if_due(struct round *round, const struct km_object *object,
                          const Kml__Metadata *metadata)
{
    uint32_t newest = newest_if_due(round, object, metadata);

    if (newest > 0 && km_metadata_is_secret_or_private_key(metadata))
        rotate_key(round, object, newest);
    else if (newest > 0 && km_metadata_find(metadata, CKA_KEYMOOT_FORMAT))
        rotate_secret(round, object, metadata, newest);
}

/* A suspended key or a KMIP key is not rotated, but can be overdue. */
static void visit_object(struct round *round, const struct km_object *object)
{
    struct km_store *store = round->job->env->store;
    const struct km_key_state key = km_store_key_state(store, object);

    if (object->seal_len == 0 || (key.restrictions & (KM_REVOKED | KM_AWAITS_ERASURE)))
        return;

    struct km_version version = km_store_version_of(store, object->id);
    if (!km_version_is_current(&version))
        return;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata)
        return;

    if (key.restrictions == 0 && !km_metadata_find(metadata, CKA_KEYMOOT_KMIP))
        rotate_if_due(round, object, metadata);
    if (km_metadata_deleted_ms(metadata) == 0)
        count_violations(round, object, metadata);
}

/* --- passes --- */

static bool has_budget(const struct round *round)
{
    return round->n_objects < OBJECTS_PER_ROUND && round->n_rotations < ROTATIONS_PER_ROUND &&
           !round->job->is_stopping;
}

/* Continues the pass in round->token. Returns true if it has reached the token's end. */
static bool visit_token(struct round *round)
{
    struct km_key_rotation *job = round->job;

    while (has_budget(round)) {
        const struct km_object *object = NULL;
        bool has_more;

        if (km_store_find(job->env->store, round->token->id, NULL, 0, true /* with_private */,
                          job->has_last_id ? job->last_id : NULL, &object, 1, &has_more) == 0)
            return true;

        memcpy(job->last_id, object->id, KM_ID_LEN);
        job->has_last_id = true;
        round->n_objects++;

        visit_object(round, object);
        km_object_unref(object);
    }

    return false;
}

static void continue_pass(struct round *round)
{
    struct km_key_rotation *job = round->job;
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n = 0;
    bool is_complete = true;

    if (km_store_tokens(job->env->store, &tokens, &n) != KM_OK)
        return;

    for (size_t i = 0; i < n && is_complete; i++) {
        if (tokens[i].slot < job->slot)
            continue;

        job->has_last_id &= tokens[i].slot == job->slot;
        job->slot = tokens[i].slot;
        round->token = &tokens[i];
        is_complete = visit_token(round);
    }

    job->is_in_pass = !is_complete;
    if (is_complete)
        publish_counts(job);
}

/* Returns the time from the start of one pass to the next. */
static uint64_t interval_of(const struct km_policy *policy)
{
    uint64_t interval_ms = INTERVAL_MAX_MS;

    for (size_t i = 0; i < policy->n_classes; i++) {
        uint64_t every_ms = policy->classes[i].rotation.every_ms;

        if (every_ms > 0)
            interval_ms = MIN(interval_ms, MAX(every_ms / PASSES_PER_PERIOD, IDLE_MS));
    }

    return interval_ms;
}

static void run_round(struct km_key_rotation *job, const struct km_policies *policies)
{
    uint64_t now_ms = km_replica_time_ms(job->env->replica);
    uint64_t interval_ms = interval_of(policies->enforced);
    uint64_t wait_ms = job->must_retry ? MIN(interval_ms, RETRY_INTERVAL_MS) : interval_ms;
    bool needs_pass = now_ms >= job->pass_ms + wait_ms || now_ms < job->pass_ms ||
                      policies->version != job->policy_version;

    if (!job->is_in_pass && needs_pass) {
        job->is_in_pass = true;
        job->pass_ms = now_ms;
        job->policy_version = policies->version;
        job->must_retry = false;
        job->counts = (struct km_noncompliance){0};
        job->slot = 0;
        job->has_last_id = false;
    }

    /* Schedules of a few seconds are checked in every round, and need no head start. */
    struct round round = {
        .job = job,
        .policy = policies->enforced,
        .horizon_ms = now_ms + interval_ms - IDLE_MS,
    };
    if (job->is_in_pass)
        continue_pass(&round);
}

unsigned km_job_rotate_keys(void *arg)
{
    struct km_key_rotation *job = arg;
    const struct km_job_env *env = job->env;

    if (!km_replica_is_leader(env->replica)) {
        job->is_in_pass = false;
        job->pass_ms = 0;
        job->counts = (struct km_noncompliance){.n_overdue = -1 /* unknown */};
        publish_counts(job);
        return IDLE_MS;
    }

    if (!km_replica_has_lease(env->replica) || !km_service_is_operational(env->service, NULL))
        return IDLE_MS;

    /* A restored state may lack the suspension of a key, or a change of its schedule. */
    if (km_store_review_stage(env->store) != KM_REVIEW_NONE)
        return IDLE_MS;

    const struct km_policies *policies = km_service_policies(env->service);
    if (!policies)
        return IDLE_MS;

    run_round(job, policies);
    km_policies_unref(policies);
    return job->is_in_pass ? PAUSE_MS : IDLE_MS;
}
