/* SPDX-License-Identifier: Apache-2.0
 *
 * A data key that the cluster has encrypted with AES-GCM, as encrypted files and the agent's
 * ciphertexts store it.
 */
#pragma once

#include <stdint.h>

#define DATA_KEY_LEN 32
#define WRAPPED_KEY_TAG_LEN 16

struct wrapped_key {
    uint8_t iv_len; /* 12, or 16 if an HSM has chosen that */
    uint8_t iv[16]; /* padded with zero bytes */
    uint8_t ciphertext[DATA_KEY_LEN + WRAPPED_KEY_TAG_LEN];
};
