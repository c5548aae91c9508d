/* SPDX-License-Identifier: Apache-2.0
 *
 * The counter modes AES-CTR and ChaCha20. The key stream never repeats within a message: the AES
 * counter may wrap around but not reach its start again, and the ChaCha20 counter may not overflow.
 * Longer messages are rejected. No state; any thread.
 */
#include "common/crypto/symmetric.h"

#include "common/util/bytes.h"

#include <openssl/evp.h>
#include <string.h>

#define CHACHA_BLOCK 64

/* Returns the number of blocks until the counter's low `bits` wrap to zero, but at most `limit`. */
static size_t blocks_to_wrap(const uint8_t counter[KM_BLOCK], unsigned bits, size_t limit)
{
    uint64_t low = 0;

    if (bits >= 64) {
        /* The counter can wrap within one message only if all its bits above the low 32 are set. */
        for (unsigned i = 0; i < bits - 32; i++) {
            unsigned bit = 32 + i;
            if ((counter[KM_BLOCK - 1 - bit / 8] >> bit % 8 & 1) == 0)
                return limit;
        }

        bits = 32;
    }

    for (unsigned i = 0; i < 8; i++)
        low = low << 8 | counter[KM_BLOCK - 8 + i];
    uint64_t range = UINT64_C(1) << bits;
    low &= range - 1;
    return range - low < limit ? (size_t)(range - low) : limit;
}

size_t km_symmetric_ctr_until_wrap(uint8_t counter[KM_BLOCK], unsigned bits, size_t len)
{
    size_t n = blocks_to_wrap(counter, bits, (len + KM_BLOCK - 1) / KM_BLOCK) * KM_BLOCK;

    for (unsigned bit = 0; bit < bits; bit++)
        counter[KM_BLOCK - 1 - bit / 8] &= (uint8_t)~(1u << bit % 8);
    return n < len ? n : len;
}

/* In PKCS#11 only the low bits of the block are the counter. OpenSSL increments the whole block, so
 * the cipher is restarted where the counter wraps. */
CK_RV km_symmetric_ctr(struct km_symmetric_job *job)
{
    const EVP_CIPHER *cipher = km_symmetric_aes(job, KM_AES_CTR);
    unsigned bits = job->m->counter_bits;
    size_t blocks = (job->len + KM_BLOCK - 1) / KM_BLOCK;
    size_t done = 0;
    uint8_t counter[KM_BLOCK];

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;
    if (bits < 32 && blocks > (size_t)1 << bits)
        return km_symmetric_bad_length(job);

    memcpy(counter, job->m->iv.data, KM_BLOCK);
    while (done < job->len) {
        if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, counter, 1 /* encrypt */, NULL) != 1)
            return CKR_FUNCTION_FAILED;

        size_t n = km_symmetric_ctr_until_wrap(counter, bits, job->len - done);
        if (!km_symmetric_update(job, job->in + done, n))
            return CKR_FUNCTION_FAILED;
        done += n;
    }

    return CKR_OK;
}

/* The counter is the first 32 bits of the IV (RFC 8439) or the first 64 (the original ChaCha20). */
CK_RV km_symmetric_chacha20(struct km_symmetric_job *job)
{
    const ProtobufCBinaryData *iv = &job->m->iv;
    unsigned bits = job->m->counter_bits;
    uint64_t blocks = (job->len + CHACHA_BLOCK - 1) / CHACHA_BLOCK;

    if (job->key_len != 32)
        return CKR_KEY_SIZE_RANGE;

    uint64_t first = km_get_uint(&(struct km_reader){.data = iv->data, .len = iv->len}, bits / 8);
    if (blocks > 0 && blocks - 1 > (bits == 32 ? UINT32_MAX : UINT64_MAX) - first)
        return km_symmetric_bad_length(job);
    if (EVP_CipherInit_ex2(job->ctx, job->algorithms->chacha20, job->key, iv->data, 1 /* encrypt */,
                           NULL) != 1 ||
        !km_symmetric_update(job, job->in, job->len))
        return CKR_FUNCTION_FAILED;

    return CKR_OK;
}
