/* SPDX-License-Identifier: Apache-2.0
 *
 * The record of cluster-wide facts (kml.ClusterState). It is small and rarely changes, so commands
 * replace it as a whole and readers get copies.
 */
#include "server/store/store_state.h"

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
    return kml__cluster_state__unpack(&km_need_allocator, packed.len, packed.data);
}

void km_cluster_put(struct km_state *state, const Kml__ClusterState *cluster)
{
    ProtobufCBinaryData packed = {.data =
                                      km_need(kml__cluster_state__get_packed_size(cluster) + 1)};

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

bool km_apply_keep(struct km_state *state, const Kml__Keep *body, struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;
    Kml__Keep keep = *body;

    if (body->voters > KM_KEEP_VOTERS_MAX || (body->voters == 0) != (body->patience_s == 0))
        return km_refuse(ret, CKR_ARGUMENTS_BAD,
                         "voters to keep: 1 to 9 and how long to wait, or 0 and 0");

    cluster.keep = body->voters > 0 ? &keep : NULL;
    km_cluster_put(state, &cluster);
    return true;
}

uint32_t km_store_keep(struct km_store *store, uint32_t *ret_patience_s)
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__Keep *keep = store->state->cluster->keep;
    uint32_t voters = keep ? keep->voters : 0;
    *ret_patience_s = keep ? keep->patience_s : 0;
    pthread_rwlock_unlock(&store->lock);
    return voters;
}
