/* SPDX-License-Identifier: Apache-2.0
 *
 * Seals and opens the envelopes that key_envelope.h describes. No state; any thread.
 */
#include "server/backend/key_envelope.h"

#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

EVP_PKEY *km_key_envelope_new_pair(uint8_t ret_public[KM_ENVELOPE_KEY_LEN])
{
    EVP_PKEY *pair = EVP_PKEY_Q_keygen(NULL, NULL, "X25519");
    size_t len = KM_ENVELOPE_KEY_LEN;

    if (pair && EVP_PKEY_get_raw_public_key(pair, ret_public, &len) == 1)
        return pair;

    EVP_PKEY_free(pair);
    return NULL;
}

/* Opens `crypto` and derives the seal's key. The caller releases both, also after a failure. */
static enum km_err agree(const struct km_secret *current, EVP_PKEY *own, const uint8_t *other,
                         struct km_algorithms *crypto, struct km_secret *ret)
{
    uint8_t shared[KM_ENVELOPE_KEY_LEN];
    size_t len = sizeof(shared);
    EVP_PKEY *peer = EVP_PKEY_new_raw_public_key(EVP_PKEY_X25519, NULL, other, len);
    EVP_PKEY_CTX *ctx = own ? EVP_PKEY_CTX_new(own, NULL) : NULL;
    enum km_err err = KM_ERR_CRYPTO;

    if (peer && ctx && EVP_PKEY_derive_init(ctx) == 1 && EVP_PKEY_derive_set_peer(ctx, peer) == 1 &&
        EVP_PKEY_derive(ctx, shared, &len) == 1)
        err = km_algorithms_open(crypto);
    if (!err)
        err = km_secret_new(ret, KM_MASTER_KEY_LEN);
    if (!err)
        err = km_seal_derive(crypto, current, shared, len, "keymoot envelope v1", ret->data,
                             ret->len);

    km_wipe(shared, sizeof(shared));
    EVP_PKEY_CTX_free(ctx);
    EVP_PKEY_free(peer);
    return err;
}

enum km_err km_key_envelope_seal(const struct km_secret *current, const struct km_secret *next,
                                 const uint8_t recipient[KM_ENVELOPE_KEY_LEN],
                                 struct km_key_envelope *ret)
{
    const ProtobufCBinaryData header = km_bytes(ret, offsetof(struct km_key_envelope, seal));
    ProtobufCBinaryData seal = {0, NULL};
    struct km_algorithms crypto = {0};
    struct km_master_key key = {0};
    EVP_PKEY *pair = km_key_envelope_new_pair(ret->sender);

    memcpy(ret->recipient, recipient, sizeof(ret->recipient));

    enum km_err err = km_master_key_check(next, ret->check);
    if (!err)
        err = agree(current, pair, recipient, &crypto, &key.secret);
    if (!err)
        err = km_seal(&crypto, &key, &header, next, &seal);
    if (!err)
        memcpy(ret->seal, seal.data, sizeof(ret->seal));

    free(seal.data);
    EVP_PKEY_free(pair);
    km_secret_free(&key.secret);
    km_algorithms_close(&crypto);
    return err;
}

enum km_err km_key_envelope_open(const struct km_secret *current, EVP_PKEY *pair,
                                 const struct km_key_envelope *envelope, struct km_secret *ret)
{
    const ProtobufCBinaryData header = km_bytes(envelope, offsetof(struct km_key_envelope, seal));
    const ProtobufCBinaryData seal = km_bytes(envelope->seal, sizeof(envelope->seal));
    struct km_algorithms crypto = {0};
    struct km_master_key key = {0};

    enum km_err err = agree(current, pair, envelope->sender, &crypto, &key.secret);
    if (!err)
        err = km_unseal(&crypto, &key, &header, &seal, ret);

    km_secret_free(&key.secret);
    km_algorithms_close(&crypto);
    return err;
}
