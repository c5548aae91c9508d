/* SPDX-License-Identifier: Apache-2.0
 *
 * The common part of C_SignInit, C_EncryptInit and the like. The caller holds the session's lock.
 */
#pragma once

#include "module/core/handle.h"

/* Checks the mechanism, its parameter and the key (ignored for a digest), and activates the
 * session's operation of that kind. If `mechanism` is NULL, ends the active operation instead
 * (PKCS#11 v3.0), or returns CKR_ARGUMENTS_BAD if there is none. Errors: those of C_SignInit. */
CK_RV km_operation_begin(struct km_session *session, enum km_operation_kind kind,
                         const CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key);

/* If `op` is computed locally with a token key or its copy, checks that key's state (NIST SP 800-57
 * part 1, section 7), which is at most KM_CACHE_VALID_MS old. Errors: those of a request,
 * CKR_KEY_FUNCTION_NOT_PERMITTED, and CKR_KEY_HANDLE_INVALID if the token key is gone. */
CK_RV km_operation_check_state(struct km_session *session, const struct km_operation *op);
