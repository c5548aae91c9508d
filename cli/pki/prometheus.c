/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes Prometheus's list of targets (file_sd_configs) and its ca_file, both of which it reloads.
 * The monitoring ports' certificates are self-signed, so they are fetched from the client ports,
 * whose certificates the CA has issued. Main thread.
 */
#include "cli/pki/prometheus.h"

#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <openssl/pem.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define SERVERS_DIR "servers"

static const char *path_of(const char *name, char ret[PATH_MAX])
{
    return km_path_beside(cluster_find_config(cli_options.config), name, ret);
}

bool prometheus_is_set_up(void)
{
    char path[PATH_MAX];

    return km_file_exists(path_of(SERVERS_DIR, path)) &&
           km_file_exists(path_of("metrics.crt", path));
}

static enum km_err write_server_file(const Kmw__Server *server, const char *suffix, BIO *text,
                                     struct km_error *error)
{
    char name[KM_NAME_MAX + 32];
    char path[PATH_MAX];

    snprintf(name, sizeof(name), SERVERS_DIR "/%s.%s", server->name, suffix);
    return pki_write_text(path_of(name, path), text, error);
}

/* Returns the text of a file for file_sd_configs. A port on all addresses is reached at the host of
 * the client port. */
static BIO *format_target(const Kmw__Server *server, const char *http_address)
{
    const char *host = km_is_wildcard_address(http_address) ? server->address : http_address;
    json_auto_t *groups = json_pack("[{s:[s#+]}]", "targets", host,
                                    (int)(strrchr(host, ':') - host), strrchr(http_address, ':'));
    KM_CLEANUP(km_freep) char *json = json_dumps(groups, 0);
    BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(json && text && BIO_printf(text, "%s\n", json) > 0);
    return text;
}

static enum km_err update_server(const Kmw__Server *server, struct km_error *error)
{
    Kmw__Metrics body = KMW__METRICS__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (!km_is_name(server->name) || !km_is_address(server->address))
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    body.wants_endpoint = true;
    if (cluster_try_call_server(server, &request, &reply, error) != CLI_OK)
        return KM_ERR_NET;

    const Kmw__MetricsReply *endpoint = reply->metrics;
    KM_CLEANUP(km_x509_freep)
    X509 *cert = pki_parse_cert(endpoint->http_certificate.data, endpoint->http_certificate.len);
    if (!cert || !km_is_address(endpoint->http_address))
        return km_fail(error, KM_ERR_CONF,
                       "it serves no metrics to other machines" KM_REMEDY
                       "set http_address in its server.conf to an address other than loopback, and "
                       "restart it");

    KM_TRY(write_server_file(server, "crt", identity_certificate_pem(cert), error));
    return write_server_file(server, "json", format_target(server, endpoint->http_address), error);
}

/* Removes the files of former members, and joins the certificates of the others. */
static enum km_err collect_certificates(const Kmw__ClusterStatusReply *status,
                                        struct km_error *error)
{
    KM_CLEANUP(globfree) glob_t files = {0};
    KM_CLEANUP(km_bio_freep) BIO *all = BIO_new(BIO_s_mem());
    char path[PATH_MAX];

    km_check_allocation(all != NULL);
    if (!pki_list_files(path_of(SERVERS_DIR, path), "*.{crt,json}", &files))
        return km_fail(error, KM_ERR_IO, "cannot list %s", path);

    for (size_t i = 0; i < files.gl_pathc; i++) {
        const char *file = files.gl_pathv[i];
        const char *start = strrchr(file, '/') + 1;
        const char *suffix = strrchr(start, '.');
        KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
        char name[KM_NAME_MAX + 1];

        snprintf(name, sizeof(name), "%.*s", (int)(suffix - start), start);
        if (!cluster_is_member(status, name)) {
            unlink(file);
        } else if (strcmp(suffix, ".crt") == 0) {
            KM_TRY(pki_read_certs(file, &certs, error));
            km_check_allocation(PEM_write_bio_X509(all, sk_X509_value(certs, 0)) == 1);
        }
    }

    return pki_write_text(path_of("metrics.crt", path), KM_TAKE(all), error);
}

enum cli_exit prometheus_update(void)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};
    enum cli_exit code = CLI_OK;
    char dir[PATH_MAX];

    KM_TRY(cluster_fetch_status(cluster_connect(), &reply));

    const Kmw__ClusterStatusReply *status = reply->cluster_status;
    if (!status->lease_valid)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "Prometheus's targets stay as they are, because no server that "
                              "answers has a lease" KM_REMEDY "see `keymoot cluster status`");

    /* Prometheus may run as another user. A failure shows when the first file is written. */
    if (mkdir(path_of(SERVERS_DIR, dir), 0755) == 0)
        (void)chmod(dir, 0755);

    for (size_t i = 0; i < status->n_servers; i++)
        if (update_server(status->servers[i], &error) != KM_OK)
            code = cli_fail_in(CLI_FAILED, &error, "cannot update the target of server %s",
                               status->servers[i]->name);

    return collect_certificates(status, &error) == KM_OK ? code : cli_fail(CLI_FAILED, &error);
}
