/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a PIN from a file, a pipe, a variable or the terminal, and generates new ones. PINs are
 * never taken from the command line and never printed. The platform that provides a file chooses
 * its owner and mode, so those are no reason to refuse it.
 */
#include "config.h"

#include "common/program/command/pin.h"

#include "common/program/command/file_owner.h"
#include "common/program/invisible.h"
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/prompt.h"
#include "common/util/quote.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <openssl/rand.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#define RANDOM_LEN (PIN_PORTABLE_LEN_MAX / 2) /* bytes; each becomes two hexadecimal digits */
#define SOURCE_MAX 1024                       /* bytes */
#define WHOLE_MAX 16000                       /* bytes */
#define DESCRIPTORS_MAX 1024
#define SHARED_INPUT \
    "%s cannot supply both the data and a PIN or passphrase" KM_REMEDY "name a file for one"

enum use { FOR_CREDENTIAL = 1, FOR_DATA = 2 };

/* unsetenv removes only the pointers to these strings. */
static char **initial_environment;

/* --- sources --- */

/* Returns the rest of `text`, or NULL if it does not begin with `prefix`. */
static const char *skip_prefix(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0 ? text + strlen(prefix) : NULL;
}

void pin_init(void)
{
    size_t n = 0;

    while (environ[n])
        n++;

    initial_environment = km_calloc(n + 1, sizeof(*environ));
    memcpy(initial_environment, environ, n * sizeof(*environ));
    unsetenv("KEYMOOT_PIN");
}

char **pin_get_environment(void)
{
    return initial_environment;
}

const char *pin_get_variable(const char *name)
{
    for (char **entry = initial_environment; *entry; entry++) {
        const char *rest = skip_prefix(*entry, name);

        if (rest && rest[0] == '=' && rest[1] != '\0')
            return rest + 1;
    }

    return NULL;
}

int pin_descriptor(const char *source)
{
    const char *number = skip_prefix(source, "/dev/fd/");
    char *end = NULL;

    if (strcmp(source, "/dev/stdin") == 0)
        return STDIN_FILENO;
    if (!number)
        number = skip_prefix(source, "/proc/self/fd/");
    if (!number)
        return -1;

    /* The command's own descriptors have FD_CLOEXEC. */
    int fd = (int)strtol(number, &end, 10);
    return *end == '\0' && fcntl(fd, F_GETFD) == 0 ? fd : -1;
}

/* Returns false if `path` names an inherited descriptor that also has the other use. */
static bool reserve(const char *path, enum use use)
{
    static _Atomic unsigned uses[DESCRIPTORS_MAX];
    int fd = pin_descriptor(path);

    if (fd < 0 || fd >= DESCRIPTORS_MAX)
        return true;

    uses[fd] |= use;
    return uses[fd] == use;
}

bool pin_reserve_for_data(const char *path)
{
    if (!path || strcmp(path, "-") == 0)
        path = "/dev/stdin";
    if (!reserve(path, FOR_DATA))
        return KM_LOG_FAILURE(false, SHARED_INPUT, path);
    return true;
}

const char *pin_source_name(const char *source)
{
    const char *variable = km_conf_variable(source);

    if (variable)
        return pin_get_variable(variable) ? source : "the variable named after env:";
    if (fnmatch("*[.-]pin", source, 0) == 0)
        return source;

    /* A PIN in base64 can begin with a slash, but not with an existing directory. */
    char directory[PATH_MAX];
    int len = (int)strspn(source, "/");

    len += (int)strcspn(source + len, "/");
    snprintf(directory, sizeof(directory), "%.*s", len, source);
    return access(directory, F_OK) == 0 ? source : "the named file";
}

void pin_hide(const char *source)
{
    const char *variable = km_conf_variable(source);

    if (variable)
        unsetenv(variable);
}

/* Like read_path, fills the start of `text` and shrinks it. */
static void read_variable(const char *name, struct km_secret *text)
{
    const char *value = pin_get_variable(name);

    km_secret_shrink(text, value ? strnlen(value, text->len) : 0);
    if (value)
        memcpy(text->data, value, text->len);
}

static enum km_err read_path(const char *name, const char *path, struct km_secret *text,
                             struct km_error *error)
{
    if (strcmp(path, "-") == 0)
        return km_fail(error, KM_ERR_CONF, "cannot read the %s from '-'" KM_REMEDY "use /dev/stdin",
                       name);
    if (!reserve(path, FOR_CREDENTIAL))
        return km_fail(error, KM_ERR_CONF, SHARED_INPUT, path);

    int inherited = pin_descriptor(path);
    KM_CLEANUP(km_closep) int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY);

    /* A socket or another user's pipe cannot be opened again. */
    if (fd < 0 && inherited >= 0)
        fd = fcntl(inherited, F_DUPFD_CLOEXEC, 0);
    if (fd < 0) {
        const char *cause = strerror(errno);

        return km_fail(error, KM_ERR_IO,
                       "cannot read %s: %s" KM_REMEDY "give the path of a file with the %s",
                       pin_source_name(path), cause, name);
    }

    if (inherited < 0 && km_file_is_exposed(path))
        km_log(KM_LOG_WARN, KM_FILE_EXPOSED, path, KM_SHELL_WORD(path));

    /* A terminal would show what is typed, so it counts as empty. */
    ssize_t len = isatty(fd) ? 0 : km_file_read_all(fd, text->data, text->len);
    if (len < 0)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));

    km_secret_shrink(text, (size_t)len);
    return KM_OK;
}

static void remove_final(struct km_secret *text, uint8_t byte)
{
    if (text->len > 0 && text->data[text->len - 1] == byte)
        km_secret_shrink(text, text->len - 1);
}

/* Reads at most `size` bytes. */
static enum km_err read_source(size_t size, const char *name, const char *source,
                               struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    /* Callers copy the PIN into requests, in memory that a core dump would include. */
    if (prctl(PR_SET_DUMPABLE, 0) != 0)
        return km_fail(error, KM_ERR_IO, "cannot disable core dumps: %s", strerror(errno));
    if (!source)
        return km_prompt_secret(name, ret, error);

    if (km_secret_new(&text, size) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    const char *variable = km_conf_variable(source);
    if (variable)
        read_variable(variable, &text);
    else
        KM_TRY(read_path(name, source, &text, error));
    pin_hide(source);

    *ret = km_secret_take(&text);
    return KM_OK;
}

static enum km_err read_as_saved(size_t len_max, bool keeps_line_end, const char *name,
                                 const char *source, struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    KM_TRY(read_source(len_max + sizeof("\r\n"), name, source, &text, error));

    /* A shell's $(...) leaves the CR of a CRLF. */
    if (source && !keeps_line_end) {
        remove_final(&text, '\n');
        remove_final(&text, '\r');
    }
    if (source && (text.len == 0 || text.len > len_max))
        return km_fail(error, KM_ERR_CONF, "%s is %s" KM_REMEDY "it must contain only the %s",
                       pin_source_name(source), text.len == 0 ? "empty" : "too long", name);

    *ret = km_secret_take(&text);
    return KM_OK;
}

enum km_err pin_read_whole(const char *name, const char *source, struct km_secret *ret,
                           struct km_error *error)
{
    return read_as_saved(WHOLE_MAX, true /* keeps_line_end */, name, source, ret, error);
}

enum km_err pin_read(const char *name, const char *source, struct km_secret *ret,
                     struct km_error *error)
{
    return read_as_saved(SOURCE_MAX, false /* keeps_line_end */, name, source, ret, error);
}

void pin_warn_of_form(const char *name, const char *source, const struct km_secret *secret)
{
    const ProtobufCBinaryData line = km_text_line(km_bytes(secret->data, secret->len));
    struct km_error error = {0};

    if (!source || line.len == 0)
        return;

    if (km_text_check(pin_source_name(source), line, &error) != KM_OK)
        km_log(KM_LOG_WARN, "if the %s is refused, the cause may be %s", name,
               KM_ERROR_TEXT(&error));
    else if (isspace(line.data[0]) || isspace(line.data[line.len - 1]))
        km_log(
            KM_LOG_WARN,
            "if the %s is refused, the cause may be a blank at the start or end of %s; remove it",
            name, pin_source_name(source));
    else if (km_find_invisible_character(line.data, line.len) != 0)
        km_log(KM_LOG_WARN,
               "if the %s is refused, the cause may be an invisible character in %s; retype it",
               name, pin_source_name(source));
}

enum km_err pin_read_text(const char *name, const char *source, struct km_secret *ret,
                          struct km_error *error)
{
    return pin_read_up_to(SOURCE_MAX, name, source, ret, error);
}

static enum km_err make_text(const char *name, const char *source, struct km_secret *text,
                             struct km_error *error)
{
    const char *shown = source ? pin_source_name(source) : "the terminal";

    KM_TRY(km_text_check(shown, km_bytes(text->data, text->len), error));
    km_text_keep_line(text);
    if (text->len == 0)
        return km_fail(error, KM_ERR_CONF, "%s is empty" KM_REMEDY "it must contain only the %s",
                       shown, name);
    return KM_OK;
}

enum km_err pin_read_up_to(size_t len_max, const char *name, const char *source,
                           struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    KM_TRY(read_as_saved(len_max, false /* keeps_line_end */, name, source, &text, error));
    KM_TRY(make_text(name, source, &text, error));

    *ret = km_secret_take(&text);
    return KM_OK;
}

/* --- new PINs --- */

enum km_err pin_make_new(const char *name, const char *source, struct km_secret *pin,
                         struct km_error *error)
{
    KM_TRY(make_text(name, source, pin, error));

    const char *shown = source ? pin_source_name(source) : "the terminal";
    unsigned invisible = km_find_invisible_character(pin->data, pin->len);
    if (invisible != 0)
        return km_fail(error, KM_ERR_CONF,
                       "the new %s from %s has the invisible character U+%04X" KM_REMEDY
                       "retype it",
                       name, shown, invisible);

    bool is_visible = pin->data[0] != ' ' && pin->data[pin->len - 1] != ' ';
    for (size_t i = 0; i < pin->len; i++)
        is_visible &= !iscntrl(pin->data[i]);

    if (!is_visible)
        return km_fail(error, KM_ERR_CONF,
                       "the new %s from %s has several lines, a control character, or a blank at "
                       "its start or end" KM_REMEDY "remove that",
                       name, shown);
    return KM_OK;
}

/* The file has no final newline, because some applications would take that as part of the PIN. */
static enum km_err generate(const char *path, struct km_error *error)
{
    uint8_t random[RANDOM_LEN];
    char pin[KM_HEX_SIZE(RANDOM_LEN)];

    if (RAND_priv_bytes(random, sizeof(random)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate a PIN for %s", path);

    km_hex_encode(random, sizeof(random), pin, sizeof(pin));
    enum km_err err = km_file_write(path, 0600, pin, 2 * RANDOM_LEN, KM_FILE_CREATE, error);

    km_wipe(random, sizeof(random));
    km_wipe(pin, sizeof(pin));
    return err;
}

static enum km_err read_file(const char *name, const char *path, bool generates, FILE *messages,
                             struct km_secret *ret, struct km_error *error)
{
    if (km_conf_variable(path))
        return pin_read(name, path, ret, error);
    if (km_file_is_world_writable(path))
        return km_fail(error, KM_ERR_DENIED,
                       "every user can change the %s in %s" KM_REMEDY
                       "check it, and run chmod o= %s",
                       name, path, KM_SHELL_WORD(path));

    if (!km_file_exists(path)) {
        if (!generates)
            return km_fail(error, KM_ERR_IO,
                           "%s does not exist" KM_REMEDY
                           "add --generate to create it with a random %s",
                           pin_source_name(path), name);

        KM_TRY(generate(path, error));
        fprintf(messages, "Wrote a random %s to %s.\n", name, path);
    } else if (generates) {
        if (!cli_is_own_file(path) && !cli_is_file_of_root(path))
            return km_fail(error, KM_ERR_DENIED,
                           "another user may have chosen the PIN in %s" KM_REMEDY "name a new file",
                           path);

        fprintf(messages, "Using the %s that %s already contains.\n", name, path);
    }

    return pin_read(name, path, ret, error);
}

static enum km_err read_terminal(const char *name, struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret again = KM_SECRET_EMPTY;
    char prompt[64];

    snprintf(prompt, sizeof(prompt), "new %s", name);
    enum km_err err = km_prompt_secret(prompt, ret, error);
    if (err)
        return km_fail_amended(error, err, "%s" KM_REMEDY "name a PIN file (see --help)",
                               error->cause);

    snprintf(prompt, sizeof(prompt), "new %s again", name);
    KM_TRY(km_prompt_secret(prompt, &again, error));
    if (!km_secret_equal(ret, &again))
        return km_fail(error, KM_ERR_ARG, "the two entries of the %s differ", name);
    return KM_OK;
}

enum cli_exit pin_obtain(const char *name, const char *path, bool generates, FILE *messages,
                         struct km_secret *ret)
{
    struct km_error error = {0};

    if (generates && !path)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--generate needs a file for the %s" KM_REMEDY "see --help", name);

    enum km_err err = path ? read_file(name, path, generates, messages, ret, &error)
                           : read_terminal(name, ret, &error);
    if (!err)
        err = pin_make_new(name, path, ret, &error);
    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}
