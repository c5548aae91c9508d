/* SPDX-License-Identifier: Apache-2.0
 *
 * The index of a token's keys by fingerprint. Keys with the same secret or public key share a
 * fingerprint, however they were created. A compromise affects all of them, so they are
 * suspended and revoked together.
 *
 * Invariant: every key with a fingerprint is in its token's by_fingerprint tree, ordered by
 * (fingerprint, public keys last, id). Modified under the store's write lock; read on any thread
 * under the read lock.
 */
#include "server/store/state/object.h"

#include <string.h>

static int compare_fingerprints(struct km_fingerprint a, struct km_fingerprint b)
{
    if (a.len != b.len)
        return a.len < b.len ? -1 : 1;
    return memcmp(a.data, b.data, a.len);
}

static int cmp_by_fingerprint(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct km_object *left = &KM_TREE_OF(a, struct km_record, by_fingerprint)->object;
    const struct km_object *right = &KM_TREE_OF(b, struct km_record, by_fingerprint)->object;
    int order = compare_fingerprints(left->fingerprint, right->fingerprint);

    if (order)
        return order;

    order = (left->class == CKO_PUBLIC_KEY) - (right->class == CKO_PUBLIC_KEY);
    if (order)
        return order;

    return memcmp(left->id, right->id, KM_ID_LEN);
}

void km_fingerprint_index_add(struct km_token_state *token, struct km_record *record)
{
    if (record->object.fingerprint.len)
        km_tree_insert(&token->by_fingerprint, &record->by_fingerprint, cmp_by_fingerprint);
}

void km_fingerprint_index_remove(struct km_token_state *token, struct km_record *record)
{
    if (record->object.fingerprint.len)
        km_tree_remove(&token->by_fingerprint, &record->by_fingerprint, cmp_by_fingerprint);
}

const struct km_record *km_fingerprint_next(const struct km_token_state *token,
                                            struct km_fingerprint fingerprint,
                                            const struct km_record *last)
{
    struct km_record first = {.object = {.fingerprint = fingerprint}};

    if (fingerprint.len == 0)
        return NULL;

    const struct km_record *probe = last ? last : &first;
    struct km_tree_node *node = km_tree_above(token->by_fingerprint, &probe->by_fingerprint,
                                              !last /* inclusive */, cmp_by_fingerprint);
    const struct km_record *record = KM_TREE_OF(node, struct km_record, by_fingerprint);
    bool is_match = record && !compare_fingerprints(record->object.fingerprint, fingerprint);

    return is_match ? record : NULL;
}

/* Like km_fingerprint_next, but ends before the public keys. */
static const struct km_record *next_secret_copy(const struct km_token_state *token,
                                                struct km_fingerprint fingerprint,
                                                const struct km_record *last)
{
    const struct km_record *record = km_fingerprint_next(token, fingerprint, last);

    return record && record->object.class != CKO_PUBLIC_KEY ? record : NULL;
}

bool km_fingerprint_has_copy(const struct km_token_state *token, const struct km_object *key)
{
    const struct km_record *record = NULL;

    while ((record = next_secret_copy(token, key->fingerprint, record)))
        if (memcmp(record->object.id, key->id, KM_ID_LEN) != 0)
            return true;

    return false;
}

const struct km_record *km_fingerprint_public_key(const struct km_token_state *token,
                                                  const struct km_record *key)
{
    const struct km_record *other = NULL;

    for (size_t i = 0; i < KM_OBJECTS_PER_COMMAND; i++) {
        other = km_fingerprint_next(token, key->object.fingerprint, other);
        if (!other ||
            (other->object.class == CKO_PUBLIC_KEY && other->label_hash == key->label_hash))
            return other;
    }

    return NULL;
}

bool km_store_has_copy(struct km_store *store, const struct km_object *key)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, key->token, KM_ID_LEN);
    bool has_copy = token && km_fingerprint_has_copy(token, key);
    pthread_rwlock_unlock(&store->lock);
    return has_copy;
}

const struct km_object *km_store_next_copy(struct km_store *store,
                                           const uint8_t token_id[KM_ID_LEN],
                                           struct km_fingerprint fingerprint,
                                           struct km_copy_cursor *cursor)
{
    struct km_record last = {.object = {.class = cursor->class, .fingerprint = fingerprint}};
    const struct km_record *after = cursor->is_started ? &last : NULL;

    memcpy(last.object.id, cursor->id, KM_ID_LEN);

    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);
    const struct km_record *record = NULL;
    if (token && cursor->skips_public_keys)
        record = next_secret_copy(token, fingerprint, after);
    else if (token)
        record = km_fingerprint_next(token, fingerprint, after);
    const struct km_object *copy = km_record_ref(record);
    pthread_rwlock_unlock(&store->lock);

    if (!copy)
        return NULL;

    cursor->is_started = true;
    cursor->class = copy->class;
    memcpy(cursor->id, copy->id, KM_ID_LEN);
    return copy;
}

/* Returns the first key that has the value of `fingerprint`, in any namespace or none. */
static const struct km_record *first_with_value(const struct km_token_state *token,
                                                struct km_fingerprint fingerprint)
{
    struct km_record first = {.object = {.fingerprint = {.len = KM_FINGERPRINT_LEN}}};

    memcpy(first.object.fingerprint.data, fingerprint.data, KM_FINGERPRINT_VALUE_LEN);

    struct km_tree_node *node = km_tree_above(token->by_fingerprint, &first.by_fingerprint,
                                              true /* inclusive */, cmp_by_fingerprint);
    const struct km_record *record = KM_TREE_OF(node, struct km_record, by_fingerprint);
    if (!record ||
        memcmp(record->object.fingerprint.data, fingerprint.data, KM_FINGERPRINT_VALUE_LEN) != 0)
        return NULL;

    return record;
}

const struct km_object *km_store_related_key(struct km_store *store,
                                             const uint8_t token_id[KM_ID_LEN],
                                             struct km_fingerprint fingerprint,
                                             uint32_t namespace_tag)
{
    const struct km_record *record = NULL;

    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);
    if (token && namespace_tag != 0)
        record =
            next_secret_copy(token, km_fingerprint_toggle_tag(fingerprint, namespace_tag), NULL);
    else if (token && fingerprint.len > 0)
        record = first_with_value(token, fingerprint);
    const struct km_object *key = km_record_ref(record);
    pthread_rwlock_unlock(&store->lock);
    return key;
}

bool km_state_locate_key(const struct km_state *state, struct km_state_name name,
                         struct km_key_location *ret)
{
    bool is_found = false;

    if (km_state_entries_locate_deleted(state, name, ret))
        return true;

    for (const struct km_token_state *token = km_token_next(state, NULL); token;
         token = km_token_next(state, token)) {
        if (km_state_entry_get(state, token, name).state != KML__KEY_STATUS__STATE__ACTIVE) {
            *ret = (struct km_key_location){.token = token->token, .is_revoked = true};
            return true;
        }

        const struct km_record *record =
            next_secret_copy(token, km_state_name_fingerprint(name), NULL);
        if (record && !is_found) {
            *ret = (struct km_key_location){.token = token->token};
            memcpy(ret->id, record->object.id, KM_ID_LEN);
            is_found = true;
        }
    }

    return is_found;
}

bool km_store_locate_key(struct km_store *store, struct km_state_name name,
                         struct km_key_location *ret)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_found = km_state_locate_key(store->state, name, ret);
    pthread_rwlock_unlock(&store->lock);
    return is_found;
}
