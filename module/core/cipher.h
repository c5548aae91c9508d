/* SPDX-License-Identifier: Apache-2.0
 *
 * Encryption and decryption of a message in one or several parts. Complete blocks are processed
 * at once and the remainder is buffered in the operation. The caller holds the session's lock.
 */
#pragma once

#include "module/core/handle.h"

/* Implements C_Encrypt and C_Decrypt for an active operation. Like the next two functions, it
 * ends the operation when the standard requires that (km_operation_complete_call). */
CK_RV km_cipher_once(struct km_session *session, struct km_operation *op, const CK_BYTE *in,
                     CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len);

/* Implements C_EncryptUpdate and C_DecryptUpdate. */
CK_RV km_cipher_update(struct km_session *session, struct km_operation *op, const CK_BYTE *in,
                       CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len);

/* Implements C_EncryptFinal and C_DecryptFinal. */
CK_RV km_cipher_final(struct km_session *session, struct km_operation *op, CK_BYTE *out,
                      CK_ULONG *out_len);

/* Processes `len` bytes into the empty buffer `ret`, locally if bulk.h permits and otherwise on a
 * server. `is_part` means that more data follows. Errors: those of C_Encrypt and C_Decrypt. */
CK_RV km_cipher_compute(struct km_session *session, struct km_operation *op, const uint8_t *in,
                        size_t len, bool is_part, struct km_buffer *ret);

/* Returns CKR_DATA_LEN_RANGE when encrypting and CKR_ENCRYPTED_DATA_LEN_RANGE when decrypting. */
CK_RV km_cipher_length_error(const struct km_operation *op);

/* Adds `blocks` to the big-endian counter in the low `bits` bits of `block`, wrapping around. */
void km_cipher_advance_counter(uint8_t block[16], unsigned bits, uint64_t blocks);
