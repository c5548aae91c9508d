/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the server that is set up on this machine, for the commands that read its master key or
 * must know what shares its disk. Main thread.
 */
#include "cli/pki/local_server.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"

#include <libgen.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

bool local_server_read(const char *path, const char *cluster, struct local_server *ret)
{
    struct km_error error = {0};

    snprintf(ret->path, sizeof(ret->path), "%s", path);
    if (km_server_conf_read(ret->path, &ret->conf, &error) != KM_OK) {
        km_log(KM_LOG_WARN, "ignoring this machine's server: %s", KM_ERROR_TEXT(&error));
        return false;
    }

    ret->is_found = !cluster || strcmp(ret->conf.cluster, cluster) == 0;
    if (!ret->is_found)
        km_server_conf_fini(&ret->conf);
    return ret->is_found;
}

void local_server_fini(struct local_server *server)
{
    km_server_conf_fini(&server->conf);
}

/* server.conf names a library to load, so no other user may have been able to put it there. */
static bool is_trusted(const char *directory)
{
    struct stat st;

    return stat(directory, &st) == 0 && st.st_uid == geteuid() &&
           !(st.st_mode & (S_IWGRP | S_IWOTH));
}

bool local_server_find(const char *near, const char *cluster, struct local_server *ret)
{
    char directory[PATH_MAX];
    char path[PATH_MAX + 16];

    if (!realpath(near, directory) && !km_path_absolute(near, directory))
        directory[0] = '\0';

    for (char *slash; (slash = strrchr(directory, '/'));) {
        *slash = '\0';
        snprintf(path, sizeof(path), "%s/server.conf", directory);
        if (strcmp(path, KM_SERVICE_CONFIG) != 0 && is_trusted(directory) && km_file_exists(path) &&
            local_server_read(path, cluster, ret))
            return true;
    }

    return km_file_exists(KM_SERVICE_CONFIG) && local_server_read(KM_SERVICE_CONFIG, cluster, ret);
}

bool local_server_shares_disk(const struct local_server *server, const char *path)
{
    char key[PATH_MAX];

    if (!server->is_found)
        return false;
    return km_file_shares_device(path, server->conf.data_dir) ||
           (km_source_path(server->conf.master_key, key) && km_file_shares_device(path, key));
}

bool local_server_machine_holds(const char *conf_dir, const char *path)
{
    KM_CLEANUP(local_server_fini) struct local_server server = {};
    char near[PATH_MAX + 16];
    char buffer[PATH_MAX];
    char *existing = buffer;

    snprintf(buffer, sizeof(buffer), "%s", path);
    while (!km_file_exists(existing) && strlen(existing) > 1)
        existing = dirname(existing);

    snprintf(near, sizeof(near), "%s/server.conf", conf_dir);
    (void)local_server_find(near, NULL /* cluster */, &server);
    return km_file_shares_device(existing, conf_dir) || local_server_shares_disk(&server, existing);
}
