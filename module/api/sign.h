/* SPDX-License-Identifier: Apache-2.0
 *
 * The final step of signing and verification, shared by the ordinary and the message-based
 * functions. The caller holds the session's lock. These functions do not end the operation.
 */
#ifndef KM_MODULE_API_SIGN_H
#define KM_MODULE_API_SIGN_H

#include "module/core/handle.h"

/* Adds `data` and signs the accumulated input. If `out` is NULL or too small, only sets
 * `*out_len`. Errors: those of C_Sign. */
CK_RV km_sign_finish(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                     CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len);

/* Verifies `signature` over the accumulated input. Errors: those of C_Verify. */
CK_RV km_verify_finish(struct km_session *session, struct km_operation *op,
                       const CK_BYTE *signature, CK_ULONG signature_len);

#endif
