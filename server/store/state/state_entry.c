/* SPDX-License-Identifier: Apache-2.0
 *
 * A state entry records that a key is suspended or revoked. It is the only place of that state, and
 * outlasts the key's objects, so that importing, unwrapping or restoring the key does not make it
 * usable again. A quota limits the entries that clients cause by retiring versions.
 *
 * When a token is deleted, its entries wait for the next token with the same label. They are
 * stored under the number of a set, so that they can change hands without being rewritten. A new
 * set is numbered like its token's slot, which is never used again.
 *
 * Invariant: each set belongs to one token or to one entry of the table DELETED_TOKENS, and no
 * token has the label of such an entry.
 *
 * Modified on the event loop thread under the store's write lock; looked up under the read lock.
 */
#include "server/store/state/object.h"

#include <assert.h>
#include <endian.h>
#include <string.h>
#include <sys/param.h>

bool km_status_is_valid(const Kml__KeyStatus *status)
{
    return !status || (status->state > KML__KEY_STATUS__STATE__ACTIVE &&
                       status->state <= KML__KEY_STATUS__STATE__COMPROMISED);
}

Kml__KeyStatus km_status_tighten(Kml__KeyStatus a, Kml__KeyStatus b)
{
    Kml__KeyStatus later = b.state > a.state ? b : a;
    const Kml__KeyStatus earlier = b.state > a.state ? a : b;

    later.is_whole_key |= earlier.is_whole_key;
    if (earlier.state == KML__KEY_STATUS__STATE__ACTIVE || earlier.may_process)
        return later;

    /* If only a suspension forbids processing, record that, so that resuming the key allows it. */
    bool is_suspension =
        earlier.is_processing_suspended ||
        (earlier.state == KML__KEY_STATUS__STATE__SUSPENDED && later.state > earlier.state);

    later.is_processing_suspended =
        is_suspension && (later.may_process || later.is_processing_suspended);
    later.may_process = false;
    return later;
}

static const Kml__KeyStatus *find_in_set(const struct km_state *state, uint64_t set,
                                         struct km_state_name name)
{
    const struct km_state_entry_key key = {htobe64(set), name};

    return km_table_get(state, KM_TABLE_STATE_ENTRIES, &key, sizeof(key));
}

Kml__KeyStatus km_state_entry_get(const struct km_state *state, const struct km_token_state *token,
                                  struct km_state_name name)
{
    const Kml__KeyStatus *entry = token ? find_in_set(state, token->entry_set, name) : NULL;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    /* A reader can still hold a revoked key of a token that has just been deleted. */
    if (!token)
        status.state = KML__KEY_STATUS__STATE__SUSPENDED;
    return entry ? *entry : status;
}

Kml__KeyStatus km_state_entry_of_value(const struct km_state *state,
                                       const struct km_token_state *token,
                                       struct km_fingerprint fingerprint)
{
    const struct km_state_name name = km_state_name_of(fingerprint, NULL);
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    if (!token || fingerprint.len == 0)
        return km_state_entry_get(state, token, name);

    struct km_state_entry_key key = {htobe64(token->entry_set), name};
    const size_t tag_len = KM_FINGERPRINT_LEN - KM_FINGERPRINT_VALUE_LEN;

    memset(key.name.id + KM_FINGERPRINT_VALUE_LEN, 0, tag_len);
    for (bool is_first = true;; is_first = false) {
        const Kml__KeyStatus *entry = km_table_seek(state, KM_TABLE_STATE_ENTRIES, &key,
                                                    sizeof(key), sizeof(key) - tag_len, is_first);
        if (!entry)
            return status;

        status = km_status_tighten(status, *entry);
    }
}

void km_state_entry_put(struct km_state *state, struct km_token_state *token,
                        struct km_state_name name, const Kml__KeyStatus *status)
{
    const struct km_state_entry_key key = {htobe64(token->entry_set), name};

    assert(name.kind != 0);
    if (status->state == KML__KEY_STATUS__STATE__ACTIVE)
        km_table_remove(state, KM_TABLE_STATE_ENTRIES, &key, sizeof(key));
    else
        km_table_put(state, KM_TABLE_STATE_ENTRIES, &key, sizeof(key), &status->base);
}

uint64_t km_state_entries_count(const struct km_state *state, uint64_t set)
{
    const uint64_t key = htobe64(set);

    return km_count(state, KM_COUNT_STATE_ENTRIES, &key, sizeof(key));
}

/* --- deleted tokens --- */

static const Kml__Token *find_deleted(const struct km_state *state, const char *label)
{
    return km_table_get(state, KM_TABLE_DELETED_TOKENS, label, km_token_label_len(label));
}

void km_state_entries_set_aside(struct km_state *state, struct km_token_state *token)
{
    const char *label = token->token.label;
    Kml__Token deleted = KML__TOKEN__INIT;

    if (km_state_entries_count(state, token->entry_set) == 0)
        return;

    deleted.entry_set = token->entry_set;
    km_table_put(state, KM_TABLE_DELETED_TOKENS, label, km_token_label_len(label), &deleted.base);
}

bool km_state_entries_check_label(const struct km_state *state, const struct km_token_state *token,
                                  const char *label, struct km_outcome *ret)
{
    const Kml__Token *deleted = find_deleted(state, label);

    if (!deleted || km_state_entries_count(state, deleted->entry_set) <= KM_STEPS_PER_COMMAND ||
        km_state_entries_count(state, token->entry_set) <= KM_STEPS_PER_COMMAND)
        return true;

    return km_refuse(
        ret, CKR_ARGUMENTS_BAD,
        "this token and a deleted one with that label each have over %d revoked keys" KM_REMEDY
        "choose another label, or create a new token",
        KM_STEPS_PER_COMMAND);
}

/* Moves the state entries of `set` to the token. Of two for one name, the stricter stays. */
static void merge_set(struct km_state *state, struct km_token_state *token, uint64_t set)
{
    struct km_state_entry_key key = {.set = htobe64(set)};
    const Kml__KeyStatus *status;

    while ((status = km_table_seek(state, KM_TABLE_STATE_ENTRIES, &key, sizeof(key),
                                   KM_ENTRY_SET_LEN, true /* is_inclusive */))) {
        const Kml__KeyStatus merged =
            km_status_tighten(km_state_entry_get(state, token, key.name), *status);

        km_state_entry_put(state, token, key.name, &merged);
        km_table_remove(state, KM_TABLE_STATE_ENTRIES, &key, sizeof(key));
    }

    assert(km_state_entries_count(state, set) == 0);
}

void km_state_entries_inherit(struct km_state *state, struct km_token_state *token)
{
    const char *label = token->token.label;
    const Kml__Token *deleted = find_deleted(state, label);

    assert(token->n_classes == 0);
    if (!deleted)
        return;

    /* Keep the larger set, so that only the smaller one is visited. */
    uint64_t other = deleted->entry_set;
    if (km_state_entries_count(state, other) > km_state_entries_count(state, token->entry_set)) {
        other = token->entry_set;
        token->entry_set = deleted->entry_set;
    }

    merge_set(state, token, other);
    km_table_remove(state, KM_TABLE_DELETED_TOKENS, label, km_token_label_len(label));
}

bool km_state_entries_locate_deleted(const struct km_state *state, struct km_state_name name,
                                     struct km_key_location *ret)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_DELETED_TOKENS};
    const Kml__Token *deleted;

    while ((deleted = km_table_next(state, &cursor))) {
        if (!find_in_set(state, deleted->entry_set, name))
            continue;

        *ret = (struct km_key_location){.is_revoked = true};
        memcpy(ret->token.label, cursor.key.data,
               MIN(cursor.key.len, sizeof(ret->token.label) - 1));
        return true;
    }

    return false;
}
