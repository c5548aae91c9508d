/* SPDX-License-Identifier: Apache-2.0
 *
 * The invariants of the store, for the simulator, the fuzzer and the unit tests.
 */
#pragma once

struct km_store;

/* Returns a static text that states an invariant which the store violates, or NULL if all hold.
 * They hold between commands, whatever those were. Visits the whole state under the read lock, so
 * servers do not call it. */
const char *km_store_broken_invariant(struct km_store *store);
