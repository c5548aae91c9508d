/* SPDX-License-Identifier: Apache-2.0
 *
 * Proves that an imported key works, by using it once and checking the result here. The text is
 * fixed and has no meaning in any protocol, so its signature is of no use to anyone. Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/client/signer.h"
#include "libclient/key_request.h"
#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"

#include <openssl/evp.h>

#define TEXT "A proof of an imported key."
#define TEXT_LEN (sizeof(TEXT) - 1)
#define CIPHER_NAME_SIZE 32

static enum cli_exit fail_proof(struct km_error *error)
{
    return CALL_FAILURE(CLI_FAILED, error,
                        "the key in the cluster gives other results than the original" KM_REMEDY
                        "keep the original, and check the servers' back end");
}

static const char *aes_name(ProtobufCBinaryData value, const char *mode, char ret[CIPHER_NAME_SIZE])
{
    snprintf(ret, CIPHER_NAME_SIZE, "AES-%zu-%s", 8 * value.len, mode);
    return ret;
}

static bool is_mac_of(const struct km_mech *mech, ProtobufCBinaryData value,
                      ProtobufCBinaryData mac)
{
    bool is_hmac = mech->scheme == KM_MS_HMAC;
    char cipher[CIPHER_NAME_SIZE];
    uint8_t expected[EVP_MAX_MD_SIZE];
    size_t len = 0;

    return EVP_Q_mac(NULL, is_hmac ? "HMAC" : "CMAC", NULL,
                     is_hmac ? mech->md : aes_name(value, "CBC", cipher), NULL, value.data,
                     value.len, (const uint8_t *)TEXT, TEXT_LEN, expected, sizeof(expected),
                     &len) &&
           km_bytes_equal(mac, km_bytes(expected, len));
}

static enum cli_exit prove_by_signing(const struct signer *signer, ProtobufCBinaryData value,
                                      const char **ret_proof, struct km_error *error)
{
    uint8_t hash[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData input = signer_input(signer, km_text_bytes(TEXT), hash);
    ProtobufCBinaryData result = {0};

    /* The signer itself verifies a signature. */
    enum cli_exit code = cli_status_of(signer_try_sign(signer, input, &result, error));
    if (code == CLI_OK && !signer->public_key && !is_mac_of(signer->mech, value, result))
        code = fail_proof(error);
    if (code == CLI_OK)
        *ret_proof = signer->public_key ? "signature" : "MAC";

    OPENSSL_free(result.data);
    return code;
}

/* `sealed` is the IV, the ciphertext and the tag. */
static bool is_encryption_of(ProtobufCBinaryData value, ProtobufCBinaryData sealed)
{
    if (sealed.len <= TEXT_LEN + WRAPPED_KEY_TAG_LEN)
        return false;

    char name[CIPHER_NAME_SIZE];
    const EVP_CIPHER *cipher = EVP_get_cipherbyname(aes_name(value, "GCM", name));
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    size_t iv_len = sealed.len - TEXT_LEN - WRAPPED_KEY_TAG_LEN;
    uint8_t expected[TEXT_LEN];
    int len = 0;
    bool is_done = ctx && EVP_EncryptInit_ex2(ctx, cipher, NULL, NULL, NULL) == 1 &&
                   EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_IVLEN, (int)iv_len, NULL) == 1 &&
                   EVP_EncryptInit_ex2(ctx, NULL, value.data, sealed.data, NULL) == 1 &&
                   EVP_EncryptUpdate(ctx, expected, &len, (const uint8_t *)TEXT, TEXT_LEN) == 1;

    return is_done && km_bytes_equal(km_bytes(expected, (size_t)len),
                                     km_bytes(sealed.data + iv_len, TEXT_LEN));
}

static enum cli_exit prove_by_encrypting(struct login *login, const Kmw__Object *key,
                                         ProtobufCBinaryData value, const char **ret_proof,
                                         struct km_error *error)
{
    struct wrapping_key aes = {.key = key_reference(key->id, key->key_version),
                               .needs_hsm = key->needs_hsm};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(cli_status_of(
        key_request_gcm(login, &aes, NULL /* iv */, km_text_bytes(TEXT), &reply, error)));
    if (!is_encryption_of(value, reply->use->data))
        return fail_proof(error);

    *ret_proof = "encryption";
    return CLI_OK;
}

enum cli_exit key_prove(struct login *login, const Kmw__Object *key, ProtobufCBinaryData value,
                        const char **ret_proof, struct km_error *error)
{
    const Kmw__Attr *allowed = km_attr_find(key->attrs, key->n_attrs, CKA_ALLOWED_MECHANISMS);
    Kmw__KeyInfo info = KMW__KEY_INFO__INIT;
    KM_CLEANUP(signer_close) struct signer signer = {0};

    info.id = key->id;
    info.class_ = km_attr_ulong(key->attrs, key->n_attrs, CKA_CLASS, CKO_PRIVATE_KEY);
    info.key_type = km_attr_subtype(key->attrs, key->n_attrs);

    if (km_attr_bool(key->attrs, key->n_attrs, CKA_ALWAYS_AUTHENTICATE, false))
        return CLI_OK;

    if (km_attr_bool(key->attrs, key->n_attrs, CKA_SIGN, false)) {
        KM_TRY(cli_status_of(signer_try_open(login, &info, &signer, error)));

        signer.mech = signer_find_mechanism(&signer, (struct signer_choice){0});
        if (signer.mech)
            return prove_by_signing(&signer, value, ret_proof, error);
    }

    if (info.key_type == CKK_AES && km_attr_bool(key->attrs, key->n_attrs, CKA_ENCRYPT, false) &&
        km_attr_allows(allowed ? &allowed->value : NULL, CKM_AES_GCM))
        return prove_by_encrypting(login, key, value, ret_proof, error);

    return CLI_OK;
}
