/* SPDX-License-Identifier: Apache-2.0
 *
 * Command handlers for tokens, PINs, client registration, the feature level and audit log heads.
 * The log never contains a PIN, only its verifier, a salted HMAC under a key that only back
 * ends hold. Event loop thread, under the store's write lock.
 */
#include "server/store/store_state.h"

#include <assert.h>
#include <string.h>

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

bool km_apply_client_register(struct km_state *state, const Kml__ClientRegister *body,
                              struct km_outcome *ret)
{
    if (!km_text_fits(body->identity, KM_STORE_IDENTITY_MAX))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "identity empty or too long");

    /* The log index is unique, so it serves as the session number. */
    ret->session = km_client_add(state, state->index, body->identity)->session;
    return true;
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

    if (strncmp(who, "officer/", strlen("officer/")) != 0 || !km_text_fits(who, KM_WHO_MAX - 1))
        return "";
    return who;
}

/* km_command_apply has refused a request that was prepared with older MAC keys. */
static void set_verifier(const struct km_state *state, struct km_stored_verifier *verifier,
                         ProtobufCBinaryData value)
{
    memcpy(verifier->value, value.data, KM_VERIFIER_LEN);
    verifier->made_in = verifier->masked_in = km_mac_generation(state);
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
    token->token.instance = 1;
    token->token.version = 1;
    token->token.so_generation = 1;
    set_verifier(state, &token->token.so_verifier, body->so->verifier);
    set_label(&token->token, body->label);
    set_text(token->token.serial, sizeof(token->token.serial), body->serial);
    set_text(token->token.owner, sizeof(token->token.owner), body->owner);
    set_text(token->token.officer, sizeof(token->token.officer), officer_of(state->command));

    if (body->user_verifier.len > 0) {
        token->token.has_user_pin = true;
        token->token.user_generation = 1;
        set_verifier(state, &token->token.user_verifier, body->user_verifier);
    }

    km_token_add(state, token);
    km_tombstones_inherit(state, token);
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
        !km_tombstones_check_label(state, token, body->label, ret))
        return false;

    km_token_digest_remove(state, token);
    km_token_clear(state, token);
    token->token.instance++;
    token->token.version++;
    token->token.so_generation++;
    token->token.user_generation++;
    token->token.has_user_pin = false;
    memset(&token->token.user_verifier, 0, sizeof(token->token.user_verifier));
    set_verifier(state, &token->token.so_verifier, body->so->verifier);
    set_label(&token->token, body->label);
    set_text(token->token.owner, sizeof(token->token.owner), body->owner);
    km_token_digest_add(state, token);
    km_tombstones_inherit(state, token);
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
    km_tombstones_set_aside(state, token);
    km_token_drop(state, token);
    return true;
}

bool km_apply_token_set(struct km_state *state, const Kml__TokenSet *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token)
        return false;

    km_token_digest_remove(state, token);
    token->token.is_strict = body->is_strict;
    token->token.version++;
    km_token_digest_add(state, token);
    km_outcome_add_id(ret, token->token.id);
    return true;
}

static void clear_attempts(struct km_state *state, struct km_token_state *token, uint64_t user_type)
{
    struct km_pin_attempts *attempts;
    while ((attempts = km_pin_attempts_first(token, user_type)))
        km_pin_attempts_drop(state, token, attempts);
}

/* Returns the generation counter of the PIN if it equals `generation`; else refuses and returns
 * NULL. */
static uint64_t *expect_generation(struct km_token_state *token, uint64_t user_type,
                                   uint64_t generation, struct km_outcome *ret)
{
    uint64_t *found = NULL;

    if (user_type == CKU_SO)
        found = &token->token.so_generation;
    else if (user_type == CKU_USER)
        found = &token->token.user_generation;
    if (!found)
        km_refuse(ret, CKR_USER_TYPE_INVALID, "this user type has no PIN");
    else if (*found != generation)
        km_refuse(ret, CKR_FUNCTION_REJECTED, "the PIN was changed concurrently");
    else
        return found;

    return NULL;
}

static struct km_stored_verifier *verifier_of(struct km_token_state *token, uint64_t user_type)
{
    return user_type == CKU_SO ? &token->token.so_verifier : &token->token.user_verifier;
}

bool km_apply_pin_change(struct km_state *state, const Kml__PinChange *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token)
        return false;

    uint64_t *generation = expect_generation(token, body->user_type, body->expect_generation, ret);
    if (!generation)
        return false;
    if (body->verifier.len != KM_VERIFIER_LEN)
        return km_refuse(ret, CKR_PIN_INVALID, "the PIN has no verifier");

    km_token_digest_remove(state, token);
    set_verifier(state, verifier_of(token, body->user_type), body->verifier);
    token->token.has_user_pin |= body->user_type == CKU_USER;
    token->token.version++;
    ++*generation;
    km_token_digest_add(state, token);
    clear_attempts(state, token, body->user_type);
    km_outcome_add_id(ret, token->token.id);
    return true;
}

/* Clients see no difference, so the token's version stays. */
bool km_apply_pin_mask(struct km_state *state, const Kml__PinMask *body, struct km_outcome *ret)
{
    const Kml__PinChange *change = body->change;
    if (!change || change->verifier.len != KM_VERIFIER_LEN)
        return km_refuse(ret, CKR_PIN_INVALID, "the PIN has no verifier");

    struct km_token_state *token =
        km_expect_token(state, &change->token, change->expect_instance, ret);
    if (!token || !expect_generation(token, change->user_type, change->expect_generation, ret) ||
        !km_expect_mac_generation(state, body->mac_generation, ret))
        return false;
    if (change->user_type == CKU_USER && !token->token.has_user_pin)
        return km_refuse(ret, CKR_USER_PIN_NOT_INITIALIZED, "the token has no user PIN");

    struct km_stored_verifier *verifier = verifier_of(token, change->user_type);
    km_token_digest_remove(state, token);
    memcpy(verifier->value, change->verifier.data, KM_VERIFIER_LEN);
    verifier->masked_in = body->mac_generation;
    km_token_digest_add(state, token);
    return true;
}

static void token_changed(struct km_state *state, struct km_token_state *token)
{
    km_token_digest_remove(state, token);
    token->token.version++;
    km_token_digest_add(state, token);
}

/* `identity` is empty for all identities. */
static void unlock_pin(struct km_state *state, struct km_token_state *token, uint64_t user_type,
                       const char *identity)
{
    struct km_pin_attempts *attempts = km_pin_attempts_find(token, identity, user_type);

    if (identity[0] == '\0')
        clear_attempts(state, token, user_type);
    else if (attempts)
        km_pin_attempts_drop(state, token, attempts);
}

bool km_apply_token_unlock(struct km_state *state, const Kml__TokenUnlock *body,
                           struct km_outcome *ret)
{
    struct km_token_state *token = km_token_find(state, body->token.data, body->token.len);
    if (!token)
        return km_refuse(ret, CKR_TOKEN_NOT_PRESENT, "no such token");

    unlock_pin(state, token, CKU_USER, body->identity);
    unlock_pin(state, token, CKU_SO, body->identity);
    token_changed(state, token);
    return true;
}

/* Replaces `old` (may be NULL) with an entry of `failed` attempts, the latest of which is
 * `body`. */
static void attempts_replace(struct km_state *state, struct km_token_state *token,
                             const Kml__PinAttempt *body, struct km_pin_attempts *old,
                             uint32_t failed)
{
    struct km_pin_attempts *attempts = km_xcalloc(sizeof(*attempts));

    attempts->identity = km_xstrdup(body->identity);
    attempts->user_type = body->user_type;
    attempts->failed = failed;
    memcpy(attempts->ids[0], body->attempt.data, KM_ATTEMPT_LEN);
    attempts->n_ids = 1;

    for (uint32_t i = 0; old && i < old->n_ids && i + 1 < KM_PIN_TRIES; i++)
        memcpy(attempts->ids[attempts->n_ids++], old->ids[i], KM_ATTEMPT_LEN);
    if (old)
        km_pin_attempts_drop(state, token, old);

    km_pin_attempts_add(state, token, attempts);
    token_changed(state, token);
}

static bool attempt_failed(struct km_outcome *ret)
{
    if (ret->failed >= KM_PIN_TRIES)
        return km_refuse(ret, CKR_PIN_LOCKED,
                         "PIN locked for this identity after too many failed attempts");
    return km_refuse(ret, CKR_PIN_INCORRECT, "PIN incorrect");
}

bool km_apply_pin_attempt(struct km_state *state, const Kml__PinAttempt *body,
                          struct km_outcome *ret)
{
    struct km_token_state *token = km_expect_token(state, &body->token, body->expect_instance, ret);
    if (!token || !expect_generation(token, body->user_type, body->expect_generation, ret))
        return false;
    if (body->attempt.len != KM_ATTEMPT_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the PIN attempt has no id");
    if (!km_text_fits(body->identity, KM_STORE_IDENTITY_MAX))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "identity empty or too long");

    struct km_pin_attempts *old = km_pin_attempts_find(token, body->identity, body->user_type);
    ret->failed = km_pin_attempts_counted(old, body->attempt.data);
    if (ret->failed > 0 && !body->is_good)
        return attempt_failed(ret); /* a retry gets the original result */

    ret->failed = old ? old->failed : 0;
    if (ret->failed >= KM_PIN_TRIES) /* once locked, even the correct PIN fails */
        return attempt_failed(ret);
    if (!body->is_good) {
        attempts_replace(state, token, body, old, ++ret->failed);
        return attempt_failed(ret);
    }

    ret->failed = 0;
    if (old) {
        km_pin_attempts_drop(state, token, old);
        token_changed(state, token);
    }

    return true;
}

bool km_apply_feature_level(struct km_state *state, const Kml__FeatureLevel *body,
                            struct km_outcome *ret)
{
    if (body->level < state->feature_level)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the feature level cannot be lowered");
    state->feature_level = body->level;
    return true;
}

static struct km_sum audit_sum(struct km_state *state, const struct km_audit_head *head)
{
    km_hash_begin(state, 'A');
    km_hash_u64(state, head->server);
    km_hash_u64(state, head->sequence);
    km_hash_bytes(state, head->hash, sizeof(head->hash));
    return km_hash_end(state);
}

/* Returns the position of the server's head, or the position at which to insert it. */
static size_t audit_position(const struct km_state *state, uint64_t server)
{
    size_t i = 0;
    while (i < state->n_audit_heads && state->audit_heads[i].server < server)
        i++;
    return i;
}

static void audit_insert_at(struct km_state *state, size_t i)
{
    size_t size = sizeof(state->audit_heads[0]);
    state->audit_heads = km_xrealloc(state->audit_heads, (state->n_audit_heads + 1) * size);
    memmove(state->audit_heads + i + 1, state->audit_heads + i,
            (state->n_audit_heads++ - i) * size);
}

static bool has_audit_head(const struct km_state *state, size_t i, uint64_t server)
{
    return i < state->n_audit_heads && state->audit_heads[i].server == server;
}

bool km_audit_head_put(struct km_state *state, uint64_t server, uint64_t sequence,
                       const uint8_t hash[KM_DIGEST_LEN])
{
    size_t i = audit_position(state, server);
    struct km_sum sum;

    if (has_audit_head(state, i, server)) {
        sum = audit_sum(state, &state->audit_heads[i]);
        km_sum_sub(&state->sum, &sum);
    } else if (state->n_audit_heads < KM_AUDIT_HEADS_MAX) {
        audit_insert_at(state, i);
    } else {
        return false;
    }

    state->audit_heads[i].server = server;
    state->audit_heads[i].sequence = sequence;
    memcpy(state->audit_heads[i].hash, hash, KM_DIGEST_LEN);
    sum = audit_sum(state, &state->audit_heads[i]);
    km_sum_add(&state->sum, &sum);
    return true;
}

void km_audit_heads_clear(struct km_state *state)
{
    for (size_t i = 0; i < state->n_audit_heads; i++) {
        struct km_sum sum = audit_sum(state, &state->audit_heads[i]);
        km_sum_sub(&state->sum, &sum);
    }

    state->n_audit_heads = 0;
}

size_t km_store_audit_servers(struct km_store *store, uint64_t ret[KM_AUDIT_HEADS_MAX])
{
    pthread_rwlock_rdlock(&store->lock);
    size_t n = store->state->n_audit_heads;
    for (size_t i = 0; i < n; i++)
        ret[i] = store->state->audit_heads[i].server;
    pthread_rwlock_unlock(&store->lock);
    return n;
}

void km_store_audit_head(struct km_store *store, uint64_t server, uint64_t *ret_sequence,
                         uint8_t ret_hash[32])
{
    struct km_audit_head head = {0};

    pthread_rwlock_rdlock(&store->lock);
    size_t i = audit_position(store->state, server);
    if (has_audit_head(store->state, i, server))
        head = store->state->audit_heads[i];
    pthread_rwlock_unlock(&store->lock);

    *ret_sequence = head.sequence;
    memcpy(ret_hash, head.hash, sizeof(head.hash));
}

bool km_apply_audit_head(struct km_state *state, const Kml__AuditHead *body, struct km_outcome *ret)
{
    size_t i = audit_position(state, body->server);
    if (body->hash.len != KM_DIGEST_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the audit log head has no hash");
    if (has_audit_head(state, i, body->server) && body->sequence <= state->audit_heads[i].sequence)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "audit head is not newer than the last one");
    if (!km_audit_head_put(state, body->server, body->sequence, body->hash.data))
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "cannot record the audit log's latest hash: too many servers have one");

    return true;
}

bool km_apply_tick(struct km_state *state, const Kml__Tick *body, struct km_outcome *ret)
{
    (void)ret;
    if (body->session_half_age_ms > 0)
        km_client_expire_session_halves(state, body->session_half_age_ms);

    km_erasure_continue(state);
    km_series_continue_activation(state);
    return true;
}
