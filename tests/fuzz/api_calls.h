/* SPDX-License-Identifier: Apache-2.0
 *
 * Interprets a fuzz input as a sequence of C_* calls with valid and invalid arguments. The
 * module talks to an in-process server, whose replies are either unchanged (fuzz_module) or
 * tampered with (fuzz_hostile).
 */
#pragma once

#include "tests/fuzz/fuzz.h"

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"

/* Starts the server and the module, and creates a token and keys. Later calls do nothing. */
void api_start(void);
/* Makes the calls that `data` encodes, checks each result and closes all sessions. */
void api_run(const uint8_t *data, size_t len);
/* Passes the seed inputs to `add`. */
void api_seeds(void (*add)(const void *data, size_t len));

/* A hook that modifies a packed reply in place, or frees it and substitutes a malloc'ed one. */
typedef void api_tamper_fn(uint8_t **packed, size_t *len);
extern api_tamper_fn *api_tamper;
