/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot encrypt, decrypt and inspect. The data is processed here, with a data key for each file;
 * only that key goes to the cluster. Main thread.
 */
#include "config.h"

#include "cli/envelope/io.h"
#include "cli/envelope/key.h"
#include "common/program/client/context.h"
#include "common/program/command/pin.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <stdlib.h>

struct arguments {
    struct envelope_io_options io;
    const char *key;
    const char *aad;
};

/* Does the work of a command between opening and closing its files. If it fails without a reason in
 * `error`, it has logged one. */
typedef enum cli_exit (*process_fn)(const struct arguments *arguments, struct envelope_io *io,
                                    struct km_error *error);

static enum cli_exit run(const char *verb, process_fn process, const struct arguments *arguments)
{
    if (!pin_reserve_for_data(arguments->io.input))
        return CLI_USAGE;

    struct km_error error = {0};
    struct envelope_io io;
    enum cli_exit code = envelope_io_open(&io, &arguments->io);

    if (code == CLI_OK)
        code = process(arguments, &io, &error);
    if (code == CLI_OK && envelope_io_commit(&io, &error) != KM_OK)
        code = CLI_FAILED;

    envelope_io_close(&io);
    if (code != CLI_OK && error.cause[0] != '\0')
        cli_fail_in(code, &error, "cannot %s %s", verb, io.input_name);
    return code;
}

/* --- encrypt --- */

/* Makes the header of a new file, and the state of its cipher. */
static enum cli_exit create_header(const struct arguments *arguments, struct envelope_header *ret,
                                   struct km_secret *ret_state, struct km_error *error)
{
    KM_CLEANUP(login_closep) struct login *login = NULL;
    KM_CLEANUP(km_secret_free) struct km_secret data_key = KM_SECRET_EMPTY;
    struct envelope_key key;

    KM_TRY(envelope_open_token(cli_options.token, cli_options.pin_file, &login));
    KM_TRY(envelope_find_key(login, arguments->key, &key, error));
    if (envelope_create(arguments->aad != NULL, ret, &data_key, ret_state, error) != KM_OK)
        return CLI_FAILED;
    return envelope_wrap(login, &key, arguments->aad, &data_key, NULL /* rewrap */, ret, error);
}

static enum cli_exit encrypt_file(const struct arguments *arguments, struct envelope_io *io,
                                  struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret state = KM_SECRET_EMPTY;
    struct envelope_header header;

    KM_TRY(create_header(arguments, &header, &state, error));

    struct envelope_stream stream = envelope_io_start(io, "encrypting");

    if (envelope_io_write(io, &header, sizeof(header), error) ||
        envelope_encrypt(&state, &stream, error))
        return CLI_FAILED;
    return CLI_OK;
}

enum cli_exit cli_encrypt(void)
{
    struct arguments arguments = {.io.writes_ciphertext = true};
    const struct km_option options[] = {
        {"key", KM_OPT_TEXT, &arguments.key, "LABEL",
         .help = "the label or another name of an AES key", .is_required = true},
        {"associated-data", KM_OPT_TEXT, &arguments.aad, "TEXT",
         .help = "text that `keymoot decrypt` must be given too; it is not stored"},
        ENVELOPE_IO_OPTIONS(&arguments.io),
        {NULL, KM_OPT_TEXT, &arguments.io.input, "FILE",
         .help = "file to encrypt (default: standard input)"},
        {0},
    };

    cli_parse(options,
              "The data is encrypted on this machine with a new data key. The cluster encrypts "
              "that key with the current version of --key, and the result is stored in the file's "
              "header.",
              "db.sql --key backups --out db.sql.enc --token files");
    return run("encrypt", encrypt_file, &arguments);
}

/* --- decrypt --- */

static enum cli_exit unwrap(const struct arguments *arguments, const struct envelope_header *header,
                            struct km_secret *ret_data_key, struct km_error *error)
{
    const struct envelope_key named = envelope_get_key(header);
    KM_CLEANUP(login_closep) struct login *login = NULL;
    struct envelope_key required;
    struct envelope_key key;

    KM_TRY(envelope_open_token(cli_options.token ? cli_options.token : named.token,
                               cli_options.pin_file, &login));
    if (arguments->key)
        KM_TRY(envelope_find_key(login, arguments->key, &required, error));
    KM_TRY(envelope_choose_key(header, login_get_token(login), arguments->key ? &required : NULL,
                               &key, error));
    return envelope_unwrap(login, &key, arguments->aad, header, ret_data_key, error);
}

static enum cli_exit decrypt_file(const struct arguments *arguments, struct envelope_io *io,
                                  struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret data_key = KM_SECRET_EMPTY;
    struct envelope_header header;

    if (envelope_io_read_header(io->input_fd, &header, error) != KM_OK)
        return CLI_FAILED;

    KM_TRY(unwrap(arguments, &header, &data_key, error));

    struct envelope_stream stream = envelope_io_start(io, "decrypting");

    return envelope_decrypt(&header, &data_key, &stream, error) ? CLI_FAILED : CLI_OK;
}

enum cli_exit cli_decrypt(void)
{
    struct arguments arguments = {.io.reads_ciphertext = true};
    const struct km_option options[] = {
        {"token", KM_OPT_TEXT, &cli_options.token, "LABEL",
         .help = "token label (default: as for `keymoot encrypt`; at a PIN prompt, the file's)"},
        {"key", KM_OPT_TEXT, &arguments.key, "LABEL", .help = "refuse a file of any other key"},
        ENVELOPE_AAD_OPTION(&arguments.aad),
        ENVELOPE_IO_OPTIONS(&arguments.io),
        {NULL, KM_OPT_TEXT, &arguments.io.input, "FILE",
         .help = "file to decrypt (default: standard input)"},
        {0},
    };

    cli_parse(options,
              "The file names its key and version. A truncated, extended or modified file is an "
              "error. The file that --out names gets mode 0600, and appears only if the whole "
              "input is intact. A reader of standard output must check the exit status before it "
              "uses the data.",
              "--token files --out db.sql db.sql.enc");

    /* A file must not choose where a stored PIN is sent: wrong PINs lock the caller out of a token.
     * A prompt names the token, so there the user decides. */
    if (arguments.key || login_pin_file(cli_options.pin_file))
        context_require_token();

    return run("decrypt", decrypt_file, &arguments);
}

/* --- inspect: prints the headers of encrypted files, without the cluster --- */

static const struct cli_column columns[] = {
    {"FILE", "file"},   {"TOKEN", "token"},   {"KEY", "key"},         {"VERSION", "version"},
    {"AAD", "has_aad"}, {"OBJECT", "object"}, {"CLUSTER", "cluster"}, {0},
};

/* A label that fills its field may have been cut there, even within a character. */
static void add_label(struct cli_table *table, const struct envelope_header *header)
{
    char label[sizeof(header->label) + sizeof(KM_CUT_MARK)];
    size_t len = strnlen((const char *)header->label, sizeof(header->label));

    memcpy(label, header->label, len);
    if (len == sizeof(header->label)) {
        size_t whole_len = km_printable_len(label, len);

        len = len - whole_len < MB_CUR_MAX ? whole_len : len;
        len = (size_t)(stpcpy(&label[len], KM_CUT_MARK) - label);
    }

    cli_table_label(table, label, len);
}

static void add_row(struct cli_table *table, const char *path, const struct envelope_header *header)
{
    struct envelope_key key = envelope_get_key(header);
    char id[KM_HEX_SIZE(sizeof(key.series))];

    cli_table_cell(table, "%s", path);
    cli_table_cell(table, "%s", key.token);
    add_label(table, header);
    cli_table_number(table, key.version);
    cli_table_bool(table, header->has_aad);
    cli_table_cell(table, "%s", km_hex_encode(key.series, sizeof(key.series), id, sizeof(id)));
    cli_table_cell(table, "%s", key.cluster);
}

static enum cli_exit inspect_file(struct cli_table *table, const char *path)
{
    const struct envelope_io_options options = {.input = path, .reads_ciphertext = true};
    struct km_error error = {0};
    struct envelope_header header;
    KM_CLEANUP(envelope_io_close) struct envelope_io io = {0};

    KM_TRY(envelope_io_open(&io, &options));
    if (envelope_io_read_header(io.input_fd, &header, &error) != KM_OK)
        return cli_fail_in(CLI_FAILED, &error, "cannot inspect %s", io.input_name);

    add_row(table, path, &header);
    return CLI_OK;
}

enum cli_exit cli_inspect(void)
{
    struct km_option_list paths = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_LIST, &paths, "FILE...",
         .help = "files from `keymoot encrypt`; - is standard input", .is_required = true},
        {0},
    };

    cli_parse(options,
              "KEY is the label that the key had when the header was written; a long one ends in "
              "`...`. OBJECT identifies "
              "the key whatever its label: it is the object id of its first version. Nothing is "
              "authenticated, so a forged file can show anything.",
              "/srv/backups/*.enc");

    struct cli_table *table = cli_table_new("files", columns, cli_options.is_json);
    size_t n_rows = 0;

    for (size_t i = 0; i < paths.n; i++)
        if (inspect_file(table, paths.items[i]) == CLI_OK)
            n_rows++;

    if (n_rows > 0 || cli_options.is_json)
        cli_table_print(table);

    cli_table_free(table);
    free(paths.items);
    return n_rows == paths.n ? CLI_OK : CLI_FAILED;
}
