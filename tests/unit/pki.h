/* SPDX-License-Identifier: Apache-2.0
 *
 * Temporary certificates for tests, in a directory that pki_fini removes. Failures abort.
 */
#ifndef KM_TESTS_PKI_H
#define KM_TESTS_PKI_H

#include "common/crypto/issuer.h"
#include "common/wire/channel.h"

struct pki {
    char dir[64];
    struct km_issuer ca;
    char ca_path[128];

    /* Extended key usage of the next certificates: "" for none, NULL for that of their role. */
    const char *usage;
};

void pki_init(struct pki *pki);
void pki_fini(struct pki *pki);

/* Writes <name>.crt and <name>.key: a certificate for `uri`, valid until `days` from now (negative:
 * expired). */
void pki_issue(struct pki *pki, const char *file, const char *uri, int days);
const char *pki_path(struct pki *pki, const char *file, const char *suffix, char buf[160]);

/* A km_tls from those files, trusting `trust`'s CA; asserts that it works. */
struct km_tls *pki_tls(struct pki *pki, const char *file, struct pki *trust, bool is_server);

#endif
