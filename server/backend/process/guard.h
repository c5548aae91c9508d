/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks with which a child process protects its keys from the network process.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/backend/process/hsm.pb-c.h"

/* Returns KM_BE_OK if a child may execute `request`. Otherwise sets `error`. Any thread. */
enum km_backend_result km_guard_check(const Kmh__Request *request, struct km_error *error);
