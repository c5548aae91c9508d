/* SPDX-License-Identifier: Apache-2.0
 *
 * The states of objects that no token has, by id. A backup or an HSM can bring such an object back
 * with its id, and two kinds of states would not reach it through a state entry:
 *
 * - A KMIP client's revocation is an attribute of its key, which an earlier backup lacks. It is
 *   noted here when the key is erased.
 * - A restore loses keys and tokens, with their states. The review notes those of the audit log,
 *   which does not have the fingerprints of all versions.
 *
 * Clients can cause any number of entries, so their number is limited. An entry with an empty key
 * then suspends each KMIP key that returns from a backup. See state/state.h for the locking rules.
 */
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/usability.h"
#include "server/store/keys/keys.h"
#include "server/store/store_trash.h"

#include <sys/param.h>

#define ABSENT_STATES_MAX 100000

#define ACTIVE KML__KEY_STATUS__STATE__ACTIVE

static const Kml__AbsentState *find(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    return km_table_get(state, KM_TABLE_ABSENT_STATES, id, KM_ID_LEN);
}

static void put(struct km_state *state, ProtobufCBinaryData key, Kml__KeyStatus status,
                bool is_by_client)
{
    const Kml__AbsentState *old = km_table_get(state, KM_TABLE_ABSENT_STATES, key.data, key.len);
    Kml__AbsentState entry = KML__ABSENT_STATE__INIT;

    status.since_ms = state->time_ms;
    if (old)
        status = km_status_tighten(*old->status, status);

    entry.status = &status;
    entry.is_by_client = is_by_client && (!old || old->is_by_client);
    km_table_put(state, KM_TABLE_ABSENT_STATES, key.data, key.len, &entry.base);
}

bool km_absent_state_is_valid(ProtobufCBinaryData key, const Kml__AbsentState *entry)
{
    return (key.len == 0 || key.len == KM_ID_LEN) && entry->status &&
           km_status_is_valid(entry->status);
}

/* --- revocations by KMIP clients --- */

static Kml__Metadata *metadata_of(const struct km_record *record)
{
    return kml__metadata__unpack(&km_xallocator, record->object.metadata_len,
                                 record->object.metadata);
}

/* A Deactivation Date that has passed counts too. */
static Kml__KeyStatus__State client_revocation(const struct km_state *state,
                                               const struct km_record *record)
{
    if (record->revocation != ACTIVE || !record->is_kmip)
        return record->revocation;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = metadata_of(record);

    if (km_restrictions_at(0, metadata, state->time_ms) & KM_REVOKED_BY_CLIENT)
        return KML__KEY_STATUS__STATE__DEACTIVATED;
    return ACTIVE;
}

static bool may_be_in_backup(const struct km_state *state, const struct km_record *record)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = metadata_of(record);

    return metadata->is_restored || record->created_index <= state->cluster->reported_backup_index;
}

void km_absent_state_note_erasure(struct km_state *state, const struct km_record *record)
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    if (state->feature_level < 3)
        return;

    status.state = client_revocation(state, record);
    if (status.state == ACTIVE || !may_be_in_backup(state, record))
        return;

    if (state->tables[KM_TABLE_ABSENT_STATES].n < ABSENT_STATES_MAX) {
        status.may_process = true;
        put(state, km_bytes(record->object.id, KM_ID_LEN), status, true /* is_by_client */);
    } else {
        status.state = KML__KEY_STATUS__STATE__SUSPENDED;
        put(state, km_bytes("", 0), status, false /* is_by_client */);
    }
}

Kml__KeyStatus__State km_store_client_revocation(struct km_store *store,
                                                 const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_record *record = km_record_find_any(store->state, id, KM_ID_LEN);
    const Kml__AbsentState *entry = find(store->state, id);
    Kml__KeyStatus__State revocation = record ? client_revocation(store->state, record) : ACTIVE;

    if (entry && entry->is_by_client)
        revocation = MAX(revocation, entry->status->state);

    pthread_rwlock_unlock(&store->lock);
    return revocation;
}

/* --- lost states --- */

void km_absent_state_add(struct km_state *state, const Kml__ObjectStatus *lost)
{
    if (lost->id.len == KM_ID_LEN && lost->status && km_status_is_valid(lost->status) &&
        !km_record_find(state, lost->id.data, KM_ID_LEN))
        put(state, lost->id, *lost->status, false /* is_by_client */);
}

Kml__KeyStatus km_store_absent_status(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    pthread_rwlock_rdlock(&store->lock);
    const Kml__AbsentState *entry = find(store->state, id);
    if (entry)
        status = *entry->status;

    pthread_rwlock_unlock(&store->lock);
    return status;
}

/* --- returning --- */

Kml__KeyStatus km_absent_status(const struct km_state *state, const struct km_record *record)
{
    const Kml__AbsentState *entry = find(state, record->object.id);
    const Kml__KeyStatus active = KML__KEY_STATUS__INIT;

    if (!entry && record->is_kmip && !km_record_find_any(state, record->object.id, KM_ID_LEN))
        entry = km_table_get(state, KM_TABLE_ABSENT_STATES, "", 0);

    /* The proposer has put a client's revocation into the record, which spares the key's copies. */
    if (!entry || (entry->is_by_client && record->revocation >= entry->status->state))
        return active;
    return *entry->status;
}

void km_absent_state_remove(struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    if (find(state, id))
        km_table_remove(state, KM_TABLE_ABSENT_STATES, id, KM_ID_LEN);
}
