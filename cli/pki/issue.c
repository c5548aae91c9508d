/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki issue and renew: create a certificate whose only subject alternative name is the
 * identity's URI, for a new key, or for that of a signing request or an earlier certificate. Main
 * thread.
 */
#include "config.h"

#include "cli/pki/admin_key.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"

#include "cli/core/out_file.h"
#include "common/util/file_lock.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

#define ROLES_ROW(name, text) " " text
#define ROLES_TEXT KM_ROLES(ROLES_ROW)

#define DAYS_HELP "validity period (default: that of the CA; for a client, 365)"

#define PEM_BEGIN "-----BEGIN CERTIFICATE-----"
#define PEM_END "-----END CERTIFICATE-----"

struct issue_options {
    const char *dir;
    const char *role;
    const char *name;
    const char *cluster;
    const char *csr;
    const char *out;
    unsigned days;
    bool is_forced;
};

/* For --force: refuses to replace the certificate at `path` if its key is still needed. */
static enum km_err check_replaceable(const struct km_identity *id, const char *path,
                                     bool *ret_is_custodian, struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
    struct km_identity old;

    if (!km_file_exists(path))
        return KM_OK;
    if (pki_read_certs(path, &certs, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_EXISTS,
                               "%s, so its key may still be needed" KM_REMEDY
                               "move both away, or choose another name",
                               error->cause);

    X509 *cert = sk_X509_value(certs, 0);
    bool is_ca = X509_check_ca(cert) == 1;
    bool is_custodian = km_identity_of(cert, &old) == KM_OK && old.role == KM_ROLE_CUSTODIAN;

    if (is_ca || (is_custodian && strcmp(old.uri, id->uri) != 0))
        return km_fail(error, KM_ERR_EXISTS,
                       "%s belongs to %s, whose key is still needed" KM_REMEDY
                       "choose another name",
                       path, is_ca ? "a certificate authority" : old.uri);

    *ret_is_custodian = is_custodian;
    return KM_OK;
}

/* A custodian's key decrypts the shares of existing backups, so it is never overwritten. */
static enum km_err keep_custodian_key(const struct km_identity *id, const char *path,
                                      EVP_PKEY **ret, struct km_error *error)
{
    if (!km_file_exists(path)) {
        km_log(KM_LOG_WARN, "%s gets a new key and must keep the old one to open earlier backups",
               id->uri);
        return km_issuer_generate_key(ret, error);
    }

    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(path, "re");
    *ret = file ? PEM_read_bio_PrivateKey(file, NULL, NULL, (char *)"") : NULL;
    if (!*ret)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s" KM_REMEDY "keep it, and use --out",
                       path, km_openssl_reason());

    printf("%s is kept, since it opens earlier backups; for a new key, use --out\n", path);
    return KM_OK;
}

/* Chooses the lifetime, if `days` is 0, and checks it. Only clients get a deadline of their own;
 * the others could stop the whole cluster with it, and are ended by revocation instead. */
static enum km_err choose_days(const struct km_issuer *ca, enum km_role role, unsigned days,
                               int *ret, struct km_error *error)
{
    char expiry[PKI_TIME_SIZE];
    int days_left = pki_days_left(ca->cert);

    if (days == 0 && role == KM_ROLE_CLIENT && days_left >= PKI_CLIENT_DAYS)
        days = PKI_CLIENT_DAYS;

    /* A certificate that outlives its CA would stop working before its stated expiry. */
    if (days_left > 0 && (int)days <= days_left) {
        *ret = days > 0 ? (int)days : KM_UNTIL_CA_EXPIRES;
        return KM_OK;
    }

    pki_format_time(X509_get0_notAfter(ca->cert), expiry);
    if (days_left > 0)
        return km_fail(error, KM_ERR_CONF,
                       "the CA expires on %s" KM_REMEDY
                       "use --days %d or fewer, or create a new CA",
                       expiry, days_left);
    return km_fail(error, KM_ERR_CONF,
                   "the CA is valid only until %s" KM_REMEDY
                   "create a new one with `keymoot pki init CLUSTER --ca-dir NEW_DIR`, and install "
                   "it as docs/guides/replace-the-ca.md describes",
                   expiry);
}

enum km_err pki_certify(const struct km_issuer *ca, const char *cluster, const char *role,
                        const char *name, EVP_PKEY *key, X509 **ret, struct km_error *error)
{
    struct km_identity id;
    char who[KM_WHO_MAX];
    int days = 0;

    snprintf(who, sizeof(who), "%s/%s", role, name);
    if (km_identity_parse_who(cluster, who, &id) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "invalid identity %s of cluster %s", who, cluster);

    KM_TRY(choose_days(ca, id.role, 0 /* the default */, &days, error));
    return km_issuer_certify(ca, &id, key, days, ret, error);
}

static enum km_err make_identity(const struct issue_options *opt, const struct km_issuer *ca,
                                 struct km_identity *ret, struct km_error *error)
{
    const char *cluster = opt->cluster ? opt->cluster : ca->cluster;
    char uri[KM_IDENTITY_MAX];

    if (cluster[0] == '\0')
        return km_fail(error, KM_ERR_IDENTITY,
                       "%s/ca.crt is not from `keymoot pki init`" KM_REMEDY
                       "name the cluster with --cluster",
                       opt->dir);
    if (ca->cluster[0] != '\0' && strcmp(cluster, ca->cluster) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "%s/ca.crt is not the CA of cluster %s", opt->dir,
                       cluster);

    snprintf(uri, sizeof(uri), "spiffe://%s/%s/%s", cluster, opt->role, opt->name);
    if (km_identity_parse(uri, ret) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "%s/ca.crt has an invalid cluster name", opt->dir);
    return KM_OK;
}

static enum km_err get_key(const struct issue_options *opt, const struct km_identity *id,
                           const struct pki_paths *paths, EVP_PKEY **ret, struct km_error *error)
{
    bool is_custodian = false;

    if (opt->is_forced)
        KM_TRY(check_replaceable(id, paths->cert, &is_custodian, error));

    if (opt->csr)
        return pki_csr_read_key(opt->csr, id->uri, ret, error);
    if (is_custodian)
        return keep_custodian_key(id, paths->key, ret, error);
    return km_issuer_generate_key(ret, error);
}

static enum km_err write_certificate(const char *path, X509 *cert, bool is_forced,
                                     struct km_error *error)
{
    KM_CLEANUP(km_file_unlock) struct km_file_lock lock = {0};

    KM_TRY(km_file_lock(&lock, path, path, KM_FILE_LOCK_WAIT_S, error));
    return km_pem_write_cert(path, cert, out_file_policy(is_forced), error);
}

static enum km_err issue(const struct issue_options *opt, struct km_error *error)
{
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    char expiry[PKI_TIME_SIZE];
    struct km_identity id;
    struct pki_paths paths;
    int days = 0;

    KM_TRY(pki_ca_read(opt->dir, &ca, error));
    admin_key_set_issuer(opt->dir);
    if (opt->out)
        KM_TRY(pki_paths_init(&paths, NULL, opt->out, error));
    else
        KM_TRY(pki_paths_init(&paths, opt->dir, opt->name, error));

    KM_TRY(make_identity(opt, &ca, &id, error));
    KM_TRY(choose_days(&ca, id.role, opt->days, &days, error));
    KM_TRY(get_key(opt, &id, &paths, &key, error));
    KM_TRY(km_issuer_certify(&ca, &id, key, days, &cert, error));
    if (opt->csr)
        KM_TRY(write_certificate(paths.cert, cert, opt->is_forced, error));
    else
        KM_TRY(pki_pair_write(&paths, cert, key, opt->is_forced, error));

    printf("Issued %s, valid until %s.\n  certificate: %s\n", id.uri,
           pki_format_time(X509_get0_notAfter(cert), expiry), paths.cert);
    km_result_set("identity=%s expires=%s certificate=%s key=%s", id.who, expiry, paths.cert,
                  opt->csr ? "" : paths.key);
    if (opt->csr)
        printf("Send it and %s/ca.crt to its holder, for `keymoot pki install`.\n", opt->dir);
    else
        printf("  private key: %s (keep it secret)\n", paths.key);
    return KM_OK;
}

enum cli_exit cli_pki_issue(void)
{
    struct issue_options opt = {0};
    const char *who = NULL;
    char role_name[32];
    bool has_passphrase = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &who, "ROLE/NAME", .help = "the holder; ROLE is one of:" ROLES_TEXT,
         .is_required = true},
        {"ca-dir", KM_OPT_TEXT, &opt.dir, "DIR",
         .help = "directory with the CA's ca.crt and ca.key", .is_required = true},
        {"cluster", KM_OPT_TEXT, &opt.cluster, "NAME",
         .help = "cluster name; needed if the CA is not from `keymoot pki init`"},
        {"csr", KM_OPT_TEXT, &opt.csr, "FILE",
         .help = "certify the public key of this signing request, and write no key"},
        {"days", KM_OPT_NUMBER, &opt.days, "DAYS", .help = DAYS_HELP, .min = 1, .max = PKI_CA_DAYS},
        {"out", KM_OPT_PATH, &opt.out, "PREFIX",
         .help = "write PREFIX.crt and PREFIX.key (default: DIR/NAME)"},
        {"passphrase", KM_OPT_FLAG, &has_passphrase, NULL,
         .help = "encrypt a new key under a passphrase; not for a server or client"},
        {"force", KM_OPT_FLAG, &opt.is_forced, NULL, .help = "replace existing files"},
        {0},
    };
    struct km_error error = {0};
    enum km_role role;

    cli_parse(options,
              "Use the role server for keymootd and client for an application. An operator "
              "administers the servers, an officer governs policy, identities, tokens and keys, an "
              "auditor only reads, and a custodian holds a share of each backup's key.",
              "client/web-1 --ca-dir pki --days 90");

    const char *slash = strchr(who, '/');
    if (!slash)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "'%s' has no role: expected ROLE/NAME, such as client/web-1", who);

    snprintf(role_name, sizeof(role_name), "%.*s", (int)(slash - who), who);
    opt.role = role_name;
    opt.name = slash + 1;

    if (km_is_kmip_client(who))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "KMIP clients have another CA" KM_REMEDY "use `keymoot kmip issue`");
    if (km_role_parse(opt.role, &role) != KM_OK)
        return KM_LOG_FAILURE(CLI_USAGE, "unknown role '%s': expected one of" ROLES_TEXT, opt.role);
    if (!km_is_name(opt.name))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid name '%s': expected " KM_NAME_SYNTAX, opt.name);
    if (opt.cluster && !km_is_name(opt.cluster))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid cluster name '%s': expected " KM_NAME_SYNTAX,
                              opt.cluster);
    if (!opt.out && strcmp(opt.name, "ca") == 0)
        return KM_LOG_FAILURE(CLI_USAGE, "ca.crt and ca.key are the CA's own files" KM_REMEDY
                                         "use another name or --out");
    if (has_passphrase)
        KM_TRY(identity_use_passphrase(who));

    return issue(&opt, &error) == KM_OK ? CLI_OK : cli_fail(CLI_FAILED, &error);
}

/* Decodes the first certificate in `text`, whose rest may be a chain and a private key. Its PEM
 * block is from `*ret_begin` to before `*ret_end`. Returns NULL if it is missing or damaged. */
static X509 *find_certificate(const char *text, size_t *ret_begin, size_t *ret_end)
{
    const char *begin = strstr(text, PEM_BEGIN);
    const char *end = begin ? strchr(begin + strlen(PEM_BEGIN), '-') : NULL;

    if (!end || strncmp(end, PEM_END, strlen(PEM_END)) != 0)
        return NULL;

    *ret_begin = (size_t)(begin - text);
    *ret_end = (size_t)(end - text) + strlen(PEM_END);
    return pki_parse_cert(begin, *ret_end - *ret_begin);
}

/* Puts `cert` in the place of the bytes of `file` from `begin` to before `end`. */
static enum km_err replace_certificate(const struct pki_file *file, size_t begin, size_t end,
                                       X509 *cert, struct km_error *error)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_secmem());

    /* Skip the old line break, because OpenSSL writes its own. */
    end += strspn((const char *)file->data + end, "\r");
    end += file->data[end] == '\n';

    if (!pem || BIO_write(pem, file->data, (int)begin) != (int)begin ||
        PEM_write_bio_X509(pem, cert) != 1 ||
        BIO_write(pem, file->data + end, (int)(file->len - end)) != (int)(file->len - end))
        return km_fail(error, KM_ERR_CRYPTO, "cannot encode %s: %s", file->edit.path,
                       km_openssl_reason());
    return pki_file_write(file, 0644, identity_bio_bytes(pem), error);
}

static enum km_err renew(const char *path, const char *ca_dir, unsigned wanted_days,
                         struct km_error *error)
{
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    char expiry[PKI_TIME_SIZE];
    struct km_identity id;
    size_t begin = 0;
    size_t end = 0;
    int days = 0;

    KM_TRY(pki_ca_read(ca_dir, &ca, error));
    if (!km_file_exists(path))
        return km_fail(error, KM_ERR_IO, "%s does not exist" KM_REMEDY "use `keymoot pki issue`",
                       path);
    KM_TRY(pki_file_open(&file, path, error));

    KM_CLEANUP(km_x509_freep) X509 *old = find_certificate((char *)file.data, &begin, &end);
    if (!old)
        return km_fail(error, KM_ERR_CRYPTO, "%s contains no PEM certificate, or a damaged one",
                       path);

    /* The CA must have issued the old certificate, or its holder could choose any identity. */
    if (X509_verify(old, ca.key) != 1 || km_identity_of(old, &id) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY,
                       "%s is not a certificate that `keymoot pki issue` made with this CA", path);

    KM_TRY(choose_days(&ca, id.role, wanted_days, &days, error));
    KM_TRY(km_issuer_certify(&ca, &id, X509_get0_pubkey(old), days, &cert, error));
    KM_TRY(replace_certificate(&file, begin, end, cert, error));

    km_print(stdout, "Renewed %s with the same key, valid until %s.\n  certificate: %s\n", id.uri,
             pki_format_time(X509_get0_notAfter(cert), expiry), path);
    km_result_set("identity=%s expires=%s certificate=%s", id.who, expiry, path);
    return KM_OK;
}

enum cli_exit cli_pki_renew(void)
{
    const char *path = NULL;
    const char *dir = NULL;
    unsigned days = 0;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &path, "FILE", .help = "the certificate, which is replaced",
         .is_required = true},
        {"ca-dir", KM_OPT_TEXT, &dir, "DIR", .help = "directory with the CA's ca.crt and ca.key",
         .is_required = true},
        {"days", KM_OPT_NUMBER, &days, "DAYS", .help = DAYS_HELP, .min = 1, .max = PKI_CA_DAYS},
        {0},
    };
    struct km_error error = {0};

    cli_parse(options,
              "The private key is not needed. Running servers and applications use the new "
              "certificate once it is installed, even if they can no longer read their key file.",
              "pki/web-1.crt --ca-dir pki");
    return renew(path, dir, days, &error) == KM_OK ? CLI_OK : cli_fail(CLI_FAILED, &error);
}
