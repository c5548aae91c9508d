/* SPDX-License-Identifier: Apache-2.0
 *
 * A workload's key is created once, and its certificate file is replaced in one step. Any number of
 * processes can therefore renew and use the files at the same time, and the module picks up a new
 * certificate like any other. Main thread.
 */
#include "config.h"

#include "cli/pki/workload.h"

#include "cli/core/pin.h"
#include "cli/pki/identity.h"
#include "cli/pki/pki.h"
#include "common/policy/workload.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <openssl/pem.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define PROBE_TIMEOUT_MS 2000
#define CHECK_INTERVAL_MS 5000
#define REFUSED_INTERVAL_MS 30000 /* the cluster audits refusals */
#define CHECKS_PER_LIFETIME_MIN 10

struct workload {
    const char *config;
    struct km_identity identity; /* in the certificate; zeros if there is none */
    bool is_renewed;
    struct km_client *probe; /* kept, so that repeated checks need no handshake */
    int64_t next_check_ms;   /* km_boot_ms */
    struct km_error last_error;
};

/* That of the running command. Its `config` is NULL unless it is a workload's. */
static struct workload own;

/* --- files --- */

static enum km_err read_jwt(const char *source, struct km_secret *ret, struct km_error *error)
{
    enum km_err err = pin_read_up_to(KM_JWT_MAX, "JWT", source, ret, error);

    /* A wrong path may lead to another secret, so send only what begins like JSON in base64. */
    if (!err && (ret->len < 2 || memcmp(ret->data, "ey", 2) != 0))
        return km_fail(error, KM_ERR_CONF, "%s contains no JWT; check what writes it", source);
    return err;
}

/* Unlike pki_read_key, this accepts any mode, because Kubernetes changes that for an fsGroup. */
static enum km_err read_or_create_key(const char *path, EVP_PKEY **ret, struct km_error *error)
{
    if (!km_file_exists(path)) {
        struct km_error cause = {0};
        EVP_PKEY *key = NULL;

        enum km_err err = km_issuer_generate_key(&key, error);
        if (err)
            return err;

        BIO *pem = identity_key_pem(key);
        ProtobufCBinaryData text = identity_bio_bytes(pem);

        err = km_file_write(path, 0600, text.data, text.len, KM_FILE_CREATE, &cause);
        BIO_free(pem);
        EVP_PKEY_free(key);

        /* Another process may have been first, so always use the key in the file. */
        if (err && err != KM_ERR_EXISTS)
            return km_fail(error, err, "%s; `key` needs a writable directory", cause.reason);
    }

    BIO *file = BIO_new_file(path, "re");
    if (file)
        *ret = PEM_read_bio_PrivateKey(file, NULL, NULL, (char[]){""});
    BIO_free(file);

    if (!*ret)
        return km_fail(error, KM_ERR_IO, "cannot read a private key from %s; check its owner",
                       path);
    return KM_OK;
}

/* Leaves zeros in `ret` if the file does not exist. */
static enum km_err read_identity(const char *path, struct km_identity *ret, struct km_error *error)
{
    STACK_OF(X509) *certs = NULL;
    struct km_identity identity = {0};

    *ret = identity;
    if (!km_file_exists(path))
        return KM_OK;

    enum km_err err = pki_read_certs(path, &certs, error);
    if (!err && (km_identity_of(sk_X509_value(certs, 0), &identity) || !identity.is_workload))
        err = km_fail(error, KM_ERR_EXISTS,
                      "%s is not from a JWT and was left as it is; use another directory", path);
    if (!err)
        *ret = identity;

    sk_X509_pop_free(certs, X509_free);
    return err;
}

/* Root's timer also renews for other users, who must not choose what root sends, and to whom. */
static enum km_err check_owner(const char *config, struct km_error *error)
{
    struct stat st;

    if (geteuid() == 0 && stat(config, &st) == 0 && st.st_uid != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "%s belongs to another user; run this command as that user", config);
    return KM_OK;
}

/* --- renewal --- */

static long long lifetime_s(const struct km_identity *identity)
{
    return identity->not_after - identity->not_before - KM_BACKDATE_S;
}

static void close_probe(struct workload *workload)
{
    km_client_free(workload->probe);
    workload->probe = NULL;
}

/* A certificate can end early, through a change of the policy or the master key, or a restore. An
 * application with the module cannot tell this process of that, so ask the cluster. */
static bool is_refused(struct workload *workload)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    struct km_error ignored = {0};
    struct km_client_conf conf;

    if (!workload->probe && km_client_conf_read(workload->config, &conf, NULL) == KM_OK) {
        conf.timeout_ms = PROBE_TIMEOUT_MS;
        if (km_client_new(&conf, NULL /* previous */, &workload->probe, &ignored) != KM_OK)
            km_client_conf_fini(&conf);
    }

    /* If the key is missing or does not match, a new certificate helps too. */
    if (!workload->probe)
        return true;

    /* A refusal in the handshake is reported as a timeout while another server is down, so treat
     * all failures alike. */
    return cluster_try_call(workload->probe, &request, &reply, &ignored) != CLI_OK;
}

static bool is_due(struct workload *workload)
{
    const struct km_identity *identity = &workload->identity;

    return time(NULL) >= identity->not_after - lifetime_s(identity) / 2 || is_refused(workload);
}

/* Takes the content of `conf`, unless it fails before the request. */
static enum cli_exit exchange(struct workload *workload, struct km_client_conf *conf,
                              struct km_error *error)
{
    struct km_secret jwt = KM_SECRET_EMPTY;
    enum cli_exit code = CLI_CONF;
    char path[PATH_MAX];
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    snprintf(path, sizeof(path), "%s", conf->certificate);
    if (cli_options.timeout_s != 0)
        conf->timeout_ms = conf->attempt_timeout_ms = cli_options.timeout_s * 1000;

    if (check_owner(workload->config, error) || read_jwt(conf->jwt, &jwt, error) ||
        read_or_create_key(conf->key, &key, error))
        goto out;

    code = identity_exchange(conf, km_bytes(jwt.data, jwt.len), key, &cert, NULL, error);
    if (code != CLI_OK)
        goto out;

    BIO *pem = identity_certificate_pem(cert);
    ProtobufCBinaryData text = identity_bio_bytes(pem);

    if (km_file_write(path, 0644, text.data, text.len, KM_FILE_REPLACE, error) ||
        read_identity(path, &workload->identity, error))
        code = CLI_FAILED;

    workload->is_renewed = code == CLI_OK;
    BIO_free(pem);

out:
    X509_free(cert);
    EVP_PKEY_free(key);
    km_secret_free(&jwt);
    return code;
}

/* Reads all files again, because the platform replaces the configuration and the JWT. */
static enum cli_exit renew(struct workload *workload, bool is_forced, struct km_error *error)
{
    struct km_client_conf conf = {0};
    enum cli_exit code = CLI_OK;

    if (km_client_conf_read(workload->config, &conf, error) ||
        read_identity(conf.certificate, &workload->identity, error)) {
        code = CLI_CONF;
    } else if (conf.jwt && (is_forced || is_due(workload))) {
        close_probe(workload);
        code = exchange(workload, &conf, error);
    }

    if (code != CLI_OK)
        km_error_set(error, "cannot exchange the JWT for a certificate: %s", error->reason);
    km_client_conf_fini(&conf);
    return code;
}

enum cli_exit workload_renew(const char *config, bool is_forced, struct km_identity *ret)
{
    struct workload workload = {.config = cluster_find_config(config)};
    struct km_error error = {0};

    if (cli_disable_core_dumps() != CLI_OK)
        return CLI_FAILED;

    enum cli_exit code = renew(&workload, is_forced, &error);
    close_probe(&workload);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "%s", error.reason);

    if (workload.is_renewed)
        *ret = workload.identity;
    return CLI_OK;
}

/* --- the running command's own certificate --- */

static void warn_if_new(const struct km_error *error)
{
    if (error->reason[0] != '\0' && !cluster_is_same_error(error, &own.last_error))
        km_log(KM_LOG_WARN, "%s", error->reason);
    own.last_error = *error;
}

enum cli_exit workload_prepare(bool waits)
{
    const char *config = cluster_find_config(cli_options.config);
    struct km_client_conf conf = {0};
    struct stat st;

    /* The command reports a bad configuration itself, and could not read a pipe again. */
    if (stat(config, &st) == 0 && S_ISREG(st.st_mode) &&
        km_client_conf_read(config, &conf, NULL) == KM_OK && conf.jwt) {
        own.config = config;
        pin_hide(conf.jwt);
    }

    km_client_conf_fini(&conf);
    if (!own.config)
        return CLI_OK;
    if (cli_disable_core_dumps() != CLI_OK)
        return CLI_FAILED;

    for (;;) {
        struct km_error error = {0};

        enum cli_exit code = renew(&own, false /* is_forced */, &error);
        close_probe(&own);
        if (!own.identity.is_workload && !(waits && code == CLI_UNREACHABLE))
            return KM_LOG_FAILURE(code, "%s", error.reason);

        warn_if_new(&error);
        if (own.identity.is_workload)
            return CLI_OK;

        /* Process 1 of a container ignores a signal that has no handler. */
        signal(SIGTERM, _exit);
        sleep(1);
    }
}

void workload_maintain(void)
{
    struct km_error error = {0};
    int64_t interval_ms = CHECK_INTERVAL_MS;

    if (!own.config || km_boot_ms() < own.next_check_ms)
        return;

    if (renew(&own, false /* is_forced */, &error) == CLI_REFUSED)
        interval_ms = REFUSED_INTERVAL_MS;
    warn_if_new(&error);

    if (own.identity.is_workload)
        interval_ms = MIN(interval_ms, 1000 * lifetime_s(&own.identity) / CHECKS_PER_LIFETIME_MIN);
    own.next_check_ms = km_boot_ms() + interval_ms;
}
