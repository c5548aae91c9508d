/* SPDX-License-Identifier: Apache-2.0
 *
 * The history id, the servers' public keys and the settings, all in kml.ClusterState. Any thread.
 */
#pragma once

#include "common/util/identity.h"
#include "common/wire/timers.h"
#include "server/store/store.h"

#define KM_MEMBER_KEY_LEN 32
#define KM_MEMBER_KEY_FILE "member.key" /* the private key, in the directory of the log */
#define KM_TLS_KEYS_MAX 64  /* remembered per server; the least recently used one is forgotten */
#define KM_NOTICE_MAX 16384 /* bytes */

/* Copies the history id to `ret`. Returns false, with `ret` zeroed, if no leader has committed one
 * since the cluster was founded, restored or recovered. */
bool km_store_history(struct km_store *store, uint8_t ret[KM_HISTORY_LEN]);

/* Returns the record of the present or removed member `id`, borrowed from `cluster`, or NULL. */
const Kml__ServerRecord *km_server_record(const Kml__ClusterState *cluster, uint64_t id);

/* Calls km_revoke for the TLS keys of each removed server in `cluster`. Errors: KM_ERR_NOMEM. */
enum km_err km_revoke_removed_servers(const Kml__ClusterState *cluster) KM_CHECKED;

/* Returns the current address string of member `id`: `initial`, which is the one in the Raft
 * configuration, or that of its last move, borrowed from `cluster`. */
const char *km_server_address(const Kml__ClusterState *cluster, uint64_t id, const char *initial);

/* Returns what a packed snapshot (`len` 0: none) and the `n` packed commands after it say about the
 * history and the servers, for a server that cannot apply its log yet. The history id is left out
 * unless the log proves that it was committed. Of the settings, there is only the longest election
 * timeout. The other fields are meaningless. Returns NULL if out of memory;
 * otherwise the caller frees the result like that of km_store_cluster. */
Kml__ClusterState *km_members_preview(ProtobufCBinaryData snapshot,
                                      const ProtobufCBinaryData *commands, size_t n);

/* The timers and the preferred leader zone, which `keymoot cluster set` changes (kml.Settings). */
struct km_settings {
    uint64_t index; /* of the log entry that last changed them */
    unsigned election_ms;
    unsigned lease_ms;
    unsigned longest_lease_ms;
    char leader_zone[KM_NAME_MAX + 1];
};

/* Returns the current settings. They are all zero until a history's first leader has written
 * them. */
struct km_settings km_store_settings(struct km_store *store);
