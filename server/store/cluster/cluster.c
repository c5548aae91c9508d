/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster-wide record (kml.ClusterState). It is small and rarely changes, so commands
 * replace it as a whole under the write lock, and readers on any thread get copies. Also the
 * commands for the feature level and for automatic promotion.
 */
#include "server/store/cluster/cluster.h"

#include <stdlib.h>

static struct km_sum cluster_sum(struct km_state *state)
{
    if (state->cluster_packed.len == 0)
        return (struct km_sum){{0}};

    km_hash_begin(state, 'K');
    km_hash_bytes(state, state->cluster_packed.data, state->cluster_packed.len);
    return km_hash_end(state);
}

static Kml__ClusterState *unpack(ProtobufCBinaryData packed)
{
    return kml__cluster_state__unpack(&km_xallocator, packed.len, packed.data);
}

void km_cluster_put(struct km_state *state, const Kml__ClusterState *cluster)
{
    ProtobufCBinaryData packed = {.data =
                                      km_xcalloc(kml__cluster_state__get_packed_size(cluster) + 1)};

    km_state_assert_level(state, &cluster->base);
    packed.len = kml__cluster_state__pack(cluster, packed.data);

    struct km_sum sum = cluster_sum(state);
    km_sum_sub(&state->sum, &sum);
    kml__cluster_state__free_unpacked(state->cluster, NULL);
    free(state->cluster_packed.data);

    state->cluster_packed = packed;
    state->cluster = unpack(packed);
    state->cluster_version++;
    sum = cluster_sum(state);
    km_sum_add(&state->sum, &sum);
}

Kml__ClusterState *km_store_cluster(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    Kml__ClusterState *cluster = unpack(store->state->cluster_packed);
    pthread_rwlock_unlock(&store->lock);
    return cluster;
}

uint64_t km_store_cluster_version(const struct km_store *store)
{
    return atomic_load(&store->cluster_version);
}

bool km_apply_auto_promote(struct km_state *state, const Kml__AutoPromote *body,
                           struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;
    Kml__AutoPromote auto_promote = *body;
    bool is_off = body->voters == 0 && body->after_s == 0;
    bool is_on =
        body->voters > 0 && body->voters <= KM_AUTO_PROMOTE_VOTERS_MAX && body->after_s > 0;

    if (!is_off && !is_on)
        return km_refuse(
            ret, CKR_ARGUMENTS_BAD,
            "automatic promotion needs 1 to 9 voters and a nonzero delay, or 0 for both");

    cluster.auto_promote = is_on ? &auto_promote : NULL;
    km_cluster_put(state, &cluster);
    return true;
}

uint32_t km_store_auto_promote(struct km_store *store, uint32_t *ret_after_s)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__AutoPromote *auto_promote = store->state->cluster->auto_promote;
    uint32_t voters = auto_promote ? auto_promote->voters : 0;
    *ret_after_s = auto_promote ? auto_promote->after_s : 0;
    pthread_rwlock_unlock(&store->lock);
    return voters;
}
