/* SPDX-License-Identifier: Apache-2.0
 *
 * The files that the command line of a `keymoot hsm` command names. They are accessed with the
 * caller's rights, while the rest of the command runs as the server's user. Functions that return
 * false set `error`. One thread.
 */
#pragma once

#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "common/config/conf.h"
#include "server/admin/ceremony.h"

#include <limits.h>

struct km_ceremony_files {
    ProtobufCBinaryData in;
    struct km_hsm_attestation attestation;
    char out[PATH_MAX]; /* empty if the command writes no file */
    const char *so_pin; /* a source that the server's user can read, or NULL */

    /* Private: */
    char so_pin_source[32];
    int so_pin_fd;
    pid_t writer; /* 0: this process writes `out` */
    int writer_fd;
};

/* Reads the inputs, chooses the name of the output, and continues as the server's user. `options`
 * is borrowed. Call km_ceremony_files_close afterwards, also after a failure. */
bool km_ceremony_files_open(struct km_ceremony_files *files,
                            const struct km_offline_options *options,
                            const struct km_server_conf *conf, struct km_error *error);

/* Writes files->out, once. Only an earlier request or grant is replaced. */
bool km_ceremony_files_write(const struct km_ceremony_files *files, ProtobufCBinaryData content,
                             struct km_error *error);

/* Frees the members of `files`. */
void km_ceremony_files_close(struct km_ceremony_files *files);
