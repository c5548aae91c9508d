/* SPDX-License-Identifier: Apache-2.0
 *
 * The loop that rewraps records. The store accepts a new version only in place of the one that
 * it was made from, so a concurrent change by an application is never overwritten. Runs on the
 * calling job's thread.
 */
#include "server/jobs/rewrap.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/audit.h"
#include "server/service/objects/change.h"

#include <errno.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <string.h>

#define SLOTS 64 /* limits the proposals in flight */
#define SLOT_BYTES (KM_UNCOMMITTED_BYTES / SLOTS)

struct run {
    const struct km_rewrap_job *job;
    sem_t free_slots;
    atomic_ullong replaced;
};

static void take_slot(struct run *run)
{
    while (sem_wait(&run->free_slots) != 0 && errno == EINTR)
        continue;
}

static void wait_for_answers(struct run *run)
{
    for (int i = 0; i < SLOTS; i++)
        take_slot(run);
    for (int i = 0; i < SLOTS; i++)
        sem_post(&run->free_slots);
}

/* Runs on the event loop thread. */
static void on_answer(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct run *run = arg;

    (void)index;
    if (!err && result->rv == CKR_OK)
        run->replaced++;
    sem_post(&run->free_slots);
}

static bool propose(struct run *run, Kml__Object *record, uint64_t expect_version)
{
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;
    Kml__Command command = km_command_of(&body.base);

    body.object = record;
    body.expect_version = expect_version;
    body.skips_lease_wait = run->job->skips_lease_wait;
    command.version = KM_LOG_VERSION;

    Kml__Command *copy = km_message_dup(&command.base);
    if (!copy)
        return false;

    take_slot(run);
    km_replica_propose(run->job->env->replica, copy, on_answer, run);

    /* Heartbeats queue behind the proposals, so large records go one at a time. */
    if (record->metadata.len + record->seal.len > SLOT_BYTES)
        wait_for_answers(run);
    return true;
}

static bool audit(const struct km_rewrap_job *job, const struct km_object *object)
{
    struct km_audit_object key = {.role = "key"};
    const struct km_audit_event event = {
        .operation = "key.rewrap",
        .token = object->token,
        .objects = &key,
        .n_objects = 1,
        .args = &job->target,
        .n_args = 1,
    };

    memcpy(key.id, object->id, KM_ID_LEN);
    return km_service_audit_proposal(job->env->service, event) == KM_OK;
}

static bool replace_if_pending(void *arg, const struct km_object *object)
{
    struct run *run = arg;
    const struct km_rewrap_job *job = run->job;
    Kml__Object old = km_object_record(object);
    Kml__Object record = KML__OBJECT__INIT;

    if (!job->is_pending(job->arg, &old))
        return true;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata)
        return false;

    metadata->version++;

    enum km_rewrap_step step = job->rewrap(job->arg, &old, metadata, &record);
    if (step == KM_REWRAP_REPLACE &&
        (!audit(job, object) || !propose(run, &record, object->version)))
        step = KM_REWRAP_STOP;

    km_object_clear(&record);
    return step != KM_REWRAP_STOP;
}

uint64_t km_rewrap_run(const struct km_rewrap_job *job, struct km_walk_position *position)
{
    struct run run = {.job = job};

    sem_init(&run.free_slots, 0, SLOTS);
    /* After an error the remaining records stay pending. */
    enum km_err err = km_store_walk_from(job->env->store, position, replace_if_pending, &run);
    (void)err;

    wait_for_answers(&run);
    sem_destroy(&run.free_slots);

    return run.replaced;
}
