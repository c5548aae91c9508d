/* SPDX-License-Identifier: Apache-2.0
 *
 * A tombstone records that a key fingerprint is suspended or revoked, independently of any
 * object, so that importing or unwrapping the same key does not make it usable again. A token
 * has at most one for each fingerprint that an operator or officer has suspended or revoked, so
 * clients cannot create an unbounded number.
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
}

void km_tombstone_drop(struct km_state *state, struct km_token_state *token,
                       struct km_tombstone *tombstone)
{
    struct km_sum sum = tombstone_sum(state, token, tombstone);

    km_sum_sub(&state->sum, &sum);
    km_tree_remove(&token->tombstones, &tombstone->node, cmp_tombstone);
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
