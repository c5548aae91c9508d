/* SPDX-License-Identifier: Apache-2.0
 *
 * The unencrypted header of the built-in back end's seals (common/seal/seal.h). The store reads
 * it without having any key.
 */
#pragma once

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <string.h>

#define KM_MASTER_CHECK_LEN 16 /* bytes of a master key's check value */

#define KM_SEAL_FORMAT 1
#define KM_SEAL_SALT_LEN 32
#define KM_SEAL_CHECK_OFFSET (1 + KM_SEAL_SALT_LEN)
#define KM_SEAL_HEADER_LEN (KM_SEAL_CHECK_OFFSET + KM_MASTER_CHECK_LEN)

/* True if `field`, which may have any length, holds the check value `check`. */
static inline bool km_master_check_is(ProtobufCBinaryData field,
                                      const uint8_t check[KM_MASTER_CHECK_LEN])
{
    return field.len == KM_MASTER_CHECK_LEN && memcmp(field.data, check, KM_MASTER_CHECK_LEN) == 0;
}

/* Returns the check value of the master key that made `seal`, or NULL for any other kind of
 * seal. */
static inline const uint8_t *km_seal_master_check(const uint8_t *seal, size_t len)
{
    return len > KM_SEAL_HEADER_LEN && seal[0] == KM_SEAL_FORMAT ? seal + KM_SEAL_CHECK_OFFSET
                                                                 : NULL;
}

/* True for a built-in seal made by any master key but the one with the check value `current`. */
static inline bool km_seal_is_outdated(const uint8_t *seal, size_t len, ProtobufCBinaryData current)
{
    const uint8_t *check = km_seal_master_check(seal, len);

    return check && !km_master_check_is(current, check);
}
