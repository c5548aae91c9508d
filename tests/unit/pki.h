/* SPDX-License-Identifier: Apache-2.0
 *
 * Temporary certificates for tests, in a directory that pki_fini removes. Failures abort.
 */
#pragma once

#include "common/crypto/issuer.h"
#include "common/wire/channel.h"

struct pki {
    char dir[64];
    struct km_issuer ca;
    char ca_path[128];

    /* Extended key usage of the next certificates: "" for none, NULL for that of their role. */
    const char *usage;
};

/* Creates the directory and a CA. */
void pki_init(struct pki *pki);

/* Removes the directory and frees the CA. */
void pki_fini(struct pki *pki);

/* Writes `file`.crt and `file`.key for `uri`. The certificate expires `days` from now, which may be
 * negative. */
void pki_issue(struct pki *pki, const char *file, const char *uri, int days);

/* Writes the path of `file`.`suffix` to `buf` and returns `buf`. */
const char *pki_path(struct pki *pki, const char *file, const char *suffix, char buf[160]);

/* Returns a TLS context with the certificate `file` that trusts `trust`'s CA. The caller releases
 * it with km_tls_unref. */
struct km_tls *pki_tls(struct pki *pki, const char *file, struct pki *trust, bool is_server);
