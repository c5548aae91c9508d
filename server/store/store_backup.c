/* SPDX-License-Identifier: Apache-2.0
 *
 * The record of the last backup, and the number of keys and secrets created since. That number is
 * derived from the objects, so it is in neither the snapshot nor the digest. The km_store_
 * functions take the store's lock; the others run on the event loop thread under it.
 */
#include "server/store/state_cluster.h"
#include "server/store/state_object.h"
#include "server/store/state_series.h"

#include <string.h>

#define RECOUNT_STEPS 2048

static bool needs_backup(const struct km_state *state, const struct km_record *record)
{
    const Kml__BackupRecord *last = state->cluster->last_backup;
    bool is_key = record->object.class == CKO_PRIVATE_KEY || record->object.class == CKO_SECRET_KEY;
    bool is_sealed_data = record->object.class == CKO_DATA && record->object.seal_len > 0;

    if (!is_key && !is_sealed_data)
        return false;
    return !last || record->created_index > last->index;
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

static void begin_recount(struct km_state *state)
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

static void put_backup(struct km_state *state, Kml__BackupRecord backup)
{
    Kml__ClusterState cluster = *state->cluster;

    cluster.last_backup = &backup;
    km_cluster_put(state, &cluster);
    if (state->keys_since_backup > 0)
        begin_recount(state);
    km_series_note_backup(state);
}

bool km_apply_backup_record(struct km_state *state, const Kml__BackupRecord *body,
                            struct km_outcome *ret)
{
    const Kml__BackupRecord *last = state->cluster->last_backup;
    Kml__BackupRecord backup = *body;

    if (body->index == 0 || body->index >= state->index)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the backup's index is not in this cluster's log");
    if (body->n_key_sets > KM_BACKUP_KEY_SETS_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the backup names too many key sets");

    /* A repeated request, or a slow backup that a later one has overtaken. */
    if (last && last->index >= body->index)
        return true;

    backup.time_ms = state->time_ms;
    put_backup(state, backup);
    return true;
}

void km_backup_limit_time(struct km_state *state)
{
    if (!state->cluster->last_backup || state->cluster->last_backup->time_ms <= state->time_ms)
        return;

    Kml__ClusterState cluster = *state->cluster;
    Kml__BackupRecord backup = *cluster.last_backup;

    backup.time_ms = state->time_ms;
    cluster.last_backup = &backup;
    km_cluster_put(state, &cluster);
}

void km_store_set_backup(struct km_store *store, const Kml__BackupRecord *backup)
{
    pthread_rwlock_wrlock(&store->lock);
    put_backup(store->state, *backup);
    while (km_table_get(store->state, KM_TABLE_BACKUP_CURSOR, "", 0))
        km_series_continue_activation(store->state);
    pthread_rwlock_unlock(&store->lock);
}

uint64_t km_store_keys_since_backup(struct km_store *store, uint64_t *ret_index,
                                    uint64_t *ret_time_ms)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__BackupRecord *last = store->state->cluster->last_backup;
    uint64_t keys = store->state->keys_since_backup;

    *ret_index = last ? last->index : 0;
    *ret_time_ms = last ? last->time_ms : 0;
    pthread_rwlock_unlock(&store->lock);
    return keys;
}
