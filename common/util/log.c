/* SPDX-License-Identifier: Apache-2.0
 *
 * Logging. The module may log in a child that was forked while another thread was logging, so
 * this file takes no lock and calls no libc function that does, such as syslog or gmtime_r. A
 * line is built on the stack and written at once. The target is an immutable record behind an
 * atomic pointer. Replaced records are never freed, because another thread may still be reading
 * them. Write errors are ignored, so that logging never fails. Any thread.
 */
#include "common/util/broker.h"
#include "common/util/log.h"
#include "common/util/file.h"
#include "common/util/sanitize.h"

#include "common/util/array.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <syslog.h>
#include <time.h>
#include <unistd.h>

#define LINE_MAX_LEN 2048 /* bytes of one line, with the newline */

enum sink { SINK_STDERR, SINK_SYSLOG, SINK_NONE, SINK_FILE };

struct target {
    const struct target *replaced;
    char *program;
    char *name; /* as given to km_log_open */
    enum sink sink;
};

static const struct {
    const char *text;
    int priority;
} levels[] = {
    [KM_LOG_ERROR] = {"error", LOG_DAEMON | LOG_ERR},
    [KM_LOG_WARN] = {"warn", LOG_DAEMON | LOG_WARNING},
    [KM_LOG_INFO] = {"info", LOG_DAEMON | LOG_INFO},
    [KM_LOG_DEBUG] = {"debug", LOG_DAEMON | LOG_DEBUG},
};
#define N_LEVELS KM_COUNT(levels)

static struct target initial = {NULL, (char[]){"keymoot"}, (char[]){"stderr"}, SINK_STDERR};
static _Atomic(const struct target *) current = &initial;
static atomic_int current_level = KM_LOG_INFO;

char *(*km_log_style)(enum km_log_level level, const char *line, const char *message,
                      const char *remedy);

static bool is_stderr_guarded;
static struct stat first_stderr; /* zero if it was closed */

static bool sink_parse(const char *target, enum sink *ret)
{
    static const char *const words[] = {
        [SINK_STDERR] = "stderr", [SINK_SYSLOG] = "syslog", [SINK_NONE] = "none"};

    for (size_t i = 0; i < KM_COUNT(words); i++) {
        if (strcmp(target, words[i]) == 0) {
            *ret = (enum sink)i;
            return true;
        }
    }

    *ret = SINK_FILE;
    return target[0] == '/';
}

enum km_err km_log_open(const char *program, const char *target, enum km_log_level level)
{
    enum sink sink;

    if ((unsigned)level >= N_LEVELS || !sink_parse(target, &sink))
        return KM_ERR_ARG;

    const struct target *old = atomic_load(&current);
    if (strcmp(old->program, program) != 0 || strcmp(old->name, target) != 0) {
        struct target *new = malloc(sizeof(*new));
        char *program_copy = strdup(program);
        char *name_copy = strdup(target);
        if (!new || !program_copy || !name_copy) {
            free(new);
            free(program_copy);
            free(name_copy);
            return KM_ERR_NOMEM;
        }

        *new = (struct target){old, program_copy, name_copy, sink};
        while (!atomic_compare_exchange_weak(&current, &new->replaced, new))
            ;
    }

    km_log_set_level(level);
    return KM_OK;
}

void km_log_guard_stderr(void)
{
    (void)fstat(STDERR_FILENO, &first_stderr);
    is_stderr_guarded = true;
}

void km_log_set_level(enum km_log_level level)
{
    atomic_store(&current_level, (int)level);
}

/* Formats the current UTC time. gmtime_r takes a lock, so the date is computed with Howard
 * Hinnant's algorithm civil_from_days. An era has 400 years, and its years begin in March. */
static int put_time(char *out, size_t len)
{
    struct timespec now;

    clock_gettime(CLOCK_REALTIME, &now);
    long days = now.tv_sec / 86400;
    long second = now.tv_sec % 86400;
    long z = days + 719468; /* since 0000-03-01 */
    long era = z / 146097;
    long day_of_era = z % 146097;
    long year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36524 - day_of_era / 146096) / 365;
    long day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    long month_from_march = (5 * day_of_year + 2) / 153;
    long month = month_from_march < 10 ? month_from_march + 3 : month_from_march - 9;
    long day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    long year = year_of_era + era * 400 + (month <= 2);

    return snprintf(out, len, "%04ld-%02ld-%02ldT%02ld:%02ld:%02ld.%03ldZ ", year, month, day,
                    second / 3600, second / 60 % 60, second % 60, now.tv_nsec / 1000000);
}

/* If descriptor 2 is close-on-exec, it was closed and reused: neither an inherited descriptor nor
 * one that dup2 has redirected has that flag. */
static bool is_stderr_a_log(void)
{
    struct stat st;

    if (fstat(STDERR_FILENO, &st) != 0 || (fcntl(STDERR_FILENO, F_GETFD) & FD_CLOEXEC))
        return false;
    if (st.st_dev == first_stderr.st_dev && st.st_ino == first_stderr.st_ino)
        return true;

    return S_ISFIFO(st.st_mode) || (fcntl(STDERR_FILENO, F_GETFL) & O_APPEND) ||
           isatty(STDERR_FILENO);
}

/* A pipe without a reader must not end the application, so the SIGPIPE is discarded. */
static void write_stderr(const char *line, size_t len)
{
    sigset_t pipe_only;
    sigset_t before;

    sigemptyset(&pipe_only);
    sigaddset(&pipe_only, SIGPIPE);
    pthread_sigmask(SIG_BLOCK, &pipe_only, &before);

    errno = 0;
    (void)km_file_write_all(STDERR_FILENO, line, len);
    if (errno == EPIPE && !sigismember(&before, SIGPIPE))
        sigtimedwait(&pipe_only, NULL, &(struct timespec){0});

    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static void write_file(const char *path, const char *line, size_t len)
{
    int fd = km_open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC | O_NOCTTY | O_NONBLOCK,
                     KM_LOG_FILE_MODE);
    if (fd < 0)
        return;

    (void)km_file_write_all(fd, line, len);
    close(fd);
}

/* Writes directly to the syslog socket. syslog() takes a lock and uses the application's
 * identifier. */
static void write_syslog(const char *line, size_t len)
{
    const struct sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = "/dev/log"};
    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);

    if (fd < 0)
        return;

    ssize_t sent =
        sendto(fd, line, len, MSG_NOSIGNAL, (const struct sockaddr *)&address, sizeof(address));
    (void)sent;
    close(fd);
}

void km_log(enum km_log_level level, const char *format, ...)
{
    if ((int)level > atomic_load_explicit(&current_level, memory_order_relaxed))
        return;

    const struct target *target = atomic_load(&current);
    if (target->sink == SINK_NONE)
        return;

    int saved_errno = errno;
    char line[LINE_MAX_LEN];
    char *p = line;
    char *end = line + sizeof(line) - 1; /* leaves room for the newline */

    if (target->sink == SINK_SYSLOG)
        p += snprintf(p, (size_t)(end - p), "<%d>%.64s[%ld]: ", levels[level].priority,
                      target->program, (long)getpid());
    if (target->sink == SINK_FILE) {
        p += put_time(p, (size_t)(end - p));
        p += snprintf(p, (size_t)(end - p), "%.64s[%ld] %s: ", target->program, (long)getpid(),
                      levels[level].text);
    }

    if (target->sink == SINK_STDERR)
        p += snprintf(p, (size_t)(end - p), "%.64s: %s: ", target->program, levels[level].text);

    va_list args;

    va_start(args, format);
    int n = vsnprintf(p, (size_t)(end - p), format, args);
    va_end(args);
    if (n < 0)
        goto out;
    if (n >= end - p)
        memcpy(end - sizeof("..."), "...", sizeof("..."));

    const char *remedy = km_resolve_remedy(p, format);
    km_sanitize_text(p);

    char *styled = NULL;
    if (target->sink == SINK_STDERR && km_log_style)
        styled = km_log_style(level, line, p, remedy);
    p += strlen(p);
    if (styled) {
        write_stderr(styled, strlen(styled));
        free(styled);
    } else if (target->sink == SINK_SYSLOG) {
        write_syslog(line, (size_t)(p - line));
    } else {
        *p++ = '\n';
        if (target->sink == SINK_FILE)
            write_file(target->name, line, (size_t)(p - line));
        else if (!is_stderr_guarded || is_stderr_a_log())
            write_stderr(line, (size_t)(p - line));
    }

out:
    errno = saved_errno;
}
