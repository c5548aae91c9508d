/* SPDX-License-Identifier: Apache-2.0
 *
 * The one definition of "backed up": an object is in ClusterState.last_backup. A reported backup
 * becomes that only when it can be restored after the loss of every server:
 *
 * - it or an earlier backup includes its master key, or an operator has shown a copy of that;
 * - spare HSMs have the key sets that it needs. Until then, it waits in pending_backup.
 *
 * A native or adopted key must also be in the HSM vendor's backup; see km_backup_covers.
 *
 * The km_store_ functions take the store's lock; the others run on the event loop thread under it.
 */
#include "server/store/cluster/cluster.h"
#include "server/store/keys/keys.h"
#include "server/store/state/object.h"

#include <sys/param.h>

static uint64_t index_of(const Kml__BackupRecord *backup)
{
    return backup ? backup->index : 0;
}

/* Returns the log index of the newest backup whose master key would outlast the servers. */
static uint64_t keyed_index(const Kml__ClusterState *cluster)
{
    return MAX(index_of(cluster->last_backup), index_of(cluster->pending_backup));
}

/* Numbers start again after `hsm reset`, so a set that is newer than the backup is another one. */
static bool has_spare(const Kml__ClusterState *cluster, uint32_t number, uint64_t backup_index)
{
    for (size_t i = 0; i < cluster->n_key_sets; i++)
        if (cluster->key_sets[i]->number == number)
            return cluster->key_sets[i]->has_spare && cluster->key_sets[i]->index <= backup_index;
    return false;
}

/* Returns the first key set that `backup` (may be NULL) needs and no spare HSM has, or 0. */
static uint32_t find_set_without_spare(const Kml__ClusterState *cluster,
                                       const Kml__BackupRecord *backup)
{
    for (size_t i = 0; backup && i < backup->n_key_sets; i++)
        if (!has_spare(cluster, backup->key_sets[i], backup->index))
            return backup->key_sets[i];
    return 0;
}

static bool proves_master_key(const Kml__BackupRecord *backup)
{
    return backup->has_master_key || backup->is_key_copy_shown;
}

/* Returns the newest backup that proves the current master key, or NULL. */
static const Kml__BackupRecord *current_key_backup(const Kml__ClusterState *cluster)
{
    if (index_of(cluster->key_backup) < km_cluster_master_key(cluster)->switch_index)
        return NULL;
    return cluster->key_backup;
}

/* False if a rotation has overtaken the report. The state describes only the current key. */
static bool needs_current_key(const Kml__ClusterState *cluster, const Kml__BackupRecord *backup)
{
    return backup->index >= km_cluster_master_key(cluster)->switch_index;
}

static bool master_key_outlasts_servers(const Kml__ClusterState *cluster,
                                        const Kml__BackupRecord *backup)
{
    return proves_master_key(backup) ||
           (needs_current_key(cluster, backup) && current_key_backup(cluster));
}

/* The rule of feature level 1, which its log entries still need. */
static bool is_key_copy_assumed(const Kml__ClusterState *cluster, const Kml__BackupRecord *backup)
{
    return needs_current_key(cluster, backup) && backup->is_key_file_plain &&
           !km_cluster_master_key(cluster)->is_generated;
}

/* Stores `cluster`, and releases what has waited for its backups. */
static void put_backups(struct km_state *state, Kml__ClusterState cluster)
{
    if (cluster.pending_backup && find_set_without_spare(&cluster, cluster.pending_backup) == 0) {
        cluster.last_backup = cluster.pending_backup;
        cluster.pending_backup = NULL;
    }

    km_cluster_put(state, &cluster);
    if (state->keys_since_backup > 0)
        km_backup_begin_recount(state);
    km_series_note_backup(state);
}

/* Stores `cluster` with `backup` added. */
static void add_backup(struct km_state *state, Kml__ClusterState cluster, Kml__BackupRecord backup)
{
    /* Keep the newer record of each kind, because a request can be repeated or overtaken. */
    cluster.reported_backup_index = MAX(cluster.reported_backup_index, backup.index);
    if (proves_master_key(&backup) && backup.index > index_of(cluster.key_backup))
        cluster.key_backup = &backup;
    if (backup.index > keyed_index(&cluster) &&
        (master_key_outlasts_servers(&cluster, &backup) ||
         (state->feature_level < 2 && is_key_copy_assumed(&cluster, &backup))))
        cluster.pending_backup = &backup;

    put_backups(state, cluster);
}

bool km_apply_backup_record(struct km_state *state, const Kml__BackupRecord *body,
                            struct km_outcome *ret)
{
    Kml__BackupRecord backup = *body;

    if (body->index == 0 || body->index >= state->index)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the backup's index is not in this cluster's log");
    if (body->n_key_sets > KM_BACKUP_KEY_SETS_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the backup names too many key sets");

    backup.time_ms = state->time_ms;
    add_backup(state, *state->cluster, backup);
    return true;
}

bool km_apply_key_set_spare(struct km_state *state, const Kml__KeySetSpare *body,
                            struct km_outcome *ret)
{
    for (size_t i = 0; body->set && i < state->cluster->n_key_sets; i++) {
        Kml__KeySet *set = state->cluster->key_sets[i];

        if (set->number == body->set->number &&
            km_bytes_cmp(set->check_values, body->set->check_values) == 0) {
            set->has_spare = true;
            put_backups(state, *state->cluster);
            return true;
        }
    }

    return km_refuse(ret, CKR_ARGUMENTS_BAD, "the cluster has no such key set");
}

bool km_apply_vendor_backup(struct km_state *state, const Kml__VendorBackup *body,
                            struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;

    /* Otherwise a mistyped number would cover keys that do not exist yet. */
    if (body->index == 0 || body->index > cluster.reported_backup_index)
        return km_refuse(
            ret, CKR_ARGUMENTS_BAD,
            "no backup has so high an index" KM_REMEDY
            "give the one that `keymoot backup create` printed before the vendor's backup began");

    cluster.vendor_backup_index = MAX(cluster.vendor_backup_index, body->index);
    put_backups(state, cluster);
    return true;
}

/* True if level 1 may have counted `backup` (may be NULL) only because the key file was plain. */
static bool was_assumed(const Kml__ClusterState *cluster, const Kml__BackupRecord *backup)
{
    return backup && backup->is_key_file_plain && !master_key_outlasts_servers(cluster, backup);
}

void km_backup_drop_assumptions(struct km_state *state)
{
    Kml__ClusterState cluster = *state->cluster;

    if (cluster.reported_backup_index == 0)
        return;

    if (was_assumed(&cluster, cluster.last_backup))
        cluster.last_backup = NULL;
    if (was_assumed(&cluster, cluster.pending_backup))
        cluster.pending_backup = NULL;
    if (index_of(cluster.key_backup) > keyed_index(&cluster))
        cluster.pending_backup = cluster.key_backup;

    /* The number can only grow here. It must be too high, not too low, until it is recounted. */
    state->keys_since_backup = state->n_objects;
    put_backups(state, cluster);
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

static void finish_activation(struct km_state *state)
{
    while (km_table_get(state, KM_TABLE_BACKUP_CURSOR, "", 0))
        km_series_continue_activation(state);
}

void km_store_set_backup(struct km_store *store, const Kml__BackupRecord *backup)
{
    Kml__ClusterState *original = km_store_cluster(store);
    Kml__ClusterState releasing = *original;
    Kml__BackupRecord record = *backup;

    pthread_rwlock_wrlock(&store->lock);

    /* The backup may have come to count after it was taken, and applications may then have used its
     * waiting versions. So release those in any case. */
    releasing.last_backup = &record;
    if (store->state->feature_level >= 2)
        releasing.vendor_backup_index = record.index;
    km_cluster_put(store->state, &releasing);
    km_series_note_backup(store->state);
    finish_activation(store->state);

    /* The restore may have used a surviving server's key file or HSM, so it proves nothing. */
    add_backup(store->state, *original, record);
    finish_activation(store->state);

    pthread_rwlock_unlock(&store->lock);
    kml__cluster_state__free_unpacked(original, NULL);
}

struct km_backup_status km_store_backup_status(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__ClusterState *cluster = store->state->cluster;
    const Kml__BackupRecord *key_backup = current_key_backup(cluster);
    struct km_backup_status status = {
        .n_keys_missing = store->state->keys_since_backup,
        .index = index_of(cluster->last_backup),
        .time_ms = cluster->last_backup ? cluster->last_backup->time_ms : 0,
        .keyed_index = keyed_index(cluster),
        .reported_index = cluster->reported_backup_index,
        .switch_index = km_cluster_master_key(cluster)->switch_index,
        .key_index = index_of(key_backup),
        .is_key_copy_shown = key_backup && !key_backup->has_master_key,
        .key_time_ms = key_backup ? key_backup->time_ms : 0,
        .hsm_only_index = km_backup_first_hsm_only(store->state),
        .set_without_spare = find_set_without_spare(cluster, cluster->pending_backup),
        .lacks_spare =
            cluster->n_key_sets > 0 && !cluster->key_sets[cluster->n_key_sets - 1]->has_spare,
    };

    pthread_rwlock_unlock(&store->lock);
    return status;
}
