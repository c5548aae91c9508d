/* SPDX-License-Identifier: Apache-2.0
 *
 * The jobs that erase objects at the end of their waiting period, in their tokens and in the trash.
 * The leader finds those that are due, audits them, and proposes their erasure.
 *
 * The store decides whether an object is due, and an object can be erased only once, so it does not
 * matter how many leaders try. Each server then removes native keys from its HSM, as after any
 * destruction (housekeeping.c). Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/audit.h"
#include "server/store/store_destruction.h"
#include "server/store/store_series.h"
#include "server/store/store_trash.h"

#include <string.h>

#define PERIOD_MS 1000
#define PAUSE_MS 10 /* after a full round, when more keys may be due */
#define PROPOSAL_TIMEOUT_MS 5000
#define KEYS_PER_ROUND 64
#define TRASH_OBJECTS_PER_MS 10 /* the rest after a round, which visits the whole trash */
#define OBJECTS_PER_KEY (KM_OBJECTS_PER_VERSION * KM_VERSIONS_MAX)

/* --- finding what is due --- */

/* The objects of one key that are due. They are erased together, so that canceling never restores
 * only a part of a key's versions. */
struct erasure {
    const struct km_object *objects[OBJECTS_PER_KEY];
    ProtobufCBinaryData ids[OBJECTS_PER_KEY];
    size_t n;
};

static void add_if_due(const struct km_job_env *env, const uint8_t id[KM_ID_LEN],
                       struct erasure *erasure)
{
    uint64_t erase_ms = km_store_destruction(env->store, id).erase_ms;

    if (erase_ms == 0 || erase_ms > km_store_time_ms(env->store) || erasure->n == OBJECTS_PER_KEY)
        return;

    const struct km_object *object = km_store_object(env->store, id);
    if (!object)
        return;

    erasure->objects[erasure->n] = object;
    erasure->ids[erasure->n++] = km_bytes(object->id, KM_ID_LEN);
}

static void collect_key(const struct km_job_env *env, const uint8_t id[KM_ID_LEN],
                        struct erasure *ret)
{
    KM_CLEANUP(km_message_freep) Kml__Series *series = km_store_series(env->store, id);

    ret->n = 0;
    for (size_t i = 0; series && i < series->n_versions; i++)
        for (size_t j = 0; j < series->versions[i]->n_ids; j++)
            add_if_due(env, series->versions[i]->ids[j].data, ret);
}

/* --- erasing --- */

/* Records that `object` is about to be erased or, if there is a `result`, the outcome. */
static enum km_err audit(const struct km_job_env *env, const struct km_object *object,
                         const char *token_label, const Kml__Result *result)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata)
        return KM_ERR_NOMEM;

    const ProtobufCBinaryData *label = km_metadata_value(metadata, CKA_LABEL);
    struct km_audit_object key = {
        .role = "key",
        .has_fingerprint = object->fingerprint.len > 0,
        .label = label ? *label : (ProtobufCBinaryData){0, NULL},
        .class = metadata->key_class,
    };
    struct km_audit_event event = {
        .operation = "key.erase",
        .token = object->token,
        .token_label = token_label,
        .objects = &key,
        .n_objects = 1,
    };

    memcpy(key.id, object->id, KM_ID_LEN);
    memcpy(key.fingerprint, object->fingerprint.data, sizeof(key.fingerprint));

    if (result)
        return km_service_audit_result(env->service, event, result);
    return km_service_audit_proposal(env->service, event);
}

static bool audit_all(const struct km_job_env *env, const struct erasure *erasure,
                      const Kml__Result *result)
{
    struct km_token token;
    bool has_token = km_store_token(env->store, erasure->objects[0]->token, &token);

    for (size_t i = 0; i < erasure->n; i++)
        if (audit(env, erasure->objects[i], has_token ? token.label : NULL, result) != KM_OK)
            return false;

    return true;
}

static bool erase(const struct km_job_env *env, struct erasure *erasure)
{
    Kml__DestructionFinish body = KML__DESTRUCTION_FINISH__INIT;
    Kml__Command command = km_command_of(&body.base);
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;

    body.token = km_bytes(erasure->objects[0]->token, KM_ID_LEN);
    body.ids = erasure->ids;
    body.n_ids = erasure->n;

    if (!audit_all(env, erasure, NULL) ||
        km_service_propose(env->service, &command, PROPOSAL_TIMEOUT_MS, &result) != KM_OK)
        return false;

    return audit_all(env, erasure, result);
}

/* Erases the objects of the key `id` that are due. Returns false if the round should end. */
static bool erase_key(const struct km_job_env *env, const uint8_t id[KM_ID_LEN])
{
    struct erasure erasure;

    collect_key(env, id, &erasure);

    bool has_succeeded = erasure.n == 0 || erase(env, &erasure);
    for (size_t i = 0; i < erasure.n; i++)
        km_object_unref(erasure.objects[i]);
    return has_succeeded;
}

/* The store learns the time only from commands. If the clocks have jumped, it postpones the
 * destructions now, before any of them is audited. */
static bool advance_time(const struct km_job_env *env)
{
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = km_command_of(&body.base);

    return km_service_propose(env->service, &command, PROPOSAL_TIMEOUT_MS, NULL) == KM_OK;
}

static bool may_erase(const struct km_job_env *env)
{
    return km_replica_is_leader(env->replica) &&
           km_audit_admits(env->audit, KM_AUDIT_ADMINISTRATION, NULL);
}

unsigned km_job_finish_destructions(void *arg)
{
    const struct km_job_env *env = arg;
    uint8_t ids[KEYS_PER_ROUND][KM_ID_LEN];

    if (!may_erase(env))
        return PERIOD_MS;

    size_t n = km_store_due_destructions(env->store, km_replica_time_ms(env->replica), ids,
                                         KEYS_PER_ROUND);
    if (n == 0 || !advance_time(env))
        return PERIOD_MS;

    for (size_t i = 0; i < n; i++)
        if (!erase_key(env, ids[i]))
            return PERIOD_MS;

    return n == KEYS_PER_ROUND ? PAUSE_MS : PERIOD_MS;
}

/* --- the trash --- */

static bool audit_trashed(const struct km_job_env *env, const struct km_trashed *objects, size_t n,
                          const Kml__Result *result)
{
    for (size_t i = 0; i < n; i++)
        if (audit(env, objects[i].object, objects[i].entry->description->token, result) != KM_OK)
            return false;

    return true;
}

/* Erases those of the `n_ids` objects that are still due. Returns false if none was erased. */
static bool erase_trashed(const struct km_job_env *env, uint8_t ids[][KM_ID_LEN], size_t n_ids)
{
    struct km_trashed objects[KEYS_PER_ROUND];
    ProtobufCBinaryData due[KEYS_PER_ROUND];
    Kml__TrashErase body = KML__TRASH_ERASE__INIT;
    Kml__Command command = km_command_of(&body.base);
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;

    body.ids = due;
    for (size_t i = 0; i < n_ids; i++) {
        struct km_trashed *next = &objects[body.n_ids];

        if (km_store_trashed(env->store, ids[i], next) &&
            next->entry->erase_ms <= km_store_time_ms(env->store))
            due[body.n_ids++] = km_bytes(ids[i], KM_ID_LEN);
        else
            km_trashed_fini(next);
    }

    bool has_succeeded =
        body.n_ids > 0 && audit_trashed(env, objects, body.n_ids, NULL) &&
        km_service_propose(env->service, &command, PROPOSAL_TIMEOUT_MS, &result) == KM_OK &&
        audit_trashed(env, objects, body.n_ids, result);

    for (size_t i = 0; i < body.n_ids; i++)
        km_trashed_fini(&objects[i]);
    return has_succeeded;
}

unsigned km_job_empty_trash(void *arg)
{
    const struct km_job_env *env = arg;
    uint8_t ids[KEYS_PER_ROUND][KM_ID_LEN];

    if (!may_erase(env))
        return PERIOD_MS;

    size_t n =
        km_store_due_trash(env->store, km_replica_time_ms(env->replica), ids, KEYS_PER_ROUND);
    if (n > 0 && advance_time(env) && erase_trashed(env, ids, n) && n == KEYS_PER_ROUND)
        return PAUSE_MS;

    return PERIOD_MS + (unsigned)(km_store_trash_count(env->store) / TRASH_OBJECTS_PER_MS);
}
