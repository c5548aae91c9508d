/* SPDX-License-Identifier: Apache-2.0
 *
 * Encrypt and Decrypt (KMIP 1.4 4.29 and 4.30), with GCM and CBC. The cluster computes them, so the
 * key can stay in an HSM. No state; runs on the connection's thread.
 */
#include "agent/kmip/call.h"

#include "common/util/bytes.h"
#include "common/util/secret.h"

#include <openssl/rand.h>
#include <stdlib.h>

#define BLOCK_LEN 16
#define GCM_IV_LEN 12
#define GCM_TAG_LEN_MIN 12

enum { MODE_CBC = 1, MODE_GCM = 9 };
enum { PADDING_NONE = 1, PADDING_PKCS5 = 3 };

static struct ttlv parameters_of(const struct kmip_call *call)
{
    const struct ttlv given = ttlv_find(call->payload, TAG_CRYPTOGRAPHIC_PARAMETERS);

    return given.tag ? given : kmip_attribute(call->object.stored, "Cryptographic Parameters");
}

static enum kmip_result read_mechanism(struct kmip_call *call, Kmw__Mechanism *ret)
{
    const struct ttlv parameters = parameters_of(call);
    const struct ttlv tag = ttlv_find(call->payload, TAG_AUTHENTICATION_TAG);
    const int64_t mode = ttlv_find_number(parameters, TAG_BLOCK_CIPHER_MODE, 0);
    const int64_t padding = ttlv_find_number(parameters, TAG_PADDING_METHOD, PADDING_NONE);
    const int64_t tag_len = ttlv_find_number(parameters, TAG_TAG_LENGTH, BLOCK_LEN);

    if (call->object.type != KMIP_SYMMETRIC_KEY)
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED, "secret data cannot be used as a key");
    if (call->object.bits > KMIP_AES_BITS_MAX)
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED,
                         "key %s is too long for AES, and can only be fetched", call->object.uid);
    if (mode == 0 || !ttlv_find(call->payload, TAG_DATA).tag)
        return KMIP_FAIL(call, KMIP_MISSING_DATA, "the request needs Data and a Block Cipher Mode");

    ret->iv = ttlv_find(call->payload, TAG_IV).value;
    ret->aad = ttlv_find(call->payload, TAG_ADDITIONAL_DATA).value;

    if (mode == MODE_GCM && padding == PADDING_NONE)
        ret->type = CKM_AES_GCM;
    else if (mode == MODE_CBC && padding == PADDING_NONE)
        ret->type = CKM_AES_CBC;
    else if (mode == MODE_CBC && padding == PADDING_PKCS5)
        ret->type = CKM_AES_CBC_PAD;

    if (ret->type == 0 ||
        ttlv_find_number(parameters, TAG_CRYPTOGRAPHIC_ALGORITHM, KMIP_AES) != KMIP_AES)
        return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED,
                         "only AES-GCM, and AES-CBC with PKCS5 or no padding, are supported");
    if (mode == MODE_CBC && (ret->aad.len > 0 || tag.value.len > 0))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "CBC cannot authenticate data" KM_REMEDY "use GCM");
    if (mode == MODE_CBC)
        return KMIP_OK;

    if (tag_len < GCM_TAG_LEN_MIN || tag_len > BLOCK_LEN ||
        (tag.tag && tag.value.len != (size_t)tag_len))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "a tag has the Tag Length, which is 12 to 16 bytes and by default 16");

    ret->tag_bits = 8 * (uint32_t)tag_len;
    return KMIP_OK;
}

/* `output` is a generated IV, if any, the ciphertext, and the tag, if any. */
static void put_ciphertext(struct kmip_call *call, const Kmw__CryptoRequest *body,
                           ProtobufCBinaryData output, bool returns_iv)
{
    size_t tag_len = body->mechanism->tag_bits / 8;
    ProtobufCBinaryData iv = body->mechanism->iv;

    /* An HSM can choose a longer IV than it was asked for. */
    if (body->mechanism->generate_iv) {
        iv = km_bytes(output.data, output.len - body->data.len - tag_len);
        output = km_bytes(output.data + iv.len, output.len - iv.len);
    }

    /* Before version 1.4 there is no field for the tag, so it stays at the end of the data. */
    if (call->minor < 4)
        tag_len = 0;

    ttlv_put_bytes(call->out, TAG_DATA, km_bytes(output.data, output.len - tag_len));
    if (returns_iv)
        ttlv_put_bytes(call->out, TAG_IV, iv);
    if (tag_len > 0)
        ttlv_put_bytes(call->out, TAG_AUTHENTICATION_TAG,
                       km_bytes(output.data + output.len - tag_len, tag_len));
}

/* Sets `*ret` to the bytes of an IV that the client leaves to the server (KMIP 1.4 3.6). */
static enum kmip_result read_iv_len(struct kmip_call *call, bool is_gcm, size_t *ret)
{
    const int64_t usual = is_gcm ? GCM_IV_LEN : BLOCK_LEN;
    const int64_t length = ttlv_find_number(parameters_of(call), TAG_IV_LENGTH, usual);

    /* IV Length is in bits, but kmip-go, which OpenBao uses, gives bytes. */
    const int64_t bits = length <= BLOCK_LEN ? 8 * length : length;

    if (bits != 8 * usual && bits != 8 * (int64_t)BLOCK_LEN)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "a random IV has 128 bits, or with GCM 96" KM_REMEDY
                         "correct the IV Length");

    *ret = (size_t)bits / 8;
    return KMIP_OK;
}

enum kmip_result kmip_encrypt(struct kmip_call *call)
{
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;
    ProtobufCBinaryData output = {0};
    uint8_t iv[BLOCK_LEN];

    KM_TRY(read_mechanism(call, &mechanism));

    const bool chooses_iv = mechanism.iv.len == 0;
    if (!chooses_iv && ttlv_find_number(parameters_of(call), TAG_RANDOM_IV, false))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "give either an IV or Random IV, but not both");

    /* With the cluster's own IV, which has 96 bits, GCM needs only the policy's action `encrypt`.
     */
    if (chooses_iv) {
        size_t iv_len = 0;

        KM_TRY(read_iv_len(call, mechanism.type == CKM_AES_GCM, &iv_len));
        if (RAND_bytes(iv, sizeof(iv)) != 1)
            return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "cannot generate random bytes");

        mechanism.generate_iv = iv_len == GCM_IV_LEN;
        mechanism.iv = km_bytes(iv, iv_len);
    }

    body.operation = KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    body.mechanism = &mechanism;
    body.data = ttlv_find(call->payload, TAG_DATA).value;

    KM_TRY(kmip_store_use(call, body, &output));

    const bool is_complete = output.len >= body.data.len + mechanism.tag_bits / 8;
    if (is_complete)
        put_ciphertext(call, &body, output, chooses_iv);

    free(output.data);
    if (!is_complete)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "the server's ciphertext is too short");
    return KMIP_OK;
}

enum kmip_result kmip_decrypt(struct kmip_call *call)
{
    const ProtobufCBinaryData data = ttlv_find(call->payload, TAG_DATA).value;
    const ProtobufCBinaryData tag = ttlv_find(call->payload, TAG_AUTHENTICATION_TAG).value;
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;
    ProtobufCBinaryData output = {0};
    uint8_t buffer[KMIP_REQUEST_MAX]; /* both parts are from one request, so they fit */
    struct km_writer input = {.data = buffer};

    KM_TRY(read_mechanism(call, &mechanism));
    if (mechanism.iv.len == 0)
        return KMIP_FAIL(call, KMIP_INVALID_MESSAGE, "the request has no IV");

    km_put(&input, data.data, data.len);
    km_put(&input, tag.data, tag.len);

    body.operation = KMW__CRYPTO_REQUEST__OPERATION__DECRYPT;
    body.mechanism = &mechanism;
    body.data = km_bytes(input.data, input.len);

    KM_TRY(kmip_store_use(call, body, &output));

    ttlv_put_bytes(call->out, TAG_DATA, output);
    km_wipe(output.data, output.len);
    free(output.data);
    return KMIP_OK;
}
