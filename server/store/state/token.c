/* SPDX-License-Identifier: Apache-2.0
 *
 * Tokens. Every request looks one up, so the entries of the table TOKENS are also kept decoded.
 * See state.h for the locking rules.
 */
#include "server/store/state/token.h"

#include "common/wire/message.h"

#include <assert.h>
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

struct km_token_state *km_token_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    struct km_token_state probe = {.n_classes = 0};

    if (id_len != KM_ID_LEN)
        return NULL;

    memcpy(probe.token.id, id, KM_ID_LEN);
    return KM_TREE_OF(km_tree_find(state->tokens, &probe.by_id, cmp_id), struct km_token_state,
                      by_id);
}

struct km_token_state *km_expect_token(const struct km_state *state, const ProtobufCBinaryData *id,
                                       uint64_t instance, struct km_outcome *ret)
{
    struct km_token_state *token = km_token_find(state, id->data, id->len);
    if (!token)
        km_refuse(ret, CKR_TOKEN_NOT_PRESENT, "no such token");
    else if (token->token.instance != instance)
        km_refuse(ret, CKR_FUNCTION_REJECTED, "the token was reinitialized concurrently");
    else
        return token;

    return NULL;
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

static Kml__Pin pin_message(const struct km_stored_verifier *verifier, uint64_t generation)
{
    Kml__Pin pin = KML__PIN__INIT;

    pin.verifier = km_bytes(verifier->value, KM_VERIFIER_LEN);
    pin.generation = generation;
    pin.made_in = verifier->made_in;
    pin.masked_in = verifier->masked_in;
    return pin;
}

/* A token as its table has it. It borrows from the token. */
struct encoded {
    Kml__Token entry;
    Kml__Pin so;
    Kml__Pin user;
};

static void encode(const struct km_token_state *token, struct encoded *ret)
{
    const struct km_token *from = &token->token;
    Kml__Token *entry = &ret->entry;

    ret->so = pin_message(&from->so_verifier, from->so_generation);
    ret->user = pin_message(&from->user_verifier, from->user_generation);
    if (!from->has_user_pin)
        ret->user.verifier.len = 0;

    kml__token__init(entry);
    entry->id = km_bytes(from->id, KM_ID_LEN);
    entry->slot = from->slot;
    entry->label = (char *)from->label;
    entry->serial = (char *)from->serial;
    entry->instance = from->instance;
    entry->owner = (char *)from->owner;
    entry->so = &ret->so;
    entry->user = &ret->user;
    entry->version = from->version;
    entry->is_strict = from->is_strict;
    entry->entry_set = token->entry_set;
    entry->officer = (char *)from->officer;
}

void km_token_save(struct km_state *state, struct km_token_state *token)
{
    struct encoded encoded;

    encode(token, &encoded);
    assert(km_token_find(state, token->token.id, KM_ID_LEN) == token);
    km_table_put(state, KM_TABLE_TOKENS, token->token.id, KM_ID_LEN, &encoded.entry.base);
    assert(state->tables[KM_TABLE_TOKENS].n == state->n_tokens);
}

bool km_token_is_saved(const struct km_state *state, const struct km_token_state *token)
{
    const Kml__Token *saved = km_table_get(state, KM_TABLE_TOKENS, token->token.id, KM_ID_LEN);
    ProtobufCBinaryData packed[2] = {{0}};
    struct encoded encoded;

    encode(token, &encoded);
    bool is_saved = saved && km_message_pack(&saved->base, &packed[0]) == KM_OK &&
                    km_message_pack(&encoded.entry.base, &packed[1]) == KM_OK &&
                    km_bytes_equal(packed[0], packed[1]);

    free(packed[0].data);
    free(packed[1].data);
    return is_saved;
}

void km_token_note_change(struct km_state *state, struct km_token_state *token)
{
    token->token.version++;
    km_token_save(state, token);
}

void km_token_add(struct km_state *state, struct km_token_state *token)
{
    km_tree_insert(&state->tokens, &token->by_id, cmp_id);
    km_tree_insert(&state->slots, &token->by_slot, cmp_slot);
    state->n_tokens++;
}

void km_token_drop(struct km_state *state, struct km_token_state *token)
{
    assert(token->n_classes == 0);
    km_table_remove(state, KM_TABLE_TOKENS, token->token.id, KM_ID_LEN);
    km_tree_remove(&state->tokens, &token->by_id, cmp_id);
    km_tree_remove(&state->slots, &token->by_slot, cmp_slot);
    state->n_tokens--;
    km_token_free(token);
}

void km_token_free(struct km_token_state *token)
{
    free(token->classes);
    free(token);
}

/* --- snapshots --- */

static bool copy_text(char *to, size_t size, const char *from)
{
    size_t len = strlen(from);
    if (len >= size)
        return false;

    memcpy(to, from, len);
    return true;
}

static void fill_verifier(struct km_stored_verifier *verifier, const Kml__Pin *from)
{
    memcpy(verifier->value, from->verifier.data, KM_VERIFIER_LEN);
    verifier->made_in = from->made_in;
    verifier->masked_in = from->masked_in;
}

static bool fill_token(struct km_token *token, const Kml__Token *from)
{
    if (from->id.len != KM_ID_LEN || !from->so || from->so->verifier.len != KM_VERIFIER_LEN ||
        !from->user)
        return false;
    if (from->user->verifier.len != 0 && from->user->verifier.len != KM_VERIFIER_LEN)
        return false;
    if (!copy_text(token->label, sizeof(token->label), from->label) ||
        !copy_text(token->serial, sizeof(token->serial), from->serial) ||
        !copy_text(token->owner, sizeof(token->owner), from->owner) ||
        !copy_text(token->officer, sizeof(token->officer), from->officer))
        return false;

    memcpy(token->id, from->id.data, KM_ID_LEN);
    token->slot = from->slot;
    token->instance = from->instance;
    token->version = from->version;
    token->is_strict = from->is_strict;

    fill_verifier(&token->so_verifier, from->so);
    token->so_generation = from->so->generation;
    token->user_generation = from->user->generation;
    token->has_user_pin = from->user->verifier.len > 0;
    if (token->has_user_pin)
        fill_verifier(&token->user_verifier, from->user);
    return true;
}

bool km_token_restore(struct km_state *state, ProtobufCBinaryData id, const Kml__Token *from)
{
    struct km_token_state token = {.entry_set = from->entry_set};

    if (km_bytes_cmp(id, from->id) != 0 || !fill_token(&token.token, from))
        return false;
    if (from->slot == 0 || from->slot >= state->next_slot || state->n_tokens >= KM_TOKENS_MAX)
        return false;
    if (km_tree_find(state->slots, &token.by_slot, cmp_slot))
        return false;

    km_token_add(state, memcpy(km_xcalloc(sizeof(token)), &token, sizeof(token)));
    return true;
}

/* --- readers --- */

bool km_store_token(struct km_store *store, const uint8_t id[KM_ID_LEN], struct km_token *ret)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, id, KM_ID_LEN);
    if (token) {
        *ret = token->token;
        if (store->state->cluster->history.len == KM_HISTORY_LEN)
            memcpy(ret->history, store->state->cluster->history.data, KM_HISTORY_LEN);
    }

    pthread_rwlock_unlock(&store->lock);
    return token != NULL;
}

enum km_err km_store_tokens(struct km_store *store, struct km_token **ret, size_t *ret_n)
{
    const struct km_token_state *token = NULL;

    pthread_rwlock_rdlock(&store->lock);
    size_t n = store->state->n_tokens;
    struct km_token *copies = n > 0 ? calloc(n, sizeof(*copies)) : NULL;
    for (size_t i = 0; copies && (token = km_token_next(store->state, token)); i++)
        copies[i] = token->token;
    pthread_rwlock_unlock(&store->lock);

    if (n > 0 && !copies)
        return KM_ERR_NOMEM;

    *ret = copies;
    *ret_n = n;
    return KM_OK;
}
