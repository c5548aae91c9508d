/* SPDX-License-Identifier: Apache-2.0
 *
 * Seals and opens the envelopes that key_envelope.h describes. No state; any thread.
 */
#include "common/seal/key_envelope.h"

#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

EVP_PKEY *km_key_envelope_new_pair(uint8_t ret_public[KM_ENVELOPE_KEY_LEN])
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pair = EVP_PKEY_Q_keygen(NULL, NULL, "X25519");
    size_t len = KM_ENVELOPE_KEY_LEN;

    if (pair && EVP_PKEY_get_raw_public_key(pair, ret_public, &len) == 1)
        return KM_TAKE(pair);
    return NULL;
}

/* Opens `crypto` and derives the seal's key. The caller releases both, also after a failure. */
static enum km_err agree(const struct km_secret *current, EVP_PKEY *own, const uint8_t *other,
                         struct km_algorithms *crypto, struct km_secret *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret shared = KM_SECRET_EMPTY;
    size_t len = KM_ENVELOPE_KEY_LEN;
    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *peer = EVP_PKEY_new_raw_public_key(EVP_PKEY_X25519, NULL, other, len);
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = own ? EVP_PKEY_CTX_new(own, NULL) : NULL;

    KM_TRY(km_secret_new(&shared, len));
    if (!peer || !ctx || EVP_PKEY_derive_init(ctx) != 1 ||
        EVP_PKEY_derive_set_peer(ctx, peer) != 1 || EVP_PKEY_derive(ctx, shared.data, &len) != 1)
        return KM_ERR_CRYPTO;

    KM_TRY(km_algorithms_open(crypto));
    KM_TRY(km_secret_new(ret, KM_MASTER_KEY_LEN));
    return km_seal_derive(crypto, current, shared.data, len, "keymoot envelope v1", ret->data,
                          ret->len);
}

enum km_err km_key_envelope_seal(const struct km_secret *current, const struct km_secret *next,
                                 const uint8_t recipient[KM_ENVELOPE_KEY_LEN],
                                 struct km_key_envelope *ret)
{
    const ProtobufCBinaryData header = km_bytes(ret, offsetof(struct km_key_envelope, seal));
    ProtobufCBinaryData seal = {0, NULL};
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pair = km_key_envelope_new_pair(ret->sender);

    memcpy(ret->recipient, recipient, sizeof(ret->recipient));
    KM_TRY(km_master_key_check(next, ret->check));
    KM_TRY(agree(current, pair, recipient, &crypto, &key));
    KM_TRY(km_seal(&crypto, &(struct km_master_key){.secret = key}, &header, next, &seal));

    memcpy(ret->seal, seal.data, sizeof(ret->seal));
    free(seal.data);
    return KM_OK;
}

enum km_err km_key_envelope_open(const struct km_secret *current, EVP_PKEY *pair,
                                 const struct km_key_envelope *envelope, struct km_secret *ret)
{
    const ProtobufCBinaryData header = km_bytes(envelope, offsetof(struct km_key_envelope, seal));
    const ProtobufCBinaryData seal = km_bytes(envelope->seal, sizeof(envelope->seal));
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    KM_TRY(agree(current, pair, envelope->sender, &crypto, &key));
    return km_unseal(&crypto, &(struct km_master_key){.secret = key}, &header, &seal, ret);
}
