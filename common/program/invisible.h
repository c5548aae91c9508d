/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds characters that a person cannot see in a text. No state; any thread.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* Returns the first character outside ASCII in `text` that is invisible, a blank or a control
 * character; or 0. It stops at bytes that are not UTF-8. */
unsigned km_find_invisible_character(const uint8_t *text, size_t len);
