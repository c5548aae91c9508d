/* SPDX-License-Identifier: Apache-2.0
 *
 * The layout of an HSM's seal: a format byte, an authentication tag, and a packed kmh.Seal. The
 * PKCS#11 back end writes it; the store reads it without having any key.
 */
#pragma once

#include "common/object/hsm_seal.pb-c.h"

#define KM_P11_FORMAT 2
#define KM_TAG_LEN 32

/* Decodes a seal without authenticating it. Returns NULL if it is not an HSM's seal or if
 * `allocator` fails. The caller frees the result with kmh__seal__free_unpacked. */
static inline Kmh__Seal *km_hsm_seal_decode(const uint8_t *data, size_t len,
                                            ProtobufCAllocator *allocator)
{
    if (len <= 1 + KM_TAG_LEN || data[0] != KM_P11_FORMAT)
        return NULL;
    return kmh__seal__unpack(allocator, len - 1 - KM_TAG_LEN, data + 1 + KM_TAG_LEN);
}
