/* SPDX-License-Identifier: Apache-2.0
 *
 * A tombstone records that a key fingerprint is suspended or revoked, independently of any
 * object, so that importing or unwrapping the same key does not make it usable again. A token
 * has at most one for each fingerprint. A quota limits those that clients cause by retiring
 * versions.
 *
 * When a token is deleted, its tombstones wait for the next token with the same label. Their holder
 * is a km_token_state in km_state.deleted that has only a label, and slot 0. The digest covers the
 * sum of each set of tombstones, so that a whole set can move without being hashed again.
 *
 * Modified on the event loop thread under the store's write lock; looked up under the read lock.
 */
#include "server/store/store_state.h"

#include "common/wire/message.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

static int cmp_tombstone(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return km_bytes_cmp(KM_TREE_OF(a, struct km_tombstone, node)->message.fingerprint,
                        KM_TREE_OF(b, struct km_tombstone, node)->message.fingerprint);
}

static struct km_sum tombstone_sum(struct km_state *state, const struct km_tombstone *tombstone)
{
    km_hash_begin(state, 'D');
    km_hash_bytes(state, tombstone->fingerprint, tombstone->message.fingerprint.len);
    km_hash_u64(state, tombstone->status.state);
    km_hash_u64(state, tombstone->status.may_process != 0);
    km_hash_u64(state, tombstone->status.since_ms);
    if (tombstone->status.is_processing_suspended)
        km_hash_u64(state, 1);

    return km_hash_end(state);
}

/* `update` is km_sum_sub before a change of the token's tombstones, and km_sum_add after it. */
static void update_digest(struct km_state *state, const struct km_token_state *token,
                          void (*update)(struct km_sum *sum, const struct km_sum *term))
{
    if (token->n_tombstones == 0)
        return;

    km_hash_begin(state, 'S');
    km_hash_u64(state, token->token.slot);
    if (token->token.slot == 0)
        km_hash_bytes(state, token->token.label, strlen(token->token.label));
    for (size_t i = 0; i < sizeof(struct km_sum) / sizeof(uint64_t); i++)
        km_hash_u64(state, token->tombstone_sum.word[i]);

    struct km_sum term = km_hash_end(state);
    update(&state->sum, &term);
}

struct km_fingerprint km_tombstone_name(const uint8_t id[KM_ID_LEN],
                                        struct km_fingerprint fingerprint)
{
    if (fingerprint.len > 0)
        return fingerprint;
    return km_fingerprint_from(km_bytes(id, KM_ID_LEN));
}

struct km_tombstone *km_tombstone_find(const struct km_token_state *token,
                                       struct km_fingerprint fingerprint)
{
    const struct km_tombstone probe = {
        .message.fingerprint = {fingerprint.len, (uint8_t *)fingerprint.data}};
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
    tombstone->message.fingerprint = km_bytes(tombstone->fingerprint, fingerprint.len);
    tombstone->message.status = &tombstone->status;

    struct km_sum sum = tombstone_sum(state, tombstone);
    update_digest(state, token, km_sum_sub);
    km_sum_add(&token->tombstone_sum, &sum);
    km_tree_insert(&token->tombstones, &tombstone->node, cmp_tombstone);
    token->n_tombstones++;
    update_digest(state, token, km_sum_add);
}

void km_tombstone_drop(struct km_state *state, struct km_token_state *token,
                       struct km_tombstone *tombstone)
{
    struct km_sum sum = tombstone_sum(state, tombstone);

    update_digest(state, token, km_sum_sub);
    km_sum_sub(&token->tombstone_sum, &sum);
    km_tree_remove(&token->tombstones, &tombstone->node, cmp_tombstone);
    token->n_tombstones--;
    update_digest(state, token, km_sum_add);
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

static int cmp_holder(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct km_token_state *left = KM_TREE_OF(a, struct km_token_state, by_id);
    const struct km_token_state *right = KM_TREE_OF(b, struct km_token_state, by_id);

    assert(left && right);
    return strcmp(left->token.label, right->token.label);
}

static struct km_token_state *find_holder(const struct km_state *state, const char *label)
{
    struct km_token_state probe = {0};

    memcpy(probe.token.label, label, km_token_label_len(label));
    return KM_TREE_OF(km_tree_find(state->deleted, &probe.by_id, cmp_holder), struct km_token_state,
                      by_id);
}

struct km_token_state *km_tombstones_get_or_add_holder(struct km_state *state, const char *label)
{
    struct km_token_state *holder = find_holder(state, label);
    if (holder)
        return holder;

    holder = km_xcalloc(sizeof(*holder));
    memcpy(holder->token.label, label, km_token_label_len(label));
    km_tree_insert(&state->deleted, &holder->by_id, cmp_holder);
    return holder;
}

static void assign_set(struct km_state *state, struct km_token_state *to,
                       const struct km_token_state *from)
{
    update_digest(state, to, km_sum_sub);
    to->tombstones = from->tombstones;
    to->n_tombstones = from->n_tombstones;
    to->tombstone_sum = from->tombstone_sum;
    update_digest(state, to, km_sum_add);
}

/* Visits only the smaller of the two sets. Neither token has objects. */
static void move_all(struct km_state *state, struct km_token_state *to, struct km_token_state *from)
{
    if (from->n_tombstones > to->n_tombstones) {
        const struct km_token_state smaller = *to;

        assign_set(state, to, from);
        assign_set(state, from, &smaller);
    }

    while (from->tombstones) {
        struct km_tombstone *tombstone = KM_TREE_OF(from->tombstones, struct km_tombstone, node);
        struct km_fingerprint fingerprint = km_fingerprint_from(tombstone->message.fingerprint);
        Kml__KeyStatus status = km_fingerprint_status(to, fingerprint);

        if (km_status_is_stricter(&tombstone->status, &status))
            km_tombstone_put(state, to, fingerprint, &tombstone->status);
        km_tombstone_drop(state, from, tombstone);
    }
}

void km_tombstones_set_aside(struct km_state *state, struct km_token_state *token)
{
    if (token->tombstones)
        move_all(state, km_tombstones_get_or_add_holder(state, token->token.label), token);
}

bool km_tombstones_check_label(const struct km_state *state, const struct km_token_state *token,
                               const char *label, struct km_outcome *ret)
{
    const struct km_token_state *holder = find_holder(state, label);

    if (!holder || MIN(holder->n_tombstones, token->n_tombstones) <= KM_STEPS_PER_COMMAND)
        return true;

    return km_refuse(ret, CKR_ARGUMENTS_BAD,
                     "this token and a deleted one with that label each have over %d revoked keys; "
                     "choose another label, or create a new token",
                     KM_STEPS_PER_COMMAND);
}

void km_tombstones_inherit(struct km_state *state, struct km_token_state *token)
{
    struct km_token_state *holder = find_holder(state, token->token.label);
    if (!holder)
        return;

    move_all(state, token, holder);
    km_tree_remove(&state->deleted, &holder->by_id, cmp_holder);
    km_token_free(holder);
}

bool km_tombstones_locate_deleted(const struct km_state *state, struct km_fingerprint fingerprint,
                                  struct km_key_location *ret)
{
    for (struct km_tree_node *node = km_tree_first(state->deleted); node;
         node = km_tree_above(state->deleted, node, false /* is_inclusive */, cmp_holder)) {
        const struct km_token_state *holder = KM_TREE_OF(node, struct km_token_state, by_id);

        if (km_tombstone_find(holder, fingerprint)) {
            *ret = (struct km_key_location){.token = holder->token, .is_revoked = true};
            return true;
        }
    }

    return false;
}
