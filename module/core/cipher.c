/* SPDX-License-Identifier: Apache-2.0
 *
 * Single-part and multi-part encryption and decryption. Servers keep no state between requests,
 * so the module chains the parts: op->param always holds the IV for the first byte of op->text,
 * and any server can process the next chunk.
 *
 * The table `rules` describes each mode. AEAD modes, key wrap and RSA need the whole message and
 * are buffered until the end, so no plaintext is released before its tag is verified. The output
 * length is known in advance unless padding hides it; in that case the result is kept until the
 * application supplies a buffer that is large enough. Runs under the session's lock.
 */
#include "module/core/cipher.h"

#include "common/crypto/mech_param.h"
#include "common/crypto/symmetric.h"
#include "module/core/bulk.h"
#include "module/core/check.h"
#include "module/core/local.h"
#include "module/core/remote.h"

#include <string.h>
#include <sys/param.h>

#define CHACHA20_BLOCK 64
#define SEMIBLOCK 8            /* of AES key wrap */
#define CHUNK (8u << 20)       /* maximum bytes per request; a multiple of every unit */
#define ONCE_MAX (1024u << 20) /* maximum bytes per single-part call, if it can be chunked */
#define DIRECT_AEAD_MIN 4096   /* bytes; see process_direct */

/* How one part of a message determines the IV of the next. */
enum chaining {
    WHOLE,       /* the message cannot be split */
    INDEPENDENT, /* there is no IV */
    CIPHERTEXT,  /* the IV is the last block of ciphertext */
    KEY_STREAM,  /* the IV is the last block of key stream */
    COUNTER,
};

/* How the output length follows from the input length. */
enum output_size {
    RSA_BLOCK, /* the size of the RSA modulus */
    SAME,
    PADDED,        /* padded to a whole block */
    TAGGED,        /* followed by an authentication tag */
    WRAPPED,       /* one more semiblock */
    WRAPPED_ZERO,  /* padded with zeros, then one more semiblock */
    WRAPPED_PKCS7, /* padded, then one more semiblock */
};

static const struct rule {
    enum chaining chaining;
    unsigned unit; /* a part is a multiple of this many bytes */
    enum output_size output_size;
    unsigned len_min;  /* SAME: the minimum length of a message */
    unsigned multiple; /* SAME: its length is a multiple of this */
} rules[KM_MS_COUNT] = {
    [KM_MS_ECB] = {INDEPENDENT, KM_BLOCK, SAME, 0, KM_BLOCK},
    [KM_MS_CBC] = {CIPHERTEXT, KM_BLOCK, SAME, 0, KM_BLOCK},
    [KM_MS_CBC_PAD] = {CIPHERTEXT, KM_BLOCK, PADDED, 0, 0},
    [KM_MS_CFB8] = {CIPHERTEXT, 1, SAME, 0, 1},
    [KM_MS_CFB128] = {CIPHERTEXT, KM_BLOCK, SAME, 0, 1},
    [KM_MS_OFB] = {KEY_STREAM, KM_BLOCK, SAME, 0, 1},
    [KM_MS_CTR] = {COUNTER, 1, SAME, 0, 1},
    [KM_MS_CHACHA20] = {COUNTER, 1, SAME, 0, 1},
    [KM_MS_CTS] = {WHOLE, 0, SAME, KM_BLOCK, 1},
    [KM_MS_XTS] = {WHOLE, 0, SAME, KM_BLOCK, 1},
    [KM_MS_GCM] = {WHOLE, 0, TAGGED, 0, 0},
    [KM_MS_CCM] = {WHOLE, 0, TAGGED, 0, 0},
    [KM_MS_CHACHA20_POLY1305] = {WHOLE, 0, TAGGED, 0, 0},
    [KM_MS_KW] = {WHOLE, 0, WRAPPED, 0, 0},
    [KM_MS_KWP] = {WHOLE, 0, WRAPPED_ZERO, 0, 0},
    [KM_MS_KW_PKCS7] = {WHOLE, 0, WRAPPED_PKCS7, 0, 0},
};

static const struct rule *rule_of(const struct km_operation *op)
{
    return &rules[op->mech->scheme];
}

static bool is_whole(const struct km_operation *op)
{
    return rule_of(op)->chaining == WHOLE;
}

static bool is_encrypting(const struct km_operation *op)
{
    return op->kind == KM_OP_ENCRYPT;
}

CK_RV km_cipher_length_error(const struct km_operation *op)
{
    return km_operation_base_kind(op) == KM_OP_ENCRYPT ? CKR_DATA_LEN_RANGE
                                                       : CKR_ENCRYPTED_DATA_LEN_RANGE;
}

/* Returns how many of `len` buffered bytes can be processed before the end of the message is
 * known. */
static size_t ready_len(const struct km_operation *op, size_t len)
{
    const struct rule *rule = rule_of(op);

    if (rule->chaining == WHOLE || len == 0)
        return 0;

    /* The last block may contain padding, so it is held back. */
    if (rule->output_size == PADDED && !is_encrypting(op))
        len--;
    return len / rule->unit * rule->unit;
}

/* Computes the output length for AES key wrap. Returns false if `len` is not a valid input
 * length. */
static bool wrapped_len(const struct km_operation *op, size_t len, size_t *ret, bool *ret_is_exact)
{
    enum output_size output_size = rule_of(op)->output_size;

    if (!is_encrypting(op)) {
        *ret_is_exact = output_size == WRAPPED;
        *ret = len - SEMIBLOCK;
        return len % SEMIBLOCK == 0 && len >= (output_size == WRAPPED_ZERO ? 2 : 3) * SEMIBLOCK;
    }

    switch (output_size) {
    case WRAPPED:
        *ret = len + SEMIBLOCK;
        return len % SEMIBLOCK == 0 && len >= 2 * SEMIBLOCK;
    case WRAPPED_ZERO:
        *ret = roundup(len, SEMIBLOCK) + SEMIBLOCK;
        return len >= 1;
    default:
        *ret = roundup(len + 1, SEMIBLOCK) + SEMIBLOCK;
        return len >= SEMIBLOCK;
    }
}

/* The same for AEAD modes. The tag follows the text, and CCM requires the length that its
 * parameter declares. */
static bool tagged_len(const struct km_operation *op, size_t len, size_t *ret)
{
    size_t tag = op->param->tag_bits / 8;
    size_t text = is_encrypting(op) ? len : len - tag;

    *ret = is_encrypting(op) ? len + tag : text;
    if (!is_encrypting(op) && len < tag)
        return false;

    return op->mech->scheme != KM_MS_CCM || text == op->param->data_len;
}

/* Computes the output length for the final `len` bytes of a message. It is only an upper bound
 * if `*ret_is_exact` is false. Errors: km_cipher_length_error. */
static CK_RV last_len(const struct km_operation *op, size_t len, size_t *ret, bool *ret_is_exact)
{
    const struct rule *rule = rule_of(op);
    bool is_valid = false;

    *ret_is_exact = true;
    switch (rule->output_size) {
    case SAME:
        *ret = len;
        is_valid = len % rule->multiple == 0 && len >= rule->len_min;
        break;
    case PADDED:
        *ret = is_encrypting(op) ? (len / KM_BLOCK + 1) * KM_BLOCK : len;
        *ret_is_exact = is_encrypting(op);
        is_valid = is_encrypting(op) || (len > 0 && len % KM_BLOCK == 0);
        break;
    case TAGGED:
        is_valid = tagged_len(op, len, ret);
        break;
    case WRAPPED:
    case WRAPPED_ZERO:
    case WRAPPED_PKCS7:
        is_valid = wrapped_len(op, len, ret, ret_is_exact);
        break;
    case RSA_BLOCK:
        *ret = km_local_block_len(op);
        *ret_is_exact = is_encrypting(op);
        is_valid = is_encrypting(op) || len == *ret;
        break;
    }

    return is_valid ? CKR_OK : km_cipher_length_error(op);
}

void km_cipher_advance_counter(uint8_t block[KM_BLOCK], unsigned bits, uint64_t blocks)
{
    for (unsigned i = 0; i < KM_BLOCK && bits > 0 && blocks > 0; i++) {
        uint8_t *byte = &block[KM_BLOCK - 1 - i];
        uint8_t mask = bits >= 8 ? 0xff : (uint8_t)((1u << bits) - 1);
        uint64_t sum = (*byte & mask) + (blocks & 0xff);
        *byte = (uint8_t)((*byte & ~mask) | (sum & mask));
        blocks = (blocks >> 8) + (sum >> 8);
        bits = bits >= 8 ? bits - 8 : 0;
    }
}

/* --- key streams --- */

/* Returns the number of key stream bytes per counter value. */
static size_t stream_block(const struct km_operation *op)
{
    return op->mech->scheme == KM_MS_CHACHA20 ? CHACHA20_BLOCK : KM_BLOCK;
}

/* Returns ChaCha20's counter, which is stored little-endian in the first bytes of the IV. */
static uint64_t chacha_counter(const struct km_operation *op)
{
    uint64_t n = 0;

    for (unsigned i = op->param->counter_bits / 8; i > 0; i--)
        n = n << 8 | op->param->iv.data[i - 1];
    return n;
}

/* True if the counter of AES-CTR has not wrapped around, and does not within `len` more bytes. */
static bool has_counter_values(const struct km_operation *op, size_t len)
{
    const uint8_t *counter = op->param->iv.data;
    uint8_t wrapped[KM_BLOCK];

    memcpy(wrapped, counter, KM_BLOCK);
    size_t n = km_symmetric_ctr_until_wrap(wrapped, op->param->counter_bits, op->skip + len);

    /* After a part that has used the last value, the counter is zero. */
    return n == op->skip + len && (op->blocks == 0 || memcmp(counter, wrapped, KM_BLOCK) != 0);
}

/* True if `len` more bytes can be processed without reusing key stream. A counter must not wrap
 * (RFC 8439 2.4), except that of AES-CTR in decryption; see common/crypto/symmetric.c. */
static bool has_key_stream(const struct km_operation *op, size_t len)
{
    unsigned bits = op->param->counter_bits;
    uint64_t blocks = roundup(op->skip + len, stream_block(op)) / stream_block(op);

    if (rule_of(op)->chaining != COUNTER || len == 0)
        return true;
    if (op->mech->scheme == KM_MS_CTR && is_encrypting(op))
        return has_counter_values(op, len);

    uint64_t limit = bits >= 64 ? UINT64_MAX : UINT64_C(1) << bits;
    if (op->mech->scheme == KM_MS_CHACHA20) /* subtract the initial counter */
        limit -= (chacha_counter(op) - op->blocks) & (bits >= 64 ? UINT64_MAX : limit - 1);
    return op->blocks <= limit && blocks <= limit - op->blocks;
}

static void advance_key_stream(struct km_operation *op, size_t len)
{
    size_t used = op->skip + len;
    size_t block = stream_block(op);
    size_t blocks = used / block;

    op->skip = used % block;
    op->blocks += blocks;
    if (op->mech->scheme == KM_MS_CTR) {
        km_cipher_advance_counter(op->param->iv.data, op->param->counter_bits, blocks);
        return;
    }

    uint64_t n = chacha_counter(op) + blocks;
    for (unsigned i = 0; i < op->param->counter_bits / 8; i++, n >>= 8)
        op->param->iv.data[i] = (uint8_t)n;
}

/* Sets the IV for the data that follows `in`. `out` is the result of processing `in`. */
static void advance_iv(struct km_operation *op, const uint8_t *in, const uint8_t *out, size_t len)
{
    const uint8_t *ciphertext = is_encrypting(op) ? out : in;
    uint8_t *iv = op->param->iv.data;
    size_t n = MIN(len, KM_BLOCK);

    switch (rule_of(op)->chaining) {
    case CIPHERTEXT:
        memmove(iv, iv + n, KM_BLOCK - n);
        memcpy(iv + KM_BLOCK - n, ciphertext + len - n, n);
        break;
    case KEY_STREAM:
        for (size_t i = 0; n == KM_BLOCK && i < KM_BLOCK; i++)
            iv[i] = in[len - KM_BLOCK + i] ^ out[len - KM_BLOCK + i];
        break;
    case COUNTER:
        advance_key_stream(op, len);
        break;
    default:
        break;
    }
}

CK_RV km_cipher_compute(struct km_session *session, struct km_operation *op, const uint8_t *in,
                        size_t len, bool is_part, struct km_buffer *ret)
{
    bool is_done;

    KM_TRY(km_buffer_reserve(ret, len + KM_SYMMETRIC_GROWTH));
    KM_TRY(km_bulk_crypt(session, op, in, len, is_part, ret->data, &ret->len, &is_done));
    if (is_done)
        return CKR_OK;

    km_bulk_count_remote_call(op);
    return km_remote_use(session, op, in, len, is_part, NULL, 0, ret);
}

/* Processes one chunk and appends the result to `out`. If the chunk starts inside a block of key
 * stream, it is prefixed with zero bytes up to that offset and their output is dropped. */
static CK_RV process_chunk(struct km_session *session, struct km_operation *op, const uint8_t *in,
                           size_t len, bool is_part, struct km_buffer *out)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer shifted = {0};
    KM_CLEANUP(km_buffer_free) struct km_buffer result = {0};
    size_t skip = op->skip;

    KM_REQUIRE(has_key_stream(op, len), km_cipher_length_error(op));
    if (skip > 0) {
        KM_TRY(km_buffer_add(&shifted, (uint8_t[CHACHA20_BLOCK]){0}, skip, SIZE_MAX));
        KM_TRY(km_buffer_add(&shifted, in, len, SIZE_MAX));
    }

    KM_TRY(
        km_cipher_compute(session, op, skip > 0 ? shifted.data : in, skip + len, is_part, &result));
    KM_REQUIRE(result.len >= skip, CKR_DEVICE_ERROR);
    if (is_part) {
        /* The next IV is read from the output, so it must be as long as the input. */
        KM_REQUIRE(result.len == skip + len, CKR_DEVICE_ERROR);
        advance_iv(op, in, result.data + skip, len);
    }

    km_buffer_drop_front(&result, skip);
    if (out->len > 0)
        return km_buffer_add(out, result.data, result.len, SIZE_MAX);

    /* Hand over the first chunk instead of copying it. */
    km_buffer_free(out);
    *out = result;
    result = (struct km_buffer){0};
    return CKR_OK;
}

static bool are_disjoint(const uint8_t *a, size_t a_len, const uint8_t *b, size_t b_len)
{
    return (uintptr_t)a + a_len <= (uintptr_t)b || (uintptr_t)b + b_len <= (uintptr_t)a;
}

/* Processes data locally without intermediate buffers. This requires a local key, disjoint
 * buffers and an output length, `capacity`, that is known exactly. Otherwise it sets `*ret_done`
 * to false and does nothing. */
static CK_RV process_direct(struct km_session *session, struct km_operation *op, const uint8_t *in,
                            size_t len, bool is_last, uint8_t *out, size_t capacity, bool *ret_done)
{
    enum output_size output_size = rule_of(op)->output_size;
    bool is_size_exact =
        output_size == SAME || output_size == TAGGED || (output_size == PADDED && !is_last);
    size_t n = 0;

    *ret_done = false;
    if (len == 0 || op->skip > 0 || !is_size_exact || !are_disjoint(in, len, out, capacity))
        return CKR_OK;

    /* A short message is copied, which is cheap and leaves `out` untouched if its tag is wrong. */
    if (output_size == TAGGED && !is_encrypting(op) && len < DIRECT_AEAD_MIN)
        return CKR_OK;

    KM_REQUIRE(has_key_stream(op, len), km_cipher_length_error(op));
    KM_TRY(km_bulk_crypt(session, op, in, len, !is_last, out, &n, ret_done));
    if (*ret_done && !is_last)
        advance_iv(op, in, out, len);
    return CKR_OK;
}

/* An HSM may be as slow as CFB8, for which the servers limit a request. */
static size_t chunk_len(const struct km_operation *op)
{
    bool is_slow = op->mech->scheme == KM_MS_CFB8 || op->key->object->needs_hsm;

    return is_slow ? KM_SLOW_CIPHER_MAX : CHUNK;
}

/* Processes `len` bytes and appends the result to `out`. `is_last` marks the end of the message. */
static CK_RV process(struct km_session *session, struct km_operation *op, const uint8_t *in,
                     size_t len, bool is_last, struct km_buffer *out)
{
    if (op->public_key)
        return km_local_encrypt(op, in, len, out);

    size_t chunk = chunk_len(op);
    while (!is_whole(op) && len > chunk) {
        KM_TRY(process_chunk(session, op, in, chunk, true /* part */, out));
        in += chunk;
        len -= chunk;
    }

    if (len == 0 && rule_of(op)->output_size == SAME)
        return CKR_OK;
    return process_chunk(session, op, in, len, !is_last, out);
}

/* Processes the rest of the message. The result stays in the operation until `out` is large
 * enough. */
static CK_RV finish(struct km_session *session, struct km_operation *op, const uint8_t *in,
                    size_t len, CK_BYTE *out, CK_ULONG *out_len)
{
    size_t bound = 0;
    bool is_exact;
    bool is_done;

    if (!op->has_result) {
        KM_TRY(last_len(op, len, &bound, &is_exact));
        if (!out || (is_exact && *out_len < bound))
            return km_copy_out(NULL, bound, out, out_len);

        KM_TRY(process_direct(session, op, in, len, true /* last */, out, bound, &is_done));
        if (is_done) {
            *out_len = bound;
            return CKR_OK;
        }

        KM_TRY(process(session, op, in, len, true /* last */, &op->result));
        op->has_result = true;
    }

    return km_copy_out(op->result.data, op->result.len, out, out_len);
}

CK_RV km_cipher_once(struct km_session *session, struct km_operation *op, const CK_BYTE *in,
                     CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len)
{
    CK_RV rv = km_operation_check_single_part(op);

    if (rv != CKR_OK)
        return km_operation_complete_call(op, rv, false /* stays_active */);

    size_t tag_max = is_encrypting(op) ? 0 : KM_BLOCK; /* follows the longest message */
    if (!out_len || (!in && in_len > 0))
        rv = CKR_ARGUMENTS_BAD;
    else if (in_len > (is_whole(op) ? KM_BUFFERED_MAX + tag_max : ONCE_MAX))
        rv = km_cipher_length_error(op);
    else
        rv = finish(session, op, in, in_len, out, out_len);
    return km_operation_complete_call(op, rv, !out);
}

static CK_RV update(struct km_session *session, struct km_operation *op, const CK_BYTE *in,
                    CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer result = {0};
    bool is_done = false;

    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(in, in_len);
    KM_REQUIRE(in_len <= KM_BUFFERED_MAX && op->text.len <= KM_BUFFERED_MAX + KM_BLOCK - in_len,
               km_cipher_length_error(op));
    size_t usable = ready_len(op, op->text.len + in_len);
    if (!out || *out_len < usable)
        return km_copy_out(NULL, usable, out, out_len);

    op->is_multipart = true;
    if (op->text.len == 0 && are_disjoint(in, in_len, out, usable))
        KM_TRY(process_direct(session, op, in, usable, false /* last */, out, usable, &is_done));
    if (is_done) {
        *out_len = usable;
        return km_buffer_add(&op->text, in + usable, in_len - usable, KM_BLOCK);
    }

    KM_TRY(km_buffer_add(&op->text, in, in_len, KM_BUFFERED_MAX + KM_BLOCK));
    if (usable > 0)
        KM_TRY(process(session, op, op->text.data, usable, false /* last */, &result));
    km_buffer_drop_front(&op->text, usable);
    return km_copy_out(result.data, result.len, out, out_len);
}

CK_RV km_cipher_update(struct km_session *session, struct km_operation *op, const CK_BYTE *in,
                       CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len)
{
    return km_operation_complete_call(op, update(session, op, in, in_len, out, out_len),
                                      true /* stays_active */);
}

CK_RV km_cipher_final(struct km_session *session, struct km_operation *op, CK_BYTE *out,
                      CK_ULONG *out_len)
{
    CK_RV rv = CKR_ARGUMENTS_BAD;

    if (out_len)
        rv = finish(session, op, op->text.data, op->text.len, out, out_len);
    return km_operation_complete_call(op, rv, !out);
}
