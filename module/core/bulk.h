/* SPDX-License-Identifier: Apache-2.0
 *
 * Ciphers and MACs in the application's process, with session keys that the application
 * may read.
 */
#pragma once

#include "module/core/handle.h"

/* Encrypts or decrypts `len` bytes into `out` if the policy lets the module use the operation's
 * key, and sets `*ret_is_done`. Otherwise a server must process them, and `out` is untouched.
 * struct km_symmetric_job describes the required size of `out`. `is_part` means that more data
 * follows. If the computation fails, `out` is wiped. The caller holds the session's lock. Errors:
 * those of C_Encrypt and C_Decrypt. */
CK_RV km_bulk_crypt(struct km_session *session, const struct km_operation *op, const uint8_t *in,
                    size_t len, bool is_part, uint8_t *out, size_t *ret_len, bool *ret_is_done);

/* As km_remote_use for a signature or its verification, but computes a MAC here if the policy lets
 * the module use the operation's key. `ret` must be empty. */
CK_RV km_bulk_sign_or_verify(struct km_session *session, struct km_operation *op,
                             const uint8_t *data, size_t len, const uint8_t *signature,
                             size_t signature_len, struct km_buffer *ret);

/* Records that a server processes what km_bulk_crypt has not. Takes the module lock. */
void km_bulk_count_remote_call(const struct km_operation *op);

/* Wipes the copies of keys whose lifetime has ended. Takes the module lock if there are any. */
void km_bulk_wipe_expired(void);

/* Wipes the copies of the token's keys, so that a server decides again. Takes the module lock if
 * there are any copies. */
void km_bulk_wipe_token(const struct km_token_entry *token);

/* Wipes all copies of keys in a forked child, whose memory is no longer locked. Runs before any
 * other thread of the child uses the module. */
void km_bulk_after_fork(void);
