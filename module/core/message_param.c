/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the per-message parameter of each AEAD mode and generates IVs (PKCS#11 v3.2 6.13.3). A
 * random IV has at least RANDOM_BITS_MIN random bits, to make a repetition unlikely. A counter
 * starts at 0 with each C_MessageEncryptInit, as the standard requires, and never wraps. Runs
 * under the session's lock.
 */
#include "module/core/message_param.h"

#include "common/crypto/mech_param.h"
#include "common/crypto/symmetric.h"
#include "common/util/array.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/mechanism.h"

#include <stdlib.h>
#include <string.h>

#define IV_MAX KM_GCM_IV_MAX
#define RANDOM_BITS_MIN 64

static CK_RV read_gcm(const void *p, struct km_message_param *ret)
{
    const CK_GCM_MESSAGE_PARAMS *gcm = p;

    KM_REQUIRE(km_symmetric_is_gcm_tag(gcm->ulTagBits), CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(gcm->ulIvLen >= 1 && gcm->ulIvLen <= IV_MAX, CKR_MECHANISM_PARAM_INVALID);
    *ret = (struct km_message_param){.iv = gcm->pIv,
                                     .iv_len = gcm->ulIvLen,
                                     .fixed_bits = gcm->ulIvFixedBits,
                                     .generator = gcm->ivGenerator,
                                     .tag = gcm->pTag,
                                     .tag_len = gcm->ulTagBits / 8};
    return CKR_OK;
}

static CK_RV read_ccm(const void *p, struct km_message_param *ret)
{
    const CK_CCM_MESSAGE_PARAMS *ccm = p;

    KM_TRY(km_param_check_ccm(ccm->ulNonceLen, ccm->ulMACLen, ccm->ulDataLen));
    *ret = (struct km_message_param){.iv = ccm->pNonce,
                                     .iv_len = ccm->ulNonceLen,
                                     .fixed_bits = ccm->ulNonceFixedBits,
                                     .generator = ccm->nonceGenerator,
                                     .tag = ccm->pMAC,
                                     .tag_len = ccm->ulMACLen,
                                     .data_len = ccm->ulDataLen};
    return CKR_OK;
}

static CK_RV read_chacha20_poly1305(const void *p, struct km_message_param *ret)
{
    const CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS *chacha = p;

    /* The standard gives this length in bits, but applications give it in bytes. */
    KM_REQUIRE(chacha->ulNonceLen == 12 || chacha->ulNonceLen == 96, CKR_MECHANISM_PARAM_INVALID);
    *ret = (struct km_message_param){.iv = chacha->pNonce,
                                     .iv_len = 12,
                                     .generator = CKG_NO_GENERATE,
                                     .tag = chacha->pTag,
                                     .tag_len = 16};
    return CKR_OK;
}

static const struct reader {
    CK_MECHANISM_TYPE type;
    size_t len;
    CK_RV (*read)(const void *p, struct km_message_param *ret);
} readers[] = {
    {CKM_AES_GCM, sizeof(CK_GCM_MESSAGE_PARAMS), read_gcm},
    {CKM_AES_CCM, sizeof(CK_CCM_MESSAGE_PARAMS), read_ccm},
    {CKM_CHACHA20_POLY1305, sizeof(CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS),
     read_chacha20_poly1305},
};

static const struct reader *find_reader(CK_MECHANISM_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(readers); i++)
        if (readers[i].type == type)
            return &readers[i];
    return NULL;
}

CK_RV km_message_param_check(const CK_MECHANISM *mechanism)
{
    const struct reader *reader = find_reader(mechanism->mechanism);

    KM_REQUIRE(reader, CKR_MECHANISM_INVALID);
    KM_REQUIRE(mechanism->ulParameterLen == 0 ||
                   (mechanism->ulParameterLen == reader->len && mechanism->pParameter),
               CKR_MECHANISM_PARAM_INVALID);
    return CKR_OK;
}

CK_RV km_message_param_read(const struct km_mech *mech, const void *param, CK_ULONG param_len,
                            struct km_message_param *ret)
{
    const struct reader *reader = find_reader(mech->type);

    bool is_valid = reader && param && param_len == reader->len &&
                    reader->read(param, ret) == CKR_OK && ret->iv && ret->tag;
    return is_valid ? CKR_OK : km_mechanism_explain(mech, CKR_MECHANISM_PARAM_INVALID);
}

/* --- IV generation --- */

bool km_param_is_server_iv(CK_GENERATOR_FUNCTION generator, size_t len, size_t fixed_bits)
{
    return (generator == CKG_GENERATE || generator == CKG_GENERATE_RANDOM) && fixed_bits == 0 &&
           len >= KM_GENERATED_IV_MIN && len <= KM_GENERATED_IV_MAX;
}

/* Replaces the last `bits` bits of `iv` with those of `source`. */
static void put_tail(uint8_t *iv, const uint8_t *source, size_t len, size_t bits)
{
    for (size_t i = 0; i < len && bits > 0; i++) {
        size_t at = len - 1 - i;
        uint8_t mask = bits >= 8 ? 0xff : (uint8_t)((1u << bits) - 1);
        iv[at] = (uint8_t)((iv[at] & ~mask) | (source[at] & mask));
        bits -= bits >= 8 ? 8 : bits;
    }
}

/* Writes the message counter to `ret` as a big-endian number of `len` bytes, and increments it. */
static CK_RV next_count(struct km_operation *op, uint8_t *ret, size_t len, size_t bits)
{
    uint64_t count = op->messages;

    KM_REQUIRE(bits >= 64 || count < UINT64_C(1) << bits, CKR_KEY_EXHAUSTED);
    memset(ret, 0, len);

    for (size_t i = 0; i < len && i < 8; i++)
        ret[len - 1 - i] = (uint8_t)(count >> 8 * i);
    op->messages++;
    return CKR_OK;
}

/* XORs the counter with the IV that the application passed for the first message. Later input is
 * ignored, because the application's buffer then holds the previous generated IV. */
static CK_RV xor_count(struct km_operation *op, uint8_t *iv, size_t len, size_t bits)
{
    uint8_t count[IV_MAX];

    if (op->messages == 0)
        KM_TRY(km_buffer_add(&op->base, iv, len, IV_MAX));
    KM_REQUIRE(op->base.len == len, CKR_MECHANISM_PARAM_INVALID);
    memcpy(iv, op->base.data, len);
    KM_TRY(next_count(op, count, len, bits));

    for (size_t i = 0; i < len; i++)
        count[i] ^= iv[i];
    put_tail(iv, count, len, bits);
    return CKR_OK;
}

static CK_RV generate(struct km_operation *op, const struct km_message_param *param, uint8_t *iv)
{
    size_t len = param->iv_len;
    size_t bits = len * 8 - param->fixed_bits;
    uint8_t generated[IV_MAX];

    switch (param->generator) {
    case CKG_GENERATE:
    case CKG_GENERATE_RANDOM:
        KM_REQUIRE(bits >= RANDOM_BITS_MIN, CKR_MECHANISM_PARAM_INVALID);
        KM_REQUIRE(km_local_random(generated, len), CKR_FUNCTION_FAILED);
        break;
    case CKG_GENERATE_COUNTER:
        KM_TRY(next_count(op, generated, len, bits));
        break;
    case CKG_GENERATE_COUNTER_XOR:
        return xor_count(op, iv, len, bits);
    default:
        return CKR_MECHANISM_PARAM_INVALID;
    }

    put_tail(iv, generated, len, bits);
    return CKR_OK;
}

CK_RV km_message_param_to_wire(struct km_operation *op, const struct km_message_param *param,
                               bool is_encrypting, const CK_BYTE *aad, CK_ULONG aad_len,
                               Kmw__Mechanism **ret)
{
    uint8_t iv[IV_MAX];

    KM_REQUIRE_BYTES(aad, aad_len);
    KM_REQUIRE(aad_len <= KM_AAD_MAX, CKR_MECHANISM_PARAM_INVALID);
    memcpy(iv, param->iv, param->iv_len);
    if (is_encrypting && param->generator != CKG_NO_GENERATE) {
        KM_REQUIRE(param->fixed_bits <= param->iv_len * 8, CKR_MECHANISM_PARAM_INVALID);
        KM_TRY(generate(op, param, iv));
    }

    KM_CLEANUP(km_message_freep) Kmw__Mechanism *mechanism = malloc(sizeof(*mechanism));
    KM_REQUIRE(mechanism, CKR_HOST_MEMORY);
    kmw__mechanism__init(mechanism);
    mechanism->type = op->mech->type;
    mechanism->tag_bits = (uint32_t)param->tag_len * 8;
    mechanism->data_len = param->data_len;
    KM_TRY(km_param_bytes(&mechanism->iv, iv, param->iv_len));
    KM_TRY(km_param_bytes(&mechanism->aad, aad, aad_len));
    *ret = KM_TAKE(mechanism);
    return CKR_OK;
}
