/* SPDX-License-Identifier: Apache-2.0
 *
 * Repeats the calls to an HSM's library that fail for a reason that may pass. Any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/config/hsm_conf.h"

/* A call that fails with an ambiguous error (fault.def) is repeated only within this time. The
 * cause may be invalid input, which must not keep a slow device busy. */
#define KM_REPEAT_AMBIGUOUS_MS 100

/* Returns a static copy of `functions` that repeats such calls, for at most about 0.3 s. Throttling
 * that persists is returned as KM_CKR_BUSY. One library per process; call it before other threads
 * use the library. */
CK_FUNCTION_LIST *km_repeat_calls(CK_FUNCTION_LIST *functions, const struct km_hsm_quirks *quirks);

/* From now on, each slow call of this thread that the HSM has executed or rejected sends a byte to
 * the socket `fd`, without waiting. */
void km_repeat_report_slow_calls(int fd);

/* True if a call of this thread has returned KM_CKR_BUSY since this function was last called. */
bool km_repeat_take_busy(void);
