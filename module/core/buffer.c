/* SPDX-License-Identifier: Apache-2.0
 *
 * A growable byte buffer. It may hold plaintext, so bytes are wiped before they are released or
 * dropped. One thread at a time uses a buffer.
 */
#include "module/core/buffer.h"

#include "common/util/secret.h"

#include <stdlib.h>
#include <string.h>

CK_RV km_buffer_reserve(struct km_buffer *buffer, size_t len)
{
    size_t cap = buffer->cap < 64 ? 64 : buffer->cap;

    if (len <= buffer->cap - buffer->len)
        return CKR_OK;

    while (cap < buffer->len + len)
        cap *= 2;
    uint8_t *grown = malloc(cap); /* realloc could leave a copy of the plaintext behind */
    if (!grown)
        return CKR_HOST_MEMORY;
    if (buffer->data) {
        memcpy(grown, buffer->data, buffer->len);
        km_wipe(buffer->data, buffer->len);
        free(buffer->data);
    }

    buffer->data = grown;
    buffer->cap = cap;
    return CKR_OK;
}

CK_RV km_buffer_add(struct km_buffer *buffer, const void *data, size_t len, size_t max)
{
    if (len == 0)
        return CKR_OK;
    if (len > max || buffer->len > max - len)
        return CKR_DATA_LEN_RANGE;
    if (km_buffer_reserve(buffer, len) != CKR_OK)
        return CKR_HOST_MEMORY;

    memcpy(buffer->data + buffer->len, data, len);
    buffer->len += len;
    return CKR_OK;
}

void km_buffer_drop_front(struct km_buffer *buffer, size_t len)
{
    if (len == 0)
        return;

    memmove(buffer->data, buffer->data + len, buffer->len - len);
    km_wipe(buffer->data + buffer->len - len, len);
    buffer->len -= len;
}

void km_buffer_free(struct km_buffer *buffer)
{
    km_wipe(buffer->data, buffer->len);
    free(buffer->data);
    *buffer = (struct km_buffer){0};
}
