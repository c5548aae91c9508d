/* SPDX-License-Identifier: Apache-2.0
 *
 * The symmetric ciphers. Each scheme is a function in the table `schemes`. No state; any thread.
 */
#include "common/crypto/symmetric.h"

#include "common/util/bytes.h"
#include "common/util/secret.h"
#include "common/util/try.h"

#include <openssl/evp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define XTS_LEN_MAX (KM_BLOCK << 20) /* SP 800-38E 4: bytes of a data unit */
#define CHACHA_BLOCK 64
#define DEFAULT_IV_LEN 12 /* bytes; the default for GCM, and fixed for ChaCha20-Poly1305 */
#define POLY1305_TAG_LEN 16
#define SEMIBLOCK 8

bool km_symmetric_open(OSSL_LIB_CTX *libctx, struct km_symmetric *ret)
{
    static const char *const modes[KM_AES_MODES] = {"ECB", "CBC",  "CBC-CTS", "CTR",
                                                    "OFB", "CFB8", "CFB",     "XTS",
                                                    "GCM", "CCM",  "WRAP",    "WRAP-PAD"};
    char name[32];

    ret->chacha20 = EVP_CIPHER_fetch(libctx, "ChaCha20", NULL);
    ret->chacha20_poly1305 = EVP_CIPHER_fetch(libctx, "ChaCha20-Poly1305", NULL);
    if (!ret->chacha20 || !ret->chacha20_poly1305)
        return false;

    for (int mode = 0; mode < KM_AES_MODES; mode++) {
        for (int size = 0; size < KM_AES_SIZES; size++) {
            int bits = 128 + 64 * size;
            if (mode == KM_AES_XTS && bits == 192) /* XTS is not defined for this size */
                continue;

            snprintf(name, sizeof(name), "AES-%d-%s", bits, modes[mode]);
            ret->aes[mode][size] = EVP_CIPHER_fetch(libctx, name, NULL);
            if (!ret->aes[mode][size])
                return false;
        }
    }

    return true;
}

void km_symmetric_close(struct km_symmetric *algorithms)
{
    for (int mode = 0; mode < KM_AES_MODES; mode++)
        for (int size = 0; size < KM_AES_SIZES; size++)
            EVP_CIPHER_free(algorithms->aes[mode][size]);
    EVP_CIPHER_free(algorithms->chacha20);
    EVP_CIPHER_free(algorithms->chacha20_poly1305);
    memset(algorithms, 0, sizeof(*algorithms));
}

static CK_RV length_error(const struct km_symmetric_job *job)
{
    return job->is_encrypt ? CKR_DATA_LEN_RANGE : CKR_ENCRYPTED_DATA_LEN_RANGE;
}

/* Returns the cipher of `mode` for the job's key length, or NULL if there is none. */
static const EVP_CIPHER *aes_cipher(const struct km_symmetric_job *job, enum km_aes_mode mode)
{
    size_t len = mode == KM_AES_XTS ? job->key_len / 2 : job->key_len;

    if (len != 16 && len != 24 && len != 32)
        return NULL;
    return job->algorithms->aes[mode][(8 * len - 128) / 64]; /* as in km_symmetric_open */
}

/* Processes `len` bytes and appends the result to the output. Returns false if OpenSSL fails. */
static bool update(struct km_symmetric_job *job, const uint8_t *in, size_t len)
{
    int n = 0;

    if (len == 0)
        return true;
    if (EVP_CipherUpdate(job->ctx, job->out + job->out_len, &n, in, (int)len) != 1)
        return false;

    job->out_len += (size_t)n;
    return true;
}

/* Starts `cipher` at `iv`. A context that has a cipher already has the key and the padding too. */
static bool start(struct km_symmetric_job *job, const EVP_CIPHER *cipher, const uint8_t *iv,
                  bool is_padded)
{
    if (EVP_CIPHER_CTX_get0_cipher(job->ctx))
        return EVP_CipherInit_ex2(job->ctx, NULL, NULL, iv, job->is_encrypt, NULL) == 1;
    if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, iv, job->is_encrypt, NULL) != 1)
        return false;

    return EVP_CIPHER_get_block_size(cipher) == 1 ||
           EVP_CIPHER_CTX_set_padding(job->ctx, is_padded) == 1;
}

/* --- block and feedback modes. A client may split a message, and chain the parts by the IV. --- */

/* Processes the whole input. `iv` is NULL or one block. */
static CK_RV run_block_mode(struct km_symmetric_job *job, enum km_aes_mode mode, const uint8_t *iv,
                            bool is_padded)
{
    const EVP_CIPHER *cipher = aes_cipher(job, mode);
    int last = 0;

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;
    if (!start(job, cipher, iv, is_padded) || !update(job, job->in, job->len))
        return CKR_FUNCTION_FAILED;
    if (EVP_CipherFinal_ex(job->ctx, job->out + job->out_len, &last) != 1)
        return is_padded && !job->is_encrypt ? CKR_ENCRYPTED_DATA_INVALID : CKR_FUNCTION_FAILED;

    job->out_len += (size_t)last;
    return CKR_OK;
}

static CK_RV crypt_ecb(struct km_symmetric_job *job)
{
    if (job->len % KM_BLOCK != 0)
        return length_error(job);
    return run_block_mode(job, KM_AES_ECB, NULL, false /* is_padded */);
}

static CK_RV crypt_cbc(struct km_symmetric_job *job)
{
    bool is_padded = job->mech->scheme == KM_MS_CBC_PAD && !job->is_part;

    if ((!is_padded || !job->is_encrypt) && job->len % KM_BLOCK != 0)
        return length_error(job);
    if (is_padded && !job->is_encrypt && job->len == 0)
        return length_error(job);

    return run_block_mode(job, KM_AES_CBC, job->m->iv.data, is_padded);
}

/* Variant CS1 of the addendum to SP 800-38A, in which the partial block is second to last. PKCS#11
 * does not specify the variant; NSS and OpenSSL use this one. */
static CK_RV crypt_cts(struct km_symmetric_job *job)
{
    if (job->len < KM_BLOCK)
        return length_error(job);
    return run_block_mode(job, KM_AES_CTS, job->m->iv.data, false /* is_padded */);
}

static CK_RV crypt_feedback(struct km_symmetric_job *job)
{
    enum km_aes_mode mode = KM_AES_CFB128;

    if (job->mech->scheme == KM_MS_OFB)
        mode = KM_AES_OFB;
    else if (job->mech->scheme == KM_MS_CFB8)
        mode = KM_AES_CFB8;

    return run_block_mode(job, mode, job->m->iv.data, false /* is_padded */);
}

static CK_RV crypt_xts(struct km_symmetric_job *job)
{
    if (job->len < KM_BLOCK || job->len > XTS_LEN_MAX)
        return length_error(job);
    return run_block_mode(job, KM_AES_XTS, job->m->iv.data, false /* is_padded */);
}

/* --- counter modes ---
 *
 * A counter must not overflow, because it would repeat the key stream of another message. Only in
 * decryption may the AES counter wrap around, since stored ciphertexts can need that; even then it
 * must not reach its start again. Longer messages are rejected. */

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
static CK_RV crypt_ctr(struct km_symmetric_job *job)
{
    const EVP_CIPHER *cipher = aes_cipher(job, KM_AES_CTR);
    unsigned bits = job->m->counter_bits;
    size_t blocks = (job->len + KM_BLOCK - 1) / KM_BLOCK;
    size_t done = 0;
    uint8_t counter[KM_BLOCK];

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;
    if (bits < 32 && blocks > (size_t)1 << bits)
        return length_error(job);
    if (job->is_encrypt && blocks_to_wrap(job->m->iv.data, bits, blocks) < blocks)
        return length_error(job);

    memcpy(counter, job->m->iv.data, KM_BLOCK);
    while (done < job->len) {
        if (!start(job, cipher, counter, false /* is_padded */))
            return CKR_FUNCTION_FAILED;

        size_t n = km_symmetric_ctr_until_wrap(counter, bits, job->len - done);
        if (!update(job, job->in + done, n))
            return CKR_FUNCTION_FAILED;
        done += n;
    }

    return CKR_OK;
}

/* The counter is the first 32 bits of the IV (RFC 8439) or the first 64 (the original ChaCha20). */
static CK_RV crypt_chacha20(struct km_symmetric_job *job)
{
    const ProtobufCBinaryData *iv = &job->m->iv;
    unsigned bits = job->m->counter_bits;
    uint64_t blocks = (job->len + CHACHA_BLOCK - 1) / CHACHA_BLOCK;

    if (job->key_len != 32)
        return CKR_KEY_SIZE_RANGE;

    uint64_t first = km_get_uint(&(struct km_reader){.data = iv->data, .len = iv->len}, bits / 8);
    if (blocks > 0 && blocks - 1 > (bits == 32 ? UINT32_MAX : UINT64_MAX) - first)
        return length_error(job);
    if (!start(job, job->algorithms->chacha20, iv->data, false /* is_padded */) ||
        !update(job, job->in, job->len))
        return CKR_FUNCTION_FAILED;

    return CKR_OK;
}

/* --- authenticated encryption ---
 *
 * The tag follows the ciphertext, as PKCS#11 specifies. If the tag is wrong, the caller must
 * discard the output. */

struct aead {
    const EVP_CIPHER *cipher;
    size_t tag_len;
    bool is_ccm; /* CCM needs the message length before the associated data */
};

static bool begin_aead(struct km_symmetric_job *job, const struct aead *a, size_t text_len)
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
static bool finish_aead(struct km_symmetric_job *job, const struct aead *a, size_t text_len)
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

static CK_RV run_aead(struct km_symmetric_job *job, const struct aead *a)
{
    size_t text_len = job->is_encrypt ? job->len : job->len - a->tag_len;

    if (!job->is_encrypt && job->len < a->tag_len)
        return length_error(job);
    if (!begin_aead(job, a, text_len))
        return CKR_FUNCTION_FAILED;
    if (!finish_aead(job, a, text_len))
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

static CK_RV crypt_gcm(struct km_symmetric_job *job)
{
    struct aead a = {.cipher = aes_cipher(job, KM_AES_GCM), .tag_len = job->m->tag_bits / 8};

    if (!a.cipher)
        return CKR_KEY_SIZE_RANGE;
    return run_aead(job, &a);
}

/* CCM authenticates the message length, so the parameter's data_len must match the input. */
static CK_RV crypt_ccm(struct km_symmetric_job *job)
{
    struct aead a = {
        .cipher = aes_cipher(job, KM_AES_CCM), .tag_len = job->m->tag_bits / 8, .is_ccm = true};

    if (!a.cipher)
        return CKR_KEY_SIZE_RANGE;
    if (job->len != job->m->data_len + (job->is_encrypt ? 0 : a.tag_len))
        return length_error(job);

    return run_aead(job, &a);
}

static CK_RV crypt_chacha20_poly1305(struct km_symmetric_job *job)
{
    struct aead a = {.cipher = job->algorithms->chacha20_poly1305, .tag_len = POLY1305_TAG_LEN};

    if (job->key_len != 32)
        return CKR_KEY_SIZE_RANGE;
    return run_aead(job, &a);
}

/* --- AES key wrap (SP 800-38F), also for C_Encrypt and C_Decrypt ---
 *
 * It is unpadded (KW, RFC 3394), padded with zeros (KWP, RFC 5649), or padded as in PKCS#7. */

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
static CK_RV run_key_wrap(struct km_symmetric_job *job, enum km_aes_mode mode, const uint8_t *in,
                          size_t len)
{
    const EVP_CIPHER *cipher = aes_cipher(job, mode);
    const uint8_t *iv = job->m->iv.len > 0 ? job->m->iv.data : NULL;

    if (!cipher)
        return CKR_KEY_SIZE_RANGE;

    EVP_CIPHER_CTX_set_flags(job->ctx, EVP_CIPHER_CTX_FLAG_WRAP_ALLOW);
    if (EVP_CipherInit_ex2(job->ctx, cipher, job->key, iv, job->is_encrypt, NULL) != 1)
        return CKR_FUNCTION_FAILED;
    if (!update(job, in, len))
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
    CK_RV rv = run_key_wrap(job, KM_AES_KW, padded, len);
    km_wipe(padded, len);
    free(padded);
    return rv;
}

static size_t wrap_input_len_min(const struct km_symmetric_job *job)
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

static CK_RV crypt_wrap(struct km_symmetric_job *job)
{
    enum km_mech_scheme scheme = job->mech->scheme;
    bool adds_padding = job->is_encrypt && scheme != KM_MS_KW;

    if (job->len < wrap_input_len_min(job) || (!adds_padding && job->len % SEMIBLOCK != 0))
        return length_error(job);
    if (job->is_encrypt && scheme == KM_MS_KW_PKCS7)
        return wrap_pkcs7(job);

    KM_TRY(run_key_wrap(job, scheme == KM_MS_KWP ? KM_AES_KWP : KM_AES_KW, job->in, job->len));
    if (scheme != KM_MS_KW_PKCS7)
        return CKR_OK;

    size_t pad = padding_before(job->out + job->out_len);
    job->out_len -= pad;
    return pad > 0 ? CKR_OK : CKR_ENCRYPTED_DATA_INVALID;
}

/* --- the table --- */

static CK_RV (*const schemes[KM_MS_COUNT])(struct km_symmetric_job *job) = {
    [KM_MS_ECB] = crypt_ecb,
    [KM_MS_CBC] = crypt_cbc,
    [KM_MS_CBC_PAD] = crypt_cbc,
    [KM_MS_CTS] = crypt_cts,
    [KM_MS_OFB] = crypt_feedback,
    [KM_MS_CFB8] = crypt_feedback,
    [KM_MS_CFB128] = crypt_feedback,
    [KM_MS_XTS] = crypt_xts,
    [KM_MS_CTR] = crypt_ctr,
    [KM_MS_CHACHA20] = crypt_chacha20,
    [KM_MS_GCM] = crypt_gcm,
    [KM_MS_CCM] = crypt_ccm,
    [KM_MS_CHACHA20_POLY1305] = crypt_chacha20_poly1305,
    [KM_MS_KW] = crypt_wrap,
    [KM_MS_KWP] = crypt_wrap,
    [KM_MS_KW_PKCS7] = crypt_wrap,
};

CK_RV km_symmetric_run(struct km_symmetric_job *job)
{
    if (!schemes[job->mech->scheme])
        return CKR_MECHANISM_INVALID;
    if (job->len > KM_SYMMETRIC_LEN_MAX || job->m->aad.len > KM_SYMMETRIC_LEN_MAX)
        return length_error(job);

    EVP_CIPHER_CTX **schedule = job->is_part ? job->schedule : NULL;

    job->out_len = 0;
    job->ctx = schedule && *schedule ? KM_TAKE(*schedule) : EVP_CIPHER_CTX_new();
    if (!job->ctx)
        return CKR_HOST_MEMORY;

    CK_RV rv = schemes[job->mech->scheme](job);
    if (schedule && rv == CKR_OK)
        *schedule = KM_TAKE(job->ctx);
    EVP_CIPHER_CTX_free(KM_TAKE(job->ctx));
    km_openssl_clear_errors();
    return rv;
}
