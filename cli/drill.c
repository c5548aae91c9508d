/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot drill NAME: a fault on purpose, with a program's load around it and a verdict at the end.
 * By default it only says what it would do. It acts on servers through --run, or asks the operator
 * to; it refuses where the cluster would not survive.
 */
#include "config.h"

#include "cli/cluster.h"
#include "cli/drill.h"
#include "cli/pki.h"

#include "common/util/log.h"

#include <inttypes.h>
#include <openssl/pem.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>

#define COMMAND_MAX 4096
#define BEFORE_S 2 /* of calm load on either side of the fault */
#define AFTER_S 2
#define BEFORE_MAX_S 30 /* if signatures are slow */
#define OUTAGE_MS \
    5000 /* unless told: from the end of a fault that is an outage to the first success */
#define RETURN_S 60   /* for the cluster to be whole again */
#define CALLS_MIN 100 /* signatures before the fault, or it would show nothing */

enum victims {
    VICTIM_LEADER,
    VICTIM_SERVER,
    VICTIM_ZONE,
    VICTIM_MAJORITY,
    VICTIM_HSM,
    VICTIM_CERTIFICATE
}; /* the last two: of a server */
static const struct drill {
    const char *name;
    enum victims victims;
    const char *on, *off, *shows;
} drills[] = {
#define DRILL(name, victims, on, off, shows) {name, victims, on, off, shows},
#include "cli/drill.def"
#undef DRILL
};

static struct {
    const char *config, *server, *zone, *run, *start, *data, *html, *authority, *certificate;
    struct drill_program program;
    struct drill_objectives objectives;
    unsigned seconds;
    struct km_confirm_options confirm;
    bool go;
    bool is_confirmed; /* until then, commands are only shown */
    bool is_json;
} opt;
static char expired_cert[2048],
    expired_key[512]; /* PEM; the key of a certificate that is worth nothing is no secret */
static volatile sig_atomic_t is_interrupted; /* what has begun is ended early, not left as it is */

/* --- whom it strikes --- */

static bool is_struck(const struct drill *drill, const Kmw__ClusterStatusReply *status,
                      const Kmw__Server *server, size_t n_struck, size_t n_voters)
{
    switch (drill->victims) {
    case VICTIM_LEADER:
        return server->is_leader;
    case VICTIM_SERVER:
    case VICTIM_HSM:
    case VICTIM_CERTIFICATE:
        return !strcmp(server->name, opt.server);
    case VICTIM_ZONE:
        return !strcmp(server->zone, opt.zone);
    case VICTIM_MAJORITY: /* the leader goes on, alone */
        return server->id != status->leader && !strcmp(server->role, "voter") &&
               n_struck < n_voters / 2 + 1;
    }

    return false;
}

/* Whether this server's own HSM works; `*ret_others` has how many others it knows to. False without
 * an HSM, and if the server does not answer. */
static bool hsm_is_up(const Kmw__Server *server, unsigned *ret_others)
{
    Kmw__Reply *reply = cluster_ask_server(opt.config, server);
    const Kmw__HsmStatus *hsm = reply ? reply->cluster_status->hsm : NULL;
    bool is_up = hsm && (!strcmp(hsm->state, "up") || !strcmp(hsm->state, "busy"));

    *ret_others = hsm ? hsm->peers_up : 0;
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    return is_up;
}

/* The servers that it strikes, NULL-terminated, malloc'ed; refuses where more than the drill is for
 * would be lost. */
static enum cli_exit choose(const struct drill *drill, const Kmw__ClusterStatusReply *status,
                            const Kmw__Server ***ret)
{
    const Kmw__Server **victims = calloc(status->n_servers + 1, sizeof(*victims));
    size_t n = 0;
    size_t voters = 0;
    size_t left = 0;
    unsigned others;

    if (!victims)
        return CLI_FAILED;

    for (size_t i = 0; i < status->n_servers; i++)
        voters += !strcmp(status->servers[i]->role, "voter");

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];
        if (is_struck(drill, status, server, n, voters))
            victims[n++] = server;
        else
            left += server->is_up && !strcmp(server->role, "voter");
        if (!server->name[0] || !server->address[0] || !server->peer_address[0]) {
            km_log(KM_LOG_ERROR,
                   "drill: the cluster's status lacks the name or an address of server %" PRIu64,
                   server->id);
            free(victims);
            return CLI_FAILED;
        }

        if (!server->is_up) {
            km_log(KM_LOG_ERROR,
                   "drill: server %s is down already; a drill begins with a whole cluster",
                   server->name);
            free(victims);
            return CLI_REFUSED;
        }
    }

    if (n == 0)
        km_log(KM_LOG_ERROR, "drill: the cluster has no such server; `keymoot cluster status` "
                             "shows names and zones");
    else if (drill->victims != VICTIM_MAJORITY && left < voters / 2 + 1)
        km_log(KM_LOG_ERROR,
               "drill: %zu of %zu voters would be left, which is no majority; lose-quorum is the "
               "drill for that",
               left, voters);
    else if (drill->victims == VICTIM_HSM && (!hsm_is_up(victims[0], &others) || others == 0))
        km_log(KM_LOG_ERROR,
               "drill: server %s needs an HSM that works, and so does another server; `keymoot "
               "cluster status` shows them",
               victims[0]->name);
    else {
        *ret = victims;
        return CLI_OK;
    }

    free(victims);
    return CLI_REFUSED;
}

static bool to_pem(BIO *bio, char *ret, size_t max)
{
    char *text;
    long len = BIO_get_mem_data(bio, &text);
    bool is_whole = len > 0 && (size_t)len < max;

    if (is_whole)
        snprintf(ret, max, "%.*s", (int)len, text);
    BIO_free(bio);
    return is_whole;
}

/* Fills `expired_cert` and `expired_key` for server `name`. */
static enum cli_exit issue_expired(const char *cluster, const char *name)
{
    char uri[KM_IDENTITY_MAX];
    struct km_identity id;
    struct pki_ca ca = {0};
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;
    BIO *cert_bio = BIO_new(BIO_s_mem());
    BIO *key_bio = BIO_new(BIO_s_mem());

    snprintf(uri, sizeof(uri), "spiffe://%s/server/%s", cluster, name);
    bool is_done = pki_ca_read(opt.authority, &ca) == KM_OK &&
                   km_identity_parse(uri, &id) == KM_OK &&
                   pki_issue(&ca, &id, 0 /* days */, &key, &cert) == KM_OK &&
                   PEM_write_bio_X509(cert_bio, cert) == 1 &&
                   PEM_write_bio_PKCS8PrivateKey(key_bio, key, NULL, NULL, 0, NULL, NULL) == 1;
    is_done &= to_pem(cert_bio, expired_cert, sizeof(expired_cert)) &
               to_pem(key_bio, expired_key, sizeof(expired_key));
    X509_free(cert);
    EVP_PKEY_free(key);
    pki_ca_fini(&ca);
    return is_done ? CLI_OK : CLI_FAILED;
}

/* --- acting on servers --- */

static const char *port_of(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon ? colon + 1 : "";
}

/* Appends `text` with its {words} replaced; a command that does not fit is cut, and refused by act.
 * Names and addresses need no quoting: km_sanitize_message has checked them. */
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
    if (server->address[0] == '[') /* a shell would take the brackets for a pattern */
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
    } words[] = {
        {"{pid}", pid},
        {"{ports}", ports},
        {"{server}", server->name},
        {"{host}", host},
        {"{seconds}", seconds},
        {"{data}", opt.data},
        {"{start}", opt.start},
        {"{cert}", opt.certificate},
        /* who only reads what will be run has nothing from two pages of base64 */
        {"{expired-cert}",
         opt.run && !opt.is_confirmed ? "(a certificate that ran out)" : expired_cert},
        {"{expired-key}", opt.run && !opt.is_confirmed ? "(its key)" : expired_key},
    };

    for (const char *at = text; *at;) {
        size_t used = strlen(ret);
        size_t i = 0;
        size_t n = sizeof(words) / sizeof(words[0]);
        while (i < n && strncmp(at, words[i].name, strlen(words[i].name)) != 0)
            i++;
        if (i < n) {
            expand(ret, words[i].value, status, server);
            at += strlen(words[i].name);
        } else if (used + 1 < COMMAND_MAX) {
            ret[used] = *at++;
            ret[used + 1] = '\0';
        } else {
            return;
        }
    }
}

/* `command` as one word of a shell. */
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

/* Runs `text` at each of the victims; prints it if it is a dry run, and without --run, where
 * somebody else has to run it. */
static enum cli_exit act(const char *text, const Kmw__ClusterStatusReply *status,
                         const Kmw__Server *const *victims)
{
    enum cli_exit code = CLI_OK;

    for (size_t i = 0; victims[i]; i++) {
        char command[COMMAND_MAX] = "";
        char whole[COMMAND_MAX] = "";
        expand(command, text, status, victims[i]);
        if (!opt.run) {
            fprintf(stderr, "  on server %s: %s\n", victims[i]->name, command);
            continue;
        }

        expand(whole, opt.run, status, victims[i]);
        strncat(whole, " ", COMMAND_MAX - strlen(whole) - 1);
        quote(whole, command);
        if (!opt.is_confirmed) {
            fprintf(stderr, "  for server %s: %s\n", victims[i]->name, whole);
            continue;
        }

        int rc = strlen(whole) + 16 < COMMAND_MAX ? system(whole) : -1;
        if (rc == 0)
            continue;

        km_log(KM_LOG_ERROR, "drill: on server %s failed (%d): %s", victims[i]->name,
               WIFEXITED(rc) ? WEXITSTATUS(rc) : -1, whole);
        code = CLI_FAILED;
    }

    if (!opt.run && opt.is_confirmed) {
        fputs("Press Enter when that is done. ", stderr);
        while (!is_interrupted && !feof(stdin) && getchar() != '\n')
            ;
    }

    return code;
}

/* --- the course of it --- */

static void on_interrupt(int signal)
{
    (void)signal;
    is_interrupted = 1;
}

static void pass(unsigned seconds, const char *what)
{
    for (unsigned i = 0; i < seconds && !is_interrupted; i++) {
        fprintf(stderr, "\r%s: %u of %u s ", what, i + 1, seconds);
        nanosleep(&(struct timespec){1, 0}, NULL);
    }

    fputc('\n', stderr);
}

/* Whether a server is up to date and knows every other one to be up, and the struck HSM works;
 * false also if nobody says so. The fault may last a second only, so nobody is waited for. */
static bool is_whole(struct km_client *client, const struct drill *drill,
                     const Kmw__Server *const *victims)
{
    unsigned others;
    char why[CLUSTER_WHY_LEN];
    Kmw__Reply *reply = NULL;

    if (cluster_peek_status(client, why, &reply) != CLI_OK)
        return false;

    bool whole = reply->cluster_status->leader != 0 && reply->cluster_status->lease_valid;
    for (size_t i = 0; i < reply->cluster_status->n_servers; i++)
        whole &= reply->cluster_status->servers[i]->is_up != 0;
    kmw__reply__free_unpacked(reply, NULL);
    return whole && (drill->victims != VICTIM_HSM || hsm_is_up(victims[0], &others));
}

/* Lets the fault last, and says whether the cluster was seen to miss anybody. */
static bool watch(struct km_client *client, const struct drill *drill,
                  const Kmw__Server *const *victims)
{
    bool is_missed = false;
    uint64_t start = load_now_ns();
    uint64_t end = start + opt.seconds * (uint64_t)1000000000;

    for (uint64_t now = start; now < end && !is_interrupted; now = load_now_ns()) {
        fprintf(stderr, "\r%s: %u of %u s ", drill->name,
                (unsigned)((now - start) / 1000000000) + 1, opt.seconds);
        if (!is_missed)
            is_missed = !is_whole(client, drill, victims);
        nanosleep(&(struct timespec){0, 200 * 1000 * 1000}, NULL);
    }

    fputc('\n', stderr);
    if (!is_missed)
        km_log(KM_LOG_ERROR, "drill: the cluster never missed anything: did the fault happen?");
    return is_missed;
}

static bool wait_whole(struct km_client *client, const struct drill *drill,
                       const Kmw__Server *const *victims)
{
    for (unsigned i = 0; i < RETURN_S; i++) {
        if (is_whole(client, drill, victims))
            return true;
        nanosleep(&(struct timespec){1, 0}, NULL);
    }

    km_log(KM_LOG_ERROR,
           "drill: the cluster is not whole again after %d s; `keymoot cluster status` shows what "
           "is missing",
           RETURN_S);
    return false;
}

static enum cli_exit carry_out(const struct drill *drill, struct km_client *client,
                               const Kmw__ClusterStatusReply *status,
                               const Kmw__Server *const *victims)
{
    struct drill_load *load = NULL;
    char names[256] = "";

    for (size_t i = 0; victims[i]; i++)
        snprintf(names + strlen(names), sizeof(names) - strlen(names), "%s%s", i ? ", " : "",
                 victims[i]->name);

    struct drill_result result = {.drill = drill->name,
                                  .cluster = status->cluster,
                                  .victims = names,
                                  .time = time(NULL),
                                  .objectives = opt.objectives};
    enum cli_exit code = drill_load_start(&opt.program, &load);
    if (code != CLI_OK)
        return code;

    result.start_ns = load_now_ns();
    pass(BEFORE_S, "load before the fault");

    for (unsigned s = BEFORE_S; s < BEFORE_MAX_S && drill_load_calls(load, DRILL_USE) < CALLS_MIN;
         s++)
        pass(1, "waiting for enough signatures");
    if (drill_load_calls(load, DRILL_USE) < CALLS_MIN) {
        km_log(KM_LOG_ERROR,
               "drill: only %lu signatures in %d s: too few to see anything; nothing was done",
               drill_load_calls(load, DRILL_USE), BEFORE_MAX_S);
        drill_load_stop(load);
        drill_load_free(load);
        return CLI_FAILED;
    }

    result.fault_ns = load_now_ns();
    code = act(drill->on, status, victims);

    bool is_missed = code == CLI_OK && watch(client, drill, victims);
    if (act(drill->off, status, victims) != CLI_OK)
        code = CLI_FAILED;
    result.undo_ns = load_now_ns();

    bool whole = wait_whole(client, drill, victims);
    pass(AFTER_S, "load after it");
    result.end_ns = load_now_ns();
    drill_load_stop(load);
    drill_measure(load, &result);
    result.is_met &= is_missed && whole && code == CLI_OK;
    drill_print(&result, opt.is_json);
    if (opt.html && code == CLI_OK)
        code = drill_write_page(load, &result, opt.html);

    drill_load_free(load);
    return code == CLI_OK && !result.is_met ? CLI_FAILED : code;
}

enum cli_exit cli_drill(const struct cli_command *self, int argc, char **argv)
{
    const char *module = getenv("KEYMOOT_MODULE");

    opt.program = (struct drill_program){.module = module ? module : KM_MODULE_FILE, .threads = 8};
    opt.start = "systemctl start keymootd";
    opt.data = "/var/lib/keymoot";
    opt.certificate = "/etc/keymoot/{server}";
    opt.seconds = 5;

    const struct drill *drill = drills;
    while (strcmp(drill->name, self->name) != 0)
        drill++;

    bool is_outage = drill->victims == VICTIM_MAJORITY; /* calls fail, and wait for its end */
    if (!is_outage)
        opt.objectives = (struct drill_objectives){.errors = 0, .use_ms = 1000, .change_ms = 3000};
    else
        opt.objectives.errors = DRILL_ERRORS_ANY;

    struct cli_option options[] = {
        CLUSTER_CONFIG_OPTION(&opt.config),
        {"client-config", CLI_TEXT, &opt.program.conf, "FILE",
         .help = "client.conf of the program whose load is run", .is_required = true},
        {"token", CLI_TEXT, &opt.program.token, "LABEL",
         .help = "the program's token, with a key that signs", .is_required = true},
        {"pin-file", CLI_TEXT, &opt.program.pin_file, "FILE", .help = "its user PIN",
         .is_required = true},
        {"module", CLI_TEXT, &opt.program.module, "FILE",
         .help = "keymoot-pkcs11.so; else $KEYMOOT_MODULE, else the installed one"},
        {"threads", CLI_NUMBER, &opt.program.threads, "N",
         .help = "threads that sign: 8 unless told", .min = 1, .max = 64},
        {"seconds", CLI_NUMBER, &opt.seconds, "S",
         .help = "how long the fault lasts: 5 unless told", .min = 1, .max = 3600},
        {"run", CLI_TEXT, &opt.run, "COMMAND",
         .help = "runs a command at a server: 'ssh root@{host}'; else you are told what to run"},
        {"start", CLI_TEXT, &opt.start, "COMMAND",
         .help = "starts a server there: 'systemctl start keymootd' unless told"},
        {"data-dir", CLI_TEXT, &opt.data, "DIR",
         .help = "a server's data folder there: /var/lib/keymoot unless told"},
        {"errors", CLI_NUMBER, &opt.objectives.errors, "N",
         .help = is_outage ? "objective: failed calls, any number unless told"
                           : "objective: failed calls, 0 unless told",
         .max = 1000000},
        {"use-ms", CLI_NUMBER, &opt.objectives.use_ms, "MS",
         .help = is_outage
                     ? "objective: the longest that keys are not used, 5 s more than the fault "
                       "unless told"
                     : "objective: the longest use of a key and time without one, 1000 unless told",
         .min = 1, .max = 3600000},
        {"change-ms", CLI_NUMBER, &opt.objectives.change_ms, "MS",
         .help = is_outage ? "objective: the same for changes"
                           : "objective: the same for changes, 3000 unless told",
         .min = 1, .max = 3600000},
        CLI_JSON_OPTION(&opt.is_json),
        {"html", CLI_TEXT, &opt.html, "FILE",
         .help = "write the report as a page with a timeline, too"},
        {"go", CLI_FLAG, &opt.go, NULL,
         .help = "run the drill after asking; without --go or --yes, this is a dry run"},
        CLI_CONFIRM_OPTIONS(&opt.confirm),
        {0}, /* whom it strikes, and what only this drill needs */
        {0},
        {0},
        {0},
    };
    struct cli_option *more = options + sizeof(options) / sizeof(options[0]) - 4;
    if (drill->victims == VICTIM_ZONE)
        *more++ = (struct cli_option){
            "zone", CLI_TEXT, &opt.zone, "NAME", .help = "whom it strikes", .is_required = true};
    else if (drill->victims != VICTIM_LEADER &&
             drill->victims != VICTIM_MAJORITY) /* they find their victims by themselves */
        *more++ = (struct cli_option){
            "server",           CLI_TEXT, &opt.server, "NAME", .help = "whom it strikes",
            .is_required = true};
    if (drill->victims == VICTIM_CERTIFICATE) {
        *more++ =
            (struct cli_option){"ca-dir",
                                CLI_TEXT,
                                &opt.authority,
                                "DIR",
                                .help = "folder of `keymoot pki init`: issues what has run out",
                                .is_required = true};
        *more++ = (struct cli_option){
            "certificate", CLI_TEXT, &opt.certificate, "PREFIX",
            .help = "its PREFIX.crt and .key there: /etc/keymoot/{server} unless told"};
    }

    static const char *const whom[] = {
        [VICTIM_LEADER] = "",         [VICTIM_SERVER] = "--server b ",
        [VICTIM_ZONE] = "--zone b ",  [VICTIM_MAJORITY] = "",
        [VICTIM_HSM] = "--server b ", [VICTIM_CERTIFICATE] = "--server b --ca-dir pki "};
    char example[256];
    snprintf(example, sizeof(example),
             "%s--config operator.conf --client-config client.conf --token app --pin-file pin "
             "--run 'ssh "
             "root@{host}' --go",
             whom[drill->victims]);

    const struct cli_usage usage = {options,
                                    "Signatures and changes go on all the while, as a program has "
                                    "them; the report says how long each was away "
                                    "(RTO), what was lost (RPO) and "
                                    "whether the objectives were met. It needs an operator's "
                                    "certificate, and root on the servers.",
                                    example};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;
    if (opt.html && !drill_may_write_page(opt.html))
        return CLI_FAILED;

    if (!opt.objectives.use_ms)
        opt.objectives.use_ms = opt.seconds * 1000 + OUTAGE_MS;
    if (!opt.objectives.change_ms)
        opt.objectives.change_ms = opt.seconds * 1000 + OUTAGE_MS;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    const Kmw__Server **victims = NULL;

    if ((code = cluster_open(opt.config, 0, &client)) != CLI_OK ||
        (code = cluster_ask_status(client, opt.config, &reply)) != CLI_OK ||
        (code = choose(drill, reply->cluster_status, &victims)) != CLI_OK ||
        (drill->victims == VICTIM_CERTIFICATE &&
         (code = issue_expired(reply->cluster_status->cluster, opt.server)) != CLI_OK))
        goto out;

    fprintf(stderr, "%s: %s.\nUnder load of token '%s', this:\n", drill->name, drill->shows,
            opt.program.token);
    act(drill->on, reply->cluster_status, victims);
    fprintf(stderr, "and after %u s this:\n", opt.seconds);
    act(drill->off, reply->cluster_status, victims);

    if (!opt.go && !opt.confirm.yes) {
        fputs("Add --go to run the drill.\n", stderr);
        opt.confirm.dry_run = true;
    }

    code = cli_confirm(&opt.confirm, "Run the drill?");
    if (code == CLI_GO) {
        opt.is_confirmed = true;
        sigaction(SIGINT, &(struct sigaction){.sa_handler = on_interrupt}, NULL);
        code = carry_out(drill, client, reply->cluster_status, victims);
    }

out:
    free(victims);
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);

    km_client_free(client);
    return code;
}
