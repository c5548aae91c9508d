/* SPDX-License-Identifier: Apache-2.0
 *
 * Wraps and colors messages. Widths are counted in bytes, so other text than ASCII wraps early. Any
 * thread.
 */
#include "config.h"

#include "common/util/terminal.h"

#include "common/util/log.h"
#include "common/util/result.h"

#include <limits.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#define PROGRAMS " keymoot keymootd chmod chown timedatectl pkcs11-tool journalctl systemctl "
#define PREFIX "keymoot: "
#define INDENT 2 /* of a continued message, and of what is too long for a deeper indentation */

static bool omits_prefix; /* the program's name and the level, before a message in the log */

/* True if the first word of `text` is in `list`, which has a space before and after each word. */
static bool begins_with_any(const char *text, const char *list)
{
    char word[32];

    snprintf(word, sizeof(word), " %.*s ", (int)strcspn(text, " :\n"), text);
    return strstr(list, word) != NULL;
}

bool km_terminal_has_color(FILE *out)
{
    const char *no_color = getenv("NO_COLOR");
    const char *term = getenv("TERM");

    return !(no_color && no_color[0]) && term && strcmp(term, "dumb") != 0 && isatty(fileno(out));
}

int km_terminal_width(FILE *out)
{
    struct winsize size = {0};

    if (ioctl(fileno(out), TIOCGWINSZ, &size) != 0 || size.ws_col == 0)
        return INT_MAX;
    return size.ws_col;
}

const char *km_terminal_color_of(const char *text)
{
    if (begins_with_any(text, " error failed refused missing no revoked compromised expired "))
        return "\033[31m"; /* red */
    if (begins_with_any(text, " warn warning pending suspended deactivated "))
        return "\033[33m"; /* yellow */
    return begins_with_any(text, " ok ") ? "\033[32m" /* green */ : NULL;
}

/* Returns the length of the command that `text` begins with, or 0. It is in backticks, or runs from
 * a program's name to the end of the clause. */
static int command_len(const char *text)
{
    size_t len = strcspn(text, "` \n");

    if (text[len] == '`') {
        len += 1 + strcspn(text + len + 1, "`\n");
        return (int)(len + strcspn(text + len, " \n"));
    }

    /* A sentence can also have a program as its subject. */
    if (text[len] != ' ' || !begins_with_any(text, PROGRAMS) ||
        begins_with_any(text + len + 1, " is has does did cannot "))
        return 0;

    while (text[len] == ' ' && text[len + 1] != '(' && !strchr(",;:", text[len - 1]))
        len += 1 + strcspn(text + len + 1, " \n");
    return (int)len;
}

/* Copies `text` to `out`, in the form for `terminal`. */
static void wrap(FILE *out, FILE *terminal, int indent, const char *text)
{
    const int width = km_terminal_width(terminal) - (int)strlen(" \\");
    const char *label = text + (strncmp(text, PREFIX, strlen(PREFIX)) ? 0 : strlen(PREFIX));
    const char *command_end = text;

    for (int column = 0; *text != '\0';) {
        int gap = (int)strspn(text, " ");
        const char *word = text + gap;
        const bool is_in_command = word < command_end;
        int len = (int)strcspn(word, " \n");

        /* A command moves to the next line as a whole. If it is still too long, it continues after
         * a backslash, except that this would change a quoted argument. */
        int needed = len;
        if (!is_in_command && command_len(word) > 0) {
            needed = command_len(word);
            command_end = word + needed;
            if (strcspn(word, "'\"") < (size_t)needed)
                len = needed;
        }

        if (column > 0 && len > 0 && column + gap + needed > width) {
            fputs(is_in_command ? " \\\n" : "\n", out);
            column = 0;
            gap = is_in_command || indent + needed > width ? INDENT : indent;
        }

        const char *color = word == label ? km_terminal_color_of(word) : NULL;
        if (color && km_terminal_has_color(terminal))
            fprintf(out, "%*s%s%.*s\033[0m", gap, "", color, len, word);
        else
            fprintf(out, "%*s%.*s", gap, "", len, word);

        column += gap + len;
        for (text = word + len; *text == '\n'; column = 0) {
            fputc(*text++, out);
            label = text;
        }
    }
}

int km_print_hanging(FILE *out, int indent, const char *format, ...)
{
    char *text = NULL;
    va_list args;

    va_start(args, format);
    int len = isatty(fileno(out)) ? vasprintf(&text, format, args) : vfprintf(out, format, args);
    va_end(args);

    if (len >= 0 && text) {
        wrap(out, out, indent, text);
        free(text);
    }
    return len;
}

static char *style_log_line(enum km_log_level level, const char *line, const char *message,
                            const char *remedy)
{
    char text[4096];
    char *styled = NULL;
    size_t len = 0;

    if (level == KM_LOG_ERROR)
        km_result_set_error(message, remedy, NULL /* request */);

    FILE *out = open_memstream(&styled, &len);
    if (!out)
        return NULL;

    snprintf(text, sizeof(text), "%s\n", omits_prefix ? message : line);
    wrap(out, stderr, INDENT, text);
    fclose(out);
    return styled;
}

void km_terminal_open(void)
{
    omits_prefix = getenv("KEYMOOT_BARE_MESSAGES") != NULL;
    km_log_style = style_log_line;
}
