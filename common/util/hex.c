/* SPDX-License-Identifier: Apache-2.0
 *
 * Hexadecimal text. OpenSSL's encoder writes only upper case, and our formats use lower case.
 */
#include "common/util/hex.h"

/* One more than the value of each digit. Verifying an audit log decodes two hashes for each record,
 * and a call to OpenSSL for each digit would take as long as the rest of the parsing. */
static const int8_t values[256] = {
    ['0'] = 1,  ['1'] = 2,  ['2'] = 3,  ['3'] = 4,  ['4'] = 5,  ['5'] = 6,  ['6'] = 7,  ['7'] = 8,
    ['8'] = 9,  ['9'] = 10, ['a'] = 11, ['b'] = 12, ['c'] = 13, ['d'] = 14, ['e'] = 15, ['f'] = 16,
    ['A'] = 11, ['B'] = 12, ['C'] = 13, ['D'] = 14, ['E'] = 15, ['F'] = 16,
};

char *km_hex_encode(const void *data, size_t len, char *ret, size_t size)
{
    static const char digits[] = "0123456789abcdef";
    const uint8_t *bytes = data;
    char *out = ret;

    for (size_t i = 0; i < len && KM_HEX_SIZE(i + 1) <= size; i++) {
        *out++ = digits[bytes[i] >> 4];
        *out++ = digits[bytes[i] & 15];
    }

    *out = '\0';
    return ret;
}

bool km_hex_decode(const char *text, uint8_t *ret, size_t len)
{
    for (size_t i = 0; i < len; i++) {
        int high = values[(unsigned char)text[2 * i]] - 1;
        if (high < 0)
            return false;

        int low = values[(unsigned char)text[2 * i + 1]] - 1;
        if (low < 0)
            return false;

        ret[i] = (uint8_t)(high << 4 | low);
    }

    return true;
}
