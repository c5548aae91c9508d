/* SPDX-License-Identifier: Apache-2.0
 *
 * Encryption, decryption and data keys of the transit API. No state; any thread.
 */
#include "agent/vault/transit.h"

#include "common/pkcs11/attr.h"
#include "common/util/try.h"

#include <openssl/rand.h>

#define DATA_KEY_BITS_MAX 512

/* Of a plaintext and its associated data. The body that decrypts them must be within its limit,
 * also if the client's JSON escapes some digits of base64. */
#define TEXT_MAX_KIB 80

/* `rewrap` accepts longer texts, so that existing ciphertexts can move to a new key version. Its
 * result must still fit a `decrypt` request that has no JSON escapes. */
#define REWRAP_MAX_KIB 95

/* Replaces the item's operation with a new one, which `next` will finish. */
static enum km_err init_operation(const struct transit_key *key, struct transit_item *item,
                                  transit_step_fn *next, struct km_error *error)
{
    struct agent_operation *operation = &item->cipher.operation;
    const struct agent_cipher cipher = {
        .login = key->agent->login,
        .key = key->object,
        .version = agent_number(item->parameters, "key_version"),
        .format = AGENT_FORMAT_TRANSIT,
        .associated_data = agent_bytes(item->parameters, "associated_data"),
    };

    if (km_attr_ulong(key->object->attrs, key->object->n_attrs, CKA_KEY_TYPE, 0) != CKK_AES)
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' is not an AES key" KM_REMEDY "use one of the type aes256-gcm96",
                       key->label);

    agent_operation_fini(operation);
    *operation = (struct agent_operation){.cipher = cipher};
    item->use = &operation->use;
    item->next = next;
    return KM_OK;
}

/* --- encrypting --- */

static enum km_err finish_encryption(struct transit_key *, struct transit_item *item,
                                     struct km_error *error)
{
    struct agent_operation *operation = &item->cipher.operation;

    KM_TRY(agent_encrypt_finish(operation, error));

    uint32_t version = operation->cipher.version;
    json_t *text = transit_encode(version, operation->output, false /* is_url */);

    item->result = json_pack("{s:o, s:I, s:O*}", "ciphertext", text, "key_version",
                             (json_int_t)version, "plaintext", item->cipher.data_key);
    return KM_OK;
}

/* `rewrap` is NULL for new data. */
static enum km_err begin_encryption(const struct transit_key *key, struct transit_item *item,
                                    ProtobufCBinaryData plaintext, Kmw__Rewrap *rewrap,
                                    struct km_error *error)
{
    struct agent_cipher *cipher = &item->cipher.operation.cipher;
    size_t max_kib = rewrap ? REWRAP_MAX_KIB : TEXT_MAX_KIB;

    if (plaintext.len + agent_bytes(item->parameters, "associated_data").len > max_kib * 1024)
        return km_fail(error, KM_ERR_ARG,
                       "the plaintext and its associated data exceed %zu KiB" KM_REMEDY
                       "encrypt them yourself with a key from `datakey`",
                       max_kib);

    KM_TRY(init_operation(key, item, finish_encryption, error));

    cipher->rewrap = rewrap;
    return agent_encrypt_begin(&item->cipher.operation, plaintext, error);
}

enum km_err transit_encrypt(struct transit_key *key, struct transit_item *item,
                            struct km_error *error)
{
    return begin_encryption(key, item, agent_bytes(item->parameters, "plaintext"),
                            NULL /* rewrap */, error);
}

/* --- decrypting --- */

static enum km_err begin_decryption(const struct transit_key *key, struct transit_item *item,
                                    transit_step_fn *next, struct km_error *error)
{
    struct agent_operation *operation = &item->cipher.operation;

    KM_TRY(init_operation(key, item, next, error));

    item->decoded = agent_decode_versioned(km_json_text(item->parameters, "ciphertext"),
                                           false /* is_url */, &operation->cipher.version);
    if (!item->decoded)
        return km_fail(error, KM_ERR_ARG, "`ciphertext` must be vault:vVERSION: and base64");

    ProtobufCBinaryData data =
        km_bytes(json_string_value(item->decoded), json_string_length(item->decoded));

    /* Alerts count a wrong guess as a failed decryption, so recognize the format first. */
    if (agent_has_format(&operation->cipher, data))
        return agent_decrypt_begin(operation, data, error);
    if (key->agent->decrypts_vault_format)
        return agent_decrypt_vault_format_begin(operation, data, error);

    return km_fail(error, KM_ERR_ARG,
                   "the ciphertext is not in keymoot's format" KM_REMEDY
                   "if Vault has made it, see docs/guides/migrate-from-vault.md");
}

static enum km_err finish_decryption(struct transit_key *, struct transit_item *item,
                                     struct km_error *error)
{
    struct agent_operation *operation = &item->cipher.operation;

    KM_TRY(agent_decrypt_finish(operation, error));

    item->result =
        json_pack("{s:o}", "plaintext",
                  transit_encode(0 /* no prefix */, operation->output, false /* is_url */));
    return KM_OK;
}

enum km_err transit_decrypt(struct transit_key *key, struct transit_item *item,
                            struct km_error *error)
{
    return begin_decryption(key, item, finish_decryption, error);
}

/* The text gets a new data key too, because whoever has the old version can know the old one. */
static enum km_err encrypt_again(struct transit_key *key, struct transit_item *item,
                                 struct km_error *error)
{
    struct agent_operation *operation = &item->cipher.operation;
    Kmw__Rewrap *rewrap = &item->cipher.rewrap;

    KM_TRY(agent_decrypt_finish(operation, error));

    KM_CLEANUP(agent_bytes_free)
    ProtobufCBinaryData plaintext = agent_operation_take_output(operation);

    kmw__rewrap__init(rewrap);
    rewrap->from_version = operation->cipher.version;
    return begin_encryption(key, item, plaintext, rewrap, error);
}

enum km_err transit_rewrap(struct transit_key *key, struct transit_item *item,
                           struct km_error *error)
{
    return begin_decryption(key, item, encrypt_again, error);
}

/* --- data keys --- */

static enum km_err make_data_key(struct transit_key *key, struct transit_item *item,
                                 bool returns_plaintext, struct km_error *error)
{
    const json_t *parameters = item->parameters;
    uint32_t bits = json_object_get(parameters, "bits") ? agent_number(parameters, "bits") : 256;
    uint8_t buffer[DATA_KEY_BITS_MAX / 8];
    ProtobufCBinaryData value = km_bytes(buffer, bits / 8);

    if (bits != 128 && bits != 256 && bits != DATA_KEY_BITS_MAX)
        return km_fail(error, KM_ERR_ARG, "`bits` must be 128, 256 or 512");
    if (RAND_priv_bytes(buffer, sizeof(buffer)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate random bytes");

    enum km_err err = begin_encryption(key, item, value, NULL /* rewrap */, error);
    if (!err && returns_plaintext) {
        item->cipher.data_key = transit_encode(0 /* no prefix */, value, false /* is_url */);
        if (!item->cipher.data_key)
            err = km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    km_wipe(buffer, sizeof(buffer));
    return err;
}

enum km_err transit_data_key(struct transit_key *key, struct transit_item *item,
                             struct km_error *error)
{
    return make_data_key(key, item, true /* returns_plaintext */, error);
}

enum km_err transit_wrapped_data_key(struct transit_key *key, struct transit_item *item,
                                     struct km_error *error)
{
    return make_data_key(key, item, false /* returns_plaintext */, error);
}
