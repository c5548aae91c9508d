/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot enroll --jwt: writes a workload's configuration, and renews its certificate for the first
 * time. client.conf gets its name only once it has worked, so a repeated command can correct any
 * option. Main thread.
 */
#include "config.h"

#include "cli/setup/enroll_jwt.h"

#include "cli/pki/invitation.h"
#include "cli/setup/setup.h"
#include "common/program/client/server_list.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/workload.h"
#include "common/util/conf.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define TURN_WAIT_S 600 /* each enrollment before this one may wait for the cluster */

struct job {
    char jwt[PATH_MAX]; /* as in client.conf */
    char cluster[KM_NAME_MAX + 1];
    ProtobufCBinaryData ca;
    struct km_client_server servers[KM_SERVERS_MAX];
    size_t n_servers;

    char ca_path[PATH_MAX];
    char config[PATH_MAX];
    char pending[PATH_MAX];
    struct km_identity identity;
    struct km_file_lock lock;
};

static void job_fini(struct job *job)
{
    km_file_unlock(&job->lock);
    free(job->ca.data);
}

/* --- options --- */

static enum km_err parse_jwt(struct job *job, const char *source, struct km_error *error)
{
    struct stat st;

    snprintf(job->jwt, sizeof(job->jwt), "%s", source);
    if (km_conf_variable(source))
        return KM_OK;

    /* The argument may be the JWT itself, so do not print it. */
    if (pin_descriptor(source) >= 0 || stat(source, &st) != 0 || !S_ISREG(st.st_mode) ||
        !km_path_absolute(source, job->jwt))
        return km_fail(error, KM_ERR_ARG,
                       "--jwt names no file that renewals can read again" KM_REMEDY
                       "give the path of a regular file, or env:VARIABLE");
    return KM_OK;
}

static enum km_err parse_servers(struct job *job, const struct km_option_list *list,
                                 struct km_error *error)
{
    job->n_servers = MIN(list->n, KM_SERVERS_MAX);

    for (size_t i = 0; i < job->n_servers; i++) {
        struct km_client_server *server = &job->servers[i];

        if (sscanf(list->items[i], "%64[^=]=%255s", server->name, server->address) != 2 ||
            !km_is_name(server->name) || !km_is_address(server->address))
            return km_fail(error, KM_ERR_ARG, "invalid --server '%s': expected NAME=HOST:PORT",
                           list->items[i]);

        for (size_t j = 0; j < i; j++)
            if (strcmp(job->servers[j].name, server->name) == 0)
                return km_fail(error, KM_ERR_ARG,
                               "--server %s is given twice" KM_REMEDY "remove one", server->name);
    }

    return KM_OK;
}

static enum km_err read_ca(struct job *job, const struct jwt_options *options,
                           struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;

    KM_TRY(pki_read_certs(options->ca, &certs, error));

    pki_ca_cluster(sk_X509_value(certs, 0), job->cluster);
    if (options->cluster)
        snprintf(job->cluster, sizeof(job->cluster), "%s", options->cluster);
    if (!km_is_name(job->cluster))
        return km_fail(error, KM_ERR_ARG,
                       "%s does not name the cluster" KM_REMEDY "add --cluster NAME", options->ca);

    return km_file_read(options->ca, CLI_PEM_FILE_MAX, &job->ca.data, &job->ca.len, error);
}

/* --- files --- */

/* True if client.conf is from an earlier run. It may have other settings and servers by now. */
static bool conf_fits(const struct job *job)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    return km_client_conf_read(job->config, &conf, NULL) == KM_OK && conf.jwt &&
           strcmp(conf.jwt, job->jwt) == 0 && strcmp(conf.cluster, job->cluster) == 0 &&
           setup_file_equals(conf.ca, job->ca);
}

static enum cli_exit write_file(const char *path, const char *replaced, ProtobufCBinaryData content)
{
    struct km_error error = {0};

    if (km_file_write_pending(path, replaced, 0644, content.data, content.len, KM_FILE_REPLACE,
                              &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "choose another --dir",
                              KM_ERROR_TEXT(&error));
    return CLI_OK;
}

static enum cli_exit write_pending_conf(const struct job *job, const char *ca, const char *zone)
{
    KM_CLEANUP(km_bio_freep)
    BIO *text = client_settings_format(&(struct client_settings){
        .comment = "Written by `keymoot enroll --jwt`.",
        .cluster = job->cluster,
        .certificate = "client.crt",
        .key = "client.key",
        .ca = ca,
        .jwt = job->jwt,
        .zone = zone,
    });

    /* The text ends with the heading [servers]. */
    for (size_t i = 0; i < job->n_servers; i++)
        km_check_allocation(BIO_printf(text, "%s = " SERVER_LIST_NO_ZONE " %s\n",
                                       job->servers[i].name, job->servers[i].address) > 0);

    return write_file(job->pending, job->config, identity_bio_bytes(text));
}

/* `ca` is the absolute path of --ca. It is copied only after a server has been verified with it. */
static enum cli_exit configure(struct job *job, const char *ca, const char *zone)
{
    struct km_error error = {0};

    KM_TRY(write_pending_conf(job, ca, zone));
    KM_TRY(workload_renew(job->pending, true /* is_forced */, &job->identity));

    if (!setup_file_equals(job->ca_path, job->ca))
        KM_TRY(write_file(job->ca_path, job->ca_path, job->ca));
    KM_TRY(write_pending_conf(job, "ca.crt", zone));
    if (km_file_rename(job->pending, job->config, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "repeat this command",
                              KM_ERROR_TEXT(&error));

    /* The given servers have worked, and `keymoot renew` completes the list if this fails. */
    (void)server_list_update(job->config, true /* is_new */);
    return CLI_OK;
}

enum km_err enroll_lock_directory(struct km_file_lock *lock, const char *dir,
                                  struct km_error *error)
{
    KM_WAITING_FOR("another command that uses %s", dir);
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%s/enroll", dir);
    return km_file_lock(lock, path, dir, TURN_WAIT_S, error);
}

enum cli_exit enroll_check_old_conf(const char *path)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_error error = {0};

    if (!km_file_exists(path) || setup_file_equals(path, km_text_bytes("")) ||
        km_client_conf_read(path, &conf, &error) == KM_OK)
        return CLI_OK;

    return KM_LOG_FAILURE(CLI_CONF,
                          "%s, so its settings and revoked servers would be lost" KM_REMEDY
                          "correct the file, or move it away",
                          error.cause);
}

static void report(const struct job *job)
{
    char expiry[KM_TIME_SIZE];

    km_format_time((uint64_t)job->identity.not_after * 1000, expiry);
    km_print(stdout, "Enrolled %s, valid until %s.\nThe configuration is %s.\n", job->identity.who,
             expiry, job->config);
    km_result_set("identity=%s expires=%s config=%s", job->identity.who, expiry, job->config);
}

enum cli_exit enroll_with_jwt(const struct jwt_options *options, const char *dir, const char *zone,
                              bool is_forced)
{
    struct km_error error = {0};
    KM_CLEANUP(job_fini) struct job job = {0};
    char ca[PATH_MAX];

    if (!options->jwt || !options->ca || options->servers.n == 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--jwt, --ca and --server belong together" KM_REMEDY "give all");

    snprintf(job.ca_path, PATH_MAX, "%s/ca.crt", dir);
    snprintf(job.config, PATH_MAX, "%s/client.conf", dir);
    if (snprintf(job.pending, PATH_MAX, "%s/client.conf.pending", dir) >= PATH_MAX ||
        !km_path_absolute(options->ca, ca))
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --dir or --ca is too long");

    if (parse_jwt(&job, options->jwt, &error) || parse_servers(&job, &options->servers, &error) ||
        read_ca(&job, options, &error))
        return cli_fail(CLI_USAGE, &error);

    KM_TRY(setup_create_directory(dir));
    if (workload_check_owner(job.ca_path, &error) || enroll_lock_directory(&job.lock, dir, &error))
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "choose another --dir",
                              KM_ERROR_TEXT(&error));
    if (is_forced)
        KM_TRY(enroll_check_old_conf(job.config));

    bool has_other_ca = km_file_exists(job.ca_path) && !setup_file_equals(job.ca_path, job.ca);
    enum cli_exit code;

    if (is_forced || (!km_file_exists(job.config) && !has_other_ca)) {
        code = configure(&job, ca, zone);
        unlink(job.pending);
    } else if (conf_fits(&job)) {
        code = workload_renew(job.config, true /* is_forced */, &job.identity);
    } else {
        code = KM_LOG_FAILURE(CLI_CONFLICT,
                              "%s has another client.conf or ca.crt" KM_REMEDY
                              "choose another --dir, or add --force",
                              dir);
    }

    if (code == CLI_OK)
        report(&job);
    return code;
}
