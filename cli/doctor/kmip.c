/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` for a KMIP gateway. Unlike the others, it sends its own requests,
 * because they need the gateway's login. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "cli/kmip/ca.h"
#include "cli/client/login.h"
#include "agent/kmip/listener.h"
#include "cli/kmip/setup.h"
#include "agent/kmip/tls.h"
#include "cli/pki/pki.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/handshake.h"

#include <openssl/err.h>
#include <signal.h>
#include <unistd.h>

#define DEFAULT_ADDRESS "127.0.0.1:" KMIP_PORT
#define SETUP_REMEDY \
    "run `keymoot kmip setup --host NAME` as the gateway's user, with all its names"

/* Returns NULL unless this machine has a gateway. */
static const char *find_dir(const struct doctor *doctor)
{
    char path[PATH_MAX];

    if (access(kmip_path(doctor->dir, KMIP_ENVIRONMENT_FILE, "", path), F_OK) == 0)
        return doctor->dir;
    if (strcmp(doctor->dir, CLI_CONF_DIR) == 0 &&
        access(KMIP_DIR "/" KMIP_ENVIRONMENT_FILE, F_OK) == 0)
        return KMIP_DIR;
    return NULL;
}

/* `own` is the gateway's certificate. Returns true if it has added a result that needs a remedy. */
static bool report_status(struct doctor *doctor, const X509 *cert, const char *owner,
                          const X509 *own)
{
    const char *status =
        X509_issuer_name_cmp(cert, own) == 0 ? certificate_status(cert) : "from another CA";
    char end[PKI_TIME_SIZE];

    if (strcmp(status, "valid") == 0)
        return false;

    doctor_add(doctor, strcmp(status, "expiring") == 0 ? DOCTOR_WARNING : DOCTOR_ERROR,
               "a certificate of %s is %s (its last day is %.10s)", owner, status,
               pki_format_time(X509_get0_notAfter(cert), end));
    return true;
}

/* In TLS 1.3, the gateway proves its certificate before it can refuse a client without one. */
static void check_listener(struct doctor *doctor, const char *address, const X509 *own)
{
    SSL_CTX *context = km_handshake_context_new(TLS_client_method());
    BIO *connection = context ? BIO_new_ssl_connect(context) : NULL;
    SSL *ssl = NULL;

    km_check_allocation(connection && BIO_get_ssl(connection, &ssl) == 1);

    /* OpenSSL may write an alert to a closed connection, which must not end the report. */
    signal(SIGPIPE, SIG_IGN);

    if (BIO_set_conn_hostname(connection, address) != 1 ||
        BIO_do_connect_retry(connection, (int)cli_options.timeout_s, -1 /* default pause */) != 1) {
        doctor_add(doctor, DOCTOR_ERROR, "no gateway listens at %s", address);
        doctor_remedy(doctor, "systemctl enable --now keymoot-kmip; journalctl -u keymoot-kmip");
    } else if (X509_cmp(SSL_get0_peer_certificate(ssl), own) != 0) {
        doctor_add(doctor, DOCTOR_ERROR, "the program at %s does not use " KMIP_CERTIFICATE_FILE,
                   address);
        doctor_remedy(doctor, "systemctl restart keymoot-kmip; journalctl -u keymoot-kmip");
    }

    BIO_free_all(connection);
    SSL_CTX_free(context);
    ERR_clear_error();
}

static void check_certificates(struct doctor *doctor, const struct key_list *objects, X509 *own)
{
    bool has_ca = false;

    for (size_t i = 0; i < objects->n; i++) {
        KM_CLEANUP(km_x509_freep)
        X509 *cert = objects->keys[i]->erase_ms == 0 ? certificate_decode(objects->keys[i]) : NULL;
        struct kmip_client client;

        if (!cert)
            continue;

        has_ca |= certificate_has_signed(cert, own);
        if (kmip_client_of(cert, &client) && report_status(doctor, cert, client.name, own))
            doctor_remedy(doctor, KMIP_RENEWAL_REMEDY, client.name);
    }

    if (!has_ca) {
        doctor_add(doctor, DOCTOR_ERROR, "the gateway's CA was replaced, or the policy hides it");
        doctor_remedy(doctor, SETUP_REMEDY);
    }
}

static void check_token(struct doctor *doctor, const char *dir, const char *token, X509 *own)
{
    static char config[PATH_MAX];
    const struct key_selector selector = {.wants_certificates = true, .is_by_key = true};
    struct km_error error = {.reason = "its configuration or its PIN file is unusable"};
    KM_CLEANUP(key_list_free) struct key_list objects = {0};
    struct login *login = NULL;
    char pin_file[PATH_MAX];

    /* The PIN goes only to the cluster that the unit would use. */
    cli_options.config = kmip_path(dir, "client.conf", "", config);

    if (login_open(token, kmip_path(dir, token, ".pin", pin_file), &login) == CLI_OK &&
        key_try_find(login, &selector, &objects, &error) == CLI_OK) {
        check_certificates(doctor, &objects, own);
    } else {
        doctor_add(doctor, DOCTOR_ERROR, "the gateway cannot use token '%s': %s", token,
                   error.reason);
        doctor_remedy(doctor, "check %s, %s and the policy", config, pin_file);
    }

    login_close(login);
}

static void check_gateway(struct doctor *doctor, const char *dir)
{
    struct kmip_environment settings;
    struct km_error error = {0};
    char path[PATH_MAX];
    SSL_CTX *tls = NULL;

    if (kmip_environment_read(dir, &settings, &error) != KM_OK ||
        kmip_tls_load(kmip_path(dir, KMIP_CERTIFICATE_FILE, "", path), &tls, &error) != KM_OK) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", error.reason);
        doctor_remedy(doctor, "move the file away, and " SETUP_REMEDY);
        return;
    }

    X509 *own = SSL_CTX_get0_certificate(tls);
    if (report_status(doctor, own, "this gateway", own))
        doctor_remedy(doctor, SETUP_REMEDY);
    check_listener(doctor, settings.address ? settings.address : DEFAULT_ADDRESS, own);
    check_token(doctor, dir, settings.token, own);
    SSL_CTX_free(tls);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the gateway completes a TLS handshake, its PIN opens token '%s', and no "
                   "certificate expires soon",
                   settings.token);
}

void doctor_check_kmip(struct doctor *doctor)
{
    const char *dir = find_dir(doctor);

    if (!dir)
        return;

    if (!kmip_is_own_directory(dir)) {
        doctor_add(doctor, DOCTOR_SKIPPED, "only the owner of %s can check the gateway", dir);
        doctor_remedy(doctor, KMIP_DOCTOR_REMEDY, dir);
        return;
    }

    check_gateway(doctor, dir);
}
