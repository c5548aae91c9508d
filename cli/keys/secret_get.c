/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot secret get: writes a value to standard output or a file. Main thread.
 */
#include "cli/keys/secret_command.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
#include <openssl/evp.h>

struct get_options {
    const char *name;
    const char *field;
    const char *out;
    unsigned version;
};

/* Someone else may have stored the value, and control characters could misuse the terminal. */
static bool is_safe_for_terminal(const char *data, size_t len)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (memchr(data, '\0', len) || km_secret_new(&text, len + 1) != KM_OK)
        return false;

    for (size_t i = 0; i < len; i++)
        text.data[i] = data[i] == '\n' || data[i] == '\t' ? ' ' : (uint8_t)data[i];
    return km_is_printable((const char *)text.data);
}

static enum cli_exit write_json(const char *data, size_t len)
{
    KM_CLEANUP(km_secret_free) struct km_secret base64 = KM_SECRET_EMPTY;

    if (km_secret_new(&base64, EVP_ENCODE_LENGTH(len)) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, CLI_NO_LOCKED_MEMORY);

    int n = EVP_EncodeBlock(base64.data, (const uint8_t *)data, (int)len);
    bool is_written = km_result_write_secret("value_base64", base64.data, (size_t)n);

    if (is_written && is_safe_for_terminal(data, len))
        is_written = km_result_write_secret("value", data, len);
    return is_written ? CLI_OK : KM_LOG_FAILURE(CLI_FAILED, "cannot write to standard output");
}

static enum cli_exit write_standard_output(const char *data, size_t len)
{
    bool is_terminal = isatty(STDOUT_FILENO);

    if (is_terminal && !is_safe_for_terminal(data, len))
        return KM_LOG_FAILURE(CLI_FAILED, "the value is not printable text; use --out or a pipe");
    if (!km_file_write_all(STDOUT_FILENO, data, len))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot write to standard output: %s", strerror(errno));

    if (is_terminal && (len == 0 || data[len - 1] != '\n'))
        putchar('\n');
    return CLI_OK;
}

static enum cli_exit write_value(const char *path, const char *data, size_t len)
{
    struct km_error error = {0};
    struct stat st;

    if (!path)
        return cli_options.is_json ? write_json(data, len) : write_standard_output(data, len);

    if (lstat(path, &st) == 0 && !S_ISREG(st.st_mode))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot replace %s: not a regular file; choose another --out", path);
    if (km_file_write(path, 0600, data, len, KM_FILE_REPLACE, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    return CLI_OK;
}

static enum cli_exit get(struct login *login, const struct get_options *options)
{
    struct secret_value value = {0};
    struct km_error error = {0};
    KM_CLEANUP(km_secret_free) struct km_secret field = KM_SECRET_EMPTY;

    enum km_err err = secret_get(login, options->name, options->version, &value, &error);
    if (err)
        return secret_log_failure(options->name, err, &error);

    enum cli_exit code = CLI_FAILED;

    km_result_set("name=%s version=%u file=%s", options->name, value.version, options->out);
    if (!options->field)
        code = write_value(options->out, (const char *)value.bytes.data, value.bytes.len);
    else if (secret_copy_field(options->name, &value, options->field, &field))
        code = write_value(options->out, (const char *)field.data, field.len);

    km_secret_free(&value.bytes);
    return code;
}

enum cli_exit cli_secret_get(void)
{
    struct get_options wanted = {.version = SECRET_CURRENT};
    const struct km_option options[] = {
        SECRET_NAME_OPERAND(&wanted.name),
        KEY_VERSION_OPTION(&wanted.version, "version to read (default: the current one)"),
        {"field", KM_OPT_TEXT, &wanted.field, "FIELD",
         .help = "read only this field of a secret that has fields"},
        {"out", KM_OPT_OUTPUT, &wanted.out, "FILE",
         .help = "write this file, with mode 0600 and the same owner (default: standard output)"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The command requires a client certificate and the action `export`. Each read is audited.",
        "db/password --token web --pin-file web.pin",
    };

    cli_parse(&usage);

    return get(login_connect(), &wanted);
}
