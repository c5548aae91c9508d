/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the server that is set up on this machine. Main thread.
 */
#pragma once

#include "common/config/conf.h"

#include <limits.h>

/* Zero it first, and call local_server_fini at the end. */
struct local_server {
    bool is_found;
    char path[PATH_MAX + 16]; /* of its server.conf */
    struct km_server_conf conf;
};

/* Reads the server.conf `path`. Returns false if it is of another cluster than `cluster`, unless
 * that is NULL, or after a warning if it is invalid. */
bool local_server_read(const char *path, const char *cluster, struct local_server *ret);

/* Likewise reads the server.conf in the nearest directory above the file `near`, or else the
 * installed one. Returns false if there is none. */
bool local_server_find(const char *near, const char *cluster, struct local_server *ret);

/* True if the existing file or directory `path` is on a file system that holds the master key or
 * the data of a server that was found. */
bool local_server_shares_disk(const struct local_server *server, const char *path);

/* True if the absolute `path`, or else its nearest existing parent, shares a file system with the
 * directory `conf_dir`, or with the master key or the data of the server that is set up there. */
bool local_server_machine_holds(const char *conf_dir, const char *path);

/* Frees the members. */
void local_server_fini(struct local_server *server);
