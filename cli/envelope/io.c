/* SPDX-License-Identifier: Apache-2.0
 *
 * The files of the envelope commands. An output file is a draft until the whole input has been read
 * and authenticated. A draft usually has no name, and so vanishes with the process. Where it needs
 * one, a signal handler removes it. A header is locked while it is read or replaced. Main thread,
 * except for the functions of a stream.
 */
#include "config.h"

#include "cli/envelope/io.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define LOCK_WAIT_S 30

/* The temporary name of the open draft, or NULL. */
static const char *volatile draft_name;

static bool is_standard_stream(const char *path)
{
    return !path || strcmp(path, "-") == 0;
}

/* --- opening and closing --- */

static void remove_draft_and_die(int signal_number)
{
    if (draft_name)
        unlink(draft_name);

    signal(signal_number, SIG_DFL);
    raise(signal_number);
}

static void remove_draft_on_signals(const struct km_file_draft *draft)
{
    static const int signals[] = {SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGPIPE, SIGXCPU, SIGXFSZ};

    draft_name = draft->temporary;

    /* nohup(1) has the process ignore SIGHUP. */
    for (size_t i = 0; i < KM_COUNT(signals); i++)
        if (signal(signals[i], remove_draft_and_die) == SIG_IGN)
            signal(signals[i], SIG_IGN);
}

static enum cli_exit open_input(struct envelope_io *io)
{
    const char *path = io->options->input;

    if (!is_standard_stream(path)) {
        io->input_name = path;
        io->input_fd = open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY);
    }

    if (io->input_fd < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", path, strerror(errno));
    if (io->options->reads_ciphertext && isatty(io->input_fd))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "cannot read encrypted data from a terminal" KM_REMEDY "name a file");
    return CLI_OK;
}

static enum cli_exit open_draft(struct envelope_io *io)
{
    const char *path = io->options->output;
    struct km_error error = {0};
    struct stat st;

    KM_TRY(out_file_check(path, io->options->is_forced));

    io->mode_limit = lstat(path, &st) == 0 ? st.st_mode & 0666 : 0666;
    io->has_draft = true;
    remove_draft_on_signals(&io->draft);
    if (km_file_draft_open(&io->draft, path, out_file_policy(io->options->is_forced), &error))
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

static bool is_standard_output(int fd)
{
    struct stat input;
    struct stat output;

    return fstat(fd, &input) == 0 && fstat(STDOUT_FILENO, &output) == 0 && S_ISREG(input.st_mode) &&
           input.st_dev == output.st_dev && input.st_ino == output.st_ino;
}

enum cli_exit envelope_io_open(struct envelope_io *io, const struct envelope_io_options *options)
{
    *io = (struct envelope_io){
        .options = options,
        .input_name = "standard input",
        .input_fd = STDIN_FILENO,
    };

    KM_TRY(open_input(io));

    if (!is_standard_stream(options->output))
        return open_draft(io);
    if (is_standard_output(io->input_fd))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "%s is also standard output" KM_REMEDY "write to another file",
                              io->input_name);
    if (options->writes_ciphertext && isatty(STDOUT_FILENO))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "refusing to write encrypted data to a terminal" KM_REMEDY
                              "%s standard output",
                              options->reads_ciphertext ? "redirect" : "add --out, or redirect");
    return CLI_OK;
}

enum km_err envelope_io_commit(struct envelope_io *io, struct km_error *error)
{
    mode_t mask = umask(0);

    umask(mask);
    if (!io->has_draft)
        return KM_OK;

    mode_t mode = io->options->writes_ciphertext ? io->mode_limit & ~mask : 0600;
    return km_file_draft_commit(&io->draft, mode, error);
}

void envelope_io_close(struct envelope_io *io)
{
    progress_end(&io->progress);

    if (io->has_draft)
        km_file_draft_close(&io->draft);
    draft_name = NULL;

    if (io->input_fd > STDIN_FILENO)
        close(io->input_fd);
}

/* --- the header of an existing file --- */

static void interrupt_wait(int signal_number)
{
    (void)signal_number;
}

/* Sets a lock of `type` on the header. A pipe has no locks and needs none. If a file system has
 * none, its files can be read, but their headers cannot be replaced.
 * Anyone who can read the file can hold a lock, so the wait is limited. */
static enum km_err lock_header(int fd, short type, struct km_error *error)
{
    KM_WAITING_FOR("another process to unlock the file");
    struct flock range = {.l_type = type, .l_len = sizeof(struct envelope_header)};

    sigaction(SIGALRM, &(struct sigaction){.sa_handler = interrupt_wait}, NULL);
    alarm(LOCK_WAIT_S);

    int cause = fcntl(fd, F_SETLKW, &range) == 0 ? 0 : errno;

    alarm(0);
    if (cause == EINTR)
        return km_fail(error, KM_ERR_TIMEOUT,
                       "another process keeps it locked" KM_REMEDY "see lslocks(8)");
    if (cause != 0 && type == F_WRLCK)
        return km_fail(error, KM_ERR_IO, "cannot lock it: %s", strerror(cause));
    return KM_OK;
}

static void unlock_header(int fd)
{
    struct flock range = {.l_type = F_UNLCK, .l_len = sizeof(struct envelope_header)};

    (void)fcntl(fd, F_SETLK, &range);
}

enum km_err envelope_io_read_header(int fd, struct envelope_header *ret, struct km_error *error)
{
    KM_TRY(lock_header(fd, F_RDLCK, error));

    enum km_err err = envelope_read_header(fd, ret, error);
    unlock_header(fd);
    return err;
}

static enum km_err replace_locked_header(int fd, const struct envelope_header *old,
                                         const struct envelope_header *header,
                                         struct km_error *error)
{
    struct envelope_header present = {0};

    if (pread(fd, &present, sizeof(present), 0) < 0)
        return km_fail(error, KM_ERR_IO, "%s", strerror(errno));
    if (memcmp(&present, old, sizeof(present)) != 0)
        return km_fail(error, KM_ERR_BUSY, "another process has changed it");

    /* The header lies within one sector, which a disk writes completely or not at all. */
    ssize_t len = pwrite(fd, header, sizeof(*header), 0);
    if (len == sizeof(*header))
        return KM_OK;

    /* Only a limit on the size of files (RLIMIT_FSIZE) splits such a write. */
    if (len > 0 && pwrite(fd, old, (size_t)len, 0) == len)
        errno = EFBIG;
    return km_fail(error, KM_ERR_IO, "cannot write its header: %s", strerror(errno));
}

enum km_err envelope_io_replace_header(int fd, const struct envelope_header *old,
                                       const struct envelope_header *header, struct km_error *error)
{
    KM_TRY(lock_header(fd, F_WRLCK, error));

    enum km_err err = replace_locked_header(fd, old, header, error);
    unlock_header(fd);
    return err;
}

/* --- writing --- */

static enum km_err write_output(void *arg, const uint8_t *data, size_t len, struct km_error *error)
{
    const struct envelope_io *io = arg;

    if (km_file_write_all(io->has_draft ? io->draft.fd : STDOUT_FILENO, data, len))
        return KM_OK;

    return km_fail(error, KM_ERR_IO, "cannot write %s: %s",
                   io->has_draft ? io->draft.path : "to standard output", strerror(errno));
}

/* Replaces control characters, because any user of the key may have written the plaintext. */
static enum km_err write_terminal(void *arg, const uint8_t *data, size_t len,
                                  struct km_error *error)
{
    uint8_t text[ENVELOPE_CHUNK_LEN];

    memcpy(text, data, len);
    km_sanitize_bytes(text, len);
    for (size_t i = 0; i < len; i++)
        if (data[i] == '\n' || data[i] == '\t')
            text[i] = data[i];

    enum km_err err = write_output(arg, text, len, error);
    km_wipe(text, len);
    return err;
}

enum km_err envelope_io_write(struct envelope_io *io, const void *data, size_t len,
                              struct km_error *error)
{
    return write_output(io, data, len, error);
}

struct envelope_stream envelope_io_start(struct envelope_io *io, const char *activity)
{
    struct envelope_stream stream = {
        .input_fd = io->input_fd, .progress = &io->progress, .arg = io};
    bool is_to_terminal = !io->has_draft && isatty(STDOUT_FILENO);

    if (io->options->writes_ciphertext)
        stream.write_ciphertext = write_output;
    else
        stream.write_plaintext = is_to_terminal ? write_terminal : write_output;

    if (!io->options->is_quiet && !is_to_terminal && !isatty(io->input_fd))
        progress_start(&io->progress, activity, io->input_fd);
    return stream;
}
