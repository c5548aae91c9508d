/* SPDX-License-Identifier: Apache-2.0
 *
 * The options and help texts of the `keymoot drill` commands. Main thread.
 */
#include "config.h"

#include "cli/drill/drill.h"
#include "common/program/client/context.h"
#include "common/program/command/pin.h"
#include "common/program/process.h"
#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>

/* A server that crashes repeatedly, as with a full disk, reaches the unit's start limit. */
#define SYSTEMD_START "systemctl reset-failed keymootd; systemctl start keymootd"
#define SYSTEMD_CHECK "keymootd --config /etc/keymoot/server.conf --check"
#define SYSTEMD_STOP "systemctl stop keymootd"

static const char fault_names[] =
#define DRILL(name, ...) name ", "
#include "cli/drill/drill.def"
#undef DRILL
    "or " DRILL_ALL;

/* The options of the restore rehearsal and of the report, which both commands take. */
/* clang-format off */
#define SHARED_OPTIONS(opt) \
    {"master-key", KM_OPT_TEXT, &(opt)->master_key, "FILE", \
     .help = "master key file, if the backup does not include it"}, \
    {"server-config", KM_OPT_TEXT, &(opt)->server_config, "FILE", \
     .help = "server.conf that names the CA, master key and HSM to restore with"}, \
    {"ca", KM_OPT_TEXT, &(opt)->ca, "FILE", \
     .help = "CA certificate of the backup's signer (default: from --server-config or --config)"}, \
    {"fingerprint", KM_OPT_TEXT, &(opt)->fingerprint, "HEX", \
     .help = "trust the backup with this fingerprint, regardless of its signer"}, \
    {"max-age", KM_OPT_DURATION, &(opt)->max_age_ms, "DURATION", \
     .help = "objective: greatest age of the backup, such as 26h (default: no limit)", .min = 1, \
     .max = 45u * 24 * 3600 * 1000}, \
    {"html", KM_OPT_PATH, &(opt)->html, "FILE", .help = "also write an HTML report"}
/* clang-format on */

static void parse_run_options(struct drill_options *opt)
{
    const struct km_option rows[] = {
        {NULL, KM_OPT_TEXT, &opt->fault, "FAULT", .help = fault_names, .is_required = true},
        {"server", KM_OPT_TEXT, &opt->server, "SERVER",
         .help = "the target; not for kill-leader, partition-zone, lose-quorum and all"},
        {"zone", KM_OPT_TEXT, &opt->zone, "ZONE", .help = "the target of partition-zone"},
        {"client-context", KM_OPT_TEXT, &opt->client_context, "NAME",
         .help = "context for the application load, instead of the next three options"},
        {"client-config", KM_OPT_TEXT, &opt->load.conf, "FILE",
         .help = "client.conf for the application load"},
        {"token", KM_OPT_TEXT, &opt->load.token, "LABEL",
         .help = "token with an ECDSA or RSA signing key"},
        {"pin-file", KM_OPT_TEXT, &opt->load.pin_file, "FILE",
         .help = "file with the token's user PIN"},
        {"module", KM_OPT_TEXT, &opt->load.module, "FILE",
         .help = "PKCS#11 module (default: $KEYMOOT_MODULE, or the installed one)"},
        {"threads", KM_OPT_NUMBER, &opt->load.threads, "N",
         .help = "number of signing threads (default: 8)", .min = 1, .max = 64},
        {"seconds", KM_OPT_NUMBER, &opt->seconds, "SECONDS",
         .help = "duration of the fault (default: 5)", .min = 1, .max = 3600},
        {"run", KM_OPT_TEXT, &opt->run, "COMMAND",
         .help = "prefix that runs a command on a server, such as 'ssh root@{host}' (default: ask "
                 "the operator to run it)"},
        {"start", KM_OPT_TEXT, &opt->start, "COMMAND",
         .help = "command that starts a server (default: start keymootd.service); with it, --stop, "
                 "--check, --data-dir and --certificate have no defaults"},
        {"stop", KM_OPT_TEXT, &opt->stop, "COMMAND",
         .help = "command that keeps a killed server from being restarted (default: stop "
                 "keymootd.service)"},
        {"check", KM_OPT_TEXT, &opt->check, "COMMAND",
         .help = "command that must succeed on a server before it is killed or stopped "
                 "(default: " SYSTEMD_CHECK ")"},
        {"pid-file", KM_OPT_TEXT, &opt->pid_file, "FILE",
         .help = "file on a server with its process id (default: find the process by its port)"},
        {"data-dir", KM_OPT_TEXT, &opt->data, "DIR",
         .help = "data directory on the servers (default: /var/lib/keymoot)"},
        {"ca-dir", KM_OPT_TEXT, &opt->ca_dir, "DIR",
         .help = "CA directory, from which expire-cert issues its certificate"},
        {"certificate", KM_OPT_TEXT, &opt->certificate, "PREFIX",
         .help = "PREFIX.crt and PREFIX.key on the server (default: /etc/keymoot/server/server)"},
        {"errors", KM_OPT_NUMBER, &opt->limits.errors, "N",
         .help = "objective: maximum failed calls (default: 0)", .max = 1000000},
        {"use-ms", KM_OPT_NUMBER, &opt->limits.ms[DRILL_USE], "MS",
         .help = "objective: longest signing delay (default: 1000)", .min = 1, .max = 3600000},
        {"change-ms", KM_OPT_NUMBER, &opt->limits.ms[DRILL_CHANGE], "MS",
         .help = "objective: longest delay of a change (default: a failover and a lease)", .min = 1,
         .max = 3600000},
        {"timeout", KM_OPT_NUMBER, &opt->timeout_s, "SECONDS",
         .help = "time to wait for each command, and for full health (default: 60)", .min = 1,
         .max = 86400},
        {"skip", KM_OPT_LIST, &opt->skip, "FAULT",
         .help = "with all: leave out this fault; may be repeated"},
        {"from", KM_OPT_TEXT, &opt->from, "FILE",
         .help = "with all: also rehearse the restore of this backup, with the next five options"},
        SHARED_OPTIONS(opt),
        {0},
    };
    static char module[PATH_MAX];

    opt->load.module = getenv("KEYMOOT_MODULE");
    if (!opt->load.module)
        opt->load.module = km_program_find_file("keymoot-pkcs11.so", KM_MODULE_FILE, module);
    opt->load.threads = 8;
    opt->seconds = 5;
    opt->timeout_s = 60;
    opt->limits.errors = DRILL_ERRORS_ANY; /* until the fault is known */
    cli_parse(rows,
              "The drill signs and updates an object continuously, as an application would, while "
              "it injects the fault. It reports the recovery time (RTO), the number of lost "
              "changes (RPO), elections, and which objectives were met. It requires an operator "
              "certificate and root access to the servers. --dry-run describes the fault and shows "
              "its commands. Ctrl-C ends the fault and prints the report.\n"
              "lose-quorum causes an outage, so by default any number of calls may fail, and the "
              "delays may include the fault's duration.\n"
              "`all` chooses the targets and injects each fault that is safe for the cluster, "
              "including expire-cert if --ca-dir is given. It waits for full health between them, "
              "and stops if the cluster does not recover.",
              "kill-server --server b --client-context prod-drill --run 'ssh root@{host}'");
}

static void apply_server_defaults(struct drill_options *opt)
{
    /* A server that is started in another way may share its machine with keymootd.service, so
     * nothing defaults to the commands or files of that unit. */
    opt->is_unit = !opt->start;
    if (opt->is_unit) {
        opt->start = SYSTEMD_START;
        opt->stop = opt->stop ? opt->stop : SYSTEMD_STOP;
        opt->check = opt->check ? opt->check : SYSTEMD_CHECK;
        opt->data = opt->data ? opt->data : "/var/lib/keymoot";
        opt->certificate = opt->certificate ? opt->certificate : "/etc/keymoot/server/server";
    }

    if (!opt->check)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "--start needs a check too" KM_REMEDY
                                           "add --check 'keymootd --config FILE --check'"));
}

/* Exits unless the client is a workload, because only a workload may log in without a PIN. This
 * needs no login, so a dry run reports the missing PIN too. */
static void require_workload(const char *config)
{
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;

    cli_exit_on_failure(cluster_open(config, 0 /* timeout_s */, &client));
    if (!cluster_is_workload(client))
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, DRILL_NEEDS_PIN));
}

/* Exits unless either a context or the separate options describe the application. */
static void choose_application(struct drill_options *opt)
{
    static struct context context; /* `opt` borrows from it */
    struct km_error error = {0};
    bool has_both =
        opt->client_context && (opt->load.conf || opt->load.token || opt->load.pin_file);

    if (opt->client_context) {
        if (context_read(opt->client_context, &context, &error) || context_check(&context, &error))
            cli_exit(cli_fail(CLI_CONF, &error));

        opt->load.conf = context.config;
        opt->load.token = context.token;
        opt->load.pin_file = context.pin_file;
    }

    if (opt->load.pin_file)
        pin_hide(opt->load.pin_file);
    if (has_both || !opt->load.conf || !opt->load.token)
        cli_exit(KM_LOG_FAILURE(
            CLI_USAGE,
            "the load needs an application" KM_REMEDY
            "give either a --client-context that has a token, or --client-config and --token"));
    if (!opt->load.pin_file)
        require_workload(opt->load.conf);
}

/* Exits unless `option` has a value exactly if the fault needs one. */
static void check_target_option(const char *fault, const char *option, const char *value,
                                bool is_needed)
{
    if (is_needed && !value)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "%s needs a target" KM_REMEDY "add %s", fault, option));
    if (!is_needed && value)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "%s does not take %s" KM_REMEDY "leave it out", fault,
                                option));
}

/* Exits unless the options suit `drill`. */
static void check_drill(const struct drill *drill, const struct drill_options *opt)
{
    const bool needs_zone = drill->target == TARGET_ZONE;
    const bool chooses_target = drill->target == TARGET_LEADER || drill->target == TARGET_MAJORITY;

    check_target_option(drill->name, "--server", opt->server, !needs_zone && !chooses_target);
    check_target_option(drill->name, "--zone", opt->zone, needs_zone);

    if (drill->target == TARGET_CERTIFICATE && !opt->ca_dir)
        cli_exit(
            KM_LOG_FAILURE(CLI_USAGE, "%s needs the CA" KM_REMEDY "add --ca-dir", drill->name));
    if (opt->from || opt->skip.n > 0)
        cli_exit(KM_LOG_FAILURE(CLI_USAGE,
                                "--from and --skip are only for all" KM_REMEDY "leave them out"));
}

const struct drill *drill_parse_run(struct drill_options *ret)
{
    parse_run_options(ret);
    apply_server_defaults(ret);
    if (ret->html && !drill_may_write_page(ret->html))
        cli_exit(CLI_FAILED);

    const struct drill *drill = drill_find(ret->fault);
    if (drill) {
        check_drill(drill, ret);
    } else if (strcmp(ret->fault, DRILL_ALL) == 0) {
        check_target_option(DRILL_ALL, "--server", ret->server, false /* is_needed */);
        check_target_option(DRILL_ALL, "--zone", ret->zone, false /* is_needed */);
    } else {
        cli_exit(KM_LOG_FAILURE(CLI_USAGE,
                                "there is no fault '%s'" KM_REMEDY "see `keymoot drill run --help`",
                                ret->fault));
    }

    /* Only an outage may make calls fail. */
    if (ret->limits.errors == DRILL_ERRORS_ANY && !(drill && drill->target == TARGET_MAJORITY))
        ret->limits.errors = 0;

    choose_application(ret);
    return drill;
}

void drill_parse_restore(struct drill_options *ret)
{
    const struct km_option rows[] = {
        {NULL, KM_OPT_TEXT, &ret->from, "FILE", .help = "backup file", .is_required = true},
        {"offline", KM_OPT_FLAG, &ret->is_offline, NULL,
         .help = "do not ask the cluster for its newer keys"},
        SHARED_OPTIONS(ret),
        {0},
    };

    cli_parse(rows,
              "The command reads the shares from standard input, one per line, restores the backup "
              "in memory and tests every key. It reports how long that took, the backup's age, and "
              "the keys that the cluster has gained since. It changes nothing in the cluster, and "
              "writes no key to a file.",
              "monday.kmb --context prod-operator --max-age 26h --html restore.html");
    if (ret->html && !drill_may_write_page(ret->html))
        cli_exit(CLI_FAILED);
}
