/* SPDX-License-Identifier: Apache-2.0
 *
 * AES in its block and feedback modes: ECB, CBC with and without padding, CTS, OFB, CFB and XTS. A
 * client may split a message into parts, which it chains through the IV. No state; any thread.
 */
#include "common/crypto/symmetric.h"

#include <openssl/evp.h>

#define XTS_LEN_MAX (KM_BLOCK << 20) /* SP 800-38E 4: bytes of a data unit */

/* Processes the whole input. `iv` is NULL or one block. */
static CK_RV run(struct km_symmetric_job *job, enum km_aes_mode mode, const uint8_t *iv,
                 bool is_padded)
{
    const EVP_CIPHER *cipher = km_symmetric_aes(job, mode);
    int last = 0;

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;
    if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, iv, job->is_encrypt, NULL) != 1 ||
        EVP_CIPHER_CTX_set_padding(job->ctx, is_padded) != 1 ||
        !km_symmetric_update(job, job->in, job->len))
        return CKR_FUNCTION_FAILED;
    if (EVP_CipherFinal_ex(job->ctx, job->out + job->out_len, &last) != 1)
        return is_padded && !job->is_encrypt ? CKR_ENCRYPTED_DATA_INVALID : CKR_FUNCTION_FAILED;

    job->out_len += (size_t)last;
    return CKR_OK;
}

CK_RV km_symmetric_ecb(struct km_symmetric_job *job)
{
    if (job->len % KM_BLOCK != 0)
        return km_symmetric_bad_length(job);
    return run(job, KM_AES_ECB, NULL, false /* is_padded */);
}

CK_RV km_symmetric_cbc(struct km_symmetric_job *job)
{
    bool is_padded = job->mech->scheme == KM_MS_CBC_PAD && !job->is_part;

    if ((!is_padded || !job->is_encrypt) && job->len % KM_BLOCK != 0)
        return km_symmetric_bad_length(job);
    if (is_padded && !job->is_encrypt && job->len == 0)
        return km_symmetric_bad_length(job);

    return run(job, KM_AES_CBC, job->m->iv.data, is_padded);
}

/* Variant CS1 of the addendum to SP 800-38A, in which the partial block is second to last. PKCS#11
 * does not specify the variant; NSS and OpenSSL use this one. */
CK_RV km_symmetric_cts(struct km_symmetric_job *job)
{
    if (job->len < KM_BLOCK)
        return km_symmetric_bad_length(job);
    return run(job, KM_AES_CTS, job->m->iv.data, false /* is_padded */);
}

CK_RV km_symmetric_feedback(struct km_symmetric_job *job)
{
    enum km_aes_mode mode = KM_AES_CFB128;

    if (job->mech->scheme == KM_MS_OFB)
        mode = KM_AES_OFB;
    else if (job->mech->scheme == KM_MS_CFB8)
        mode = KM_AES_CFB8;

    return run(job, mode, job->m->iv.data, false /* is_padded */);
}

CK_RV km_symmetric_xts(struct km_symmetric_job *job)
{
    if (job->len < KM_BLOCK || job->len > XTS_LEN_MAX)
        return km_symmetric_bad_length(job);
    return run(job, KM_AES_XTS, job->m->iv.data, false /* is_padded */);
}
