/* SPDX-License-Identifier: Apache-2.0
 *
 * The digest of the state. It is based on the sum modulo 2^256 of the SHA-256 of every record, so
 * the cost of an update does not depend on the size of the state. It detects servers that diverged
 * through a bug or disk corruption. It does not resist an attacker who can choose the records. See
 * state.h for the locking rules.
 */
#include "common/util/sha256.h"
#include "server/store/state/state.h"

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

static void put_u64(uint8_t out[8], uint64_t value)
{
    for (int i = 0; i < 8; i++)
        out[i] = (uint8_t)(value >> (8 * i));
}

void km_hash_begin(struct km_state *state, char kind)
{
    check_crypto(EVP_DigestInit_ex2(state->hash, state->sha256, NULL));
    check_crypto(EVP_DigestUpdate(state->hash, &kind, 1));
}

void km_hash_u64(struct km_state *state, uint64_t value)
{
    uint8_t bytes[8];
    put_u64(bytes, value);
    check_crypto(EVP_DigestUpdate(state->hash, bytes, sizeof(bytes)));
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
    uint8_t bytes[8 + 8 * 8];
    const uint64_t words[8] = {state->index,       state->time_ms,     state->feature_level,
                               state->next_slot,   state->sum.word[0], state->sum.word[1],
                               state->sum.word[2], state->sum.word[3]};

    memcpy(bytes, magic, sizeof(magic));
    for (int i = 0; i < 8; i++)
        put_u64(bytes + 8 + 8 * i, words[i]);

    km_sha256(bytes, sizeof(bytes), ret);
}
