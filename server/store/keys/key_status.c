/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the states of keys; key_state.c changes them. See state/state.h for the locking rules.
 */
#include "common/object/usability.h"
#include "server/store/keys/keys.h"

#define ACTIVE KML__KEY_STATUS__STATE__ACTIVE

/* A secret key is at most as usable as its related keys, so no import escapes a state. */
static Kml__KeyStatus related_status(const struct km_state *state,
                                     const struct km_token_state *token,
                                     const struct km_object *key)
{
    if (key->namespace_tag == 0)
        return km_state_entry_of_value(state, token, key->fingerprint);

    struct km_fingerprint plain = km_fingerprint_toggle_tag(key->fingerprint, key->namespace_tag);
    return km_state_entry_get(state, token, km_state_name_of(plain, NULL));
}

struct km_key_state km_key_state(const struct km_state *state, const struct km_object *object)
{
    const struct km_token_state *token = km_token_find(state, object->token, KM_ID_LEN);
    const struct km_record *record = (const struct km_record *)object;
    struct km_key_state ret = {
        .stored = km_state_entry_get(state, token, object->state_name),
        .erase_ms = km_destruction_erase_ms(state, object->id),
    };

    ret.restrictions = km_restrictions_of_status(ret.stored);
    if (object->class == CKO_SECRET_KEY && object->fingerprint.len > 0)
        ret.restrictions |= km_restrictions_of_status(related_status(state, token, object));

    /* A KMIP client revokes one object, whatever other keys have the same value. */
    if (record->revocation != ACTIVE)
        ret.restrictions |= KM_REVOKED_BY_CLIENT;
    if (record->revocation == KML__KEY_STATUS__STATE__COMPROMISED)
        ret.restrictions |= KM_COMPROMISED_MAY_PROCESS;

    if (record->is_deleted)
        ret.restrictions |= KM_DELETED;
    if (ret.erase_ms != 0)
        ret.restrictions |= KM_AWAITS_ERASURE;
    return ret;
}

struct km_key_state km_store_key_state(struct km_store *store, const struct km_object *object)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_key_state ret = km_key_state(store->state, object);
    pthread_rwlock_unlock(&store->lock);
    return ret;
}

Kml__KeyStatus km_store_status(struct km_store *store, const uint8_t token_id[KM_ID_LEN],
                               struct km_state_name name)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);
    const Kml__KeyStatus status = km_state_entry_get(store->state, token, name);
    pthread_rwlock_unlock(&store->lock);
    return status;
}

Kml__KeyStatus km_store_value_status(struct km_store *store, const uint8_t token_id[KM_ID_LEN],
                                     struct km_fingerprint fingerprint)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);
    const Kml__KeyStatus status = km_state_entry_of_value(store->state, token, fingerprint);
    pthread_rwlock_unlock(&store->lock);
    return status;
}
