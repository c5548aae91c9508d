/* SPDX-License-Identifier: Apache-2.0
 *
 * Hexadecimal text. OpenSSL's encoder writes only upper case, and our formats use lower case.
 */
#include "common/util/hex.h"

#include <string.h>
#include <sys/param.h>

/* One more than the value of each digit. Verifying an audit log decodes two hashes for each record,
 * and a call to OpenSSL for each digit would take as long as the rest of the parsing. */
static const int8_t values[256] = {
    ['0'] = 1,  ['1'] = 2,  ['2'] = 3,  ['3'] = 4,  ['4'] = 5,  ['5'] = 6,  ['6'] = 7,  ['7'] = 8,
    ['8'] = 9,  ['9'] = 10, ['a'] = 11, ['b'] = 12, ['c'] = 13, ['d'] = 14, ['e'] = 15, ['f'] = 16,
    ['A'] = 11, ['B'] = 12, ['C'] = 13, ['D'] = 14, ['E'] = 15, ['F'] = 16,
};

char *km_hex_encode(const void *data, size_t len, char *ret, size_t size)
{
#define ROW(d) \
    d "0" d "1" d "2" d "3" d "4" d "5" d "6" d "7" d "8" d "9" d "a" d "b" d "c" d "d" d "e" d "f"
    static const char pairs[] = ROW("0") ROW("1") ROW("2") ROW("3") ROW("4") ROW("5") ROW("6")
        ROW("7") ROW("8") ROW("9") ROW("a") ROW("b") ROW("c") ROW("d") ROW("e") ROW("f");
    const uint8_t *bytes = data;
    size_t n = MIN(len, (size - 1) / 2);

    for (size_t i = 0; i < n; i++)
        memcpy(ret + 2 * i, pairs + 2 * bytes[i], 2);

    ret[2 * n] = '\0';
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
