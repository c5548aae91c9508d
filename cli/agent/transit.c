/* SPDX-License-Identifier: Apache-2.0
 *
 * Vault's transit API: each text is encrypted here with a new data key, and the cluster encrypts
 * only that key, because HSMs limit the length of AES-GCM's input. PROTOCOL.md, "The agent's
 * ciphertexts", has the format. Any thread.
 */
#include "cli/agent/agent.h"
#include "cli/client/key_request.h"
#include "cli/envelope/format.h"

#include "common/pkcs11/cryptoki.h"
#include "common/wire/message.h"

#include <assert.h>
#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/rand.h>

/* Keeps the agent from unwrapping the data key of a file, or another application's data. */
#define ASSOCIATED_DATA "KMTRANSIT"

/* A plaintext or a ciphertext, and its key. */
struct text {
    const char *name;
    uint32_t version;
    uint8_t *data;
    size_t len;
};

/* The resources of one request. */
struct transit {
    Kmw__Reply *found; /* the storage for `wrapping` */
    struct wrapping_key wrapping;
    struct km_secret data_key;
    ProtobufCBinaryData output;
};

/* Finds the request's key and allocates the buffers. Call transit_fini also on failure. */
static enum km_err transit_init(struct transit *transit, struct login *login,
                                const struct text *request, size_t output_len,
                                struct km_error *error)
{
    Kmw__Object *object = NULL;

    *transit = (struct transit){.output = {output_len, OPENSSL_malloc(output_len + 1)}};
    if (!transit->output.data)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    if (login_try_find(login, CKO_SECRET_KEY, request->name, &transit->found, &object, error) !=
        CLI_OK)
        return login_classify(error);

    transit->wrapping = (struct wrapping_key){
        .key = key_reference(object->id, request->version),
        .needs_hsm = object->needs_hsm,
        .aad = {sizeof(ASSOCIATED_DATA) - 1, (uint8_t *)ASSOCIATED_DATA},
    };
    return envelope_new_secret(&transit->data_key, DATA_KEY_LEN, error);
}

static void transit_fini(struct transit *transit)
{
    kmw__reply__free_unpacked(transit->found, NULL);
    km_secret_free(&transit->data_key);
    OPENSSL_clear_free(transit->output.data, transit->output.len);
}

/* Encrypts or decrypts `len` bytes with AES-256-GCM. The tag follows the encrypted text. */
static bool convert(bool encrypts, const struct km_secret *data_key, uint8_t *in, size_t len,
                    uint8_t *out)
{
    static const uint8_t iv[12]; /* a data key encrypts only one text */
    EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    int n;

    bool is_ok =
        ctx &&
        EVP_CipherInit_ex2(ctx, EVP_aes_256_gcm(), data_key->data, iv, encrypts, NULL) == 1 &&
        EVP_CipherUpdate(ctx, out, &n, in, (int)len) == 1;
    if (is_ok && !encrypts)
        is_ok = EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_TAG, AGENT_TAG_LEN, in + len) == 1;
    if (is_ok)
        is_ok = EVP_CipherFinal_ex(ctx, out + len, &n) == 1;
    if (is_ok && encrypts)
        is_ok = EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, AGENT_TAG_LEN, out + len) == 1;

    EVP_CIPHER_CTX_free(ctx);
    return is_ok;
}

/* Returns {FIELD: TEXT}, or NULL if memory runs out. TEXT is `prefix` and the base64 of
 * `data`. */
static json_t *describe(const char *field, const char *prefix, ProtobufCBinaryData data)
{
    size_t size = (data.len + 2) / 3 * 4 + 1;
    uint8_t *base64 = OPENSSL_malloc(size);
    if (!base64)
        return NULL;

    (void)EVP_EncodeBlock(base64, data.data, (int)data.len);

    json_t *body = json_pack("{s:s+}", field, prefix, (const char *)base64);
    OPENSSL_clear_free(base64, size);
    return body;
}

static enum km_err encrypt_text(struct login *login, const struct text *request, json_t **ret,
                                struct km_error *error)
{
    struct transit transit;
    char prefix[32];

    enum km_err err = transit_init(&transit, login, request, request->len + AGENT_OVERHEAD, error);
    if (err)
        goto out;

    struct wrapped_key *wrapped = (struct wrapped_key *)transit.output.data;
    if (RAND_priv_bytes(transit.data_key.data, DATA_KEY_LEN) != 1 ||
        !convert(true /* encrypts */, &transit.data_key, request->data, request->len,
                 transit.output.data + sizeof(*wrapped))) {
        err = km_fail(error, KM_ERR_CRYPTO, "cannot encrypt the text: OpenSSL failed");
        goto out;
    }

    if (key_request_wrap(login, &transit.wrapping, &transit.data_key, wrapped, error) != CLI_OK) {
        err = login_classify(error);
        goto out;
    }

    snprintf(prefix, sizeof(prefix), AGENT_CIPHERTEXT_PREFIX "%u:", transit.wrapping.key.version);
    *ret = describe("ciphertext", prefix, transit.output);

out:
    transit_fini(&transit);
    return err;
}

static enum km_err decrypt_own_format(struct login *login, const struct text *request, json_t **ret,
                                      struct km_error *error)
{
    const struct wrapped_key *wrapped = (const struct wrapped_key *)request->data;
    struct transit transit;

    if (request->len < AGENT_OVERHEAD)
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext is too short, or is from another version of keymoot");

    enum km_err err = transit_init(&transit, login, request, request->len - AGENT_OVERHEAD, error);
    if (err)
        goto out;

    if (key_request_unwrap(login, &transit.wrapping, wrapped, &transit.data_key, error) != CLI_OK)
        err = login_classify(error);
    else if (!convert(false /* encrypts */, &transit.data_key, request->data + sizeof(*wrapped),
                      transit.output.len, transit.output.data))
        err = km_fail(error, KM_ERR_ARG, "the ciphertext was modified");
    else
        *ret = describe("plaintext", "", transit.output);

out:
    transit_fini(&transit);
    return err;
}

/* Vault encrypts a text directly with the key, and without associated data. */
static enum km_err decrypt_vault_format(struct login *login, const struct text *request,
                                        json_t **ret, struct km_error *error)
{
    assert(request->len >= AGENT_VAULT_OVERHEAD);

    const ProtobufCBinaryData iv = km_bytes(request->data, AGENT_VAULT_IV_LEN);
    const ProtobufCBinaryData data = km_bytes(request->data + iv.len, request->len - iv.len);
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    struct transit transit;

    enum km_err err = transit_init(&transit, login, request, 0 /* output_len */, error);
    if (err)
        goto out;

    transit.wrapping.aad.len = 0;
    if (key_request_gcm(login, &transit.wrapping, &iv, data, &reply, error) != CLI_OK) {
        err = login_classify(error);
        goto out;
    }

    *ret = describe("plaintext", "", reply->use->data);
    km_wipe(reply->use->data.data, reply->use->data.len);

out:
    transit_fini(&transit);
    return err;
}

static enum km_err decrypt_text(const struct agent *agent, const struct text *request, json_t **ret,
                                struct km_error *error)
{
    enum km_err err = decrypt_own_format(agent->login, request, ret, error);

    /* Both formats have the same prefix, so only the tag tells them apart. */
    if (err == KM_ERR_ARG && agent->decrypts_vault_format)
        return decrypt_vault_format(agent->login, request, ret, error);
    return err;
}

static enum km_err handle_encrypt(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    ProtobufCBinaryData bytes = agent_bytes(request->parameters, "plaintext");
    const struct text text = {request->name, 0, bytes.data, bytes.len};

    if (!json_object_get(request->parameters, "plaintext"))
        return km_fail(error, KM_ERR_ARG, "expected `plaintext`");
    return encrypt_text(agent->login, &text, ret, error);
}

static enum km_err handle_decrypt(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    struct text text = {.name = request->name};
    json_auto_t *bytes =
        agent_decode_versioned(agent_text(request->parameters, "ciphertext"), &text.version);

    text.data = (uint8_t *)json_string_value(bytes);
    text.len = json_string_length(bytes);
    if (text.version == 0 || text.len < AGENT_VAULT_OVERHEAD)
        return km_fail(error, KM_ERR_ARG,
                       "`ciphertext` is too short, or not vault:vVERSION:BASE64");
    return decrypt_text(agent, &text, ret, error);
}

static const struct agent_parameter encrypt_parameters[] = {{"plaintext", AGENT_BYTES}, {0}};
static const struct agent_parameter decrypt_parameters[] = {{"ciphertext", AGENT_TEXT}, {0}};

const struct agent_route agent_transit_routes[] = {
    {"POST", "@/encrypt/*", handle_encrypt, encrypt_parameters},
    {"POST", "@/decrypt/*", handle_decrypt, decrypt_parameters},
    {0},
};
