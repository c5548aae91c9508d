/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that create, reinitialize, change and delete tokens. Event loop thread, under the
 * store's write lock.
 */
#include "server/store/keys/keys.h"

#include <assert.h>
#include <string.h>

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
            return KM_REFUSE_TAKEN(ret, CKR_ARGUMENTS_BAD,
                                   "another token has this label" KM_REMEDY
                                   "choose a different one");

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
                         "another token has taken this slot" KM_REMEDY "list the slots again");
    if (body->id.len != KM_ID_LEN || km_token_find(state, body->id.data, body->id.len))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the token id is invalid or already in use");
    if (!km_text_fits(body->serial, sizeof(((struct km_token *)0)->serial) - 1))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "serial number empty or too long");
    if (body->user_verifier.len != 0 && body->user_verifier.len != KM_VERIFIER_LEN)
        return km_refuse(ret, CKR_PIN_INVALID, "the user PIN has no verifier");
    if (state->n_tokens >= KM_TOKENS_MAX)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "the cluster has too many tokens" KM_REMEDY "an officer can delete some");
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

    km_token_add(state, token);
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

    km_token_clear(state, token, body->undo_ms, body->erased_ids);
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

    if (body->expect_instance == 0)
        return token_create(state, body, ret);
    return token_reinit(state, body, ret);
}

/* The slot is never used again, so an application cannot mistake another token for this one. */
bool km_apply_token_delete(struct km_state *state, const Kml__TokenDelete *body,
                           struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token || !expect_version(token, body->expect_version, ret))
        return false;

    km_token_clear(state, token, body->undo_ms, body->erased_ids);
    km_state_entries_set_aside(state, token);
    km_token_drop(state, token);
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
