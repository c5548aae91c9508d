/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs a keymoot command for the console, and reads its output line by line. As a process of its
 * own, a command can be ended at any time, and always reads the current certificate. No shell is
 * involved. Any thread.
 */
#include "config.h"

#include "console/console.h"

#include "common/program/process.h"
#include "common/util/clock.h"
#include "common/util/sanitize.h"
#include "libclient/call.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LINE_LEN_MAX ((size_t)1024 * 1024) /* a policy is one line of JSON */
#define ADDED_ARGUMENTS 5 /* the program, --timeout, --config, its file, and the final NULL */

/* The command's standard output or standard error. */
struct output {
    int fd; /* -1 after its end */
    int child_fd;
    char *buffer; /* LINE_LEN_MAX bytes */
    size_t len;
    console_line_fn *on_line;
    void *arg;
};

/* --- reading --- */

static bool output_open(struct output *output)
{
    int fds[2];

    if (pipe2(fds, O_CLOEXEC) != 0)
        return false;

    output->fd = fds[0];
    output->child_fd = fds[1];
    output->buffer = malloc(LINE_LEN_MAX);
    km_check_allocation(output->buffer != NULL);
    return true;
}

static void close_fd(int *fd)
{
    km_closep(fd);
    *fd = -1;
}

static void output_close(struct output *output)
{
    close_fd(&output->fd);
    close_fd(&output->child_fd);
    free(output->buffer);
}

/* Reads once, and passes on the complete lines. Returns false if one is refused or too long. */
static bool output_read(struct output *output)
{
    ssize_t n = read(output->fd, output->buffer + output->len, LINE_LEN_MAX - output->len);
    if (n <= 0) {
        close_fd(&output->fd);
        return true;
    }

    char *line = output->buffer;
    char *end = output->buffer + output->len + n;

    for (char *newline; (newline = memchr(line, '\n', (size_t)(end - line))); line = newline + 1) {
        *newline = '\0';
        if (!output->on_line(output->arg, line, (size_t)(newline - line)))
            return false;
    }

    output->len = (size_t)(end - line);
    memmove(output->buffer, line, output->len);
    return output->len < LINE_LEN_MAX;
}

/* A console_line_fn. */
static bool keep_message(void *error, const char *line, size_t len)
{
    (void)len;
    km_error_set(error, "%s", line);
    return true;
}

/* Fails if the command must be ended. */
static enum cli_exit read_to_end(const struct console *console, struct output *out,
                                 struct output *err, unsigned limit_s, struct km_error *error)
{
    int64_t deadline_ms = km_now_ms() + (int64_t)limit_s * 1000;

    while (out->fd >= 0 || err->fd >= 0) {
        enum { OUT, ERR, STOP, N_FDS };
        struct pollfd fds[] = {[OUT] = {.fd = out->fd, .events = POLLIN},
                               [ERR] = {.fd = err->fd, .events = POLLIN},
                               [STOP] = {.fd = console->stop_fd, .events = POLLIN}};
        int64_t left_ms = deadline_ms - km_now_ms();

        if (left_ms <= 0)
            return CALL_FAILURE(CLI_FAILED, error, "it did not finish within %u s", limit_s);

        if (poll(fds, N_FDS, (int)left_ms) <= 0)
            continue;

        if (fds[STOP].revents)
            return CALL_FAILURE(CLI_FAILED, error, "the console is stopping");

        if ((fds[OUT].revents && !output_read(out)) || (fds[ERR].revents && !output_read(err)))
            return CALL_FAILURE(CLI_FAILED, error, "the result is too large or malformed");
    }

    return CLI_OK;
}

/* --- the process --- */

/* Returns as km_program_spawn. */
static pid_t spawn(const struct console *console, const char *const *arguments, int out_fd,
                   int err_fd, struct km_error *error)
{
    const char *argv[CONSOLE_ARGUMENTS_MAX + ADDED_ARGUMENTS] = {console->program};
    size_t n = 1;
    char timeout[32];

    for (; *arguments; arguments++) {
        assert(n <= CONSOLE_ARGUMENTS_MAX);
        argv[n++] = *arguments;
    }

    snprintf(timeout, sizeof(timeout), "--timeout=%u", console->options.timeout_s);
    if (console->options.timeout_s != 0)
        argv[n++] = timeout;

    /* Always name the file, because the current context can change while the console runs. */
    argv[n++] = "--config";
    argv[n++] = console->config;

    return km_program_spawn(argv, (struct km_streams){KM_DEV_NULL, out_fd, err_fd}, error);
}

/* Passes on the command's lines, and returns its exit status or CLI_FAILED. */
static enum cli_exit run(const struct console *console, const char *const *arguments,
                         unsigned limit_s, struct output *out, struct output *err,
                         struct km_error *error)
{
    if (!output_open(out) || !output_open(err))
        return CALL_FAILURE(CLI_FAILED, error, "cannot create a pipe: %s", strerror(errno));

    pid_t pid = spawn(console, arguments, out->child_fd, err->child_fd, error);
    if (pid < 0)
        return CLI_FAILED;

    close_fd(&out->child_fd);
    close_fd(&err->child_fd);
    if (read_to_end(console, out, err, limit_s, error) != CLI_OK) {
        kill(pid, SIGKILL);
        km_program_wait(pid);
        return CLI_FAILED;
    }

    int status = km_program_wait(pid);
    if (status < 0)
        return CALL_FAILURE(CLI_FAILED, error, "the command was ended by signal %d", -status);
    return (enum cli_exit)status;
}

struct console_outcome console_run(const struct console *console, const char *const *arguments,
                                   unsigned limit_s, console_line_fn *on_line, void *arg)
{
    struct console_outcome outcome = {0};
    struct output out = {.fd = -1, .child_fd = -1, .on_line = on_line, .arg = arg};
    struct output err = {.fd = -1, .child_fd = -1, .on_line = keep_message, .arg = &outcome.error};

    outcome.code = run(console, arguments, limit_s, &out, &err, &outcome.error);
    km_error_sanitize(&outcome.error);
    output_close(&out);
    output_close(&err);
    return outcome;
}

static const char *state_of(enum cli_exit code)
{
    switch (code) {
    case CLI_OK:
    case CLI_NONCOMPLIANT:
        return "ok";
    case CLI_UNREACHABLE:
        return "unreachable";
    case CLI_NOT_FOUND:
        return "missing";
    case CLI_USAGE:
        return "invalid";
    default:
        return cli_is_refusal(code) ? "refused" : "failed";
    }
}

json_t *console_result(const struct console_outcome *outcome, json_t *data)
{
    json_t *result = json_pack("{s:s, s:s, s:o?}", "state", state_of(outcome->code), "message",
                               KM_ERROR_TEXT(&outcome->error), "data", data);

    km_check_allocation(result != NULL);
    return result;
}
