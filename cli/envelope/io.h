/* SPDX-License-Identifier: Apache-2.0
 *
 * The input and output of `keymoot encrypt`, `decrypt` and `rewrap`, and their progress line. An
 * output file appears only when it is complete. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"
#include "cli/core/out_file.h"
#include "cli/core/progress.h"
#include "cli/envelope/format.h"

#include "common/util/file.h"

struct envelope_io_options {
    const char *input;  /* NULL or "-": standard input */
    const char *output; /* NULL or "-": standard output */
    bool is_forced;     /* replace an existing output file */
    bool is_quiet;

    /* Set by the command. */
    bool reads_ciphertext;
    bool writes_ciphertext;
};

/* Rows for option tables. */
/* clang-format off */
#define ENVELOPE_IO_OPTIONS(options) \
    {"out", KM_OPT_OUTPUT, &(options)->output, "FILE", \
     .help = "file to create (default: standard output)"}, \
    OUT_FILE_FORCE_OPTION(&(options)->is_forced), \
    {"quiet", KM_OPT_FLAG, &(options)->is_quiet, NULL, .help = "do not show progress"}
/* clang-format on */

struct envelope_io {
    const struct envelope_io_options *options;
    const char *input_name; /* for messages */
    int input_fd;
    bool has_draft; /* otherwise the result goes to standard output */
    struct km_file_draft draft;
    mode_t mode_limit; /* the mode of the file that the draft replaces, or 0666 */
    struct progress progress;
};

/* Opens the input and the output; a terminal is refused for ciphertext. Borrows `options`. Logs
 * errors. Returns CLI_OK or the exit status. Close `io` also after a failure. */
enum cli_exit envelope_io_open(struct envelope_io *io, const struct envelope_io_options *options);

/* Reads the header from the input. It waits while a rewrap is writing it. Errors:
 * KM_ERR_TIMEOUT if the file stays locked, and those of envelope_read_header. */
enum km_err envelope_io_read_header(int fd, struct envelope_header *ret,
                                    struct km_error *error) KM_CHECKED;

/* Replaces the header of the open file in one write, if it is still `old`. Does not sync. Errors:
 * KM_ERR_BUSY if the file has another header, KM_ERR_TIMEOUT, KM_ERR_IO. */
enum km_err envelope_io_replace_header(int fd, const struct envelope_header *old,
                                       const struct envelope_header *header,
                                       struct km_error *error) KM_CHECKED;

/* Writes `len` bytes to the output. Errors: KM_ERR_IO. */
enum km_err envelope_io_write(struct envelope_io *io, const void *data, size_t len,
                              struct km_error *error) KM_CHECKED;

/* Starts the progress line for `activity`, and returns the stream from the input to the output. */
struct envelope_stream envelope_io_start(struct envelope_io *io, const char *activity);

/* Gives an output file its name. Errors: as km_file_draft_commit. */
enum km_err envelope_io_commit(struct envelope_io *io, struct km_error *error) KM_CHECKED;

/* Erases the progress line, closes the files and removes an output that was not committed. */
void envelope_io_close(struct envelope_io *io);
