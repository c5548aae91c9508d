/* SPDX-License-Identifier: Apache-2.0
 *
 * The history id, which identifies the log since the cluster was created, restored or recovered,
 * and the servers' public keys. Within a history, no command changes the id or a member key once
 * it is set. A removal is permanent, even across a restore. Commands run on the event loop
 * thread; readers on any thread.
 */
#include "server/store/store_members.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "common/wire/wire.pb-c.h"
#include "server/store/cluster/cluster.h"

#include <stdlib.h>
#include <string.h>

/* --- the history --- */

bool km_apply_history_begin(struct km_state *state, const Kml__HistoryBegin *body,
                            struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;

    if (body->history.len != KM_HISTORY_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "a history id must have 16 bytes");
    if (cluster.history.len == KM_HISTORY_LEN)
        return true;

    cluster.history = body->history;
    km_cluster_put(state, &cluster);
    return true;
}

void km_history_end(struct km_state *state, bool is_recovery)
{
    Kml__ClusterState cluster = *state->cluster;
    Kml__ServerRecord *records = km_xcalloc((cluster.n_servers + 1) * sizeof(*records));
    uint8_t digest[KM_DIGEST_LEN];

    /* The origin is the old history id after a recovery, and otherwise the state's digest. */
    km_state_digest(state, digest);
    if (is_recovery && cluster.history.len == KM_HISTORY_LEN)
        memcpy(digest, cluster.history.data, KM_HISTORY_LEN);
    cluster.origin = km_bytes(digest, KM_HISTORY_LEN);
    cluster.restored_index = state->index;
    cluster.restored_ms = 0;
    cluster.history.len = 0;
    cluster.settings = NULL; /* the new servers may be in other zones */

    cluster.servers = km_xcalloc((cluster.n_servers + 1) * sizeof(*cluster.servers));
    for (size_t i = 0; i < cluster.n_servers; i++) {
        records[i] = *state->cluster->servers[i];
        records[i].id = 0;
        records[i].member_key.len = 0;
        cluster.servers[i] = &records[i];
    }

    km_cluster_put(state, &cluster);
    free(cluster.servers);
    free(records);
}

bool km_store_history(struct km_store *store, uint8_t ret[KM_HISTORY_LEN])
{
    memset(ret, 0, KM_HISTORY_LEN);

    pthread_rwlock_rdlock(&store->lock);
    ProtobufCBinaryData history = store->state->cluster->history;
    if (history.len == KM_HISTORY_LEN)
        memcpy(ret, history.data, KM_HISTORY_LEN);

    pthread_rwlock_unlock(&store->lock);

    return history.len == KM_HISTORY_LEN;
}

/* --- server records --- */

const Kml__ServerRecord *km_server_record(const Kml__ClusterState *cluster, uint64_t id)
{
    for (size_t i = 0; i < cluster->n_servers && id != 0; i++)
        if (cluster->servers[i]->id == id)
            return cluster->servers[i];
    return NULL;
}

enum km_err km_revoke_removed_servers(const Kml__ClusterState *cluster)
{
    for (size_t i = 0; i < cluster->n_servers; i++)
        if (cluster->servers[i]->is_removed)
            KM_TRY(km_revoke(cluster->servers[i]->name, cluster->servers[i]->tls_keys));
    return KM_OK;
}

/* A member inherits the keys that its name had before a restore, so that its removal revokes them
 * too. */
static const Kml__ServerRecord *find_inherited(const Kml__ClusterState *cluster, const char *name)
{
    for (size_t i = 0; i < cluster->n_servers; i++) {
        const Kml__ServerRecord *record = cluster->servers[i];

        if (record->id == 0 && !record->is_removed && strcmp(record->name, name) == 0)
            return record;
    }

    return NULL;
}

/* Replaces `old` with `record`, or appends `record` if `old` is NULL. */
static void put_record(struct km_state *state, const Kml__ServerRecord *old,
                       Kml__ServerRecord *record)
{
    Kml__ClusterState cluster = *state->cluster;
    Kml__ServerRecord **list = km_xcalloc((cluster.n_servers + 1) * sizeof(*list));

    for (size_t i = 0; i < cluster.n_servers; i++)
        list[i] = cluster.servers[i] == old ? record : cluster.servers[i];
    if (!old)
        list[cluster.n_servers++] = record;

    cluster.servers = list;
    km_cluster_put(state, &cluster);
    free(list);
}

/* Writes `key`, then the other keys of `old`, to `ret`. Returns the length in bytes. */
static size_t move_to_front(ProtobufCBinaryData old, const uint8_t *key,
                            uint8_t ret[KM_TLS_KEYS_MAX][KM_TLS_KEY_LEN])
{
    size_t n = 0;

    memcpy(ret[n++], key, KM_TLS_KEY_LEN);
    for (size_t at = 0; at + KM_TLS_KEY_LEN <= old.len && n < KM_TLS_KEYS_MAX; at += KM_TLS_KEY_LEN)
        if (memcmp(old.data + at, key, KM_TLS_KEY_LEN) != 0)
            memcpy(ret[n++], old.data + at, KM_TLS_KEY_LEN);

    return n * KM_TLS_KEY_LEN;
}

bool km_apply_server_bind(struct km_state *state, const Kml__ServerBind *body,
                          struct km_outcome *ret)
{
    const Kml__ServerRecord *old = km_server_record(state->cluster, body->id);
    Kml__ServerRecord record = KML__SERVER_RECORD__INIT;
    uint8_t keys[KM_TLS_KEYS_MAX][KM_TLS_KEY_LEN];
    bool has_keys = body->member_key.len > 0 || body->tls_key.len > 0;

    if (!old)
        old = find_inherited(state->cluster, body->name);
    if (old)
        record = *old;

    if (body->id == 0 || body->name[0] == '\0' || strlen(body->name) > KM_NAME_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "a server needs an id and a name");
    if (has_keys &&
        (body->member_key.len != KM_MEMBER_KEY_LEN || body->tls_key.len != KM_TLS_KEY_LEN))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "a server's keys must have 32 bytes each");
    if (old && (old->is_removed || strcmp(old->name, body->name) != 0))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the id belonged to another server");
    if (has_keys && record.member_key.len == KM_MEMBER_KEY_LEN &&
        memcmp(record.member_key.data, body->member_key.data, KM_MEMBER_KEY_LEN) != 0)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the server is bound to another member key");

    if (record.id != body->id)
        record.n_moves = 0;
    if (record.n_moves == 0)
        record.address = body->address;

    record.id = body->id;
    record.name = body->name;
    record.is_voter = body->is_voter;
    if (has_keys) {
        record.member_key = body->member_key;
        record.tls_keys.len = move_to_front(record.tls_keys, body->tls_key.data, keys);
        record.tls_keys.data = (uint8_t *)keys;
    }

    put_record(state, old, &record);
    return true;
}

bool km_apply_server_move(struct km_state *state, const Kml__ServerMove *body,
                          struct km_outcome *ret)
{
    const Kml__ServerRecord *old = km_server_record(state->cluster, body->id);
    if (!old || old->is_removed)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "no member has this id");

    Kml__ServerRecord record = *old;
    record.address = body->address;
    record.n_moves++;
    put_record(state, old, &record);
    return true;
}

const char *km_server_address(const Kml__ClusterState *cluster, uint64_t id, const char *initial)
{
    const Kml__ServerRecord *record = km_server_record(cluster, id);

    return record && record->n_moves > 0 ? record->address : initial;
}

bool km_apply_server_revoke(struct km_state *state, const Kml__ServerRevoke *body,
                            struct km_outcome *ret)
{
    const Kml__ServerRecord *old = km_server_record(state->cluster, body->id);
    if (!old)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "no server has this id");

    Kml__ServerRecord record = *old;
    bool was_member = !old->is_removed;

    record.is_removed = true;
    record.has_lease_expired |= body->has_lease_expired;
    put_record(state, old, &record);

    /* The server may have the key that is being prepared. */
    if (was_member)
        km_master_key_cancel_rotation(state);
    return true;
}

static bool notice_names(ProtobufCBinaryData packed, const Kml__ServerRecord *server)
{
    KM_CLEANUP(km_message_freep)
    Kmw__Revocation *notice = kmw__revocation__unpack(&km_xallocator, packed.len, packed.data);

    return notice && strcmp(notice->name, server->name) == 0 &&
           km_bytes_cmp(notice->tls_keys, server->tls_keys) == 0;
}

bool km_apply_server_notice(struct km_state *state, const Kml__ServerNotice *body,
                            struct km_outcome *ret)
{
    const Kml__ServerRecord *old = km_server_record(state->cluster, body->id);

    if (!old || !old->is_removed)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "no removed server has this id");
    if (body->notice.len > KM_NOTICE_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "a revocation notice must not exceed 16 KiB");

    /* A notice needs no approval, so it must say only what the approved removal decided. */
    if (!notice_names(body->notice, old))
        return km_refuse(
            ret, CKR_ARGUMENTS_BAD,
            "the notice does not have the name and keys of the removed server %s" KM_REMEDY
            "repeat `keymoot cluster remove`",
            old->name);
    if (old->notice.len > 0)
        return true;

    Kml__ServerRecord record = *old;
    record.notice = body->notice;
    put_record(state, old, &record);
    return true;
}
