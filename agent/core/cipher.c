/* SPDX-License-Identifier: Apache-2.0
 *
 * Envelope encryption. Each text is encrypted here with a new data key, and the cluster encrypts
 * only that key, because HSMs limit the length of AES-GCM's input. Whoever may decrypt learns a
 * data key, so the cluster also authenticates the hashes of what that key protects. No state; any
 * thread.
 */
#include "agent/core/cipher.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/hex.h"
#include "common/util/openssl_cleanup.h"
#include "libclient/key_request.h"

#include <openssl/evp.h>
#include <openssl/rand.h>
#include <openssl/sha.h>
#include <string.h>

#define IV_LEN 12
#define TAG_LEN 16
#define FORMAT_LEN 6 /* a name, and one character for its version */
#define UNRELEASED_VERSION '1'
#define SERIES_LEN 16
#define OVERHEAD (sizeof(struct header) + TAG_LEN)

#define TOO_SHORT "the ciphertext is too short"

static const char *const formats[] = {
    [AGENT_FORMAT_TRANSIT] = "KMTRN2",
    [AGENT_FORMAT_KUBERNETES] = "KMKUB2",
};

struct origin {
    uint8_t format[FORMAT_LEN];
    uint8_t series[SERIES_LEN]; /* does not select the key, which may have been imported again */
};

/* The start of a ciphertext. The encrypted text and its tag follow. */
struct header {
    struct origin origin;
    struct wrapped_key wrapped_key;
};

/* The associated data of a data key. A GCM tag could not replace the hashes, because whoever knows
 * the data key can find another text with the same tag. */
struct binding {
    struct origin origin;
    uint8_t text_hash[SHA256_DIGEST_LENGTH];
    uint8_t associated_data_hash[SHA256_DIGEST_LENGTH];
};

void agent_bytes_free(ProtobufCBinaryData *bytes)
{
    OPENSSL_clear_free(bytes->data, bytes->len);
    *bytes = (ProtobufCBinaryData){0};
}

static enum km_err new_data_key(struct km_secret *ret, struct km_error *error)
{
    if (km_secret_new(ret, DATA_KEY_LEN) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);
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
        .rewrap = cipher->rewrap,
    };
}

/* Computes the associated data of the data key for `wrapping`. */
static enum km_err bind_data_key(struct agent_operation *operation, ProtobufCBinaryData ciphertext,
                                 struct wrapping_key *wrapping, struct km_error *error)
{
    const struct header *header = (const struct header *)ciphertext.data;
    const ProtobufCBinaryData aad = operation->cipher.associated_data;
    struct binding binding = {.origin = header->origin};

    if (!SHA256(ciphertext.data + sizeof(*header), ciphertext.len - sizeof(*header),
                binding.text_hash) ||
        !SHA256(aad.data, aad.len, binding.associated_data_hash))
        return km_fail(error, KM_ERR_CRYPTO, "cannot hash the text: OpenSSL failed");

    static_assert(sizeof(binding) == sizeof(operation->binding));
    wrapping->aad =
        km_bytes(memcpy(operation->binding, &binding, sizeof(binding)), sizeof(binding));
    return KM_OK;
}

/* Encrypts or decrypts `in` with AES-256-GCM. The tag follows the encrypted text. */
static bool aes_gcm(bool encrypts, const struct km_secret *data_key, ProtobufCBinaryData in,
                    uint8_t *out)
{
    static const uint8_t iv[IV_LEN]; /* a data key encrypts only one text */
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    int n;

    if (!ctx ||
        EVP_CipherInit_ex2(ctx, EVP_aes_256_gcm(), data_key->data, iv, encrypts, NULL) != 1 ||
        EVP_CipherUpdate(ctx, out, &n, in.data, (int)in.len) != 1)
        return false;

    if (encrypts)
        return EVP_CipherFinal_ex(ctx, out + in.len, &n) == 1 &&
               EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, out + in.len) == 1;
    return EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_TAG, TAG_LEN, in.data + in.len) == 1 &&
           EVP_CipherFinal_ex(ctx, out + in.len, &n) == 1;
}

ProtobufCBinaryData agent_operation_take_output(struct agent_operation *operation)
{
    ProtobufCBinaryData output = operation->output;

    operation->output = (ProtobufCBinaryData){0};
    return output;
}

void agent_operation_fini(struct agent_operation *operation)
{
    key_use_abandon(&operation->use);
    km_secret_free(&operation->data_key);
    agent_bytes_free(&operation->output);
}

enum km_err agent_encrypt_begin(struct agent_operation *operation, ProtobufCBinaryData plaintext,
                                struct km_error *error)
{
    const struct agent_cipher *cipher = &operation->cipher;
    struct wrapping_key wrapping = wrapping_key_of(cipher);
    struct km_secret *data_key = &operation->data_key;

    if (cipher->key->series.len != SERIES_LEN)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    KM_TRY(allocate(plaintext.len + OVERHEAD, &operation->output, error));
    KM_TRY(new_data_key(data_key, error));

    struct header *header = (struct header *)operation->output.data;

    memcpy(header->origin.format, formats[cipher->format], FORMAT_LEN);
    memcpy(header->origin.series, cipher->key->series.data, SERIES_LEN);
    if (RAND_priv_bytes(data_key->data, DATA_KEY_LEN) != 1 ||
        !aes_gcm(true /* encrypts */, data_key, plaintext, (uint8_t *)(header + 1)))
        return km_fail(error, KM_ERR_CRYPTO, "cannot encrypt the text: OpenSSL failed");

    KM_TRY(bind_data_key(operation, operation->output, &wrapping, error));

    key_use_init_gcm(&operation->use, cipher->login, &wrapping, NULL /* iv */,
                     km_bytes(data_key->data, DATA_KEY_LEN));
    return KM_OK;
}

enum km_err agent_encrypt_finish(struct agent_operation *operation, struct km_error *error)
{
    struct header *header = (struct header *)operation->output.data;

    KM_TRY(key_use_finish_wrap(&operation->use, &header->wrapped_key, error));

    operation->cipher.version = operation->use.key.version;
    return KM_OK;
}

enum km_err agent_encrypt(struct agent_cipher *cipher, ProtobufCBinaryData plaintext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    KM_CLEANUP(agent_operation_fini) struct agent_operation operation = {.cipher = *cipher};

    KM_TRY(agent_encrypt_begin(&operation, plaintext, error));
    KM_TRY(agent_encrypt_finish(&operation, error));

    cipher->version = operation.cipher.version;
    *ret = agent_operation_take_output(&operation);
    return KM_OK;
}

bool agent_has_format(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext)
{
    return ciphertext.len >= FORMAT_LEN &&
           memcmp(ciphertext.data, formats[cipher->format], FORMAT_LEN - 1) == 0;
}

static enum km_err explain_failed_unwrap(const struct agent_cipher *cipher,
                                         const struct origin *origin, enum km_err err,
                                         struct km_error *error)
{
    char hex[KM_HEX_SIZE(SERIES_LEN)];

    if (error->rv != CKR_ENCRYPTED_DATA_INVALID && error->rv != CKR_AEAD_DECRYPT_FAILED)
        return err;
    if (km_bytes_equal(cipher->key->series, km_bytes(origin->series, SERIES_LEN)))
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext was modified, or was made with other associated data");

    return km_fail(error, KM_ERR_ARG,
                   "the ciphertext names another key" KM_REMEDY
                   "see `keymoot key show --object %s`",
                   km_hex_encode(origin->series, SERIES_LEN, hex, sizeof(hex)));
}

enum km_err agent_decrypt_begin(struct agent_operation *operation, ProtobufCBinaryData ciphertext,
                                struct km_error *error)
{
    const struct agent_cipher *cipher = &operation->cipher;
    const struct header *header = (const struct header *)ciphertext.data;
    struct wrapping_key wrapping = wrapping_key_of(cipher);

    if (!agent_has_format(cipher, ciphertext))
        return km_fail(error, KM_ERR_ARG, "the ciphertext is not from keymoot");
    if (ciphertext.data[FORMAT_LEN - 1] == UNRELEASED_VERSION)
        return km_fail(error, KM_ERR_ARG, "the ciphertext was %s", km_err_text(KM_ERR_TOO_OLD));
    if (memcmp(ciphertext.data, formats[cipher->format], FORMAT_LEN) != 0)
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext has an unknown format" KM_REMEDY
                       "it is damaged or needs a newer release of keymoot");
    if (ciphertext.len < OVERHEAD)
        return km_fail(error, KM_ERR_ARG, TOO_SHORT);

    KM_TRY(bind_data_key(operation, ciphertext, &wrapping, error));

    operation->ciphertext = ciphertext;

    enum km_err err =
        key_use_init_unwrap(&operation->use, cipher->login, &wrapping, &header->wrapped_key, error);
    return err ? explain_failed_unwrap(cipher, &header->origin, err, error) : KM_OK;
}

enum km_err agent_decrypt_vault_format_begin(struct agent_operation *operation,
                                             ProtobufCBinaryData ciphertext, struct km_error *error)
{
    const struct agent_cipher *cipher = &operation->cipher;
    const struct wrapping_key wrapping = wrapping_key_of(cipher);

    if (ciphertext.len < IV_LEN + TAG_LEN)
        return km_fail(error, KM_ERR_ARG, TOO_SHORT);

    const ProtobufCBinaryData iv = km_bytes(ciphertext.data, IV_LEN);
    const ProtobufCBinaryData data = km_bytes(ciphertext.data + IV_LEN, ciphertext.len - IV_LEN);

    /* A caller who chose the associated data could unwrap the data keys of every format. */
    if (cipher->associated_data.len > 0)
        return km_fail(
            error, KM_ERR_ARG,
            "a ciphertext in Vault's format is accepted only without associated data" KM_REMEDY
            "decrypt it with Vault, and encrypt the text again");

    operation->has_vault_format = true;
    key_use_init_gcm(&operation->use, cipher->login, &wrapping, &iv, data);
    return KM_OK;
}

static enum km_err finish_vault_format(struct key_use *use, ProtobufCBinaryData *ret,
                                       struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_use_finish(use, &reply, error));

    const ProtobufCBinaryData plaintext = reply->use->data;
    enum km_err err = allocate(plaintext.len, ret, error);
    if (!err && plaintext.len > 0)
        memcpy(ret->data, plaintext.data, plaintext.len);

    km_wipe(plaintext.data, plaintext.len);
    return err;
}

enum km_err agent_decrypt_finish(struct agent_operation *operation, struct km_error *error)
{
    const struct header *header = (const struct header *)operation->ciphertext.data;
    ProtobufCBinaryData *output = &operation->output;

    if (operation->has_vault_format)
        return finish_vault_format(&operation->use, output, error);

    KM_TRY(allocate(operation->ciphertext.len - OVERHEAD, output, error));
    KM_TRY(new_data_key(&operation->data_key, error));

    enum km_err err = key_use_finish_unwrap(&operation->use, &operation->data_key, error);
    if (err)
        return explain_failed_unwrap(&operation->cipher, &header->origin, err, error);
    if (!aes_gcm(false /* encrypts */, &operation->data_key, km_bytes(header + 1, output->len),
                 output->data))
        return km_fail(error, KM_ERR_ARG, "the ciphertext's data key does not fit its text");
    return KM_OK;
}

enum km_err agent_decrypt(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext,
                          ProtobufCBinaryData *ret, struct km_error *error)
{
    KM_CLEANUP(agent_operation_fini) struct agent_operation operation = {.cipher = *cipher};

    KM_TRY(agent_decrypt_begin(&operation, ciphertext, error));
    KM_TRY(agent_decrypt_finish(&operation, error));

    *ret = agent_operation_take_output(&operation);
    return KM_OK;
}
