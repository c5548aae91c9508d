/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the members in a snapshot and in the commands after it, for a server that cannot apply its
 * log yet. It works on a store of its own. Any thread.
 */
#include "server/store/cluster/cluster.h"
#include "server/store/state/bytes.h"
#include "server/store/store_members.h"

/* A damaged snapshot is reported later, when it is restored. */
static void preview_snapshot(struct km_state *state, ProtobufCBinaryData snapshot)
{
    if (snapshot.len < sizeof(km_snapshot_magic))
        return;

    const uint8_t *at = snapshot.data + sizeof(km_snapshot_magic);
    const uint8_t *end = snapshot.data + snapshot.len;
    uint64_t tag;
    uint64_t value;

    while (km_varint_read(&at, end, &tag) && km_varint_read(&at, end, &value)) {
        if (KM_WIRE_TYPE_OF(tag) == KM_WIRE_VARINT)
            continue;
        if (value > (uint64_t)(end - at))
            return;

        if (KM_WIRE_FIELD_OF(tag) == KM_SNAPSHOT_CLUSTER) {
            Kml__ClusterState *cluster = kml__cluster_state__unpack(&km_xallocator, value, at);
            if (cluster)
                km_cluster_put(state, cluster);
            kml__cluster_state__free_unpacked(cluster, &km_xallocator);
        }

        at += value;
    }
}

Kml__ClusterState *km_members_preview(ProtobufCBinaryData snapshot,
                                      const ProtobufCBinaryData *commands, size_t n)
{
    struct km_store *store = km_store_new();
    if (!store)
        return NULL;

    struct km_state *state = store->state;
    preview_snapshot(state, snapshot);

    bool is_history_committed = state->cluster->history.len > 0;

    for (size_t i = 0; i < n; i++) {
        Kml__Command *command =
            kml__command__unpack(&km_xallocator, commands[i].len, commands[i].data);
        struct km_outcome outcome = {0};

        if (!command)
            continue;

        /* A leader binds servers only after it has applied the history id, and revokes a server
         * only after its removal is committed. These entries can therefore be trusted even if
         * they never commit. A move only affects where a member is looked for. */
        if (command->body_case == KML__COMMAND__BODY_HISTORY_BEGIN)
            km_apply_history_begin(state, command->history_begin, &outcome);
        else if (command->body_case == KML__COMMAND__BODY_SERVER_BIND)
            is_history_committed |= km_apply_server_bind(state, command->server_bind, &outcome);
        else if (command->body_case == KML__COMMAND__BODY_SERVER_MOVE)
            km_apply_server_move(state, command->server_move, &outcome);
        else if (command->body_case == KML__COMMAND__BODY_SERVER_REVOKE)
            km_apply_server_revoke(state, command->server_revoke, &outcome);
        else if (command->body_case == KML__COMMAND__BODY_SERVER_NOTICE)
            km_apply_server_notice(state, command->server_notice, &outcome);
        else if (command->body_case == KML__COMMAND__BODY_SETTINGS_CHANGE)
            km_settings_preview(state, command->settings_change);
        kml__command__free_unpacked(command, &km_xallocator);
    }

    Kml__ClusterState *cluster = km_store_cluster(store);
    if (!is_history_committed)
        cluster->history.len = 0;

    km_store_free(store);
    return cluster;
}
