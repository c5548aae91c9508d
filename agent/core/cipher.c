/* SPDX-License-Identifier: Apache-2.0
 *
 * Envelope encryption. Each text is encrypted here with a new data key, and the cluster encrypts
 * only that key, because HSMs limit the length of AES-GCM's input. No state; any thread.
 */
#include "agent/core/cipher.h"

#include "common/util/openssl_cleanup.h"
#include "libclient/key_request.h"

#include <openssl/evp.h>
#include <openssl/rand.h>
#include <string.h>

#define IV_LEN 12
#define TAG_LEN 16
#define OVERHEAD (sizeof(struct wrapped_key) + TAG_LEN)

#define TOO_SHORT "the ciphertext is too short, or is from another version of keymoot"

void agent_bytes_free(ProtobufCBinaryData *bytes)
{
    OPENSSL_clear_free(bytes->data, bytes->len);
    *bytes = (ProtobufCBinaryData){0};
}

static enum km_err new_data_key(struct km_secret *ret, struct km_error *error)
{
    if (km_secret_new(ret, DATA_KEY_LEN) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, CLI_NO_LOCKED_MEMORY);
    return KM_OK;
}

static enum km_err allocate(size_t len, ProtobufCBinaryData *ret, struct km_error *error)
{
    uint8_t *data = OPENSSL_malloc(len + 1); /* a text may be empty */
    if (!data)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    *ret = km_bytes(data, len);
    return KM_OK;
}

static struct wrapping_key wrapping_key_of(const struct agent_cipher *cipher)
{
    return (struct wrapping_key){
        .key = key_reference(cipher->key->id, cipher->version),
        .needs_hsm = cipher->key->needs_hsm,
        .aad = km_bytes(cipher->domain, strlen(cipher->domain)),
        .rewrap = cipher->rewrap,
    };
}

/* Encrypts or decrypts `in` with AES-256-GCM. The tag follows the encrypted text. */
static bool aes_gcm(bool encrypts, const struct km_secret *data_key, ProtobufCBinaryData aad,
                    ProtobufCBinaryData in, uint8_t *out)
{
    static const uint8_t iv[IV_LEN]; /* a data key encrypts only one text */
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    int n;

    if (!ctx ||
        EVP_CipherInit_ex2(ctx, EVP_aes_256_gcm(), data_key->data, iv, encrypts, NULL) != 1 ||
        EVP_CipherUpdate(ctx, NULL, &n, aad.data, (int)aad.len) != 1 ||
        EVP_CipherUpdate(ctx, out, &n, in.data, (int)in.len) != 1)
        return false;

    if (encrypts)
        return EVP_CipherFinal_ex(ctx, out + in.len, &n) == 1 &&
               EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, out + in.len) == 1;
    return EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_TAG, TAG_LEN, in.data + in.len) == 1 &&
           EVP_CipherFinal_ex(ctx, out + in.len, &n) == 1;
}

enum km_err agent_encrypt(struct agent_cipher *cipher, ProtobufCBinaryData plaintext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    struct wrapping_key wrapping = wrapping_key_of(cipher);
    KM_CLEANUP(km_secret_free) struct km_secret data_key = KM_SECRET_EMPTY;
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData output = {0};

    KM_TRY(allocate(plaintext.len + OVERHEAD, &output, error));
    KM_TRY(new_data_key(&data_key, error));

    struct wrapped_key *wrapped = (struct wrapped_key *)output.data;

    if (RAND_priv_bytes(data_key.data, DATA_KEY_LEN) != 1 ||
        !aes_gcm(true /* encrypts */, &data_key, cipher->associated_data, plaintext,
                 output.data + sizeof(*wrapped)))
        return km_fail(error, KM_ERR_CRYPTO, "cannot encrypt the text: OpenSSL failed");
    if (key_request_wrap(cipher->login, &wrapping, &data_key, wrapped, error) != CLI_OK)
        return login_classify(error);

    cipher->version = wrapping.key.version;
    *ret = output;
    output.data = NULL;
    return KM_OK;
}

enum km_err agent_decrypt(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    const struct wrapped_key *wrapped = (const struct wrapped_key *)ciphertext.data;
    struct wrapping_key wrapping = wrapping_key_of(cipher);
    KM_CLEANUP(km_secret_free) struct km_secret data_key = KM_SECRET_EMPTY;
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData output = {0};

    if (ciphertext.len < OVERHEAD)
        return km_fail(error, KM_ERR_ARG, TOO_SHORT);

    KM_TRY(allocate(ciphertext.len - OVERHEAD, &output, error));
    KM_TRY(new_data_key(&data_key, error));

    if (key_request_unwrap(cipher->login, &wrapping, wrapped, &data_key, error) != CLI_OK)
        return login_classify(error);
    if (!aes_gcm(false /* encrypts */, &data_key, cipher->associated_data,
                 km_bytes(wrapped + 1, output.len), output.data))
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext was modified, or was made with other associated data");

    *ret = output;
    output.data = NULL;
    return KM_OK;
}

enum km_err agent_decrypt_vault_format(const struct agent_cipher *cipher,
                                       ProtobufCBinaryData ciphertext, ProtobufCBinaryData *ret,
                                       struct km_error *error)
{
    struct wrapping_key wrapping = wrapping_key_of(cipher);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (ciphertext.len < IV_LEN + TAG_LEN)
        return km_fail(error, KM_ERR_ARG, TOO_SHORT);

    const ProtobufCBinaryData iv = km_bytes(ciphertext.data, IV_LEN);
    const ProtobufCBinaryData data = km_bytes(ciphertext.data + IV_LEN, ciphertext.len - IV_LEN);

    /* A caller who chose the associated data could unwrap the data keys of every domain. */
    wrapping.aad.len = 0;
    if (cipher->associated_data.len > 0)
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext was modified, was made with other associated data, or is "
                       "in Vault's format, which is accepted only without associated data");

    if (key_request_gcm(cipher->login, &wrapping, &iv, data, &reply, error) != CLI_OK)
        return login_classify(error);

    const ProtobufCBinaryData plaintext = reply->use->data;
    enum km_err err = allocate(plaintext.len, ret, error);
    if (!err && plaintext.len > 0)
        memcpy(ret->data, plaintext.data, plaintext.len);

    km_wipe(plaintext.data, plaintext.len);
    return err;
}
