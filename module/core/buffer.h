/* SPDX-License-Identifier: Apache-2.0
 *
 * Bytes that grow; wiped when freed, since they may be plaintext.
 */
#ifndef KM_MODULE_CORE_BUFFER_H
#define KM_MODULE_CORE_BUFFER_H

#include "common/pkcs11/cryptoki.h"

#include <stddef.h>
#include <stdint.h>

struct km_buffer {
    uint8_t *data;
    size_t len, cap;
};
/* CKR_HOST_MEMORY leaves the buffer as it was; CKR_DATA_LEN_RANGE when it would pass `max`. */
CK_RV km_buffer_add(struct km_buffer *buffer, const void *data, size_t len, size_t max);
/* Room for `len` bytes more behind `data` + `len`. CKR_HOST_MEMORY. */
CK_RV km_buffer_reserve(struct km_buffer *buffer, size_t len);
void km_buffer_drop_front(struct km_buffer *buffer, size_t len);
void km_buffer_free(struct km_buffer *buffer);

#endif
