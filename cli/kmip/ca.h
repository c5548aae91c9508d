/* SPDX-License-Identifier: Apache-2.0
 *
 * The CA of a token's KMIP gateways and clients. These functions log a failure and exit.
 * Main thread only.
 */
#ifndef KM_CLI_KMIP_CA_H
#define KM_CLI_KMIP_CA_H

#include "cli/client/certificate.h"
#include "agent/kmip/client.h"

#define KMIP_CA_LABEL "kmip:ca"
#define KMIP_DEFAULT_DAYS 3653

/* A format, which takes the client's name. */
#define KMIP_RENEWAL_REMEDY \
    "run `keymoot kmip add %s --renew --out DIR`, install the files, and revoke the old one"

/* clang-format off */
#define KMIP_DAYS_OPTION(target) \
    {"days", KM_OPT_NUMBER, target, "DAYS", \
     .help = "how long the certificate is valid (default: ten years)", .min = 1, .max = 36500}
/* clang-format on */

struct kmip_credential {
    EVP_PKEY *key;
    X509 *cert;
};

/* Returns the CA's certificate (borrowed until the process ends), or NULL if the caller sees none.
 * A command calls this once. */
X509 *kmip_ca_find(struct login *login);

/* After kmip_ca_find: creates the key or the certificate if it is missing, and returns that. */
X509 *kmip_ca_ensure(void);

/* Generates a key, and lets that CA certify it for a gateway with `alt_names`, as in
 * x509v3_config(5), or else for a client. The caller owns the content of `ret`. */
void kmip_ca_issue(const struct kmip_client *subject, const char *alt_names, unsigned days,
                   struct kmip_credential *ret);

#endif
