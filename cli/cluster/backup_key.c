/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains the master key for `keymoot backup create`. It comes from a file on this machine, never
 * from a server, so an operator's certificate does not suffice to get it. Main thread.
 */
#include "cli/cluster/backup_key.h"

#include "cli/core/daemon.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"
#include "common/backup/needs.h"

bool backup_key_prepare(struct backup_key *key, const char *cluster)
{
    if (key->path || key->is_omitted)
        return key->path != NULL;

    if (key->server_config)
        local_server_read(key->server_config, cluster, &key->server);
    else if (!local_server_find(cluster_find_config(cli_options.config), cluster, &key->server) &&
             key->copy_path)
        local_server_find(key->copy_path, cluster, &key->server);

    return key->server.is_found && !key->copy_path;
}

/* The file may belong to another user, who can replace it at any time, so it is read only once. */
static enum km_err read_named_file(struct backup_key *key, const Kmw__BackupHeader *header)
{
    char next[PATH_MAX];

    cli_prepare_key_file(key->path, key->server_config);
    snprintf(next, sizeof(next), "%s.next", key->path);

    /* After the switch of a rotation, the current key is in the second file until it is renamed. */
    enum km_err err = km_backup_read_master_key(header, key->path, &key->key, &key->file);
    if (err == KM_ERR_DENIED && km_file_exists(next)) {
        km_log(KM_LOG_WARN, "trying %s instead", next);
        err = km_backup_read_master_key(header, next, &key->key, &key->file);
    }

    return err;
}

static enum km_err read_source(struct backup_key *key, const Kmw__BackupHeader *header,
                               const char *source, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret file = KM_SECRET_EMPTY;
    char path[PATH_MAX];

    if (!source || !km_source_path(source, path))
        return km_fail(error, KM_ERR_CONF, "only the server can read %s", source ? source : "it");

    KM_TRY(km_master_key_file_read(path, &file, error));
    KM_TRY(
        km_backup_decode_master_key(header, path, km_bytes(file.data, file.len), &key->key, error));
    key->file = km_secret_take(&file);
    return KM_OK;
}

/* The key file or its hardware can be lost while the cluster serves. A backup without the key is
 * then better than none, and the servers say whether it counts. */
static void read_servers_file(struct backup_key *key, const Kmw__BackupHeader *header)
{
    struct km_error error = {0};

    cli_prepare_key_file(NULL, key->server.path);
    if (read_source(key, header, key->server.conf.master_key, &error) != KM_OK &&
        read_source(key, header, key->server.conf.next_master_key, &(struct km_error){0}) != KM_OK)
        km_log(KM_LOG_WARN, "the master key is left out: %s", KM_ERROR_TEXT(&error));
}

static enum km_err check_copy(const struct backup_key *key, const Kmw__BackupHeader *header)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;
    struct km_storage_key storage;

    if (km_master_key_file_storage(key->copy_path, &storage, NULL) == KM_OK &&
        storage.protection != KM_PROTECTION_NONE)
        return KM_LOG_FAILURE(KM_ERR_DENIED,
                              "%s is %s, so it would be lost with that device" KM_REMEDY
                              "leave out --master-key-copy on a server, which includes the key",
                              key->copy_path, km_protection_text(storage.protection));
    if (local_server_shares_disk(&key->server, key->copy_path))
        return KM_LOG_FAILURE(
            KM_ERR_DENIED,
            "%s is on the disk of server %s, so it would be lost with it" KM_REMEDY
            "name a copy on other storage, or leave out --master-key-copy",
            key->copy_path, key->server.conf.name);

    return km_backup_read_master_key(header, key->copy_path, &value, NULL);
}

enum km_err backup_key_read(struct backup_key *key, const Kmw__BackupHeader *header)
{
    if (key->path)
        return read_named_file(key, header);
    if (key->copy_path)
        return check_copy(key, header);

    if (key->server.is_found)
        read_servers_file(key, header);
    return KM_OK;
}

void backup_key_fini(struct backup_key *key)
{
    local_server_fini(&key->server);
    km_secret_free(&key->key);
    km_secret_free(&key->file);
}
