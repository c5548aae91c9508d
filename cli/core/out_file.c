/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether a command may write the file that --out names. No state; any thread.
 */
#include "cli/core/out_file.h"

#include "common/util/log.h"

#include <sys/stat.h>

enum cli_exit out_file_check(const char *path, bool is_forced)
{
    struct stat st;

    /* If the path cannot be examined, writing it will fail and give the cause. */
    if (!path || lstat(path, &st) != 0)
        return CLI_OK;

    /* Even --force must not replace /dev/null or /dev/stdout. */
    if (!S_ISREG(st.st_mode))
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "%s is not a regular file" KM_REMEDY "name one, or redirect standard output", path);
    if (!is_forced)
        return KM_LOG_FAILURE(CLI_FAILED, "%s exists already" KM_REMEDY "add --force to replace it",
                              path);
    return CLI_OK;
}

enum km_file_policy out_file_policy(bool is_forced)
{
    return is_forced ? KM_FILE_REPLACE : KM_FILE_CREATE;
}
