/* SPDX-License-Identifier: Apache-2.0
 *
 * Prints the report of `keymoot hsm check`, on standard output and into the file of --out. Each
 * line is written at once, so the file is useful even if the check is killed. Main thread.
 */
#include "config.h"

#include "server/admin/hsm_check.h"

#include "common/util/file.h"
#include "common/util/result.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/utsname.h>
#include <unistd.h>

#define TITLE "HSM check of keymoot "
#define COLUMNS 79
#define NAME_COLUMN 8
#define TEXT_COLUMN 28

static int file_fd = -1; /* the command ends if opening it fails */
static int write_errno;
static const char *current_mode;

enum km_err km_hsm_check_open_report(const char *path, struct km_error *error)
{
    char start[sizeof(TITLE)] = "";
    struct stat file;

    if (!path)
        return KM_OK;

    int fd = file_fd = open(path, O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0644);
    if (fd < 0 || fstat(fd, &file) != 0)
        return km_fail(error, KM_ERR_IO, "cannot write %s: %s" KM_REMEDY "choose another --out",
                       path, strerror(errno));

    /* A mistyped --out must not replace a key or a configuration. */
    bool is_report = pread(fd, start, strlen(TITLE), 0) > 0 && strcmp(start, TITLE) == 0;
    if (!S_ISREG(file.st_mode) || (file.st_size > 0 && !is_report))
        return km_fail(error, KM_ERR_EXISTS,
                       "%s exists and is not a report" KM_REMEDY "choose another --out", path);
    if (ftruncate(fd, 0) != 0)
        return km_fail(error, KM_ERR_IO, "cannot empty %s: %s", path, strerror(errno));

    return KM_OK;
}

enum km_err km_hsm_check_close_report(struct km_error *error)
{
    km_closep(&file_fd);
    file_fd = -1;
    if (write_errno != 0)
        return km_fail(error, KM_ERR_IO,
                       "cannot write the report: %s" KM_REMEDY "choose another --out",
                       strerror(write_errno));
    return KM_OK;
}

void km_hsm_check_print_text(const char *format, ...)
{
    char text[1024];
    va_list args;

    va_start(args, format);
    vsnprintf(text, sizeof(text), format, args);
    va_end(args);

    fputs(text, stdout);
    fflush(stdout);
    if (file_fd >= 0 && !km_file_write_all(file_fd, text, strlen(text)))
        write_errno = errno;
}

void km_hsm_check_print_title(void)
{
    struct utsname system = {0};

    uname(&system);
    km_hsm_check_print_text(TITLE PACKAGE_VERSION " on Linux %.*s, %s.\n"
                                                  "This report contains no secrets.\n",
                            (int)strspn(system.release, "0123456789."), system.release,
                            system.machine);
}

void km_hsm_check_print_heading(const char *mode, const char *heading)
{
    current_mode = mode;
    km_hsm_check_print_text("\n%s%s\n", heading, mode ? mode : "");
}

void km_hsm_check_print(const char *result, const char *name, const char *text)
{
    char copy[KM_ERROR_CAUSE_MAX];
    char *rest = NULL;
    size_t column = TEXT_COLUMN;

    snprintf(copy, sizeof(copy), "%s", text);
    km_sanitize_text(copy);
    km_result_append("results", "status=%s check=%s message=%s mode=%s", result, name, copy,
                     current_mode);

    km_hsm_check_print_text("%-*s%-*s", NAME_COLUMN, result, TEXT_COLUMN - NAME_COLUMN, name);
    if (NAME_COLUMN + strlen(name) > column)
        column = NAME_COLUMN + strlen(name);

    for (char *word = strtok_r(copy, " ", &rest); word; word = strtok_r(NULL, " ", &rest)) {
        if (column + 1 + strlen(word) > COLUMNS) {
            km_hsm_check_print_text("\n%*s", TEXT_COLUMN, "");
            column = TEXT_COLUMN;
        }

        km_hsm_check_print_text(" %s", word);
        column += 1 + strlen(word);
    }

    km_hsm_check_print_text("\n");
}

void km_hsm_check_print_cause(const char *result, const char *name, const struct km_error *error)
{
    char cause[KM_ERROR_CAUSE_MAX];

    snprintf(cause, sizeof(cause), "%s", error->cause);
    km_hsm_check_print(result, name, cause);
}
