/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a command's options and prints its --help, both from the same table. Main thread.
 */
#include "cli/core/cli.h"

#include "common/util/log.h"

#include <errno.h>
#include <string.h>
#include <sys/prctl.h>

#define HELP_WIDTH 78 /* leaves two columns for the backslash of a continued example */
#define NAME_SIZE 64

/* Writes "keymoot GROUP NAME" and returns `ret`. */
static const char *format_command(const struct cli_command *self, char ret[NAME_SIZE])
{
    snprintf(ret, NAME_SIZE, "keymoot %s%s%s", self->group, self->name[0] != '\0' ? " " : "",
             self->name);
    return ret;
}

/* Writes "--name VALUE", "--name" or "OPERAND" and returns `ret`. */
static const char *format_option(const struct km_option *option, char ret[NAME_SIZE])
{
    if (!option->name)
        snprintf(ret, NAME_SIZE, "%s", option->placeholder);
    else if (!option->placeholder)
        snprintf(ret, NAME_SIZE, "--%s", option->name);
    else
        snprintf(ret, NAME_SIZE, "--%s %s", option->name, option->placeholder);
    return ret;
}

/* Prints `len` bytes of `text` after a space, or after `line_break` if they do not fit on the line.
 * Takes and returns the cursor's column. */
static int print_item(int column, const char *line_break, const char *text, size_t len)
{
    if (column + 1 + (int)len > HELP_WIDTH) {
        fputs(line_break, stdout);
        column = (int)strlen(strrchr(line_break, '\n') + 1);
    } else if (column > 0) {
        column += printf(" ");
    }

    return column + printf("%.*s", (int)len, text);
}

void cli_print_wrapped(int column, const char *line_break, const char *text)
{
    while (*text != '\0') {
        size_t len = strcspn(text, " \n");

        column = print_item(column, line_break, text, len);
        if (text[len] == '\n') {
            fputs("\n\n", stdout);
            column = 0;
        }
        text += len + strspn(text + len, " \n");
    }

    putchar('\n');
}

static void print_synopsis(const char *command, const struct km_option *options)
{
    int column = printf("Usage: %s", command);

    for (const struct km_option *option = options; option->target; option++) {
        char name[NAME_SIZE];
        char item[NAME_SIZE + 2];

        snprintf(item, sizeof(item), option->is_required ? "%s" : "[%s]",
                 format_option(option, name));
        column = print_item(column, "\n         ", item, strlen(item));
    }

    putchar('\n');
}

static void print_option(const char *name, const char *help)
{
    cli_print_wrapped(printf("  %-26s", name), "\n                             ", help);
}

/* Breaks a long example before an option, with a backslash, so that it can be pasted. */
static void print_example(const char *command, const char *arguments)
{
    int column = printf("  %s", command);

    while (*arguments != '\0') {
        const char *next = strstr(arguments + 1, " --");
        size_t len = next ? (size_t)(next - arguments) : strlen(arguments);

        column = print_item(column, " \\\n      ", arguments, len);
        arguments += len + strspn(arguments + len, " ");
    }

    putchar('\n');
}

static void print_help(const struct cli_command *self, const struct cli_usage *usage)
{
    char command[NAME_SIZE];
    char name[NAME_SIZE];

    print_synopsis(format_command(self, command), usage->options);
    printf("\n%s.\n", self->summary);
    if (usage->text) {
        putchar('\n');
        cli_print_wrapped(0, "\n", usage->text);
    }

    printf("\nOptions:\n");
    for (const struct km_option *option = usage->options; option->target; option++)
        print_option(format_option(option, name), option->help);
    print_option("--help", "print this help");

    printf("\nExample:\n");
    print_example(command, usage->example);
}

enum cli_exit cli_parse(const struct cli_command *self, const struct cli_usage *usage, int argc,
                        char **argv)
{
    struct km_error error = {0};
    char command[NAME_SIZE];

    /* Help takes precedence over mistakes in the other arguments. */
    for (int i = 1; i < argc && strcmp(argv[i], "--") != 0; i++) {
        if (strcmp(argv[i], "--help") == 0 || strcmp(argv[i], "-h") == 0) {
            print_help(self, usage);
            return CLI_OK;
        }
    }

    if (km_options_parse(usage->options, argc, argv, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_USAGE, "%s; see `%s --help`", error.reason,
                              format_command(self, command));
    return CLI_PROCEED;
}

enum cli_exit cli_confirm(const struct km_confirm_options *options, const char *question)
{
    static const enum cli_exit codes[] = {
        [KM_CONFIRMED] = CLI_PROCEED,
        [KM_DRY_RUN] = CLI_OK,
        [KM_DECLINED] = CLI_FAILED,
    };

    return codes[km_confirm(options, question)];
}

enum cli_exit cli_disable_core_dumps(void)
{
    if (prctl(PR_SET_DUMPABLE, 0) != 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot disable core dumps: %s", strerror(errno));
    return CLI_OK;
}
