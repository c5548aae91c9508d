/* SPDX-License-Identifier: Apache-2.0
 *
 * Hexadecimal text. Any thread.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Bytes needed for the text of `len` bytes, including the terminating NUL. */
#define KM_HEX_SIZE(len) (2 * (len) + 1)

/* Writes `len` bytes as lower-case digits to `ret`, which has `size` bytes (at least 1), and
 * returns `ret`. The text is always terminated; bytes that do not fit are left out. */
char *km_hex_encode(const void *data, size_t len, char *ret, size_t size);

/* Reads exactly `len` bytes from the first 2 * `len` characters of `text`, in either case. Returns
 * false, with `ret` partly written, at the first character that is not a hexadecimal digit. */
bool km_hex_decode(const char *text, uint8_t *ret, size_t len);
