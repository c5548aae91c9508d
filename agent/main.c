/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot agent: serves a token's secrets and keys to local programs that speak Vault's API or
 * Kubernetes' KMS API, and to KMIP clients. While other threads serve requests, the main thread
 * renews the certificate and, during an outage, checks whether the cluster is back.
 */
#include "agent/vault/agent.h"
#include "agent/kms/grpc_server.h"
#include "agent/kms/kms.h"
#include "cli/core/pin.h"
#include "agent/kmip/listener.h"
#include "cli/pki/identity.h"
#include "cli/pki/workload.h"

#include "common/util/clock.h"
#include "common/util/log.h"

#include <malloc.h>
#include <signal.h>
#include <stdlib.h>
#include <systemd/sd-daemon.h>

#define DEFAULT_ADDRESS "127.0.0.1:8200"
#define DEFAULT_TIMEOUT_S 5 /* MariaDB waits 15 s */
#define BEARER_TOKEN_MIN 16
#define CHECK_INTERVAL_S 1
#define CHECKS_PER_PROBE 5 /* of an available cluster, for the metrics */
#define RENEWAL_INTERVAL_MS (10 * 60 * 1000)

struct settings {
    const char *address; /* NULL: Vault's API is off */
    const char *bearer_file;
    bool generates;
    const char *kms_socket;
    const char *kms_key;
    struct kmip_settings kmip;
};

static void wipe_and_free(void *memory)
{
    km_wipe(memory, malloc_usable_size(memory));
    free(memory);
}

static enum cli_exit read_bearer_token(const struct settings *settings, struct km_secret *ret)
{
    enum cli_exit code =
        pin_obtain("bearer token", settings->bearer_file, settings->generates, ret);
    if (code != CLI_OK)
        return code;

    bool is_valid = ret->len >= BEARER_TOKEN_MIN;
    for (size_t i = 0; i < ret->len; i++)
        is_valid = is_valid && ret->data[i] > ' ' && ret->data[i] <= '~';

    if (!is_valid)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s: a bearer token needs at least %d ASCII characters and no "
                              "spaces; remove the file and add --generate",
                              settings->bearer_file, BEARER_TOKEN_MIN);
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

static void report_ready(const struct agent *agent, const struct settings *settings)
{
    if (settings->address)
        printf("Serving token '%s' at http://%s/v1/%s.\n", agent->mount, settings->address,
               agent->mount);
    if (settings->kms_socket)
        printf("Serving key '%s' of token '%s' to Kubernetes at %s.\n", settings->kms_key,
               agent->mount, settings->kms_socket);
    if (agent->kmip)
        printf("Serving token '%s' to KMIP clients at %s.\n", agent->mount, settings->kmip.address);

    km_result_set("token=%s address=%s kms_socket=%s kmip_address=%s", agent->mount,
                  settings->address, settings->kms_socket, settings->kmip.address);
    km_result_close(CLI_OK, NULL);
    sd_notify(0, "READY=1");
}

static enum cli_exit serve(struct agent *agent, struct settings *settings)
{
    struct kms kms = {agent->login, settings->kms_key};
    struct grpc_server *kms_server = NULL;
    struct km_error error = {0};
    sigset_t signals;

    signal(SIGPIPE, SIG_IGN);
    sigemptyset(&signals);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGTERM);
    sigprocmask(SIG_BLOCK, &signals, NULL);

    if (settings->kms_socket &&
        grpc_server_open(settings->kms_socket, kms_service(&kms), &kms_server, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s: %s; choose another --kms-socket",
                              settings->kms_socket, error.reason);

    if (settings->address && agent_http_open(agent, settings->address, &error) != KM_OK) {
        grpc_server_close(kms_server);
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s; choose another --listen",
                              error.reason);
    }

    enum cli_exit code = CLI_OK;
    if (settings->kmip.certificate_file)
        code = kmip_listener_open(agent->login, &settings->kmip, &agent->kmip);

    if (code == CLI_OK) {
        report_ready(agent, settings);
        code = run_until(&signals, agent, settings->kmip.metrics_address != NULL);
    }

    sd_notify(0, "STOPPING=1");
    kmip_listener_close(agent->kmip);
    grpc_server_close(kms_server);
    if (settings->address)
        local_http_close(&agent->http);
    return code;
}

enum cli_exit cli_agent(void)
{
    struct settings settings = {0};
    struct agent agent = {0};
    const struct km_option options[] = {
        {"bearer-file", KM_OPT_TEXT, &settings.bearer_file, "FILE",
         .help = "the bearer token that programs must send as X-Vault-Token; also env:VARIABLE",
         .alternatives = "@(kms|kmip)-*"},
        {"generate", KM_OPT_FLAG, &settings.generates, NULL,
         .help = "if that file does not exist, create it with a random token and mode 0600"},
        {"listen", KM_OPT_TEXT, &settings.address, "HOST:PORT",
         .help = "a loopback address (default: " DEFAULT_ADDRESS ")"},
        {"vault-ciphertexts", KM_OPT_FLAG, &agent.decrypts_vault_format, NULL,
         .help = "also decrypt what Vault has encrypted with keys that were imported from it"},
        {"kms-socket", KM_OPT_PATH, &settings.kms_socket, "PATH",
         .help = "serve Kubernetes' KMS API on this Unix socket; then --bearer-file is optional"},
        {"kms-key", KM_OPT_TEXT, &settings.kms_key, "LABEL",
         .help = "the AES key that encrypts for Kubernetes"},
        {"kmip-certificate", KM_OPT_PATH, &settings.kmip.certificate_file, "FILE",
         .help = "serve KMIP with this file from `kmip setup`; then --bearer-file is optional"},
        {"kmip-listen", KM_OPT_TEXT, &settings.kmip.address, "HOST:PORT",
         .help = "the address for KMIP (default: port " KMIP_PORT " on all addresses)"},
        {"kmip-metrics", KM_OPT_TEXT, &settings.kmip.metrics_address, "HOST:PORT",
         .help = "serve the KMIP gateway's /metrics here, over HTTP and without authentication"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Serves the token's secrets through Vault's KV API, version 2, and its keys through "
        "the transit API. The mount is the token's label. With --kms-socket, it is the KMS v2 "
        "plugin of Kubernetes' API server. With --kmip-certificate, it is a KMIP gateway. It "
        "needs a client certificate, and renews it if it was enrolled.\n"
        "If the cluster does not answer within --timeout, here 5 seconds by default, the agent "
        "closes an HTTP connection without a status, and gives other clients an error. It runs "
        "until SIGTERM or SIGINT.",
        "--token db --pin-file db.pin --bearer-file db.bearer --generate",
    };

    cli_options.timeout_s = DEFAULT_TIMEOUT_S;
    cli_parse(&usage);

    if (!settings.kms_socket != !settings.kms_key)
        return KM_LOG_FAILURE(CLI_USAGE, "give both --kms-socket and --kms-key, or neither");
    if ((settings.kmip.address || settings.kmip.metrics_address) && !settings.kmip.certificate_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--kmip-listen and --kmip-metrics need --kmip-certificate");
    if (settings.address && !settings.bearer_file)
        return KM_LOG_FAILURE(CLI_USAGE, "--listen needs --bearer-file");
    if (settings.bearer_file && !settings.address)
        settings.address = DEFAULT_ADDRESS;

    /* Secrets pass through JSON values and the HTTP library's buffers. */
    json_set_alloc_funcs(malloc, wipe_and_free);
    setvbuf(stdout, NULL, _IOLBF, 0);

    agent.mount = cli_options.token;
    enum cli_exit code = login_open(cli_options.token, cli_options.pin_file, &agent.login);
    if (code == CLI_OK && !login_is_client(agent.login))
        code = KM_LOG_FAILURE(CLI_DENIED, "the agent needs a client's certificate; check --config");
    if (code == CLI_OK && settings.bearer_file)
        code = read_bearer_token(&settings, &agent.bearer_token);
    if (code == CLI_OK)
        code = serve(&agent, &settings);

    km_secret_free(&agent.bearer_token);
    login_close(agent.login);
    return code;
}
