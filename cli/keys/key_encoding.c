/* SPDX-License-Identifier: Apache-2.0
 *
 * Text can stand for several keys: 32 hexadecimal digits are also an AES-256 key, and a password
 * may or may not include its newline. The user must therefore say which is meant. Main thread.
 */
#include "cli/keys/key_encoding.h"

#include "common/util/log.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <sodium.h>
#include <string.h>

bool key_encoding_is_known(const char *encoding)
{
    return strcmp(encoding, "raw") == 0 || strcmp(encoding, "hex") == 0 ||
           strcmp(encoding, "base64") == 0 || strcmp(encoding, "text") == 0;
}

/* True for Latin letters in UTF-16 without a byte order mark. */
static bool has_zero_in_each_pair(const struct km_secret *content)
{
    const uint8_t *data = content->data;

    for (size_t i = 0, zero = data[0] == 0 ? 0 : 1; i < content->len; i++)
        if (i % 2 == zero ? data[i] != 0 : iscntrl(data[i]) && !isspace(data[i]))
            return false;

    return content->len % 2 == 0;
}

/* True for one line in a code page such as Latin-1 or CP1251, if fewer than one in a million random
 * keys of its length are such a line. */
static bool is_line_in_code_page(const struct km_secret *content)
{
    const uint8_t *data = content->data;
    size_t len = content->len;
    double chance = 1;

    for (const char *end = "\n\r"; *end && len > 0 && data[len - 1] == (uint8_t)*end; end++, len--)
        chance /= 256;

    for (size_t i = 0; i < len; i++) {
        if (data[i] < ' ' || (data[i] >= 0x7f && data[i] < 0xa0))
            return false;
        chance *= 191.0 / 256; /* the share of the printable bytes */
    }

    return chance < 1e-6;
}

/* Fewer than one in 10,000 random keys of 16 bytes do, and almost no longer ones. */
static bool looks_like_text(const struct km_secret *content)
{
    const uint8_t *data = content->data;
    bool has_utf16_mark =
        content->len > 2 && (memcmp(data, "\xff\xfe", 2) == 0 || memcmp(data, "\xfe\xff", 2) == 0);

    if (has_zero_in_each_pair(content) || is_line_in_code_page(content))
        return true;

    for (size_t i = 0; i < content->len; i++)
        if (iscntrl(data[i]) && !isspace(data[i]) && !(has_utf16_mark && data[i] == 0))
            return false;

    return has_utf16_mark || km_text_check("", km_bytes(data, content->len), NULL) == KM_OK;
}

/* Takes either alphabet, with or without padding. */
static bool decode_base64(const struct km_secret *text, struct km_secret *key, size_t *ret_len)
{
    const char *digits = (const char *)text->data;

    return sodium_base642bin(key->data, key->len, digits, text->len, " \t\n=", ret_len, NULL,
                             sodium_base64_VARIANT_ORIGINAL_NO_PADDING) == 0 ||
           sodium_base642bin(key->data, key->len, digits, text->len, " \t\n=", ret_len, NULL,
                             sodium_base64_VARIANT_URLSAFE_NO_PADDING) == 0;
}

static enum cli_exit decode_digits(const char *encoding, struct km_secret *content)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    size_t len = 0;

    if (km_secret_new(&key, content->len + 1) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);

    bool is_decoded = strcmp(encoding, "hex") == 0
                          ? sodium_hex2bin(key.data, key.len, (const char *)content->data,
                                           content->len, " \t\n:", &len, NULL) == 0
                          : decode_base64(content, &key, &len);
    if (!is_decoded)
        return KM_LOG_FAILURE(CLI_FAILED, "the input is not %s" KM_REMEDY "check it and --encoding",
                              encoding);

    km_secret_shrink(&key, len);
    km_secret_free(content);
    *content = km_secret_take(&key);
    return CLI_OK;
}

enum cli_exit key_encoding_decode(const char *encoding, struct km_secret *content)
{
    struct km_error error = {0};
    size_t len = content->len;

    if (!encoding && looks_like_text(content))
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "the input is text, which can stand for several keys" KM_REMEDY
            "add --encoding hex, base64, text (one line, without its end) or raw (every byte)");
    if (!encoding || strcmp(encoding, "raw") == 0)
        return CLI_OK;

    if (km_text_clean("the input", content->data, &len, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    km_secret_shrink(content, len);
    km_text_keep_line(content);

    if (strcmp(encoding, "text") != 0)
        return decode_digits(encoding, content);
    if (memchr(content->data, '\n', content->len))
        return KM_LOG_FAILURE(CLI_FAILED, "the input has several lines" KM_REMEDY
                                          "if all its bytes are the key, use --encoding raw");
    return CLI_OK;
}
