/* SPDX-License-Identifier: Apache-2.0
 *
 * Prints texts and their differences. diff(1) reads both texts from memory files. Main thread.
 */
#define _GNU_SOURCE /* memfd_create */
#include "cli/core/diff.h"

#include "common/program/process.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* True if the byte at `i` is a tab or part of a line end. */
static bool is_layout(ProtobufCBinaryData text, size_t i)
{
    if (text.data[i] == '\r')
        return i + 1 < text.len && text.data[i + 1] == '\n';
    return text.data[i] == '\n' || text.data[i] == '\t';
}

/* Writes `text` to `out`. Exits the process if memory runs out. */
static void print_text(FILE *out, ProtobufCBinaryData text)
{
    if (text.len == 0)
        return;

    KM_CLEANUP(km_freep) uint8_t *copy = km_calloc(text.len, 1);
    memcpy(copy, text.data, text.len);

    km_sanitize_bytes(copy, text.len);
    for (size_t i = 0; i < text.len; i++)
        if (is_layout(text, i))
            copy[i] = text.data[i];

    fwrite(copy, 1, text.len, out);
}

void cli_print_document(const char *name, ProtobufCBinaryData text)
{
    if (cli_options.is_json)
        cli_json_print(json_pack("{s:o?}", name, json_stringn((char *)text.data, text.len)));
    else
        print_text(stdout, text);
}

/* Returns a memory file that child processes inherit, and its path. NULL: see errno. */
static FILE *open_text(ProtobufCBinaryData text, char *ret_path, size_t path_size)
{
    int fd = memfd_create("text", 0);
    FILE *file = fd >= 0 ? fdopen(fd, "w+") : NULL;

    if (!file)
        return NULL;

    print_text(file, text);
    km_check_allocation(fflush(file) == 0);
    snprintf(ret_path, path_size, "/proc/self/fd/%d", fd);
    return file;
}

/* Marks where a line continues on a terminal. If the terminal wrapped it, the rest of a padded
 * comment could look like a rule. No character is wider than it has bytes. */
static void print_line(const char *line)
{
    const int width = km_terminal_width(stdout);
    const bool has_color = (line[0] == '+' || line[0] == '-') && km_terminal_has_color(stdout);

    if (has_color)
        fputs(line[0] == '+' ? "\033[32m" : "\033[31m", stdout);

    for (int column = 0; *line != '\0' && *line != '\n'; column++) {
        bool begins_character = (*line & 0xc0) != 0x80; /* not a UTF-8 continuation byte */

        if (begins_character && column >= width - 1)
            column = printf("\n(continued) ") - 1;
        putchar(*line++);
    }

    puts(has_color ? "\033[0m" : "");
}

static enum cli_exit run_diff(const char *const *arguments, FILE *output)
{
    struct km_error error = {0};
    KM_CLEANUP(km_freep) char *line = NULL;
    size_t size = 0;

    pid_t pid = km_program_spawn(arguments, (struct km_streams){.out = fileno(output)}, &error);
    if (pid < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "install diffutils",
                              KM_ERROR_TEXT(&error));

    int status = km_program_wait(pid); /* 0 if the texts are equal, 1 if they differ */
    bool is_readable = lseek(fileno(output), 0, SEEK_SET) == 0;

    while (is_readable && getline(&line, &size, output) > 0)
        print_line(line);

    if ((status != 0 && status != 1) || !feof(output) || fflush(stdout) != 0 || ferror(stdout))
        return KM_LOG_FAILURE(CLI_FAILED, "diff did not print all differences" KM_REMEDY
                                          "check that the output is not closed or full");

    return CLI_OK;
}

enum cli_exit cli_print_diff(struct cli_text old, struct cli_text new)
{
    char old_path[32];
    char new_path[32];
    KM_CLEANUP(km_fclosep) FILE *old_file = open_text(old.data, old_path, sizeof(old_path));
    KM_CLEANUP(km_fclosep) FILE *new_file = open_text(new.data, new_path, sizeof(new_path));
    KM_CLEANUP(km_fclosep) FILE *output = open_text((ProtobufCBinaryData){0}, NULL, 0);

    const char *const arguments[] = {"diff",   "-u",     "--label", old.name, "--label",
                                     new.name, old_path, new_path,  NULL};

    if (!old_file || !new_file || !output)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot create a memory file: %s", strerror(errno));
    return run_diff(arguments, output);
}
