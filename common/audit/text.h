/* SPDX-License-Identifier: Apache-2.0
 *
 * The two formats of text in audit records (docs/formats/audit.md). No state; any thread.
 */
#pragma once

#include <jansson.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The members that can accompany a text member have its name and one of these suffixes. */
#define KM_AUDIT_BYTES_SUFFIX "_hex"   /* its bytes, which are not UTF-8 */
#define KM_AUDIT_HASH_SUFFIX "_sha256" /* the hash of a text of which it is only the beginning */

/* True if both formats write this byte, or the character that it is a part of, as an escape. */
static inline bool km_audit_text_needs_escape(uint8_t byte)
{
    return byte < 0x20 || byte >= 0x7f || byte == '"' || byte == '\\';
}

/* Reads the first character of `len` bytes, which are at least one, and returns its length. A byte
 * that does not begin a character of UTF-8 (RFC 3629) gives U+FFFD and the length 1. */
size_t km_audit_text_next(const char *bytes, size_t len, uint32_t *ret_code);

/* Converts all text in a record of format 1 to format 2, in place. Returns false if memory runs
 * out. */
bool km_audit_text_convert(json_t *value);

/* Returns the member of `object` that has `name` followed by `suffix` (borrowed), or NULL. */
const json_t *km_audit_text_companion(const json_t *object, const char *name, const char *suffix);
