/* SPDX-License-Identifier: Apache-2.0
 *
 * The ceremony of an HSM's key sets (docs/hsm.md): what to do, in words for the operator; the HSM's
 * part is hsm/p11/hsm.h. What the cluster knows is asked of the running server, as that server.
 */
#include "server/config/conf.h"
#include "server/tools/ceremony.h"
#include "server/tools/ceremony_cluster.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "server/service/peer_hsm_check.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define FILE_MAX (1024 * 1024)

struct work {
    const struct km_ceremony *ask;
    struct km_server_conf conf;
    struct km_hsm_party party;
    struct km_cluster_keysets cluster; /* empty unless the cluster has answered */
    bool is_online;
    struct km_error error;
    char asks_so_pin[96];
};

__attribute__((format(printf, 1, 2))) static int failed(const char *format, ...)
{
    va_list args;
    fprintf(stderr, "keymoot hsm: ");
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fputc('\n', stderr);
    return EXIT_FAILURE;
}

/* --- files --- */

static bool read_file(const char *path, ProtobufCBinaryData *ret)
{
    struct km_error error = {0};

    enum km_err err = km_file_read(path, FILE_MAX, &ret->data, &ret->len, &error);

    if (err)
        failed("%s", error.reason);
    return !err;
}

static bool is_replaceable(const char *path)
{
    ProtobufCBinaryData old;

    if (!read_file(path, &old))
        return false;

    Kmh__Signed *file = kmh__signed__unpack(NULL, old.len, old.data);
    bool is_ceremony_file = file && file->signature.len > 0 && file->base.n_unknown_fields == 0;
    kmh__signed__free_unpacked(file, NULL);
    free(old.data);
    return is_ceremony_file || old.len == 0;
}

static bool write_file(const char *path, const ProtobufCBinaryData *data)
{
    struct km_error error = {0};

    /* A mistyped --out must not replace a private key or a backup. */
    if (km_file_exists(path) && !is_replaceable(path)) {
        failed("%s exists and is not a request or a grant; choose another --out", path);
        return false;
    }

    enum km_err err = km_file_write(path, 0644, data->data, data->len, KM_FILE_REPLACE, &error);
    if (err)
        failed("%s", error.reason);
    return !err;
}

/* --- the running server --- */

static struct km_client *server(struct work *w)
{
    const struct km_server_credentials self = {w->conf.cluster, w->conf.certificate, w->conf.key,
                                               w->conf.ca, w->conf.id};
    struct km_client *client = km_witness_courier(&self, w->conf.name, w->conf.address);

    if (!client)
        failed("the server's certificate (%s) cannot be read", w->conf.certificate);
    return client;
}

/* The answer, unless it is a refusal; NULL: it was said why. */
static Kmw__Reply *ask(struct work *w, struct km_client *client, Kmw__Request *request,
                       Kmw__Reply__ResultCase expected)
{
    Kmw__Reply *reply = NULL;
    enum km_err err = km_client_call(client, request, true /* retryable */, &reply);

    if (!err && reply->rv == CKR_OK && reply->result_case == expected)
        return reply;

    failed("server %s at %s has to run for this, and be in touch with its cluster: %s",
           w->conf.name, w->conf.address, err ? km_err_text(err) : reply->reason);
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    return NULL;
}

/* The running server's own HSM, or NULL. */
static Kmw__Reply *ask_status(struct work *w)
{
    Kmw__HsmCheck prove = KMW__HSM_CHECK__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    struct km_client *client = server(w);

    request.op_case = KMW__REQUEST__OP_HSM_CHECK;
    request.hsm_check = &prove;

    Kmw__Reply *reply = client ? ask(w, client, &request, KMW__REPLY__RESULT_HSM_CHECK) : NULL;
    km_client_free(client);
    return reply;
}

static void read_cluster(struct work *w)
{
    w->is_online = km_cluster_keysets_read(&w->conf, false /* with_peers */, &w->cluster);
}

/* Makes a running server notice a change in its HSM now. */
static void notify_server(struct work *w)
{
    if (w->is_online)
        read_cluster(w);
}

/* Reads the key sets of the HSM and the log. False, with w->message set, if the server would refuse
 * the HSM. */
static bool check_hsm(struct work *w, struct km_keyset_list *ret_held)
{
    read_cluster(w);
    if (km_hsm_list_keysets(&w->conf.hsm.conf, ret_held, &w->error))
        return false;

    return w->cluster.listed.n == 0 ||
           km_keyset_list_admits(ret_held, &w->cluster.listed, &w->error);
}

/* --- the ceremony --- */

static int init(struct work *w)
{
    struct km_keyset_list held;

    if (!check_hsm(w, &held))
        return failed(
            "%s%s", w->error.reason,
            w->cluster.listed.n > 0
                ? " (the cluster has key sets; if all HSMs are lost, see keymoot hsm reset)"
                : "");

    enum km_err err = km_hsm_init(&w->conf.hsm.conf, &w->error);
    if (err == KM_ERR_EXISTS) {
        printf("Nothing to do: %s.\n", w->error.reason);
        return EXIT_SUCCESS;
    }

    if (err)
        return failed("%s", w->error.reason);

    printf(
        "Key set 1 is in the token %s: new keys of server %s live in this HSM now.\n%s\n",
        w->conf.hsm.token, w->conf.name,
        w->conf.hsm.conf.quirks.mode == KM_HSM_NATIVE
            ? "Native mode: the others get it as they get keys, and use it at once. keymoot hsm "
              "status shows that."
            : "It is the only HSM that has it. On each other server with an HSM: keymoot hsm join");
    return EXIT_SUCCESS;
}

static int request(struct work *w)
{
    char fingerprint[KM_HSM_FINGERPRINT_LEN];
    char usual[KM_NAME_MAX + 16];
    ProtobufCBinaryData made = {0, NULL};
    const char *path = w->ask->out ? w->ask->out : usual;

    snprintf(usual, sizeof(usual), "%s.request", w->conf.name);
    if (km_hsm_request(&w->conf.hsm.conf, &w->party, &made, fingerprint, &w->error))
        return failed("%s", w->error.reason);

    bool is_written = write_file(path, &made);
    free(made.data);
    if (!is_written)
        return EXIT_FAILURE;

    printf("%s asks for the cluster's key sets. Its fingerprint:\n\n    %s\n\n"
           "1. Take the file to a server whose HSM has them, and there:\n"
           "       keymoot hsm sponsor --config SERVER.CONF %s\n"
           "   It asks for the fingerprint: type what stands here, not what came with the file.\n"
           "2. Bring its answer back, and here:\n"
           "       keymoot hsm join --config %s %s.grant\n",
           path, fingerprint, path, w->ask->config, w->conf.name);
    return EXIT_SUCCESS;
}

static int join(struct work *w)
{
    ProtobufCBinaryData grant = {0, NULL};
    unsigned sets = 0;

    if (!w->ask->in)
        return request(w);
    if (!read_file(w->ask->in, &grant))
        return EXIT_FAILURE;

    read_cluster(w);
    enum km_err err = km_hsm_join(&w->conf.hsm.conf, &w->party, &grant, &w->cluster.listed,
                                  !w->ask->is_final, &sets, &w->error);
    free(grant.data);
    if (err)
        return failed("%s", w->error.reason);

    notify_server(w);
    if (sets > 0)
        printf("%u key set%s now in the token %s, too: server %s uses the cluster's HSM keys.\n",
               sets, sets == 1 ? " is" : "s are", w->conf.hsm.token, w->conf.name);
    else
        printf("The token %s has all of these key sets already.\n", w->conf.hsm.token);
    return EXIT_SUCCESS;
}

/* Eight groups of five digits, however they were typed. False: they are not. */
static bool tidy(const char *typed, char ret[KM_HSM_FINGERPRINT_LEN])
{
    size_t n = 0;

    for (; *typed; typed++) {
        if (isspace((unsigned char)*typed) || *typed == '-')
            continue;
        if (!isdigit((unsigned char)*typed) || n + 1 >= KM_HSM_FINGERPRINT_LEN)
            return false;
        if (n % 6 == 5)
            ret[n++] = '-';
        ret[n++] = *typed;
    }

    ret[n] = '\0';
    return n + 1 == KM_HSM_FINGERPRINT_LEN;
}

static bool ask_fingerprint(struct work *w, const char *name, char ret[KM_HSM_FINGERPRINT_LEN])
{
    char line[256] = "";
    const char *typed = w->ask->fingerprint;

    if (!typed) {
        printf("Server %s asks for the cluster's key sets. Whoever gets them can use every key in "
               "your HSMs.\n"
               "Type the fingerprint that `keymoot hsm join` shows on %s: ",
               name, name);
        fflush(stdout);
        typed = fgets(line, sizeof(line), stdin) ? line : "";
    }

    if (tidy(typed, ret))
        return true;

    failed("a fingerprint is eight groups of five digits");
    return false;
}

/* Where the SO PIN comes from: a person types it, unless a script said. NULL: there is neither. */
static const char *so_pin(struct work *w)
{
    if (w->ask->so_pin || !isatty(STDIN_FILENO))
        return w->ask->so_pin;

    snprintf(w->asks_so_pin, sizeof(w->asks_so_pin), "terminal:SO PIN of the token %s",
             w->conf.hsm.token);
    return w->asks_so_pin;
}

/* Who asks. False: it was said what is wrong with the request or its attestation. */
static bool check_request(struct work *w, const ProtobufCBinaryData *asked,
                          char ret_name[KM_NAME_MAX + 1])
{
    struct km_hsm_attestation files = {{0, NULL}, {0, NULL}},
                              *attestation = w->ask->attestation ? &files : NULL;
    char fingerprint[KM_HSM_FINGERPRINT_LEN];
    bool is_good = !attestation || (read_file(w->ask->attestation, &files.chain) &&
                                    read_file(w->ask->anchor, &files.anchors));

    if (is_good && km_hsm_request_read(&w->conf.hsm.conf, &w->party, asked, attestation, ret_name,
                                       fingerprint, &w->error)) {
        failed("%s: %s", w->ask->in, w->error.reason);
        is_good = false;
    }

    if (is_good && attestation)
        printf("The transport key is attested by %s.\n", w->error.reason);
    free(files.chain.data);
    free(files.anchors.data);
    return is_good;
}

static int sponsor(struct work *w)
{
    char name[KM_NAME_MAX + 1];
    char typed[KM_HSM_FINGERPRINT_LEN];
    char usual[KM_NAME_MAX + 16];
    ProtobufCBinaryData asked = {0, NULL};
    ProtobufCBinaryData grant = {0, NULL};
    int code = EXIT_FAILURE;

    if (!w->ask->attestation != !w->ask->anchor)
        return failed("--attestation and --trust-anchor go together");

    struct km_keyset_list held;
    if (!check_hsm(w, &held))
        return failed("%s", w->error.reason);

    if (read_file(w->ask->in, &asked) && check_request(w, &asked, name) &&
        ask_fingerprint(w, name, typed)) {
        snprintf(usual, sizeof(usual), "%s.grant", name);
        const char *path = w->ask->out ? w->ask->out : usual;
        if (km_hsm_sponsor(&w->conf.hsm.conf, &w->party, &asked, typed, so_pin(w), &grant,
                           &w->error))
            failed("%s", w->error.reason);
        else if (write_file(path, &grant)) {
            printf("%s holds the key sets for the HSM of server %s, and for no other. There:\n"
                   "    keymoot hsm join --config SERVER.CONF %s\n",
                   path, name, path);
            code = EXIT_SUCCESS;
        }
    }

    free(asked.data);
    free(grant.data);
    return code;
}

/* True if the rotation to `newest` is not known to be finished, so that the command resumes it. */
static bool is_rotating(const struct work *w, const struct km_keyset_list *held, unsigned newest)
{
    const struct km_keyset_list *listed = &w->cluster.listed;
    unsigned current = km_keyset_list_newest(listed);

    if (km_keyset_list_find(held, newest + 1)) /* the next one has begun */
        return false;
    if (current == 0)
        return held->n > 1;
    if (newest != current)
        return newest > current;

    for (size_t i = 0; i + 1 < listed->n; i++)
        if (listed->sets[i].records > 0 && km_keyset_list_has(held, &listed->sets[i]))
            return true;

    return false;
}

static int rotate(struct work *w)
{
    struct km_keyset_list held;

    if (!check_hsm(w, &held))
        return failed("%s", w->error.reason);

    unsigned current = km_keyset_list_newest(&w->cluster.listed);
    unsigned number = km_keyset_list_newest(&held);
    if (is_rotating(w, &held, number))
        printf("Resuming the rotation to key set %u. Another can begin once the running cluster "
               "has finished it.\n",
               number);
    else
        number = (number > current ? number : current) + 1;

    if (km_hsm_rotate(&w->conf.hsm.conf, so_pin(w), number, &w->error))
        return failed("%s", w->error.reason);

    notify_server(w);
    printf("Key set %u is in the token %s.\n"
           "1. Join every spare HSM FIRST (keymoot hsm join): once keys move, new backups need "
           "this set.\n"
           "2. %s\n"
           "   Once all have it, the keys move to it; keymoot hsm status shows how many are left.\n"
           "3. When none is left, run keymoot backup and then keymoot hsm retire.\n",
           number, w->conf.hsm.token,
           held.mode == KM_HSM_NATIVE ? "Let the other servers' HSMs clone the set."
                                      : "Join the other servers' HSMs.");
    return EXIT_SUCCESS;
}

static int discard(struct work *w)
{
    if (!km_ceremony_discard(&w->conf, &w->ask->confirm, &w->error))
        return w->error.reason[0] != '\0' ? failed("%s", w->error.reason) : EXIT_FAILURE;

    w->is_online = true;
    notify_server(w);
    return EXIT_SUCCESS;
}

/* --- looking --- */

static int status(struct work *w)
{
    w->is_online = km_cluster_keysets_read(&w->conf, true /* with_peers */, &w->cluster);

    Kmw__Reply *reply = ask_status(w);
    if (!reply)
        return EXIT_FAILURE;

    const Kmw__HsmStatus *hsm = reply->hsm_check;
    printf("server   %s: its HSM is %s%s%s\n", w->conf.name, hsm->state, hsm->reason[0] ? ": " : "",
           hsm->reason);
    if (hsm->n_sets > 0) { /* else it was never reached */
        printf("token    %s, serial %s (%s), %s mode\n", hsm->token, hsm->serial, hsm->model,
               hsm->mode);
        printf("key sets %u, the newest is %u", hsm->n_sets, hsm->newest_set);
        if (hsm->records_to_rewrap > 0)
            printf("; %" PRIu64 " keys are still under older ones", hsm->records_to_rewrap);
        printf("\nloaded   %" PRIu64 " keys; the library's process was restarted %u times\n",
               hsm->keys_loaded, hsm->restarts);
    }

    struct km_keyset_list held;
    km_keyset_list_decode(hsm->key_sets, &held);
    if (w->is_online)
        km_cluster_keysets_print(&w->cluster, &held);

    if (hsm->peers_up + hsm->peers_unavailable == 0)
        printf("others   none: new keys are proven on no second HSM, and are lost with this one\n");
    else
        printf("others   %u of %u work; a new key has to work on %u, this one included%s\n",
               hsm->peers_up, hsm->peers_up + hsm->peers_unavailable, hsm->min_hsms,
               hsm->peers_up + 1 < hsm->min_hsms ? ": none can be made now" : "");

    kmw__reply__free_unpacked(reply, NULL);
    return EXIT_SUCCESS;
}

/* Two commands at once would each add the keys that a set lacks. The lock is on server.conf,
 * because a spare HSM has no data directory. A file system that cannot lock does not stop the
 * command. */
static int run_locked(struct work *w, int (*run)(struct work *w))
{
    int code;

    int fd = open(w->ask->config, O_RDONLY | O_CLOEXEC);

    if (fd < 0)
        return failed("cannot open %s: %s", w->ask->config, strerror(errno));

    if (flock(fd, LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK)
        code = failed("another keymoot hsm command is using %s; wait for it to finish",
                      w->ask->config);
    else
        code = run(w);

    close(fd);
    return code;
}

int km_ceremony_run(const struct km_ceremony *ceremony)
{
    static const struct {
        const char *name;
        int (*run)(struct work *w);
    } commands[] = {{"init", init},       {"join", join},     {"sponsor", sponsor},
                    {"discard", discard}, {"rotate", rotate}, {"status", status}};

    struct work w = {.ask = ceremony};
    struct km_error error = {0};
    size_t i = 0;

    while (i < sizeof(commands) / sizeof(commands[0]) &&
           strcmp(commands[i].name, ceremony->command))
        i++;
    if (i == sizeof(commands) / sizeof(commands[0]))
        return failed("no such command: %s", ceremony->command);
    if (km_server_conf_read(ceremony->config, &w.conf, &error))
        return failed("%s", error.reason);

    w.party = (struct km_hsm_party){w.conf.certificate, w.conf.key, w.conf.ca};
    if (km_log_open("keymoot", "none", KM_LOG_ERROR)) /* what is wrong is said here, once */
        return failed("out of memory");

    int code;
    if (!w.conf.hsm.is_there)
        code = failed("%s: there is no [hsm] section; docs/hsm.md has one for each family",
                      ceremony->config);
    else if (commands[i].run == status)
        code = status(&w);
    else
        code = run_locked(&w, commands[i].run);

    km_server_conf_fini(&w.conf);
    return code;
}

int km_ceremony_main(int argc, char **argv)
{
    enum {
        COMMAND,
        CONFIG,
        IN,
        OUT,
        FINGERPRINT,
        ATTESTATION,
        ANCHOR,
        SO_PIN,
        IS_FINAL,
        YES,
        DRY_RUN,
        N
    };

    const char *given[N] = {NULL};
    for (int i = 0; i < argc && i < N; i++)
        given[i] = argv[i][0] ? argv[i] : NULL;
    if (argc != N || !given[COMMAND] || !given[CONFIG])
        return failed("keymootd --hsm is for the command `keymoot hsm`");

    const struct km_ceremony ceremony = {given[COMMAND],
                                         given[CONFIG],
                                         given[IN],
                                         given[OUT],
                                         given[FINGERPRINT],
                                         given[ATTESTATION],
                                         given[ANCHOR],
                                         given[SO_PIN],
                                         given[IS_FINAL] != NULL,
                                         {given[YES] != NULL, given[DRY_RUN] != NULL}};
    return km_ceremony_run(&ceremony);
}
