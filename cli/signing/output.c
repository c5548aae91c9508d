/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes a signature, JWT or public key to a file, standard output or the JSON result. --out and
 * --force work as for encrypted files. Main thread.
 */
#include "cli/signing/signing.h"

#include "cli/core/diff.h"
#include "common/util/log.h"

#include <openssl/evp.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static bool replaces_input(const struct envelope_io_options *options)
{
    bool is_named = options->input && strcmp(options->input, "-") != 0;
    struct stat in;
    struct stat out;

    return options->output && stat(options->output, &out) == 0 && S_ISREG(out.st_mode) &&
           (is_named ? stat(options->input, &in) : fstat(STDIN_FILENO, &in)) == 0 &&
           in.st_dev == out.st_dev && in.st_ino == out.st_ino;
}

enum cli_exit output_open(struct envelope_io *io, struct envelope_io_options *options,
                          enum output_kind kind)
{
    if (replaces_input(options))
        return KM_LOG_FAILURE(CLI_USAGE, "%s is the input" KM_REMEDY "choose another --out",
                              options->output);
    if (kind == OUTPUT_BINARY && !options->output && !cli_options.is_json && isatty(STDOUT_FILENO))
        return KM_LOG_FAILURE(CLI_USAGE, "refusing to write binary data to a terminal" KM_REMEDY
                                         "add --out, or redirect standard output");

    /* Like ciphertext, a public file gets the mode that the umask allows. */
    options->writes_ciphertext = options->output && kind != OUTPUT_CREDENTIAL;
    return envelope_io_open(io, options);
}

char *output_base64(ProtobufCBinaryData data)
{
    uint8_t *text = km_calloc(EVP_ENCODE_LENGTH(data.len), 1);

    (void)EVP_EncodeBlock(text, data.data, (int)data.len);
    return (char *)text;
}

enum cli_exit output_write(struct envelope_io *io, enum output_kind kind, const char *field,
                           ProtobufCBinaryData data)
{
    struct km_error error = {0};

    if (io->has_draft || !cli_options.is_json) {
        if (envelope_io_write(io, data.data, data.len, &error) || envelope_io_commit(io, &error))
            return cli_fail(CLI_FAILED, &error);
        if (kind == OUTPUT_CREDENTIAL && !io->has_draft)
            putchar('\n');
    } else if (kind == OUTPUT_BINARY) {
        char *text = output_base64(data);

        cli_json_print(json_pack("{s:s}", field, text));
        free(text);
    } else {
        cli_print_document(field, data);
    }

    km_result_set("file=%s", io->options->output);
    return CLI_OK;
}
