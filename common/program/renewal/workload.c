/* SPDX-License-Identifier: Apache-2.0
 *
 * Obtains and renews the certificate of a workload, which is a client that proves its identity with
 * a JWT. Its key is created once, and its certificate file is replaced in one step. Any number of
 * processes can therefore renew and use the files at the same time, and the module picks up a new
 * certificate like any other. Main thread, except for renew_for_request.
 */
#include "config.h"

#include "common/program/renewal/workload.h"

#include "common/client/token_file.h"
#include "common/crypto/issuer.h"
#include "common/policy/workload.h"
#include "common/program/client/login.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/identity.h"
#include "common/program/renewal/mirror_update.h"
#include "common/program/renewal/pem_file.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <openssl/pem.h>
#include <pthread.h>
#include <signal.h>
#include <sodium.h>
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
    bool is_jwt_spent;       /* refused and expired, and nothing can replace it */
    struct km_client *probe; /* kept, so that repeated checks need no handshake */
    int64_t next_check_ms;   /* km_boot_ms */
    enum km_err last_err;
    struct km_error last_error;
};

/* The running command's own workload. Its `config` is NULL if the command has no JWT. */
static struct workload own;
static pthread_mutex_t own_lock = PTHREAD_MUTEX_INITIALIZER;
static struct km_identity first_identity;

/* --- files --- */

static enum km_err read_jwt(const char *source, struct km_secret *ret, struct km_error *error)
{
    KM_TRY(pin_read_up_to(KM_JWT_MAX, "JWT", source, ret, error));

    /* A wrong path may lead to another secret, so send only what begins like JSON in base64. */
    if (ret->len < 2 || memcmp(ret->data, "ey", 2) != 0)
        return km_fail(error, KM_ERR_CONF, "%s contains no JWT" KM_REMEDY "check what writes it",
                       source);
    return KM_OK;
}

/* By this machine's clock. False if the claims cannot be read. */
static bool has_expired(const struct km_secret *jwt)
{
    const char *start = (const char *)jwt->data;
    const char *first_dot = memchr(start, '.', jwt->len);
    const char *last_dot = memrchr(start, '.', jwt->len);
    uint8_t text[KM_JWT_MAX];
    size_t len = 0;

    if (first_dot == last_dot ||
        sodium_base642bin(text, sizeof(text), first_dot + 1, (size_t)(last_dot - first_dot - 1),
                          NULL, &len, NULL, sodium_base64_VARIANT_URLSAFE_NO_PADDING) != 0)
        return false;

    json_auto_t *claims = json_loadb((const char *)text, len, 0, NULL);
    const json_t *expiry = json_object_get(claims, "exp");

    return expiry && (double)time(NULL) >= json_number_value(expiry);
}

/* Whoever has the key gets the identity, so refuse one that another user may have planted. Unlike
 * pki_read_key, this lets a group have access, which Kubernetes grants for an fsGroup. */
static enum km_err read_own_key(const char *path, EVP_PKEY **ret, struct km_error *error)
{
    struct stat st;

    int fd = open(path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0)
        return km_fail(error, KM_ERR_IO,
                       "cannot open %s: %s" KM_REMEDY
                       "`key` must be this user's own file, and no link",
                       path, strerror(errno));

    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_fd(fd, BIO_CLOSE);
    km_check_allocation(file != NULL);

    if (fstat(fd, &st) != 0 || st.st_uid != geteuid())
        return km_fail(error, KM_ERR_DENIED,
                       "%s belongs to another user" KM_REMEDY "use a directory of your own", path);
    if (st.st_mode & S_IWOTH)
        return km_fail(error, KM_ERR_DENIED, "every user can change %s" KM_REMEDY "remove it",
                       path);

    *ret = PEM_read_bio_PrivateKey(file, NULL, NULL, (char[]){""});
    if (!*ret)
        return km_fail(error, KM_ERR_IO, "%s contains no private key" KM_REMEDY "check `key`",
                       path);
    return KM_OK;
}

static enum km_err read_or_create_key(const char *path, EVP_PKEY **ret, struct km_error *error)
{
    if (!km_file_exists(path)) {
        struct km_error cause = {0};
        KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

        KM_TRY(km_issuer_generate_key(&key, error));

        /* Another process may have been first, so always use the key in the file. */
        enum km_err err = km_pem_write_key(path, key, KM_FILE_CREATE, &cause);
        if (err && err != KM_ERR_EXISTS)
            return km_fail(error, err, "%s" KM_REMEDY "`key` needs a writable directory",
                           KM_ERROR_TEXT(&cause));
    }

    return read_own_key(path, ret, error);
}

/* Leaves zeros in `ret` if the file does not exist. */
static enum km_err read_identity(const char *path, struct km_identity *ret, struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
    struct km_identity identity = {0};

    *ret = identity;
    if (!km_file_exists(path))
        return KM_OK;

    KM_TRY(pki_read_certs(path, &certs, error));
    if (km_identity_of(sk_X509_value(certs, 0), &identity) != KM_OK || !identity.is_workload)
        return km_fail(
            error, KM_ERR_EXISTS,
            "%s is not from a JWT and was left as it is" KM_REMEDY "use another directory", path);

    *ret = identity;
    return KM_OK;
}

static bool is_other_user(uid_t uid)
{
    return uid != 0 && uid != geteuid();
}

enum km_err workload_check_owner(const char *path, struct km_error *error)
{
    char copy[PATH_MAX];
    struct stat st;

    /* The owner of the directory or of a link could replace the file after this check. */
    snprintf(copy, sizeof(copy), "%s", path);
    const char *const paths[] = {dirname(copy), path};

    for (size_t i = 0; i < KM_COUNT(paths); i++)
        if ((lstat(paths[i], &st) == 0 && is_other_user(st.st_uid)) ||
            (stat(paths[i], &st) == 0 && is_other_user(st.st_uid)))
            return km_fail(error, KM_ERR_DENIED, "%s belongs to another user", paths[i]);

    if (km_file_is_world_writable(path))
        return km_fail(error, KM_ERR_DENIED, "every user can change %s", path);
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

/* Saves the workload's tokens for its applications. Returns false if the cluster does not list
 * them, or the key is missing or does not match. */
static bool list_tokens(struct workload *workload, const char *certificate)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};
    struct km_client_conf conf;

    if (!workload->probe && km_client_conf_read(workload->config, &conf, NULL) == KM_OK) {
        conf.timeout_ms = PROBE_TIMEOUT_MS;
        if (km_client_new(&conf, NULL /* previous */, &workload->probe, &error) != KM_OK)
            km_client_conf_fini(&conf);
    }

    if (!workload->probe || cluster_try_call(workload->probe, &request, &reply, &error) != KM_OK)
        return false;

    if (km_token_file_write(certificate, reply->token_list, &error) != KM_OK)
        km_log(KM_LOG_DEBUG, "cannot save the list of tokens: %s", KM_ERROR_TEXT(&error));
    return true;
}

/* A certificate can end early, through a change of the policy or the master key, or a restore. An
 * application with the module cannot tell this process of that, so ask the cluster. A refusal in
 * the handshake is reported as a timeout while another server is down, so all failures count. */
static bool is_due(struct workload *workload, const char *certificate)
{
    const struct km_identity *identity = &workload->identity;

    return time(NULL) >= identity->not_after - lifetime_s(identity) / 2 ||
           !list_tokens(workload, certificate);
}

/* May take the content of `conf`. */
static enum km_err exchange(struct workload *workload, struct km_client_conf *conf,
                            struct km_error *error)
{
    const bool is_variable = km_conf_variable(conf->jwt) != NULL;
    KM_CLEANUP(km_secret_free) struct km_secret jwt = KM_SECRET_EMPTY;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    char path[PATH_MAX];

    if (is_variable && workload->is_jwt_spent) {
        km_error_set(error, "%s has expired" KM_REMEDY "restart with a new JWT, or use a file",
                     conf->jwt);
        return KM_ERR_REFUSED;
    }

    snprintf(path, sizeof(path), "%s", conf->certificate);
    if (cli_options.timeout_s != 0)
        km_client_conf_set_timeout(conf, cli_options.timeout_s * 1000);

    /* Other users must not choose which file is sent, and to whom. Root's timer sees theirs too. */
    if (workload_check_owner(workload->config, error) || workload_check_owner(conf->ca, error)) {
        km_error_advise(error, "use files and a directory that only this user or root can change");
        return KM_ERR_CONF;
    }

    if (read_jwt(conf->jwt, &jwt, error) || read_or_create_key(conf->key, &key, error))
        return KM_ERR_CONF;

    enum km_err err = identity_exchange(conf, km_bytes(jwt.data, jwt.len), key, &cert, error);
    workload->is_jwt_spent = cluster_is_refusal(err) && is_variable && has_expired(&jwt);
    if (err != KM_OK)
        return err;

    if (km_pem_write_cert(path, cert, KM_FILE_REPLACE, error) ||
        read_identity(path, &workload->identity, error))
        return KM_ERR_IO;

    mirror_update(workload->config, true /* is_check */);
    (void)list_tokens(workload, path);
    workload->is_renewed = true;
    return KM_OK;
}

/* Reads all files again, because the platform replaces the configuration and the JWT. */
static enum km_err renew(struct workload *workload, bool is_forced, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    enum km_err err = KM_OK;

    if (km_client_conf_read(workload->config, &conf, error) ||
        read_identity(conf.certificate, &workload->identity, error)) {
        err = KM_ERR_CONF;
    } else if (conf.jwt && (is_forced || is_due(workload, conf.certificate))) {
        close_probe(workload);
        err = exchange(workload, &conf, error);
    }

    if (err != KM_OK)
        km_error_amend(error, "cannot exchange the JWT for a certificate: %s", error->cause);
    return err;
}

enum cli_exit workload_renew(const char *config, bool is_forced, struct km_identity *ret)
{
    struct workload workload = {.config = cluster_find_config(config)};
    struct km_error error = {0};

    KM_TRY(cli_disable_core_dumps());

    enum km_err err = renew(&workload, is_forced, &error);
    close_probe(&workload);
    if (err)
        return cli_fail(cli_status_of(err), &error);

    if (workload.is_renewed)
        *ret = workload.identity;
    return CLI_OK;
}

/* --- the running command's own certificate --- */

static void warn_if_new(const struct km_error *error)
{
    if (error->cause[0] != '\0' && !cluster_is_same_error(error, &own.last_error))
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(error));
    own.last_error = *error;
}

static void schedule_check(enum km_err err)
{
    int64_t interval_ms = CHECK_INTERVAL_MS;

    if (cluster_is_refusal(err))
        interval_ms = REFUSED_INTERVAL_MS;
    if (own.identity.is_workload)
        interval_ms = MIN(interval_ms, 1000 * lifetime_s(&own.identity) / CHECKS_PER_LIFETIME_MIN);

    own.last_err = err;
    own.next_check_ms = km_boot_ms() + interval_ms;
}

/* The caller holds own_lock. */
static void check_own(void)
{
    struct km_error error = {0};

    schedule_check(renew(&own, false /* is_forced */, &error));
    warn_if_new(&error);
}

/* Requests share a failure until the next check, so that they cannot cause an exchange each. */
static enum km_err renew_for_request(void)
{
    pthread_mutex_lock(&own_lock);
    if (own.last_err == KM_OK || km_boot_ms() >= own.next_check_ms)
        check_own();

    enum km_err err = own.last_err;
    pthread_mutex_unlock(&own_lock);
    return err;
}

enum cli_exit workload_prepare(bool is_forced, bool waits)
{
    const char *config = cluster_find_config(cli_options.config);
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct stat st;

    /* The command reports a bad configuration itself, and could not read a pipe again. */
    if (stat(config, &st) != 0 || !S_ISREG(st.st_mode) ||
        km_client_conf_read(config, &conf, NULL) != KM_OK || !conf.jwt)
        return CLI_OK;

    own.config = config;
    pin_hide(conf.jwt);
    KM_TRY(cli_disable_core_dumps());
    login_set_renewal(renew_for_request);

    for (;;) {
        struct km_error error = {0};

        enum km_err err = renew(&own, is_forced, &error);
        close_probe(&own);
        schedule_check(err);
        first_identity = own.identity;

        bool is_usable = !err || time(NULL) <= own.identity.not_after;
        if (!is_usable && !(waits && err == KM_ERR_NET))
            return cli_fail(cli_status_of(err), &error);

        warn_if_new(&error);
        if (own.identity.is_workload) /* there is a certificate */
            return CLI_OK;

        /* Process 1 of a container ignores a signal that has no handler. */
        signal(SIGTERM, _exit);
        sleep(1);
    }
}

bool workload_is_configured(void)
{
    return own.config != NULL;
}

bool workload_maintain(bool is_urgent)
{
    pthread_mutex_lock(&own_lock);
    if (own.config && (is_urgent || km_boot_ms() >= own.next_check_ms))
        check_own();

    bool is_renamed = own.identity.is_workload && strcmp(own.identity.who, first_identity.who) != 0;
    pthread_mutex_unlock(&own_lock);
    return !is_renamed;
}
