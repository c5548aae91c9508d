/* SPDX-License-Identifier: Apache-2.0
 *
 * PINs, and the table of failed attempts at them. The log never contains a PIN, only its verifier,
 * a salted HMAC under a key that only back ends hold. See state/state.h for the locking rules.
 */
#include "server/store/cluster/cluster.h"
#include "server/store/keys/keys.h"

#include "common/wire/message.h"

#include <assert.h>
#include <endian.h>
#include <string.h>
#include <sys/param.h>

/* All keys have the same length, so the entries of a token and of a PIN are adjacent. */
struct attempts_key {
    uint8_t token[KM_ID_LEN];
    uint64_t user_type;                       /* big-endian */
    char identity[KM_STORE_IDENTITY_MAX + 1]; /* padded with zeros */
};

static_assert(sizeof(struct attempts_key) == 248, "snapshots contain these keys");

/* An identity that is too long leaves no room for the NUL, and so matches no entry. */
static struct attempts_key key_of(const uint8_t token[KM_ID_LEN], uint64_t user_type,
                                  const char *identity)
{
    struct attempts_key key = {.user_type = htobe64(user_type)};
    size_t len = strlen(identity);

    memcpy(key.token, token, KM_ID_LEN);
    memcpy(key.identity, identity, MIN(len, sizeof(key.identity)));
    return key;
}

static const Kml__Attempts *find_attempts(const struct km_state *state, struct attempts_key key)
{
    return km_table_get(state, KM_TABLE_PIN_ATTEMPTS, &key, sizeof(key));
}

/* No entry has an empty identity, so a loop can begin after such a key. */
static const Kml__Attempts *next_attempts(const struct km_state *state, struct attempts_key *key,
                                          size_t prefix_len)
{
    return km_table_seek(state, KM_TABLE_PIN_ATTEMPTS, key, sizeof(*key), prefix_len,
                         false /* is_inclusive */);
}

static uint32_t count_of(const Kml__Attempts *attempts)
{
    return attempts ? (uint32_t)(attempts->ids.len / KM_ATTEMPT_LEN) : 0;
}

/* Returns the position of the attempt `id`, starting at 1, or 0 if it has not been counted. */
static uint32_t position_of(const Kml__Attempts *attempts, const uint8_t id[KM_ATTEMPT_LEN])
{
    for (size_t i = 0; i < count_of(attempts); i++)
        if (memcmp(attempts->ids.data + i * KM_ATTEMPT_LEN, id, KM_ATTEMPT_LEN) == 0)
            return (uint32_t)i + 1;
    return 0;
}

static void add_attempt(struct km_state *state, struct attempts_key key, const Kml__Attempts *old,
                        const uint8_t id[KM_ATTEMPT_LEN])
{
    Kml__Attempts attempts = KML__ATTEMPTS__INIT;
    uint8_t ids[KM_PIN_TRIES][KM_ATTEMPT_LEN];
    size_t n = count_of(old);

    assert(n < KM_PIN_TRIES);
    if (old)
        memcpy(ids, old->ids.data, n * KM_ATTEMPT_LEN);
    memcpy(ids[n], id, KM_ATTEMPT_LEN);

    attempts.ids = km_bytes(ids, (n + 1) * KM_ATTEMPT_LEN);
    km_table_put(state, KM_TABLE_PIN_ATTEMPTS, &key, sizeof(key), &attempts.base);
}

static void remove_attempts(struct km_state *state, struct attempts_key key)
{
    km_table_remove(state, KM_TABLE_PIN_ATTEMPTS, &key, sizeof(key));
}

static void clear_attempts(struct km_state *state, const uint8_t token[KM_ID_LEN],
                           uint64_t user_type)
{
    struct attempts_key key = key_of(token, user_type, "");

    while (next_attempts(state, &key, offsetof(struct attempts_key, identity)))
        remove_attempts(state, key);
}

void km_pin_attempts_clear(struct km_state *state, const uint8_t token[KM_ID_LEN])
{
    clear_attempts(state, token, CKU_SO);
    clear_attempts(state, token, CKU_USER);
}

bool km_pin_attempts_are_valid(ProtobufCBinaryData key, const Kml__Attempts *attempts)
{
    if (key.len != sizeof(struct attempts_key) || key.data[key.len - 1] != '\0')
        return false;
    return count_of(attempts) > 0 && count_of(attempts) <= KM_PIN_TRIES;
}

/* --- commands --- */

/* km_command_apply has refused a request that was prepared with older MAC keys. */
void km_verifier_set(const struct km_state *state, struct km_stored_verifier *verifier,
                     ProtobufCBinaryData value)
{
    assert(value.len == KM_VERIFIER_LEN);
    memcpy(verifier->value, value.data, KM_VERIFIER_LEN);
    verifier->made_in = verifier->masked_in = km_mac_generation(state);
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

    km_verifier_set(state, verifier_of(token, body->user_type), body->verifier);
    token->token.has_user_pin |= body->user_type == CKU_USER;
    ++*generation;
    km_token_note_change(state, token);
    clear_attempts(state, token->token.id, body->user_type);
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
    memcpy(verifier->value, change->verifier.data, KM_VERIFIER_LEN);
    verifier->masked_in = body->mac_generation;
    km_token_save(state, token);
    return true;
}

bool km_apply_token_unlock(struct km_state *state, const Kml__TokenUnlock *body,
                           struct km_outcome *ret)
{
    struct km_token_state *token = km_token_find(state, body->token.data, body->token.len);
    if (!token)
        return km_refuse(ret, CKR_TOKEN_NOT_PRESENT, "no such token");

    if (body->identity[0] == '\0') {
        km_pin_attempts_clear(state, token->token.id);
    } else {
        remove_attempts(state, key_of(token->token.id, CKU_USER, body->identity));
        remove_attempts(state, key_of(token->token.id, CKU_SO, body->identity));
    }

    km_token_note_change(state, token);
    return true;
}

static bool attempt_failed(uint32_t n_failed, struct km_outcome *ret)
{
    if (n_failed >= KM_PIN_TRIES)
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

    const struct attempts_key key = key_of(token->token.id, body->user_type, body->identity);
    const Kml__Attempts *old = find_attempts(state, key);

    const uint32_t position = position_of(old, body->attempt.data);
    if (position > 0 && !body->is_good)
        return attempt_failed(position, ret); /* a retry gets the original result */

    const uint32_t n_failed = count_of(old);
    if (n_failed >= KM_PIN_TRIES) /* once locked, even the correct PIN fails */
        return attempt_failed(n_failed, ret);
    if (!body->is_good) {
        add_attempt(state, key, old, body->attempt.data);
        km_token_note_change(state, token);
        return attempt_failed(n_failed + 1, ret);
    }

    if (old) {
        remove_attempts(state, key);
        km_token_note_change(state, token);
    }

    return true;
}

/* --- readers --- */

uint32_t km_store_pin_failed(struct km_store *store, const uint8_t token[KM_ID_LEN],
                             uint64_t user_type, const char *identity, uint8_t ret_last_attempt[16])
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__Attempts *attempts = find_attempts(store->state, key_of(token, user_type, identity));
    size_t failed = count_of(attempts);

    memset(ret_last_attempt, 0, KM_ATTEMPT_LEN);
    if (failed > 0)
        memcpy(ret_last_attempt, &attempts->ids.data[(failed - 1) * KM_ATTEMPT_LEN],
               KM_ATTEMPT_LEN);

    pthread_rwlock_unlock(&store->lock);
    return (uint32_t)failed;
}

uint32_t km_store_pin_counted(struct km_store *store, const uint8_t token[KM_ID_LEN],
                              uint64_t user_type, const char *identity, const uint8_t attempt[16])
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__Attempts *attempts = find_attempts(store->state, key_of(token, user_type, identity));
    uint32_t position = position_of(attempts, attempt);
    pthread_rwlock_unlock(&store->lock);
    return position;
}

void km_store_each_pin_failures(struct km_store *store, const uint8_t *token,
                                km_pin_failures_fn *visit, void *arg)
{
    struct attempts_key key = {0};
    size_t prefix_len = 0;
    const Kml__Attempts *attempts;

    if (token) {
        memcpy(key.token, token, KM_ID_LEN);
        prefix_len = KM_ID_LEN;
    }

    /* Clients control the number of entries, so hold the lock for only one at a time. */
    do {
        pthread_rwlock_rdlock(&store->lock);
        attempts = next_attempts(store->state, &key, prefix_len);
        if (attempts)
            visit(arg, key.identity, be64toh(key.user_type), count_of(attempts));
        pthread_rwlock_unlock(&store->lock);
    } while (attempts);
}
