/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore --master-key-only, which writes a backup's master key to a file, and leaves the
 * data alone. Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"
#include "server/disk/disk_load.h"
#include "server/recovery/data_dir.h"
#include "server/recovery/restore_job.h"

#include <inttypes.h>
#include <stdio.h>

#define LOST_KEY_HINT "see \"Lost hardware\" in docs/reference/master-key.md"

/* The data needs only its current key, under which the former ones are sealed. */
static enum km_err compare_key_with_store(const struct km_restore_job *job, struct km_store *store)
{
    const Kmw__BackupHeader *header = job->backup.header;
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(store);
    const ProtobufCBinaryData needed = km_cluster_master_key(cluster)->check;
    char text[KM_HEX_SIZE(KM_MASTER_CHECK_LEN)];

    /* A server that was down during a rotation catches up with only the new key. */
    bool is_behind =
        km_bytes_equal(header->history, cluster->history) && header->index > km_store_index(store);

    if (needed.len == 0)
        printf("%s has no data to compare the key with.\n", job->conf->data_dir);
    else if (!is_behind && !km_bytes_equal(header->master_key_check, needed))
        return KM_LOG_FAILURE(
            KM_ERR_DENIED,
            "the data in %s needs the master key %s, which %s does not have" KM_REMEDY
            "use a backup that was taken with --master-key since the last rotation, "
            "or " LOST_KEY_HINT,
            job->conf->data_dir, km_hex_encode(needed.data, needed.len, text, sizeof(text)),
            job->options->from);

    return KM_OK;
}

KM_DEFINE_CLEANUP(free_store, struct km_store, km_store_free)

static enum km_err compare_key_with_data(const struct km_restore_job *job)
{
    KM_CLEANUP(free_store) struct km_store *store = km_store_new();
    KM_CLEANUP(km_disk_state_free) struct km_disk_state state = {0};
    struct km_error error = {0};

    if (!store)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    enum km_err err = km_data_dir_inspect(job->conf, &state, &error);
    if (!err)
        err = km_data_dir_replay(&state, store, &error);
    if (err && err != KM_ERR_NOT_FOUND)
        return KM_LOG_FAILURE(err,
                              "cannot compare the key with the data: %s" KM_REMEDY
                              "if the server is running, repeat this command",
                              KM_ERROR_TEXT(&error));

    return compare_key_with_store(job, store);
}

static bool holds_backups_key(const struct km_restore_job *job, const char *path)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    return km_master_key_file_read(path, &content, NULL) == KM_OK &&
           km_backup_decode_master_key(job->backup.header, path,
                                       km_bytes(content.data, content.len), &key, NULL) == KM_OK;
}

/* The steps that may need root: reading the backup, and using the TPM. */
static enum km_err prepare_key_file(struct km_restore_job *job)
{
    struct km_error error = {0};

    KM_TRY(km_restore_read_header(job));
    if (!job->backup.header->has_master_key)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND,
                              "%s does not include its master key" KM_REMEDY
                              "use a backup that was taken with --master-key since the last "
                              "rotation, or " LOST_KEY_HINT,
                              job->options->from);

    job->has_key_file = holds_backups_key(job, job->options->master_key);
    if (!job->has_key_file)
        KM_TRY(km_restore_prepare_storage_key(job));

    /* A running server reads the file as soon as it changes, so it gets the storage key first. */
    if (km_storage_key_hand_over(&job->storage, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);
    return KM_OK;
}

/* The file may hold a key that another backup needs, and its hardware may come back. */
static enum km_err set_aside(const char *path)
{
    struct km_error error = {0};
    char aside[PATH_MAX + 32];

    if (!km_file_exists(path))
        return KM_OK;

    snprintf(aside, sizeof(aside), "%s.old-%" PRIu64, path, (uint64_t)km_utc_ms());
    if (km_file_rename(path, aside, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    km_print(stdout, "The previous file is now %s.\n", aside);
    return KM_OK;
}

static enum km_err restore_key_file(struct km_restore_job *job)
{
    const struct km_server_conf *conf = job->conf;
    const char *path = job->options->master_key;
    struct km_error error = {0};

    KM_TRY(prepare_key_file(job));

    bool has_tls_key = km_restore_check_tls_key(conf, NULL) == KM_OK;
    if (km_service_user_enter(conf, false /* creates_dirs */, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    KM_TRY(compare_key_with_data(job));
    if (!job->has_key_file) {
        KM_TRY(km_restore_check_key_is_writable(path));
        KM_TRY(km_restore_confirm_signer(job));
        KM_TRY(km_restore_decrypt(job));
        KM_TRY(set_aside(path));
    }
    KM_TRY(km_restore_write_master_key(job));

    km_print(stdout, "%s %s the backup's master key. No data was changed.\n", path,
             job->has_key_file ? "already has" : "now has");
    km_result_set("file=%s changed=%d needs_tls_key=%d", path, !job->has_key_file, !has_tls_key);
    km_restore_print_protection(job);
    if (!has_tls_key)
        km_log(KM_LOG_WARN, "the TLS key %s cannot be decrypted; " KM_LOST_TLS_KEY_ADVICE,
               conf->key);
    return KM_OK;
}

enum km_err km_restore_master_key(const struct km_server_conf *conf,
                                  const struct km_offline_options *options)
{
    struct km_offline_options completed = *options;
    KM_CLEANUP(km_restore_job_fini)
    struct km_restore_job job = {.conf = conf, .options = &completed, .is_restore = true};
    char path[PATH_MAX];

    if (options->alone || options->ignore_running || options->allow_unusable_keys)
        return KM_LOG_FAILURE(KM_ERR_ARG,
                              "--master-key-only restores no data" KM_REMEDY
                              "leave out --alone, --ignore-running and --allow-unusable-keys");

    if (!options->master_key && km_source_path(conf->master_key, path))
        completed.master_key = path;
    if (!completed.master_key)
        return KM_LOG_FAILURE(
            KM_ERR_ARG, "keymoot does not write to %s" KM_REMEDY "name a file with --master-key",
            conf->master_key);

    return restore_key_file(&job);
}
