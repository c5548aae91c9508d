/* SPDX-License-Identifier: Apache-2.0
 *
 * Tokens. Every request looks one up, so the entries of the table TOKENS are also kept decoded.
 * Invariant: between commands, each km_token_state equals its entry. See store_state.h for the
 * locking rules.
 */
#include "server/store/state_object.h"
#include "server/store/state_token.h"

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

void km_token_save(struct km_state *state, struct km_token_state *token)
{
    struct km_token *from = &token->token;
    Kml__Token entry = KML__TOKEN__INIT;
    Kml__Pin so = pin_message(&from->so_verifier, from->so_generation);
    Kml__Pin user = pin_message(&from->user_verifier, from->user_generation);

    if (!from->has_user_pin)
        user.verifier.len = 0;

    entry.id = km_bytes(from->id, KM_ID_LEN);
    entry.slot = from->slot;
    entry.label = from->label;
    entry.serial = from->serial;
    entry.instance = from->instance;
    entry.owner = from->owner;
    entry.so = &so;
    entry.user = &user;
    entry.version = from->version;
    entry.is_strict = from->is_strict;
    entry.entry_set = token->entry_set;
    entry.officer = from->officer;

    assert(km_token_find(state, from->id, KM_ID_LEN) == token);
    km_table_put(state, KM_TABLE_TOKENS, from->id, KM_ID_LEN, &entry.base);
    assert(state->tables[KM_TABLE_TOKENS].n == state->n_tokens);
}

void km_token_note_change(struct km_state *state, struct km_token_state *token)
{
    token->token.version++;
    km_token_save(state, token);
}

static void token_add(struct km_state *state, struct km_token_state *token)
{
    km_tree_insert(&state->tokens, &token->by_id, cmp_id);
    km_tree_insert(&state->slots, &token->by_slot, cmp_slot);
    state->n_tokens++;
}

static void token_drop(struct km_state *state, struct km_token_state *token)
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
    if (!token)
        return;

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

    token_add(state, memcpy(km_xcalloc(sizeof(token)), &token, sizeof(token)));
    return true;
}

/* --- commands --- */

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

static void set_text(char *to, size_t size, const char *from)
{
    size_t len = strlen(from);
    assert(len < size);
    memset(to, 0, size);
    memcpy(to, from, len);
}

/* Strips the padding, so that the settings for a label apply to every token that appears to have
 * that label. */
static void set_label(struct km_token *token, const char *label)
{
    set_text(token->label, sizeof(token->label), label);
    token->label[km_token_label_len(label)] = '\0';
}

/* Returns true if no token other than `self` (may be NULL) has the label; else refuses. */
static bool is_label_free(const struct km_state *state, const char *label,
                          const struct km_token_state *self, struct km_outcome *ret)
{
    const struct km_token_state *token = NULL;

    while ((token = km_token_next(state, token)))
        if (token != self && km_token_label_equal(token->token.label, label))
            return km_refuse(ret, CKR_ARGUMENTS_BAD,
                             "another token has this label; choose a different one");

    return true;
}

/* Returns the role and name of the command's actor if that is an officer, or else "". */
static const char *officer_of(const Kml__Command *command)
{
    const char *who = command->actor ? command->actor->who : "";

    if (!km_has_role(who, KM_ROLE_OFFICER) || !km_text_fits(who, KM_WHO_MAX - 1))
        return "";
    return who;
}

static bool token_create(struct km_state *state, const Kml__TokenInit *body, struct km_outcome *ret)
{
    if (body->slot != 0 && body->slot != state->next_slot)
        return km_refuse(ret, CKR_SLOT_ID_INVALID,
                         "another token has taken this slot; list the slots again");
    if (body->id.len != KM_ID_LEN || km_token_find(state, body->id.data, body->id.len))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the token id is invalid or already in use");
    if (!km_text_fits(body->serial, sizeof(((struct km_token *)0)->serial) - 1))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "serial number empty or too long");
    if (body->user_verifier.len != 0 && body->user_verifier.len != KM_VERIFIER_LEN)
        return km_refuse(ret, CKR_PIN_INVALID, "the user PIN has no verifier");
    if (state->n_tokens >= KM_TOKENS_MAX)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "the cluster has too many tokens; an officer can delete some");
    if (!is_label_free(state, body->label, NULL, ret) ||
        !km_quota_allows_token(state, body->owner, officer_of(state->command), ret))
        return false;

    struct km_token_state *token = km_xcalloc(sizeof(*token));
    memcpy(token->token.id, body->id.data, KM_ID_LEN);
    token->token.slot = state->next_slot++;
    token->entry_set = token->token.slot;
    token->token.instance = 1;
    token->token.so_generation = 1;
    km_verifier_set(state, &token->token.so_verifier, body->so->verifier);
    set_label(&token->token, body->label);
    set_text(token->token.serial, sizeof(token->token.serial), body->serial);
    set_text(token->token.owner, sizeof(token->token.owner), body->owner);
    set_text(token->token.officer, sizeof(token->token.officer), officer_of(state->command));

    if (body->user_verifier.len > 0) {
        token->token.has_user_pin = true;
        token->token.user_generation = 1;
        km_verifier_set(state, &token->token.user_verifier, body->user_verifier);
    }

    token_add(state, token);
    km_state_entries_inherit(state, token);
    km_token_note_change(state, token);
    km_outcome_add_id(ret, token->token.id);
    return true;
}

/* An erasure was authorized for the objects that the token had at `version` (0: any). */
static bool expect_version(const struct km_token_state *token, uint64_t version,
                           struct km_outcome *ret)
{
    if (version != 0 && version != token->token.version)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the token was changed concurrently");
    return true;
}

/* Keeps the token's id, slot and serial number, and removes its contents. */
static bool token_reinit(struct km_state *state, const Kml__TokenInit *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->id, body->expect_instance, ret);
    if (!token || !expect_version(token, body->expect_version, ret))
        return false;
    if (body->slot != token->token.slot)
        return km_refuse(ret, CKR_SLOT_ID_INVALID, "the token is in another slot");
    if (body->so->generation != 0 && body->so->generation != token->token.so_generation + 1)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the SO PIN was changed concurrently");
    if (!is_label_free(state, body->label, token, ret) ||
        !km_state_entries_check_label(state, token, body->label, ret))
        return false;

    km_token_clear(state, token);
    token->token.instance++;
    token->token.so_generation++;
    token->token.user_generation++;
    token->token.has_user_pin = false;
    memset(&token->token.user_verifier, 0, sizeof(token->token.user_verifier));
    km_verifier_set(state, &token->token.so_verifier, body->so->verifier);
    set_label(&token->token, body->label);
    set_text(token->token.owner, sizeof(token->token.owner), body->owner);
    km_state_entries_inherit(state, token);
    km_token_note_change(state, token);
    km_outcome_add_id(ret, token->token.id);
    return true;
}

bool km_apply_token_init(struct km_state *state, const Kml__TokenInit *body, struct km_outcome *ret)
{
    if (!body->so || body->so->verifier.len != KM_VERIFIER_LEN)
        return km_refuse(ret, CKR_PIN_INVALID, "the SO PIN has no verifier");
    if (strlen(body->label) > sizeof(((struct km_token *)0)->label) - 1)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "label too long");
    if (!km_text_fits(body->owner, KM_STORE_IDENTITY_MAX))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "owner empty or too long");

    return body->expect_instance == 0 ? token_create(state, body, ret)
                                      : token_reinit(state, body, ret);
}

/* The slot is never used again, so an application cannot mistake another token for this one. */
bool km_apply_token_delete(struct km_state *state, const Kml__TokenDelete *body,
                           struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token || !expect_version(token, body->expect_version, ret))
        return false;

    km_token_clear(state, token);
    km_state_entries_set_aside(state, token);
    token_drop(state, token);
    return true;
}

bool km_apply_token_set(struct km_state *state, const Kml__TokenSet *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token)
        return false;

    token->token.is_strict = body->is_strict;
    km_token_note_change(state, token);
    km_outcome_add_id(ret, token->token.id);
    return true;
}
