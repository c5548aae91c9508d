/* SPDX-License-Identifier: Apache-2.0
 *
 * SHA-256 in OpenSSL's default library context, and therefore not for the module. Any thread.
 */
#ifndef KM_COMMON_UTIL_SHA256_H
#define KM_COMMON_UTIL_SHA256_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_SHA256_LEN 32

/* Writes the hash of `len` bytes to `ret` (FIPS 180-4). Returns false if out of memory. */
bool km_sha256(const void *data, size_t len, uint8_t ret[KM_SHA256_LEN]);

#endif
