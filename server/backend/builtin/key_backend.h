/* SPDX-License-Identifier: Apache-2.0
 *
 * The built-in back end as a server uses it: each operation is a request to the key process.
 */
#ifndef KM_BACKEND_BUILTIN_KEY_BACKEND_H
#define KM_BACKEND_BUILTIN_KEY_BACKEND_H

#include "server/backend/backend.h"

/* Starts the key process and opens the back end; close it with ops->close. The monitor must be
 * running. Errors: those of km_key_process_open. */
enum km_err km_key_backend_open(struct km_backend **ret, struct km_error *error) KM_CHECKED;

#endif
