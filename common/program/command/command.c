/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a command's options and prints its --help, both from the same table. Also asks for
 * confirmation, reports a failure, and exits with the command's status. Main thread.
 */
#define CLI_DEFINING_FAIL
#include "common/program/command/command.h"

#include "common/program/times.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <errno.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#define HELP_WIDTH 78 /* leaves two columns for the backslash of a continued example */
#define NAME_SIZE 64

struct cli_invocation cli_invocation;
struct cli_options cli_options;

static const struct {
    enum cli_flag group;
    struct km_option option;
} shared_options[] = {
    {CLI_TAKES_TOKEN,
     {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
      .help = "token label (default: $KEYMOOT_TOKEN, the context's, or the only one)"}},
    {CLI_TAKES_PIN,
     {"pin-file", KM_OPT_TEXT, &cli_options.pin_file, "FILE",
      .help = "user PIN, for clients; also a pipe or env:VARIABLE (default: $KEYMOOT_PIN_FILE, "
              "$KEYMOOT_PIN, the context's, or a prompt)"}},
    {CLI_TAKES_CONFIRM,
     {"yes", KM_OPT_FLAG, &cli_options.confirm.yes, NULL, .help = "do not ask for confirmation"}},
    {CLI_TAKES_CONFIRM, CLI_DRY_RUN_OPTION(&cli_options.confirm.dry_run)},
    {CLI_TAKES_WAIT,
     {"wait", KM_OPT_FLAG, &cli_options.waits_for_approval, NULL,
      .help = "if this needs approval, cast your own vote and wait for the others"}},
    {CLI_TAKES_CLUSTER,
     {"context", KM_OPT_TEXT, &cli_options.context, "NAME",
      .help = "take the configuration, token and PIN file from this context"}},
    {CLI_TAKES_CLUSTER,
     {"config", KM_OPT_TEXT, &cli_options.config, "FILE",
      .help = "client configuration (default: $KEYMOOT_CONF, the context's, or "
              "/etc/keymoot/client.conf)"}},
    {CLI_TAKES_CLUSTER,
     CLI_TIMEOUT_OPTION("time to wait for a reply (default: timeout_ms in client.conf)")},
};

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

        if (!option->help)
            continue;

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

static void print_help(const struct cli_command *self, const struct km_option *options,
                       const char *text, const char *example)
{
    char command[NAME_SIZE];
    char name[NAME_SIZE];

    print_synopsis(format_command(self, command), options);
    printf("\n%s.\n", self->summary);
    if (text) {
        putchar('\n');
        cli_print_wrapped(0, "\n", text);
    }

    printf("\nOptions:\n");
    for (const struct km_option *option = options; option->target; option++)
        if (option->help)
            print_option(format_option(option, name), option->help);
    print_option("--help", "print this help");

    printf("\nExample:\n");
    print_example(command, example);
}

static bool has_option(const struct km_option *options, const char *name)
{
    char argument[NAME_SIZE];

    snprintf(argument, sizeof(argument), "--%s", name);
    return km_options_find(options, argument) != NULL;
}

/* Fills the zeroed `ret` with the command's `own` options and the shared ones that it takes. */
static void list_options(const struct km_option *own, struct km_option ret[KM_OPTIONS_MAX + 1])
{
    size_t n = 0;

    /* The object of a command comes first, unless it has to follow "--". */
    const struct km_option *object = own ? km_options_operand(own) : NULL;
    bool is_object_last = object && object->placeholder[0] == '-';
    if (object && !is_object_last)
        ret[n++] = *object;

    for (; own && own->target; own++) {
        assert(n < KM_OPTIONS_MAX);
        if (own != object)
            ret[n++] = *own;
    }

    for (size_t i = 0; i < KM_COUNT(shared_options); i++) {
        if (!(cli_invocation.command->flags & shared_options[i].group) ||
            has_option(ret, shared_options[i].option.name))
            continue;

        assert(n < KM_OPTIONS_MAX);
        ret[n++] = shared_options[i].option;
    }

    assert(n < KM_OPTIONS_MAX);
    if (!(cli_invocation.command->flags & CLI_PRINTS_DATA) && !has_option(ret, "json"))
        ret[n++] = (struct km_option)KM_JSON_OPTION(&cli_options.is_json);

    if (is_object_last) {
        assert(n < KM_OPTIONS_MAX);
        ret[n] = *object;
    }
}

static bool is_standard_output(const char *path)
{
    struct stat named, output;

    return stat(path, &named) == 0 && fstat(STDOUT_FILENO, &output) == 0 &&
           named.st_dev == output.st_dev && named.st_ino == output.st_ino;
}

bool cli_asks_for_help(void)
{
    return km_arguments_have(cli_invocation.argv, "--help") ||
           km_arguments_have(cli_invocation.argv, "-h");
}

/* True unless the command's standard output is for data or for JSON lines. */
static bool prints_result(void)
{
    const struct cli_command *command = cli_invocation.command;

    return !command || !(command->flags & (CLI_PRINTS_DATA | CLI_PRINTS_LINES));
}

void cli_open_unparsed_result(char *const *argv)
{
    cli_options.is_json = prints_result() && km_arguments_have(argv, "--json");
    if (cli_options.is_json)
        km_result_open();
}

void cli_parse(const struct km_option *own, const char *text, const char *example)
{
    struct km_option options[KM_OPTIONS_MAX + 1] = {0};
    struct km_error error = {0};
    char **argv = cli_invocation.argv;
    char command[NAME_SIZE];

    list_options(own, options);
    if (cli_invocation.complete) {
        cli_invocation.complete(options);
        cli_exit(CLI_OK);
    }

    /* Help takes precedence over mistakes in the other arguments. */
    if (cli_asks_for_help()) {
        print_help(cli_invocation.command, options, text, example);
        cli_exit(CLI_OK);
    }

    if (km_options_parse(options, cli_invocation.argc, argv, &error) != KM_OK) {
        km_error_advise(&error, "see `%s --help`", format_command(cli_invocation.command, command));
        cli_open_unparsed_result(argv);
        cli_exit(cli_fail(cli_invocation.usage_status, &error));
    }

    /* With --json, /dev/stdout leads to standard error, which may be a log, so refuse it. */
    const struct km_option *out = km_options_find(options, "--out");
    const char *path = out ? *(const char **)out->target : NULL;
    bool is_output_taken = cli_options.is_json && path && is_standard_output(path);

    if (cli_options.is_json)
        km_result_open();
    if (is_output_taken)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "--json needs standard output" KM_REMEDY
                                           "give --out another file"));

    cli_invocation.apply_defaults(own);
}

enum cli_exit cli_fail(enum cli_exit code, const struct km_error *error)
{
    struct km_error copy = *error;

    /* Callers may add a better remedy up to here, so add the general one last. */
    if (copy.lacks_file && !km_error_remedy(&copy))
        km_error_advise(&copy, "check the path");

    km_result_set_error(KM_ERROR_TEXT(&copy), km_error_remedy(&copy), &copy.request);
    if (code != CLI_PENDING)
        return KM_LOG_FAILURE(code, "%s", KM_ERROR_TEXT(&copy));

    /* A request for approval is a normal step, although the command has not had its effect. */
    km_error_sanitize(&copy);
    km_print_hanging(stderr, 2, "keymoot: pending: %s\n", KM_ERROR_TEXT(&copy));
    return code;
}

enum cli_exit cli_fail_in(enum cli_exit code, const struct km_error *error, const char *format, ...)
{
    struct km_error copy = *error;
    char context[KM_ERROR_CAUSE_MAX];
    va_list args;

    va_start(args, format);
    vsnprintf(context, sizeof(context), format, args);
    va_end(args);

    km_error_amend(&copy, "%s: %s", context, copy.cause);
    return cli_fail(code, &copy);
}

/* Returns the code of the error in the JSON result, or NULL if that gets none. */
static const char *error_code_of(enum cli_exit code)
{
    static const char *const names[] = {
        [CLI_FAILED] = "failed",       [CLI_UNREACHABLE] = "unavailable",
        [CLI_REFUSED] = "refused",     [CLI_CONF] = "configuration",
        [CLI_NOT_FOUND] = "not_found", [CLI_CONFLICT] = "conflict",
        [CLI_DENIED] = "denied",       [CLI_WRONG_PIN] = "wrong_pin",
        [CLI_PENDING] = "pending",     [CLI_USAGE] = "usage",
    };

    if (!cli_options.is_json || !prints_result())
        return NULL;
    return (size_t)code < KM_COUNT(names) ? names[code] : NULL;
}

void cli_exit(enum cli_exit code)
{
    if (km_result_close(code, error_code_of(code)))
        exit(code);

    km_log(KM_LOG_ERROR, "cannot write to standard output");
    exit(code == CLI_OK ? CLI_FAILED : code);
}

void cli_exit_on_failure(enum cli_exit code)
{
    if (code != CLI_OK)
        cli_exit(code);
}

bool cli_parse_time(const char *name, const char *text, uint64_t *ret_ms)
{
    struct km_error error = {0};

    if (!text || km_time_parse(text, km_utc_ms(), ret_ms, &error) == KM_OK)
        return true;

    cli_fail_in(CLI_USAGE, &error, "--%s", name);
    return false;
}

enum cli_exit cli_confirm(const char *question)
{
    static const enum cli_exit codes[] = {
        [KM_CONFIRMED] = CLI_PROCEED,
        [KM_DRY_RUN] = CLI_OK,
        [KM_DECLINED] = CLI_FAILED,
    };

    return codes[km_confirm(&cli_options.confirm, question)];
}

void cli_confirm_or_exit(const char *question)
{
    enum cli_exit code = cli_confirm(question);

    if (code != CLI_PROCEED)
        cli_exit(code);
}

enum cli_exit cli_disable_core_dumps(void)
{
    if (prctl(PR_SET_DUMPABLE, 0) != 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot disable core dumps: %s", strerror(errno));
    return CLI_OK;
}
