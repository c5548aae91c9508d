/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a server's Raft log atomically for `cluster init`, `restore` and `recover`, reads a log
 * offline, and checks at startup that none of these commands was interrupted. Main thread. A new
 * log is built in a staging directory, which is renamed to `raft` last. A server opens only `raft`,
 * so it never sees a partial log.
 *
 * Nothing else has to change at the same moment. The durability watermark outside the data
 * directory names the old log's random instance id and does not apply to the new log. The audit
 * record is kept in the file `origin` inside the new log until the server's first start. That file
 * also lets a repeated command recognize its own result.
 */
#include "server/recovery/data_dir.h"

#include "common/audit/fields.h"
#include "common/audit/line.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "server/store/store_members.h"
#include "server/disk/directory.h"
#include "server/disk/disk_load.h"
#include "server/disk/disk_sqlite.h"
#include "server/disk/old_log.h"
#include "server/raft/member.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LOG_NAME "raft"
#define SUPERSEDED_NAME "superseded"
#define SUPERSEDED_LEN_MAX 256 /* bytes of the reason in that file */
#define ORIGIN_MAX (64 * 1024)

static const struct {
    const char *command;
    const char *staging;
    const char *audit_operation;
} origins[KM_ORIGINS] = {
    [KM_ORIGIN_INIT] = {"cluster init", "raft.new-init", "cluster.init"},
    [KM_ORIGIN_RESTORE] = {"restore", "raft.new-restore", "cluster.restore"},
    [KM_ORIGIN_RECOVER] = {"recover", "raft.new-recover", "cluster.recover"},
};

KM_DEFINE_CLEANUP(close_directory, DIR, closedir)

static char *staging_path(const struct km_data_dir *dir, enum km_origin origin, char ret[PATH_MAX])
{
    return km_disk_path(dir->conf->data_dir, origins[origin].staging, ret);
}

static void set_paths(const struct km_server_conf *conf, struct km_data_dir *ret)
{
    *ret = (struct km_data_dir){.conf = conf, .lock_fd = -1};
    km_disk_path(conf->data_dir, LOG_NAME, ret->log);
    km_disk_path(conf->data_dir, KM_OLD_LOG_NAME, ret->old_log);
}

enum km_err km_data_dir_open(const struct km_server_conf *conf, struct km_data_dir *ret)
{
    set_paths(conf, ret);
    if (!km_file_exists(conf->data_dir))
        return KM_OK;
    return km_disk_directory_open(conf->data_dir, &ret->lock_fd, &ret->error);
}

void km_data_dir_close(struct km_data_dir *dir)
{
    km_closep(&dir->lock_fd);
    dir->lock_fd = -1;
}

/* --- the file `origin`: the summary, the audit operation, and then the command's parameters --- */

/* Returns the text, which the caller frees, or NULL. */
static char *format_origin(const struct km_server_conf *conf, const struct km_new_log *log)
{
    char *text = NULL;
    size_t len;

    FILE *out = open_memstream(&text, &len);

    if (!out)
        return NULL;

    fprintf(out, "%s\n%s\n", log->summary ? log->summary : "",
            origins[log->origin].audit_operation);
    fprintf(out, "%s\n%s %u %s\n", log->source, conf->cluster, conf->id, conf->name);

    for (size_t i = 0; i < log->n_members; i++) {
        const struct km_member *member = &log->members[i];

        fprintf(out, "%llu %s %s %s %s\n", (unsigned long long)member->id, member->name,
                member->zone, member->address, member->peer_address);
    }

    fclose(out);
    return text;
}

static enum km_err write_origin(struct km_data_dir *dir, const char *staging,
                                const struct km_new_log *log)
{
    KM_CLEANUP(km_freep) char *text = format_origin(dir->conf, log);
    char path[PATH_MAX];

    if (!text)
        return km_fail(&dir->error, KM_ERR_NOMEM, "out of memory");
    return km_file_write(km_disk_path(staging, "origin", path), 0600, text, strlen(text),
                         KM_FILE_CREATE, &dir->error);
}

static enum km_err read_origin(struct km_data_dir *dir, char **ret)
{
    char path[PATH_MAX];
    uint8_t *data = NULL;
    size_t len;

    KM_TRY(
        km_file_read(km_disk_path(dir->log, "origin", path), ORIGIN_MAX, &data, &len, &dir->error));
    *ret = (char *)data;
    return KM_OK;
}

static bool has_same_origin(struct km_data_dir *dir, const struct km_new_log *log)
{
    KM_CLEANUP(km_freep) char *expected = format_origin(dir->conf, log);
    KM_CLEANUP(km_freep) char *found = NULL;

    if (!expected || read_origin(dir, &found) != KM_OK)
        return false;

    /* Skip the first line, the summary, which is not known when a command checks for its result. */
    return strcmp(found + strcspn(found, "\n"), expected + strcspn(expected, "\n")) == 0;
}

/* --- checks --- */

/* An empty directory does not count: rename(2) replaces it. */
static bool has_log(const struct km_data_dir *dir)
{
    KM_CLEANUP(close_directory) DIR *stream = opendir(dir->log);

    if (!stream)
        return km_file_exists(dir->log);

    for (const struct dirent *entry = readdir(stream); entry; entry = readdir(stream))
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
            return true;
    return false;
}

bool km_data_dir_has_log(const struct km_server_conf *conf)
{
    char path[PATH_MAX];

    return km_file_exists(km_disk_path(conf->data_dir, LOG_NAME, path));
}

bool km_data_dir_is_half_recovered(const struct km_data_dir *dir)
{
    char staging[PATH_MAX];

    return !has_log(dir) && km_file_exists(dir->old_log) &&
           km_file_exists(staging_path(dir, KM_ORIGIN_RECOVER, staging));
}

static enum km_err fail_interrupted(struct km_data_dir *dir, enum km_err err, enum km_origin origin)
{
    return km_fail(&dir->error, err, "%s: `keymoot %s` was interrupted" KM_REMEDY "run it again",
                   dir->conf->data_dir, origins[origin].command);
}

static bool includes_self(const struct km_server_conf *conf, const struct km_new_log *log)
{
    for (size_t i = 0; i < log->n_members; i++)
        if (log->members[i].id == conf->id)
            return true;
    return false;
}

enum km_err km_data_dir_check(struct km_data_dir *dir, const struct km_new_log *log,
                              bool *ret_is_done)
{
    const struct km_server_conf *conf = dir->conf;

    if (log->members && !includes_self(conf, log))
        return km_fail(&dir->error, KM_ERR_CONF,
                       "id %u is not under [members]" KM_REMEDY
                       "list all initial servers there, or join a running cluster with `keymoot "
                       "cluster init --join`",
                       conf->id);

    /* The earlier run may have ended between its rename and the sync. */
    *ret_is_done = has_same_origin(dir, log);
    if (*ret_is_done)
        return km_file_sync_parent(dir->log, &dir->error);

    if (km_data_dir_is_half_recovered(dir))
        return fail_interrupted(dir, KM_ERR_EXISTS, KM_ORIGIN_RECOVER);
    if (log->origin == KM_ORIGIN_RECOVER && km_file_exists(dir->old_log))
        return km_fail(&dir->error, KM_ERR_EXISTS,
                       "this server was recovered already, and %s/raft.before-recover holds its "
                       "state from before that" KM_REMEDY
                       "to recover again, first move that directory to a safe place",
                       conf->data_dir);
    if (log->origin != KM_ORIGIN_RECOVER && has_log(dir))
        return km_fail(&dir->error, KM_ERR_EXISTS,
                       "%s already holds a server's data, possibly the only copy of its keys, and "
                       "was not changed" KM_REMEDY
                       "to start afresh, move its contents to a safe place",
                       conf->data_dir);

    /* A start-up script that runs `cluster init` must not turn a failed restore into an empty
     * cluster. */
    char staging[PATH_MAX];
    bool founds_empty_cluster = log->origin == KM_ORIGIN_INIT && log->members;
    if (founds_empty_cluster && km_file_exists(staging_path(dir, KM_ORIGIN_RESTORE, staging)))
        return km_fail(&dir->error, KM_ERR_EXISTS,
                       "%s: `keymoot restore` was interrupted" KM_REMEDY
                       "run it again, or set data_dir to a new directory for an empty cluster",
                       conf->data_dir);

    return KM_OK;
}

/* Repeats the reason that the file `marker` holds. The message does not offer to remove the file,
 * because after a conflict the leader would then overwrite committed entries. */
static enum km_err fail_superseded(struct km_data_dir *dir, const char *marker)
{
    KM_CLEANUP(km_freep) uint8_t *reason = NULL;
    size_t len = 0;
    bool has_reason =
        km_file_read(marker, SUPERSEDED_LEN_MAX, &reason, &len, &dir->error) == KM_OK && len > 0;

    return km_fail(&dir->error, KM_ERR_CONF,
                   "%s: this server must stay stopped: %s. `keymoot recover --dry-run` shows what "
                   "it has" KM_REMEDY "move the data to a safe place before you join with a new id",
                   dir->conf->data_dir,
                   has_reason ? (char *)reason : "see docs/reference/backup.md");
}

enum km_err km_data_dir_check_complete(struct km_data_dir *dir)
{
    char staging[PATH_MAX];
    char path[PATH_MAX];

    if (km_file_exists(km_disk_path(dir->log, SUPERSEDED_NAME, path)))
        return fail_superseded(dir, path);

    if (has_log(dir))
        return KM_OK;

    for (enum km_origin origin = 0; origin < KM_ORIGINS; origin++)
        if (km_file_exists(staging_path(dir, origin, staging)))
            return fail_interrupted(dir, KM_ERR_NOT_FOUND, origin);

    return KM_OK;
}

enum km_err km_data_dir_inspect(const struct km_server_conf *conf, struct km_disk_state *ret,
                                struct km_error *error)
{
    struct km_data_dir dir;

    set_paths(conf, &dir);
    enum km_err err = km_data_dir_check_complete(&dir);
    if (err)
        return km_fail_from(error, err, &dir.error);

    return km_disk_inspect(dir.log, conf->watermark_dir, conf->cluster, conf->id, conf->name, ret,
                           error);
}

static enum km_err apply_entry(struct km_store *store, uint64_t index,
                               const struct raft_buffer *command, struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;
    struct km_error cause = {0};

    if (km_store_check(store, command->base, command->len, &cause) != KM_OK)
        return km_fail(error, KM_ERR_VERSION,
                       "cannot apply entry %" PRIu64 " of the log: %s" KM_REMEDY
                       "if a newer release wrote it, install that release",
                       index, KM_ERROR_TEXT(&cause));

    enum km_err err = km_store_apply(store, index, command->base, command->len, &result);
    if (err)
        return km_fail(error, err, "cannot apply entry %" PRIu64 ": %s", index, km_err_text(err));
    return KM_OK;
}

enum km_err km_data_dir_replay(const struct km_disk_state *state, struct km_store *store,
                               struct km_error *error)
{
    enum km_err err = KM_OK;

    if (state->snapshot)
        err = km_store_restore(store, state->snapshot->bufs[0].base, state->snapshot->bufs[0].len);
    if (err)
        return km_fail(error, err, "cannot load the snapshot: %s", km_err_text(err));

    for (size_t i = 0; i < state->n_entries; i++) {
        const struct raft_entry *entry = &state->entries[i];
        uint64_t index = state->start_index + i;

        if (entry->type == RAFT_COMMAND && index > km_store_index(store))
            KM_TRY(apply_entry(store, index, &entry->buf, error));
    }

    return KM_OK;
}

/* --- synchronous access to a log --- */

struct database {
    uv_loop_t loop;
    struct km_disk *disk;
};

static enum km_err database_open(struct km_data_dir *dir, const char *path, struct database *ret)
{
    const struct km_server_conf *conf = dir->conf;

    if (uv_loop_init(&ret->loop) != 0)
        return km_fail(&dir->error, KM_ERR_IO, "cannot create an event loop");

    enum km_err err = km_disk_sqlite_open(path, NULL /* watermark_dir */, conf->cluster, conf->id,
                                          conf->name, &ret->loop, &ret->disk, &dir->error);
    if (err) {
        uv_run(&ret->loop, UV_RUN_DEFAULT);
        uv_loop_close(&ret->loop);
    }

    return err;
}

/* Completes the queued writes first. */
static void database_close(struct database *database)
{
    database->disk->ops->close(database->disk, NULL, NULL);
    uv_run(&database->loop, UV_RUN_DEFAULT);
    uv_loop_close(&database->loop);
}

enum km_err km_data_dir_load(struct km_data_dir *dir, struct km_disk_state *ret)
{
    struct database database;

    KM_TRY(database_open(dir, dir->log, &database));

    enum km_err err = database.disk->ops->load(database.disk, ret, &dir->error);
    database_close(&database);
    return err;
}

/* Writes the configuration of `snapshot`, and queues its content if it has any. */
static enum km_err put_snapshot(struct km_data_dir *dir, struct km_disk *disk,
                                const struct raft_snapshot *snapshot)
{
    KM_CLEANUP(km_disk_state_free) struct km_disk_state state = {0};

    enum km_err err = disk->ops->bootstrap(disk, &snapshot->configuration);
    if (err)
        return km_fail(&dir->error, err, "%s: cannot write the members: %s", dir->conf->data_dir,
                       km_err_text(err));
    if (snapshot->n_bufs == 0)
        return KM_OK;

    /* A disk accepts a snapshot only after it has been loaded. */
    KM_TRY(disk->ops->load(disk, &state, &dir->error));
    disk->ops->snapshot_put(disk, 0 /* trailing entries */, snapshot, NULL, NULL);
    return KM_OK;
}

static enum km_err write_database(struct km_data_dir *dir, const char *staging,
                                  const struct raft_snapshot *snapshot)
{
    struct database database;

    KM_TRY(database_open(dir, staging, &database));

    enum km_err err = put_snapshot(dir, database.disk, snapshot);
    database_close(&database);
    return err;
}

/* Returns the members of `log` as libraft's configuration, and its store as the one buffer. */
static enum km_err encode_snapshot(const struct km_new_log *log, struct raft_snapshot *snapshot)
{
    char packed[KM_MEMBER_PACKED_MAX];
    uint8_t *data = NULL;

    for (size_t i = 0; i < log->n_members; i++) {
        KM_TRY(km_member_pack(&log->members[i], packed));
        if (raft_configuration_add(&snapshot->configuration, log->members[i].id, packed,
                                   RAFT_VOTER) != 0)
            return KM_ERR_NOMEM;
    }

    if (!log->store)
        return KM_OK;

    KM_TRY(km_store_snapshot(log->store, &data, &snapshot->bufs[0].len));
    snapshot->bufs[0].base = data;
    snapshot->n_bufs = 1;
    snapshot->index = km_store_index(log->store);
    snapshot->configuration_index = snapshot->index;
    return KM_OK;
}

static enum km_err write_content(struct km_data_dir *dir, const char *staging,
                                 const struct km_new_log *log)
{
    struct raft_buffer content = {0};
    struct raft_snapshot snapshot = {.term = 1, .bufs = &content};

    enum km_err err = encode_snapshot(log, &snapshot);
    if (err)
        km_error_set(&dir->error, "cannot encode the members and the state: %s", km_err_text(err));
    else
        err = write_database(dir, staging, &snapshot);

    raft_configuration_close(&snapshot.configuration);
    free(content.base);
    return err;
}

/* --- creating a log --- */

static enum km_err remove_staging(struct km_data_dir *dir)
{
    char staging[PATH_MAX];

    for (enum km_origin origin = 0; origin < KM_ORIGINS; origin++)
        KM_TRY(km_directory_remove(staging_path(dir, origin, staging), &dir->error));
    return KM_OK;
}

/* The other servers recognize a recovered server by its member key (net/hello.h). */
static enum km_err copy_member_key(struct km_data_dir *dir, const char *staging)
{
    char path[PATH_MAX];
    uint8_t *key = NULL;
    size_t len = 0;

    enum km_err err = km_file_read(km_disk_path(dir->log, KM_MEMBER_KEY_FILE, path),
                                   KM_MEMBER_KEY_LEN, &key, &len, &dir->error);

    /* Without an intact key, the server generates a new one. */
    if (err == KM_ERR_NOT_FOUND || err == KM_ERR_TOO_LARGE)
        return KM_OK;
    if (!err && len == KM_MEMBER_KEY_LEN)
        err = km_file_write(km_disk_path(staging, KM_MEMBER_KEY_FILE, path), 0600, key, len,
                            KM_FILE_CREATE, &dir->error);

    km_wipe(key, len);
    free(key);
    return err;
}

/* The server ignores a directory in audit/copies whose name is not a number. */
static enum km_err set_aside_copy(struct km_data_dir *dir, const char *copies, const char *id)
{
    char from[PATH_MAX];
    char to[PATH_MAX];
    unsigned n = 0;

    km_disk_path(copies, id, from);
    do
        snprintf(to, sizeof(to), "%.4000s.old-%u", from, ++n);
    while (access(to, F_OK) == 0);

    KM_TRY(km_file_rename(from, to, &dir->error));
    km_log(KM_LOG_WARN,
           "moved the copy of the audit log of server %s to %s; it may be the only one and "
           "is no longer exported, so keep it, and read its files with `zstd -dcf`",
           id, to);
    return KM_OK;
}

/* In a new history, only a committed audit head keeps an id from being used again, and a restore
 * keeps none. An old copy would pass for the new log of that id, and refuse its records. */
static enum km_err set_aside_audit_copies(struct km_data_dir *dir, struct km_store *store)
{
    char copies[PATH_MAX];

    KM_CLEANUP(close_directory)
    DIR *stream = opendir(km_disk_path(dir->conf->data_dir, "audit/copies", copies));
    if (!stream && errno == ENOENT)
        return KM_OK;
    if (!stream)
        return km_fail(&dir->error, KM_ERR_IO, "cannot read %s: %s", copies, strerror(errno));

    for (const struct dirent *entry = readdir(stream); entry; entry = readdir(stream)) {
        struct km_audit_chain head;
        char *end;
        uint64_t server = strtoull(entry->d_name, &end, 10);

        km_store_audit_head(store, server, &head.sequence, head.hash);
        if (*end == '\0' && head.sequence == 0)
            KM_TRY(set_aside_copy(dir, copies, entry->d_name));
    }

    return KM_OK;
}

static enum km_err build(struct km_data_dir *dir, const struct km_new_log *log)
{
    const struct km_server_conf *conf = dir->conf;
    char staging[PATH_MAX];

    staging_path(dir, log->origin, staging);
    KM_TRY(remove_staging(dir));
    KM_TRY(km_disk_provision(staging, conf->cluster, conf->id, conf->name, &dir->error));
    if (log->members)
        KM_TRY(write_content(dir, staging, log));
    if (log->origin == KM_ORIGIN_RECOVER)
        KM_TRY(copy_member_key(dir, staging));
    if (log->supersedes_old_log)
        KM_TRY(km_old_log_supersede(dir->log, staging, &dir->error));
    KM_TRY(write_origin(dir, staging, log));

    if (log->store)
        KM_TRY(set_aside_audit_copies(dir, log->store));
    if (log->origin == KM_ORIGIN_RECOVER)
        KM_TRY(km_file_rename(dir->log, dir->old_log, &dir->error));
    return km_file_rename(staging, dir->log, &dir->error);
}

enum km_err km_data_dir_create(struct km_data_dir *dir, const struct km_new_log *log)
{
    bool is_done = false;

    KM_TRY(km_directory_create(dir->conf->data_dir, &dir->error));

    if (dir->lock_fd < 0)
        KM_TRY(km_disk_directory_open(dir->conf->data_dir, &dir->lock_fd, &dir->error));
    KM_TRY(km_data_dir_check(dir, log, &is_done));
    if (is_done)
        return KM_OK;

    enum km_err err = build(dir, log);
    if (err)
        km_error_advise(&dir->error, "fix the cause and run `keymoot %s` again",
                        origins[log->origin].command);

    return err;
}

enum km_err km_data_dir_finish_recovery(struct km_data_dir *dir)
{
    char staging[PATH_MAX];

    return km_file_rename(staging_path(dir, KM_ORIGIN_RECOVER, staging), dir->log, &dir->error);
}

enum km_err km_data_dir_init(const struct km_server_conf *conf, bool is_join, bool *ret_is_repeat,
                             struct km_error *error)
{
    struct km_new_log log = {.origin = KM_ORIGIN_INIT, .source = ""};
    KM_CLEANUP(km_data_dir_close) struct km_data_dir dir;

    if (!is_join) {
        log.members = conf->members;
        log.n_members = conf->n_members;
    }

    enum km_err err = km_data_dir_open(conf, &dir);
    if (!err)
        err = km_data_dir_check(&dir, &log, ret_is_repeat);
    if (!err && !*ret_is_repeat)
        err = km_data_dir_create(&dir, &log);
    if (err)
        return km_fail_from(error, err, &dir.error);
    return KM_OK;
}

/* --- server startup --- */

static enum km_err audit_origin(char *origin, struct km_audit *audit)
{
    struct km_audit_event event = {
        .utc_ms = km_utc_ms(),
        .identity = KM_AUDIT_ORIGIN_IDENTITY,
        .outcome = "answer",
        .wait = KM_AUDIT_WAIT_ALWAYS,
    };

    event.reason = strsep(&origin, "\n");
    event.operation = strsep(&origin, "\n");
    if (event.reason[0] == '\0' || !event.operation)
        return KM_OK;

    return km_audit_write(audit, &event);
}

enum km_err km_data_dir_activate(struct km_data_dir *dir, struct km_audit *audit)
{
    char path[PATH_MAX];
    KM_CLEANUP(km_freep) char *origin = NULL;

    KM_TRY(remove_staging(dir));

    enum km_err err = read_origin(dir, &origin);
    if (err)
        return err == KM_ERR_NOT_FOUND ? KM_OK : err;

    err = audit_origin(origin, audit);
    if (err)
        return km_fail(&dir->error, err, "cannot write to the audit log: %s", km_err_text(err));

    /* The command may have ended between its rename and the sync. */
    KM_TRY(km_file_sync_parent(dir->log, &dir->error));

    if (unlink(km_disk_path(dir->log, "origin", path)) != 0)
        return km_fail(&dir->error, KM_ERR_IO, "cannot remove %s/raft/origin: %s",
                       dir->conf->data_dir, strerror(errno));
    return km_file_sync_parent(path, &dir->error);
}

enum km_err km_data_dir_mark_superseded(const struct km_server_conf *conf, const char *reason,
                                        struct km_error *error)
{
    char path[PATH_MAX];

    return km_file_write(km_disk_path(conf->data_dir, LOG_NAME "/" SUPERSEDED_NAME, path), 0600,
                         reason, strlen(reason), KM_FILE_REPLACE, error);
}
