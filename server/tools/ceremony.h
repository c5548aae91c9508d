/* SPDX-License-Identifier: Apache-2.0
 *
 * The `keymoot hsm` commands that run on a server's machine. They are part of keymootd because
 * they need its configuration and the HSM's library. The server may be running at the same time.
 */
#ifndef KM_TOOLS_CEREMONY_H
#define KM_TOOLS_CEREMONY_H

#include "common/util/confirm.h"

struct km_ceremony {
    const char *command;     /* check, init, join, sponsor, rotate, discard, status */
    const char *config;      /* server.conf */
    const char *in;          /* the request or grant to read, or NULL */
    const char *out;         /* the file to write; NULL for the default name */
    const char *fingerprint; /* as shown on the joining server; NULL to prompt for it */
    const char *attestation; /* file with the transport key's certificates, or NULL */
    const char *anchor;      /* file with the trust anchors for `attestation` */
    const char *so_pin;      /* file:/path or credential:NAME, or NULL */
    bool is_final;           /* join: make the key sets unextractable */
    struct km_confirm_options confirm;
};

/* Runs the command, interacting on stdin and stdout. An error is printed as one line on stderr.
 * Returns the exit code. */
int km_ceremony_run(const struct km_ceremony *ceremony);

/* Runs `keymootd --hsm`. `argv` holds the fields of struct km_ceremony in order, with "" for an
 * absent value. Returns the exit code. */
int km_ceremony_main(int argc, char **argv);

#endif
