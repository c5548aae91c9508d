/* SPDX-License-Identifier: Apache-2.0
 *
 * A growable byte buffer that is wiped when it is freed. A zeroed struct is an empty buffer.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <stddef.h>
#include <stdint.h>

struct km_buffer {
    uint8_t *data;
    size_t len;
    size_t cap;
};

/* Appends `len` bytes. Errors, with the buffer unchanged: CKR_DATA_LEN_RANGE if it would exceed
 * `max` bytes, CKR_HOST_MEMORY. */
CK_RV km_buffer_add(struct km_buffer *buffer, const void *data, size_t len, size_t max);

/* Makes sure that `len` more bytes fit after the current content. Errors: CKR_HOST_MEMORY. */
CK_RV km_buffer_reserve(struct km_buffer *buffer, size_t len);

/* Removes the first `len` bytes, which must exist. */
void km_buffer_drop_front(struct km_buffer *buffer, size_t len);

/* Wipes and frees the content, leaving an empty buffer. */
void km_buffer_free(struct km_buffer *buffer);
