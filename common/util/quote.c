/* SPDX-License-Identifier: Apache-2.0
 *
 * Escapes labels and quotes the arguments of commands. No state; any thread.
 */
#include "common/util/quote.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"

#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define ESCAPE_LEN (sizeof("\\xff") - 1)
#define QUOTED_APOSTROPHE "'\\''"
#define SHELL_PLAIN "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789%+,-./:=@_"

/* Writes `data` with \xNN for unprintable bytes and for those in `special`, as far as `size` bytes
 * allow. Returns the end of the text. */
static char *put_escaped(char *out, size_t size, ProtobufCBinaryData data, const char *special)
{
    const char *end = out + size - 1;
    size_t printable_end = 0;

    for (size_t at = 0; at < data.len; at++) {
        if (printable_end <= at)
            printable_end = at + km_printable_len(data.data + at, data.len - at);

        bool is_plain = at < printable_end && !strchr(special, data.data[at]);
        if ((size_t)(end - out) < (is_plain ? 1 : ESCAPE_LEN))
            break;

        if (is_plain)
            *out++ = (char)data.data[at];
        else
            out += snprintf(out, ESCAPE_LEN + 1, "\\x%02x", data.data[at]);
    }

    *out = '\0';
    return out;
}

const char *km_label_escape(ProtobufCBinaryData label, char ret[KM_QUOTED_SIZE])
{
    label.len = MIN(label.len, KM_LISTED_LABEL_MAX);

    bool is_printable = km_printable_len(label.data, label.len) == label.len;

    put_escaped(ret, KM_QUOTED_SIZE, label, is_printable ? "" : "\\");
    return ret;
}

size_t km_label_unescape(const char *text, uint8_t ret[KM_LISTED_LABEL_MAX])
{
    size_t len = 0;

    for (const char *at = text; *at != '\0' && len < KM_LISTED_LABEL_MAX; len++) {
        bool is_escape = strncmp(at, "\\x", 2) == 0 && strnlen(at, ESCAPE_LEN) == ESCAPE_LEN &&
                         km_hex_decode((char[]){at[2], at[3], '\0'}, &ret[len], 1);

        if (!is_escape)
            ret[len] = (uint8_t)*at;
        at += is_escape ? ESCAPE_LEN : 1;
    }

    const ProtobufCBinaryData label = {len, ret};

    if (km_printable_len(ret, len) == len || strcmp(KM_LABEL_TEXT(label), text) != 0)
        return 0;
    return len;
}

const char *km_shell_quote(const char *text, char ret[KM_QUOTED_SIZE])
{
    const ProtobufCBinaryData bytes = {strlen(text), (uint8_t *)text};

    if (bytes.len > 0 && strspn(text, SHELL_PLAIN) == bytes.len) {
        snprintf(ret, KM_QUOTED_SIZE, "%s", text);
        return ret;
    }

    /* Not every shell knows $'...', so it is the last resort. Messages put commands between
     * backticks, so a word must not have one. */
    if (!km_is_printable(text) || strchr(text, '`')) {
        strcpy(put_escaped(stpcpy(ret, "$'"), KM_QUOTED_SIZE - strlen("$''"), bytes, "'`\\"), "'");
        return ret;
    }

    const char *limit = ret + KM_QUOTED_SIZE - sizeof(QUOTED_APOSTROPHE "'");
    char *end = stpcpy(ret, "'");

    for (const char *at = text; *at != '\0' && end <= limit; at++)
        end = stpcpy(end, *at == '\'' ? QUOTED_APOSTROPHE : (char[]){*at, '\0'});

    strcpy(end, "'");
    return ret;
}
