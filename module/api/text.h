/* SPDX-License-Identifier: Apache-2.0
 *
 * PKCS#11 strings, which have a fixed length, are padded with blanks and have no terminator.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <string.h>

/* Fills `field` with `text`. Text that is too long is cut at a UTF-8 character boundary. */
static inline void km_text_pad(CK_UTF8CHAR *field, size_t size, const char *text)
{
    size_t len = strlen(text);

    if (len > size) {
        len = size;
        while (len > 0 && (text[len] & 0xc0) == 0x80)
            len--;
    }
    memset(field, ' ', size);
    memcpy(field, text, len);
}

/* Copies `field` without its padding to `ret`, which has `size` + 1 bytes, and terminates it. */
static inline void km_text_trim(char *ret, const CK_UTF8CHAR *field, size_t size)
{
    while (size > 0 && (field[size - 1] == ' ' || field[size - 1] == '\0'))
        size--;
    memcpy(ret, field, size);
    ret[size] = '\0';
}
