/* SPDX-License-Identifier: Apache-2.0
 *
 * Vault's transit API: the cluster encrypts with AES-GCM under the key that has the given label. A
 * ciphertext is "vault:vN:" and the base64 of IV, encrypted text and tag, where N is the version of
 * the key. Any thread.
 */
#include "cli/agent.h"
#include "cli/key_request.h"

#include "common/pkcs11/cryptoki.h"

#include <assert.h>
#include <openssl/crypto.h>
#include <openssl/evp.h>

/* Encrypts or decrypts `data` with the request's key and version. `(*ret)->use` is not NULL. */
static enum km_err use_key(struct login *login, const struct agent_request *parsed,
                           Kmw__CryptoRequest__Operation operation, uint8_t iv[AGENT_IV_LEN],
                           ProtobufCBinaryData data, Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Reply *found = NULL;
    Kmw__Object *object = NULL;

    if (login_try_find(login, CKO_SECRET_KEY, parsed->name, &found, &object, error) != CLI_OK)
        return login_classify(error);

    const struct key_gcm gcm = {
        .operation = operation,
        .key = key_reference(object->id, parsed->version),
        .needs_hsm = object->needs_hsm,
        .iv = {AGENT_IV_LEN, iv},
        .data = data,
    };
    enum cli_exit code = key_request_gcm(login, gcm, ret, error);

    kmw__reply__free_unpacked(found, NULL);
    return code == CLI_OK ? KM_OK : login_classify(error);
}

/* Returns {"data": {FIELD: TEXT}}, or NULL if memory runs out. TEXT is `prefix` and the base64 of
 * `data`. */
static json_t *describe(const char *field, const char *prefix, ProtobufCBinaryData data)
{
    size_t size = (data.len + 2) / 3 * 4 + 1;
    uint8_t *base64 = OPENSSL_malloc(size);
    if (!base64)
        return NULL;

    (void)EVP_EncodeBlock(base64, data.data, (int)data.len);

    json_t *body = json_pack("{s:{s:s+}}", "data", field, prefix, (const char *)base64);
    OPENSSL_clear_free(base64, size);
    return body;
}

enum km_err agent_transit_encrypt(struct login *login, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    ProtobufCBinaryData plaintext = {request->len, request->data};
    uint8_t iv[AGENT_IV_LEN] = {0};
    char prefix[32];
    Kmw__Reply *reply = NULL;

    enum km_err err = use_key(login, request, KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, iv,
                              plaintext, &reply, error);
    if (err)
        return err;

    assert(reply);
    snprintf(prefix, sizeof(prefix), AGENT_CIPHERTEXT_PREFIX "%u:", reply->use->key_version);
    *ret = describe("ciphertext", prefix, reply->use->data);
    kmw__reply__free_unpacked(reply, NULL);
    return KM_OK;
}

enum km_err agent_transit_decrypt(struct login *login, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    ProtobufCBinaryData ciphertext = {request->len - AGENT_IV_LEN, request->data + AGENT_IV_LEN};
    Kmw__Reply *reply = NULL;

    enum km_err err = use_key(login, request, KMW__CRYPTO_REQUEST__OPERATION__DECRYPT,
                              request->data, ciphertext, &reply, error);
    if (err)
        return err;

    assert(reply);
    *ret = describe("plaintext", "", reply->use->data);
    km_wipe(reply->use->data.data, reply->use->data.len);
    kmw__reply__free_unpacked(reply, NULL);
    return KM_OK;
}
