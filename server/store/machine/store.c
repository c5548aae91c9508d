/* SPDX-License-Identifier: Apache-2.0
 *
 * The store's public interface and its lock. The event loop thread writes; any thread may read.
 * Commands are decoded before the lock is taken, and readers get copies or counted references,
 * so the lock is held only briefly.
 *
 * Invariant: `index` is published after the change that it identifies, so a reader that has seen
 * an index also sees all changes up to it.
 */
#define _GNU_SOURCE /* PTHREAD_RWLOCK_WRITER_NONRECURSIVE_INITIALIZER_NP */
#include "common/util/try.h"
#include "server/store/cluster/cluster.h"
#include "server/store/keys/keys.h"
#include "server/store/machine/machine.h"
#include "server/store/state/client.h"

#include <stdlib.h>
#include <string.h>

static void publish(struct km_store *store)
{
    atomic_store_explicit(&store->time_ms, store->state->time_ms, memory_order_relaxed);
    atomic_store_explicit(&store->next_slot, store->state->next_slot, memory_order_relaxed);
    atomic_store_explicit(&store->feature_level, store->state->feature_level, memory_order_relaxed);
    atomic_store(&store->cluster_version, store->state->cluster_version);
    atomic_store(&store->mac_generation, km_mac_generation(store->state));
    for (enum km_table table = 0; table < KM_N_TABLES; table++)
        atomic_store(&store->table_versions[table], store->state->tables[table].version);
    atomic_store_explicit(&store->index, store->state->index, memory_order_release);
}

/* Called with the write lock held, after a change. */
static void notify_removed(struct km_store *store)
{
    if (store->on_removed && store->state->removed)
        store->on_removed(store->on_removed_arg);
}

struct km_store *km_store_new(void)
{
    struct km_store *store = calloc(1, sizeof(*store));
    if (!store)
        return NULL;

    store->state = km_state_new();
    if (!store->state) {
        free(store);
        return NULL;
    }

    store->lock = (pthread_rwlock_t)PTHREAD_RWLOCK_WRITER_NONRECURSIVE_INITIALIZER_NP;
    publish(store);
    return store;
}

void km_store_free(struct km_store *store)
{
    if (!store)
        return;

    km_state_free(store->state);
    pthread_rwlock_destroy(&store->lock);
    free(store);
}

enum km_err km_store_check(const struct km_store *store, const uint8_t *data, size_t len,
                           struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Command *command = NULL;

    return km_command_decode(data, len, km_store_feature_level(store), &command, error);
}

enum km_err km_store_apply(struct km_store *store, uint64_t index, const uint8_t *data, size_t len,
                           Kml__Result **ret)
{
    KM_CLEANUP(km_message_freep) Kml__Command *command = NULL;

    if (index <= store->state->index)
        return KM_ERR_CORRUPT;

    KM_TRY(km_command_decode(data, len, km_store_feature_level(store), &command, NULL));

    pthread_rwlock_wrlock(&store->lock);
    km_command_apply(store->state, index, command, ret);
    publish(store);
    notify_removed(store);
    pthread_rwlock_unlock(&store->lock);
    return KM_OK;
}

size_t km_store_object_count(const struct km_store *store)
{
    return store->state->n_objects - store->state->tables[KM_TABLE_TRASH].n;
}

uint64_t km_store_object_bytes(const struct km_store *store)
{
    return store->state->object_bytes;
}

enum km_err km_store_snapshot(struct km_store *store, uint8_t **ret, size_t *ret_len)
{
    struct km_snapshot_part *parts;
    size_t n;
    size_t len = 0;

    KM_TRY(km_store_snapshot_parts(store, &parts, &n));
    for (size_t i = 0; i < n; i++)
        len += parts[i].len;

    uint8_t *data = malloc(len);
    size_t at = 0;
    for (size_t i = 0; data && i < n; i++) {
        memcpy(data + at, parts[i].base, parts[i].len);
        at += parts[i].len;
    }

    km_snapshot_parts_free(parts, n);
    if (!data)
        return KM_ERR_NOMEM;

    *ret = data;
    *ret_len = len;
    return KM_OK;
}

void km_store_end_history(struct km_store *store, bool is_recovery)
{
    pthread_rwlock_wrlock(&store->lock);
    km_history_end(store->state, is_recovery);
    km_table_clear(store->state, KM_TABLE_APPROVALS);          /* the lost log may have used them */
    km_table_clear(store->state, KM_TABLE_SERVER_INVITATIONS); /* likewise */
    km_destructions_hold(store->state);                        /* it may have canceled them */
    store->state->index += KM_INDEX_JUMP;
    if (!is_recovery)
        km_table_clear(store->state, KM_TABLE_AUDIT_HEADS);

    publish(store);
    pthread_rwlock_unlock(&store->lock);
}

static void release_record(void *arg, struct km_tree_node *node)
{
    km_record_release(arg, KM_TREE_OF(node, struct km_record, by_id));
}

static enum km_err restore_parts(struct km_store *store, const struct km_snapshot_part *parts,
                                 size_t n)
{
    struct km_state *state;

    KM_TRY(km_snapshot_decode(parts, n, &state));

    pthread_rwlock_wrlock(&store->lock);
    struct km_state *old = store->state;
    store->state = state;
    state->cluster_version = old->cluster_version + 1;
    for (enum km_table table = 0; table < KM_N_TABLES; table++)
        state->tables[table].version = old->tables[table].version + 1;
    state->obsolete_index = state->index;
    state->tracks_removed = old->tracks_removed;
    state->removed = old->removed;
    old->removed = NULL;

    /* Keys that also exist in the new state are evicted too, and reloaded at their next use. */
    km_tree_drain(&old->objects, release_record, state);
    publish(store);
    notify_removed(store);
    pthread_rwlock_unlock(&store->lock);
    km_state_free(old);
    return KM_OK;
}

enum km_err km_store_restore(struct km_store *store, const uint8_t *data, size_t len)
{
    return restore_parts(store, &(struct km_snapshot_part){(void *)data, len}, 1);
}

enum km_err km_store_snapshot_view(struct km_store *store, struct km_store *view,
                                   struct km_snapshot_part **ret, size_t *ret_n)
{
    struct km_snapshot_part *parts = NULL;
    size_t n = 0;

    pthread_rwlock_rdlock(&store->lock);
    enum km_err err = km_store_snapshot_parts(store, &parts, &n);
    pthread_rwlock_unlock(&store->lock);

    if (err)
        return err;

    err = restore_parts(view, parts, n);
    if (err) {
        km_snapshot_parts_free(parts, n);
        return err;
    }

    *ret = parts;
    *ret_n = n;
    return KM_OK;
}

void km_store_watch_removed(struct km_store *store, void (*cb)(void *arg), void *arg)
{
    pthread_rwlock_wrlock(&store->lock);
    store->on_removed = cb;
    store->on_removed_arg = arg;
    store->state->tracks_removed = cb != NULL;
    pthread_rwlock_unlock(&store->lock);
}

void km_store_digest(struct km_store *store, uint8_t ret[32], uint64_t *ret_index)
{
    pthread_rwlock_rdlock(&store->lock);
    km_state_digest(store->state, ret);
    *ret_index = store->state->index;
    pthread_rwlock_unlock(&store->lock);
}

uint64_t km_store_index(const struct km_store *store)
{
    return atomic_load_explicit(&store->index, memory_order_acquire);
}

uint64_t km_store_time_ms(const struct km_store *store)
{
    return atomic_load_explicit(&store->time_ms, memory_order_relaxed);
}

uint64_t km_store_obsolete_index(const struct km_store *store)
{
    return store->state->obsolete_index;
}

bool km_store_has_session_halves(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    bool has_session_halves = store->state->n_session_halves > 0;
    pthread_rwlock_unlock(&store->lock);
    return has_session_halves;
}

bool km_store_has_deferred_work(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    bool has_work = store->state->erased || store->state->tables[KM_TABLE_BACKUP_CURSOR].n > 0;
    pthread_rwlock_unlock(&store->lock);
    return has_work;
}

uint32_t km_store_feature_level(const struct km_store *store)
{
    return atomic_load_explicit(&store->feature_level, memory_order_relaxed);
}

uint64_t km_store_free_slot(const struct km_store *store)
{
    return atomic_load_explicit(&store->next_slot, memory_order_relaxed);
}

enum km_err km_store_result(struct km_store *store, uint64_t session, uint64_t number,
                            const char *identity, const uint8_t hash[32], Kml__Result **ret)
{
    struct km_client_result *first = NULL;

    pthread_rwlock_rdlock(&store->lock);
    enum km_request_status status = km_client_classify(store->state, session, number, identity,
                                                       hash, KM_DIGEST_LEN, &first, NULL);
    Kml__Result *result = first ? kml__result__unpack(NULL, first->len, first->packed) : NULL;
    pthread_rwlock_unlock(&store->lock);

    if (status == KM_CLIENT_NEW)
        return KM_ERR_NOT_FOUND;
    if (status == KM_CLIENT_REFUSED)
        return KM_ERR_DENIED;
    if (!result)
        return KM_ERR_NOMEM;

    *ret = result;
    return KM_OK;
}
