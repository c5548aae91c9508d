/* SPDX-License-Identifier: Apache-2.0
 *
 * The indexes and digest contributions of tokens and failed PIN attempts. command_token.c
 * decides which changes are allowed. Modified on the event loop thread under the store's write
 * lock; looked up under the read lock.
 */
#include "server/store/store_state.h"

#include <stdlib.h>
#include <string.h>

static int cmp_id(const struct km_tree_node *a, const struct km_tree_node *b)
{
    /* NOLINTNEXTLINE(clang-analyzer-core.NonNullParamChecker): it misreads KM_TREE_OF */
    return memcmp(KM_TREE_OF(a, struct km_token_state, by_id)->token.id,
                  KM_TREE_OF(b, struct km_token_state, by_id)->token.id, KM_ID_LEN);
}

static int cmp_slot(const struct km_tree_node *a, const struct km_tree_node *b)
{
    uint64_t left = KM_TREE_OF(a, struct km_token_state, by_slot)->token.slot;
    uint64_t right = KM_TREE_OF(b, struct km_token_state, by_slot)->token.slot;
    return (left > right) - (left < right);
}

static int cmp_attempts(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct km_pin_attempts *left = KM_TREE_OF(a, struct km_pin_attempts, node);
    const struct km_pin_attempts *right = KM_TREE_OF(b, struct km_pin_attempts, node);

    if (left->user_type != right->user_type)
        return left->user_type < right->user_type ? -1 : 1;
    return strcmp(left->identity, right->identity);
}

struct km_token_state *km_token_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    struct km_token_state probe = {.n_classes = 0};

    if (id_len != KM_ID_LEN)
        return NULL;

    memcpy(probe.token.id, id, KM_ID_LEN);
    return KM_TREE_OF(km_tree_find(state->tokens, &probe.by_id, cmp_id), struct km_token_state,
                      by_id);
}

const struct km_token_state *km_token_next(const struct km_state *state,
                                           const struct km_token_state *token)
{
    struct km_tree_node *node;

    if (token)
        node = km_tree_above(state->slots, &token->by_slot, false /* inclusive */, cmp_slot);
    else
        node = km_tree_first(state->slots);
    return KM_TREE_OF(node, struct km_token_state, by_slot);
}

size_t km_token_label_len(const char *label)
{
    size_t len = strlen(label);

    while (len > 0 && label[len - 1] == ' ')
        len--;
    return len;
}

bool km_token_label_equal(const char *a, const char *b)
{
    size_t len = km_token_label_len(a);

    return len == km_token_label_len(b) && memcmp(a, b, len) == 0;
}

static void hash_verifier(struct km_state *state, const struct km_stored_verifier *verifier,
                          size_t len)
{
    uint64_t generations = (uint64_t)verifier->made_in << 32 | verifier->masked_in;

    km_hash_bytes(state, verifier->value, len);
    if (generations != 0)
        km_hash_u64(state, generations);
}

static struct km_sum token_sum(struct km_state *state, const struct km_token *token)
{
    km_hash_begin(state, 'T');
    km_hash_bytes(state, token->id, sizeof(token->id));
    km_hash_u64(state, token->slot);
    km_hash_text(state, token->label);
    km_hash_text(state, token->serial);
    km_hash_u64(state, token->instance);
    km_hash_text(state, token->owner);
    km_hash_text(state, token->officer);
    hash_verifier(state, &token->so_verifier, KM_VERIFIER_LEN);
    km_hash_u64(state, token->so_generation);
    hash_verifier(state, &token->user_verifier, token->has_user_pin ? KM_VERIFIER_LEN : 0);
    km_hash_u64(state, token->user_generation);
    km_hash_u64(state, token->version);
    if (token->is_strict)
        km_hash_u64(state, token->is_strict);

    return km_hash_end(state);
}

static struct km_sum attempts_sum(struct km_state *state, const struct km_token_state *token,
                                  const struct km_pin_attempts *attempts)
{
    km_hash_begin(state, 'P');
    km_hash_bytes(state, token->token.id, sizeof(token->token.id));
    km_hash_text(state, attempts->identity);
    km_hash_u64(state, attempts->user_type);
    km_hash_u64(state, attempts->failed);
    km_hash_bytes(state, attempts->ids, attempts->n_ids * KM_ATTEMPT_LEN);
    return km_hash_end(state);
}

void km_token_digest_remove(struct km_state *state, const struct km_token_state *token)
{
    struct km_sum sum = token_sum(state, &token->token);
    km_sum_sub(&state->sum, &sum);
}

void km_token_digest_add(struct km_state *state, const struct km_token_state *token)
{
    struct km_sum sum = token_sum(state, &token->token);
    km_sum_add(&state->sum, &sum);
}

void km_token_add(struct km_state *state, struct km_token_state *token)
{
    km_tree_insert(&state->tokens, &token->by_id, cmp_id);
    km_tree_insert(&state->slots, &token->by_slot, cmp_slot);
    state->n_tokens++;
    km_token_digest_add(state, token);
}

void km_token_drop(struct km_state *state, struct km_token_state *token)
{
    km_token_digest_remove(state, token);
    km_tree_remove(&state->tokens, &token->by_id, cmp_id);
    km_tree_remove(&state->slots, &token->by_slot, cmp_slot);
    state->n_tokens--;
    km_token_free(token);
}

struct km_pin_attempts *km_pin_attempts_find(const struct km_token_state *token,
                                             const char *identity, uint64_t user_type)
{
    const struct km_pin_attempts probe = {.identity = (char *)(size_t)identity,
                                          .user_type = user_type};
    return KM_TREE_OF(km_tree_find(token->attempts, &probe.node, cmp_attempts),
                      struct km_pin_attempts, node);
}

struct km_pin_attempts *km_pin_attempts_first(const struct km_token_state *token,
                                              uint64_t user_type)
{
    const struct km_pin_attempts probe = {.identity = (char[]){""}, .user_type = user_type};
    struct km_tree_node *node =
        km_tree_above(token->attempts, &probe.node, true /* inclusive */, cmp_attempts);
    struct km_pin_attempts *attempts = KM_TREE_OF(node, struct km_pin_attempts, node);

    return attempts && attempts->user_type == user_type ? attempts : NULL;
}

struct failures_visitor {
    km_pin_failures_fn *visit;
    void *arg;
};

static void visit_attempts(void *arg, struct km_tree_node *node)
{
    const struct failures_visitor *visitor = arg;
    const struct km_pin_attempts *attempts = KM_TREE_OF(node, struct km_pin_attempts, node);

    visitor->visit(visitor->arg, attempts->identity, attempts->user_type, attempts->failed);
}

static void visit_token(void *arg, struct km_tree_node *node)
{
    km_tree_each(KM_TREE_OF(node, struct km_token_state, by_id)->attempts, visit_attempts, arg);
}

void km_store_each_pin_failures(struct km_store *store, const uint8_t *token_id,
                                km_pin_failures_fn *visit, void *arg)
{
    struct failures_visitor visitor = {visit, arg};

    pthread_rwlock_rdlock(&store->lock);
    if (token_id) {
        struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);

        if (token)
            visit_token(&visitor, &token->by_id);
    } else {
        km_tree_each(store->state->tokens, visit_token, &visitor);
    }

    pthread_rwlock_unlock(&store->lock);
}

uint32_t km_pin_attempts_counted(const struct km_pin_attempts *attempts,
                                 const uint8_t id[KM_ATTEMPT_LEN])
{
    for (uint32_t i = 0; attempts && i < attempts->n_ids; i++)
        if (!memcmp(attempts->ids[i], id, KM_ATTEMPT_LEN))
            return attempts->failed - i;
    return 0;
}

void km_pin_attempts_add(struct km_state *state, struct km_token_state *token,
                         struct km_pin_attempts *attempts)
{
    struct km_sum sum = attempts_sum(state, token, attempts);
    km_sum_add(&state->sum, &sum);
    km_tree_insert(&token->attempts, &attempts->node, cmp_attempts);
}

static void free_attempts(void *arg, struct km_tree_node *node)
{
    (void)arg;
    struct km_pin_attempts *attempts = KM_TREE_OF(node, struct km_pin_attempts, node);
    free(attempts->identity);
    free(attempts);
}

void km_pin_attempts_drop(struct km_state *state, struct km_token_state *token,
                          struct km_pin_attempts *attempts)
{
    struct km_sum sum = attempts_sum(state, token, attempts);

    km_sum_sub(&state->sum, &sum);
    km_tree_remove(&token->attempts, &attempts->node, cmp_attempts);
    free_attempts(NULL, &attempts->node);
}

void km_token_free(struct km_token_state *token)
{
    if (!token)
        return;

    km_tree_drain(&token->attempts, free_attempts, NULL);
    km_tombstone_free_all(token);
    free(token->classes);
    free(token);
}

void km_token_note_change(struct km_state *state, struct km_token_state *token)
{
    km_token_digest_remove(state, token);
    token->token.version++;
    km_token_digest_add(state, token);
}
