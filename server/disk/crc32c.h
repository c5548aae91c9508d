/* SPDX-License-Identifier: Apache-2.0
 *
 * CRC-32C (Castagnoli, RFC 3720 12.1), the checksum of all data on disk. At the record sizes
 * used here, it detects any three flipped bits and any burst error of up to 32 bits. It protects
 * against corruption, not against an attacker. Any thread.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* Extends the checksum `crc` with `len` bytes. Start with 0. */
uint32_t km_crc32c(uint32_t crc, const void *data, size_t len);

/* Extends `crc` with `number` as 8 little-endian bytes. */
uint32_t km_crc32c_u64(uint32_t crc, uint64_t number);
