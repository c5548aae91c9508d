/* SPDX-License-Identifier: Apache-2.0
 *
 * The HSM key sets in kml.ClusterState. Invariant: every stored HSM key is sealed under a set
 * that is listed and not retired, so a retired set can be destroyed without losing a key.
 * Commands run on the event loop thread; readers on any thread.
 */
#include "server/store/cluster/cluster.h"
#include "server/store/state/object.h"

#include "common/util/try.h"
#include "common/object/hsm_seal_format.h"
#include "common/object/keyset_list.h"

#include <inttypes.h>
#include <string.h>

static bool decode_set(const Kml__KeySet *set, struct km_keyset_info *ret)
{
    if (!set || set->check_values.len != sizeof(ret->checks))
        return false;

    *ret = (struct km_keyset_info){
        .number = set->number, .is_retired = set->is_retired, .has_spare = set->has_spare};
    memcpy(ret->checks, set->check_values.data, sizeof(ret->checks));
    return true;
}

static void list_sets(const struct km_state *state, struct km_keyset_list *ret)
{
    const Kml__ClusterState *cluster = state->cluster;

    ret->mode = (int)cluster->hsm_mode;
    ret->n = 0;

    for (size_t i = 0; i < cluster->n_key_sets && ret->n < KM_KEYSETS_MAX; i++)
        if (decode_set(cluster->key_sets[i], &ret->sets[ret->n]))
            ret->n++;
}

/* Like list_sets, and counts the records under each set. */
static void count_sets(const struct km_state *state, struct km_keyset_list *list)
{
    list_sets(state, list);
    for (size_t i = 0; i < list->n; i++) {
        uint32_t number = list->sets[i].number;

        list->sets[i].records = km_count(state, KM_COUNT_KEY_SET_SEALS, &number, sizeof(number));
    }
}

static uint64_t count_records_below(const struct km_state *state, uint64_t number)
{
    struct km_keyset_list list;
    uint64_t count = 0;

    count_sets(state, &list);
    for (size_t i = 0; i < list.n && list.sets[i].number < number; i++)
        count += list.sets[i].records;
    return count;
}

static uint32_t current_number(const Kml__ClusterState *cluster)
{
    return cluster->n_key_sets > 0 ? cluster->key_sets[cluster->n_key_sets - 1]->number : 0;
}

bool km_state_has_keyset_of(const struct km_state *state, const ProtobufCBinaryData *data)
{
    struct km_keyset_list list;
    KM_CLEANUP(km_message_freep)
    Kmh__Seal *seal = km_hsm_seal_decode(data->data, data->len, &km_xallocator);

    if (!seal) /* not an HSM key, so it needs no set */
        return true;

    list_sets(state, &list);
    const struct km_keyset_info *set = km_keyset_list_find(&list, seal->set);
    return set && !set->is_retired && seal->set_id.len == KM_KEYSET_CHECK_LEN &&
           km_keyset_has_key(set, KM_KR_MAC, seal->set_id.data);
}

/* --- commands --- */

bool km_apply_key_set_add(struct km_state *state, const Kml__KeySetAdd *body,
                          struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;
    Kml__KeySet *sets[KM_KEYSETS_MAX];
    struct km_keyset_info info;

    if (!decode_set(body->set, &info) || info.is_retired || info.number <= body->expect_current ||
        body->hsm_mode > KM_HSM_NATIVE || !km_keyset_is_complete(&info, (int)body->hsm_mode))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "malformed key set");
    if (body->expect_current != current_number(&cluster))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the current key set has changed");
    if (cluster.n_key_sets > 0 && body->hsm_mode != cluster.hsm_mode)
        return km_refuse(ret, CKR_ACTION_PROHIBITED, "the HSM mode cannot change");

    if (cluster.n_key_sets == KM_KEYSETS_MAX && cluster.key_sets[0]->is_retired) {
        cluster.key_sets++;
        cluster.n_key_sets--;
    }

    if (cluster.n_key_sets >= KM_KEYSETS_MAX)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "too many key sets" KM_REMEDY "run keymoot hsm retire");

    Kml__KeySet added = *body->set;
    added.index = state->index;
    added.has_spare = false;

    for (size_t i = 0; i < cluster.n_key_sets; i++)
        sets[i] = cluster.key_sets[i];
    sets[cluster.n_key_sets++] = &added;

    cluster.key_sets = sets;
    cluster.hsm_mode = body->hsm_mode;
    km_cluster_put(state, &cluster);
    return true;
}

static bool backup_needs_only(const Kml__BackupRecord *backup, const Kml__KeySet *set)
{
    if (!backup || backup->index < set->index)
        return false;

    for (size_t i = 0; i < backup->n_key_sets; i++)
        if (backup->key_sets[i] != set->number)
            return false;

    return true;
}

static bool may_retire(const struct km_state *state, uint32_t current, struct km_outcome *ret)
{
    const Kml__ClusterState *cluster = state->cluster;

    if (current == 0 || current != current_number(cluster))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "key set %u is not the current one" KM_REMEDY "see keymoot hsm status",
                         current);

    uint64_t left = count_records_below(state, current);
    if (left > 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "%" PRIu64 " keys still need an older key set than %u" KM_REMEDY
                         "see keymoot hsm status",
                         left, current);

    const Kml__KeySet *set = cluster->key_sets[cluster->n_key_sets - 1];
    if (backup_needs_only(cluster->last_backup, set))
        return true;
    if (backup_needs_only(cluster->pending_backup, set))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "no spare HSM is known to have key set %u" KM_REMEDY KM_SPARE_REMEDY,
                         current);

    return km_refuse(ret, CKR_ACTION_PROHIBITED,
                     "there is no backup since all keys moved to key set %u" KM_REMEDY
                     "run keymoot backup create --master-key FILE first",
                     current);
}

bool km_apply_key_set_retire(struct km_state *state, const Kml__KeySetRetire *body,
                             struct km_outcome *ret)
{
    if (!may_retire(state, body->current, ret))
        return false;

    for (size_t i = 0; i + 1 < state->cluster->n_key_sets; i++)
        state->cluster->key_sets[i]->is_retired = true;
    km_cluster_put(state, state->cluster);
    return true;
}

bool km_apply_key_set_reset(struct km_state *state, const Kml__KeySetReset *body,
                            struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;

    (void)body;
    if (count_records_below(state, UINT64_MAX) > 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "stored keys need the key sets" KM_REMEDY "see keymoot key list%s",
                         state->tables[KM_TABLE_TRASH].n > 0 ? ", also with --destroyed" : "");

    cluster.n_key_sets = 0;
    cluster.hsm_mode = 0;
    km_cluster_put(state, &cluster);
    return true;
}

/* --- readers --- */

void km_store_keysets(struct km_store *store, struct km_keyset_list *ret)
{
    pthread_rwlock_rdlock(&store->lock);
    list_sets(store->state, ret);
    pthread_rwlock_unlock(&store->lock);
}

void km_store_count_keysets(struct km_store *store, struct km_keyset_list *ret)
{
    pthread_rwlock_rdlock(&store->lock);
    count_sets(store->state, ret);
    pthread_rwlock_unlock(&store->lock);
}

uint64_t km_store_count_hsm_only_keys(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    uint64_t n = km_count(store->state, KM_COUNT_HSM_ONLY_KEYS, "", 0);
    pthread_rwlock_unlock(&store->lock);
    return n;
}

bool km_store_has_keyset_of(struct km_store *store, const ProtobufCBinaryData *seal)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_listed = km_state_has_keyset_of(store->state, seal);
    pthread_rwlock_unlock(&store->lock);
    return is_listed;
}

bool km_store_may_retire(struct km_store *store, uint32_t current, struct km_error *error)
{
    struct km_outcome outcome = {0};

    pthread_rwlock_rdlock(&store->lock);
    bool is_allowed = may_retire(store->state, current, &outcome);
    pthread_rwlock_unlock(&store->lock);

    if (!is_allowed)
        km_error_copy(error, &outcome.error);
    return is_allowed;
}
