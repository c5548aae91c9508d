/* SPDX-License-Identifier: Apache-2.0
 *
 * AES key wrap (SP 800-38F) in three forms: unpadded (KW, RFC 3394), padded with zeros (KWP, RFC
 * 5649), and padded as in PKCS#7. Used for C_Encrypt and C_Decrypt as well as for wrapping keys. No
 * state; any thread.
 */
#include "common/crypto/symmetric.h"

#include "common/util/secret.h"
#include "common/util/try.h"

#include <openssl/evp.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#define SEMIBLOCK 8

/* Returns the length of the PKCS#7 padding before `end`, or 0 if it is invalid. The time does not
 * depend on the content. At least one semiblock must precede `end`. */
static size_t padding_before(const uint8_t *end)
{
    size_t pad = end[-1];
    unsigned bad = pad == 0 || pad > SEMIBLOCK;

    for (size_t i = 1; i <= SEMIBLOCK; i++)
        bad |= (unsigned)(i <= pad) & (unsigned)(end[-(ptrdiff_t)i] != pad);
    return bad ? 0 : pad;
}

/* OpenSSL wraps in a single call. The output is at most 15 bytes longer than the input. */
static CK_RV run(struct km_symmetric_job *job, enum km_aes_mode mode, const uint8_t *in, size_t len)
{
    const EVP_CIPHER *cipher = km_symmetric_aes(job, mode);
    const uint8_t *iv = job->m->iv.len > 0 ? job->m->iv.data : NULL;

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;

    EVP_CIPHER_CTX_set_flags(job->ctx, EVP_CIPHER_CTX_FLAG_WRAP_ALLOW);
    if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, iv, job->is_encrypt, NULL) != 1)
        return CKR_FUNCTION_FAILED;
    if (!km_symmetric_update(job, in, len))
        return job->is_encrypt ? CKR_FUNCTION_FAILED : CKR_ENCRYPTED_DATA_INVALID;

    return CKR_OK;
}

static CK_RV wrap_pkcs7(struct km_symmetric_job *job)
{
    size_t pad = SEMIBLOCK - job->len % SEMIBLOCK;
    size_t len = job->len + pad;
    uint8_t *padded = malloc(len);

    if (!padded)
        return CKR_HOST_MEMORY;

    memcpy(padded, job->in, job->len);
    memset(padded + job->len, (int)pad, pad);
    CK_RV rv = run(job, KM_AES_KW, padded, len);
    km_wipe(padded, len);
    free(padded);
    return rv;
}

static size_t input_len_min(const struct km_symmetric_job *job)
{
    switch (job->mech->scheme) {
    case KM_MS_KWP:
        return job->is_encrypt ? 1 : 2 * SEMIBLOCK;
    case KM_MS_KW:
        return job->is_encrypt ? 2 * SEMIBLOCK : 3 * SEMIBLOCK;
    default:
        return job->is_encrypt ? SEMIBLOCK : 3 * SEMIBLOCK;
    }
}

CK_RV km_symmetric_wrap(struct km_symmetric_job *job)
{
    enum km_mech_scheme scheme = job->mech->scheme;
    bool adds_padding = job->is_encrypt && scheme != KM_MS_KW;

    if (job->len < input_len_min(job) || (!adds_padding && job->len % SEMIBLOCK != 0))
        return km_symmetric_bad_length(job);
    if (job->is_encrypt && scheme == KM_MS_KW_PKCS7)
        return wrap_pkcs7(job);

    KM_TRY(run(job, scheme == KM_MS_KWP ? KM_AES_KWP : KM_AES_KW, job->in, job->len));
    if (scheme != KM_MS_KW_PKCS7)
        return CKR_OK;

    size_t pad = padding_before(job->out + job->out_len);
    job->out_len -= pad;
    return pad > 0 ? CKR_OK : CKR_ENCRYPTED_DATA_INVALID;
}
