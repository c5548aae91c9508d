/* SPDX-License-Identifier: Apache-2.0
 *
 * The struct km_platform of a real server: the system's clocks, getrandom, and a libuv timer and
 * wake-up.
 *
 * Thread: new, free, set_timer and set_wake run on the event loop; the other operations on any
 * thread.
 */
#pragma once

#include "server/raft/replica.h"

#include <uv.h>

/* Creates a platform on `loop`. Errors: KM_ERR_NOMEM, KM_ERR_IO. */
enum km_err km_platform_uv_new(uv_loop_t *loop, struct km_platform **ret) KM_CHECKED;

/* Stops the timer and the wake-up. The memory is released once the loop has closed their
 * handles, so run the loop until uv_loop_close succeeds. No thread may call `wake` afterwards.
 * Accepts NULL. */
void km_platform_uv_free(struct km_platform *platform);
