/* SPDX-License-Identifier: Apache-2.0
 *
 * What the commands that sign, verify and print public keys share. The process exits if memory runs
 * out. Main thread only.
 */
#pragma once

#include "cli/client/signer.h"
#include "cli/envelope/io.h"

#include <protobuf-c/protobuf-c.h>

/* --- jwt.c: signed JSON Web Tokens (RFC 7515, RFC 7519) --- */

/* A token that is decoded, but not verified. */
struct jwt {
    json_t *header;
    json_t *claims;
    ProtobufCBinaryData signed_part; /* borrowed from the token's text */
    ProtobufCBinaryData signature;
    const char *algorithm;       /* `alg`; borrowed from the header */
    struct signer_choice choice; /* what `alg` demands */
};

/* Returns a new JSON string with the base64url of `data`. */
json_t *jwt_encode(ProtobufCBinaryData data);

/* Returns a new JSON string with the `kid` of a version. */
json_t *jwt_key_id(const Kmw__KeyInfo *version);

/* Returns the `alg` for `key` and `mech` (static), or NULL if there is none or `mech` is NULL. */
const char *jwt_algorithm(const Kmw__KeyInfo *key, const struct km_mech *mech);

/* Signs `claims`, a JSON object. Unless `valid_ms` is 0, it sets `iat` and `exp`. `*ret` is a new
 * JSON string. Logs errors. */
enum cli_exit jwt_sign(const struct signer *signer, ProtobufCBinaryData claims, unsigned valid_ms,
                       json_t **ret);

/* Decodes the token in `text`. Call jwt_fini also after a failure. Logs errors. */
enum cli_exit jwt_decode(ProtobufCBinaryData text, struct jwt *ret);

/* Checks `exp` and `nbf`, where present, against this machine's clock. Logs errors. */
enum cli_exit jwt_check_times(const struct jwt *jwt);

/* Frees the content of `jwt`. */
void jwt_fini(struct jwt *jwt);

/* --- output.c: writes to --out, the JSON result or standard output. These log their errors. --- */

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
