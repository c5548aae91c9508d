/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot drill NAME: injects a fault while an application load runs, and reports what the
 * application saw. Without --go or --yes it only prints the commands. It runs them through --run
 * or asks the operator to, and refuses a fault that the cluster would not survive. Main thread.
 */
#include "config.h"

#include "cli/cluster.h"
#include "cli/drill.h"
#include "cli/pki.h"

#include "common/util/log.h"
#include "common/wire/timers.h"

#include <inttypes.h>
#include <openssl/pem.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/wait.h>
#include <time.h>

#define COMMAND_MAX 4096
#define BEFORE_S 2      /* load before the fault */
#define BEFORE_MAX_S 30 /* the same, if signing is slow */
#define AFTER_S 2       /* load after the recovery */
#define RECOVERY_MAX_S 60
#define CALLS_MIN 100 /* signatures needed before the fault for a meaningful result */

/* For an outage, the default objective is the fault's duration plus this. */
#define OUTAGE_MARGIN_MS 5000

enum target_kind {
    TARGET_LEADER,
    TARGET_SERVER,
    TARGET_ZONE,
    TARGET_MAJORITY,
    TARGET_HSM,         /* of one server */
    TARGET_CERTIFICATE, /* of one server */
};

static const struct drill {
    const char *name;
    enum target_kind target;
    const char *inject;
    const char *undo;
    const char *description;
} drills[] = {
#define DRILL(name, target, inject, undo, description) {name, target, inject, undo, description},
#include "cli/drill.def"
#undef DRILL
};

static struct {
    const char *config;
    const char *server;
    const char *zone;
    const char *run;
    const char *start;
    const char *data;
    const char *html;
    const char *ca_dir;
    const char *certificate;
    struct drill_load_options load;
    struct drill_objectives objectives;
    unsigned seconds;
    struct km_confirm_options confirm;
    bool go;
    bool is_confirmed; /* until this is set, commands are only printed */
    bool is_json;
} opt;

/* PEM text. The key of an expired certificate needs no protection. */
static char expired_cert[2048];
static char expired_key[512];

/* SIGINT shortens the drill; the fault is still undone. */
static volatile sig_atomic_t is_interrupted;

/* --- choosing the targets --- */

static bool is_target(const struct drill *drill, const Kmw__ClusterStatusReply *status,
                      const Kmw__Server *server, size_t n_chosen, size_t n_voters)
{
    switch (drill->target) {
    case TARGET_LEADER:
        return server->is_leader;
    case TARGET_SERVER:
    case TARGET_HSM:
    case TARGET_CERTIFICATE:
        return !strcmp(server->name, opt.server);
    case TARGET_ZONE:
        return !strcmp(server->zone, opt.zone);
    case TARGET_MAJORITY: /* spares the leader */
        return server->id != status->leader && !strcmp(server->role, "voter") &&
               n_chosen < n_voters / 2 + 1;
    }

    return false;
}

/* Returns whether the server's HSM works, and in `*ret_others` how many other working HSMs it
 * knows of. Returns false if the server has no HSM or does not reply. */
static bool hsm_is_up(const Kmw__Server *server, unsigned *ret_others)
{
    Kmw__Reply *reply = cluster_fetch_server_status(opt.config, server);
    const Kmw__HsmStatus *hsm = reply ? reply->cluster_status->hsm : NULL;
    bool is_up = hsm && (!strcmp(hsm->state, "up") || !strcmp(hsm->state, "busy"));

    *ret_others = hsm ? hsm->peers_up : 0;
    kmw__reply__free_unpacked(reply, NULL);
    return is_up;
}

/* Returns the target servers as a NULL-terminated array, which the caller frees. Refuses if the
 * fault would cause an outage that the drill does not intend. */
static enum cli_exit choose_targets(const struct drill *drill,
                                    const Kmw__ClusterStatusReply *status, const Kmw__Server ***ret)
{
    const Kmw__Server **targets = calloc(status->n_servers + 1, sizeof(*targets));
    size_t n = 0;
    size_t voters = 0;
    size_t left = 0;
    unsigned others;

    if (!targets)
        return CLI_FAILED;

    for (size_t i = 0; i < status->n_servers; i++)
        voters += !strcmp(status->servers[i]->role, "voter");

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];
        if (is_target(drill, status, server, n, voters))
            targets[n++] = server;
        else
            left += server->is_up && !strcmp(server->role, "voter");
        if (!server->name[0] || !server->address[0] || !server->peer_address[0]) {
            km_log(KM_LOG_ERROR,
                   "drill: the cluster's status lacks the name or an address of server %" PRIu64,
                   server->id);
            free(targets);
            return CLI_FAILED;
        }

        if (!server->is_up) {
            km_log(KM_LOG_ERROR, "drill: server %s is down already; a drill needs all servers up",
                   server->name);
            free(targets);
            return CLI_REFUSED;
        }
    }

    if (n == 0)
        km_log(KM_LOG_ERROR, "drill: no such server or zone; see `keymoot cluster status`");
    else if (drill->target != TARGET_MAJORITY && left < voters / 2 + 1)
        km_log(KM_LOG_ERROR,
               "drill: only %zu of %zu voters would be left, which is not a quorum; "
               "use lose-quorum to test an outage",
               left, voters);
    else if (drill->target == TARGET_HSM && (!hsm_is_up(targets[0], &others) || others == 0))
        km_log(KM_LOG_ERROR,
               "drill: server %s and at least one other server need a working HSM; "
               "see `keymoot cluster status`",
               targets[0]->name);
    else {
        *ret = targets;
        return CLI_OK;
    }

    free(targets);
    return CLI_REFUSED;
}

/* Copies the content of a memory BIO to the string `ret`. Returns false if it does not fit. */
static bool copy_text(BIO *bio, char *ret, size_t size)
{
    char *text;
    long len = BIO_get_mem_data(bio, &text);

    if (len <= 0 || (size_t)len >= size)
        return false;

    snprintf(ret, size, "%.*s", (int)len, text);
    return true;
}

static bool store_expired(X509 *cert, EVP_PKEY *key)
{
    BIO *cert_pem = BIO_new(BIO_s_mem());
    BIO *key_pem = BIO_new(BIO_s_mem());

    bool is_stored = cert_pem && key_pem && PEM_write_bio_X509(cert_pem, cert) == 1 &&
                     PEM_write_bio_PKCS8PrivateKey(key_pem, key, NULL, NULL, 0, NULL, NULL) == 1 &&
                     copy_text(cert_pem, expired_cert, sizeof(expired_cert)) &&
                     copy_text(key_pem, expired_key, sizeof(expired_key));

    BIO_free(cert_pem);
    BIO_free(key_pem);
    return is_stored;
}

/* Fills `expired_cert` and `expired_key` for server `name`. */
static enum cli_exit issue_expired(const char *cluster, const char *name)
{
    char uri[KM_IDENTITY_MAX];
    struct km_error error = {0};
    struct km_identity id;
    struct km_issuer ca = {0};
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    snprintf(uri, sizeof(uri), "spiffe://%s/server/%s", cluster, name);
    if (km_identity_parse(uri, &id) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "drill: invalid identity %s", uri);

    enum km_err err = pki_ca_read(opt.ca_dir, &ca, &error);
    if (!err)
        err = km_issuer_generate_key(&key, &error);
    if (!err)
        err = km_issuer_certify(&ca, &id, key, 0 /* days */, &cert, &error);
    if (!err && !store_expired(cert, key))
        err = km_fail(&error, KM_ERR_CRYPTO, "cannot encode the expired certificate");

    X509_free(cert);
    EVP_PKEY_free(key);
    km_issuer_fini(&ca);
    return err ? KM_LOG_FAILURE(CLI_FAILED, "drill: %s", error.reason) : CLI_OK;
}

/* --- running commands on the targets --- */

static const char *port_of(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon ? colon + 1 : "";
}

/* Appends `text` to `ret` with its {placeholders} replaced. A command that does not fit is
 * truncated, and run_on_targets refuses it. Names and addresses need no quoting, because
 * km_sanitize_message has validated them. */
static void expand(char ret[COMMAND_MAX], const char *text, const Kmw__ClusterStatusReply *status,
                   const Kmw__Server *server)
{
    char seconds[16];
    char pid[128];
    char host[256];
    char ports[1024] = "";

    snprintf(seconds, sizeof(seconds), "%u", opt.seconds);
    snprintf(pid, sizeof(pid),
             "$(ss -Hltnp 'sport = :%s' | sed -n 's/.*pid=\\([0-9]*\\).*/\\1/p' | head -1)",
             port_of(server->address));

    /* Strip the brackets of an IPv6 address, which a shell would take for a pattern. */
    if (server->address[0] == '[')
        snprintf(host, sizeof(host), "%.*s", (int)strcspn(server->address + 1, "]"),
                 server->address + 1);
    else
        snprintf(host, sizeof(host), "%.*s", (int)strcspn(server->address, ":"), server->address);

    for (size_t i = 0; i < status->n_servers; i++)
        snprintf(ports + strlen(ports), sizeof(ports) - strlen(ports), "%s%s, %s", i ? ", " : "",
                 port_of(status->servers[i]->address), port_of(status->servers[i]->peer_address));
    const struct {
        const char *name;
        const char *value;
    } placeholders[] = {
        {"{pid}", pid},
        {"{ports}", ports},
        {"{server}", server->name},
        {"{host}", host},
        {"{seconds}", seconds},
        {"{data}", opt.data},
        {"{start}", opt.start},
        {"{cert}", opt.certificate},
        /* A preview omits the PEM text. */
        {"{expired-cert}", opt.run && !opt.is_confirmed ? "(expired certificate)" : expired_cert},
        {"{expired-key}", opt.run && !opt.is_confirmed ? "(its key)" : expired_key},
    };

    for (const char *at = text; *at;) {
        size_t used = strlen(ret);
        size_t i = 0;
        size_t n = sizeof(placeholders) / sizeof(placeholders[0]);
        while (i < n && strncmp(at, placeholders[i].name, strlen(placeholders[i].name)) != 0)
            i++;
        if (i < n) {
            expand(ret, placeholders[i].value, status, server);
            at += strlen(placeholders[i].name);
        } else if (used + 1 < COMMAND_MAX) {
            ret[used] = *at++;
            ret[used + 1] = '\0';
        } else {
            return;
        }
    }
}

/* Appends `command` to `ret`, quoted as one shell word. */
static void quote(char ret[COMMAND_MAX], const char *command)
{
    size_t n = strlen(ret);

    for (const char *at = command; *at && n + 8 < COMMAND_MAX; at++) {
        if (at == command)
            ret[n++] = '\'';
        if (*at == '\'')
            n += (size_t)snprintf(ret + n, COMMAND_MAX - n, "'\\''");
        else
            ret[n++] = *at;
    }

    ret[n++] = '\'';
    ret[n] = '\0';
}

/* Runs the command `text` on each target. Only prints it before the confirmation, and also
 * without --run, in which case the operator has to run it. */
static enum cli_exit run_on_targets(const char *text, const Kmw__ClusterStatusReply *status,
                                    const Kmw__Server *const *targets)
{
    enum cli_exit code = CLI_OK;

    for (size_t i = 0; targets[i]; i++) {
        char command[COMMAND_MAX] = "";
        char line[COMMAND_MAX] = "";
        expand(command, text, status, targets[i]);
        if (!opt.run) {
            fprintf(stderr, "  on server %s: %s\n", targets[i]->name, command);
            continue;
        }

        expand(line, opt.run, status, targets[i]);
        strncat(line, " ", COMMAND_MAX - strlen(line) - 1);
        quote(line, command);
        if (!opt.is_confirmed) {
            fprintf(stderr, "  for server %s: %s\n", targets[i]->name, line);
            continue;
        }

        int rc = strlen(line) + 16 < COMMAND_MAX ? system(line) : -1;
        if (rc == 0)
            continue;

        km_log(KM_LOG_ERROR, "drill: command for server %s failed with status %d: %s",
               targets[i]->name, WIFEXITED(rc) ? WEXITSTATUS(rc) : -1, line);
        code = CLI_FAILED;
    }

    if (!opt.run && opt.is_confirmed) {
        fputs("Press Enter when that is done. ", stderr);
        while (!is_interrupted && !feof(stdin) && getchar() != '\n')
            ;
    }

    return code;
}

/* --- running the drill --- */

static void on_interrupt(int signal)
{
    (void)signal;
    is_interrupted = 1;
}

static void sleep_with_progress(unsigned seconds, const char *what)
{
    for (unsigned i = 0; i < seconds && !is_interrupted; i++) {
        fprintf(stderr, "\r%s: %u of %u s ", what, i + 1, seconds);
        nanosleep(&(struct timespec){1, 0}, NULL);
    }

    fputc('\n', stderr);
}

/* Returns whether a server with a valid lease reports a leader and all servers up, and the
 * target's HSM works if the drill concerns it. Takes the first reply instead of waiting for the
 * leader's, because the fault may last only a second. */
static bool is_healthy(struct km_client *client, const struct drill *drill,
                       const Kmw__Server *const *targets)
{
    unsigned others;
    Kmw__Reply *reply = NULL;

    if (cluster_try_status(client, &reply, NULL) != CLI_OK)
        return false;

    bool healthy = reply->cluster_status->leader != 0 && reply->cluster_status->lease_valid;
    for (size_t i = 0; i < reply->cluster_status->n_servers; i++)
        healthy &= reply->cluster_status->servers[i]->is_up != 0;
    kmw__reply__free_unpacked(reply, NULL);
    return healthy && (drill->target != TARGET_HSM || hsm_is_up(targets[0], &others));
}

/* Waits for the duration of the fault. Returns whether the cluster noticed it. */
static bool watch_fault(struct km_client *client, const struct drill *drill,
                        const Kmw__Server *const *targets)
{
    bool is_noticed = false;
    uint64_t start = load_now_ns();
    uint64_t end = start + opt.seconds * (uint64_t)1000000000;

    for (uint64_t now = start; now < end && !is_interrupted; now = load_now_ns()) {
        fprintf(stderr, "\r%s: %u of %u s ", drill->name,
                (unsigned)((now - start) / 1000000000) + 1, opt.seconds);
        if (!is_noticed)
            is_noticed = !is_healthy(client, drill, targets);
        nanosleep(&(struct timespec){0, 200 * 1000 * 1000}, NULL);
    }

    fputc('\n', stderr);
    if (!is_noticed)
        km_log(KM_LOG_ERROR,
               "drill: the cluster never noticed a fault; check that the command worked");
    return is_noticed;
}

static bool wait_until_healthy(struct km_client *client, const struct drill *drill,
                               const Kmw__Server *const *targets)
{
    for (unsigned i = 0; i < RECOVERY_MAX_S; i++) {
        if (is_healthy(client, drill, targets))
            return true;
        nanosleep(&(struct timespec){1, 0}, NULL);
    }

    km_log(KM_LOG_ERROR,
           "drill: the cluster has not recovered after %d s; see `keymoot cluster status`",
           RECOVERY_MAX_S);
    return false;
}

static enum cli_exit run_drill(const struct drill *drill, struct km_client *client,
                               const Kmw__ClusterStatusReply *status,
                               const Kmw__Server *const *targets)
{
    struct drill_load *load = NULL;
    char names[256] = "";

    for (size_t i = 0; targets[i]; i++)
        snprintf(names + strlen(names), sizeof(names) - strlen(names), "%s%s", i ? ", " : "",
                 targets[i]->name);

    struct drill_result result = {.drill = drill->name,
                                  .cluster = status->cluster,
                                  .targets = names,
                                  .time = time(NULL),
                                  .objectives = opt.objectives};
    enum cli_exit code = drill_load_start(&opt.load, &load);
    if (code != CLI_OK)
        return code;

    result.start_ns = load_now_ns();
    sleep_with_progress(BEFORE_S, "load before the fault");

    for (unsigned s = BEFORE_S; s < BEFORE_MAX_S && drill_load_calls(load, DRILL_USE) < CALLS_MIN;
         s++)
        sleep_with_progress(1, "waiting for enough signatures");
    if (drill_load_calls(load, DRILL_USE) < CALLS_MIN) {
        km_log(KM_LOG_ERROR,
               "drill: only %lu signatures in %d s, too few to measure; no fault was injected",
               drill_load_calls(load, DRILL_USE), BEFORE_MAX_S);
        drill_load_stop(load);
        drill_load_free(load);
        return CLI_FAILED;
    }

    result.fault_ns = load_now_ns();
    code = run_on_targets(drill->inject, status, targets);

    bool is_noticed = code == CLI_OK && watch_fault(client, drill, targets);
    if (run_on_targets(drill->undo, status, targets) != CLI_OK)
        code = CLI_FAILED;
    result.undo_ns = load_now_ns();

    bool healthy = wait_until_healthy(client, drill, targets);
    sleep_with_progress(AFTER_S, "load after the fault");
    result.end_ns = load_now_ns();
    drill_load_stop(load);
    drill_measure(load, &result);
    result.is_met &= is_noticed && healthy && code == CLI_OK;
    drill_print(&result, opt.is_json);
    if (opt.html && code == CLI_OK)
        code = drill_write_page(load, &result, opt.html);

    drill_load_free(load);
    return code == CLI_OK && !result.is_met ? CLI_FAILED : code;
}

static void set_defaults(const struct drill *drill)
{
    const char *module = getenv("KEYMOOT_MODULE");

    opt.load.module = module ? module : KM_MODULE_FILE;
    opt.load.threads = 8;
    opt.start = "systemctl start keymootd";
    opt.data = "/var/lib/keymoot";
    opt.certificate = "/etc/keymoot/{server}";
    opt.seconds = 5;

    /* The default times for an outage depend on --seconds, and are set after parsing. */
    if (drill->target == TARGET_MAJORITY)
        opt.objectives.errors = DRILL_ERRORS_ANY;
    else
        opt.objectives = (struct drill_objectives){.errors = 0, .use_ms = 1000};
}

/* Writes the options that select the targets to `ret`, and returns how many there are. */
static size_t list_target_options(const struct drill *drill, struct km_option *ret)
{
    static const struct km_option zone = {
        "zone", KM_OPT_TEXT, &opt.zone, "NAME", .help = "zone to isolate", .is_required = true};
    static const struct km_option server[] = {
        {"server", KM_OPT_TEXT, &opt.server, "NAME", .help = "target server", .is_required = true},
        {"ca-dir", KM_OPT_TEXT, &opt.ca_dir, "DIR",
         .help = "CA directory, used to issue the expired certificate", .is_required = true},
        {"certificate", KM_OPT_TEXT, &opt.certificate, "PREFIX",
         .help = "PREFIX.crt and PREFIX.key on the server (default: /etc/keymoot/{server})"},
    };

    switch (drill->target) {
    case TARGET_ZONE:
        *ret = zone;
        return 1;
    case TARGET_SERVER:
    case TARGET_HSM:
        *ret = server[0];
        return 1;
    case TARGET_CERTIFICATE:
        memcpy(ret, server, sizeof(server));
        return sizeof(server) / sizeof(server[0]);
    default:
        return 0;
    }
}

static enum cli_exit parse_options(const struct cli_command *self, const struct drill *drill,
                                   int argc, char **argv)
{
    static const char *const target_examples[] = {
        [TARGET_LEADER] = "",         [TARGET_SERVER] = "--server b ",
        [TARGET_ZONE] = "--zone b ",  [TARGET_MAJORITY] = "",
        [TARGET_HSM] = "--server b ", [TARGET_CERTIFICATE] = "--server b --ca-dir pki ",
    };
    const bool is_outage = drill->target == TARGET_MAJORITY;
    const struct km_option common_options[] = {
        CLUSTER_CONFIG_OPTION(&opt.config),
        {"client-config", KM_OPT_TEXT, &opt.load.conf, "FILE",
         .help = "client.conf for the application load", .is_required = true},
        {"token", KM_OPT_TEXT, &opt.load.token, "LABEL",
         .help = "token with an ECDSA or RSA signing key", .is_required = true},
        {"pin-file", KM_OPT_TEXT, &opt.load.pin_file, "FILE",
         .help = "file with the token's user PIN", .is_required = true},
        {"module", KM_OPT_TEXT, &opt.load.module, "FILE",
         .help = "PKCS#11 module (default: $KEYMOOT_MODULE, or the installed one)"},
        {"threads", KM_OPT_NUMBER, &opt.load.threads, "N",
         .help = "number of signing threads (default: 8)", .min = 1, .max = 64},
        {"seconds", KM_OPT_NUMBER, &opt.seconds, "SECONDS",
         .help = "duration of the fault (default: 5)", .min = 1, .max = 3600},
        {"run", KM_OPT_TEXT, &opt.run, "COMMAND",
         .help = "prefix that runs a command on a server, such as 'ssh root@{host}' (default: ask "
                 "the operator to run it)"},
        {"start", KM_OPT_TEXT, &opt.start, "COMMAND",
         .help = "command that starts a server (default: 'systemctl start keymootd')"},
        {"data-dir", KM_OPT_TEXT, &opt.data, "DIR",
         .help = "data directory on the servers (default: /var/lib/keymoot)"},
        {"errors", KM_OPT_NUMBER, &opt.objectives.errors, "N",
         .help = is_outage ? "objective: maximum failed calls (default: no limit)"
                           : "objective: maximum failed calls (default: 0)",
         .max = 1000000},
        {"use-ms", KM_OPT_NUMBER, &opt.objectives.use_ms, "MS",
         .help = is_outage ? "objective: longest signing delay (default: the fault plus 5 s)"
                           : "objective: longest signing delay (default: 1000)",
         .min = 1, .max = 3600000},
        {"change-ms", KM_OPT_NUMBER, &opt.objectives.change_ms, "MS",
         .help = is_outage
                     ? "objective: longest delay of a change (default: the fault, a failover and a "
                       "lease)"
                     : "objective: longest delay of a change (default: a failover and a lease)",
         .min = 1, .max = 3600000},
        CLI_JSON_OPTION(&opt.is_json),
        {"html", KM_OPT_TEXT, &opt.html, "FILE",
         .help = "also write an HTML report with a timeline"},
        {"go", KM_OPT_FLAG, &opt.go, NULL,
         .help = "run the drill after confirmation; without --go or --yes, this is a dry run"},
        CLI_CONFIRM_OPTIONS(&opt.confirm),
    };
    struct km_option options[KM_OPTIONS_MAX] = {0};
    char example[256];

    memcpy(options + list_target_options(drill, options), common_options, sizeof(common_options));
    snprintf(example, sizeof(example),
             "%s--config operator.conf --client-config client.conf --token app --pin-file pin "
             "--run 'ssh root@{host}' --go",
             target_examples[drill->target]);

    const struct cli_usage usage = {
        options,
        "The drill signs and updates an object continuously, as an application would, while it "
        "injects the fault. It reports the recovery time (RTO), the number of lost changes (RPO) "
        "and whether the objectives were met. It requires an operator certificate and root access "
        "to the servers.",
        example,
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (!opt.objectives.use_ms)
        opt.objectives.use_ms = opt.seconds * 1000 + OUTAGE_MARGIN_MS;
    return code;
}

/* The load destroys objects, which has to wait for the lease of the failed server. */
static unsigned default_change_ms(const struct drill *drill, const Kmw__ClusterSettings *settings)
{
    unsigned outage_ms = drill->target == TARGET_MAJORITY ? opt.seconds * 1000 : 0;

    if (!settings)
        return outage_ms + KM_CLIENT_TIMEOUT_MS;

    unsigned wait_ms = km_revocation_max_ms(settings->election_ms, settings->longest_lease_ms);
    return outage_ms + MAX(wait_ms - wait_ms % 1000, OUTAGE_MARGIN_MS);
}

static enum cli_exit preview_and_confirm(const struct drill *drill,
                                         const Kmw__ClusterStatusReply *status,
                                         const Kmw__Server *const *targets)
{
    fprintf(stderr, "%s: %s.\nWith load on token '%s', the drill runs:\n", drill->name,
            drill->description, opt.load.token);
    run_on_targets(drill->inject, status, targets);
    fprintf(stderr, "After %u s, it runs:\n", opt.seconds);
    run_on_targets(drill->undo, status, targets);

    if (!opt.go && !opt.confirm.yes) {
        fputs("Add --go to run the drill.\n", stderr);
        opt.confirm.dry_run = true;
    }

    return cli_confirm(&opt.confirm, "Run the drill?");
}

enum cli_exit cli_drill(const struct cli_command *self, int argc, char **argv)
{
    const struct drill *drill = drills;
    const Kmw__Server **targets = NULL;
    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;

    while (strcmp(drill->name, self->name) != 0)
        drill++;
    set_defaults(drill);

    enum cli_exit code = parse_options(self, drill, argc, argv);
    if (code != CLI_PROCEED)
        return code;

    if (opt.html && !drill_may_write_page(opt.html))
        return CLI_FAILED;

    code = cluster_open(opt.config, 0, &client);
    if (code == CLI_OK)
        code = cluster_fetch_status(client, opt.config, &reply);
    if (code == CLI_OK && opt.objectives.change_ms == 0)
        opt.objectives.change_ms = default_change_ms(drill, reply->cluster_status->settings);
    if (code == CLI_OK)
        code = choose_targets(drill, reply->cluster_status, &targets);
    if (code == CLI_OK && drill->target == TARGET_CERTIFICATE)
        code = issue_expired(reply->cluster_status->cluster, opt.server);
    if (code == CLI_OK)
        code = preview_and_confirm(drill, reply->cluster_status, targets);

    if (code == CLI_PROCEED) {
        opt.is_confirmed = true;
        sigaction(SIGINT, &(struct sigaction){.sa_handler = on_interrupt}, NULL);
        code = run_drill(drill, client, reply->cluster_status, targets);
    }

    free(targets);
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
