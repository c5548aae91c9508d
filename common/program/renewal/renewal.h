/* SPDX-License-Identifier: Apache-2.0
 *
 * Renews the certificate of a client's configuration. The functions log their errors. Main thread.
 */
#pragma once

#include "common/program/client/connect.h"

#include <openssl/x509.h>

/* The caller sets at most the first four members, and zeroes the others. */
struct renewal {
    const char *config; /* as for cluster_open */
    bool is_forced;
    bool ignores_offline; /* a certificate from the offline CA is no error */
    bool saves_tokens;    /* for applications that load the module with this configuration */
    X509 *overtaken;      /* the old certificate, if its file changed during the request */
    const char *path;
    struct km_identity identity;
};

/* Renews the certificate if it is due, and updates the list of servers and the mirror. */
enum cli_exit renewal_run(struct renewal *renewal);

/* Does what `keymoot renew` does, but leaves a certificate from the offline CA alone, and a
 * workload's to workload_maintain. */
enum cli_exit identity_renew_if_due(void);
