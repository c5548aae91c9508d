/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes PIN verifiers, and issues and verifies login tickets. Both have a fixed layout and
 * are authenticated by the back end's HMAC. MACs are compared in constant time. No state; any
 * thread.
 */
#include "server/auth/login.h"

#include <assert.h>
#include <openssl/crypto.h>
#include <openssl/rand.h>
#include <string.h>

#define TICKET_VERSION 3
#define MAC_LEN 32
#define SALT_LEN (32 - KM_PIN_DIGEST_LEN) /* a verifier is the salt, then the digest */

/* Version, token, five numbers, history id, proof and the length of the identity. */
#define TICKET_HEADER_LEN (1 + KM_ID_LEN + 5 * 8 + KM_HISTORY_LEN + MAC_LEN + 1)

static uint8_t *put_u64(uint8_t *at, uint64_t value)
{
    for (int i = 0; i < 8; i++)
        *at++ = (uint8_t)(value >> (8 * i));
    return at;
}

static uint64_t get_u64(const uint8_t **at)
{
    uint64_t value = 0;
    for (int i = 0; i < 8; i++)
        value |= (uint64_t)*(*at)++ << (8 * i);
    return value;
}

static enum km_err mac(struct km_backend *backend, const char *purpose, const uint8_t *data,
                       size_t len, uint8_t ret[MAC_LEN])
{
    return backend->ops->mac(backend, purpose, KM_MAC_FIRST, data, len, ret) == KM_BE_OK
               ? KM_OK
               : KM_ERR_CLOSED;
}

static enum km_err compute_digest(struct km_backend *backend, struct km_pin_proof *proof)
{
    uint8_t data[1 + MAC_LEN] = {'D'};
    uint8_t full[MAC_LEN];

    memcpy(data + 1, proof->value, MAC_LEN);

    enum km_err err = mac(backend, "pin", data, sizeof(data), full);
    if (!err)
        memcpy(proof->digest, full, KM_PIN_DIGEST_LEN);
    km_wipe(data, sizeof(data));
    return err;
}

enum km_err km_pin_prove(struct km_backend *backend, const struct km_pin_binding *binding,
                         const uint8_t verifier[32], const uint8_t *pin, size_t pin_len,
                         struct km_pin_proof *ret)
{
    uint8_t data[1 + KM_ID_LEN + 3 * 8 + SALT_LEN + KM_PIN_LEN_MAX];
    uint8_t *at = data;

    if (pin_len > KM_PIN_LEN_MAX)
        return KM_ERR_TOO_LARGE;

    *at++ = 'V';
    memcpy(at, binding->token, KM_ID_LEN);
    at = put_u64(at + KM_ID_LEN, binding->instance);
    at = put_u64(at, binding->user_type);
    at = put_u64(at, binding->generation);
    memcpy(at, verifier, SALT_LEN);
    at += SALT_LEN;
    if (pin_len > 0)
        memcpy(at, pin, pin_len);

    enum km_err err = mac(backend, "pin", data, (size_t)(at - data) + pin_len, ret->value);
    km_wipe(data, sizeof(data));
    return err ? err : compute_digest(backend, ret);
}

bool km_pin_proof_matches(const struct km_pin_proof *proof, const uint8_t verifier[32])
{
    return CRYPTO_memcmp(proof->digest, verifier + SALT_LEN, KM_PIN_DIGEST_LEN) == 0;
}

enum km_err km_pin_verifier(struct km_backend *backend, const struct km_pin_binding *binding,
                            const uint8_t *pin, size_t pin_len, uint8_t ret[32])
{
    struct km_pin_proof proof;

    if (RAND_bytes(ret, SALT_LEN) != 1)
        return KM_ERR_CRYPTO;

    enum km_err err = km_pin_prove(backend, binding, ret, pin, pin_len, &proof);
    if (!err)
        memcpy(ret + SALT_LEN, proof.digest, KM_PIN_DIGEST_LEN);
    km_wipe(&proof, sizeof(proof));
    return err;
}

const uint8_t *km_pin_verifier_of(const struct km_token *token, uint64_t user_type)
{
    return user_type == CKU_SO ? token->so_verifier : token->user_verifier;
}

enum km_err km_pin_attempt_id(struct km_backend *backend, const uint8_t *attempt,
                              size_t attempt_len, const struct km_pin_proof *proof,
                              uint8_t ret[KM_ATTEMPT_LEN])
{
    uint8_t data[1 + KM_ATTEMPT_LEN + MAC_LEN] = {'A'};
    uint8_t full[MAC_LEN];

    if (attempt_len > 0)
        memcpy(data + 1, attempt, attempt_len < KM_ATTEMPT_LEN ? attempt_len : KM_ATTEMPT_LEN);
    memcpy(data + 1 + KM_ATTEMPT_LEN, proof->value, MAC_LEN);

    enum km_err err = mac(backend, "pin", data, sizeof(data), full);
    if (!err)
        memcpy(ret, full, KM_ATTEMPT_LEN);
    return err;
}

enum km_err km_ticket_issue(struct km_backend *backend, const struct km_ticket *ticket,
                            uint8_t *ret, size_t *ret_len)
{
    size_t identity_len = strlen(ticket->identity);

    assert(identity_len <= 0xff && TICKET_HEADER_LEN + identity_len + MAC_LEN <= KM_TICKET_MAX);
    uint8_t *at = ret;
    *at++ = TICKET_VERSION;
    memcpy(at, ticket->token, KM_ID_LEN);
    at = put_u64(at + KM_ID_LEN, ticket->instance);
    at = put_u64(at, ticket->generation);
    at = put_u64(at, ticket->user_type);
    at = put_u64(at, ticket->issued_ms);
    at = put_u64(at, ticket->epoch);
    memcpy(at, ticket->history, KM_HISTORY_LEN);
    at += KM_HISTORY_LEN;
    memcpy(at, ticket->proof.value, MAC_LEN);
    at += MAC_LEN;
    *at++ = (uint8_t)identity_len;
    memcpy(at, ticket->identity, identity_len);
    at += identity_len;

    enum km_err err = mac(backend, "ticket", ret, (size_t)(at - ret), at);
    if (!err)
        *ret_len = (size_t)(at - ret) + MAC_LEN;
    return err;
}

enum km_err km_ticket_open(struct km_backend *backend, const uint8_t *data, size_t len,
                           struct km_ticket *ret)
{
    if (len < TICKET_HEADER_LEN + MAC_LEN || len > KM_TICKET_MAX || data[0] != TICKET_VERSION)
        return KM_ERR_DENIED;

    size_t identity_len = data[TICKET_HEADER_LEN - 1];
    if (len != TICKET_HEADER_LEN + identity_len + MAC_LEN || identity_len >= sizeof(ret->identity))
        return KM_ERR_DENIED;

    uint8_t expected[MAC_LEN];
    enum km_err err = mac(backend, "ticket", data, len - MAC_LEN, expected);
    if (err)
        return err;
    if (CRYPTO_memcmp(expected, data + len - MAC_LEN, MAC_LEN) != 0)
        return KM_ERR_DENIED;

    const uint8_t *at = data + 1;
    memset(ret, 0, sizeof(*ret));
    memcpy(ret->token, at, KM_ID_LEN);
    at += KM_ID_LEN;
    ret->instance = get_u64(&at);
    ret->generation = get_u64(&at);
    ret->user_type = get_u64(&at);
    ret->issued_ms = get_u64(&at);
    ret->epoch = get_u64(&at);
    memcpy(ret->history, at, KM_HISTORY_LEN);
    at += KM_HISTORY_LEN;
    memcpy(ret->proof.value, at, MAC_LEN);
    at += MAC_LEN;
    memcpy(ret->identity, at + 1, identity_len);
    return compute_digest(backend, &ret->proof);
}

static bool reject(struct km_error *error, const char *reason)
{
    km_error_set(error, "%s", reason);
    return false;
}

bool km_ticket_is_valid(const struct km_ticket *ticket, const struct km_token *token,
                        const char *identity, bool *ret_is_ahead, struct km_error *error)
{
    uint64_t generation =
        ticket->user_type == CKU_SO ? token->so_generation : token->user_generation;

    *ret_is_ahead = false;
    if (memcmp(ticket->token, token->id, KM_ID_LEN))
        return reject(error, "the login is for another token");
    if (strcmp(ticket->identity, identity))
        return reject(error, "the login belongs to another identity");
    if (ticket->instance != token->instance) {
        *ret_is_ahead = ticket->instance > token->instance;
        return reject(error, "the token was reinitialized after the login");
    }

    if (ticket->generation != generation) {
        *ret_is_ahead = ticket->generation > generation;
        return reject(error, "the PIN was changed after the login");
    }

    if (ticket->user_type == CKU_USER && !token->has_user_pin)
        return reject(error, "the token has no user PIN");

    /* A restored state may have lost a PIN change. */
    if (memcmp(ticket->history, token->history, KM_HISTORY_LEN) != 0)
        return reject(error, "the cluster was restored after the login");

    if (!km_pin_proof_matches(&ticket->proof, km_pin_verifier_of(token, ticket->user_type)))
        return reject(error, "the ticket does not prove the PIN; log in again");

    return true;
}
