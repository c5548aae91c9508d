/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads keys and CA directories, and builds chains. Main thread.
 */
#include "cli/pki/pki.h"

#include "cli/core/cli.h"
#include "cli/pki/identity.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/try.h"
#include "common/util/x509_name.h"
#include "common/wire/tls_key.h"

#include <errno.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum km_err pki_paths_init(struct pki_paths *ret, const char *dir, const char *name,
                           struct km_error *error)
{
    const char *prefix = dir ? dir : "";
    const char *slash = dir ? "/" : "";

    if (snprintf(ret->cert, PKI_PATH_MAX, "%s%s%s.crt", prefix, slash, name) >= PKI_PATH_MAX ||
        snprintf(ret->key, PKI_PATH_MAX, "%s%s%s.key", prefix, slash, name) >= PKI_PATH_MAX)
        return km_fail(error, KM_ERR_ARG, "path too long: %s%s%s", prefix, slash, name);
    return KM_OK;
}

const char *pki_format_time(const ASN1_TIME *time, char ret[PKI_TIME_SIZE])
{
    struct tm tm = {0};

    snprintf(ret, PKI_TIME_SIZE, "?");
    if (ASN1_TIME_to_tm(time, &tm) == 1)
        strftime(ret, PKI_TIME_SIZE, "%Y-%m-%dT%H:%M:%SZ", &tm);
    return ret;
}

int pki_days_left(const X509 *cert)
{
    int days = 0;
    int seconds = 0;

    (void)ASN1_TIME_diff(&days, &seconds, NULL, X509_get0_notAfter(cert));
    return seconds < 0 ? days - 1 : days;
}

enum km_err pki_write_text(const char *path, BIO *text, struct km_error *error)
{
    ProtobufCBinaryData bytes = identity_bio_bytes(text);
    enum km_err err = km_file_write(path, 0644, bytes.data, bytes.len, KM_FILE_REPLACE, error);

    BIO_free(text);
    return err;
}

/* glob(3) gives its callback no argument. */
static bool has_unreadable_directory;

static int note_unreadable(const char *path, int cause)
{
    if (cause != ENOENT && cause != ENOTDIR) {
        km_log(KM_LOG_ERROR, "cannot list %s: %s" KM_REMEDY "run this command as its owner", path,
               strerror(cause));
        has_unreadable_directory = true;
    }

    return 0;
}

bool pki_list_files(const char *dir, const char *pattern, glob_t *ret)
{
    char full[3 * PATH_MAX];

    has_unreadable_directory = false;
    snprintf(full, sizeof(full), "%s/%s", km_glob_escape(dir).text, pattern);
    km_check_allocation(glob(full, GLOB_BRACE, note_unreadable, ret) != GLOB_NOSPACE);
    return !has_unreadable_directory;
}

/* The caller closes `*ret`, also after a failure. */
static enum km_err open_pem(const char *path, bool is_private, FILE **ret, struct km_error *error)
{
    struct stat st;

    *ret = fopen(path, "re");
    if (!*ret || fstat(fileno(*ret), &st) != 0)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s%s", path, strerror(errno),
                       errno == ENOENT && strstr(path, "/ca.")
                           ? "; fetch the CA's files if they are offline; only a new "
                             "cluster needs `keymoot pki init`"
                           : "");
    if (is_private && (st.st_mode & (S_IRWXG | S_IRWXO)) != 0)
        return km_fail(error, KM_ERR_IO,
                       "cannot use %s: mode %04o is too open" KM_REMEDY "run `chmod 600 %s`", path,
                       (unsigned)st.st_mode & 0777, KM_SHELL_WORD(path));
    return KM_OK;
}

static enum km_err read_cert(const char *path, X509 **ret, struct km_error *error)
{
    KM_CLEANUP(km_fclosep) FILE *file = NULL;

    KM_TRY(open_pem(path, false /* is_private */, &file, error));

    *ret = PEM_read_X509(file, NULL, NULL, NULL);
    if (!*ret)
        return km_fail(error, KM_ERR_CRYPTO, "%s contains no PEM certificate: %s", path,
                       km_openssl_reason());
    return KM_OK;
}

enum km_err pki_read_key(const char *path, EVP_PKEY **ret, struct km_error *error)
{
    KM_CLEANUP(km_fclosep) FILE *file = NULL;

    KM_TRY(open_pem(path, true /* is_private */, &file, error));
    return km_tls_key_read(path, KM_ROLE_CLIENT, ret, error);
}

/* Leaves the chain in `context`. */
static bool verify(X509_STORE_CTX *context, X509_STORE *trusted, X509 *cert,
                   STACK_OF(X509) * others, int purpose)
{
    X509_STORE_CTX_cleanup(context);
    return X509_STORE_CTX_init(context, trusted, cert, others) == 1 &&
           X509_STORE_CTX_set_purpose(context, purpose) == 1 && X509_verify_cert(context) == 1;
}

/* Omits the root, but no intermediate that is trusted here: others may trust only its root. */
static BIO *encode_chain(STACK_OF(X509) * chain)
{
    BIO *pem = identity_certificate_pem(sk_X509_value(chain, 0));

    for (int i = 1; i < sk_X509_num(chain); i++)
        if (X509_self_signed(sk_X509_value(chain, i), 0 /* verify_signature */) != 1)
            km_check_allocation(PEM_write_bio_X509(pem, sk_X509_value(chain, i)) == 1);
    return pem;
}

enum km_err pki_build_chain(const char *ca, X509 *cert, STACK_OF(X509) * others, BIO **ret,
                            struct km_error *error)
{
    X509_STORE *trusted = X509_STORE_new();
    X509_STORE_CTX *context = X509_STORE_CTX_new();
    struct km_identity id;
    enum km_err err = KM_OK;

    km_check_allocation(trusted && context &&
                        X509_STORE_set_flags(trusted, X509_V_FLAG_PARTIAL_CHAIN) == 1);
    if (km_identity_of(cert, &id) != KM_OK)
        err = km_fail(error, KM_ERR_IDENTITY, "it has no spiffe:// URI");
    else if (X509_STORE_load_file(trusted, ca) != 1)
        err = km_fail(error, KM_ERR_IDENTITY, "cannot read a CA certificate from %s", ca);
    else if (!verify(context, trusted, cert, others, X509_PURPOSE_SSL_CLIENT) ||
             (id.role == KM_ROLE_SERVER &&
              !verify(context, trusted, cert, others, X509_PURPOSE_SSL_SERVER)))
        err = km_fail(error, KM_ERR_IDENTITY, "%s",
                      X509_verify_cert_error_string(X509_STORE_CTX_get_error(context)));
    else
        *ret = encode_chain(X509_STORE_CTX_get0_chain(context));

    X509_STORE_CTX_free(context);
    X509_STORE_free(trusted);
    ERR_clear_error();
    return err;
}

void pki_ca_cluster(const X509 *cert, char ret[KM_NAME_MAX + 1])
{
    const X509_NAME *subject = X509_get_subject_name(cert);
    char common_name[KM_NAME_MAX + 1];

    ret[0] = '\0';
    if (km_x509_name_text(subject, NID_commonName, common_name, sizeof(common_name)) &&
        strcmp(common_name, KM_CA_COMMON_NAME) == 0)
        km_x509_name_text(subject, NID_organizationName, ret, KM_NAME_MAX + 1);
}

enum km_err pki_ca_read(const char *dir, struct km_issuer *ret, struct km_error *error)
{
    struct pki_paths paths;

    KM_TRY(pki_paths_init(&paths, dir, "ca", error));
    KM_TRY(read_cert(paths.cert, &ret->cert, error));
    KM_TRY(pki_read_key(paths.key, &ret->key, error));

    if (X509_check_private_key(ret->cert, ret->key) != 1) {
        ERR_clear_error();
        return km_fail(error, KM_ERR_CRYPTO, "%s does not belong to %s", paths.key, paths.cert);
    }

    if (X509_check_ca(ret->cert) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "%s is not a CA certificate", paths.cert);

    pki_ca_cluster(ret->cert, ret->cluster);
    return KM_OK;
}
