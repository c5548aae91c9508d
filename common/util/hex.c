/* SPDX-License-Identifier: Apache-2.0
 *
 * Hexadecimal text. OpenSSL's encoder writes only upper case, and our formats use lower case.
 */
#include "common/util/hex.h"

#include <openssl/crypto.h>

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
        int high = OPENSSL_hexchar2int((unsigned char)text[2 * i]);
        if (high < 0)
            return false;

        int low = OPENSSL_hexchar2int((unsigned char)text[2 * i + 1]);
        if (low < 0)
            return false;

        ret[i] = (uint8_t)(high << 4 | low);
    }

    return true;
}
