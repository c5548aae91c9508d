/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot kmip add, revoke and list. Only a new certificate is ever stored, so that repeating a
 * command cannot admit a revoked one again. The data is static, so that its memory stays reachable
 * if a step exits. Main thread.
 */
#include "cli/kmip/ca.h"

#include "libclient/key_request.h"
#include "cli/client/key.h"
#include "cli/client/signer.h"
#include "cli/kmip/setup.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "cli/setup/setup.h"
#include "common/util/array.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <openssl/pem.h>
#include <strings.h>
#include <unistd.h>

#define SERIAL_SIZE KM_HEX_SIZE(20) /* RFC 5280 4.1.2.2 */

/* The clients' certificates in the token, by name and then by age. */
static struct entry {
    struct kmip_client client;
    const Kmw__KeyInfo *object;
    X509 *cert;
    char serial[SERIAL_SIZE];
} *entries;
static size_t n_entries;

#define EACH_ENTRY(entry) \
    for (const struct entry *entry = entries; entry < entries + n_entries; entry++)

static const char *serial_of(const X509 *cert, char ret[SERIAL_SIZE])
{
    const ASN1_INTEGER *serial = X509_get0_serialNumber(cert);

    km_hex_encode(ASN1_STRING_get0_data(serial), (size_t)ASN1_STRING_length(serial), ret,
                  SERIAL_SIZE);
    return ret;
}

static int compare_entries(const void *first, const void *second)
{
    const struct entry *a = first;
    const struct entry *b = second;
    int order = strcmp(a->client.name, b->client.name);

    if (order != 0)
        return order;
    return ASN1_TIME_compare(X509_get0_notBefore(a->cert), X509_get0_notBefore(b->cert));
}

static void fetch_entries(struct login *login)
{
    static struct key_list objects;
    const struct key_selector selector = {.wants_certificates = true};

    cli_exit_on_failure(key_find_with_login(login, &selector, &objects));
    entries = km_calloc(objects.n, sizeof(*entries));

    for (size_t i = 0; i < objects.n; i++) {
        struct entry entry = {.object = objects.keys[i], certificate_decode(objects.keys[i])};
        char label[KMIP_CLIENT_LABEL_SIZE];

        if (entry.cert && kmip_client_of(entry.cert, &entry.client) &&
            km_bytes_equal(entry.object->label,
                           km_text_bytes(kmip_client_label(entry.client.name, label)))) {
            serial_of(entry.cert, entry.serial);
            entries[n_entries++] = entry;
        } else {
            X509_free(entry.cert);
        }
    }

    qsort(entries, n_entries, sizeof(*entries), compare_entries);
}

/* --- add --- */

enum { CA_FILE, CERTIFICATE_FILE, KEY_FILE, COMBINED_FILE };

static struct {
    const char *name;
    mode_t mode;
    BIO *pem;
    char path[PATH_MAX];
} files[] = {
    [CA_FILE] = {"ca.pem", .mode = 0644},
    [CERTIFICATE_FILE] = {"client.crt", .mode = 0644},
    [KEY_FILE] = {"client.key", .mode = 0600},
    [COMBINED_FILE] = {"client.pem", .mode = 0600},
};

static struct {
    const char *name;
    const char *name_space;
    const char *out;
    unsigned days;
    bool renews;

    /* This file keeps the key from before the client is admitted until `files` are complete. */
    char pending[PATH_MAX];
    struct kmip_credential credential;
} job = {.days = KMIP_DEFAULT_DAYS};

static bool is_of_this_client(const struct entry *entry)
{
    return strcmp(entry->client.name, job.name) == 0;
}

/* Takes the key and the certificate that an interrupted command has admitted, if there are any. */
static bool resume(void)
{
    static STACK_OF(X509) * pending;
    struct km_error error = {0};

    if (pki_read_certs(job.pending, &pending, &error) != KM_OK)
        return false;

    EACH_ENTRY (entry)
        if (is_of_this_client(entry) && X509_cmp(entry->cert, sk_X509_value(pending, 0)) == 0)
            job.credential.cert = entry->cert;

    if (job.credential.cert && pki_read_key(job.pending, &job.credential.key, &error) != KM_OK)
        cli_exit(cli_fail(CLI_FAILED, &error));
    return job.credential.cert != NULL;
}

static void choose_namespace(bool is_resumed)
{
    bool exists = false;

    EACH_ENTRY (entry) {
        if (!is_of_this_client(entry))
            continue;

        if (!job.renews && !is_resumed)
            cli_exit(KM_LOG_FAILURE(CLI_CONFLICT,
                                    "client '%s' exists already; choose another name, or add "
                                    "--renew to give it a new certificate",
                                    job.name));
        if (job.name_space && strcmp(job.name_space, entry->client.name_space) != 0)
            cli_exit(KM_LOG_FAILURE(CLI_CONFLICT,
                                    "client '%s' has a certificate for namespace '%s'; keep that "
                                    "namespace, or revoke the certificate first",
                                    job.name, entry->client.name_space));

        job.name_space = entry->client.name_space;
        exists = true;
    }

    if (job.renews && !exists)
        cli_exit(KM_LOG_FAILURE(CLI_NOT_FOUND,
                                "there is no client '%s' to renew; see `keymoot kmip list`, or "
                                "omit --renew",
                                job.name));
    if (!job.name_space)
        job.name_space = job.name;
}

static void prepare_files(X509 *ca)
{
    files[CA_FILE].pem = identity_certificate_pem(ca);
    files[CERTIFICATE_FILE].pem = identity_certificate_pem(job.credential.cert);
    files[KEY_FILE].pem = identity_key_pem(job.credential.key);

    BIO *both = files[COMBINED_FILE].pem = BIO_new(BIO_s_secmem());
    km_check_allocation(
        both && PEM_write_bio_X509(both, job.credential.cert) == 1 &&
        PEM_write_bio_PKCS8PrivateKey(both, job.credential.key, NULL, NULL, 0, NULL, NULL) == 1);

    for (size_t i = 0; i < KM_COUNT(files); i++)
        if (access(kmip_path(job.out, files[i].name, "", files[i].path), F_OK) == 0 &&
            !setup_file_equals(files[i].path, identity_bio_bytes(files[i].pem)))
            cli_exit(KM_LOG_FAILURE(CLI_REFUSED, "%s exists already; choose another --out",
                                    files[i].path));
}

static void write_file(const char *path, mode_t mode, BIO *pem)
{
    const ProtobufCBinaryData content = identity_bio_bytes(pem);
    struct km_error error = {0};

    if (setup_file_equals(path, content))
        return;

    if (km_directory_create(job.out, &error) != KM_OK ||
        km_file_write(path, mode, content.data, content.len, KM_FILE_CREATE, &error) != KM_OK)
        cli_exit(cli_fail(CLI_FAILED, &error));
}

static void admit(struct login *login)
{
    char label[KMIP_CLIENT_LABEL_SIZE];
    struct key_template template;

    unlink(job.pending);
    write_file(job.pending, 0600, files[COMBINED_FILE].pem);

    kmip_client_label(job.name, label);
    key_template_init(&template);
    key_template_add(&template, CKA_LABEL, label, strlen(label));
    key_template_add_bool(&template, CKA_PRIVATE, true);
    cli_exit_on_failure(certificate_create(login, &template, job.credential.cert, NULL /* old */));
}

/* A name that was used before gives access to its keys, which may not be intended. */
static void report_sharing(struct login *login)
{
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};
    const char *last = "";

    EACH_ENTRY (entry) {
        if (is_of_this_client(entry) || strcmp(entry->client.name_space, job.name_space) != 0 ||
            strcmp(entry->client.name, last) == 0)
            continue;

        last = entry->client.name;
        km_print(stdout, "It shares all its keys with client '%s'.\n", last);
    }

    body.key_namespace = (char *)job.name_space;
    body.max = 1;
    if (login_try_call(login, &request, false /* is_change */, &reply, &error) != CLI_OK)
        km_log(KM_LOG_WARN, "cannot search namespace '%s': %s", job.name_space, error.reason);
    else if (reply->result_case == KMW__REPLY__RESULT_OBJECTS && reply->objects->n_objects > 0)
        km_print(stdout, "The namespace already has keys, which this client can now fetch.\n");
}

static void print_added(void)
{
    char serial[SERIAL_SIZE];
    char end[PKI_TIME_SIZE];

    pki_format_time(X509_get0_notAfter(job.credential.cert), end);
    km_result_set("name=%s namespace=%s serial=%s expires=%s directory=%s", job.name,
                  job.name_space, serial_of(job.credential.cert, serial), end, job.out);
    km_print(stdout,
             "Move the files in %s to the client:\n"
             "  ca.pem                  the CA that verifies the gateways\n"
             "  client.crt, client.key  its certificate and its private key\n"
             "  client.pem              both in one file, as MongoDB takes them\n"
             "Client '%s' is admitted to namespace '%s' until %.10s.\n",
             job.out, job.name, job.name_space, end);

    EACH_ENTRY (entry)
        if (is_of_this_client(entry) && entry->cert != job.credential.cert)
            km_print(stdout,
                     "Once it uses the new files, revoke its old certificate with "
                     "`keymoot kmip revoke %s --token %s --serial %s`.\n",
                     job.name, cli_options.token, entry->serial);
}

enum cli_exit cli_kmip_add(void)
{
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &job.name, "NAME", .help = "the client's name", .is_required = true},
        {"out", KM_OPT_PATH, &job.out, "DIR", .help = "the directory for its files",
         .is_required = true},
        {"namespace", KM_OPT_TEXT, &job.name_space, "NAME",
         .help = "clients with the same namespace share all keys (default: the client's name)"},
        {"renew", KM_OPT_FLAG, &job.renews, NULL,
         .help = "give an existing client another certificate; the old one works until revoked"},
        KMIP_DAYS_OPTION(&job.days),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Writes ca.pem, client.crt, client.key and client.pem, and never replaces a file. All "
        "gateways of the token accept the client at once. Repeat the command if it is interrupted. "
        "It requires a client certificate, such as a gateway's, and the user PIN.",
        "ceph --token kmip --out ceph",
    };
    struct kmip_client subject;

    cli_parse(&usage);
    if (!km_is_name(job.name) || (job.name_space && !km_is_name(job.name_space)))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid name or namespace: expected " KM_NAME_SYNTAX);

    struct login *login = signer_connect();
    X509 *ca = kmip_ca_find(login);
    if (!ca)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "token '%s' has no KMIP CA, or the policy hides it from this "
                              "identity; run `keymoot kmip setup` on a gateway first",
                              cli_options.token);

    kmip_path(job.out, job.name, ".pending", job.pending);
    fetch_entries(login);

    bool is_resumed = resume();
    choose_namespace(is_resumed);
    snprintf(subject.name, sizeof(subject.name), "%s", job.name);
    snprintf(subject.name_space, sizeof(subject.name_space), "%s", job.name_space);

    if (!is_resumed)
        kmip_ca_issue(&subject, NULL /* alt_names */, job.days, &job.credential);
    prepare_files(ca);
    if (!is_resumed)
        admit(login);

    for (size_t i = 0; i < KM_COUNT(files); i++)
        write_file(files[i].path, files[i].mode, files[i].pem);

    print_added();
    if (!job.renews)
        report_sharing(login);

    unlink(job.pending);
    return CLI_OK;
}

/* --- revoke --- */

static bool is_selected(const struct entry *entry, const char *name, const char *serial)
{
    return strcmp(entry->client.name, name) == 0 &&
           (!serial || strcasecmp(entry->serial, serial) == 0);
}

static enum cli_exit revoke_entry(struct login *login, const struct entry *entry)
{
    struct km_error error = {0};
    uint64_t erase_ms = 0; /* waiting periods do not apply to certificates */

    enum cli_exit code =
        key_request_destroy(login, key_reference(entry->object->id, 0 /* version */),
                            false /* cancels */, &erase_ms, &error);
    if (code != CLI_OK)
        return cli_fail_in(code, &error, "cannot revoke certificate %s", entry->serial);

    km_result_append("revoked", "name=%s serial=%s", entry->client.name, entry->serial);
    km_print(stdout, "Revoked certificate %s.\n", entry->serial);
    return CLI_OK;
}

enum cli_exit cli_kmip_revoke(void)
{
    const char *name = NULL;
    const char *serial = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &name, "NAME", .help = "the client's name", .is_required = true},
        {"serial", KM_OPT_TEXT, &serial, "HEX",
         .help = "only this certificate, as in `keymoot kmip list` (default: all)"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "All gateways refuse the certificates at once, also on open connections. The client's keys "
        "are kept, and a later client of its namespace can fetch them. The command requires a "
        "client certificate and the user PIN, or an officer certificate.",
        "ceph --token kmip",
    };
    enum cli_exit code = CLI_OK;
    size_t n_selected = 0;
    size_t n_left = 0;

    cli_parse(&usage);

    struct login *login = login_connect();
    fetch_entries(login);

    EACH_ENTRY (entry) {
        if (is_selected(entry, name, serial))
            n_selected++;
        else if (is_selected(entry, name, NULL /* serial */))
            n_left++;
    }

    if (n_selected == 0)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "token '%s' has no %s '%s', or the policy hides it from this "
                              "identity; see `keymoot kmip list`",
                              cli_options.token, serial ? "such certificate of" : "client", name);

    km_print(stdout, "Certificates of client '%s' to revoke: %zu of %zu.\nIts keys are kept%s.\n",
             name, n_selected, n_selected + n_left,
             n_left == 0 ? ", but it can no longer fetch them" : "");
    cluster_confirm_or_exit("Revoke?");

    /* Continue after a refusal, so that one run asks for all approvals. */
    EACH_ENTRY (entry) {
        if (!is_selected(entry, name, serial))
            continue;

        enum cli_exit result = revoke_entry(login, entry);
        if (result != CLI_OK)
            code = result;
    }

    return code;
}

/* --- list --- */

static const char *status_of(const struct entry *entry, const X509 *ca)
{
    if (!ca || !certificate_has_signed(ca, entry->cert))
        return "other CA";
    return certificate_status(entry->cert);
}

enum cli_exit cli_kmip_list(void)
{
    static const struct cli_column columns[] = {
        {"NAME", "name"},       {"NAMESPACE", "namespace"}, {"STATUS", "status"},
        {"EXPIRES", "expires"}, {"SERIAL", "serial"},       {0},
    };
    const struct cli_usage usage = {
        NULL,
        "Prints a row for each certificate, a client's oldest first, and warns of those that "
        "expire soon. The command requires a client certificate and the user PIN, or an "
        "administrator's certificate.",
        "--token kmip",
    };

    cli_parse(&usage);

    struct login *login = login_connect();
    const X509 *ca = kmip_ca_find(login);
    fetch_entries(login);

    struct cli_table *table = cli_table_new("clients", columns, cli_options.is_json);
    EACH_ENTRY (entry) {
        const char *status = status_of(entry, ca);
        char end[PKI_TIME_SIZE];

        cli_table_cell(table, "%s", entry->client.name);
        cli_table_cell(table, "%s", entry->client.name_space);
        cli_table_cell(table, "%s", status);
        cli_table_cell(table, cli_options.is_json ? "%s" : "%.10s",
                       pki_format_time(X509_get0_notAfter(entry->cert), end));
        cli_table_cell(table, "%s", entry->serial);

        if (strcmp(status, "expiring") == 0 || strcmp(status, "expired") == 0)
            km_log(KM_LOG_WARN, "a certificate of client '%s' is %s; " KMIP_RENEWAL_REMEDY,
                   entry->client.name, status, entry->client.name);
    }

    if (n_entries == 0)
        km_print(stdout, "This identity sees no KMIP client in token '%s'.\n", cli_options.token);

    cli_table_print(table);
    cli_table_free(table);
    return CLI_OK;
}
