/* SPDX-License-Identifier: Apache-2.0
 *
 * The command line of a subcommand, read by its table of options, which is also what --help prints.
 */
#include "cli/cli.h"

#include "common/util/log.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#define LINE_MAX_LEN 78 /* of --help; two more for the backslash of a broken example */

/* Between the words of a command; some have only one. */
static const char *gap(const struct cli_command *self)
{
    return self->name[0] != '\0' ? " " : "";
}

/* Prints `text` after a space, or after `new_line` if it would not fit. Takes and returns the
 * column. */
static int put(int column, const char *new_line, const char *text, size_t len)
{
    if (column + 1 + (int)len > LINE_MAX_LEN) {
        fputs(new_line, stdout);
        column = (int)strlen(strrchr(new_line, '\n') + 1);
    } else if (column > 0) {
        column += printf(" ");
    }

    return column + printf("%.*s", (int)len, text);
}

static void put_words(int column, const char *new_line, const char *text)
{
    for (size_t len; *text != '\0'; text += len + strspn(text + len, " \n"))
        column = put(column, new_line, text, len = strcspn(text, " \n"));
}

/* An example of several lines is one that a shell takes: it is broken before options. */
static void put_example(int column, const char *text)
{
    for (const char *end; *text != '\0'; text = end + strspn(end, " ")) {
        if (!(end = strstr(text + 1, " --")))
            end = text + strlen(text);
        column = put(column, " \\\n      ", text, (size_t)(end - text));
    }
}

static void help(const struct cli_command *self, const struct cli_usage *usage)
{
    int column = printf("Usage: keymoot %s%s%s", self->group, gap(self), self->name);

    for (const struct cli_option *o = usage->options; o->target; o++) {
        char item[64];
        int len = snprintf(item, sizeof(item), "%s%s%s%s%s%s", o->is_required ? "" : "[",
                           o->name ? "--" : "", o->name ? o->name : "",
                           o->name && o->placeholder ? " " : "",
                           o->placeholder ? o->placeholder : "", o->is_required ? "" : "]");
        column = put(column, "\n         ", item, (size_t)len);
    }

    printf("\n\n");
    put_words(printf("This command"), "\n", self->summary);
    printf(".\n");
    if (usage->text) {
        put_words(0, "\n", usage->text);
        putchar('\n');
    }

    printf("\nOptions:\n");
    for (const struct cli_option *o = usage->options; o->target; o++) {
        char left[64];
        snprintf(left, sizeof(left), "%s%s%s%s", o->name ? "--" : "", o->name ? o->name : "",
                 o->name && o->placeholder ? " " : "", o->placeholder ? o->placeholder : "");
        put_words(printf("  %-24s", left), "\n                           ", o->help);
        putchar('\n');
    }

    printf("  %-24s %s\n", "--help", "prints this");
    printf("\nExample:\n");
    put_example(printf("  keymoot %s%s%s", self->group, gap(self), self->name), usage->example);
    putchar('\n');
}

__attribute__((format(printf, 2, 3))) static enum cli_exit wrong(const struct cli_command *self,
                                                                 const char *format, ...)
{
    char what[256];

    va_list args;
    va_start(args, format);
    vsnprintf(what, sizeof(what), format, args);
    va_end(args);
    km_log(KM_LOG_ERROR, "%s%s%s: %s; see `keymoot %s%s%s --help`", self->group, gap(self),
           self->name, what, self->group, gap(self), self->name);
    return CLI_USAGE;
}

/* An option as a person writes it. */
static const char *dashes(const struct cli_option *option)
{
    return option->name ? "--" : "";
}
static const char *word(const struct cli_option *option)
{
    return option->name ? option->name : option->placeholder;
}

static const struct cli_option *find(const struct cli_usage *usage, const char *name, size_t len)
{
    for (const struct cli_option *o = usage->options; o->target; o++) {
        if (!name ? !o->name
                  : o->name && strlen(o->name) == len && strncmp(o->name, name, len) == 0)
            return o;
    }

    return NULL;
}

static bool set_number(const struct cli_option *option, const char *value)
{
    size_t digits = strspn(value, "0123456789");
    if (digits == 0 || digits > 10 || value[digits] != '\0')
        return false;

    unsigned long long n = strtoull(value, NULL, 10);
    if (n < option->min || n > option->max)
        return false;

    *(unsigned *)option->target = (unsigned)n;
    return true;
}

static enum cli_exit set(const struct cli_command *self, const struct cli_option *option,
                         const char *value)
{
    if (option->kind == CLI_NUMBER && !set_number(option, value))
        return wrong(self, "--%s takes a number from %u to %u, not '%s'", option->name, option->min,
                     option->max, value);
    if (option->kind == CLI_TEXT && value[0] == '\0')
        return wrong(self, "%s%s is empty", dashes(option), word(option));
    if (option->kind == CLI_TEXT)
        *(const char **)option->target = value;
    return CLI_GO;
}

enum cli_exit cli_parse(const struct cli_command *self, const struct cli_usage *usage, int argc,
                        char **argv)
{
    for (int i = 0; i < argc; i++) {
        if (strcmp(argv[i], "--help") == 0 || strcmp(argv[i], "-h") == 0) {
            help(self, usage);
            return CLI_OK;
        }
    }

    unsigned given = 0; /* a bit for each option */
    for (int i = 0; i < argc; i++) {
        bool is_operand = strncmp(argv[i], "--", 2) != 0;
        const char *name = is_operand ? NULL : argv[i] + 2;
        size_t len = is_operand ? 0 : strcspn(name, "=");
        const struct cli_option *option = find(usage, name, len);
        if (!option)
            return wrong(self, "%s '%s'", is_operand ? "unexpected word" : "unknown option",
                         argv[i]);

        unsigned bit = 1u << (option - usage->options);
        if (given & bit)
            return wrong(self, "%s%s is given twice", dashes(option), word(option));

        given |= bit;

        const char *value = is_operand ? argv[i] : name[len] == '=' ? name + len + 1 : NULL;
        if (option->kind == CLI_FLAG) {
            if (value)
                return wrong(self, "--%s takes no value", option->name);

            *(bool *)option->target = true;
            continue;
        }

        if (!value && i + 1 < argc)
            value = argv[++i];
        if (!value)
            return wrong(self, "--%s needs a value: %s", option->name, option->placeholder);

        enum cli_exit code = set(self, option, value);
        if (code != CLI_GO)
            return code;
    }

    for (const struct cli_option *o = usage->options; o->target; o++) {
        if (o->is_required && !(given & 1u << (o - usage->options)))
            return wrong(self, "%s%s is missing", dashes(o), word(o));
    }

    return CLI_GO;
}

enum cli_exit cli_confirm(const struct km_confirm_options *options, const char *question)
{
    static const enum cli_exit codes[] = {
        [KM_CONFIRMED] = CLI_GO, [KM_DRY_RUN] = CLI_OK, [KM_DECLINED] = CLI_FAILED};

    return codes[km_confirm(options, question)];
}
