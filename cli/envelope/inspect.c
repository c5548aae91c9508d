/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot inspect: prints the headers of encrypted files, without the cluster. Main thread.
 */
#include "config.h"

#include "cli/envelope/io.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>

static const struct cli_column columns[] = {
    {"FILE", "file"},
    {"TOKEN", "token"},
    {"KEY", "key"},
    {"VERSION", "version"},
    {"AAD", "has_aad"},
    {"OBJECT", "object"},
    {0},
};

static void add_row(struct cli_table *table, const char *path, const struct envelope_header *header)
{
    struct envelope_key key = envelope_get_key(header);
    char id[KM_HEX_SIZE(sizeof(key.series))];

    cli_table_cell(table, "%s", path);
    cli_table_cell(table, "%s", key.token);
    cli_table_cell(table, "%s", key.label);
    cli_table_number(table, key.version);
    cli_table_bool(table, header->has_aad);
    cli_table_cell(table, "%s", km_hex_encode(key.series, sizeof(key.series), id, sizeof(id)));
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
    const struct cli_usage usage = {
        options,
        "KEY is the label that the key had when the header was written. OBJECT identifies the key "
        "whatever its label: it is the object id of its first version. Nothing is authenticated, "
        "so a forged file can show anything.",
        "/srv/backups/*.enc",
    };

    cli_parse(&usage);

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
