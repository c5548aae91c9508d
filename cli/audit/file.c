/* SPDX-License-Identifier: Apache-2.0
 *
 * Appends to and reads files of lines, with bounded memory whatever they contain.
 */
#include "config.h"

#include "cli/audit/audit.h"

#include "common/audit/line.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/param.h>
#include <unistd.h>

/* --- appending --- */

static bool begins_with(int fd, const char *start)
{
    char bytes[32];
    ssize_t n = pread(fd, bytes, MIN(strlen(start), sizeof(bytes)), 0);

    return n >= 0 && memcmp(bytes, start, (size_t)n) == 0;
}

/* Returns false with errno set. */
static bool remove_incomplete_line(int fd)
{
    char tail[KM_AUDIT_LINE_MAX];
    off_t size = lseek(fd, 0, SEEK_END);
    off_t start = MAX(size - (off_t)sizeof(tail), 0);
    ssize_t n = pread(fd, tail, sizeof(tail), start);

    if (size < 0 || n < 0)
        return false;

    const char *newline = memrchr(tail, '\n', (size_t)n);
    if (!newline && start > 0) {
        errno = EBADMSG;
        return false;
    }

    off_t end = newline ? start + (newline + 1 - tail) : 0;
    return end == size || ftruncate(fd, end) == 0;
}

FILE *audit_file_open(const char *path, const char *start)
{
    int fd = open(path, O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0640);
    FILE *file = fd >= 0 ? fdopen(fd, "a+") : NULL;
    struct km_error error = {0};

    if (!file)
        km_error_set(&error, "cannot open %s: %s", path, strerror(errno));
    else if (flock(fd, LOCK_EX | LOCK_NB) != 0)
        km_error_set(&error, "%s is in use by another command; try again later", path);
    else if (!begins_with(fd, start))
        km_error_set(&error, "%s contains something else; choose another --out", path);
    else if (!remove_incomplete_line(fd))
        km_error_set(&error, "cannot repair the end of %s: %s", path, strerror(errno));
    else if (km_file_sync_parent(path, &error) == KM_OK)
        return file;

    if (file)
        fclose(file);
    return KM_LOG_REASON(NULL, &error);
}

bool audit_file_sync(FILE *file, const char *path)
{
    if (fflush(file) == 0 && !ferror(file) && (!path || fsync(fileno(file)) == 0))
        return true;

    return KM_LOG_FAILURE(false, "cannot write %s: %s", path ? path : "the output",
                          strerror(errno));
}

/* --- reading --- */

/* Returns the length of the next line, or 0 at the end. */
static size_t read_line(FILE *file, char ret[KM_AUDIT_LINE_MAX])
{
    size_t len = 0;

    for (int c = 0; c != '\n' && (c = getc_unlocked(file)) != EOF;)
        if (len < KM_AUDIT_LINE_MAX)
            ret[len++] = (char)c;
    return len;
}

bool audit_file_read(FILE *file, const char *path, audit_line_fn *receive, void *arg)
{
    char line[KM_AUDIT_LINE_MAX];
    uint64_t number = 0;

    for (size_t len; (len = read_line(file, line)) > 0;)
        if (!receive(arg, line, len, path, ++number))
            return false;

    if (ferror(file))
        return KM_LOG_FAILURE(false, "cannot read %s: %s", path, strerror(errno));
    return true;
}

static bool read_one_file(const char *path, audit_line_fn *receive, void *arg)
{
    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    if (!file)
        return KM_LOG_FAILURE(false, "cannot open %s: %s", path, strerror(errno));
    return audit_file_read(file, path, receive, arg);
}

static int is_lines_file(const struct dirent *entry)
{
    return fnmatch("*.jsonl", entry->d_name, FNM_PERIOD) == 0;
}

bool audit_path_read(const char *path, audit_line_fn *receive, void *arg)
{
    struct dirent **entries = NULL;
    bool is_done = true;

    if (strcmp(path, "-") == 0)
        return audit_file_read(stdin, "standard input", receive, arg);

    int n = scandir(path, &entries, is_lines_file, versionsort);
    if (n < 0)
        return read_one_file(path, receive, arg);

    for (int i = 0; i < n; i++) {
        char file[PATH_MAX];

        snprintf(file, sizeof(file), "%s/%s", path, entries[i]->d_name);
        is_done = is_done && read_one_file(file, receive, arg);
        free(entries[i]);
    }

    free(entries);
    return is_done;
}
