/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs a script step by step. service_seeds.c uses this to build the initial state and to verify
 * the seeds.
 */
#pragma once

#include "tests/fuzz/service_server.h"
#include "common/wire/wire.pb-c.h"

#define STEPS_MAX 12 /* further steps of an input are ignored */

/* Values of sensitive keys in the initial state. No reply may contain a quarter of one. */
#define UNEXTRACTABLE_MARKER "Ua4Kx9TqUe7Wm2ZrUj5Pb8VnUc3Hy6Ls"
#define EXTRACTABLE_MARKER "Xd8Qw3NkXg6Rz1TmXb9Fv4JpXs2Cy7Hh"

/* In a vote, this id stands for the first approval of the last list. The real ids are random, so
 * they would change with every mutation of an earlier step. */
#define LISTED_APPROVAL 1

/* Starts a server with the settings of `script`. Its steps are not run. */
void script_begin(const Kmf__Script *script);
/* Sends one request and checks the reply. The result is valid until the next call, and NULL if an
 * injected fault left no memory for a reply. Resets the scratch area of message.h. */
const Kmw__Reply *script_step(const Kmf__Step *step);
/* True if `reply` (may be NULL) says that its request succeeded. */
bool reply_is_success(const Kmw__Reply *reply);
/* Makes the present state of server and clients the one that later scripts begin in. */
void script_save(void);
/* Stops the server and checks its log. */
void script_end(void);
