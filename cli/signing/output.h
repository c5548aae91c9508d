/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes a signature or public key to --out, the JSON result or standard output. The functions log
 * their errors. Main thread only.
 */
#ifndef KM_CLI_SIGNING_OUTPUT_H
#define KM_CLI_SIGNING_OUTPUT_H

#include "cli/envelope/io.h"

#include <protobuf-c/protobuf-c.h>

enum output_kind {
    OUTPUT_TEXT,
    OUTPUT_BINARY,     /* not for a terminal; base64 in JSON */
    OUTPUT_CREDENTIAL, /* text without a final newline; its file has mode 0600 */
};

/* As envelope_io_open, for a result of `kind`. */
enum cli_exit output_open(struct envelope_io *io, struct envelope_io_options *options,
                          enum output_kind kind);

/* Writes the whole result, whose name in JSON is `field`. */
enum cli_exit output_write(struct envelope_io *io, enum output_kind kind, const char *field,
                           ProtobufCBinaryData data);

/* Returns the base64 of `data` as one line. The caller frees it. */
char *output_base64(ProtobufCBinaryData data);

#endif
