/* SPDX-License-Identifier: Apache-2.0
 *
 * SHA-256 for keymoot's own checksums, fingerprints and indexes. Any thread.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#define KM_SHA256_LEN 32

/* Writes the hash of `len` bytes to `ret` (FIPS 180-4). Cannot fail. */
void km_sha256(const void *data, size_t len, uint8_t ret[KM_SHA256_LEN]);
