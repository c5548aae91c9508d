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
#include "common/util/text.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/param.h>
#include <unistd.h>

/* A file is refused after this many bytes in a row without a line of its kind. Less is damage,
 * beyond which verification goes on. */
#define FOREIGN_BYTES_MAX (1024 * 1024)

#define LINE_SIZE (KM_AUDIT_LINE_MAX + 3) /* with a byte order mark */

/* --- appending --- */

static bool begins_with(int fd, const char *start)
{
    uint8_t bytes[32];
    ssize_t n = pread(fd, bytes, sizeof(bytes), 0);

    return n >= 0 &&
           memcmp(bytes, start, MIN(strlen(start), km_text_normalize(bytes, (size_t)n))) == 0;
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
    if (!newline)
        newline = memrchr(tail, '\r', (size_t)n);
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
        km_error_set(&error, "%s is in use by another command" KM_REMEDY "try again later", path);
    else if (!begins_with(fd, start))
        km_error_set(&error, "%s contains something else" KM_REMEDY "choose another --out", path);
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

/* Returns the length of the next line, or 0 at the end. The line has no byte order mark, and any
 * line end becomes a newline. It adds the bytes that it reads to `*n_bytes`, and stops once they
 * exceed FOREIGN_BYTES_MAX. */
static size_t read_line(FILE *file, char ret[LINE_SIZE], size_t *n_bytes)
{
    size_t len = 0;
    int c = 0;

    for (; c != '\n' && c != '\r' && *n_bytes <= FOREIGN_BYTES_MAX &&
           (c = getc_unlocked(file)) != EOF;
         ++*n_bytes)
        if (len < LINE_SIZE)
            ret[len++] = (char)c;

    if (c == '\r' && (c = getc_unlocked(file)) != '\n')
        ungetc(c, file);

    len = km_text_normalize((uint8_t *)ret, len);
    return MIN(len, KM_AUDIT_LINE_MAX);
}

static bool fail_as_foreign(const char *path, const char *start, uint64_t last_number)
{
    const char *command = strcmp(start, AUDIT_RECORD_START) == 0 ? "`keymoot audit export`"
                                                                 : "`keymoot audit checkpoint`";

    if (last_number > 0)
        return KM_LOG_FAILURE(false,
                              "%s has other data after line %" PRIu64
                              ", so it was changed or damaged" KM_REMEDY "use another copy",
                              path, last_number);
    return KM_LOG_FAILURE(false,
                          "%s is not the output of %s" KM_REMEDY
                          "give that file, and decompress it first if necessary",
                          path, command);
}

bool audit_file_read(FILE *file, const char *path, const struct audit_lines *lines)
{
    char line[LINE_SIZE];
    uint64_t number = 0;
    uint64_t last_number = 0; /* of the last line that began as expected */
    size_t n_bytes = 0;       /* since that line */

    for (size_t len; (len = read_line(file, line, &n_bytes)) > 0;) {
        if (n_bytes > FOREIGN_BYTES_MAX)
            return fail_as_foreign(path, lines->start, last_number);

        number++;
        if (line[0] == '\n')
            continue;
        if (!lines->receive(lines->arg, line, len, path, number))
            return false;

        if (memcmp(line, lines->start, MIN(len, strlen(lines->start))) == 0) {
            last_number = number;
            n_bytes = 0;
        }
    }

    if (ferror(file))
        return KM_LOG_FAILURE(false, "cannot read %s: %s", path, strerror(errno));
    return number == 0 || last_number > 0 || fail_as_foreign(path, lines->start, 0);
}

static bool read_one_file(const char *path, const struct audit_lines *lines)
{
    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    if (!file)
        return KM_LOG_FAILURE(false, "cannot open %s: %s", path, strerror(errno));
    return audit_file_read(file, path, lines);
}

static int is_lines_file(const struct dirent *entry)
{
    return fnmatch("*.jsonl", entry->d_name, FNM_PERIOD) == 0;
}

bool audit_path_read(const char *path, const struct audit_lines *lines)
{
    struct dirent **entries = NULL;
    bool is_done = true;

    if (strcmp(path, "-") == 0)
        return audit_file_read(stdin, "standard input", lines);

    int n = scandir(path, &entries, is_lines_file, versionsort);
    if (n < 0)
        return read_one_file(path, lines);

    for (int i = 0; i < n; i++) {
        char file[PATH_MAX];

        snprintf(file, sizeof(file), "%s/%s", path, entries[i]->d_name);
        is_done = is_done && read_one_file(file, lines);
        free(entries[i]);
    }

    free(entries);
    return is_done;
}
