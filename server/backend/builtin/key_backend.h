/* SPDX-License-Identifier: Apache-2.0
 *
 * The built-in back end as a server uses it: each operation is a request to the key process.
 */
#pragma once

#include "server/backend/backend.h"

/* Has the monitor start the key process, waits until that has read a master key, and opens the back
 * end; close it with ops->close. Errors: KM_ERR_NOMEM, KM_ERR_IO, and those of km_master_key_read
 * except KM_ERR_BUSY. */
enum km_err km_key_backend_open(struct km_backend **ret, struct km_error *error) KM_CHECKED;
