/* SPDX-License-Identifier: Apache-2.0
 *
 * The steps that restoring, verifying and rehearsing a backup share. Everything that can be checked
 * from the signed header is checked before the custodians are asked for their shares. Main thread.
 */
#include "server/recovery/restore_job.h"

#include "common/backup/shares.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"
#include "server/raft/member.h"
#include "server/recovery/signer.h"
#include "server/store/store_review.h"

#include <errno.h>
#include <libgen.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define OVERRIDE_HINT                                                               \
    "repeat the command if an HSM has reported an error, or else `keymoot restore " \
    "--allow-unusable-keys` restores the backup regardless"

static void close_hsm(struct km_restore_job *job)
{
    if (job->hsm)
        job->hsm->ops->close(job->hsm);
    job->hsm = NULL;
}

void km_restore_job_fini(struct km_restore_job *job)
{
    close_hsm(job);
    km_store_free(job->store);
    km_secret_free(&job->master_key);
    km_secret_free(&job->key_file);
    km_secret_free(&job->named_key);
    km_backup_fini(&job->backup);
}

/* --- without the shares --- */

/* Returns the file of the CA that vouches for the signer, or NULL. */
static const char *ca_of(const struct km_restore_job *job)
{
    if (job->options->ca)
        return job->options->ca;
    return job->conf ? job->conf->ca : NULL;
}

enum km_err km_restore_confirm_signer(const struct km_restore_job *job)
{
    if (job->options->fingerprint)
        return KM_OK;

    km_signer_print(&job->backup, ca_of(job));
    if (km_confirm(&job->options->confirm, "Restore from it?") != KM_CONFIRMED)
        return KM_ERR_DENIED;
    return KM_OK;
}

enum km_err km_restore_read_header(struct km_restore_job *job)
{
    KM_TRY(km_backup_read(job->options->from, &job->backup));

    const char *cluster = job->backup.header->cluster;
    km_backup_print_header(&job->backup);
    if (job->conf && strcmp(job->conf->cluster, cluster) != 0)
        return KM_LOG_FAILURE(
            KM_ERR_CONF,
            "%s is a backup of cluster %s, but server.conf names cluster %s" KM_REMEDY
            "keys are bound to the name, so it must stay the same",
            job->options->from, cluster, job->conf->cluster);

    return km_signer_check(&job->backup, job->options->fingerprint, ca_of(job));
}

enum km_err km_restore_prepare_storage_key(struct km_restore_job *job)
{
    const struct km_server_conf *conf = job->conf;
    enum km_protection protection;
    struct km_error error = {0};

    if (km_protection_choose(job->options->protection, conf->path, conf->hsm.is_there, &protection,
                             &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_ARG, &error);
    if (strncmp(conf->master_key, "file:", strlen("file:")) == 0 &&
        km_storage_key_new(protection, &job->storage, &error) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_IO, "%s (--protection none writes a plain file)",
                              KM_ERROR_TEXT(&error));
    return KM_OK;
}

enum km_err km_restore_check_tls_key(const struct km_server_conf *conf, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    if (km_tls_key_protection(conf->key, NULL) == KM_PROTECTION_NONE)
        return KM_OK;
    return km_tls_key_file_read(conf->key, &key, error);
}

enum km_err km_restore_read_inputs(struct km_restore_job *job)
{
    const char *path = job->options->master_key;
    struct km_error error = {0};
    enum km_err err = KM_OK;

    KM_TRY(km_restore_read_header(job));

    bool will_write = job->is_restore && job->backup.header->has_master_key;
    job->has_key_file = path && km_file_exists(path);

    /* --master-key names the file to read, or a new one to which the backup's key is written. */
    if (path && (job->has_key_file || !will_write))
        err = km_backup_read_master_key(job->backup.header, path, &job->named_key, NULL);
    else if (path)
        err = km_restore_prepare_storage_key(job);

    if (err == KM_ERR_BUSY && will_write)
        km_log(KM_LOG_ERROR,
               "if that device is lost but the server's data is not, add --master-key-only, which "
               "keeps the data" KM_REMEDY "otherwise rename %s and repeat this command",
               path);
    if (err)
        return err;

    if (job->is_restore && km_restore_check_tls_key(job->conf, &error) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_IO, "%s" KM_REMEDY KM_LOST_TLS_KEY_ADVICE,
                              KM_ERROR_TEXT(&error));
    if (job->conf &&
        km_service_user_enter(job->conf, job->is_restore /* creates_dirs */, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);
    return KM_OK;
}

enum km_err km_restore_check_key_is_writable(const char *path)
{
    char copy[PATH_MAX];

    snprintf(copy, sizeof(copy), "%s", path);
    if (access(dirname(copy), W_OK | X_OK) != 0 && errno == EACCES)
        return KM_LOG_FAILURE(KM_ERR_IO,
                              "the server's user cannot create %s" KM_REMEDY
                              "name a file in one of that user's directories with --master-key",
                              path);
    return KM_OK;
}

/* Finds the master key as the server will. Errors, not logged: KM_ERR_DENIED if the server has
 * another key, else as km_master_key_read. */
static enum km_err read_configured_key(const struct km_restore_job *job, struct km_secret *ret,
                                       struct km_error *error)
{
    const char *sources[] = {job->conf->next_master_key, job->conf->master_key};
    enum km_err err = KM_OK;

    for (size_t i = 0; i < KM_COUNT(sources); i++) {
        km_secret_free(ret);
        err = km_master_key_find(sources[i], job->conf->cluster,
                                 job->backup.header->master_key_check, ret, error);
        if (!err && km_master_key_has_check(ret, job->backup.header->master_key_check))
            return KM_OK;
    }

    km_secret_free(ret);
    return err ? err : KM_ERR_DENIED;
}

static const char *wrong_key_remedy(const struct km_restore_job *job)
{
    if (job->backup.header->has_master_key)
        return "set master_key in server.conf to a new file, which `restore --master-key` writes";
    if (job->is_restore)
        return "set master_key in server.conf to the one that was in use when the backup was taken";

    return "give the one that was in use when the backup was taken with --master-key";
}

/* Sets job->master_key from --master-key or server.conf, unless the backup will supply it. */
static enum km_err find_master_key(struct km_restore_job *job)
{
    const char *path = job->options->master_key;
    struct km_error error = {.cause = "no master key was given"};

    /* Verifying a backup from before a rotation must not require a change to server.conf. */
    bool uses_configured_key =
        job->conf && (job->is_restore || (!path && !job->backup.header->has_master_key));
    if (uses_configured_key && read_configured_key(job, &job->master_key, &error) == KM_ERR_DENIED)
        return KM_LOG_FAILURE(KM_ERR_DENIED,
                              "%s is not the master key that this backup needs" KM_REMEDY
                              "keep that key, and %s",
                              job->conf->master_key, wrong_key_remedy(job));

    if (job->named_key.data) {
        km_secret_free(&job->master_key);
        job->master_key = km_secret_take(&job->named_key);
        return KM_OK;
    }

    if (path)
        return km_restore_check_key_is_writable(path);
    if (job->master_key.data)
        return KM_OK;
    if (!job->backup.header->has_master_key)
        return KM_LOG_FAILURE(
            KM_ERR_NOT_FOUND,
            "%s" KM_REMEDY
            "the backup does not include its master key, so name its file with --master-key",
            KM_ERROR_TEXT(&error));
    if (job->is_restore)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND,
                              "%s" KM_REMEDY
                              "add --master-key FILE to write the backup's master key there",
                              KM_ERROR_TEXT(&error));

    return KM_OK;
}

static enum km_err find_key_sets(struct km_restore_job *job)
{
    const struct km_server_conf *conf = job->conf;
    enum km_err err = KM_OK;
    uint32_t numbers[KM_KEYSETS_MAX];

    if (km_backup_needed_sets(job->backup.header, numbers) == 0)
        return KM_OK;

    /* A server without an HSM is fine if another member can have one. */
    if (conf && km_conf_hsm_holds_keys(&conf->hsm))
        err = km_key_check_open_hsm(conf, job->options->master_key, &job->hsm);
    else if (job->options->header_only || (job->is_restore && job->n_members == 1))
        err =
            KM_LOG_FAILURE(KM_ERR_CONF, "the backup has HSM keys" KM_REMEDY "%s",
                           job->options->new_machine
                               ? "move server.conf and server/ aside, and add the --hsm- options"
                               : "give a server.conf with an [hsm] section in native or wrap mode");

    if (job->hsm)
        err = km_key_check_sets(job->hsm, job->backup.header);
    if (err && !job->options->allow_unusable_keys)
        return KM_LOG_FAILURE(err, "HSM keys would not work here" KM_REMEDY OVERRIDE_HINT);

    return KM_OK;
}

/* --- with the shares --- */

static enum km_err take_included_master_key(struct km_restore_job *job)
{
    const ProtobufCBinaryData *included = &job->payload.master_key;

    km_secret_free(&job->master_key);
    if (included->len == 0 || km_secret_new(&job->master_key, included->len) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT, "cannot load the master key from %s",
                              job->options->from);

    memcpy(job->master_key.data, included->data, included->len);
    if (!km_master_key_has_check(&job->master_key, job->backup.header->master_key_check))
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "%s includes the wrong master key" KM_REMEDY "use another backup",
                              job->options->from);
    return KM_OK;
}

/* A wrong file does not prevent a restore, because the backup also has the key itself. */
static enum km_err check_included_file(struct km_restore_job *job)
{
    const char *from = job->options->from;
    const struct km_secret *key = &job->master_key;
    struct km_secret *text = &job->key_file;
    struct km_secret derived = KM_SECRET_EMPTY;
    struct km_error error = {0};

    enum km_err err = km_backup_decode_master_key(job->backup.header, from,
                                                  job->payload.master_key_file, &derived, &error);
    km_secret_free(&derived);
    if (!err)
        return KM_OK;
    if (err != KM_ERR_DENIED && err != KM_ERR_CONF)
        return KM_LOG_REASON(err, &error);
    if (!job->is_restore)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "the master key file in %s does not hold the master key, and may "
                              "hold another secret" KM_REMEDY "take a new backup",
                              from);

    km_log(KM_LOG_WARN,
           "the master key file in %s does not hold the master key; using the key itself instead",
           from);
    if (km_secret_new(text, KM_HEX_SIZE(key->len)) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    km_hex_encode(key->data, key->len, (char *)text->data, text->len);
    text->data[text->len - 1] = '\n';
    job->payload.master_key_file = km_bytes(text->data, text->len);
    return KM_OK;
}

static enum km_err check_others_are_stopped(struct km_restore_job *job)
{
    const struct km_server_conf *conf = job->conf;
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(job->store);
    struct km_error error = {0};
    struct km_member member;

    for (size_t i = 0; i < cluster->n_servers; i++)
        if (!cluster->servers[i]->is_removed &&
            km_member_unpack(cluster->servers[i]->address, &member) == KM_OK)
            km_known_servers_add(&job->known, member.name, member.peer_address, "the backup");

    km_known_servers_add_members(&job->known, conf);

    enum km_err err =
        km_known_servers_check(&job->known, conf->name, job->members, job->n_members, &error);
    if (err != KM_ERR_BUSY)
        return err ? KM_LOG_REASON(err, &error) : KM_OK;
    return KM_LOG_FAILURE(
        KM_ERR_BUSY,
        "a restore would create a second cluster: %s" KM_REMEDY KM_REPLACE_SERVER_ADVICE
        "; to return the whole cluster to the backup, first stop all its servers",
        KM_ERROR_TEXT(&error));
}

static bool is_listed(const struct km_restore_job *job, const Kml__ServerRecord *record)
{
    for (size_t i = 0; i < job->n_members; i++)
        if (strcmp(job->members[i].name, record->name) == 0)
            return true;
    return false;
}

/* Servers that are restored with different lists form separate clusters. Each server sees only its
 * own list, so all compare theirs with the backup's. Ids may differ, as after a replacement. */
static enum km_err check_members(const struct km_restore_job *job)
{
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(job->store);
    char names[256] = "";
    size_t n_members = 0;
    size_t n_listed = 0;

    for (size_t i = 0; i < cluster->n_servers; i++) {
        const Kml__ServerRecord *record = cluster->servers[i];
        size_t len = strlen(names);

        if (record->id == 0 || record->is_removed)
            continue;

        snprintf(names + len, sizeof(names) - len, "%s%s", len > 0 ? ", " : "", record->name);
        n_members++;
        n_listed += is_listed(job, record);
    }

    if (n_listed == n_members && n_listed == job->n_members)
        return KM_OK;

    return KM_LOG_FAILURE(KM_ERR_CONF,
                          "[members] in server.conf differs from the backup's members (%s), so the "
                          "servers could form separate clusters" KM_REMEDY
                          "restore only ONE server, with --alone, and add the others with `keymoot "
                          "cluster invite` and `join`",
                          names);
}

enum km_err km_restore_decrypt(struct km_restore_job *job)
{
    struct km_secret key = KM_SECRET_EMPTY;
    const int64_t start_ms = km_now_ms();

    enum km_err err = km_shares_ask(job->backup.header, km_backup_key_len(&job->backup), &key);
    job->shares_ms = km_now_ms() - start_ms;

    if (!err)
        err = km_backup_decrypt(&job->backup, &key, &job->payload);
    km_secret_free(&key);
    if (err)
        return err;

    if (job->backup.header->has_master_key) {
        KM_TRY(take_included_master_key(job));
        KM_TRY(check_included_file(job));
    }

    KM_TRY(km_contents_load(job->payload.snapshot, &job->store));
    return km_contents_describe(job->store, job->summary);
}

void km_restore_begin_history(struct km_restore_job *job)
{
    const Kmw__BackupHeader *header = job->backup.header;
    Kml__BackupRecord record = KML__BACKUP_RECORD__INIT;
    uint32_t key_sets[KM_KEYSETS_MAX];

    record.index = km_store_index(job->store);
    record.time_ms = header->time_ms;
    record.has_master_key = header->has_master_key;
    record.key_sets = key_sets;
    record.n_key_sets = km_backup_needed_sets(header, key_sets);

    km_store_set_backup(job->store, &record);
    km_store_begin_review(job->store);
    km_store_end_history(job->store, false /* is_recovery */);
}

/* Replaces the store with the one that a restored server would load from its first snapshot. */
static enum km_err restore_in_memory(struct km_restore_job *job)
{
    ProtobufCBinaryData snapshot = {0};

    km_restore_begin_history(job);
    if (km_store_snapshot(job->store, &snapshot.data, &snapshot.len) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    km_store_free(job->store);
    job->store = NULL;
    enum km_err err = km_contents_load(snapshot, &job->store);

    km_wipe(snapshot.data, snapshot.len);
    free(snapshot.data);
    return err;
}

static enum km_err check_payload(struct km_restore_job *job)
{
    KM_TRY(km_restore_decrypt(job));
    if (job->is_restore && !job->options->ignore_running)
        KM_TRY(check_others_are_stopped(job));
    if (job->is_restore && !job->options->alone)
        KM_TRY(check_members(job));
    if (job->is_rehearsal)
        KM_TRY(restore_in_memory(job));

    return km_key_check_records(job->store, &job->master_key, job->hsm, &job->keys);
}

enum km_err km_restore_check_contents(struct km_restore_job *job)
{
    KM_TRY(find_master_key(job));
    KM_TRY(find_key_sets(job));
    if (job->options->header_only)
        return KM_OK;

    enum km_err err = check_payload(job);
    close_hsm(job);
    if (err)
        return err;

    printf("%s\nkeys and private objects: %zu working, %zu unusable, %zu not checked\n",
           job->summary, job->keys.working, job->keys.unusable, job->keys.unchecked);
    km_result_set("working=%zu unusable=%zu unchecked=%zu", job->keys.working, job->keys.unusable,
                  job->keys.unchecked);
    if (job->keys.unusable > 0 && !job->options->allow_unusable_keys && !job->is_rehearsal)
        return KM_LOG_FAILURE(
            KM_ERR_CORRUPT,
            "the keys listed as unusable would not work here" KM_REMEDY OVERRIDE_HINT);

    return KM_OK;
}

/* --- the master key's file --- */

enum km_err km_restore_write_master_key(struct km_restore_job *job)
{
    const ProtobufCBinaryData *text = &job->payload.master_key_file;
    const struct km_secret key = {.data = job->payload.master_key.data,
                                  .len = job->payload.master_key.len};
    const char *path = job->options->master_key;
    struct km_error error = {0};
    enum km_err err;

    if (!path || !job->backup.header->has_master_key)
        return KM_OK;

    /* An existing file was checked earlier, but an interrupted run may not have synced it. */
    if (job->has_key_file)
        err = km_file_sync_parent(path, &error);
    else if (job->storage.protection == KM_PROTECTION_NONE)
        err = km_file_write(path, 0600, text->data, text->len, KM_FILE_CREATE, &error);
    else
        err = km_master_key_write(path, &key, &job->storage, KM_FILE_CREATE, &error);

    if (err)
        km_result_log_error(&error);
    return err;
}

void km_restore_print_protection(struct km_restore_job *job)
{
    const struct km_server_conf *conf = job->conf;
    struct km_error error = {0};

    if (read_configured_key(job, &job->master_key, &error) != KM_OK)
        km_log(KM_LOG_WARN, "make sure that the server finds the backup's master key at %s",
               conf->master_key);
    else if (strncmp(conf->master_key, "file:", strlen("file:")) == 0)
        printf("The master key is %s; `keymoot master-key protect` changes that.\n",
               km_protection_text(km_source_protection(conf->master_key)));
}
