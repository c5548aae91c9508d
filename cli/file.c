/* SPDX-License-Identifier: Apache-2.0
 *
 * The file operations of common/util/file.h, with their errors logged.
 */
#include "cli/file.h"

#include "common/util/file.h"
#include "common/util/log.h"

enum km_err cli_file_write(const char *path, mode_t mode, const void *data, size_t len,
                           bool is_forced)
{
    struct km_error error = {0};
    enum km_file_policy policy = is_forced ? KM_FILE_REPLACE : KM_FILE_CREATE;

    enum km_err err = km_file_write(path, mode, data, len, policy, &error);

    if (err)
        km_log(KM_LOG_ERROR, "%s", error.reason);
    return err;
}

enum km_err cli_folder_make(const char *path)
{
    struct km_error error = {0};

    enum km_err err = km_directory_create(path, &error);

    if (err)
        km_log(KM_LOG_ERROR, "%s", error.reason);
    return err;
}
