/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of keymootd: reads the configuration, runs the server's event loop on the main
 * thread, and turns signals into a clean shutdown or a reload. A failure at startup is reported
 * as one line with a remedy.
 */
#include "server/backend/process/child_spawn.h"
#include "server/dev/dev.h"
#include "server/disk/disk_full.h"
#include "server/preflight/preflight.h"
#include "server/recovery/data_dir.h"
#include "server/server.h"
#include "server/util/program.h"

#include "common/config/conf.h"
#include "common/config/known_servers.h"
#include "common/seal/secret_source.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/options.h"
#include "common/util/result.h"
#include "common/util/try.h"
#include "common/wire/tls_key.h"

#include <config.h>
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <systemd/sd-daemon.h>
#include <unistd.h>

#define START_WAIT_S 30 /* how long `systemctl start` waits for an HSM */

enum { EXIT_CONF = 78 /* EX_CONFIG */ };

struct daemon {
    struct km_server_conf conf;
    struct km_server *server;
    uv_loop_t loop;
    uv_signal_t terminate;
    uv_signal_t interrupt;
    uv_signal_t hangup;
    bool is_stopping;
    bool has_stopped;
    int exit_code;
};

struct arguments {
    const char *config;
    const char *user;
    bool check;
    bool json;
    bool init;
    bool join;
    bool dev;
    bool version;
    bool help;
    struct km_dev_options dev_options;
};

static const char usage[] =
    "Usage: keymootd --config FILE [--init [--join]]\n"
    "       keymootd --config FILE --check [--user NAME] [--json]\n"
    "       keymootd --dev [--dir DIR] [--port N]\n"
    "\n"
    "Run a keymoot key server.\n"
    "\n"
    "Options:\n"
    "  --config FILE  server configuration (server.conf)\n"
    "  --check        check everything that a start needs, change nothing, and exit\n"
    "  --user NAME    with --check as root: check as this user (default: keymoot for\n"
    "                 /etc/keymoot/server.conf, otherwise the owner of data_dir)\n"
    "  --json         with --check or --init: print the results as JSON\n"
    "  --init         the same as `keymoot cluster init`: create the data directory\n"
    "                 and exit\n"
    "  --join         with --init: prepare to join a running cluster instead\n"
    "  --dev          run a single development server on the loopback interface,\n"
    "                 with temporary certificates and a token; all data is deleted\n"
    "                 when it exits\n"
    "  --dir DIR      with --dev: create this directory, and delete it with all\n"
    "                 its contents at the end\n"
    "  --port N       with --dev: listen for clients on this port\n"
    "  --version      print the version\n"
    "  --help         print this help\n"
    "\n"
    "Signals:\n"
    "  TERM, INT      shut down cleanly\n"
    "  HUP            reload the certificates and the log level, and check that a\n"
    "                 restart would work\n"
    "\n"
    "Exit status:\n"
    "   0  success\n"
    "   1  failure\n"
    "   2  invalid command line\n"
    "  66  with --check: all is well, but the data directory is not initialized\n"
    "  70  disk failure\n"
    "  78  invalid configuration\n";

static void on_signals_closed(uv_handle_t *handle)
{
    ((struct daemon *)handle->data)->has_stopped = true;
}

static void on_stopped(void *arg, bool is_failed)
{
    struct daemon *daemon = arg;

    daemon->server = NULL;
    if (is_failed)
        daemon->exit_code = EXIT_FAILURE;

    /* libuv completes all three in the same loop iteration, so one callback is enough. */
    uv_close((uv_handle_t *)&daemon->terminate, NULL);
    uv_close((uv_handle_t *)&daemon->interrupt, NULL);
    uv_close((uv_handle_t *)&daemon->hangup, on_signals_closed);
}

static void on_terminate(uv_signal_t *handle, int signal)
{
    struct daemon *daemon = handle->data;

    if (daemon->is_stopping)
        return;

    daemon->is_stopping = true;
    km_log(KM_LOG_INFO, "stopping (%s)", signal == SIGTERM ? "SIGTERM" : "SIGINT");
    sd_notify(0, "STOPPING=1");
    alarm(KM_SERVER_STOP_MAX_S);
    if (daemon->server)
        km_server_stop(daemon->server);
}

/* Reloads the certificates and the log level. All other settings need a restart. */
static void on_hangup(uv_signal_t *handle, int signal)
{
    struct daemon *daemon = handle->data;
    struct km_error error = {0};
    struct km_server_conf conf;

    (void)signal;
    if (daemon->is_stopping || !daemon->server)
        return;

    sd_notify(0, "RELOADING=1");
    enum km_err err = km_server_conf_read(daemon->conf.path, &conf, &error);
    if (!err) {
        km_log_set_level((enum km_log_level)conf.log_level);
        km_server_conf_fini(&conf);
        km_log(KM_LOG_INFO, "reloaded the log level");
    } else {
        km_log(KM_LOG_ERROR, "reload failed: %s", KM_ERROR_TEXT(&error));
    }

    km_server_reload_certificates(daemon->server);
    km_server_check_restart(daemon->server);
    sd_notify(0, "READY=1");
}

static void watch(struct daemon *daemon, uv_signal_t *handle, uv_signal_cb cb, int signal)
{
    uv_signal_init(&daemon->loop, handle);
    handle->data = daemon;
    uv_signal_start(handle, cb, signal);
}

static void (*libuv_signal_handler)(int signal);

/* The event loop itself may be waiting for disk space, to store a vote. */
static void stop_waiting_for_space(int signal)
{
    km_disk_full_stop_waiting();
    libuv_signal_handler(signal);
}

static void watch_termination(struct daemon *daemon, uv_signal_t *handle, int signal)
{
    struct sigaction action;

    watch(daemon, handle, on_terminate, signal);
    sigaction(signal, NULL, &action);
    libuv_signal_handler = action.sa_handler;
    action.sa_handler = stop_waiting_for_space;
    sigaction(signal, &action, NULL);
}

static void raise_limits(void)
{
    struct rlimit files;

    if (getrlimit(RLIMIT_NOFILE, &files) == 0) {
        files.rlim_cur = files.rlim_max;
        setrlimit(RLIMIT_NOFILE, &files);
    }

    signal(SIGPIPE, SIG_IGN);
}

/* A server cannot connect without its TLS key, so it waits for the hardware that encrypts it. The
 * checks before the start report all other faults. Returns false if it was told to stop. */
static bool await_tls_key(const struct km_server_conf *conf)
{
    enum km_protection protection = km_tls_key_protection(conf->key, NULL);
    struct km_error error = {0};
    struct km_error logged = {0};
    unsigned waited_s = 0;
    sigset_t signals;
    sigset_t before;

    /* Only root can ask a TPM again, so fail at once, and let the unit repeat the whole start. */
    if (protection == KM_PROTECTION_NONE || (protection == KM_PROTECTION_TPM && geteuid() != 0))
        return true;

    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGHUP);
    sigprocmask(SIG_BLOCK, &signals, &before);

    while (km_tls_key_read(conf->key, KM_ROLE_SERVER, NULL, &error) == KM_ERR_BUSY) {
        if (strcmp(KM_ERROR_TEXT(&error), KM_ERROR_TEXT(&logged)) != 0) {
            km_log(KM_LOG_ERROR, "waiting to start: %s", KM_ERROR_TEXT(&error));
            logged = error;
        }

        /* A slow HSM must hold up a rolling restart, but a dead one must not hold up the boot. */
        if (++waited_s == START_WAIT_S)
            sd_notify(0, "READY=1");

        int number = sigtimedwait(&signals, NULL, &(struct timespec){.tv_sec = 1});
        if (number == SIGTERM || number == SIGINT)
            return false;
    }

    sigprocmask(SIG_SETMASK, &before, NULL);
    return true;
}

/* Returns the exit status. */
static int fail_to_start(const struct km_server_conf *conf, enum km_err err, struct km_error *error)
{
    if (err == KM_ERR_CORRUPT)
        km_error_amend(error, "%s (" KM_DAMAGED_DATA_ADVICE ")", error->cause);

    km_log(KM_LOG_ERROR, "cannot start: %s", KM_ERROR_TEXT(error));
    if (strcmp(conf->log, "stderr"))
        fprintf(stderr, "keymootd: cannot start: %s\n", KM_ERROR_TEXT(error));
    return err == KM_ERR_CONF ? EXIT_CONF : EXIT_FAILURE;
}

static int run(struct daemon *daemon)
{
    struct km_error error = {0};
    const struct km_server_conf *conf = &daemon->conf;
    enum km_err err = km_log_open("keymootd", conf->log, (enum km_log_level)conf->log_level);

    if (err) {
        fprintf(stderr, "keymootd: %s: log: %s\n", daemon->conf.path, km_err_text(err));
        return EXIT_CONF;
    }

    raise_limits();
    err = km_server_separate(conf, true /* is_sandboxed */, &error);
    if (err)
        return fail_to_start(conf, err, &error);
    if (!await_tls_key(conf))
        return EXIT_SUCCESS;

    uv_loop_init(&daemon->loop);
    err = km_server_start(conf, &daemon->loop, false /* first start */, on_stopped, daemon,
                          &daemon->server, &error);
    if (err)
        return fail_to_start(conf, err, &error);

    watch_termination(daemon, &daemon->terminate, SIGTERM);
    watch_termination(daemon, &daemon->interrupt, SIGINT);
    watch(daemon, &daemon->hangup, on_hangup, SIGHUP);
    km_log(KM_LOG_INFO,
           "server %u (%s) of cluster %s listens at %s for clients and at %s for peers", conf->id,
           conf->name, conf->cluster, conf->listen_address, conf->peer_listen_address);
    sd_notify(0, "READY=1");

    while (!daemon->has_stopped)
        uv_run(&daemon->loop, UV_RUN_ONCE);
    km_log(KM_LOG_INFO, "stopped");

    (void)uv_loop_close(&daemon->loop);
    return daemon->exit_code;
}

static enum km_err check_arguments(const struct arguments *args, struct km_error *error)
{
    if (args->dev && (args->config || args->init || args->join || args->check))
        return km_fail(error, KM_ERR_ARG,
                       "--dev cannot be combined with --config, --check, --init or --join");
    if (!args->dev && !args->config)
        return km_fail(error, KM_ERR_ARG, "--config FILE or --dev is required");
    if (!args->dev && (args->dev_options.dir || args->dev_options.port))
        return km_fail(error, KM_ERR_ARG, "--dir and --port require --dev");
    if (args->check && args->init)
        return km_fail(error, KM_ERR_ARG, "--check cannot be combined with --init");
    if (!args->check && (args->user || (args->json && !args->init)))
        return km_fail(error, KM_ERR_ARG, "--user requires --check, and --json --check or --init");
    if (args->join && !args->init)
        return km_fail(error, KM_ERR_ARG, "--join requires --init");
    return KM_OK;
}

static enum km_err parse_arguments(int argc, char **argv, struct arguments *ret,
                                   struct km_error *error)
{
    const struct km_option options[] = {
        {"config", KM_OPT_TEXT, &ret->config, .placeholder = "FILE"},
        {"check", KM_OPT_FLAG, .target = &ret->check},
        {"user", KM_OPT_TEXT, &ret->user, .placeholder = "NAME"},
        {"json", KM_OPT_FLAG, .target = &ret->json},
        {"init", KM_OPT_FLAG, .target = &ret->init},
        {"join", KM_OPT_FLAG, .target = &ret->join},
        {"dev", KM_OPT_FLAG, .target = &ret->dev},
        {"dir", KM_OPT_TEXT, &ret->dev_options.dir, .placeholder = "DIR"},
        {"port", KM_OPT_NUMBER, &ret->dev_options.port, "N", .min = 1, .max = 65535},
        {"version", KM_OPT_FLAG, .target = &ret->version},
        {"help", KM_OPT_FLAG, .target = &ret->help},
        {0},
    };

    KM_TRY(km_options_parse(options, argc, argv, error));
    if (ret->help || ret->version)
        return KM_OK;

    return check_arguments(ret, error);
}

/* Executes `keymoot-admin cluster init`. Returns only on failure. */
static int hand_over_init(const struct arguments *args, const char *admin)
{
    const char *words[8] = {KM_ADMIN_PROGRAM, "cluster", "init", "--server-config", args->config};
    size_t n = 5;

    if (args->join)
        words[n++] = "--join";
    if (args->json)
        words[n] = "--json";

    execv(admin, (char **)words);
    fprintf(stderr, "keymootd: cannot run %s: %s; install it\n", admin, strerror(errno));
    return EXIT_FAILURE;
}

int main(int argc, char **argv)
{
    static struct daemon daemon;
    struct arguments args = {0};
    struct km_error error = {0};
    char admin[PATH_MAX];
    char hsm[PATH_MAX];

    if (!km_program_begin("keymootd"))
        return EXIT_FAILURE;

    if (parse_arguments(argc, argv, &args, &error) != KM_OK) {
        fprintf(stderr, "keymootd: %s; see `keymootd --help`\n", KM_ERROR_TEXT(&error));
        return KM_EXIT_USAGE;
    }

    if (args.help || args.version) {
        fputs(args.help ? usage : PACKAGE_STRING "\n", stdout);
        return km_program_end(EXIT_SUCCESS);
    }

    km_program_path(KM_ADMIN_PROGRAM, admin);
    if (args.init)
        return hand_over_init(&args, admin);

    km_program_path(KM_HSM_PROGRAM, hsm);
    km_storage_configure(admin, NULL);
    km_storage_keep_programs(admin, hsm);
    km_hsm_program_keep(hsm);
    if (args.dev)
        return km_dev_run(&args.dev_options);

    if (args.json)
        km_result_open();
    if (args.check) {
        raise_limits();
        return km_program_end(km_check_main(args.config, args.user, args.json));
    }

    enum km_err err = km_server_conf_read(args.config, &daemon.conf, &error);
    if (err) {
        fprintf(stderr, "keymootd: %s%s\n", KM_ERROR_TEXT(&error),
                km_file_exists(args.config) ? "" : "; --config takes a server.conf");
        return EXIT_CONF;
    }

    int code = run(&daemon);

    km_server_conf_fini(&daemon.conf);
    return code;
}
