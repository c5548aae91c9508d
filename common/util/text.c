/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks and cleans the text files that people write. No state; any thread.
 */
#include "common/util/text.h"

#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <string.h>

static size_t bom_len(const uint8_t *text, size_t len)
{
    return len >= strlen(KM_TEXT_BOM) && memcmp(text, KM_TEXT_BOM, strlen(KM_TEXT_BOM)) == 0
               ? strlen(KM_TEXT_BOM)
               : 0;
}

enum km_err km_text_check(const char *name, ProtobufCBinaryData text, struct km_error *error)
{
    size_t line = 1;

    for (size_t at = 0; at < text.len;) {
        unsigned long code = 0;
        size_t used = km_utf8_decode(text.data + at, text.len - at, &code);

        if (used == 0 || code == 0)
            return km_fail(error, KM_ERR_CONF,
                           "%s:%zu: not text in UTF-8" KM_REMEDY
                           "save it as UTF-8, not as UTF-16 or in another encoding",
                           name, line);
        line += code == '\n';
        at += used;
    }

    return KM_OK;
}

size_t km_text_normalize(uint8_t *text, size_t len)
{
    size_t used = 0;

    for (size_t at = bom_len(text, len); at < len; at++) {
        bool is_cr = text[at] == '\r';

        if (!is_cr || at + 1 == len || text[at + 1] != '\n')
            text[used++] = is_cr ? '\n' : text[at];
    }

    if (used < len)
        km_wipe(text + used, len - used);
    return used;
}

enum km_err km_text_clean(const char *name, uint8_t *text, size_t *len, struct km_error *error)
{
    KM_TRY(km_text_check(name, (ProtobufCBinaryData){*len, text}, error));

    *len = km_text_normalize(text, *len);
    return KM_OK;
}

ProtobufCBinaryData km_text_line(ProtobufCBinaryData saved)
{
    size_t start = bom_len(saved.data, saved.len);
    size_t end = saved.len;

    while (end > start && (saved.data[end - 1] == '\n' || saved.data[end - 1] == '\r'))
        end--;
    return (ProtobufCBinaryData){end - start, start > 0 ? saved.data + start : saved.data};
}

void km_text_keep_line(struct km_secret *secret)
{
    ProtobufCBinaryData line = km_text_line((ProtobufCBinaryData){secret->len, secret->data});

    if (line.len == secret->len)
        return;

    memmove(secret->data, line.data, line.len);
    km_secret_shrink(secret, line.len);
}

struct km_text_forms km_text_forms_of(ProtobufCBinaryData saved)
{
    const ProtobufCBinaryData line = km_text_line(saved);

    return (struct km_text_forms){{saved, line}, line.len == saved.len ? 1 : 2};
}
