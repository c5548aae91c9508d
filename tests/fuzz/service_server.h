/* SPDX-License-Identifier: Apache-2.0
 *
 * The server under test: the real service, replica, store and built-in back end, with simulated
 * clocks and random numbers. One exists at a time. All functions abort on failure.
 */
#pragma once

#include "common/util/identity.h"
#include "tests/fuzz/fuzz.pb-c.h"

#include <stdbool.h>

#define MASTER_KEY "Mq7vXk2LMz9RtB4wMh5NcY8dMf3GsJ6p"

/* Starts a server with the settings of `script`, in the saved state if there is one. */
void server_start(const Kmf__Script *script);
/* Saves the present state as the one that all later servers start in. */
void server_save(void);
/* Stops the server and checks its log (see replica_stop). */
void server_stop(void);

/* Sends `request` with the delay and the fault of `step`. Returns the packed reply, which the
 * caller frees. It may be empty if the fault was NO_MEMORY. */
ProtobufCBinaryData server_call(const struct km_identity *identity, ProtobufCBinaryData request,
                                const Kmf__Step *step);

/* Counts one call that `fault` could affect, and returns true if that call must fail. Any thread.
 */
bool server_has_fault(Kmf__Step__Fault fault);
