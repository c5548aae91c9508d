/* SPDX-License-Identifier: Apache-2.0
 *
 * Edits [servers] and [revoked] in a client's configuration. The other lines, the owner and the
 * mode of the file are kept. A file that is not a valid configuration is left alone. Main thread.
 */
#pragma once

#include "common/program/client/connect.h"

/* The zone in a line that server_list_update is to complete. */
#define SERVER_LIST_NO_ZONE "unknown"

/* Sets the line of the server `name` in the file `path` to the zone and address of `server`, or
 * removes it if `server` is NULL. Logs a warning if that fails. */
void server_list_set(const char *path, const char *name, const struct km_client_server *server);

/* Replaces [servers] in the file `path`, and its history unless `history` is 0, in one write. */
enum km_err server_list_replace(const char *path, Kmw__Server *const *servers, size_t n,
                                uint64_t history, struct km_error *error) KM_CHECKED;

/* Returns the text of the file `path` with a numeric address for each server whose name resolves,
 * or NULL if it is not a valid configuration. The caller frees it. Any thread. */
char *server_list_resolve(const char *path);

/* Asks the servers, and brings the file `config` (as for cluster_open) up to date. It stays as it
 * is if none answers, which is only a warning. Logs errors. Returns CLI_OK or the exit status. If
 * the file `is_new`, it prints nothing on success, and fails if no server answers. */
enum cli_exit server_list_update(const char *config, bool is_new);
