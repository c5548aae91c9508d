/* SPDX-License-Identifier: Apache-2.0
 *
 * The CA of a token's KMIP gateways and clients, and a gateway's files. Functions without a struct
 * km_error log a failure and exit. Main thread only.
 */
#ifndef KM_CLI_KMIP_CA_H
#define KM_CLI_KMIP_CA_H

#include "cli/client/certificate.h"
#include "cli/kmip/client.h"

#define KMIP_CA_LABEL "kmip:ca"
#define KMIP_DEFAULT_DAYS 3653

/* A format, which takes the client's name. */
#define KMIP_RENEWAL_REMEDY \
    "run `keymoot kmip add %s --renew --out DIR`, install the files, and revoke the old one"

/* A format, which takes the gateway's directory. */
#define KMIP_DOCTOR_REMEDY "run `runuser -u keymoot-kmip -- keymoot doctor --dir %s`"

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

/* --- a gateway's directory (setup.c) --- */

#define KMIP_DIR "/etc/keymoot-kmip" /* as in keymoot-kmip.service */
#define KMIP_CERTIFICATE_FILE "kmip.pem"
#define KMIP_ENVIRONMENT_FILE "kmip.env"

struct kmip_environment {
    const char *token;
    const char *address; /* NULL: the default */
};

/* True if `dir` belongs to the effective user. Otherwise its files must not be read, because the
 * gateway's user could link them to any secret of root. */
bool kmip_is_own_directory(const char *dir);

/* Reads KMIP_ENVIRONMENT_FILE in `dir`. The strings are static. Errors: as km_conf_read. */
enum km_err kmip_environment_read(const char *dir, struct kmip_environment *ret,
                                  struct km_error *error) KM_CHECKED;

/* Writes DIR/NAMESUFFIX and returns `ret`. */
const char *kmip_path(const char *dir, const char *name, const char *suffix, char ret[PATH_MAX]);

#endif
