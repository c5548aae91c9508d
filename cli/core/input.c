/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a command's input, and stops at the limit, so that a disk image or a device is refused at
 * once. Main thread.
 */
#include "cli/core/input.h"

#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define ROOM_MIN (16 * 1024) /* bytes */

const char *cli_input_name(const char *path)
{
    return strcmp(path, "-") == 0 ? "standard input" : path;
}

enum cli_exit cli_input_read(const char *path, size_t len_max, struct km_secret *ret)
{
    const char *name = cli_input_name(path);

    if (!pin_reserve_for_data(path))
        return CLI_USAGE;

    KM_CLEANUP(km_closep)
    int fd = name != path ? dup(STDIN_FILENO) : open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY);
    if (fd < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", name, strerror(errno));

    size_t len = 0;

    /* The buffer grows, because the limit on locked memory may be far below `len_max`. */
    for (*ret = KM_SECRET_EMPTY; len == ret->len && len <= len_max;) {
        KM_CLEANUP(km_secret_free) struct km_secret old = km_secret_take(ret);

        if (km_secret_new(ret, MIN(MAX(4 * len, ROOM_MIN), len_max + 1)) != KM_OK)
            return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);
        if (len > 0)
            memcpy(ret->data, old.data, len);

        ssize_t n = km_file_read_all(fd, ret->data + len, ret->len - len);
        if (n < 0)
            return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", name, strerror(errno));
        len += (size_t)n;
    }

    if (len == 0)
        return KM_LOG_FAILURE(CLI_FAILED, "%s is empty", name);
    if (len > len_max)
        return KM_LOG_FAILURE(
            CLI_FAILED, "%s is longer than %zu KiB" KM_REMEDY "check that it is the right file",
            name, len_max / 1024);

    km_secret_shrink(ret, len);
    return CLI_OK;
}
