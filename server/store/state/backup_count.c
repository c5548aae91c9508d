/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts the keys that are newer than ClusterState.last_backup. The count is derived, and is
 * therefore in neither the snapshot nor the digest. See state.h for the locking rules.
 */
#include "server/store/state/object.h"

#include <string.h>

#define RECOUNT_STEPS 2048

static bool is_backed_up(const struct km_state *state, const struct km_object *object)
{
    const Kml__BackupRecord *backup = state->cluster->last_backup;

    return km_object_created_index(object) <= (backup ? backup->index : 0);
}

bool km_store_is_backed_up(struct km_store *store, const struct km_object *object)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_covered = is_backed_up(store->state, object);
    pthread_rwlock_unlock(&store->lock);
    return is_covered;
}

static bool needs_backup(const struct km_state *state, const struct km_record *record)
{
    bool is_key = record->object.class == CKO_PRIVATE_KEY || record->object.class == CKO_SECRET_KEY;
    bool is_sealed_data = record->object.class == CKO_DATA && record->object.seal_len > 0;

    return (is_key || is_sealed_data) && !is_backed_up(state, &record->object);
}

void km_backup_count(struct km_state *state, const struct km_record *record, int delta)
{
    struct km_recount *recount = &state->recount;

    if (!needs_backup(state, record))
        return;

    state->keys_since_backup += (uint64_t)delta;
    if (recount->is_running && memcmp(record->object.id, recount->next, KM_ID_LEN) < 0)
        recount->n += (uint64_t)delta;
}

static void continue_recount(struct km_state *state)
{
    struct km_recount *recount = &state->recount;
    struct km_record probe = {.object = {.version = 0}};

    memcpy(probe.object.id, recount->next, KM_ID_LEN);
    struct km_tree_node *node =
        km_tree_above(state->objects, &probe.by_id, true /* is_inclusive */, km_record_cmp_id);

    for (size_t i = 0; node && i < RECOUNT_STEPS; i++) {
        recount->n += needs_backup(state, KM_TREE_OF(node, struct km_record, by_id));
        node = km_tree_above(state->objects, node, false /* is_inclusive */, km_record_cmp_id);
    }

    const struct km_record *next = KM_TREE_OF(node, struct km_record, by_id);

    recount->is_running = next != NULL;
    if (next)
        memcpy(recount->next, next->object.id, KM_ID_LEN);
    else
        state->keys_since_backup = recount->n;
}

void km_backup_begin_recount(struct km_state *state)
{
    state->recount = (struct km_recount){0};
    continue_recount(state);
}

bool km_store_continue_recount(struct km_store *store)
{
    /* Look first, because a waiting writer would hold up all readers. */
    pthread_rwlock_rdlock(&store->lock);
    bool is_running = store->state->recount.is_running;
    pthread_rwlock_unlock(&store->lock);
    if (!is_running)
        return false;

    pthread_rwlock_wrlock(&store->lock);
    if (store->state->recount.is_running)
        continue_recount(store->state);
    pthread_rwlock_unlock(&store->lock);
    return true;
}
