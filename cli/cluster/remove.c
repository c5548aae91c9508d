/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster remove. The server leaves the configuration, the leader revokes its keys, and
 * this command signs the revocation for clients. Repeating the command completes the missing steps.
 */
#include "cli/cluster/remove.h"

#include "cli/client/approval_wait.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/revocation.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define POLL_US 100000
#define POLLS_PER_RESEND 10

/* What print_removal has last printed. It is static because recheck_removal gets no argument. */
static struct removal {
    uint64_t id;
    bool has_other_voters;
    bool loses_majority;
    bool loses_hsms;
    bool loses_adopted_keys; /* that work now, or may */
} shown;

static void print_keys(const Kmw__Server *server)
{
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    for (size_t at = 0; at + KM_TLS_KEY_LEN <= server->tls_keys.len; at += KM_TLS_KEY_LEN)
        printf("%s = %s\n",
               km_hex_encode(server->tls_keys.data + at, KM_TLS_KEY_LEN, hex, sizeof(hex)),
               server->name);
}

static void print_last_copies(const Kmw__HsmLastCopies *copies)
{
    if (copies->n_held > 0)
        printf("Adopted keys that only this server's HSM has: %" PRIu64 "\n", copies->n_held);
    if (copies->n_missing > 0)
        km_print(stdout,
                 "Adopted keys that no reachable HSM has: %" PRIu64
                 "; keep this server's HSM, which may have them.\n",
                 copies->n_missing);
    if (copies->is_incomplete)
        printf("Not every adopted key could be checked in time.\n");

    shown.loses_adopted_keys = copies->n_held > 0 || copies->is_incomplete;
}

/* Prints the HSMs that remain, since some keys may exist only in the removed server's HSM. */
static void print_hsms(const Kmw__Server *server)
{
    Kmw__HsmSurvey body = KMW__HSM_SURVEY__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    bool has_hsm = false;
    size_t n_working = 0;

    body.leaving = server->id;
    if (cluster_try_call(cluster_connect(), &request, &reply, NULL) != KM_OK)
        return;

    const Kmw__HsmSurveyReply *survey = reply->hsm_survey;

    for (size_t i = 0; i < survey->n_hsms; i++) {
        const Kmw__HsmStatus *hsm = survey->hsms[i];

        if (strcmp(hsm->server, server->name) == 0)
            has_hsm = true;
        else if (cluster_is_hsm_working(hsm))
            n_working++;
    }

    if (has_hsm && survey->listed && survey->listed->n_sets > 0) {
        shown.loses_hsms = n_working == 0;
        printf("Other servers with a working HSM: %zu%s\n", n_working,
               n_working > 0 ? "" : ": ALL HSM KEYS BECOME UNUSABLE");
    }
    if (survey->last_copies)
        print_last_copies(survey->last_copies);
}

static void print_removal(const Kmw__ClusterStatusReply *status, const Kmw__Server *server)
{
    size_t n_voters = 0;
    size_t n_up = 0;

    for (size_t i = 0; i < status->n_servers; i++) {
        if (status->servers[i] != server && strcmp(status->servers[i]->role, "voter") == 0) {
            n_voters++;
            n_up += status->servers[i]->is_up;
        }
    }

    shown = (struct removal){
        .id = server->id, .has_other_voters = n_voters > 0, .loses_majority = 2 * n_up <= n_voters};

    printf("%s: server %s (%" PRIu64 "), %s at %s\n",
           cluster_find(status, server->id) ? "To remove" : "Already removed", server->name,
           server->id, server->role, server->address);
    printf("Other voters: %zu, of which %zu up%s\n", n_voters, n_up,
           shown.loses_majority ? ": NOT A MAJORITY" : "");
    km_result_set("removed_server=%s removed_id=%" PRIu64 " other_voters=%zu other_voters_up=%zu",
                  server->name, server->id, n_voters, n_up);
    print_hsms(server);

    if (server->tls_keys.len == 0)
        printf("It never connected, so the cluster knows no certificate key to revoke.\n");
    else
        printf("Certificate keys to revoke permanently (a successor needs a new key):\n");
    print_keys(server);
}

/* Servers may fail during --wait, so refuse if there is a warning that nobody has confirmed. */
static enum km_err recheck_removal(struct km_error *error)
{
    const struct removal confirmed = shown;
    const Kmw__ClusterStatusReply *status = cluster_require_status();
    const Kmw__Server *server = cluster_find(status, confirmed.id);

    if (server)
        print_removal(status, server);

    bool has_new_warning = (shown.loses_majority && !confirmed.loses_majority) ||
                           (shown.loses_hsms && !confirmed.loses_hsms) ||
                           (shown.loses_adopted_keys && !confirmed.loses_adopted_keys);
    if (!has_new_warning)
        return KM_OK;

    km_error_set(
        error, "the removal is approved, but became unsafe during the wait" KM_REMEDY
               "repair the other servers (see `keymoot cluster status`), then repeat this command");
    return KM_ERR_REFUSED;
}

static enum cluster_progress progress_of(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const Kmw__Server *server = arg;

    return cluster_find(status, server->id) ? CLUSTER_NOT_BEGUN : CLUSTER_DONE;
}

/* Sends `request` to the server that reported `status`. The next status shows the outcome. */
static void resend(const Kmw__ClusterStatusReply *status, Kmw__Request *request)
{
    const Kmw__Server *reporter = cluster_find(status, status->answered_by);

    if (reporter)
        cluster_try_call_server(reporter, request, NULL, NULL);
}

/* Waits for a status in which the list of keys of the server `name` is final. That server may be
 * compromised and may only have pretended to execute `request`, so the others are asked. */
static enum cli_exit wait_for_revocation(Kmw__Request *request, const char *name,
                                         unsigned timeout_s, Kmw__Reply **ret)
{
    KM_WAITING_FOR("the revocation of server %s", name);
    const int64_t end_ms = km_boot_ms() + (int64_t)timeout_s * 1000;
    const uint64_t id = request->cluster_remove->id;

    for (unsigned polls = 1; km_boot_ms() < end_ms; polls++) {
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = cluster_fetch_status_except(name);
        if (!reply)
            KM_TRY(cluster_fetch_status(cluster_connect(), &reply));

        const Kmw__Server *server = cluster_find_any(reply->cluster_status, id);
        if (reply->cluster_status->lease_valid && (!server || server->is_revoked)) {
            *ret = KM_TAKE(reply);
            return CLI_OK;
        }

        if (polls % POLLS_PER_RESEND == 0 && cluster_find(reply->cluster_status, id))
            resend(reply->cluster_status, request);
        usleep(POLL_US);
    }

    return CLI_UNREACHABLE;
}

static enum cli_exit publish_notice(unsigned timeout_s, Kmw__Request *request, const char *name,
                                    ProtobufCBinaryData tls_keys)
{
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;

    /* Allow the whole timeout, because the lease of a server that is down may have to expire. */
    KM_TRY(cluster_open(cli_options.config, timeout_s, &client));

    ProtobufCBinaryData *notice = &request->cluster_remove->notice;
    struct km_tls *tls = km_client_tls(client);

    /* Accepting the notice here tests it, and keeps the request away from the removed server. */
    enum km_err err = tls ? km_revocation_sign(tls, name, tls_keys, notice) : KM_ERR_NOMEM;
    if (!err)
        err = km_revocation_accept(tls, *notice);

    enum cli_exit code = CLI_FAILED;
    if (err)
        km_log(KM_LOG_ERROR, "cannot sign the revocation with the operator's key: %s",
               km_err_text(err));
    else
        code = CLI_LOGGED(cluster_try_call, client, request, NULL);

    free(notice->data);
    km_tls_unref(tls);
    return code;
}

/* Removes `server` or completes its removal, publishes the revocation of its keys and prints the
 * lines for client.conf. */
static enum cli_exit remove_server(const Kmw__Server *server, unsigned timeout_s)
{
    Kmw__ClusterRemove body = KMW__CLUSTER_REMOVE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.id = server->id;

    KM_TRY(cluster_reconfigure(&request, timeout_s, progress_of, server));

    enum cli_exit code = wait_for_revocation(&request, server->name, timeout_s, &reply);
    if (code == CLI_OK)
        printf("server %s (%" PRIu64 ") was removed\n", server->name, server->id);

    const Kmw__Server *removed = reply ? cluster_find_any(reply->cluster_status, server->id) : NULL;
    if (removed && removed->tls_keys.len > 0) {
        code = publish_notice(timeout_s, &request, server->name, removed->tls_keys);
        printf("The renewal timer and the agent add these lines to client.conf. Elsewhere, run\n"
               "`keymoot renew --if-enrolled` or add them by hand:\n"
               "[revoked]\n");
        print_keys(removed);
    }

    if (code != CLI_OK)
        return KM_LOG_FAILURE(code,
                              "applications still accept server %s" KM_REMEDY "repeat this command",
                              server->name);

    return CLI_OK;
}

enum cli_exit cluster_confirm_and_remove(const struct cluster_selector *selector,
                                         unsigned timeout_s, bool allows_unusable_keys)
{
    const Kmw__ClusterStatusReply *status = NULL;
    const Kmw__Server *server = cluster_require_server(selector, &status);

    print_removal(status, server);
    if (!shown.has_other_voters)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "server %s is the only voter" KM_REMEDY "promote another one first",
                              server->name);

    fflush(stdout);
    if (shown.loses_adopted_keys && !allows_unusable_keys)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "adopted keys would stop working without server %s" KM_REMEDY
                              "`keymoot hsm adopt --all --dry-run` lists them there; copy them to "
                              "another HSM with the vendor's tools, or add --allow-unusable-keys",
                              server->name);

    km_log(KM_LOG_WARN,
           "server %s keeps its master key, which opens later copies of the data too; "
           "if you distrust that server, rotate the key and retire the old one "
           "as docs/reference/master-key.md describes",
           server->name);
    cluster_confirm_or_exit("Remove this server?");

    approval_wait.recheck = recheck_removal;
    KM_TRY(remove_server(server, timeout_s));

    bool lacked_notice = server->tls_keys.len > 0 && !server->has_notice;
    km_result_set("changed=%d", cluster_find(status, server->id) || lacked_notice);
    return CLI_OK;
}

enum cli_exit cli_cluster_remove(void)
{
    struct cluster_selector selector = {0};
    unsigned timeout_s = 0;
    bool allows_unusable_keys = false;
    const struct km_option options[] = {
        CLUSTER_MEMBER_OPTIONS(&selector),
        {"allow-unusable-keys", KM_OPT_FLAG, &allows_unusable_keys, NULL,
         .help = "also if only this server's HSM has some adopted keys"},
        CLUSTER_RECONFIGURE_OPTION(&timeout_s),
        {0},
    };

    cli_parse(options,
              "The server stops. Its id and the keys of its certificates can never be used again. "
              "Repeat the command if it is interrupted. It requires an operator certificate.",
              "d");
    timeout_s = cluster_connect_for_reconfigure(timeout_s);
    return cluster_confirm_and_remove(&selector, timeout_s, allows_unusable_keys);
}
