/* SPDX-License-Identifier: Apache-2.0
 *
 * A command that begins a history first asks the servers that this machine knows of. If one of them
 * runs, there would be two clusters with one name, whose keys cannot be merged. Main thread.
 */
#pragma once

#include "common/client/client.h"
#include "common/config/conf.h"

#define KM_KNOWN_SERVERS_MAX (4 * KM_SERVERS_MAX)

#define KM_REPLACE_SERVER_ADVICE                                                                  \
    "if only this server's data is lost, replace it with `keymoot cluster remove`, `invite` and " \
    "`join`"
#define KM_DAMAGED_DATA_ADVICE                                              \
    "keep the data directory; " KM_REPLACE_SERVER_ADVICE "; otherwise see " \
    "docs/reference/backup.md"

/* Begins zeroed, and needs no cleanup. */
struct km_known_servers {
    struct km_known_server {
        char name[KM_NAME_MAX + 1];
        char address[256];
        const char *source; /* static; where it is listed */
    } servers[KM_KNOWN_SERVERS_MAX];
    size_t n;
    struct km_error unread; /* why a file that may list others could not be read */
};

/* Adds a server by the address of either of its ports, unless it is known or the list is full. */
void km_known_servers_add(struct km_known_servers *known, const char *name, const char *address,
                          const char *source);

/* Adds the servers under [members] in `conf`. */
void km_known_servers_add_members(struct km_known_servers *known,
                                  const struct km_server_conf *conf);

/* Adds the servers of `cluster` from the clients' configurations beside the server.conf at
 * `path`. An unreadable file fails the check, so call it before dropping privileges. */
void km_known_servers_read(struct km_known_servers *known, const char *path, const char *cluster);

/* Checks that no known server answers, except for the `members` of the new history. The member with
 * the name `self` is excepted only at its own addresses. Takes up to 5 s for each silent server.
 * Errors: KM_ERR_BUSY, with each such server and its source in `error`; KM_ERR_IO. */
enum km_err km_known_servers_check(const struct km_known_servers *known, const char *self,
                                   const struct km_member *members, size_t n_members,
                                   struct km_error *error) KM_CHECKED;

/* Reads and checks as above for a new, empty cluster, and adds the remedy to `error`. */
enum km_err km_known_servers_check_new(const char *path, const char *cluster, const char *self,
                                       const struct km_member *members, size_t n_members,
                                       struct km_error *error) KM_CHECKED;
