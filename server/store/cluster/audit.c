/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of audit heads: the latest committed record of each server's audit log. A head only
 * advances. See state/state.h for the locking rules.
 */
#include "server/store/state/state.h"

#include <endian.h>
#include <string.h>

bool km_apply_audit_head(struct km_state *state, const Kml__AuditHead *body, struct km_outcome *ret)
{
    const uint64_t key = htobe64(body->server);
    const Kml__AuditHead *old = km_table_get(state, KM_TABLE_AUDIT_HEADS, &key, sizeof(key));

    if (body->hash.len != KM_DIGEST_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the audit log head has no hash");
    if (old && body->sequence <= old->sequence)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "audit head is not newer than the last one");
    if (!old && state->tables[KM_TABLE_AUDIT_HEADS].n >= KM_AUDIT_HEADS_MAX)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "cannot record the audit log's latest hash: too many servers have one");

    km_table_put(state, KM_TABLE_AUDIT_HEADS, &key, sizeof(key), &body->base);
    return true;
}

size_t km_store_audit_servers(struct km_store *store, uint64_t ret[KM_AUDIT_HEADS_MAX])
{
    struct km_table_cursor cursor = {.table = KM_TABLE_AUDIT_HEADS};
    const Kml__AuditHead *head;
    size_t n = 0;

    pthread_rwlock_rdlock(&store->lock);
    while (n < KM_AUDIT_HEADS_MAX && (head = km_table_next(store->state, &cursor)))
        ret[n++] = head->server;
    pthread_rwlock_unlock(&store->lock);
    return n;
}

void km_store_audit_head(struct km_store *store, uint64_t server, uint64_t *ret_sequence,
                         uint8_t ret_hash[32])
{
    const uint64_t key = htobe64(server);

    memset(ret_hash, 0, KM_DIGEST_LEN);

    pthread_rwlock_rdlock(&store->lock);
    const Kml__AuditHead *head =
        km_table_get(store->state, KM_TABLE_AUDIT_HEADS, &key, sizeof(key));
    *ret_sequence = head ? head->sequence : 0;
    if (head)
        memcpy(ret_hash, head->hash.data, KM_DIGEST_LEN);
    pthread_rwlock_unlock(&store->lock);
}
