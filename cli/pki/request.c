/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki request: writes certificate signing requests (PKCS#10), for a new key or for the keys
 * that are in use. A CA signs what an operator sends it, and any server may have been stolen. So a
 * server can ask only for its own certificate, exactly as the CA has issued it before. Main thread.
 */
#include "cli/core/diff.h"
#include "cli/pki/admin_key.h"
#include "cli/pki/credentials.h"
#include "cli/pki/identity.h"

#include "common/backup/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/util/x509_name.h"
#include "common/wire/revocation.h"
#include "common/wire/tls_key.h"

#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

struct collection {
    const char *out;
    const struct credential *own; /* names the cluster and the CA file */
    const char *server;           /* whose requests are being saved; NULL: those of this machine */
    json_t *written;              /* has the files' names as its keys */
};

/* --- one request --- */

static bool add_extension(STACK_OF(X509_EXTENSION) * list, int nid, const char *value)
{
    X509_EXTENSION *extension = X509V3_EXT_nconf_nid(NULL, NULL, nid, value);

    return extension && sk_X509_EXTENSION_push(list, extension) > 0;
}

/* Returns the unsigned request. Free it with X509_REQ_free. */
static X509_REQ *draft_request(const struct km_identity *id, EVP_PKEY *key)
{
    STACK_OF(X509_EXTENSION) *extensions = sk_X509_EXTENSION_new_null();
    X509_REQ *request = X509_REQ_new();
    KM_CLEANUP(km_x509_name_freep) X509_NAME *subject = km_x509_name_new(id->cluster, id->name);
    bool is_server = id->role == KM_ROLE_SERVER;
    char names[KM_IDENTITY_MAX + sizeof("URI:")];

    snprintf(names, sizeof(names), "URI:%s", id->uri);
    km_check_allocation(extensions && request && X509_REQ_set_pubkey(request, key) == 1 &&
                        subject && X509_REQ_set_subject_name(request, subject) == 1 &&
                        add_extension(extensions, NID_ext_key_usage,
                                      is_server ? "serverAuth,clientAuth" : "clientAuth") &&
                        add_extension(extensions, NID_subject_alt_name, names) &&
                        X509_REQ_add_extensions(request, extensions) == 1);

    sk_X509_EXTENSION_pop_free(extensions, X509_EXTENSION_free);
    return request;
}

/* Signs with the key in `key_path`. The caller frees `*ret`, also after a failure. */
static enum km_err sign_request(const struct km_identity *id, const char *key_path, X509_REQ **ret,
                                struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

    KM_TRY(km_tls_key_read(key_path, id->role, &key, error));

    *ret = draft_request(id, key);
    if (X509_REQ_sign(*ret, key, NULL /* the default digest */) <= 0)
        return km_fail(error, KM_ERR_CRYPTO, "cannot sign with %s: %s", key_path,
                       km_openssl_reason());
    return KM_OK;
}

static enum km_err write_request(const char *path, X509_REQ *request, struct km_error *error)
{
    BIO *pem = BIO_new(BIO_s_mem());

    km_check_allocation(pem && PEM_write_bio_X509_REQ(pem, request) == 1);
    return pki_write_text(path, pem, error);
}

/* --- a new identity --- */

/* An existing key is kept, so that the command can be repeated after its request was sent. */
static enum km_err create_key(const struct km_identity *id, const struct pki_paths *paths,
                              struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    struct km_identity old;

    if (km_file_exists(paths->cert))
        KM_TRY(pki_read_certs(paths->cert, &chain, error));

    bool is_taken = chain && (km_identity_of(sk_X509_value(chain, 0), &old) != KM_OK ||
                              strcmp(old.uri, id->uri) != 0);
    if (is_taken || strcmp(id->name, "ca") == 0)
        return km_fail(error, KM_ERR_EXISTS,
                       "%s is the name of another certificate" KM_REMEDY
                       "choose another name or --dir",
                       paths->cert);
    if (km_file_exists(paths->key))
        return KM_OK;

    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    KM_TRY(km_issuer_generate_key(&key, error));
    KM_TRY(admin_key_encode(paths->key, key, admin_key_kind_of_role(id->role), &text, error));
    return km_file_write(paths->key, 0600, text.data, text.len, KM_FILE_CREATE, error);
}

static void print_new_request(const struct km_identity *id, X509_REQ *request, const char *path,
                              const char *key_path)
{
    uint8_t digest[KM_TLS_KEY_LEN];
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    const uint8_t *bits = NULL;
    int len = 0;

    km_check_allocation(
        X509_PUBKEY_get0_param(NULL, &bits, &len, NULL, X509_REQ_get_X509_PUBKEY(request)) == 1);
    km_sha256(bits, (size_t)len, digest);

    printf("Wrote a signing request for %s. Send it to the CA.\n"
           "  request:     %s\n"
           "  private key: %s (keep it secret)\n"
           "The key's fingerprint is:\n  sha256:%s\n",
           id->uri, path, key_path, km_hex_encode(digest, sizeof(digest), hex, sizeof(hex)));
    km_result_set("identity=%s request=%s key=%s fingerprint=%s", id->who, path, key_path, hex);
}

static enum cli_exit request_new(const char *cluster, const char *who, const char *dir)
{
    struct km_error error = {0};
    struct km_identity id;
    struct pki_paths paths;
    char path[PKI_PATH_MAX];
    KM_CLEANUP(pki_request_freep) X509_REQ *request = NULL;

    KM_TRY(identity_parse(who, &id));
    if (km_identity_parse_who(cluster, who, &id) != KM_OK)
        return KM_LOG_FAILURE(CLI_USAGE, "invalid cluster name '%s': expected " KM_NAME_SYNTAX,
                              cluster);

    snprintf(path, sizeof(path), "%s/%s.csr", dir, id.name);
    if (pki_paths_init(&paths, dir, id.name, &error) || km_directory_create(dir, &error) ||
        create_key(&id, &paths, &error))
        return cli_fail(CLI_FAILED, &error);
    if (sign_request(&id, paths.key, &request, &error) || write_request(path, request, &error))
        return cli_fail(CLI_FAILED, &error);

    print_new_request(&id, request, path, paths.key);
    return CLI_OK;
}

/* --- the certificates in use --- */

/* Appends the request of each credential to `text`, with its present certificate. */
static enum cli_exit format_requests(const struct credentials *list, BIO *text)
{
    enum cli_exit code = CLI_OK;

    for (const struct credential *item = list->items; item < list->items + list->n; item++) {
        struct km_error error = {0};
        KM_CLEANUP(pki_request_freep) X509_REQ *request = NULL;

        if (item->paths.key[0] == '\0') /* a custodian, whose key is elsewhere */
            continue;

        if (sign_request(&item->identity, item->paths.key, &request, &error) == KM_OK)
            km_check_allocation(PEM_write_bio_X509_REQ(text, request) == 1);
        else
            code = cli_fail_in(CLI_FAILED, &error, "no request for %s", item->identity.who);

        for (int i = 0; i < sk_X509_num(item->chain); i++)
            km_check_allocation(PEM_write_bio_X509(text, sk_X509_value(item->chain, i)) == 1);
    }

    return code;
}

static bool has_same_content(X509_REQ *a, X509_REQ *b)
{
    uint8_t *left = NULL;
    uint8_t *right = NULL;
    int len = i2d_re_X509_REQ_tbs(a, &left);
    bool is_same =
        len > 0 && i2d_re_X509_REQ_tbs(b, &right) == len && memcmp(left, right, (size_t)len) == 0;

    OPENSSL_free(left);
    OPENSSL_free(right);
    return is_same;
}

/* True if `request` renews `cert`, one of `certs`, and that is from the CA. It may have expired. */
static bool renews(const struct collection *job, X509_REQ *request, X509 *cert,
                   STACK_OF(X509) * certs, struct km_identity *ret)
{
    EVP_PKEY *key = X509_get0_pubkey(cert);

    if (!key || km_identity_of(cert, ret) != KM_OK || X509_REQ_verify(request, key) != 1)
        return false;

    STACK_OF(X509) *chain = sk_X509_dup(certs);
    KM_CLEANUP(pki_request_freep) X509_REQ *expected = draft_request(ret, key);

    km_check_allocation(chain && sk_X509_unshift(chain, cert) > 0);
    bool is_valid = has_same_content(request, expected) &&
                    km_backup_check_chain(chain, job->own->ca, job->own->identity.cluster,
                                          ret->role, ret, &(struct km_error){0}) == KM_OK;

    sk_X509_free(chain);
    return is_valid;
}

static enum cli_exit save_request(const struct collection *job, const char *source,
                                  X509_REQ *request, STACK_OF(X509) * certs)
{
    struct km_error error = {0};
    struct km_identity id;
    char path[PKI_PATH_MAX];
    char key[KM_HEX_SIZE(4)]; /* the start of the fingerprint */
    bool is_valid = false;

    for (int i = 0; i < sk_X509_num(certs) && !is_valid; i++)
        is_valid = renews(job, request, sk_X509_value(certs, i), certs, &id);
    if (!is_valid)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "left out a request from %s, which renews no certificate of the CA in %s" KM_REMEDY
            "run `keymoot doctor` there",
            source, job->own->ca);

    /* Name the key too, because one identity can have a key on each of several machines. */
    snprintf(path, sizeof(path), "%s/%s-%s-%s.csr", job->out, km_role_text(id.role), id.name,
             km_hex_encode(id.tls_key, KM_TLS_KEY_LEN, key, sizeof(key)));
    if (json_object_get(job->written, strrchr(path, '/')))
        return CLI_OK;
    if (km_is_revoked(id.name, id.tls_key))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "left out a request from %s for a revoked key of %s" KM_REMEDY
                              "run `keymoot doctor`",
                              source, id.who);
    if (job->server && (id.role != KM_ROLE_SERVER || strcmp(id.name, job->server) != 0))
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "left out a request from %s for %s" KM_REMEDY
            "if that key belongs there, run `keymoot pki request` and `install` on that server",
            source, id.who);
    if (km_directory_create(job->out, &error) || write_request(path, request, &error))
        return cli_fail(CLI_FAILED, &error);

    km_check_allocation(json_object_set_new(job->written, strrchr(path, '/'), json_true()) == 0);
    printf("Wrote %s\n", path);
    km_result_append("requests", "identity=%s request=%s", id.who, path);
    return CLI_OK;
}

/* Saves the requests in the output of format_requests. */
static enum cli_exit save_requests(const struct collection *job, const char *source, BIO *text)
{
    enum cli_exit code = CLI_OK;
    X509_REQ *request;
    size_t n = 0;

    /* Read the text twice: first the certificates, and then the requests. */
    BIO_set_flags(text, BIO_FLAGS_NONCLEAR_RST);
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = pki_parse_certs(text);
    km_check_allocation(BIO_reset(text) == 1);

    for (; (request = PEM_read_bio_X509_REQ(text, NULL, NULL, (char *)"")); n++) {
        if (save_request(job, source, request, certs) != CLI_OK)
            code = CLI_FAILED;
        X509_REQ_free(request);
    }

    return n > 0 ? code : KM_LOG_FAILURE(CLI_FAILED, "got no request from %s", source);
}

/* Continues after a failure, so that one machine does not hold up the others. */
static enum cli_exit request_existing(const struct credentials *list, const char *out)
{
    if (list->n == 0)
        return KM_LOG_FAILURE(
            CLI_CONF,
            "%s has no configuration with a certificate from the offline CA" KM_REMEDY
            "check --dir, or give ROLE/NAME for a new one",
            list->dir);

    json_auto_t *written = json_object();
    struct collection job = {.out = out, .own = &list->items[0], .written = written};
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(text && job.written);
    bool is_complete = format_requests(list, text) == CLI_OK;
    if (strcmp(out, "-") == 0)
        cli_print_document("pem", identity_bio_bytes(text));
    else
        is_complete &= save_requests(&job, list->dir, text) == CLI_OK;

    for (size_t i = 0; list->run && i < list->conf.n_servers; i++) {
        char source[KM_NAME_MAX + 16];

        BIO_free(text);
        km_check_allocation((text = BIO_new(BIO_s_mem())) != NULL);
        job.server = list->conf.servers[i].name;
        snprintf(source, sizeof(source), "server %s", job.server);
        is_complete &= credentials_run(list, i, "request --out -", NULL, text) == CLI_OK;
        is_complete &= save_requests(&job, source, text) == CLI_OK;
    }

    return is_complete ? CLI_OK : CLI_FAILED;
}

enum cli_exit cli_pki_request(void)
{
    KM_CLEANUP(credentials_fini) struct credentials list = {0};
    const char *who = NULL;
    const char *cluster = NULL;
    const char *out = NULL;
    bool has_passphrase = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &who, "ROLE/NAME", .help = "a new identity (default: those in use)"},
        {"cluster", KM_OPT_TEXT, &cluster, "NAME", .help = "the cluster of a new identity"},
        {"passphrase", KM_OPT_FLAG, &has_passphrase, NULL,
         .help = "encrypt a new key under a passphrase; not for a server or client"},
        CREDENTIALS_OPTIONS(&list),
        {"out", KM_OPT_TEXT, &out, "DIR",
         .help = "for identities in use: where to write the requests, or - for standard output "
                 "(default: requests)"},
        {0},
    };

    cli_parse(options,
              "With ROLE/NAME, run it on that person's machine. It writes the private key "
              "DIR/NAME.key, unless that exists, and the request DIR/NAME.csr.\n"
              "Otherwise it writes a request for each key that is configured in DIR and, with "
              "--run, for each server. `keymoot pki install` takes the CA's answers.",
              "officer/dora --cluster prod --dir ~/keymoot");

    bool suits_new_identity = who && cluster && list.dir && !list.run && !out;
    if ((who || cluster) && !suits_new_identity)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "for a new identity, give only ROLE/NAME, --cluster and --dir");
    if (list.run && out && strcmp(out, "-") == 0)
        return KM_LOG_FAILURE(CLI_USAGE, "with --run, --out must be a directory");
    if (has_passphrase)
        KM_TRY(identity_use_passphrase(who));
    if (who)
        return request_new(cluster, who, list.dir);

    /* A server that was just removed must not be asked, and one that has just joined must. */
    list.updates_servers = list.run != NULL;
    KM_TRY(credentials_read(&list));
    return request_existing(&list, out ? out : "requests");
}
