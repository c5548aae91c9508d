/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot-agent: serves a token's secrets and keys to local programs that speak Vault's API or
 * Kubernetes' KMS API, and to KMIP clients. While other threads serve requests, the main thread
 * renews the certificate and, during an outage, checks whether the cluster is back.
 */
#include "agent/kmip/listener.h"
#include "agent/kms/grpc_server.h"
#include "agent/kms/kms.h"
#include "agent/options.h"
#include "agent/vault/agent.h"

#include "cli/client/login.h"
#include "cli/core/pin.h"
#include "cli/pki/identity.h"
#include "cli/pki/workload.h"
#include "cli/start/start.h"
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

#define BEARER_TOKEN_MIN 16
#define CHECK_INTERVAL_S 1
#define CHECKS_PER_PROBE 5 /* of an available cluster, for the metrics */
#define RENEWAL_INTERVAL_MS (10 * 60 * 1000)
#define DIRECTORIES_MAX 64 /* also ends a loop of links */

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
 * files. SECURITY.md lists the limits. */
static enum cli_exit enter_sandbox(const struct agent_options *options)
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
    add_directory_of(&readable, login_pin_file(cli_options.pin_file));
    add_directory_of(&readable, options->kmip.certificate_file);
    add_directory_of(&readable, "/etc/resolv.conf");
    add_directory_of(&readable, "/etc/hosts");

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

static enum cli_exit read_bearer_token(const struct agent_options *options, struct km_secret *ret)
{
    KM_TRY(pin_obtain("bearer token", options->bearer_file, options->generates, ret));

    bool is_valid = ret->len >= BEARER_TOKEN_MIN;
    for (size_t i = 0; i < ret->len; i++)
        is_valid = is_valid && ret->data[i] > ' ' && ret->data[i] <= '~';

    if (!is_valid)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s: a bearer token needs at least %d ASCII characters and no "
                              "spaces; remove the file and add --generate",
                              options->bearer_file, BEARER_TOKEN_MIN);
    return CLI_OK;
}

/* Logs only changes. `last` is the error of the previous call. */
static void check_cluster(struct agent *agent, struct km_error *last)
{
    struct km_error error = {0};

    if (agent_check_cluster(agent, &error) == KM_OK) {
        if (last->reason[0] != '\0')
            printf("Token '%s' is available again.\n", agent->mount);
        *last = (struct km_error){0};
    } else if (!cluster_is_same_error(&error, last)) {
        km_log(KM_LOG_WARN, "token '%s' is unavailable: %s", agent->mount, error.reason);
        *last = error;
    }

    if (agent->kmip)
        kmip_listener_set_available(agent->kmip, !agent->is_cluster_unavailable);
}

static enum cli_exit run_until(const sigset_t *signals, struct agent *agent, bool has_metrics)
{
    const struct timespec interval = {.tv_sec = CHECK_INTERVAL_S};
    struct km_error last_error = {0};
    int64_t checked_ms = 0;

    check_cluster(agent, &last_error);
    for (unsigned i = 1; sigtimedwait(signals, NULL, &interval) < 0; i++) {
        /* A certificate expires by the time of day, so a step of that clock also causes a check. */
        int64_t now_ms = (int64_t)km_utc_ms();
        bool is_due = llabs(now_ms - checked_ms) >= RENEWAL_INTERVAL_MS;

        if (!workload_maintain(is_due))
            return KM_LOG_FAILURE(CLI_FAILED,
                                  "the policy now gives this workload another name; restart the "
                                  "agent and the programs that use the module");

        if (agent->is_cluster_unavailable || last_error.reason[0] != '\0' ||
            (has_metrics && i % CHECKS_PER_PROBE == 0))
            check_cluster(agent, &last_error);

        if (is_due) {
            (void)identity_renew_if_due();
            checked_ms = now_ms;
        }
    }

    return CLI_OK;
}

static void report_ready(const struct agent *agent, const struct agent_options *options)
{
    if (options->address)
        printf("Serving token '%s' at http://%s/v1/%s.\n", agent->mount, options->address,
               agent->mount);
    if (options->kms_socket)
        printf("Serving key '%s' of token '%s' to Kubernetes at %s.\n", options->kms_key,
               agent->mount, options->kms_socket);
    if (agent->kmip)
        printf("Serving token '%s' to KMIP clients at %s.\n", agent->mount, options->kmip.address);

    km_result_set("token=%s address=%s kms_socket=%s kmip_address=%s", agent->mount,
                  options->address, options->kms_socket, options->kmip.address);
    km_result_close(CLI_OK, NULL);
    sd_notify(0, "READY=1");
}

KM_DEFINE_CLEANUP(close_kms_server, struct grpc_server, grpc_server_close)

static enum cli_exit serve(struct agent *agent, struct agent_options *options)
{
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
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s: %s; choose another --kms-socket",
                              options->kms_socket, error.reason);

    KM_TRY(enter_sandbox(options));

    if (kms_server && !grpc_server_start(kms_server))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot start a thread");
    if (options->address && agent_http_open(agent, options->address, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s; choose another --listen",
                              error.reason);

    enum cli_exit code = CLI_OK;
    if (options->kmip.certificate_file)
        code = kmip_listener_open(agent->login, &options->kmip, &agent->kmip);

    if (code == CLI_OK) {
        report_ready(agent, options);
        code = run_until(&signals, agent, options->kmip.metrics_address != NULL);
    }

    sd_notify(0, "STOPPING=1");
    kmip_listener_close(agent->kmip);
    if (options->address)
        local_http_close(&agent->http);
    return code;
}

static void agent_fini(struct agent *agent)
{
    km_secret_free(&agent->bearer_token);
    login_close(agent->login);
}

static enum cli_exit run(void)
{
    struct agent_options options = {0};
    KM_CLEANUP(agent_fini) struct agent agent = {0};

    KM_TRY(agent_parse_options(&options));
    agent.decrypts_vault_format = options.decrypts_vault_format;

    /* Secrets pass through JSON values and the HTTP library's buffers. */
    json_set_alloc_funcs(malloc, wipe_and_free);
    setvbuf(stdout, NULL, _IOLBF, 0);

    agent.mount = cli_options.token;
    KM_TRY(login_open(cli_options.token, cli_options.pin_file, &agent.login));
    if (!login_is_client(agent.login))
        return KM_LOG_FAILURE(CLI_DENIED, "the agent needs a client's certificate; check --config");
    if (options.bearer_file)
        KM_TRY(read_bearer_token(&options, &agent.bearer_token));

    return serve(&agent, &options);
}

int main(int argc, char **argv)
{
    cli_program_main("agent", run, argc, argv);
}
