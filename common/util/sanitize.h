/* SPDX-License-Identifier: Apache-2.0
 *
 * Validation of text from servers, HSMs and files before it reaches a shell, a terminal or a log.
 * No state, locks or locale; any thread.
 */
#pragma once

#include "common/util/error.h"

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stddef.h>

/* What km_is_name accepts, for error messages. */
#define KM_NAME_SYNTAX "1 to 64 characters from a-z 0-9 . - _, not starting with -"

/* What km_is_address accepts, for error messages. */
#define KM_ADDRESS_SYNTAX "HOST:PORT or [IPV6]:PORT"

/* True for a valid name of a cluster, zone or identity (KM_NAME_SYNTAX; not "." or ".."). A name
 * needs no quoting in a shell and cannot be taken for an option. */
bool km_is_name(const char *text);

/* True if `label` begins with `name_space` and a slash. */
bool km_is_in_namespace(ProtobufCBinaryData label, const char *name_space);

/* True for HOST:PORT of at most 255 bytes. HOST is an IPv6 address in brackets, or consists of
 * letters, digits, '.', '_' and '-' and does not start with '-'. PORT is 1 to 65535. */
bool km_is_address(const char *text);

/* True for a valid address whose host stands for all local addresses, such as 0.0.0.0 or [::]. */
bool km_is_wildcard_address(const char *text);

/* Decodes the character at the start of `len` bytes. Returns its length, or 0 if it is not UTF-8.
 */
size_t km_utf8_decode(const void *data, size_t len, unsigned long *ret_code);

/* Returns the length of the prefix of `len` bytes that km_sanitize_bytes would leave unchanged. */
size_t km_printable_len(const void *data, size_t len);

/* True if km_sanitize_text would leave `text` unchanged. */
bool km_is_printable(const char *text);

/* Replaces with '?', in place, each byte of: invalid UTF-8 (RFC 3629), C0 and C1 controls including
 * newline and tab, line separators, and bidirectional controls (UAX #9). The result is safe for a
 * terminal; JSON, HTML and shells still need their own quoting. */
void km_sanitize_text(char *text);

/* km_sanitize_text for `len` bytes without a terminator. NUL bytes are replaced too. */
void km_sanitize_bytes(void *data, size_t len);

/* Validates an unpacked message and those nested in it, by the names of their fields:
 *   string cluster, name, zone    empty, or km_is_name
 *   string address, *_address     empty, or km_is_address
 *   other strings                 sanitized in place
 * Bytes, such as a key's label, stay as they are; print them with km_label_escape.
 * Errors: KM_ERR_PROTO for an invalid name or address; the caller must then discard the message. */
enum km_err km_sanitize_message(ProtobufCMessage *message) KM_CHECKED;
