/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of the data directory. They read it with the functions that a start uses, but without
 * its lock, so a server may be writing at the same time. Main thread.
 */
#include "server/preflight/preflight.h"

#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/openssl_cleanup.h"
#include "server/disk/directory.h"
#include "server/disk/disk_load.h"
#include "server/net/hello.h"
#include "server/raft/io.h"
#include "server/recovery/data_dir.h"
#include "server/store/store_members.h"

#include <glob.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* A larger database is not loaded beside a running server, which needs the memory. */
#define RUNNING_DATABASE_BYTES_MAX (64 * 1024 * 1024)

#define DIRECTORY (R_OK | W_OK | X_OK)

/* What a start opens in the data directory. Of several matches, it opens the last. */
static const struct {
    const char *pattern;
    int mode;
} data_files[] = {
    {"raft", DIRECTORY},
    {"raft/" KM_DISK_IDENTITY_FILE, R_OK},
    {"raft/" KM_DISK_DATABASE_FILE, R_OK | W_OK},
    {"raft/" KM_DISK_DATABASE_FILE "-wal", R_OK | W_OK},
    {"raft/" KM_WATERMARK_FILE, R_OK | W_OK},
    {"raft/" KM_MEMBER_KEY_FILE, R_OK},
    {"raft/origin", R_OK},
    {"raft.new-*", DIRECTORY},
    {"audit", DIRECTORY},
    {"audit/*.jsonl", R_OK | W_OK},
    {"audit/*.jsonl.zst", R_OK},
};

static enum km_err check_last_match(const char *data_dir, const char *pattern, int mode,
                                    struct km_error *error)
{
    char path[PATH_MAX];
    KM_CLEANUP(globfree) glob_t found = {0};

    int rc =
        glob(km_disk_path(km_glob_escape(data_dir).text, pattern, path), GLOB_ERR, NULL, &found);
    if (rc == GLOB_NOMATCH || (rc == GLOB_ABORTED && errno == ENOENT))
        return KM_OK;
    if (rc != 0)
        return km_fail(error, KM_ERR_IO, "cannot list %s/%s: %s", data_dir, pattern,
                       strerror(errno));

    return km_preflight_access_in(data_dir, found.gl_pathv[found.gl_pathc - 1], mode, error);
}

enum km_err km_preflight_data_access(struct km_preflight *preflight, struct km_error *error)
{
    const char *data_dir = preflight->conf->data_dir;

    enum km_err err = km_preflight_access(data_dir, DIRECTORY, error);
    for (size_t i = 0; !err && i < KM_COUNT(data_files); i++)
        err = check_last_match(data_dir, data_files[i].pattern, data_files[i].mode, error);

    preflight->is_data_inaccessible = err != KM_OK;
    return err;
}

/* A start creates a missing member key. */
static enum km_err check_member_key(const struct km_server_conf *conf, struct km_error *error)
{
    char path[PATH_MAX];
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

    if (!km_file_exists(km_disk_path(conf->data_dir, "raft/" KM_MEMBER_KEY_FILE, path)))
        return KM_OK;
    return km_member_key_open(km_disk_path(conf->data_dir, "raft", path), &key, error);
}

KM_DEFINE_CLEANUP(free_store, struct km_store, km_store_free)

static enum km_err load_state(struct km_preflight *preflight, struct km_error *error)
{
    KM_CLEANUP(free_store) struct km_store *store = km_store_new();
    KM_CLEANUP(km_disk_state_free) struct km_disk_state state = {0};

    if (!store)
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));

    KM_TRY(km_data_dir_inspect(preflight->conf, &state, error));
    KM_TRY(km_io_check_state(&state, error));
    KM_TRY(km_data_dir_replay(&state, store, error));
    preflight->cluster = km_store_cluster(store);
    return KM_OK;
}

static bool is_database_large(const struct km_server_conf *conf)
{
    char path[PATH_MAX];
    struct stat st;

    return stat(km_disk_path(conf->data_dir, "raft/" KM_DISK_DATABASE_FILE, path), &st) == 0 &&
           st.st_size > RUNNING_DATABASE_BYTES_MAX;
}

enum km_err km_preflight_data(struct km_preflight *preflight, struct km_error *error)
{
    const struct km_server_conf *conf = preflight->conf;

    if (preflight->is_data_inaccessible)
        return KM_ERR_UNDECIDED;

    KM_TRY(km_data_dir_inspect(conf, NULL /* without the database */, error));
    KM_TRY(check_member_key(conf, error));

    if (km_ports_are_announced(conf) && is_database_large(conf))
        return km_fail(error, KM_ERR_UNDECIDED,
                       "the log and the master key were not compared: the server is running, and "
                       "its database is too large to load a second time");

    enum km_err err = load_state(preflight, error);
    if (err && km_ports_are_announced(conf))
        return km_fail(error, KM_ERR_UNDECIDED,
                       "the log and the master key were not compared: the running server may have "
                       "changed the log while it was read");
    return err;
}

enum km_err km_preflight_watermark_copy(struct km_preflight *preflight, struct km_error *error)
{
    char path[PATH_MAX];

    if (!km_file_exists(km_disk_path(preflight->conf->watermark_dir, KM_WATERMARK_FILE, path)))
        return KM_OK;

    enum km_err err = km_preflight_access(path, R_OK | W_OK, error);
    if (err)
        km_error_amend(error, "the watermark's copy would reveal a rollback, but %s", error->cause);
    return err;
}

enum km_err km_preflight_watermark(struct km_preflight *preflight, struct km_error *error)
{
    enum km_err err =
        km_preflight_access_or_create(preflight->conf->watermark_dir, DIRECTORY, error);
    if (err)
        km_error_amend(error, "the server cannot detect a rollback of its data: %s", error->cause);
    return err;
}
