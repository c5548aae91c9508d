/* SPDX-License-Identifier: Apache-2.0
 *
 * Only the hexadecimal digits after a share's prefix count, so letter case, blanks, line breaks and
 * quotation marks do not matter. The checksum shows whether the right digits were found.
 */
#define _GNU_SOURCE /* strcasestr */
#include "common/backup/share_entry.h"

#include "common/backup/shares.h"
#include "common/util/hex.h"
#include "common/util/text.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <stdio.h>
#include <string.h>
#include <termios.h>
#include <unistd.h>

#define ID_DIGITS (2 * KM_BACKUP_ID_LEN)
#define CHECKSUM_DIGITS (2 * KM_SHARE_CHECKSUM_LEN)
#define NUMBER_DIGITS_MAX 2
#define INCOMPLETE "incomplete or mistyped"

struct entry {
    char digits[KM_SHARE_TEXT_SIZE]; /* all bytes after the last digit are zero */
    size_t n_digits;
    bool has_begun;
    char stray; /* the first letter among the digits that is not one; or 0 */
};

/* Reads the next line that is not empty. Returns false if the input ends or is too long. */
static bool read_hidden_line(struct km_share_input *input)
{
    struct termios saved;
    char *line = input->line;
    size_t len = 0;

    if (input->is_terminal && tcgetattr(STDIN_FILENO, &saved) == 0) {
        struct termios hidden = saved;

        hidden.c_lflag &= ~(tcflag_t)ECHO;
        tcsetattr(STDIN_FILENO, TCSANOW, &hidden);
    } else {
        input->is_terminal = false;
    }

    /* The buffer of stdin would keep a copy. */
    while (len + 1 < sizeof(input->line) && read(STDIN_FILENO, &line[len], 1) == 1 &&
           ++input->n_bytes <= KM_SHARE_INPUT_MAX) {
        if (line[len] != '\n' && line[len] != '\r')
            len++;
        else if (len > 0)
            break;
    }
    line[len] = '\0';
    input->len = len;
    input->n_used = 0;

    if (input->is_terminal)
        tcsetattr(STDIN_FILENO, TCSANOW, &saved);
    return len > 0 && input->n_bytes <= KM_SHARE_INPUT_MAX;
}

/* Takes the line up to its second prefix. A prefix begins a new share, and any other line continues
 * the last one. */
static void add_digits(struct entry *entry, struct km_share_input *input, size_t digits_max)
{
    const char *at = input->line + input->n_used;
    const char *start = strcasestr(at, KM_SHARE_PREFIX);

    if (start) {
        km_wipe(entry, sizeof(*entry));
        entry->has_begun = true;
        at = start + strlen(KM_SHARE_PREFIX);
    }

    const char *next = strcasestr(at, KM_SHARE_PREFIX);
    input->n_used = next ? (size_t)(next - input->line) : input->len;

    for (; entry->has_begun && *at && at != next && entry->n_digits < digits_max; at++) {
        if (isxdigit((unsigned char)*at))
            entry->digits[entry->n_digits++] = *at;
        else if (isalpha((unsigned char)*at) && !entry->stray && entry->n_digits + 1 < digits_max)
            entry->stray = *at;
    }
}

/* Puts the hyphens back between the digits, and parses the result. The share's number has one or
 * two digits, so both are tried. Errors: as km_share_parse. */
static enum km_err parse(const struct entry *entry, const uint8_t backup_id[KM_BACKUP_ID_LEN],
                         unsigned len, unsigned *ret_number, uint8_t *ret_share)
{
    const char *number = entry->digits + ID_DIGITS;
    char text[KM_SHARE_TEXT_SIZE];
    enum km_err err = KM_ERR_CORRUPT;

    for (int width = 1; width <= NUMBER_DIGITS_MAX && err == KM_ERR_CORRUPT; width++) {
        const char *value = number + width;

        if (snprintf(text, sizeof(text), KM_SHARE_PREFIX "-%.*s-%.*s-%.*s-%.*s", ID_DIGITS,
                     entry->digits, width, number, (int)(2 * len), value, CHECKSUM_DIGITS,
                     value + 2 * len) > 0)
            err = km_share_parse(text, backup_id, len, ret_number, ret_share);
    }

    km_wipe(text, sizeof(text));
    return err;
}

static void explain(const struct entry *entry, const struct km_share_input *input, enum km_err err,
                    const uint8_t backup_id[KM_BACKUP_ID_LEN], struct km_error *ret)
{
    char id[KM_HEX_SIZE(KM_BACKUP_ID_LEN)];

    if (km_text_check("standard input", km_bytes(input->line, input->len), ret) != KM_OK)
        return;

    km_hex_encode(backup_id, KM_BACKUP_ID_LEN, id, sizeof(id));
    if (entry->stray)
        km_error_set(ret,
                     "mistyped: the letter '%c' is no digit of a share" KM_REMEDY "use 0-9 and a-f",
                     entry->stray);
    else
        km_error_set(ret, "%s, or mistyped" KM_REMEDY "expected " KM_SHARE_PREFIX "-%s-...",
                     err == KM_ERR_IDENTITY ? "a share of another backup" : "not a share", id);
}

bool km_share_enter(struct km_share_input *input, const char *prompt,
                    const uint8_t backup_id[KM_BACKUP_ID_LEN], unsigned len, unsigned *ret_number,
                    uint8_t *ret_share)
{
    const size_t digits_max = ID_DIGITS + NUMBER_DIGITS_MAX + 2 * len + CHECKSUM_DIGITS;
    struct entry entry = {0};
    struct km_error rejection = {0};
    bool has_rejection = false;
    bool has_rejected_share = false;
    enum km_err err = KM_ERR_CORRUPT;

    input->is_terminal = isatty(STDIN_FILENO);
    if (!input->is_terminal)
        fputs(prompt, stderr);

    while (err) {
        if (input->is_terminal)
            fputs(entry.has_begun ? INCOMPLETE "; enter the rest, or all again: " : prompt, stderr);
        bool has_text = input->n_used < input->len || read_hidden_line(input);
        if (input->is_terminal)
            fputc('\n', stderr);
        if (!has_text)
            break;

        add_digits(&entry, input, digits_max);
        err = parse(&entry, backup_id, len, ret_number, ret_share);

        bool is_share = entry.n_digits >= ID_DIGITS;
        if (!err || (err == KM_ERR_CORRUPT && entry.has_begun && entry.n_digits < digits_max &&
                     !(is_share && entry.stray)))
            continue;

        /* A file gets one explanation, preferably about a share and not the text around it. */
        if (input->is_terminal || !has_rejection || (is_share && !has_rejected_share))
            explain(&entry, input, err, backup_id, &rejection);
        if (input->is_terminal)
            fprintf(stderr, "%s\n", KM_ERROR_TEXT(&rejection));

        has_rejection = true;
        has_rejected_share |= is_share;
        km_wipe(&entry, sizeof(entry));
    }

    if (!input->is_terminal) {
        fputs(input->n_bytes > 0 ? "read from standard input\n" : "\n", stderr);
        if (err && entry.has_begun && !has_rejected_share)
            fputs("the share is " INCOMPLETE "\n", stderr);
        else if (has_rejected_share || (err && has_rejection))
            fprintf(stderr, "%s\n", KM_ERROR_TEXT(&rejection));
    }

    km_wipe(&entry, sizeof(entry));
    return !err;
}
