/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot kmip issue: the offline CA of KMIP gateways and clients. It is not the cluster's CA, so
 * that all keys can be RSA, since some appliances accept nothing else. A client's certificate gives
 * no access until an officer admits its key. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/policy/syntax.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/random_id.h"
#include "common/util/sanitize.h"

#include <inttypes.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>

#define RSA_BITS 3072
#define CA_DAYS (5 * PKI_CA_DAYS)
#define ORGANIZATION "keymoot"

struct job {
    const char *name;
    const char *ca_dir;
    const char *out;
    const char *csr;
    struct km_option_list hosts; /* only a gateway has any */
    unsigned days;

    char alt_names[4096]; /* as in x509v3_config(5) */
    struct km_issuer ca;
    EVP_PKEY *key;
    X509 *cert;
};

/* What a file contains, in this order. */
enum { CERTIFICATE = 1, KEY = 2, CA = 4 };

struct file {
    const char *name; /* NULL ends a list */
    unsigned parts;
    const char *purpose;
};

/* client.crt comes last, so that the files of an interrupted command cannot be admitted. */
static const struct file client_files[] = {
    {"ca.pem", CA, "the CA that verifies the gateways"},
    {"client.key", KEY, "the client's private key"},
    {"client.pem", CERTIFICATE | KEY, "its certificate and key, as MongoDB takes them"},
    {"client.crt", CERTIFICATE, "its certificate"},
    {0},
};

/* One file, so that a renewal replaces all parts at once. */
static const struct file gateway_files[] = {
    {"kmip.pem", CERTIFICATE | KEY | CA, "the gateway's certificate, its private key and the CA"},
    {0},
};

static void job_fini(struct job *job)
{
    free(job->hosts.items);
    km_issuer_fini(&job->ca);
    EVP_PKEY_free(job->key);
    X509_free(job->cert);
}

static enum cli_exit add_alt_name(struct job *job, const char *host)
{
    uint8_t ip[KM_ADDRESS_LEN];
    char address[2 * CLUSTER_HOST_SIZE];
    bool is_ip = km_parse_address(host, ip);
    size_t len = strlen(job->alt_names);

    snprintf(address, sizeof(address), "%s:1", host); /* km_is_address needs some port */
    if (!is_ip && (host[0] == '[' || !km_is_address(address)))
        return KM_LOG_FAILURE(
            CLI_USAGE, "invalid --host '%s': expected a DNS name or an IP address, without a port",
            host);
    if (len + sizeof(address) > sizeof(job->alt_names))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "there are too many names" KM_REMEDY "give fewer --host options");

    snprintf(job->alt_names + len, sizeof(job->alt_names) - len, "%s%s:%s", len > 0 ? "," : "",
             is_ip ? "IP" : "DNS", host);
    return CLI_OK;
}

static enum km_err generate_key(EVP_PKEY **ret, struct km_error *error)
{
    *ret = EVP_RSA_gen(RSA_BITS);
    if (!*ret)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate a key: %s", km_openssl_reason());
    return KM_OK;
}

static enum km_err create_ca(const char *dir, const struct pki_paths *paths, struct km_error *error)
{
    static const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:TRUE,pathlen:0"},
        {NID_key_usage, "critical,keyCertSign,cRLSign"},
        {NID_subject_key_identifier, "hash"},
        {0},
    };
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {.cluster = ORGANIZATION};
    char name[KM_NAME_MAX];

    /* Trust stores find a CA by its name, so each gets another one. */
    snprintf(name, sizeof(name), "KMIP CA %016" PRIx64, km_random_id());

    KM_TRY(km_directory_create(dir, error));
    KM_TRY(generate_key(&ca.key, error));
    KM_TRY(km_issuer_sign(&ca, name, extensions, ca.key, CA_DAYS, &ca.cert, error));
    KM_TRY(pki_pair_write(paths, ca.cert, ca.key, false /* is_forced */, error));

    km_print(stdout, "Created the KMIP CA in %s. Keep it off the gateways.\n", dir);
    km_print(stdout, "Clients of an earlier CA will refuse this certificate. To keep them, delete "
                     "the new CA, and issue the certificate again with the --ca-dir of theirs.\n");
    return KM_OK;
}

/* A client's certificate from a new CA would work at no gateway, so only a gateway's creates it. */
static enum km_err open_ca(struct job *job, struct km_error *error)
{
    struct pki_paths paths;

    KM_TRY(pki_paths_init(&paths, job->ca_dir, "ca", error));
    if (!km_file_exists(paths.cert) && job->hosts.n == 0)
        return km_fail(error, KM_ERR_IO,
                       "%s does not exist" KM_REMEDY
                       "check --ca-dir, or first issue a gateway's certificate with --host",
                       paths.cert);
    if (!km_file_exists(paths.cert))
        KM_TRY(create_ca(job->ca_dir, &paths, error));

    KM_TRY(pki_ca_read(job->ca_dir, &job->ca, error));
    if (job->ca.cluster[0] != '\0')
        return km_fail(error, KM_ERR_CONF,
                       "%s is the CA of a cluster" KM_REMEDY "give KMIP another --ca-dir",
                       paths.cert);
    if ((int)job->days > pki_days_left(job->ca.cert))
        return km_fail(error, KM_ERR_CONF, "%s expires in %d days" KM_REMEDY "give fewer --days",
                       paths.cert, pki_days_left(job->ca.cert));

    strcpy(job->ca.cluster, ORGANIZATION);
    return KM_OK;
}

static enum km_err certify(struct job *job, struct km_error *error)
{
    const bool is_gateway = job->hosts.n > 0;
    const bool is_rsa = EVP_PKEY_is_a(job->key, "RSA");
    const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:FALSE"},
        {NID_key_usage,
         is_rsa ? "critical,digitalSignature,keyEncipherment" : "critical,digitalSignature"},
        {NID_ext_key_usage, is_gateway ? "serverAuth" : "clientAuth"},
        {NID_subject_key_identifier, "hash"},
        {NID_authority_key_identifier, "keyid"},
        {is_gateway ? NID_subject_alt_name : NID_undef /* ends the list */, job->alt_names},
        {0},
    };

    return km_issuer_sign(&job->ca, job->name, extensions, job->key, (int)job->days, &job->cert,
                          error);
}

static const struct file *files_of(const struct job *job)
{
    return job->hosts.n > 0 ? gateway_files : client_files;
}

static bool is_wanted(const struct job *job, const struct file *file)
{
    return !job->csr || !(file->parts & KEY);
}

static enum km_err choose_path(const struct job *job, const struct file *file,
                               char ret[PKI_PATH_MAX], struct km_error *error)
{
    if (snprintf(ret, PKI_PATH_MAX, "%s/%s", job->out, file->name) >= PKI_PATH_MAX)
        return km_fail(error, KM_ERR_ARG,
                       "the path of --out is too long" KM_REMEDY "choose another");
    if (km_file_exists(ret))
        return km_fail(error, KM_ERR_EXISTS, "%s exists already" KM_REMEDY "choose another --out",
                       ret);
    return KM_OK;
}

static enum km_err write_file(const struct job *job, const struct file *file,
                              struct km_error *error)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_secmem());
    char path[PKI_PATH_MAX];

    km_check_allocation(pem != NULL);
    if (file->parts & CERTIFICATE)
        km_check_allocation(PEM_write_bio_X509(pem, job->cert) == 1);
    if (file->parts & KEY)
        km_check_allocation(
            PEM_write_bio_PKCS8PrivateKey(pem, job->key, NULL, NULL, 0, NULL, NULL) == 1);
    if (file->parts & CA)
        km_check_allocation(PEM_write_bio_X509(pem, job->ca.cert) == 1);

    KM_TRY(choose_path(job, file, path, error));

    const ProtobufCBinaryData text = identity_bio_bytes(pem);
    KM_TRY(km_file_write(path, (file->parts & KEY) ? 0600 : 0644, text.data, text.len,
                         KM_FILE_CREATE, error));

    km_print(stdout, "Wrote %s: %s.\n", path, file->purpose);
    return KM_OK;
}

static enum km_err issue(struct job *job, struct km_error *error)
{
    char path[PKI_PATH_MAX];
    char end[PKI_TIME_SIZE];

    /* Check the output files before open_ca can create a CA. Only the run that creates one warns
     * of it, so a second attempt would use the new CA unnoticed. */
    for (const struct file *file = files_of(job); file->name; file++)
        if (is_wanted(job, file))
            KM_TRY(choose_path(job, file, path, error));

    KM_TRY(open_ca(job, error));
    if (job->csr)
        KM_TRY(pki_csr_read_key(job->csr, job->name, &job->key, error));
    else
        KM_TRY(generate_key(&job->key, error));

    KM_TRY(certify(job, error));
    KM_TRY(km_directory_create(job->out, error));
    for (const struct file *file = files_of(job); file->name; file++)
        if (is_wanted(job, file))
            KM_TRY(write_file(job, file, error));

    pki_format_time(X509_get0_notAfter(job->cert), end);
    km_result_set("name=%s directory=%s expires=%s", job->name, job->out, end);
    km_print(stdout, "The certificate is valid until %.10s.\n", end);
    if (job->hosts.n == 0)
        km_print(stdout,
                 "An officer admits it with `keymoot identity invite kmip/%s --token LABEL "
                 "--certificate %s/client.crt`.\n",
                 job->name, KM_SHELL_WORD(job->out));
    return KM_OK;
}

enum cli_exit cli_kmip_issue(void)
{
    KM_CLEANUP(job_fini) struct job job = {.days = PKI_CA_DAYS};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &job.name, "NAME", .help = "the name of the client or gateway",
         .is_required = true},
        {"ca-dir", KM_OPT_PATH, &job.ca_dir, "DIR",
         .help = "the KMIP CA's directory; the first gateway's certificate creates it",
         .is_required = true},
        {"out", KM_OPT_PATH, &job.out, "DIR",
         .help = "the directory for its files (default: NAME)"},
        {"host", KM_OPT_LIST, &job.hosts, "NAME",
         .help = "it is a gateway, which clients reach by this DNS name or IP address; may be "
                 "repeated"},
        {"csr", KM_OPT_PATH, &job.csr, "FILE",
         .help = "certify the public key of a client's signing request, and write no key"},
        {"days", KM_OPT_NUMBER, &job.days, "DAYS",
         .help = "how long the certificate is valid (default: ten years)", .min = 1,
         .max = CA_DAYS},
        {0},
    };
    struct km_error error = {0};

    cli_parse(options,
              "Writes kmip.pem for a gateway, or ca.pem, client.crt, client.key and client.pem for "
              "a client. It never replaces a file, and does not contact the cluster. A client has "
              "no access until an officer admits it with `keymoot identity invite kmip/NAME`.",
              "ceph --ca-dir kmip-ca");
    if (!km_is_name(job.name))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid name '%s': expected " KM_NAME_SYNTAX, job.name);
    if (job.csr && job.hosts.n > 0)
        return KM_LOG_FAILURE(CLI_USAGE, "--csr is only for clients" KM_REMEDY "omit it or --host");
    if (!job.out)
        job.out = job.name;

    for (size_t i = 0; i < job.hosts.n; i++)
        KM_TRY(add_alt_name(&job, job.hosts.items[i]));

    return issue(&job, &error) == KM_OK ? CLI_OK : cli_fail(CLI_FAILED, &error);
}
