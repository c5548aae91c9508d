/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds invisible characters with libunistring's tables of Unicode.
 */
#include "common/program/invisible.h"

#include <unictype.h>
#include <unistr.h>

#define ASCII_END 0x80

unsigned km_find_invisible_character(const uint8_t *text, size_t len)
{
    ucs4_t code;
    int used;

    for (size_t at = 0; at < len && (used = u8_mbtoucr(&code, text + at, len - at)) > 0;
         at += (size_t)used)
        if (code >= ASCII_END && (uc_is_property_default_ignorable_code_point(code) ||
                                  uc_is_property_white_space(code) || uc_is_cntrl(code)))
            return code;
    return 0;
}
