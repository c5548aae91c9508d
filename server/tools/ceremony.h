/* SPDX-License-Identifier: Apache-2.0
 *
 * What `keymoot hsm ...` does on a server's machine, in keymootd since the configuration and the
 * HSM's library are its own. It works beside the running server.
 */
#ifndef KM_TOOLS_CEREMONY_H
#define KM_TOOLS_CEREMONY_H

#include "common/util/confirm.h"

struct km_ceremony {
    const char *command;     /* init, join, sponsor, rotate, discard, status */
    const char *config;      /* server.conf */
    const char *in, *out;    /* files of the ceremony; NULL: none */
    const char *fingerprint; /* as the operator read it at the other server; NULL: asked for */
    const char *attestation; /* a file with the certificates of the transport key; NULL: none */
    const char *anchor;      /* and one with those that it has to lead to */
    const char *so_pin;      /* file:/path or credential:NAME; NULL: none */
    bool is_final;           /* join: these key sets can never leave this HSM */
    struct km_confirm_options confirm;
};

/* Talks to the operator on stdin and stdout; errors are one line on stderr. Returns the exit code.
 */
int km_ceremony_run(const struct km_ceremony *ceremony);

/* From the command line of `keymootd --hsm`: the fields above in their order, "" for none; `argv`
 * begins with the first one. */
int km_ceremony_main(int argc, char **argv);

#endif
