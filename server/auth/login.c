/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes PIN verifiers, and issues and verifies login tickets; login.h describes the design. The
 * back end's HMAC authenticates both, and is compared in constant time. No state; any thread.
 */
#include "server/auth/login.h"

#include "common/util/bytes.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/text.h"
#include "common/wire/message.h"
#include "common/wire/statement.h"

#include <assert.h>
#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/rand.h>
#include <string.h>

#define TICKET_VERSION 5
#define MAC_LEN 32 /* also of both halves of an Ed25519 key pair */
#define SIGNATURE_LEN 64
#define SALT_LEN (KM_PIN_VERIFIER_LEN - KM_PIN_DIGEST_LEN)

/* The MAC key "pin" has several uses. The first byte of the input keeps them apart. */
enum { DOMAIN_DIGEST = 'D', DOMAIN_PROOF = 'V', DOMAIN_ATTEMPT = 'W' };

#define IDENTITY_MAX (sizeof(((struct km_ticket *)0)->identity) - 1)
#define BINDING_LEN (KM_ID_LEN + 3 * 8)

/* Version, token, six numbers and history id; then the public key and the identity's length. */
#define TICKET_KEY_AT (1 + KM_ID_LEN + 6 * 8 + KM_HISTORY_LEN)
#define TICKET_HEADER_LEN (TICKET_KEY_AT + MAC_LEN + 1)
#define TICKET_TRAILER_LEN (SIGNATURE_LEN + MAC_LEN)

static void put_binding(struct km_writer *writer, const struct km_pin_binding *binding)
{
    km_put(writer, binding->token, KM_ID_LEN);
    km_put_uint(writer, binding->instance, 8);
    km_put_uint(writer, binding->user_type, 8);
    km_put_uint(writer, binding->generation, 8);
}

static enum km_err mac(struct km_backend *backend, const char *purpose, uint32_t generation,
                       const uint8_t *data, size_t len, uint8_t ret[MAC_LEN])
{
    if (km_backend_mac(backend, purpose, generation, data, len, ret) != KM_BE_OK)
        return KM_ERR_CLOSED;
    return KM_OK;
}

/* Adds or removes a mask. Verifiers and tickets have nonces of different lengths. */
static enum km_err toggle_mask(struct km_backend *backend, uint32_t generation,
                               const uint8_t *nonce, size_t len, uint8_t value[MAC_LEN])
{
    uint8_t mask[MAC_LEN];

    enum km_err err = mac(backend, "mask", generation, nonce, len, mask);
    for (size_t i = 0; i < MAC_LEN && !err; i++)
        value[i] ^= mask[i];
    km_wipe(mask, sizeof(mask));
    return err;
}

static enum km_err compute_digest(struct km_backend *backend, uint32_t generation,
                                  const uint8_t public_key[MAC_LEN], uint8_t ret[KM_PIN_DIGEST_LEN])
{
    uint8_t data[1 + MAC_LEN] = {DOMAIN_DIGEST};
    uint8_t full[MAC_LEN];

    memcpy(data + 1, public_key, MAC_LEN);

    enum km_err err = mac(backend, "pin", generation, data, sizeof(data), full);
    if (!err)
        memcpy(ret, full, KM_PIN_DIGEST_LEN);
    km_wipe(data, sizeof(data));
    return err;
}

static enum km_err compute_proof(struct km_backend *backend, uint32_t generation,
                                 const struct km_pin_binding *binding, const uint8_t salt[SALT_LEN],
                                 const uint8_t *pin, size_t pin_len, struct km_pin_proof *ret)
{
    uint8_t data[1 + BINDING_LEN + SALT_LEN + KM_PIN_LEN_MAX] = {DOMAIN_PROOF};
    struct km_writer writer = {data, 1};

    if (pin_len > KM_PIN_LEN_MAX)
        return KM_ERR_TOO_LARGE;

    put_binding(&writer, binding);
    km_put(&writer, salt, SALT_LEN);
    km_put(&writer, pin, pin_len);

    enum km_err err = mac(backend, "pin", generation, data, writer.len, ret->value);
    km_wipe(data, sizeof(data));
    if (err)
        return err;

    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, ret->value, MAC_LEN);
    if (!key || EVP_PKEY_get_raw_public_key(key, ret->public_key, &(size_t){MAC_LEN}) != 1)
        return KM_ERR_CRYPTO;
    return KM_OK;
}

/* Sets proof->is_right. `verifier` has no mask. */
static enum km_err compare_proof(struct km_backend *backend, uint32_t generation,
                                 const uint8_t verifier[KM_PIN_VERIFIER_LEN],
                                 struct km_pin_proof *proof)
{
    uint8_t digest[KM_PIN_DIGEST_LEN];

    enum km_err err = compute_digest(backend, generation, proof->public_key, digest);
    proof->is_right = !err && CRYPTO_memcmp(digest, verifier + SALT_LEN, sizeof(digest)) == 0;
    return err;
}

enum km_err km_pin_verifier(struct km_backend *backend, uint32_t mac_generation,
                            const struct km_pin_binding *binding, const uint8_t *pin,
                            size_t pin_len, uint8_t ret[KM_PIN_VERIFIER_LEN])
{
    struct km_pin_proof proof;

    if (RAND_bytes(ret, SALT_LEN) != 1)
        return KM_ERR_CRYPTO;

    enum km_err err = compute_proof(backend, mac_generation, binding, ret, pin, pin_len, &proof);
    if (!err)
        err = compute_digest(backend, mac_generation, proof.public_key, ret + SALT_LEN);
    km_wipe(&proof, sizeof(proof));
    return err;
}

struct km_pin_binding km_pin_binding_of(const struct km_token *token, uint64_t user_type)
{
    uint64_t generation = user_type == CKU_SO ? token->so_generation : token->user_generation;

    return (struct km_pin_binding){token->id, token->instance, user_type, generation};
}

const struct km_stored_verifier *km_pin_verifier_of(const struct km_token *token,
                                                    uint64_t user_type)
{
    return user_type == CKU_SO ? &token->so_verifier : &token->user_verifier;
}

enum km_err km_pin_remask(struct km_backend *backend, const struct km_token *token,
                          uint64_t user_type, uint32_t mac_generation,
                          uint8_t ret[KM_PIN_VERIFIER_LEN])
{
    const struct km_stored_verifier *stored = km_pin_verifier_of(token, user_type);
    const struct km_pin_binding binding = km_pin_binding_of(token, user_type);
    uint8_t nonce[BINDING_LEN];

    put_binding(&(struct km_writer){nonce, 0}, &binding);
    memcpy(ret, stored->value, sizeof(stored->value));

    if (stored->masked_in != stored->made_in)
        KM_TRY(toggle_mask(backend, stored->masked_in, nonce, sizeof(nonce), ret));
    if (mac_generation != stored->made_in)
        KM_TRY(toggle_mask(backend, mac_generation, nonce, sizeof(nonce), ret));
    return KM_OK;
}

enum km_err km_pin_prove(struct km_backend *backend, const struct km_token *token,
                         uint64_t user_type, const uint8_t *pin, size_t pin_len,
                         struct km_pin_proof *ret)
{
    const struct km_pin_binding binding = km_pin_binding_of(token, user_type);
    const struct km_text_forms forms = km_text_forms_of(km_bytes(pin, pin_len));
    uint32_t made_in = km_pin_verifier_of(token, user_type)->made_in;
    uint8_t verifier[KM_PIN_VERIFIER_LEN];

    KM_TRY(km_pin_remask(backend, token, user_type, made_in, verifier));

    for (size_t i = 0; i < forms.n; i++) {
        const ProtobufCBinaryData form = forms.items[i];

        KM_TRY(compute_proof(backend, made_in, &binding, verifier, form.data, form.len, ret));
        KM_TRY(compare_proof(backend, made_in, verifier, ret));
        if (ret->is_right)
            break;
    }

    return KM_OK;
}

enum km_err km_pin_attempt_id(struct km_backend *backend, const char *identity,
                              const struct km_pin_proof *proof, uint8_t ret[KM_ATTEMPT_LEN])
{
    uint8_t data[1 + MAC_LEN + IDENTITY_MAX] = {DOMAIN_ATTEMPT};
    uint8_t full[MAC_LEN];
    size_t identity_len = strnlen(identity, IDENTITY_MAX);

    memcpy(data + 1, proof->value, MAC_LEN);
    memcpy(data + 1 + MAC_LEN, identity, identity_len);

    enum km_err err = mac(backend, "pin", KM_MAC_CURRENT, data, sizeof(data), full);
    if (!err)
        memcpy(ret, full, KM_ATTEMPT_LEN);
    km_wipe(data, sizeof(data));
    return err;
}

/* Appends the signature of `len` bytes to `data`. */
static enum km_err sign(const struct km_pin_proof *proof, uint8_t *data, size_t len)
{
    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, proof->value, MAC_LEN);
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    bool is_signed = key && ctx && EVP_DigestSignInit(ctx, NULL, NULL, NULL, key) == 1 &&
                     EVP_DigestSign(ctx, data + len, &(size_t){SIGNATURE_LEN}, data, len) == 1;

    return is_signed ? KM_OK : KM_ERR_CRYPTO;
}

enum km_err km_ticket_issue(struct km_backend *backend, const struct km_ticket *ticket,
                            const struct km_pin_proof *proof, uint8_t *ret, size_t *ret_len)
{
    uint32_t generation = (uint32_t)ticket->mac_generation;
    size_t identity_len = strlen(ticket->identity);
    struct km_writer writer = {ret, 0};

    assert(identity_len <= 0xff &&
           TICKET_HEADER_LEN + identity_len + TICKET_TRAILER_LEN <= KM_TICKET_MAX);
    km_put_uint(&writer, TICKET_VERSION, 1);
    km_put(&writer, ticket->token, KM_ID_LEN);
    km_put_uint(&writer, ticket->instance, 8);
    km_put_uint(&writer, ticket->generation, 8);
    km_put_uint(&writer, ticket->user_type, 8);
    km_put_uint(&writer, ticket->issued_ms, 8);
    km_put_uint(&writer, ticket->epoch, 8);
    km_put_uint(&writer, generation, 8);
    km_put(&writer, ticket->history, KM_HISTORY_LEN);
    km_put(&writer, proof->public_key, MAC_LEN);
    km_put_uint(&writer, identity_len, 1);
    km_put(&writer, ticket->identity, identity_len);

    /* The random epoch and the time make the nonce unique. */
    KM_TRY(toggle_mask(backend, generation, ret, TICKET_KEY_AT, ret + TICKET_KEY_AT));
    KM_TRY(sign(proof, ret, writer.len));

    size_t len = writer.len + SIGNATURE_LEN;
    KM_TRY(mac(backend, "ticket", generation, ret, len, ret + len));
    *ret_len = len + MAC_LEN;
    return KM_OK;
}

bool km_ticket_decode(const uint8_t *data, size_t len, struct km_ticket *ret)
{
    if (len < TICKET_HEADER_LEN + MAC_LEN || len > KM_TICKET_MAX || data[0] != TICKET_VERSION)
        return false;

    size_t identity_len = data[TICKET_HEADER_LEN - 1];
    if (len != TICKET_HEADER_LEN + identity_len + TICKET_TRAILER_LEN ||
        identity_len >= sizeof(ret->identity))
        return false;

    struct km_reader reader = {.data = data + 1, .len = len - 1};
    memset(ret, 0, sizeof(*ret));
    memcpy(ret->token, km_get(&reader, KM_ID_LEN), KM_ID_LEN);
    ret->instance = km_get_uint(&reader, 8);
    ret->generation = km_get_uint(&reader, 8);
    ret->user_type = km_get_uint(&reader, 8);
    ret->issued_ms = km_get_uint(&reader, 8);
    ret->epoch = km_get_uint(&reader, 8);
    ret->mac_generation = km_get_uint(&reader, 8);
    memcpy(ret->history, km_get(&reader, KM_HISTORY_LEN), KM_HISTORY_LEN);
    memcpy(ret->identity, data + TICKET_HEADER_LEN, identity_len);
    return ret->mac_generation < KM_MAC_CURRENT;
}

enum km_err km_ticket_verify(struct km_backend *backend, const struct km_ticket *ticket,
                             const uint8_t *data, size_t len, const struct km_token *token)
{
    uint32_t generation = (uint32_t)ticket->mac_generation;
    uint32_t made_in = km_pin_verifier_of(token, ticket->user_type)->made_in;
    uint8_t expected[MAC_LEN];
    uint8_t verifier[KM_PIN_VERIFIER_LEN];
    struct km_pin_proof proof;

    KM_TRY(mac(backend, "ticket", generation, data, len - MAC_LEN, expected));
    if (CRYPTO_memcmp(expected, data + len - MAC_LEN, MAC_LEN) != 0)
        return KM_ERR_DENIED;

    memcpy(proof.public_key, data + TICKET_KEY_AT, MAC_LEN);
    KM_TRY(toggle_mask(backend, generation, data, TICKET_KEY_AT, proof.public_key));
    KM_TRY(km_pin_remask(backend, token, ticket->user_type, made_in, verifier));
    KM_TRY(compare_proof(backend, made_in, verifier, &proof));
    if (!proof.is_right)
        return KM_ERR_DENIED;

    size_t signed_len = len - TICKET_TRAILER_LEN;
    return km_ed25519_verify(proof.public_key, data, signed_len, data + signed_len);
}

static bool reject(struct km_error *error, const char *reason)
{
    km_error_set(error, "%s", reason);
    return false;
}

bool km_ticket_is_valid(const struct km_ticket *ticket, const struct km_token *token,
                        const char *identity, bool *ret_is_ahead, struct km_error *error)
{
    uint64_t generation = km_pin_binding_of(token, ticket->user_type).generation;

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

    return true;
}
