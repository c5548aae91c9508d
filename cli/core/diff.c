/* SPDX-License-Identifier: Apache-2.0
 *
 * Prints texts and their differences. diff(1) reads both texts from memory files. Main thread.
 */
#define _GNU_SOURCE /* memfd_create */
#include "cli/core/diff.h"

#include "common/util/log.h"
#include "cli/core/process.h"
#include "common/util/sanitize.h"

#include <errno.h>
#include <stdlib.h>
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

    uint8_t *copy = malloc(text.len);
    cli_check_allocation(copy != NULL);
    memcpy(copy, text.data, text.len);

    km_sanitize_bytes(copy, text.len);
    for (size_t i = 0; i < text.len; i++)
        if (is_layout(text, i))
            copy[i] = text.data[i];

    fwrite(copy, 1, text.len, out);
    free(copy);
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
    FILE *file = fd >= 0 ? fdopen(fd, "w") : NULL;

    if (!file)
        return NULL;

    print_text(file, text);
    cli_check_allocation(fflush(file) == 0);
    snprintf(ret_path, path_size, "/proc/self/fd/%d", fd);
    return file;
}

static enum cli_exit run_diff(const char *const *arguments)
{
    struct km_error error = {0};

    pid_t pid = cli_spawn(arguments, (struct cli_streams){0}, &error);
    if (pid < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "%s; install diffutils", error.reason);

    int status = cli_wait(pid);
    if (status != 0 && status != 1)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "diff did not print all differences; check that the output is not closed or full");

    return CLI_OK;
}

enum cli_exit cli_print_diff(struct cli_text old, struct cli_text new)
{
    char old_path[32];
    char new_path[32];
    FILE *old_file = open_text(old.data, old_path, sizeof(old_path));
    FILE *new_file = open_text(new.data, new_path, sizeof(new_path));

    /* Only GNU diff knows --color, so its place is otherwise filled by repeating -u. */
    const char *color = km_terminal_has_color(stdout) ? "--color" : "-u";
    const char *const arguments[] = {"diff",    "-u",     color,    "--label", old.name,
                                     "--label", new.name, old_path, new_path,  NULL};
    enum cli_exit code;

    if (old_file && new_file)
        code = run_diff(arguments);
    else
        code = KM_LOG_FAILURE(CLI_FAILED, "cannot create a memory file: %s", strerror(errno));

    if (old_file)
        fclose(old_file);
    if (new_file)
        fclose(new_file);
    return code;
}
