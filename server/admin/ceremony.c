/* SPDX-License-Identifier: Apache-2.0
 *
 * The operator's side of the key set ceremonies (docs/reference/hsm.md): files, prompts and
 * instructions. The HSM's side is in server/backend/pkcs11/ceremony/. The cluster's state is
 * requested from the running server, with that server's own certificate. One thread.
 */
#include "server/admin/ceremony.h"

#include "common/client/client.h"
#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/try.h"
#include "common/util/wait.h"
#include "common/wire/hsm_count.h"
#include "common/wire/message.h"
#include "common/wire/tls_key.h"
#include "common/seal/master_key_file.h"
#include "common/seal/secret_source.h"
#include "server/admin/ceremony_cluster.h"
#include "server/admin/ceremony_files.h"
#include "server/admin/ceremony_relay.h"
#include "server/admin/hsm_check.h"

#include <assert.h>
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

enum { EXIT_PENDING = 13 }; /* as in common/program/status.h */

struct work {
    const struct km_offline_options *options;
    struct km_server_conf conf;
    struct km_hsm_credentials credentials;
    struct km_ceremony_files files;
    struct km_cluster_keysets cluster; /* empty unless the cluster has answered */
    bool is_online;
    struct km_error error;
    char so_pin_prompt[96];
};

static int failed_with(const struct km_error *error)
{
    km_result_set_error(KM_ERROR_TEXT(error), km_error_remedy(error), &error->request);
    km_print_hanging(stderr, 2, "keymoot: error: %s\n", KM_ERROR_TEXT(error));
    return EXIT_FAILURE;
}

__attribute__((format(printf, 1, 2))) static int failed(const char *format, ...)
{
    struct km_error error = {0};
    va_list args;

    va_start(args, format);
    km_error_vset(&error, format, args);
    va_end(args);
    return failed_with(&error);
}

/* --- the running server --- */

/* Returns the status of the running server's HSM, or prints an error and returns NULL. */
static Kmw__Reply *request_status(struct work *w)
{
    KM_WAITING_FOR("server %s", w->conf.name);
    const struct km_server_credentials self = {w->conf.cluster, w->conf.certificate, w->conf.key,
                                               w->conf.ca, w->conf.id};
    Kmw__HsmCheck check = KMW__HSM_CHECK__INIT;
    Kmw__Request request = km_request_of(&check.base);
    Kmw__Reply *reply = NULL;

    struct km_client *client =
        km_server_client_new(&self, w->conf.name, w->conf.listen_address, KM_PEER_REQUEST_MS);
    if (!client) {
        failed("cannot read the server certificate %s", w->conf.certificate);
        return NULL;
    }

    enum km_err err = km_client_call(client, &request, true /* retryable */, &reply);
    km_client_free(client);
    if (!err && reply->rv == CKR_OK && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK)
        return reply;

    failed("this command needs server %s at %s to be running and connected to its cluster: %s",
           w->conf.name, w->conf.listen_address, err ? km_err_text(err) : reply->reason);
    kmw__reply__free_unpacked(reply, NULL);
    return NULL;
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

/* Returns false and sets w->error if the server would refuse an HSM with these key sets. */
static bool is_admitted(struct work *w, const struct km_keyset_list *held)
{
    return w->cluster.listed.n == 0 || km_keyset_list_admits(held, &w->cluster.listed, &w->error);
}

/* Reads the key sets of the HSM and the log. Returns false and sets w->error if the server would
 * refuse the HSM. */
static bool check_hsm(struct work *w, struct km_keyset_list *ret_held)
{
    read_cluster(w);
    return km_hsm_list_keysets(&w->conf.hsm.conf, ret_held, &w->error) == KM_OK &&
           is_admitted(w, ret_held);
}

/* --- the ceremony --- */

static int init(struct work *w)
{
    struct km_keyset_list held;
    unsigned existing = 0;

    read_cluster(w);
    if (km_hsm_list_keysets(&w->conf.hsm.conf, &held, &w->error))
        return failed_with(&w->error);
    if (!is_admitted(w, &held))
        return failed("%s (the cluster has key sets)" KM_REMEDY
                      "if all HSMs and spares are lost, see keymoot hsm reset",
                      KM_ERROR_TEXT(&w->error));

    if (km_hsm_init(&w->conf.hsm.conf, &existing, &w->error))
        return failed_with(&w->error);

    km_result_set("key_set=%u changed=%d", existing > 0 ? existing : 1, existing == 0);
    if (existing > 0) {
        printf("Nothing to do: this HSM already has key set %u of cluster %s.\n", existing,
               w->conf.cluster);
        return EXIT_SUCCESS;
    }

    km_print(stdout,
             "Key set 1 is in the token %s. Server %s will create new keys in this HSM.\n"
             "%s\n",
             w->conf.hsm.token, w->conf.name,
             w->conf.hsm.conf.quirks.mode == KM_HSM_NATIVE
                 ? "Native mode: the other HSMs receive the key set by cloning. Check this with "
                   "`keymoot hsm status`."
                 : "No other HSM has this key set yet. A new server gets it with `keymoot cluster "
                   "invite --sponsor`, and a member with `keymoot hsm join`.");
    return EXIT_SUCCESS;
}

static int request(struct work *w)
{
    char fingerprint[KM_HSM_FINGERPRINT_LEN];
    ProtobufCBinaryData file = {0, NULL};
    const char *path = w->files.out;

    if (km_hsm_request(&w->conf.hsm.conf, &w->credentials, &file, fingerprint, &w->error))
        return failed_with(&w->error);

    bool is_written = km_ceremony_files_write(&w->files, file, &w->error);
    free(file.data);
    if (!is_written)
        return failed_with(&w->error);

    printf("Wrote %s, a request for the cluster's key sets. Its fingerprint is:\n\n"
           "    %s\n\n"
           "1. Copy the file to a server whose HSM has the key sets, and run there:\n"
           "       keymoot hsm sponsor %s\n"
           "   When prompted, type the fingerprint shown here, not one sent with the file.\n"
           "2. Copy the resulting grant back, and run here:\n"
           "       keymoot hsm join --server-config %s %s.grant\n",
           path, fingerprint, KM_SHELL_WORD(path), KM_SHELL_WORD(w->options->config), w->conf.name);
    km_result_set("request=%s fingerprint=%s", path, fingerprint);
    return EXIT_SUCCESS;
}

/* For a restore on a new machine. In native mode, the vendor copies the key sets. */
static int request_if_empty(struct work *w)
{
    struct km_keyset_list held;

    if (km_hsm_list_keysets(&w->conf.hsm.conf, &held, &w->error))
        return failed_with(&w->error);
    if (held.n > 0 || w->conf.hsm.conf.quirks.mode == KM_HSM_NATIVE)
        return EXIT_SUCCESS;

    puts("The backup has HSM keys, and this HSM has no key set yet.");
    return request(w) == EXIT_SUCCESS ? EXIT_PENDING : EXIT_FAILURE;
}

/* Sets files.in to the grant. */
static enum km_err await_grant(struct work *w)
{
    char fingerprint[KM_HSM_FINGERPRINT_LEN];
    char secret[KM_RELAY_SECRET_LEN];
    ProtobufCBinaryData file = {0, NULL};

    KM_TRY(km_relay_draw_secret(secret, &w->error));
    KM_TRY(km_hsm_request(&w->conf.hsm.conf, &w->credentials, &file, fingerprint, &w->error));

    /* With --json too, the operator needs this before the result. */
    printf("The HSM of %s waits for the key sets. Its fingerprint is:\n\n    %s-%s\n\n",
           w->conf.name, fingerprint, secret);
    km_print(stdout,
             "Give it to `keymoot hsm sponsor --for %s` on a server whose HSM has them. `keymoot "
             "cluster invite --sponsor` runs that command for you.\n",
             w->conf.name);
    fflush(stdout);

    enum km_err err = km_relay_await_grant(&w->conf, file, secret, &w->files.in, &w->error);
    free(file.data);
    return err;
}

static int join(struct work *w)
{
    unsigned sets = 0;

    if (!w->options->in && !w->options->waits)
        return w->options->new_machine ? request_if_empty(w) : request(w);
    if (w->options->waits && await_grant(w) != KM_OK)
        return failed_with(&w->error);

    read_cluster(w);
    if (km_hsm_join(&w->conf.hsm.conf, &w->credentials, &w->files.in, &w->cluster.listed,
                    !w->options->no_sponsor, &sets, &w->error))
        return failed_with(&w->error);

    if (!w->is_online && !w->options->waits) /* the cluster relays only a member's grant */
        km_print(stdout, "The cluster was not asked whether the sponsor was removed.\n");

    notify_server(w);
    km_result_set("imported_key_sets=%u", sets);
    if (sets > 0)
        km_print(stdout,
                 "%u key set%s now in the token %s. Server %s can use the cluster's HSM keys.\n",
                 sets, sets == 1 ? " is" : "s are", w->conf.hsm.token, w->conf.name);
    else
        printf("The token %s already has all of these key sets.\n", w->conf.hsm.token);
    return EXIT_SUCCESS;
}

/* Normalizes a typed fingerprint to groups of five digits, which must fill the `size` bytes of
 * `ret`. False if it is malformed. */
static bool normalize_fingerprint(const char *typed, char *ret, size_t size)
{
    size_t n = 0;

    for (; *typed; typed++) {
        if (isspace((unsigned char)*typed) || *typed == '-')
            continue;
        if (!isdigit((unsigned char)*typed) || n + 1 >= size)
            return false;
        if (n % (KM_HSM_GROUP_DIGITS + 1) == KM_HSM_GROUP_DIGITS)
            ret[n++] = '-';
        ret[n++] = *typed;
    }

    ret[n] = '\0';
    return n + 1 == size;
}

/* What the operator carries from the requester to the sponsor. */
struct confirmation {
    char fingerprint[KM_HSM_FINGERPRINT_LEN];
    char secret[KM_RELAY_SECRET_LEN]; /* only with --for */
};

static bool read_fingerprint(struct work *w, const char *name, struct confirmation *ret)
{
    char digits[sizeof(*ret)] = "";
    char line[256] = "";
    const char *typed = w->options->fingerprint;

    if (!typed) {
        km_print(
            stdout,
            "Server %s requests the cluster's key sets, which give access to every key in your "
            "HSMs.\n"
            "Type the fingerprint that is shown on %s: ",
            name, name);
        fflush(stdout);
        typed = fgets(line, sizeof(line), stdin) ? line : "";
    }

    if (!normalize_fingerprint(typed, digits,
                               w->options->requester ? sizeof(digits) : KM_HSM_FINGERPRINT_LEN))
        return false;

    digits[KM_HSM_FINGERPRINT_LEN - 1] = '\0';
    memcpy(ret, digits, sizeof(digits));
    return true;
}

/* Returns the source of the SO PIN: --so-pin-file, or a prompt on the terminal. NULL if there is
 * neither. */
static const char *so_pin(struct work *w)
{
    if (w->files.so_pin || !isatty(STDIN_FILENO))
        return w->files.so_pin;

    snprintf(w->so_pin_prompt, sizeof(w->so_pin_prompt), "terminal:SO PIN of the token %s",
             w->conf.hsm.token);
    return w->so_pin_prompt;
}

/* A server creates its audit log when it first starts. Before that, and on a spare HSM's machine,
 * there is no cluster to ask. */
static bool has_served(const struct work *w)
{
    char path[PATH_MAX + 8];

    snprintf(path, sizeof(path), "%s/audit", w->conf.data_dir);
    return km_file_exists(path);
}

static int deliver_grant(struct work *w, const char *server, ProtobufCBinaryData grant,
                         const struct confirmation *typed)
{
    const char *path = w->files.out;

    if (w->options->requester) {
        if (km_relay_send_grant(&w->conf, server, grant, typed->secret, &w->error))
            return failed_with(&w->error);

        printf("Sent the key sets, wrapped for the HSM of %s only.\n", server);
    } else {
        if (!km_ceremony_files_write(&w->files, grant, &w->error))
            return failed_with(&w->error);

        km_print(stdout,
                 "Wrote %s, which contains the key sets, wrapped for the HSM of server %s only.\n"
                 "Copy it to that server, and run there:\n"
                 "    keymoot hsm join %s\n",
                 path, server, path);
    }

    km_result_set("grant=%s server=%s", path, server);
    return EXIT_SUCCESS;
}

/* With --for, this first fetches the request that is waiting now. */
static int read_request(struct work *w, struct km_hsm_request_info *ret)
{
    const char *requester = w->options->requester;
    struct km_hsm_attestation *attestation = w->options->attestation ? &w->files.attestation : NULL;

    if (requester) {
        free(KM_TAKE(w->files.in.data));
        if (km_relay_await_request(&w->conf, requester, &w->files.in, &w->error))
            return failed_with(&w->error);
        read_cluster(w); /* a server may have been removed during the wait */
    }

    if (km_hsm_request_read(&w->conf.hsm.conf, &w->credentials, &w->files.in, attestation, ret,
                            &w->error))
        return failed("%s: %s", requester ? requester : w->options->in, KM_ERROR_TEXT(&w->error));
    if (requester && strcmp(requester, ret->server) != 0)
        return failed("the request was signed by %s, and not by %s" KM_REMEDY
                      "it may have been replaced, so find the cause before you continue",
                      ret->server, requester);
    if (!w->is_online && has_served(w) && !w->options->allows_offline)
        return failed("cannot ask the cluster whether server %s was removed" KM_REMEDY
                      "start server %s, or make sure of that yourself and add --allow-offline",
                      ret->server, w->conf.name);
    return EXIT_SUCCESS;
}

/* A person at a terminal can try again. Any other mismatch is left for km_hsm_sponsor to refuse. */
static int confirm_request(struct work *w, struct km_hsm_request_info *info,
                           struct confirmation *ret)
{
    const char *n_groups = w->options->requester ? "twelve" : "eight";

    for (;;) {
        bool is_valid = read_fingerprint(w, info->server, ret);
        bool may_retry =
            !w->options->fingerprint && isatty(STDIN_FILENO) && !feof(stdin) && !ferror(stdin);

        if (!is_valid && !may_retry)
            return failed("invalid fingerprint: expected %s groups of five digits", n_groups);

        /* The first request may have been that of an interrupted attempt. */
        if (is_valid && w->options->requester && read_request(w, info) != EXIT_SUCCESS)
            return EXIT_FAILURE;
        if (is_valid && (!may_retry || strcmp(ret->fingerprint, info->fingerprint) == 0))
            return EXIT_SUCCESS;

        km_print(stdout,
                 "These are not the %s groups of the request's fingerprint. If you made no "
                 "mistake, the request may have been replaced: press Ctrl-C, and find the cause.\n",
                 n_groups);
    }
}

static int sponsor(struct work *w)
{
    struct km_hsm_request_info info;
    struct confirmation typed;
    ProtobufCBinaryData grant = {0, NULL};
    struct km_keyset_list held;

    if (!check_hsm(w, &held))
        return failed_with(&w->error);
    if (read_request(w, &info) != EXIT_SUCCESS)
        return EXIT_FAILURE;

    if (!w->is_online)
        km_print(stdout, "The cluster was not asked whether server %s was removed.\n", info.server);
    if (w->options->attestation)
        printf("The transport key is attested by %s.\n", info.issuer);
    if (confirm_request(w, &info, &typed) != EXIT_SUCCESS)
        return EXIT_FAILURE;
    if (km_hsm_sponsor(&w->conf.hsm.conf, &w->credentials, &w->files.in, typed.fingerprint,
                       so_pin(w), &grant, &w->error))
        return failed_with(&w->error);

    int code = deliver_grant(w, info.server, grant, &typed);
    free(grant.data);
    return code;
}

/* True if the rotation to `newest` is not known to be finished, so that the command resumes it. */
static bool is_rotating(const struct work *w, const struct km_keyset_list *held, unsigned newest)
{
    const struct km_keyset_list *listed = &w->cluster.listed;
    unsigned current = km_keyset_list_newest(listed);

    if (km_keyset_list_find(held, newest + 1)) /* the next rotation has begun */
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

/* An absent set is tolerated, because a restored cluster lists sets that were retired since. */
static bool check_older_sets(struct work *w, const struct km_keyset_list *held)
{
    const struct km_keyset_list *listed = &w->cluster.listed;

    for (size_t i = 0; i + 1 < listed->n; i++) {
        const struct km_keyset_info *set = &listed->sets[i];

        if (set->is_retired || km_keyset_list_has(held, set))
            continue;
        if (km_keyset_list_find(held, set->number)) {
            km_error_set(&w->error,
                         "key set %u is damaged in the token %s" KM_REMEDY
                         "run keymoot hsm join with a sponsor that has it, or run keymoot hsm "
                         "retire if no key and no backup needs it",
                         set->number, w->conf.hsm.token);
            return false;
        }

        printf("Warning: key set %u is not retired, but this token lacks it.\n", set->number);
    }

    return true;
}

static int rotate(struct work *w)
{
    struct km_keyset_list held;

    if (!check_hsm(w, &held) || !check_older_sets(w, &held))
        return failed_with(&w->error);

    unsigned current = km_keyset_list_newest(&w->cluster.listed);
    unsigned number = km_keyset_list_newest(&held);
    if (is_rotating(w, &held, number))
        printf("Resuming the rotation to key set %u. Another can begin once the running cluster "
               "has finished it.\n",
               number);
    else
        number = (number > current ? number : current) + 1;

    if (km_hsm_rotate(&w->conf.hsm.conf, so_pin(w), number, &w->error))
        return failed_with(&w->error);

    notify_server(w);
    km_result_set("key_set=%u", number);
    km_print(
        stdout,
        "Key set %u is in the token %s.\n"
        "1. Join every spare HSM FIRST (`keymoot hsm join`): once keys move, new backups need this "
        "set.\n"
        "2. %s\n"
        "   Once all have it, the keys move to it; `keymoot hsm status` shows how many are left.\n"
        "3. When none is left, run `keymoot backup create --master-key FILE` and then `keymoot hsm "
        "retire`.\n",
        number, w->conf.hsm.token,
        held.mode == KM_HSM_NATIVE ? "Let the other servers' HSMs clone the set."
                                   : "Join the other servers' HSMs.");
    return EXIT_SUCCESS;
}

static int discard(struct work *w)
{
    bool is_declined;

    if (km_ceremony_discard(&w->conf, &w->options->confirm, &is_declined, &w->error))
        return failed_with(&w->error);
    if (is_declined) /* km_confirm has said so */
        return EXIT_FAILURE;

    read_cluster(w); /* makes a running server notice the change */
    return EXIT_SUCCESS;
}

static int check_token(struct work *w)
{
    bool works = km_hsm_check_run(&w->conf, w->files.so_pin, w->options->unit, &w->error);

    if (km_hsm_check_close_report(&w->error) != KM_OK || !works)
        return failed_with(&w->error);
    return EXIT_SUCCESS;
}

/* --- status --- */

#define STATUS_INDENT 9

/* No process keeps a connection to such an HSM, so this makes one. */
static int status_for_master_key(struct work *w)
{
    const struct km_conf_hsm *hsm = &w->conf.hsm;

    if (km_source_protection(w->conf.master_key) != KM_PROTECTION_HSM)
        return failed("the HSM is unused, because it does not encrypt the master key" KM_REMEDY
                      "run `keymoot master-key protect --protection hsm`");
    if (km_master_key_test_hardware(w->conf.master_key, &w->error) != KM_OK)
        return failed_with(&w->error);

    km_print_hanging(stdout, STATUS_INDENT,
                     "server   %s: its HSM is up, and decrypts the master key\n", w->conf.name);
    km_print_hanging(stdout, STATUS_INDENT,
                     "token    %s, " KM_HSM_MASTER_KEY_MODE " mode: it holds no other key\n",
                     hsm->token);

    km_result_set("server=%s state=%s reason=%s token=%s serial=%s model=%s mode=%s", w->conf.name,
                  "up", "", hsm->token, "", "", KM_HSM_MASTER_KEY_MODE);
    km_result_set("newest_key_set=%u keys_to_rewrap=%u keys_loaded=%u", 0, 0, 0);
    km_result_set("restarts=%u peers_up=%u peers_unavailable=%u min_hsms=%u", 0, 0, 0, 0);
    km_result_set("hsms_up=%u hsms_needed=%u replicates=%d", 0, 0, false);
    return EXIT_SUCCESS;
}

static void print_copies(const Kmw__HsmStatus *hsm)
{
    unsigned n_peers = hsm->peers_up + hsm->peers_unavailable;
    unsigned n_needed = km_hsms_needed(hsm);
    bool is_up = strcmp(hsm->state, km_hsm_state_name(KM_HSM_UP)) == 0;

    /* A server of the previous release counts only servers. */
    unsigned n_hsms = hsm->hsms_needed > 0 ? hsm->hsms_up : hsm->peers_up + is_up;

    if (n_peers > 0)
        km_print_hanging(
            stdout, STATUS_INDENT,
            "others   %u of %u available; a new key must work on %u HSM%s, including this one%s\n",
            hsm->peers_up, n_peers, n_needed, n_needed == 1 ? "" : "s",
            n_hsms < n_needed ? ": no keys can be created now" : "");
    else if (!hsm->replicates)
        km_print_hanging(
            stdout, STATUS_INDENT,
            "others   none: new keys are not checked on a second HSM, and are lost if this one "
            "fails\n");

    if (n_hsms > 0 && n_hsms < hsm->peers_up + is_up)
        km_print_hanging(stdout, STATUS_INDENT,
                         "sharing  %u servers have only %u partition%s, and each counts once\n",
                         hsm->peers_up + is_up, n_hsms, n_hsms == 1 ? "" : "s");
    if (hsm->replicates)
        km_print_hanging(stdout, STATUS_INDENT, "copies   " KM_UNSEEN_COPIES "\n");
}

static int status(struct work *w)
{
    if (w->conf.hsm.is_master_key_only)
        return status_for_master_key(w);

    w->is_online = km_cluster_keysets_read(&w->conf, true /* with_peers */, &w->cluster);

    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = request_status(w);
    if (!reply)
        return EXIT_FAILURE;

    const Kmw__HsmStatus *hsm = reply->hsm_check;
    km_print_hanging(stdout, STATUS_INDENT, "server   %s: its HSM is %s%s%s\n", w->conf.name,
                     hsm->state, hsm->reason[0] ? ": " : "", hsm->reason);
    if (hsm->n_sets > 0) { /* otherwise the HSM was never reached */
        km_print_hanging(stdout, STATUS_INDENT, "token    %s, serial %s (%s), %s mode\n",
                         hsm->token, hsm->serial, hsm->model, hsm->mode);
        printf("key sets %u, the newest is %u", hsm->n_sets, hsm->newest_set);
        if (hsm->records_to_rewrap > 0)
            printf("; %" PRIu64 " keys are still under older ones", hsm->records_to_rewrap);
        printf("\nloaded   %" PRIu64 " key%s\nrestarts %u, of the HSM process\n", hsm->keys_loaded,
               hsm->keys_loaded == 1 ? "" : "s", hsm->restarts);
    }

    struct km_keyset_list held;
    km_keyset_list_decode(hsm->key_sets, &held);
    if (w->is_online)
        km_cluster_keysets_print(&w->cluster, &held);

    km_result_set("server=%s state=%s reason=%s token=%s serial=%s model=%s mode=%s", w->conf.name,
                  hsm->state, hsm->reason, hsm->token, hsm->serial, hsm->model, hsm->mode);
    km_result_set("newest_key_set=%u keys_to_rewrap=%" PRIu64 " keys_loaded=%" PRIu64,
                  hsm->newest_set, hsm->records_to_rewrap, hsm->keys_loaded);
    km_result_set("restarts=%u peers_up=%u peers_unavailable=%u min_hsms=%u", hsm->restarts,
                  hsm->peers_up, hsm->peers_unavailable, hsm->min_hsms);

    km_result_set("hsms_up=%u hsms_needed=%u replicates=%d", hsm->hsms_up, km_hsms_needed(hsm),
                  hsm->replicates);
    print_copies(hsm);
    return EXIT_SUCCESS;
}

/* --- running a command --- */

/* A running server has kept its storage key, so it would work with a new HSM until its restart. */
static int test_master_key(struct work *w)
{
    if (km_master_key_test_hardware(w->conf.master_key, &w->error) == KM_OK)
        return EXIT_SUCCESS;

    fflush(stdout);
    return failed("that step has succeeded, but unless this is a spare HSM, server %s would not "
                  "serve after a restart: %s",
                  w->conf.name, KM_ERROR_TEXT(&w->error));
}

/* Only root can use a TPM, so this fetches the storage key before the command changes its user. */
static bool unlock_tls_key(const struct work *w, struct km_error *error)
{
    km_storage_configure(NULL, w->options->config);
    km_tls_key_set_filter(km_storage_unseal);
    return km_tls_key_protection(w->conf.key, NULL) == KM_PROTECTION_NONE ||
           km_tls_key_read(w->conf.key, KM_ROLE_SERVER, NULL, error) == KM_OK;
}

/* Two commands at once would each add the keys that a set lacks. The lock is on server.conf,
 * because a spare HSM has no data directory. A file system that cannot lock does not stop the
 * command. */
static int run_command(struct work *w, int (*run)(struct work *w))
{
    struct km_error error = {0};
    int code;

    KM_CLEANUP(km_closep) int fd = open(w->options->config, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return failed("cannot open %s: %s", w->options->config, strerror(errno));

    /* Both need the caller's rights, which the next step gives up. */
    if (run == check_token ? km_hsm_check_open_report(w->options->out, &error) != KM_OK
                           : !unlock_tls_key(w, &error))
        return failed_with(&error);

    if (!km_ceremony_files_open(&w->files, w->options, &w->conf, &error))
        code = failed_with(&error);
    else if (run == status || flock(fd, LOCK_EX | LOCK_NB) == 0)
        code = run(w);
    else if (errno == EWOULDBLOCK)
        code = failed("another keymoot hsm command is using %s" KM_REMEDY "wait for it to finish",
                      w->options->config);
    else
        code = failed("cannot lock %s: %s", w->options->config, strerror(errno));

    if (code == EXIT_SUCCESS && (run == init || run == join))
        code = test_master_key(w);

    if (w->cluster.needs_restart)
        km_print(stderr,
                 "warning: server %s runs without its HSM, so its new keys are not in it; run "
                 "`systemctl restart keymootd`\n",
                 w->conf.name);

    km_ceremony_files_close(&w->files);
    return code;
}

int km_ceremony_run(const struct km_offline_options *options)
{
    static int (*const commands[KM_OFFLINE_COMMANDS])(struct work *w) = {
        [KM_OFFLINE_HSM_CHECK] = check_token, [KM_OFFLINE_HSM_INIT] = init,
        [KM_OFFLINE_HSM_JOIN] = join,         [KM_OFFLINE_HSM_SPONSOR] = sponsor,
        [KM_OFFLINE_HSM_DISCARD] = discard,   [KM_OFFLINE_HSM_STATUS] = status,
        [KM_OFFLINE_HSM_ROTATE] = rotate,
    };
    int (*run)(struct work *w) = commands[options->command];
    struct work w = {.options = options};
    struct km_error error = {0};
    enum km_err err;

    assert(run && options->config);
    pin_init();
    if (run == check_token) /* it needs only the [hsm] section */
        err = km_server_conf_read_hsm(options->config, &w.conf, &error);
    else
        err = km_server_conf_read(options->config, &w.conf, &error);
    if (err)
        return failed("%s" KM_REMEDY "--server-config takes a server.conf", KM_ERROR_TEXT(&error));

    w.credentials = (struct km_hsm_credentials){w.conf.certificate, w.conf.key, w.conf.ca};
    if (km_log_open("keymoot", "none", KM_LOG_ERROR)) /* errors are printed by failed() */
        return failed("out of memory");

    int code;
    if (!w.conf.hsm.is_there)
        code = failed("%s has no [hsm] section" KM_REMEDY "see docs/reference/hsm.md for examples",
                      options->config);
    else if (w.conf.hsm.is_master_key_only && run != check_token && run != status)
        code = failed("%s has mode = " KM_HSM_MASTER_KEY_MODE ", which needs no key set" KM_REMEDY
                      "to keep keys in the HSM, see \"Changing the mode\" in docs/reference/hsm.md",
                      options->config);
    else
        code = run_command(&w, run);

    km_server_conf_fini(&w.conf);
    return code;
}
