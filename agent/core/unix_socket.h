/* SPDX-License-Identifier: Apache-2.0
 *
 * The Unix sockets on which the agent listens.
 */
#pragma once

#include "common/util/error.h"

#include <sys/types.h>

/* Creates the nonblocking, listening socket `path` with `mode`, replacing one on which nothing
 * listens. The caller closes `*ret_fd`. Call it before the process has threads, because it changes
 * the umask for a moment. Errors: KM_ERR_ARG, KM_ERR_EXISTS, KM_ERR_IO. */
enum km_err unix_socket_listen(const char *path, mode_t mode, int *ret_fd,
                               struct km_error *error) KM_CHECKED;
