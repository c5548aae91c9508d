/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that nothing that authorized a call has been revoked since. Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* Checks that the lease, login and keys that authorized the call are still valid. Blocks for strict
 * tokens. Runs before a change is proposed and before any other result is released. */
enum km_flow km_recheck(struct km_call *call);

/* As km_recheck, but relies on the lease even for a strict token. Does not block. */
enum km_flow km_recheck_locally(struct km_call *call);
