/* SPDX-License-Identifier: Apache-2.0
 *
 * A tombstone records that a key fingerprint is suspended or revoked, independently of any
 * object, so that importing or unwrapping the same key does not make it usable again. A token
 * has at most one for each fingerprint. A quota limits those that clients cause by retiring
 * versions.
 *
 * When a token is deleted, its tombstones wait in a table for the next token with the same label.
 *
 * Modified on the event loop thread under the store's write lock; looked up under the read lock.
 */
#include "server/store/store_state.h"

#include <stdlib.h>
#include <string.h>

static int cmp_tombstone(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return km_bytes_cmp(KM_TREE_OF(a, struct km_tombstone, node)->message.fingerprint,
                        KM_TREE_OF(b, struct km_tombstone, node)->message.fingerprint);
}

static struct km_sum tombstone_sum(struct km_state *state, const struct km_token_state *token,
                                   const struct km_tombstone *tombstone)
{
    km_hash_begin(state, 'D');
    km_hash_bytes(state, token->token.id, KM_ID_LEN);
    km_hash_bytes(state, tombstone->fingerprint, tombstone->message.fingerprint.len);
    km_hash_u64(state, tombstone->status.state);
    km_hash_u64(state, tombstone->status.may_process != 0);
    km_hash_u64(state, tombstone->status.since_ms);
    if (tombstone->status.is_processing_suspended)
        km_hash_u64(state, 1);

    return km_hash_end(state);
}

struct km_tombstone *km_tombstone_find(const struct km_token_state *token,
                                       struct km_fingerprint fingerprint)
{
    const struct km_tombstone probe = {
        .message.fingerprint = {fingerprint.len, (uint8_t *)(uintptr_t)fingerprint.data}};
    struct km_tree_node *node = km_tree_find(token->tombstones, &probe.node, cmp_tombstone);

    return KM_TREE_OF(node, struct km_tombstone, node);
}

void km_tombstone_put(struct km_state *state, struct km_token_state *token,
                      struct km_fingerprint fingerprint, const Kml__KeyStatus *status)
{
    struct km_tombstone *old = km_tombstone_find(token, fingerprint);
    if (old)
        km_tombstone_drop(state, token, old);

    struct km_tombstone *tombstone = km_xcalloc(sizeof(*tombstone) + fingerprint.len);
    memcpy(tombstone->fingerprint, fingerprint.data, fingerprint.len);
    tombstone->status = *status;
    kml__tombstone__init(&tombstone->message);
    tombstone->message.fingerprint = (ProtobufCBinaryData){fingerprint.len, tombstone->fingerprint};
    tombstone->message.status = &tombstone->status;

    struct km_sum sum = tombstone_sum(state, token, tombstone);
    km_sum_add(&state->sum, &sum);
    km_tree_insert(&token->tombstones, &tombstone->node, cmp_tombstone);
    token->n_tombstones++;
}

void km_tombstone_drop(struct km_state *state, struct km_token_state *token,
                       struct km_tombstone *tombstone)
{
    struct km_sum sum = tombstone_sum(state, token, tombstone);

    km_sum_sub(&state->sum, &sum);
    km_tree_remove(&token->tombstones, &tombstone->node, cmp_tombstone);
    token->n_tombstones--;
    free(tombstone);
}

static void free_tombstone(void *arg, struct km_tree_node *node)
{
    (void)arg;
    free(KM_TREE_OF(node, struct km_tombstone, node));
}

void km_tombstone_free_all(struct km_token_state *token)
{
    km_tree_drain(&token->tombstones, free_tombstone, NULL);
}

/* --- deleted tokens --- */

/* A key of the table DELETED_TOMBSTONES. */
struct deleted_key {
    uint8_t fingerprint[KM_FINGERPRINT_LEN];
    char label[sizeof(((struct km_token *)0)->label) - 1]; /* padded with zeros */
};

static struct deleted_key deleted_key_of(const struct km_token_state *token,
                                         const uint8_t fingerprint[KM_FINGERPRINT_LEN])
{
    struct deleted_key key = {0};

    memcpy(key.fingerprint, fingerprint, sizeof(key.fingerprint));
    memcpy(key.label, token->token.label, km_token_label_len(token->token.label));
    return key;
}

void km_tombstones_set_aside(struct km_state *state, struct km_token_state *token)
{
    while (token->tombstones) {
        struct km_tombstone *tombstone = KM_TREE_OF(token->tombstones, struct km_tombstone, node);
        struct deleted_key key = deleted_key_of(token, tombstone->fingerprint);

        km_table_put(state, KM_TABLE_DELETED_TOMBSTONES, &key, sizeof(key),
                     &tombstone->message.base);
        km_tombstone_drop(state, token, tombstone);
    }
}

/* Entries from a snapshot have not been validated. */
static bool is_valid_entry(ProtobufCBinaryData key, const Kml__Tombstone *tombstone)
{
    return key.len == sizeof(struct deleted_key) &&
           tombstone->fingerprint.len == KM_FINGERPRINT_LEN && tombstone->status &&
           km_status_is_valid(tombstone->status);
}

struct inheritance {
    struct km_state *state;
    struct km_token_state *token;
};

static bool inherit_entry(void *arg, ProtobufCBinaryData key, const void *value)
{
    const struct inheritance *to = arg;
    const Kml__Tombstone *tombstone = value;

    if (!is_valid_entry(key, tombstone))
        return true;

    struct km_fingerprint fingerprint = km_fingerprint_from(tombstone->fingerprint);
    struct deleted_key own = deleted_key_of(to->token, fingerprint.data);
    if (memcmp(key.data, &own, sizeof(own)) != 0)
        return true;

    Kml__KeyStatus status = km_fingerprint_status(to->token, fingerprint);
    if (km_status_is_stricter(tombstone->status, &status))
        km_tombstone_put(to->state, to->token, fingerprint, tombstone->status);

    km_table_remove(to->state, KM_TABLE_DELETED_TOMBSTONES, &own, sizeof(own));
    return true;
}

void km_tombstones_inherit(struct km_state *state, struct km_token_state *token)
{
    const char *label = token->token.label;

    /* Clients can initialize tokens at will, so visit the table only once for each deletion. */
    if (km_count(state, KM_COUNT_DELETED_TOMBSTONES, label, km_token_label_len(label)) == 0)
        return;

    km_table_each(state, KM_TABLE_DELETED_TOMBSTONES, inherit_entry,
                  &(struct inheritance){state, token});
}

struct search {
    struct km_fingerprint fingerprint;
    const struct deleted_key *found;
};

static bool search_entry(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct search *search = arg;

    if (is_valid_entry(key, value) &&
        memcmp(key.data, search->fingerprint.data, KM_FINGERPRINT_LEN) == 0)
        search->found = (const struct deleted_key *)key.data;
    return false;
}

bool km_tombstones_locate_deleted(const struct km_state *state, struct km_fingerprint fingerprint,
                                  struct km_key_location *ret)
{
    struct search search = {.fingerprint = fingerprint};
    struct deleted_key first = {0};

    memcpy(first.fingerprint, fingerprint.data, sizeof(first.fingerprint));
    if (fingerprint.len > 0)
        km_table_each_from(state, KM_TABLE_DELETED_TOMBSTONES,
                           (ProtobufCBinaryData){sizeof(first), (uint8_t *)&first}, search_entry,
                           &search);
    if (!search.found)
        return false;

    *ret = (struct km_key_location){.is_revoked = true};
    memcpy(ret->token.label, search.found->label, sizeof(search.found->label));
    return true;
}
