/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks for running servers of a cluster. It needs no certificate, because any answer to the
 * greeting is reason enough to stop. Main thread.
 */
#include "common/config/known_servers.h"

#include "common/util/array.h"
#include "common/util/file.h"
#include "common/wire/sp.h"

#include <limits.h>
#include <stdio.h>
#include <string.h>

#define PROBE_TIMEOUT_MS 5000

void km_known_servers_add(struct km_known_servers *known, const char *name, const char *address,
                          const char *source)
{
    for (size_t i = 0; i < known->n; i++)
        if (strcmp(known->servers[i].address, address) == 0)
            return;
    if (known->n == KM_KNOWN_SERVERS_MAX)
        return;

    struct km_known_server *server = &known->servers[known->n++];
    snprintf(server->name, sizeof(server->name), "%s", name);
    snprintf(server->address, sizeof(server->address), "%s", address);
    server->source = source;
}

void km_known_servers_add_members(struct km_known_servers *known, const struct km_server_conf *conf)
{
    for (size_t i = 0; i < conf->n_members; i++)
        km_known_servers_add(known, conf->members[i].name, conf->members[i].peer_address,
                             "[members]");
}

void km_known_servers_read(struct km_known_servers *known, const char *path, const char *cluster)
{
    static const char *const files[] = {"admin/operator.conf", "admin/officer.conf",
                                        "admin/auditor.conf", "client.conf"};
    const char *slash = strrchr(path, '/');
    int directory_len = slash ? (int)(slash - path) + 1 : 0;

    for (size_t i = 0; i < KM_COUNT(files); i++) {
        struct km_client_conf conf;
        char file[PATH_MAX];

        snprintf(file, sizeof(file), "%.*s%s", directory_len, path, files[i]);
        if (!km_file_exists(file) || km_client_conf_read(file, &conf, &known->unread) != KM_OK)
            continue;

        for (size_t j = 0; strcmp(conf.cluster, cluster) == 0 && j < conf.n_servers; j++)
            km_known_servers_add(known, conf.servers[j].name, conf.servers[j].address, files[i]);
        km_client_conf_fini(&conf);
    }
}

/* Members of the new history may have been started already. If one has the old history instead, the
 * links between them refuse that, and only one side can have a majority. */
static bool is_among(const struct km_known_server *server, const char *self,
                     const struct km_member *members, size_t n_members)
{
    for (const struct km_member *member = members; member < members + n_members; member++) {
        if (strcmp(server->address, member->address) == 0 ||
            strcmp(server->address, member->peer_address) == 0)
            return true;
        if (strcmp(server->name, member->name) == 0 && strcmp(server->name, self) != 0)
            return true;
    }

    return false;
}

enum km_err km_known_servers_check(const struct km_known_servers *known, const char *self,
                                   const struct km_member *members, size_t n_members,
                                   struct km_error *error)
{
    struct km_error found = {0};

    for (size_t i = 0; i < known->n; i++) {
        const struct km_known_server *server = &known->servers[i];

        if (!is_among(server, self, members, n_members) &&
            km_sp_probe(server->address, PROBE_TIMEOUT_MS, NULL) == KM_OK)
            km_error_set(&found, "%s, server %s answers at %s (from %s)", found.cause, server->name,
                         server->address, server->source);
    }

    if (found.cause[0] == '\0' && known->unread.cause[0] != '\0')
        return km_fail(error, KM_ERR_IO,
                       "cannot tell whether the old cluster still runs: %s" KM_REMEDY
                       "run this as root, or repair that file, or move it away",
                       known->unread.cause);
    if (found.cause[0] == '\0')
        return KM_OK;

    /* The limit leaves room for the caller's remedy. */
    return km_fail(error, KM_ERR_BUSY, "%.600s and may have newer keys",
                   found.cause + strlen(", "));
}

enum km_err km_known_servers_check_new(const char *path, const char *cluster, const char *self,
                                       const struct km_member *members, size_t n_members,
                                       struct km_error *error)
{
    struct km_known_servers known = {0};

    km_known_servers_read(&known, path, cluster);

    enum km_err err = km_known_servers_check(&known, self, members, n_members, error);
    if (err != KM_ERR_BUSY)
        return err;

    return km_fail_amended(
        error, KM_ERR_BUSY,
        "cannot found cluster %s a second time: %s" KM_REMEDY KM_REPLACE_SERVER_ADVICE
        "; to give up the old cluster, first stop all its servers",
        cluster, error->cause);
}
