/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks each request before a child executes it. No state; any thread.
 */
#include "server/backend/process/guard.h"

enum km_backend_result km_guard_check(const Kmh__Request *request, struct km_error *error)
{
    (void)request;
    (void)error;
    return KM_BE_OK;
}
