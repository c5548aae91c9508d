/* SPDX-License-Identifier: Apache-2.0
 *
 * The request that a client sends inside its login, to save a round trip.
 */
#pragma once

#include "server/service/call/call.h"

/* If `call` is a login that has succeeded and has been audited, runs its Login.next_request, which
 * may block, and adds the result to the reply. Otherwise, and without memory, it does nothing. */
void km_next_request_run(struct km_call *call);
