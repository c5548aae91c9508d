/* SPDX-License-Identifier: Apache-2.0
 *
 * The child process in which an HSM's library runs, so that the library cannot crash the server or
 * read its memory. process/channel.h describes how it starts.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "server/backend/process/channel.h"

/* Runs the child with main's `argv`. Returns the exit code, or -1 if the arguments are not those of
 * such a child. */
int km_hsm_child(char **argv);

/* Executes the PKCS#11 calls that arrive on `channel` with `library`, until the channel is closed.
 */
void km_proxy_serve(struct km_ipc_channel *channel, CK_FUNCTION_LIST *library);
