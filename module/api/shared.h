/* SPDX-License-Identifier: Apache-2.0
 *
 * What the files of this directory provide for each other. The caller holds the lock of any session
 * or operation that it passes, and does not hold the module lock.
 */
#pragma once

#include "module/core/handle.h"

/* The maximum input, in bytes, of a digest whose state can be saved. */
#define KM_DIGEST_STATE_MAX (64u * 1024)

/* Implements C_DigestUpdate for an active operation. Ends the operation on failure. */
CK_RV km_digest_update(struct km_operation *op, const CK_BYTE *part, CK_ULONG len);

/* Appends to `ret` the CKA_VALUE of a secret key that is extractable and not sensitive. Errors:
 * CKR_KEY_HANDLE_INVALID, CKR_KEY_INDIGESTIBLE. */
CK_RV km_object_secret_value(struct km_session *session, CK_OBJECT_HANDLE handle,
                             struct km_buffer *ret);

/* Adds `data` and signs the accumulated input. If `out` is NULL or too small, only sets
 * `*out_len`. Does not end the operation. Errors: those of C_Sign. */
CK_RV km_sign_finish(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                     CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len);

/* Verifies `signature` over the accumulated input and its `last` part. Does not end the operation.
 * Errors: those of C_Verify. */
CK_RV km_verify_finish(struct km_session *session, struct km_operation *op, const CK_BYTE *last,
                       CK_ULONG last_len, const CK_BYTE *signature, CK_ULONG signature_len);

/* Returns the user that is logged in to `token`, or KM_USER_NONE. */
CK_USER_TYPE km_login_user(const struct km_token_entry *token);

/* Repeats a login that failed in a forked child because no server answered, unless somebody is
 * logged in. OpenSSL's engine (libp11) logs in only once after a fork. If that fails, it searches
 * for its keys without a login from then on, and so do its children. So the module keeps that PIN
 * until a server answers the application's own C_Login, or the application logs out. Errors:
 * CKR_DEVICE_ERROR, CKR_FUNCTION_REJECTED, CKR_HOST_MEMORY. */
CK_RV km_login_resume(struct km_token_entry *token);

/* C_GetMechanismList of the 2.40 interface. It omits the mechanisms that are newer than version
 * 3.0, because PyKCS11 fails on values that it does not know. They can still be used. */
CK_RV km_get_mechanism_list_2_40(CK_SLOT_ID slot, CK_MECHANISM_TYPE *list, CK_ULONG *count);
