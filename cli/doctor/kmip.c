/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` for a KMIP gateway. Unlike the others, it sends its own requests,
 * because they need the gateway's login. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "cli/client/certificate.h"
#include "cli/client/login.h"
#include "cli/pki/pki.h"
#include "common/net/kmip_tls.h"
#include "common/util/conf.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/wire/handshake.h"

#include <openssl/err.h>
#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#define DEFAULT_ADDRESS "127.0.0.1:" KMIP_PORT
#define ISSUE_REMEDY                                                                          \
    "run `keymoot kmip issue NAME --ca-dir DIR --host HOST` with all its hosts, and install " \
    "the new " KMIP_CERTIFICATE_FILE

/* What keymoot-kmip.service reads from the optional kmip.env. */
struct settings {
    const char *token;
    const char *address;
};

static const struct km_conf_row setting_rows[] = {
    {"default", "TOKEN", KM_CONF_STRING, .offset = offsetof(struct settings, token)},
    {"default", "LISTEN", KM_CONF_STRING, .offset = offsetof(struct settings, address)},
    {0},
};

/* Writes DIR/NAMESUFFIX and returns `ret`. Exits if the path is too long. */
static const char *path_of(const char *dir, const char *name, const char *suffix,
                           char ret[PATH_MAX])
{
    if (snprintf(ret, PATH_MAX, "%s/%s%s", dir, name, suffix) >= PATH_MAX)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE,
                                "the directory's path is too long" KM_REMEDY "choose another"));
    return ret;
}

/* Returns NULL unless this machine has a gateway. */
static const char *find_dir(const struct doctor *doctor)
{
    char path[PATH_MAX];

    if (access(path_of(doctor->dir, KMIP_CERTIFICATE_FILE, "", path), F_OK) == 0)
        return doctor->dir;
    if (strcmp(doctor->dir, CLI_CONF_DIR) == 0 &&
        access(KMIP_DIR "/" KMIP_CERTIFICATE_FILE, F_OK) == 0)
        return KMIP_DIR;
    return NULL;
}

/* The servers warn of the clients' certificates. */
static void check_expiry(struct doctor *doctor, const X509 *own)
{
    const char *status = certificate_status(own);
    char end[PKI_TIME_SIZE];

    if (strcmp(status, "valid") == 0)
        return;

    doctor_add(doctor, strcmp(status, "expiring") == 0 ? DOCTOR_WARNING : DOCTOR_ERROR,
               "the gateway's certificate is %s (its last day is %.10s)", status,
               pki_format_time(X509_get0_notAfter(own), end));
    doctor_remedy(doctor, ISSUE_REMEDY);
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

/* The servers say that a made-up client is not admitted only to a gateway that may relay. */
static void check_token(struct doctor *doctor, const char *dir, const char *token)
{
    static char config[PATH_MAX];
    static const uint8_t zeros[KM_TLS_KEY_LEN];
    Kmw__KmipClient client = KMW__KMIP_CLIENT__INIT;
    Kmw__KmipConnect body = KMW__KMIP_CONNECT__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {.cause = "its configuration or its PIN file is unusable"};
    struct login *login = NULL;
    char pin_file[PATH_MAX];

    client.name = (char *)"doctor";
    client.key = km_bytes(zeros, KM_TLS_KEY_LEN);
    client.address = km_bytes(zeros, KM_ADDRESS_LEN);

    /* The PIN goes only to the cluster that the unit would use. */
    cli_options.config = path_of(dir, "client.conf", "", config);

    if (login_open(token, path_of(dir, token, ".pin", pin_file), &login) == CLI_OK) {
        login_act_for(&client);
        (void)login_try_call(login, &request, false /* is_change */, NULL, &error);
        login_act_for(NULL);
    }

    if (error.rv != CKR_USER_TYPE_INVALID) {
        doctor_add(doctor, DOCTOR_ERROR, "the gateway cannot use token '%s': %s", token,
                   KM_ERROR_TEXT(&error));
        doctor_remedy(doctor, "check %s and %s, and that the policy allows it `relay`", config,
                      pin_file);
    }

    login_close(login);
}

static void check_gateway(struct doctor *doctor, const char *dir)
{
    static struct settings settings;
    struct km_error error = {0};
    char path[PATH_MAX];
    SSL_CTX *tls = NULL;

    if (km_file_exists(path_of(dir, "kmip.env", "", path)) &&
        km_conf_read(path, setting_rows, &settings, &error) != KM_OK) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&error));
        doctor_remedy(doctor, "keep only the lines TOKEN=LABEL and LISTEN=HOST:PORT in %s", path);
        return;
    }

    if (kmip_tls_load(path_of(dir, KMIP_CERTIFICATE_FILE, "", path), &tls, &error) != KM_OK) {
        doctor_add(doctor, DOCTOR_ERROR, "%s", KM_ERROR_TEXT(&error));
        doctor_remedy(doctor, ISSUE_REMEDY);
        return;
    }

    const X509 *own = SSL_CTX_get0_certificate(tls);
    const char *token = settings.token ? settings.token : "kmip";

    check_expiry(doctor, own);
    check_listener(doctor, settings.address ? settings.address : DEFAULT_ADDRESS, own);
    check_token(doctor, dir, token);
    SSL_CTX_free(tls);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the gateway completes a TLS handshake, may relay in token '%s', and its "
                   "certificate does not expire soon",
                   token);
}

void doctor_check_kmip(struct doctor *doctor)
{
    const char *dir = find_dir(doctor);
    struct stat st;

    if (!dir)
        return;

    /* The gateway's user could link its files to any secret of root. */
    if (stat(dir, &st) != 0 || st.st_uid != geteuid()) {
        doctor_add(doctor, DOCTOR_SKIPPED, "only the owner of %s can check the gateway", dir);
        doctor_remedy(doctor, KMIP_DOCTOR_REMEDY, KM_SHELL_WORD(dir));
        return;
    }

    check_gateway(doctor, dir);
}
