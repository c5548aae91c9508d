/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki install: puts each of a CA's answers where its private key is. A certificate replaces
 * another only if it has the same identity and the machine's CA file accepts it. The certificate of
 * a new identity also gets a configuration, which is written last. Main thread.
 */
#include "config.h"

#include "cli/core/input.h"
#include "cli/pki/credentials.h"
#include "cli/pki/invitation.h"
#include "common/program/client/server_list.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <assert.h>
#include <errno.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

struct job {
    /* The options: */
    struct credentials list;
    const char *source;
    const char *ca;
    const char *server;
    bool ignores_others;

    STACK_OF(X509) * answers; /* with their intermediate CAs */
};

/* --- the answers --- */

/* Takes `file`, which is NULL if `path` could not be opened. */
static enum cli_exit add_answers(struct job *job, BIO *file, const char *path)
{
    if (!file)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", path, strerror(errno));

    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = pki_parse_certs(file);

    km_check_allocation(
        X509_add_certs(job->answers, certs, X509_ADD_FLAG_UP_REF | X509_ADD_FLAG_NO_DUP) == 1);
    BIO_free(file);
    return CLI_OK;
}

static enum cli_exit read_answers(struct job *job)
{
    KM_CLEANUP(globfree) glob_t paths = {0};

    assert(job->source); /* the operand is required */
    km_check_allocation((job->answers = sk_X509_new_null()) != NULL);
    if (strcmp(job->source, "-") != 0 && !pki_list_files(job->source, "*", &paths))
        return CLI_FAILED;

    if (paths.gl_pathc == 0) { /* not a directory with files */
        KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

        KM_TRY(cli_input_read(job->source, CLI_PEM_FILE_MAX, &text));
        return add_answers(job, BIO_new_mem_buf(text.data, (int)text.len),
                           cli_input_name(job->source));
    }

    for (size_t i = 0; i < paths.gl_pathc; i++)
        KM_TRY(add_answers(job, BIO_new_file(paths.gl_pathv[i], "re"), paths.gl_pathv[i]));
    return CLI_OK;
}

/* True if the answers also have a newer certificate for the identity and key `id`. */
static bool is_superseded(const struct job *job, const struct km_identity *id)
{
    struct km_identity other;

    for (int i = 0; i < sk_X509_num(job->answers); i++)
        if (km_identity_of(sk_X509_value(job->answers, i), &other) == KM_OK &&
            strcmp(other.uri, id->uri) == 0 &&
            memcmp(other.tls_key, id->tls_key, KM_TLS_KEY_LEN) == 0 &&
            other.not_before > id->not_before)
            return true;

    return false;
}

/* Writes `cert` and its chain to `path`. An existing file keeps its owner and mode. */
static enum km_err write_chain(const struct job *job, X509 *cert, const char *ca, const char *path,
                               struct km_error *error)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    KM_CLEANUP(km_bio_freep) BIO *pem = NULL;
    char expiry[PKI_TIME_SIZE];

    if (pki_build_chain(ca, cert, job->answers, &pem, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_IDENTITY,
                               "%s" KM_REMEDY "the CA must be in %s, and must keep the request's "
                               "extensions; see docs/reference/certificates.md",
                               error->cause, ca);

    enum km_err err = pki_file_open(&file, path, error);
    if (err && err != KM_ERR_NOT_FOUND)
        return err;
    if (!err && memmem(file.data, file.len, "PRIVATE KEY", strlen("PRIVATE KEY")))
        return km_fail(error, KM_ERR_EXISTS,
                       "%s also contains a private key" KM_REMEDY "move it to its own file", path);

    KM_TRY(pki_file_write(&file, 0644, identity_bio_bytes(pem), error));

    printf("Installed %s, valid until %s.\n", path,
           pki_format_time(X509_get0_notAfter(cert), expiry));
    km_result_append("installed", "certificate=%s expires=%s", path, expiry);
    return KM_OK;
}

/* --- a new identity --- */

static bool has_key(const struct pki_paths *paths, X509 *cert)
{
    struct km_error error = {0};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

    if (km_file_exists(paths->key) && pki_read_key(paths->key, &key, &error) != KM_OK)
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
    return key && X509_check_private_key(cert, key) == 1;
}

static enum km_err copy_file(const char *from, const char *to, struct km_error *error)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    KM_TRY(km_file_read(from, CLI_PEM_FILE_MAX, &text, &len, error));
    return km_file_write(to, 0644, text, len, KM_FILE_CREATE, error);
}

static enum km_err write_conf(const char *path, const struct km_identity *id,
                              Kmw__Server *const *servers, size_t n, struct km_error *error)
{
    struct pki_paths names;

    KM_TRY(pki_paths_init(&names, NULL, id->name, error));

    const struct client_settings settings = {
        .comment = "Written by `keymoot pki install`. `keymoot renew` updates the servers.",
        .cluster = id->cluster,
        .certificate = names.cert,
        .key = names.key,
        .ca = "ca.crt",
        .servers = servers,
        .n_servers = n,
    };
    return pki_write_text(path, client_settings_format(&settings), error);
}

/* Asks the server of --server for the members, with a configuration in the file `pending`. */
static enum km_err fetch_members(const struct job *job, const struct km_identity *id,
                                 const char *pending, Kmw__Reply **ret, struct km_error *error)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    Kmw__Server server = KMW__SERVER__INIT;
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    const char *sign = job->server ? strchr(job->server, '=') : NULL;
    char name[KM_NAME_MAX + 2] = "";

    if (sign)
        snprintf(name, sizeof(name), "%.*s", (int)(sign - job->server), job->server);
    if (!sign || !km_is_name(name) || !km_is_address(sign + 1))
        return km_fail(error, KM_ERR_ARG,
                       "its configuration needs a server" KM_REMEDY "add --server NAME=HOST:PORT");

    server.name = server.zone = name;
    server.address = (char *)(sign + 1);

    KM_TRY(write_conf(pending, id, (Kmw__Server *[]){&server}, 1, error));
    if (cluster_open(pending, 0 /* timeout_s */, &client) != CLI_OK ||
        CLI_LOGGED(cluster_try_call, client, &request, ret) != CLI_OK ||
        (*ret)->server_list->n_servers == 0)
        return km_fail(error, KM_ERR_NET,
                       "server %s did not list the members" KM_REMEDY
                       "repeat this with a --server that works",
                       name);
    return KM_OK;
}

/* Prepares the configuration in the file `pending`, and copies it to `path`. */
static enum km_err configure(const struct job *job, const struct km_identity *id, const char *path,
                             const char *pending, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(fetch_members(job, id, pending, &reply, error));
    KM_TRY(
        write_conf(pending, id, reply->server_list->servers, reply->server_list->n_servers, error));

    /* Add the keys of removed servers before `path` exists, because a repeated command leaves that
     * file alone. */
    if (server_list_update(pending, true /* is_new */) != CLI_OK)
        return km_fail(error, KM_ERR_IO, "%s was not written" KM_REMEDY "repeat this command",
                       path);
    KM_TRY(copy_file(pending, path, error));

    printf("To act as %s:\n  export KEYMOOT_CONF=%s\n", id->who, path);
    km_result_append("configurations", "identity=%s config=%s", id->who, path);
    return KM_OK;
}

static enum km_err set_up(const struct job *job, X509 *cert, const struct km_identity *id,
                          const struct pki_paths *paths, struct km_error *error)
{
    char ca[PKI_PATH_MAX];
    char config[PKI_PATH_MAX];
    char pending[PKI_PATH_MAX + 16];

    snprintf(ca, sizeof(ca), "%s/ca.crt", job->list.dir);
    bool has_ca = km_file_exists(ca);
    if (!has_ca && !job->ca)
        return km_fail(error, KM_ERR_NOT_FOUND,
                       "%s does not exist" KM_REMEDY "name the CA's certificate with --ca", ca);

    KM_TRY(write_chain(job, cert, has_ca ? ca : job->ca, paths->cert, error));
    if (!has_ca)
        KM_TRY(copy_file(job->ca, ca, error));
    if (id->role == KM_ROLE_SERVER || id->role == KM_ROLE_CUSTODIAN)
        return KM_OK;

    snprintf(config, sizeof(config), "%s/%s.conf", job->list.dir, id->name);
    snprintf(pending, sizeof(pending), "%s.pending", config);

    enum km_err err = configure(job, id, config, pending, error);
    remove(pending);
    return err;
}

/* --- the command --- */

/* True if --run takes the certificate to where it may belong. */
static bool is_for_listed_server(const struct credentials *list, const struct km_identity *id)
{
    for (size_t i = 0; list->run && i < list->conf.n_servers; i++)
        if (id->role == KM_ROLE_CUSTODIAN ||
            (id->role == KM_ROLE_SERVER && strcmp(list->conf.servers[i].name, id->name) == 0))
            return true;

    return false;
}

static enum km_err install_answer(const struct job *job, X509 *cert, const struct km_identity *id,
                                  struct km_error *error)
{
    const struct credentials *list = &job->list;
    struct pki_paths paths;
    bool is_installed = false;
    bool is_own_server = false;
    bool is_key_in_use = false;

    for (size_t i = 0; i < list->n; i++) {
        const struct credential *item = &list->items[i];
        bool has_same_key = memcmp(item->identity.tls_key, id->tls_key, KM_TLS_KEY_LEN) == 0;
        bool has_same_name = strcmp(item->identity.uri, id->uri) == 0;

        is_key_in_use |= has_same_key;
        is_own_server |= has_same_name && id->role == KM_ROLE_SERVER;
        is_installed |= has_same_key && has_same_name;
        if (has_same_key && has_same_name)
            KM_TRY(write_chain(job, cert, item->ca, item->paths.cert, error));
    }

    if (is_installed)
        return KM_OK;
    if (is_key_in_use)
        return km_fail(error, KM_ERR_IDENTITY,
                       "its key belongs to another identity" KM_REMEDY
                       "the CA must keep the request's URI");
    if (pki_paths_init(&paths, list->dir, id->name, error) == KM_OK && has_key(&paths, cert))
        return set_up(job, cert, id, &paths, error);

    /* Another machine may have the key, unless the certificate is for this machine's server. */
    if (!is_own_server && (job->ignores_others || is_for_listed_server(list, id)))
        return KM_OK;

    return km_fail(error, KM_ERR_NOT_FOUND,
                   "its private key is not in %s" KM_REMEDY
                   "use the --dir and --run of `keymoot pki request`",
                   list->dir);
}

/* Continues after a failure, so that one certificate or server does not hold up the others. */
static enum cli_exit install_all(const struct job *job)
{
    enum cli_exit code = CLI_OK;
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());
    size_t n = 0;

    for (int i = 0; i < sk_X509_num(job->answers); i++) {
        X509 *cert = sk_X509_value(job->answers, i);
        struct km_error error = {0};
        struct km_identity id;
        char subject[256];

        km_check_allocation(text && PEM_write_bio_X509(text, cert) == 1);

        bool is_ca = X509_check_ca(cert) != 0;
        bool has_identity = km_identity_of(cert, &id) == KM_OK;
        if (is_ca && !has_identity) /* part of a chain */
            continue;

        n++;
        if (is_ca || !has_identity)
            code = KM_LOG_FAILURE(
                CLI_FAILED,
                "cannot install %s: it must have the request's spiffe:// URI, and must not be a "
                "CA" KM_REMEDY "ask for another",
                X509_NAME_oneline(X509_get_subject_name(cert), subject, sizeof(subject)));
        else if (!is_superseded(job, &id) && install_answer(job, cert, &id, &error) != KM_OK)
            code = cli_fail_in(CLI_FAILED, &error, "cannot install %s", id.who);
    }

    if (n == 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot read the certificate of an identity from %s" KM_REMEDY
                              "check the name, and ask the CA for PEM files",
                              job->source);

    for (size_t i = 0; job->list.run && i < job->list.conf.n_servers; i++) {
        printf("On server %s:\n", job->list.conf.servers[i].name);
        if (credentials_run(&job->list, i, "install - --ignore-others", text, NULL) != CLI_OK)
            code = CLI_FAILED;
    }

    return code;
}

enum cli_exit cli_pki_install(void)
{
    struct job job = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &job.source, "FILE",
         .help = "the CA's answers: a PEM file, a directory of them, or - for standard input",
         .is_required = true},
        CREDENTIALS_OPTIONS(&job.list),
        {"ignore-others", KM_OPT_FLAG, &job.ignores_others, NULL,
         .help = "skip certificates whose keys are on other machines"},
        {"ca", KM_OPT_TEXT, &job.ca, "FILE",
         .help = "for a new identity: the CA's certificate, unless DIR/ca.crt exists"},
        {"server", KM_OPT_TEXT, &job.server, "NAME=ADDRESS",
         .help = "for a new identity: any server of the cluster"},
        {0},
    };

    cli_parse(options,
              "The command checks each certificate, and installs it with its intermediate CAs "
              "wherever its key is in use. No process needs a restart. For a key from `keymoot pki "
              "request ROLE/NAME`, it also writes the configuration DIR/NAME.conf. Repeat the "
              "command if it is interrupted.",
              "dora.crt --dir ~/keymoot --ca ca.crt --server a=192.0.2.1:7000");

    km_result_merge(json_pack("{s:[], s:[]}", "installed", "configurations"));
    enum cli_exit code = read_answers(&job);
    if (code == CLI_OK)
        code = credentials_read(&job.list);
    if (code == CLI_OK)
        code = install_all(&job);

    sk_X509_pop_free(job.answers, X509_free);
    credentials_fini(&job.list);
    return code;
}
