/* SPDX-License-Identifier: Apache-2.0
 *
 * The digest update that state.c and dual.c share with digest.c. The caller holds the session's
 * lock.
 */
#ifndef KM_MODULE_API_DIGEST_H
#define KM_MODULE_API_DIGEST_H

#include "module/core/handle.h"

/* The maximum input, in bytes, of a digest whose state can be saved. */
#define KM_DIGEST_STATE_MAX (64u * 1024)

/* Implements C_DigestUpdate for an active operation. Ends the operation on failure. */
CK_RV km_digest_update(struct km_operation *op, const CK_BYTE *part, CK_ULONG len);

#endif
