/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects to this machine's server with that server's own certificate, for the commands that root
 * runs there. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"

struct own_server {
    struct km_client *client; /* the caller frees it with km_client_free */
    char cluster[KM_NAME_MAX + 1];
    char ca[PATH_MAX]; /* the file of the CA's certificates */
};

/* Reads the server.conf `config`, and creates the client. Logs a failure. Errors: CLI_CONF. */
enum cli_exit own_server_open(const char *config, struct own_server *ret);
