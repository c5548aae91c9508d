/* SPDX-License-Identifier: Apache-2.0
 *
 * Encryption and decryption in the application's process, with session keys that the application
 * may read. The caller holds the session's lock.
 */
#ifndef KM_MODULE_CORE_BULK_H
#define KM_MODULE_CORE_BULK_H

#include "module/core/handle.h"

/* The smallest message, in bytes, for which the key's value is fetched. */
#define KM_BULK_MIN 4096

/* How long a server's confirmation that the key is usable remains valid. */
#define KM_BULK_VALID_MS 1000

/* Sets `*ret` to the value of the operation's key if `len` bytes should be processed locally,
 * and to NULL if a server must process them. The value lives as long as op->key. Errors: those
 * of C_GetAttributeValue, CKR_KEY_HANDLE_INVALID. */
CK_RV km_bulk_key(struct km_session *session, struct km_operation *op, size_t len,
                  const struct km_secret **ret);

/* Encrypts or decrypts `len` bytes into `out`, whose required size struct km_symmetric_job
 * describes. `is_part` means that more data follows. On failure `out` is wiped. Errors: those of
 * C_Encrypt and C_Decrypt. */
CK_RV km_bulk_crypt(const struct km_operation *op, const struct km_secret *key, const uint8_t *in,
                    size_t len, bool is_part, uint8_t *out, size_t *ret_len);

#endif
