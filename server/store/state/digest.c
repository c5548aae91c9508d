/* SPDX-License-Identifier: Apache-2.0
 *
 * The digest of the state. It is based on the sum modulo 2^256 of the SHA-256 of every record, so
 * the cost of an update does not depend on the size of the state. It detects servers that diverged
 * through a bug or disk corruption. It does not resist an attacker who can choose the records. See
 * state.h for the locking rules.
 */
#include "common/util/bytes.h"
#include "common/util/sha256.h"
#include "server/store/state/state.h"

#include <endian.h>
#include <openssl/evp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void check_crypto(int ok)
{
    if (ok == 1)
        return;
    fprintf(stderr, "keymootd: SHA-256 failed while applying the log; stopping\n");
    abort();
}

void km_hash_begin(struct km_state *state, char kind)
{
    check_crypto(EVP_DigestInit_ex2(state->hash, state->sha256, NULL));
    check_crypto(EVP_DigestUpdate(state->hash, &kind, 1));
}

void km_hash_u64(struct km_state *state, uint64_t value)
{
    uint64_t bytes = htole64(value);

    check_crypto(EVP_DigestUpdate(state->hash, &bytes, sizeof(bytes)));
}

void km_hash_bytes(struct km_state *state, const void *data, size_t len)
{
    km_hash_u64(state, len);
    check_crypto(EVP_DigestUpdate(state->hash, data, len));
}

void km_hash_text(struct km_state *state, const char *text)
{
    km_hash_bytes(state, text, strlen(text));
}

struct km_sum km_hash_end(struct km_state *state)
{
    uint8_t bytes[KM_DIGEST_LEN];
    struct km_sum sum = {{0}};

    check_crypto(EVP_DigestFinal_ex(state->hash, bytes, NULL));
    for (size_t i = 0; i < sizeof(bytes); i++)
        sum.word[i / 8] |= (uint64_t)bytes[i] << (8 * (i % 8));
    return sum;
}

void km_sum_add(struct km_sum *sum, const struct km_sum *term)
{
    unsigned __int128 carry = 0;
    for (int i = 0; i < 4; i++) {
        carry += (unsigned __int128)sum->word[i] + term->word[i];
        sum->word[i] = (uint64_t)carry;
        carry >>= 64;
    }
}

void km_sum_sub(struct km_sum *sum, const struct km_sum *term)
{
    uint64_t borrow = 0;

    for (int i = 0; i < 4; i++) {
        uint64_t low = sum->word[i] - term->word[i];
        uint64_t next = (sum->word[i] < term->word[i]) | (low < borrow);
        sum->word[i] = low - borrow;
        borrow = next;
    }
}

void km_state_digest(const struct km_state *state, uint8_t ret[KM_DIGEST_LEN])
{
    static const char magic[8] = "KMSTORE";
    uint8_t bytes[sizeof(magic) + 4 * 8 + sizeof(state->sum)];
    struct km_writer w = {bytes, 0};

    km_put(&w, magic, sizeof(magic));
    km_put_uint(&w, state->index, 8);
    km_put_uint(&w, state->time_ms, 8);
    km_put_uint(&w, state->feature_level, 8);
    km_put_uint(&w, state->next_slot, 8);
    for (int i = 0; i < 4; i++)
        km_put_uint(&w, state->sum.word[i], 8);

    km_sha256(bytes, w.len, ret);
}
