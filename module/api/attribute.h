/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a key's value for C_DigestKey. The caller holds the session's lock.
 */
#ifndef KM_MODULE_API_ATTRIBUTE_H
#define KM_MODULE_API_ATTRIBUTE_H

#include "module/core/handle.h"

/* Appends to `ret` the CKA_VALUE of a secret key that is extractable and not sensitive. Errors:
 * CKR_KEY_HANDLE_INVALID, CKR_KEY_INDIGESTIBLE. */
CK_RV km_object_secret_value(struct km_session *session, CK_OBJECT_HANDLE handle,
                             struct km_buffer *ret);

#endif
