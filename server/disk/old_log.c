/* SPDX-License-Identifier: Apache-2.0
 *
 * Removes the log that `keymoot recover` replaced. The proof that an old log is superseded is a
 * copy of its watermark inside the new log. The watermark names the old log's random instance id
 * and last entry, so the proof no longer matches if either directory is exchanged. Any thread.
 */
#include "server/disk/old_log.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "server/disk/directory.h"

#include <limits.h>
#include <string.h>

#define PROOF_NAME "supersedes"
#define WATERMARK_LEN_MAX 65536

enum km_err km_old_log_supersede(const char *old_log, const char *new_log, struct km_error *error)
{
    char path[PATH_MAX];
    KM_CLEANUP(km_freep) uint8_t *watermark = NULL;
    size_t len = 0;

    KM_TRY(km_file_read(km_disk_path(old_log, KM_WATERMARK_FILE, path), WATERMARK_LEN_MAX,
                        &watermark, &len, error));
    return km_file_write(km_disk_path(new_log, PROOF_NAME, path), 0600, watermark, len,
                         KM_FILE_CREATE, error);
}

static bool read_watermark(const char *data_dir, const char *name, uint8_t **ret, size_t *ret_len)
{
    char path[PATH_MAX];

    km_disk_path(data_dir, name, path);
    return km_file_read(path, WATERMARK_LEN_MAX, ret, ret_len, NULL) == KM_OK;
}

bool km_old_log_is_superseded(const char *data_dir)
{
    KM_CLEANUP(km_freep) uint8_t *proof = NULL;
    KM_CLEANUP(km_freep) uint8_t *watermark = NULL;
    size_t proof_len = 0;
    size_t watermark_len = 0;

    if (!read_watermark(data_dir, "raft/" PROOF_NAME, &proof, &proof_len) ||
        !read_watermark(data_dir, KM_OLD_LOG_NAME "/" KM_WATERMARK_FILE, &watermark,
                        &watermark_len))
        return false;
    return proof_len == watermark_len && memcmp(proof, watermark, watermark_len) == 0;
}

void km_old_log_remove(const char *data_dir)
{
    struct km_error error = {0};
    char old_log[PATH_MAX];
    char removing[PATH_MAX];

    km_disk_path(data_dir, KM_OLD_LOG_NAME, old_log);
    km_disk_path(data_dir, "raft.removing", removing);

    /* Rename first: a partly removed directory would no longer match the proof. */
    enum km_err err = km_directory_remove(removing, &error);
    if (!err && km_old_log_is_superseded(data_dir)) {
        km_log(KM_LOG_INFO, "removing %s: the recovered log has replaced it", old_log);
        err = km_file_rename(old_log, removing, &error);
        if (!err)
            err = km_directory_remove(removing, &error);
    }

    if (err)
        km_log(KM_LOG_ERROR, "%s; remove it by hand, because destroyed keys are not erased from it",
               KM_ERROR_TEXT(&error));
    else if (km_file_exists(old_log))
        km_log(KM_LOG_WARN,
               "%s is kept because it may hold keys that the current log lacks; destroyed keys are "
               "not erased from it, so remove it when you no longer need it",
               old_log);
}
