/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the link, the store's server records and the Raft configuration in agreement.
 *
 * Every server passes the history id, the members' keys and the revocations to its link. The leader
 * records the keys that members have proved, and revokes those of servers that have left the
 * committed configuration. It works from the state alone, so the next leader completes whatever was
 * interrupted.
 *
 * A starting server must verify its peers before they can tell it which entries to apply. Until its
 * store has caught up, it therefore uses a preview: the same records, read directly from the
 * snapshot and the log on its disk. Event loop thread.
 */
#include "server/raft/replica_private.h"

#include "common/util/bytes.h"
#include "common/util/log.h"
#include "common/wire/message.h"
#include "server/raft/io_private.h"

#include <stdlib.h>
#include <string.h>

#define RETRY_US 1000000
#define ORIGIN_NEVER_RESTORED 0xff /* every byte of such a log's origin */

static bool get_keys(struct km_replica *replica, uint64_t id, struct km_link_keys *ret)
{
    return replica->link->ops->get_keys && replica->link->ops->get_keys(replica->link, id, ret);
}

const uint8_t *km_member_keys_get(const struct km_replica *replica, uint64_t id)
{
    const Kml__ServerRecord *record = km_server_record(replica->keys.cluster, id);

    return record && record->member_key.len == KM_MEMBER_KEY_LEN ? record->member_key.data : NULL;
}

bool km_member_keys_is_removed(const struct km_replica *replica, uint64_t id)
{
    const Kml__ServerRecord *record = km_server_record(replica->keys.cluster, id);

    return record && record->is_removed;
}

void km_member_keys_get_tls(struct km_replica *replica, uint64_t id, uint8_t ret[KM_TLS_KEY_LEN])
{
    const Kml__ServerRecord *record = km_server_record(replica->keys.cluster, id);
    struct km_link_keys keys = {0};
    bool is_recorded = record && record->member_key.len == KM_MEMBER_KEY_LEN &&
                       record->tls_keys.len >= KM_TLS_KEY_LEN;

    /* Prefer the key that the link knows. The record lists the most recent key first. */
    bool is_connected = get_keys(replica, id, &keys);
    if (!is_connected && is_recorded)
        memcpy(keys.tls_key, record->tls_keys.data, KM_TLS_KEY_LEN);
    memcpy(ret, keys.tls_key, KM_TLS_KEY_LEN);
}

/* --- every server --- */

/* Publishes the history id and origin, for peers to compare (docs/formats/wire.md). */
static void publish_history(struct km_replica *replica, const Kml__ClusterState *cluster)
{
    struct km_link_history history = {0}; /* zeros: not known yet, so any peer matches */
    bool has_log = replica->keys.preview_index > 0 || cluster->history.len > 0;

    if (cluster->history.len == KM_HISTORY_LEN)
        memcpy(history.id, cluster->history.data, KM_HISTORY_LEN);

    if (cluster->origin.len == KM_HISTORY_LEN)
        memcpy(history.origin, cluster->origin.data, KM_HISTORY_LEN);
    else if (has_log)
        memset(history.origin, ORIGIN_NEVER_RESTORED, KM_HISTORY_LEN);

    struct km_reader id = {history.id, KM_HISTORY_LEN, false};
    atomic_store(&replica->keys.history_tag, km_get_uint(&id, sizeof(uint64_t)));
    if (replica->link->ops->set_history)
        replica->link->ops->set_history(replica->link, &history);
}

/* Makes `cluster` the current record and takes ownership of it. */
static void install(struct km_replica *replica, Kml__ClusterState *cluster)
{
    pthread_mutex_lock(&replica->lock);
    kml__cluster_state__free_unpacked(replica->keys.cluster, NULL);
    replica->keys.cluster = cluster;
    km_member_keys_get_tls(replica, replica->conf.id, replica->keys.own_tls_key);
    pthread_mutex_unlock(&replica->lock);

    if (km_revoke_removed_servers(cluster) != KM_OK)
        km_replica_fatal(replica, "out of memory for revoked keys");

    publish_history(replica, cluster);
}

void km_member_keys_init(struct km_replica *replica, const struct km_disk_state *state)
{
    ProtobufCBinaryData *commands =
        km_io_check_alloc(calloc(state->n_entries + 1, sizeof(*commands)));
    ProtobufCBinaryData snapshot = {0};
    uint64_t index = 0;
    size_t n = 0;

    if (state->snapshot) {
        snapshot = km_bytes(state->snapshot->bufs[0].base, state->snapshot->bufs[0].len);
        index = state->snapshot->index;
    }

    for (size_t i = 0; i < state->n_entries; i++) {
        const struct raft_entry *entry = &state->entries[i];

        if (state->start_index + i <= index)
            continue;

        index = state->start_index + i;
        if (entry->type == RAFT_COMMAND)
            commands[n++] = km_bytes(entry->buf.base, entry->buf.len);
    }

    replica->keys.preview_index = index;
    replica->keys.is_preview = true;
    install(replica, km_io_check_alloc(km_members_preview(snapshot, commands, n)));
    free(commands);
}

/* Returns true once the store can replace the preview. */
static bool has_store_caught_up(struct km_replica *replica)
{
    if (raft_last_applied(replica->raft) >= replica->keys.preview_index)
        return true;

    /* A later leader may have discarded the end of the previewed log. A first lease, or this
     * server's barrier as leader, proves that all of it that was committed has been applied. */
    return km_lease_was_granted(&replica->lease) || km_replica_is_ready(replica);
}

void km_member_keys_refresh(struct km_replica *replica)
{
    uint64_t version = km_store_cluster_version(replica->store);
    struct km_link_keys own;

    if (!replica->keys.is_preview && version == replica->keys.version)
        return;
    if (replica->keys.is_preview && !has_store_caught_up(replica))
        return;

    replica->keys.is_preview = false;
    replica->keys.version = version;
    install(replica, km_store_cluster(replica->store));
    km_replica_link_members(replica);
    km_replica_publish(replica);

    const uint8_t *bound = km_member_keys_get(replica, replica->conf.id);
    if (bound && get_keys(replica, replica->conf.id, &own) &&
        memcmp(bound, own.member_key, KM_MEMBER_KEY_LEN) != 0)
        km_replica_fatal(replica, "raft/member.key is not the key that this server's id is bound "
                                  "to; use `keymoot cluster remove`, `invite` and `join`, or "
                                  "`keymoot recover` if this is the only server");
}

void km_member_keys_check_address(struct km_replica *replica)
{
    const Kml__ServerRecord *record = km_server_record(replica->keys.cluster, replica->conf.id);
    struct km_member advertised;
    struct km_member own;

    if (!record || !km_replica_has_lease(replica) || replica->keys.is_address_mismatch_logged)
        return;
    if (km_member_unpack(record->address, &advertised) != KM_OK ||
        km_member_unpack(replica->conf.self_address, &own) != KM_OK)
        return;
    if (!strcmp(advertised.address, own.address) &&
        !strcmp(advertised.peer_address, own.peer_address))
        return;

    km_log(KM_LOG_WARN,
           "the cluster advertises this server at %s and %s, but server.conf has %s and %s; "
           "correct server.conf, or run `keymoot cluster move`",
           advertised.address, advertised.peer_address, own.address, own.peer_address);
    replica->keys.is_address_mismatch_logged = true;
}

/* --- the leader --- */

static void on_recorded(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct km_replica *replica = arg;

    (void)index;
    replica->keys.next_check_us =
        !err && result->rv == 0 ? 0 : km_replica_now_us(replica) + RETRY_US;
}

/* Each of the next functions returns true if it has submitted a command. */

static bool revoke_if_removed(struct km_replica *replica, const Kml__ServerRecord *record)
{
    Kml__ServerRevoke body = KML__SERVER_REVOKE__INIT;
    Kml__Command command = km_command_of(&body.base);

    if (record->id == 0 || record->is_removed || km_replica_is_member(replica, record->id))
        return false;

    body.id = record->id;
    km_proposals_submit(replica, &command, on_recorded);
    return true;
}

static bool bind_if_changed(struct km_replica *replica, const struct raft_server *server)
{
    const Kml__ServerRecord *record = km_server_record(replica->keys.cluster, server->id);
    Kml__ServerBind body = KML__SERVER_BIND__INIT;
    Kml__Command command = km_command_of(&body.base);
    struct km_member member;
    struct km_link_keys keys;

    body.is_voter = server->role == RAFT_VOTER;
    bool is_current = record && record->is_voter == body.is_voter;

    if (get_keys(replica, server->id, &keys)) {
        body.member_key = km_bytes(keys.member_key, KM_MEMBER_KEY_LEN);
        body.tls_key = km_bytes(keys.tls_key, KM_TLS_KEY_LEN);
        is_current = is_current && record->member_key.len > 0 &&
                     record->tls_keys.len >= KM_TLS_KEY_LEN &&
                     memcmp(record->tls_keys.data, keys.tls_key, KM_TLS_KEY_LEN) == 0;
    }

    if (is_current || (record && record->is_removed) ||
        km_member_unpack(server->address, &member) != KM_OK)
        return false;

    body.id = server->id;
    body.name = member.name;
    body.address = server->address;
    km_proposals_submit(replica, &command, on_recorded);
    return true;
}

static bool submit_next(struct km_replica *replica)
{
    const Kml__ClusterState *cluster = replica->keys.cluster;
    const struct raft_configuration *configuration = km_raft_configuration(replica->raft);

    /* The first attempt fails if the disks are full when this leader is elected. */
    if (cluster->history.len != KM_HISTORY_LEN) {
        km_proposals_begin_history(replica, on_recorded);
        return true;
    }

    if (km_raft_uncommitted_configuration_index(replica->raft) != 0)
        return false;

    for (size_t i = 0; i < cluster->n_servers; i++)
        if (revoke_if_removed(replica, cluster->servers[i]))
            return true;

    for (unsigned i = 0; i < configuration->n; i++)
        if (bind_if_changed(replica, &configuration->servers[i]))
            return true;

    return false;
}

void km_member_keys_run(struct km_replica *replica)
{
    uint64_t now_us = km_replica_now_us(replica);

    if (!km_replica_is_leader(replica) || replica->phase != KM_RUNNING ||
        now_us < replica->keys.next_check_us)
        return;

    replica->keys.next_check_us = UINT64_MAX; /* until on_recorded */
    if (!submit_next(replica))
        replica->keys.next_check_us = now_us + 1000 * (uint64_t)replica->heartbeat_ms;
}
