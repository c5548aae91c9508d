/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot-agent: serves a token's secrets and keys to local programs that speak Vault's API or
 * Kubernetes' KMS API, and to KMIP clients. While other threads serve requests, the main thread
 * renews the certificate and, during an outage, checks whether the cluster is back.
 */
#include "agent/setup.h"

#include "agent/kmip/listener.h"
#include "agent/kms/grpc.h"
#include "agent/kms/kms.h"
#include "agent/vault/agent.h"
#include "common/program/client/connect.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/renewal.h"
#include "common/program/renewal/workload.h"
#include "common/program/start/start.h"
#include "common/util/clock.h"
#include "common/util/conf.h"
#include "common/util/log.h"
#include "common/util/sandbox.h"
#include "common/util/try.h"

#include <errno.h>
#include <libgen.h>
#include <malloc.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <systemd/sd-daemon.h>
#include <unistd.h>

#define OUTAGE_TIMEOUT_S 5 /* MariaDB waits 15 s */
#define CHECK_INTERVAL_S 1
#define CHECKS_PER_PROBE 5 /* of an available cluster, for the metrics */
#define RENEWAL_INTERVAL_MS (10 * 60 * 1000)
#define DIRECTORIES_MAX 128 /* also ends a loop of links */

/* --- the sandbox --- */

/* A Landlock rule belongs to an inode. Certificates, PINs and JWTs are replaced by renaming while
 * the agent runs, so the rules are for their directories. */
struct directories {
    const char *paths[DIRECTORIES_MAX + 1]; /* ends with NULL */
    size_t n;
};

static void directories_fini(struct directories *list)
{
    while (list->n > 0)
        free((char *)list->paths[--list->n]);
}

/* Adds the directory of `file`, and that of each link's target on the way to its content. Ignores
 * NULL, and the sources of pin.h that are not files. */
static void add_directory_of(struct directories *list, const char *file)
{
    char path[PATH_MAX];
    char target[PATH_MAX] = "";

    if (!file || km_conf_variable(file) || pin_descriptor(file) >= 0 || list->n == DIRECTORIES_MAX)
        return;

    snprintf(path, sizeof(path), "%s", file);
    const char *directory = strdup(dirname(path));
    km_check_allocation(directory != NULL);
    list->paths[list->n++] = directory;

    if (readlink(file, target, sizeof(target) - 1) < 0)
        return;
    if (target[0] == '/')
        add_directory_of(list, target);
    else if (snprintf(path, sizeof(path), "%s/%s", directory, target) < PATH_MAX)
        add_directory_of(list, path);
}

static void warn_without(const char *part)
{
    km_log(KM_LOG_WARN,
           "the agent runs without %s (%s), so an intruder in it could do all that its user can; "
           "enable %s in the kernel or the container",
           part, strerror(errno), part);
}

/* Confines the process permanently, so call it before the process has threads. It can then open no
 * Unix stream socket, and besides system files only those in the directories of its configured
 * files. docs/security/access.md lists the limits. */
static enum cli_exit enter_sandbox(const struct agent_server *server,
                                   const struct agent_options *options)
{
    KM_CLEANUP(directories_fini) struct directories readable = {0};
    KM_CLEANUP(directories_fini) struct directories writable = {0};
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    KM_TRY(cluster_read_conf(cli_options.config, &conf));

    /* A renewal writes the list of servers, the certificate, and a workload's missing key. */
    add_directory_of(&writable, cluster_find_config(cli_options.config));
    add_directory_of(&writable, conf.certificate);
    add_directory_of(conf.jwt ? &writable : &readable, conf.key);

    add_directory_of(&readable, conf.ca);
    add_directory_of(&readable, conf.jwt);
    add_directory_of(&readable, options->kmip.certificate_file);
    add_directory_of(&readable, server->bearer.file);
    add_directory_of(&readable, "/etc/resolv.conf");
    add_directory_of(&readable, "/etc/hosts");
    for (size_t i = 0; i < server->n_agents; i++)
        add_directory_of(&readable, server->agents[i].pin_file);

    if (!km_sandbox_restrict_calls(KM_SANDBOX_AGENT))
        warn_without("seccomp");
    if (!km_sandbox_allow_only(readable.paths, writable.paths))
        warn_without("Landlock");
    return CLI_OK;
}

/* --- serving --- */

static void wipe_and_free(void *memory)
{
    km_wipe(memory, malloc_usable_size(memory));
    free(memory);
}

/* Logs only changes. `last` is the error of the previous call. */
static void check_cluster(struct agent *agent, struct km_error *last)
{
    struct km_error error = {0};

    if (agent_check_cluster(agent, &error) == KM_OK) {
        if (last->cause[0] != '\0')
            printf("Token '%s' is available again.\n", agent->token);
        *last = (struct km_error){0};
    } else if (!cluster_is_same_error(&error, last)) {
        km_log(KM_LOG_WARN, "token '%s' is unavailable: %s", agent->token, KM_ERROR_TEXT(&error));
        *last = error;
    }

    if (agent->kmip)
        kmip_listener_set_available(agent->kmip, !agent->is_cluster_unavailable);
}

static enum cli_exit run_until(const sigset_t *signals, struct agent_server *server,
                               bool has_metrics)
{
    const struct timespec interval = {.tv_sec = CHECK_INTERVAL_S};
    struct km_error last_errors[AGENT_MOUNTS_MAX] = {0};
    int64_t checked_ms = 0;

    for (size_t j = 0; j < server->n_agents; j++)
        check_cluster(&server->agents[j], &last_errors[j]);

    for (unsigned i = 1; sigtimedwait(signals, NULL, &interval) < 0; i++) {
        /* A certificate expires by the time of day, so a step of that clock also causes a check. */
        int64_t now_ms = (int64_t)km_utc_ms();
        bool is_due = llabs(now_ms - checked_ms) >= RENEWAL_INTERVAL_MS;

        if (!workload_maintain(is_due))
            return KM_LOG_FAILURE(CLI_FAILED,
                                  "the policy now gives this workload another name" KM_REMEDY
                                  "restart the agent and the programs that use the module");

        for (size_t j = 0; j < server->n_agents; j++)
            if (server->agents[j].is_cluster_unavailable || last_errors[j].cause[0] != '\0' ||
                (has_metrics && i % CHECKS_PER_PROBE == 0))
                check_cluster(&server->agents[j], &last_errors[j]);

        if (is_due) {
            (void)identity_renew_if_due();
            checked_ms = now_ms;
        }
    }

    return CLI_OK;
}

static void report_mounts(const struct agent_server *server, const char *address)
{
    bool is_tcp = server->http.authority[0] != '\0';

    for (const struct agent_mount *mount = server->mounts; mount->path; mount++)
        printf("Serving token '%s' as the mount %s/ at %s%s.\n", mount->agent->token, mount->path,
               is_tcp ? "http://" : "", address);
}

static void report_ready(const struct agent *agent, const struct agent_options *options)
{
    if (options->address)
        report_mounts(agent->server, options->address);
    if (options->kms_socket)
        printf("Serving key '%s' of token '%s' to Kubernetes at %s.\n", options->kms_key,
               agent->token, options->kms_socket);
    if (agent->kmip)
        printf("Serving token '%s' to KMIP clients at %s.\n", agent->token, options->kmip.address);

    km_result_set("token=%s address=%s kms_socket=%s kmip_address=%s", agent->token,
                  options->address, options->kms_socket, options->kmip.address);
    km_result_close(CLI_OK, NULL);
    sd_notify(0, "READY=1");
}

KM_DEFINE_CLEANUP(close_kms_server, struct grpc_server, grpc_server_close)

static enum cli_exit serve(struct agent_server *server, struct agent_options *options)
{
    struct agent *agent = &server->agents[0];
    struct kms kms = {agent->login, options->kms_key};
    KM_CLEANUP(close_kms_server) struct grpc_server *kms_server = NULL;
    struct km_error error = {0};
    sigset_t signals;

    signal(SIGPIPE, SIG_IGN);
    sigemptyset(&signals);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGTERM);
    sigprocmask(SIG_BLOCK, &signals, NULL);

    /* The sandbox denies new Unix sockets, and confines only the threads that start after it. */
    if (options->kms_socket &&
        grpc_server_open(options->kms_socket, kms_service(&kms), &kms_server, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot listen on %s: %s" KM_REMEDY "choose another --kms-socket",
                              options->kms_socket, KM_ERROR_TEXT(&error));
    if (options->address && agent_http_listen(server, options->address, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s" KM_REMEDY "choose another --listen",
                              KM_ERROR_TEXT(&error));

    KM_TRY(enter_sandbox(server, options));

    if (kms_server && !grpc_server_start(kms_server))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot start a thread");
    if (options->address && agent_http_start(server, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    enum cli_exit code = CLI_OK;
    if (options->kmip.certificate_file)
        code = kmip_listener_open(agent->login, &options->kmip, &agent->kmip);

    if (code == CLI_OK) {
        report_ready(agent, options);
        code = run_until(&signals, server, options->kmip.metrics_address != NULL);
    }

    sd_notify(0, "STOPPING=1");
    kmip_listener_close(agent->kmip);
    if (options->address)
        local_http_close(&server->http);
    return code;
}

static void server_fini(struct agent_server *server)
{
    km_secret_free(&server->bearer.token);
    mounts_close(server);
}

static void options_fini(struct agent_options *options)
{
    free(options->mounts.items);
}

static enum cli_exit run(void)
{
    KM_CLEANUP(options_fini) struct agent_options options = {0};
    KM_CLEANUP(server_fini) struct agent_server server = {0};

    KM_TRY(agent_parse_options(&options));
    cluster_set_default_timeout(OUTAGE_TIMEOUT_S);

    /* Secrets pass through JSON values and the HTTP library's buffers. */
    json_set_alloc_funcs(malloc, wipe_and_free);
    setvbuf(stdout, NULL, _IOLBF, 0);

    KM_TRY(mounts_open(&server, &options));
    if (options.bearer_file)
        KM_TRY(bearer_open(&server, options.bearer_file, options.generates));

    return serve(&server, &options);
}

int main(int argc, char **argv)
{
    static const struct cli_command command = {"agent", "", run, AGENT_FLAGS, AGENT_SUMMARY};

    cli_program_main(&command, argc, argv);
}
