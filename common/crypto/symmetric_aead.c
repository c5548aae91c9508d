/* SPDX-License-Identifier: Apache-2.0
 *
 * Authenticated encryption: GCM, CCM and ChaCha20-Poly1305. The tag follows the ciphertext, as
 * PKCS#11 specifies. If the tag is wrong, the caller must discard the output. No state; any thread.
 */
#include "common/crypto/symmetric.h"

#include <openssl/evp.h>

#define DEFAULT_IV_LEN 12 /* bytes; the default for GCM, and fixed for ChaCha20-Poly1305 */
#define POLY1305_TAG_LEN 16

struct aead {
    const EVP_CIPHER *cipher;
    size_t tag_len;
    bool is_ccm; /* CCM needs the message length before the associated data */
};

static bool begin(struct km_symmetric_job *job, const struct aead *a, size_t text_len)
{
    const ProtobufCBinaryData *iv = &job->m->iv;
    const ProtobufCBinaryData *aad = &job->m->aad;
    uint8_t *tag = job->is_encrypt ? NULL : (uint8_t *)job->in + text_len; /* only read */
    const EVP_CIPHER *cipher = a->cipher;
    int n = 0;

    if (a->is_ccm || iv->len != DEFAULT_IV_LEN) { /* lengths must be set before key and IV */
        if (EVP_CipherInit_ex2(job->ctx, cipher, NULL, NULL, job->is_encrypt, NULL) != 1 ||
            EVP_CIPHER_CTX_ctrl(job->ctx, EVP_CTRL_AEAD_SET_IVLEN, (int)iv->len, NULL) != 1)
            return false;
        cipher = NULL;
    }

    if (a->is_ccm &&
        EVP_CIPHER_CTX_ctrl(job->ctx, EVP_CTRL_AEAD_SET_TAG, (int)a->tag_len, tag) != 1)
        return false;
    if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, iv->data, job->is_encrypt, NULL) != 1)
        return false;
    if (!a->is_ccm && tag &&
        EVP_CIPHER_CTX_ctrl(job->ctx, EVP_CTRL_AEAD_SET_TAG, (int)a->tag_len, tag) != 1)
        return false;
    if (a->is_ccm && EVP_CipherUpdate(job->ctx, NULL, &n, NULL, (int)text_len) != 1)
        return false;

    return aad->len == 0 || EVP_CipherUpdate(job->ctx, NULL, &n, aad->data, (int)aad->len) == 1;
}

/* CCM verifies the tag in the update call, which it needs even for an empty message. The other
 * modes verify it in the final call. */
static bool finish(struct km_symmetric_job *job, const struct aead *a, size_t text_len)
{
    static const uint8_t empty[1];
    const uint8_t *in = text_len > 0 ? job->in : empty;
    int n = 0;
    int last = 0;

    job->out_len = text_len; /* after a failure, this much must be wiped */
    if ((text_len > 0 || a->is_ccm) &&
        EVP_CipherUpdate(job->ctx, job->out, &n, in, (int)text_len) != 1)
        return false;

    return (a->is_ccm && !job->is_encrypt) ||
           EVP_CipherFinal_ex(job->ctx, job->out + text_len, &last) == 1;
}

static CK_RV run(struct km_symmetric_job *job, const struct aead *a)
{
    size_t text_len = job->is_encrypt ? job->len : job->len - a->tag_len;

    if (!job->is_encrypt && job->len < a->tag_len)
        return km_symmetric_bad_length(job);
    if (!begin(job, a, text_len))
        return CKR_FUNCTION_FAILED;
    if (!finish(job, a, text_len))
        return job->is_encrypt ? CKR_FUNCTION_FAILED : CKR_ENCRYPTED_DATA_INVALID;
    if (!job->is_encrypt)
        return CKR_OK;
    if (EVP_CIPHER_CTX_ctrl(job->ctx, EVP_CTRL_AEAD_GET_TAG, (int)a->tag_len,
                            job->out + text_len) != 1)
        return CKR_FUNCTION_FAILED;

    job->out_len += a->tag_len;
    return CKR_OK;
}

bool km_symmetric_is_gcm_tag(uint64_t bits)
{
    return bits == 32 || bits == 64 || (bits >= 96 && bits <= 128 && bits % 8 == 0);
}

CK_RV km_symmetric_gcm(struct km_symmetric_job *job)
{
    struct aead a = {.cipher = km_symmetric_aes(job, KM_AES_GCM), .tag_len = job->m->tag_bits / 8};

    if (!a.cipher)
        return CKR_KEY_SIZE_RANGE;
    return run(job, &a);
}

/* CCM authenticates the message length, so the parameter's data_len must match the input. */
CK_RV km_symmetric_ccm(struct km_symmetric_job *job)
{
    struct aead a = {.cipher = km_symmetric_aes(job, KM_AES_CCM),
                     .tag_len = job->m->tag_bits / 8,
                     .is_ccm = true};

    if (!a.cipher)
        return CKR_KEY_SIZE_RANGE;
    if (job->len != job->m->data_len + (job->is_encrypt ? 0 : a.tag_len))
        return km_symmetric_bad_length(job);

    return run(job, &a);
}

CK_RV km_symmetric_chacha20_poly1305(struct km_symmetric_job *job)
{
    struct aead a = {.cipher = job->algorithms->chacha20_poly1305, .tag_len = POLY1305_TAG_LEN};

    if (job->key_len != 32)
        return CKR_KEY_SIZE_RANGE;
    return run(job, &a);
}
