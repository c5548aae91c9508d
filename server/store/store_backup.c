/* SPDX-License-Identifier: Apache-2.0
 *
 * The record of the last backup, and the number of keys and secrets created since. That number is
 * derived from the objects, so it is in neither the snapshot nor the digest. The km_store_
 * functions take the store's lock; the others run on the event loop thread under it.
 */
#include "server/store/store_state.h"

bool km_record_needs_backup(const struct km_state *state, const struct km_record *record)
{
    const Kml__BackupRecord *last = state->cluster->last_backup;
    bool is_key = record->object.class == CKO_PRIVATE_KEY || record->object.class == CKO_SECRET_KEY;
    bool is_sealed_data = record->object.class == CKO_DATA && record->object.seal_len > 0;

    if (!is_key && !is_sealed_data)
        return false;
    return !last || record->created_index > last->index;
}

static void count_record(void *arg, struct km_tree_node *node)
{
    struct km_state *state = arg;

    state->keys_since_backup +=
        km_record_needs_backup(state, KM_TREE_OF(node, struct km_record, by_id));
}

void km_backup_recount(struct km_state *state)
{
    state->keys_since_backup = 0;
    km_tree_each(state->objects, count_record, state);
}

static void put_backup(struct km_state *state, Kml__BackupRecord backup)
{
    Kml__ClusterState cluster = *state->cluster;

    cluster.last_backup = &backup;
    km_cluster_put(state, &cluster);
    if (state->keys_since_backup > 0)
        km_backup_recount(state);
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

void km_store_set_backup(struct km_store *store, const Kml__BackupRecord *backup)
{
    pthread_rwlock_wrlock(&store->lock);
    put_backup(store->state, *backup);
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
