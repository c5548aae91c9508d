/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the table of identities. A certificate of the offline CA is valid unless the table revokes
 * it. One that the cluster issued is valid only if the table lists its key, so a copy of the
 * issuing key admits nobody. See store_state.h for the locking rules.
 */
#include "server/store/store_identity.h"

#include "common/wire/message.h"
#include "server/store/store_state.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

Kml__Credential km_credential_of(const struct km_identity *identity)
{
    Kml__Credential credential = KML__CREDENTIAL__INIT;

    credential.who = (char *)identity->who;
    credential.key = km_bytes(identity->tls_key, KM_TLS_KEY_LEN);
    credential.is_enrolled = identity->is_enrolled;
    return credential;
}

const Kml__Identity *km_identity_find(const struct km_state *state, const char *who)
{
    return km_table_get(state, KM_TABLE_IDENTITIES, who, strlen(who));
}

Kml__IdentityKey *km_identity_key(const Kml__Identity *record, ProtobufCBinaryData key)
{
    for (size_t i = 0; record && i < record->n_keys; i++)
        if (km_bytes_cmp(record->keys[i]->key, key) == 0)
            return record->keys[i];
    return NULL;
}

/* Revoking a name revokes each of its known keys, so a key that is not was enrolled later. */
static bool is_revoked(const struct km_state *state, const char *who, ProtobufCBinaryData key)
{
    const Kml__Identity *record = km_identity_find(state, who);
    const Kml__IdentityKey *entry = km_identity_key(record, key);

    return entry ? entry->revocation != NULL : record && record->revocation;
}

bool km_invitation_is_open(const struct km_state *state, const Kml__Invitation *invitation)
{
    return invitation && state->time_ms < invitation->expires_ms && invitation->inviter &&
           !is_revoked(state, invitation->inviter->who, invitation->inviter->key);
}

static bool is_invited(const struct km_state *state, const Kml__Invitation *invitation,
                       ProtobufCBinaryData key)
{
    return km_invitation_is_open(state, invitation) && km_bytes_cmp(invitation->key, key) == 0;
}

struct invitation_search {
    const struct km_state *state;
    ProtobufCBinaryData key;
    const Kml__ServerInvitation *found;
};

static bool match_invitation(void *arg, ProtobufCBinaryData name, const void *value)
{
    struct invitation_search *search = arg;
    const Kml__ServerInvitation *record = value;

    (void)name;
    if (is_invited(search->state, record->invitation, search->key))
        search->found = record;
    return !search->found;
}

const Kml__ServerInvitation *km_server_invitation_find(const struct km_state *state,
                                                       const Kml__Credential *credential)
{
    struct invitation_search search = {.state = state, .key = credential->key};

    if (credential->is_enrolled && strcmp(credential->who, KM_JOINING_WHO) == 0)
        km_table_each(state, KM_TABLE_SERVER_INVITATIONS, match_invitation, &search);
    return search.found;
}

enum km_standing km_identity_standing(const struct km_state *state,
                                      const Kml__Credential *credential)
{
    if (!credential->is_enrolled)
        return is_revoked(state, credential->who, credential->key) ? KM_STANDING_REVOKED
                                                                   : KM_STANDING_ACTIVE;

    const Kml__Identity *record = km_identity_find(state, credential->who);
    const Kml__IdentityKey *entry = km_identity_key(record, credential->key);

    if (entry && entry->revocation)
        return KM_STANDING_REVOKED;
    if (entry && entry->is_enrolled)
        return KM_STANDING_ACTIVE;
    if (record && is_invited(state, record->invitation, credential->key))
        return KM_STANDING_INVITED;
    return km_server_invitation_find(state, credential) ? KM_STANDING_JOINING : KM_STANDING_UNKNOWN;
}

static bool may_be_forgotten(const Kml__Identity *record, const Kml__IdentityKey *entry)
{
    if (entry->is_enrolled)
        return entry->revocation != NULL;
    return !entry->revocation || record->revocation;
}

int km_identity_free_position(const Kml__Identity *record)
{
    int oldest = -1;

    if (record->n_keys < KM_IDENTITY_KEYS_MAX)
        return (int)record->n_keys;

    for (int i = 0; i < KM_IDENTITY_KEYS_MAX; i++)
        if (may_be_forgotten(record, record->keys[i]) &&
            (oldest < 0 || record->keys[i]->not_after_s < record->keys[oldest]->not_after_s))
            oldest = i;
    return oldest;
}

/* A key displaces only one that expires earlier, so that many keys cannot cause endless writes. */
bool km_identity_is_sighting_new(const struct km_state *state, const Kml__Sighting *sighting)
{
    const Kml__Credential *credential = sighting->credential;

    if (km_identity_standing(state, credential) != KM_STANDING_ACTIVE)
        return false;

    const Kml__Identity *record = km_identity_find(state, credential->who);
    if (!record) {
        bool is_client = strncmp(credential->who, "client/", strlen("client/")) == 0;

        return km_count(state, KM_COUNT_IDENTITIES, "", 0) <
               (is_client ? KM_IDENTITIES_MAX : KM_IDENTITIES_ADMINISTRATORS_MAX);
    }

    /* A certificate that was issued under a fast clock gives way to an earlier one. */
    const Kml__IdentityKey *entry = km_identity_key(record, credential->key);
    if (entry)
        return entry->not_after_s < sighting->not_after_s ||
               MAX(sighting->not_before_s, state->time_ms / 1000) < entry->not_before_s;

    int position = km_identity_free_position(record);
    return position >= 0 && ((size_t)position == record->n_keys ||
                             record->keys[position]->not_after_s < sighting->not_after_s);
}

/* --- for readers --- */

enum km_standing km_store_standing(struct km_store *store, const Kml__Credential *credential)
{
    pthread_rwlock_rdlock(&store->lock);
    enum km_standing standing = km_identity_standing(store->state, credential);
    pthread_rwlock_unlock(&store->lock);
    return standing;
}

Kml__ServerInvitation *km_store_server_invitation(struct km_store *store,
                                                  const Kml__Credential *credential)
{
    Kml__ServerInvitation *copy = NULL;

    pthread_rwlock_rdlock(&store->lock);
    const Kml__ServerInvitation *record = km_server_invitation_find(store->state, credential);
    if (record) {
        uint8_t *packed = km_xcalloc(kml__server_invitation__get_packed_size(record));
        size_t len = kml__server_invitation__pack(record, packed);

        copy = kml__server_invitation__unpack(NULL, len, packed);
        free(packed);
    }

    pthread_rwlock_unlock(&store->lock);
    return copy;
}

struct km_validity km_identity_validity(const Kml__Identity *record, const uint8_t *pinned)
{
    const ProtobufCBinaryData key = km_bytes(pinned, KM_TLS_KEY_LEN);
    struct km_validity last = {0};

    for (size_t i = 0; i < record->n_keys; i++) {
        const Kml__IdentityKey *entry = record->keys[i];
        const struct km_validity validity = {(long long)entry->not_before_s,
                                             (long long)entry->not_after_s};

        if (entry->revocation)
            continue;
        if (pinned && km_bytes_cmp(entry->key, key) == 0)
            return validity;
        if (validity.end_s > last.end_s)
            last = validity;
    }

    return last;
}

bool km_store_is_revoked(struct km_store *store, const char *who, const uint8_t key[KM_TLS_KEY_LEN])
{
    ProtobufCBinaryData bytes = km_bytes(key, key ? KM_TLS_KEY_LEN : 0);

    pthread_rwlock_rdlock(&store->lock);
    bool result = is_revoked(store->state, who, bytes);
    pthread_rwlock_unlock(&store->lock);
    return result;
}

bool km_store_is_sighting_new(struct km_store *store, const Kml__Sighting *sighting)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_new = km_identity_is_sighting_new(store->state, sighting);
    pthread_rwlock_unlock(&store->lock);
    return is_new;
}
