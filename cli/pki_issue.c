/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki issue: a certificate whose one URI SAN is the identity, and its key.
 */
#include "cli/cli.h"
#include "cli/pki.h"

#include "common/util/file.h"
#include "common/util/log.h"

#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>
#include <time.h>

#define ROLES_ROW(name, text) text " "
#define ROLES_TEXT KM_ROLES(ROLES_ROW)

/* Makes a new key, unless that would overwrite one that cannot be replaced: a custodian's key opens
 * the shares of existing backups. */
static enum km_err choose_key(const struct km_identity *id, const char *cert_path,
                              const char *key_path, EVP_PKEY **ret)
{
    struct km_identity old;

    BIO *file = BIO_new_file(cert_path, "re");
    X509 *cert = file ? PEM_read_bio_X509(file, NULL, NULL, NULL) : NULL;
    bool is_ca = cert && X509_check_ca(cert) == 1;
    bool is_custodian =
        cert && km_identity_of(cert, &old) == KM_OK && old.role == KM_ROLE_CUSTODIAN;

    X509_free(cert);
    BIO_free(file);

    if (is_ca || (is_custodian && strcmp(old.uri, id->uri) != 0))
        return KM_LOG_FAILURE(KM_ERR_EXISTS,
                              "%s belongs to %s, whose key is still needed; choose another name",
                              cert_path, is_ca ? "a certificate authority" : old.uri);
    if (!is_custodian)
        return pki_key_new(ret);

    if (!km_file_exists(key_path)) {
        km_log(KM_LOG_WARN, "%s gets a new key and must keep the old one to open earlier backups",
               id->uri);
        return pki_key_new(ret);
    }

    file = BIO_new_file(key_path, "re");
    *ret = file ? PEM_read_bio_PrivateKey(file, NULL, NULL, (char *)"") : NULL;
    BIO_free(file);
    if (!*ret)
        return KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s: %s; keep it, and use --out", key_path,
                              pki_reason());

    printf("%s is kept, since it opens earlier backups; for a new key, use --out\n", key_path);
    return KM_OK;
}

static enum km_err issue(const struct pki_ca *ca, const struct km_identity *id, unsigned days,
                         const char *cert_path, const char *key_path, bool is_forced)
{
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    enum km_err err = is_forced ? choose_key(id, cert_path, key_path, &key) : pki_key_new(&key);

    if (err || (err = pki_certify(ca, id, days, key, &cert)) != KM_OK)
        goto out;
    if ((err = pki_pair_write(cert_path, cert, key_path, key, is_forced)) != KM_OK)
        goto out;

    char until[32];
    long left;
    pki_time_text(X509_get0_notAfter(cert), until, &left);
    printf("%s until %s: %s, %s (keep it secret)\n", id->uri, until, cert_path, key_path);

out:
    X509_free(cert);
    EVP_PKEY_free(key);
    return err;
}

/* A certificate that outlives its authority would stop working on a day that nobody expects. */
static bool is_within(const struct pki_ca *ca, unsigned days)
{
    char until[32];
    long left;

    pki_time_text(X509_get0_notAfter(ca->cert), until, &left);
    if ((long)days <= left)
        return true;
    if (left > 0)
        km_log(KM_LOG_ERROR,
               "the authority ends on %s: give --days %ld or fewer, or make a new authority", until,
               left);
    else
        km_log(KM_LOG_ERROR, "the authority ended on %s: make a new one with `keymoot pki init`",
               until);
    return false;
}

enum cli_exit cli_pki_issue(const struct cli_command *self, int argc, char **argv)
{
    const char *dir = NULL;
    const char *role_text = NULL;
    const char *name = NULL;
    const char *out = NULL;
    unsigned days = PKI_DAYS;
    bool is_forced = false;
    const struct cli_option options[] = {
        {"dir", CLI_TEXT, &dir, "DIR", .help = "folder of the authority (`keymoot pki init`)",
         .is_required = true},
        {"role", CLI_TEXT, &role_text, "ROLE", .help = "one of " ROLES_TEXT, .is_required = true},
        {"name", CLI_TEXT, &name, "NAME", .help = "whom it speaks for: up to 64 of a-z 0-9 . - _",
         .is_required = true},
        {"days", CLI_NUMBER, &days, "DAYS", .help = "how long it is valid: 365 unless told",
         .min = 1, .max = PKI_CA_DAYS},
        {"out", CLI_TEXT, &out, "PREFIX",
         .help = "writes PREFIX.crt and PREFIX.key instead of DIR/NAME.crt and .key"},
        {"force", CLI_FLAG, &is_forced, NULL, .help = "replace old files"},
        {0},
    };
    const struct cli_usage usage = {options, NULL,
                                    "--dir pki --role client --name web-1 --days 90"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    enum km_role role;
    if (km_role_parse(role_text, &role) != KM_OK) {
        km_log(KM_LOG_ERROR, "unknown role '%s': expected one of " ROLES_TEXT, role_text);
        return CLI_USAGE;
    }

    struct pki_ca ca = {0};
    struct km_identity id;
    char uri[KM_IDENTITY_MAX];
    char base[PKI_PATH_MAX];
    char cert_path[PKI_PATH_MAX];
    char key_path[PKI_PATH_MAX];

    code = CLI_FAILED;
    if (pki_ca_read(dir, &ca) != KM_OK)
        goto out;
    if (snprintf(uri, sizeof(uri), "spiffe://%s/%s/%s", ca.cluster, role_text, name) >=
            (int)sizeof(uri) ||
        km_identity_parse(uri, &id) != KM_OK) {
        km_log(KM_LOG_ERROR, "'%s' cannot be a name: expected 1 to %d of a-z 0-9 . - _", name,
               KM_NAME_MAX);
        code = CLI_USAGE;
        goto out;
    }

    if (!out && strcmp(name, "ca") == 0) {
        km_log(KM_LOG_ERROR,
               "ca.crt and ca.key are the authority's own files: choose another name or --out");
        code = CLI_USAGE;
        goto out;
    }

    snprintf(base, sizeof(base), "%s/%s", dir, name);
    if (snprintf(cert_path, sizeof(cert_path), "%s.crt", out ? out : base) >=
            (int)sizeof(cert_path) ||
        snprintf(key_path, sizeof(key_path), "%s.key", out ? out : base) >= (int)sizeof(key_path)) {
        km_log(KM_LOG_ERROR, "%s: name too long", out ? out : base);
        goto out;
    }

    if (!is_within(&ca, days))
        goto out;
    if (issue(&ca, &id, days, cert_path, key_path, is_forced) == KM_OK)
        code = CLI_OK;

out:
    pki_ca_fini(&ca);
    return code;
}
