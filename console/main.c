/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot-console: serves a read-only web page on loopback. The main thread samples the metrics
 * until the signal to stop.
 */
#include "console/console.h"

#include "common/program/client/connect.h"
#include "common/program/process.h"
#include "common/program/renewal/pem_file.h"
#include "common/program/start/start.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <openssl/rand.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <unistd.h>

#define TOKEN_LEN 32 /* random bytes */
#define CHART_LIBRARY_MAX ((size_t)4 * 1024 * 1024)

/* Needs no server, so that the console also starts during an outage. Only the commands that it runs
 * read the private key. */
static enum cli_exit read_identity(struct console *console)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    STACK_OF(X509) *chain = NULL;
    struct km_error error = {0};

    KM_TRY(cluster_read_conf(cli_options.config, &conf));
    if (pki_read_certs(conf.certificate, &chain, &error) != KM_OK)
        return KM_LOG_REASON(CLI_CONF, &error);

    enum km_err err = km_identity_of(sk_X509_value(chain, 0), &console->identity);
    sk_X509_pop_free(chain, X509_free);
    if (err)
        return KM_LOG_FAILURE(CLI_CONF, "%s: %s", conf.certificate, km_err_text(err));

    enum km_role role = console->identity.role;
    if (role != KM_ROLE_OPERATOR && role != KM_ROLE_OFFICER && role != KM_ROLE_AUDITOR)
        return KM_LOG_FAILURE(
            CLI_DENIED,
            "%s cannot use the console" KM_REMEDY
            "use --config with the certificate of an auditor, officer or operator",
            console->identity.who);
    return CLI_OK;
}

static enum cli_exit generate_token(struct km_secret *ret)
{
    uint8_t random[TOKEN_LEN];

    if (km_secret_new(ret, KM_HEX_SIZE(TOKEN_LEN)) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);
    if (RAND_priv_bytes(random, sizeof(random)) != 1)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot generate a token: OpenSSL has no random bytes");

    km_hex_encode(random, sizeof(random), (char *)ret->data, ret->len);
    km_secret_shrink(ret, 2 * TOKEN_LEN);
    km_wipe(random, sizeof(random));
    return CLI_OK;
}

static void read_chart_library(struct console *console)
{
    struct km_error error = {0};

    if (km_file_read(console->options.chart_path, CHART_LIBRARY_MAX, &console->chart_library,
                     &console->chart_library_len, &error) != KM_OK)
        km_log(KM_LOG_WARN,
               "the page will have no charts: %s; install libjs-chart.js, or use --chart-js",
               KM_ERROR_TEXT(&error));
}

/* Browsers do not send a URL's fragment, neither in a request nor in Referer. */
static bool print_address(const struct console *console)
{
    km_result_set("cluster=%s identity=%s address=%s", console->identity.cluster,
                  console->identity.who, console->http.authority);
    if (cli_options.is_json)
        return km_result_write_secret("access_token", console->bearer_token.data,
                                      console->bearer_token.len) &&
               km_result_close(CLI_OK, NULL);

    printf("Read-only console for cluster %s, as %s. Open this address:\n\n"
           "    http://%s/#token=%.*s\n\n"
           "It contains the access token, so do not share it. Press Ctrl-C to stop.\n",
           console->identity.cluster, console->identity.who, console->http.authority,
           (int)console->bearer_token.len, (const char *)console->bearer_token.data);
    return fflush(stdout) == 0;
}

static enum cli_exit serve(struct console *console)
{
    struct km_error error = {0};
    sigset_t signals;

    signal(SIGPIPE, SIG_IGN);
    signal(SIGCHLD, SIG_DFL); /* if it were ignored, the commands would have no exit status */
    sigemptyset(&signals);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGTERM);
    sigprocmask(SIG_BLOCK, &signals, NULL);

    console->stop_fd = eventfd(0, EFD_CLOEXEC);
    if (console->stop_fd < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot create an eventfd: %s", strerror(errno));

    /* The page puts the messages of the commands into sentences of its own. */
    setenv("KEYMOOT_BARE_MESSAGES", "1", true /* overwrite */);

    console_sources_open(console);

    enum km_err err = console_http_open(console, console->options.address, &error);
    if (!err) {
        bool is_serving = print_address(console);

        while (is_serving) {
            console_sources_sample(console);
            is_serving = sigtimedwait(&signals, NULL, &(struct timespec){CONSOLE_SAMPLE_S, 0}) < 0;
        }

        (void)eventfd_write(console->stop_fd, 1);
        local_http_close(&console->http);
    }

    console_sources_close(console);
    close(console->stop_fd);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot listen on %s" KM_REMEDY "choose another --listen",
                              KM_ERROR_TEXT(&error));
    return CLI_OK;
}

static enum cli_exit run(void)
{
    struct console console = {0};
    char path[PATH_MAX];

    console_parse_options(&console.options);
    console.program = km_program_find("keymoot", path);
    console.config = cluster_find_config(cli_options.config);

    KM_TRY(read_identity(&console));

    enum cli_exit code = generate_token(&console.bearer_token);
    if (code == CLI_OK) {
        read_chart_library(&console);
        code = serve(&console);
    }

    free(console.chart_library);
    km_secret_free(&console.bearer_token);
    return code;
}

int main(int argc, char **argv)
{
    static const struct cli_command command = {"console", "", run, CONSOLE_FLAGS, CONSOLE_SUMMARY};

    cli_program_main(&command, argc, argv);
}
