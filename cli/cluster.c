/* SPDX-License-Identifier: Apache-2.0
 *
 * The one place where the command talks to a cluster. The client itself logs which servers it tried
 * and why each failed; here that becomes an exit code and advice.
 */
#include "cli/cluster.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/util/log.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define STANDARD_CONFIG "/etc/keymoot/client.conf"
#define MESSAGE_LEN 1024
#define ONE_DEADLINE_MS 1000 /* for a server that is asked although another one has answered */

static const struct {
    CK_RV rv;
    enum cli_exit code;
    const char *name, *advice;
} refusals[] = {
    {CKR_FUNCTION_REJECTED, CLI_REFUSED, "CKR_FUNCTION_REJECTED",
     "; use an identity that may (`keymoot pki issue --role operator` makes an operator's)"},
    {CKR_ACTION_PROHIBITED, CLI_REFUSED, "CKR_ACTION_PROHIBITED", ""},
    {CKR_ARGUMENTS_BAD, CLI_REFUSED, "CKR_ARGUMENTS_BAD", ""},
    {CKR_FUNCTION_NOT_SUPPORTED, CLI_REFUSED, "CKR_FUNCTION_NOT_SUPPORTED",
     "; is the server older than this command?"},
    {CKR_FUNCTION_FAILED, CLI_REFUSED, "CKR_FUNCTION_FAILED", ""},
    {CKR_DEVICE_ERROR, CLI_UNREACHABLE, "CKR_DEVICE_ERROR",
     "; `keymoot cluster status` shows the servers"},
    {CKR_GENERAL_ERROR, CLI_REFUSED, "CKR_GENERAL_ERROR", ""},
};

static const struct {
    enum km_err err;
    enum cli_exit code;
    const char *advice;
} failures[] = {
    {KM_ERR_TIMEOUT, CLI_UNREACHABLE,
     "do the servers run, and are the addresses under [servers] right?"},
    {KM_ERR_NET, CLI_UNREACHABLE,
     "do the servers run, and are the addresses under [servers] right?"},
    {KM_ERR_NOT_LEADER, CLI_UNREACHABLE,
     "do most of the servers run, and do they reach each other?"},
    {KM_ERR_UNDECIDED, CLI_UNREACHABLE,
     "it may still happen; look at `keymoot cluster status` before another try"},
    {KM_ERR_TLS, CLI_FAILED,
     "`keymoot pki show` tells what the certificate, and the ca, say and until when"},
    {KM_ERR_IDENTITY, CLI_FAILED,
     "are these the servers of this cluster? `keymoot pki show` tells what a certificate says"},
};

static const char *find_config(const char *config)
{
    const char *named = getenv("KEYMOOT_CONF");
    if (config)
        return config;
    return named && named[0] != '\0' ? named : STANDARD_CONFIG;
}

enum cli_exit cluster_read_conf(const char *config, struct km_client_conf *ret)
{
    struct km_error error = {0};

    if (km_client_conf_read(find_config(config), ret, &error) == KM_OK)
        return CLI_OK;

    km_log(KM_LOG_ERROR, "%s%s", error.reason,
           config ? "" : "; --config FILE or KEYMOOT_CONF names another file");
    return CLI_CONF;
}

/* Takes `conf`, also on failure. */
static enum cli_exit open_conf(const char *config, struct km_client_conf *conf,
                               struct km_client **ret)
{
    struct km_error error = {0};

    if (km_client_new(conf, ret, &error) == KM_OK)
        return CLI_OK;

    km_log(KM_LOG_ERROR, "%s: %s", find_config(config), error.reason);
    km_client_conf_fini(conf);
    return CLI_CONF;
}

enum cli_exit cluster_open(const char *config, unsigned deadline_s, struct km_client **ret)
{
    struct km_client_conf conf;
    enum cli_exit code = cluster_read_conf(config, &conf);

    if (code != CLI_OK)
        return code;
    if (deadline_s != 0)
        conf.timeout_ms = conf.attempt_timeout_ms = deadline_s * 1000;

    code = open_conf(config, &conf, ret);
    if (code == CLI_OK)
        km_client_check_servers(*ret);
    return code;
}

/* To the caller's buffer, or to the log. */
__attribute__((format(printf, 2, 3))) static void explain(char *ret_why, const char *format, ...)
{
    char why[CLUSTER_WHY_LEN];

    va_list args;
    va_start(args, format);
    vsnprintf(why, sizeof(why), format, args);
    va_end(args);
    if (ret_why)
        memcpy(ret_why, why, sizeof(why));
    else
        km_log(KM_LOG_ERROR, "%s", why);
}

static enum cli_exit report_failure(enum km_err err, char *ret_why)
{
    for (size_t i = 0; i < sizeof(failures) / sizeof(failures[0]); i++) {
        if (failures[i].err != err)
            continue;

        explain(ret_why, "the cluster did not answer: %s; %s", km_err_text(err),
                failures[i].advice);
        return failures[i].code;
    }

    explain(ret_why, "the cluster could not be asked: %s", km_err_text(err));
    return CLI_FAILED;
}

static enum cli_exit report_refusal(const Kmw__Reply *reply, char *ret_why)
{
    char name[32];
    const char *advice = "";
    enum cli_exit code = CLI_REFUSED;

    snprintf(name, sizeof(name), "CKR 0x%lx", (unsigned long)reply->rv);
    for (size_t i = 0; i < sizeof(refusals) / sizeof(refusals[0]); i++) {
        if (refusals[i].rv == reply->rv) {
            snprintf(name, sizeof(name), "%s", refusals[i].name);
            advice = refusals[i].advice;
            code = refusals[i].code;
        }
    }

    explain(ret_why, "the cluster %s: %.300s (%s)%s", code == CLI_REFUSED ? "refused" : "could not",
            reply->reason[0] != '\0' ? reply->reason : "no reason given", name, advice);
    return code;
}

enum cli_exit cluster_ask(struct km_client *client, Kmw__Request *request, char *ret_why,
                          Kmw__Reply **ret)
{
    Kmw__Reply *reply = NULL;
    enum km_err err = km_client_call(client, request, true /* retryable */, &reply);

    if (err != KM_OK)
        return report_failure(err, ret_why);
    if (reply->rv != CKR_OK) {
        enum cli_exit code = report_refusal(reply, ret_why);
        kmw__reply__free_unpacked(reply, NULL);
        return code;
    }

    *ret = reply;
    return CLI_OK;
}

enum cli_exit cluster_change(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret)
{
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;
    Kmw__Request registration = KMW__REQUEST__INIT;
    Kmw__Change change = KMW__CHANGE__INIT;
    Kmw__Reply *reply = NULL;

    registration.op_case = KMW__REQUEST__OP_CLIENT_REGISTER;
    registration.client_register = &body;

    enum cli_exit code = cluster_ask(client, &registration, NULL, &reply);
    if (code != CLI_OK)
        return code;

    change.session = reply->client_register ? reply->client_register->session : 0;
    change.history = reply->history;
    change.number = 1;
    kmw__reply__free_unpacked(reply, NULL);
    request->change = &change;
    code = cluster_ask(client, request, NULL, ret);
    request->change = NULL;
    return code;
}

enum cli_exit cluster_find_token(struct km_client *client, const char *label,
                                 Kmw__Reply **ret_reply, Kmw__TokenInfo **ret)
{
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;
    size_t n = 0;

    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;

    enum cli_exit code = cluster_ask(client, &request, NULL, &reply);
    if (code != CLI_OK)
        return code;

    for (size_t i = 0; reply->token_list && i < reply->token_list->n_tokens; i++) {
        Kmw__TokenInfo *token = reply->token_list->tokens[i];
        if (strcmp(token->label, label) == 0 && token->id.len == 16) {
            *ret = token;
            n++;
        }
    }

    if (n == 1) {
        *ret_reply = reply;
        return CLI_OK;
    }

    kmw__reply__free_unpacked(reply, NULL);
    if (n == 0)
        km_log(KM_LOG_ERROR, "there is no token '%s'; `keymoot token list` shows them", label);
    else
        km_log(KM_LOG_ERROR, "more than one token is called '%s'", label);
    return CLI_REFUSED;
}

enum cli_exit cluster_peek_status(struct km_client *client, char *ret_why, Kmw__Reply **ret)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__ClusterStatus status = KMW__CLUSTER_STATUS__INIT;
    Kmw__Reply *reply = NULL;

    request.op_case = KMW__REQUEST__OP_CLUSTER_STATUS;
    request.cluster_status = &status;

    enum cli_exit code = cluster_ask(client, &request, ret_why, &reply);
    if (code != CLI_OK)
        return code;
    if (reply->result_case != KMW__REPLY__RESULT_CLUSTER_STATUS || !reply->cluster_status) {
        explain(ret_why,
                "the server's answer is not the one to this question: is it another version?");
        kmw__reply__free_unpacked(reply, NULL);
        return CLI_FAILED;
    }

    *ret = reply;
    return CLI_OK;
}

/* Who knows more: the leader hears from everybody; a server that is not fresh may have been removed
 * long ago. */
static int rank(const Kmw__ClusterStatusReply *status)
{
    return !status->lease_valid ? 0 : status->answered_by != status->leader ? 1 : 2;
}

/* A client that asks nobody but this server; NULL: it was said why. */
static struct km_client *open_alone(const char *config, const struct km_client_server *server,
                                    unsigned deadline_ms)
{
    struct km_client_conf conf;
    struct km_client *client = NULL;

    if (cluster_read_conf(config, &conf) != CLI_OK)
        return NULL;

    conf.servers[0] = *server;
    conf.n_servers = 1;
    conf.is_failure_expected = true;
    conf.timeout_ms = conf.connect_timeout_ms = conf.attempt_timeout_ms = deadline_ms;
    return open_conf(config, &conf, &client) == CLI_OK ? client : NULL;
}

/* The status as this server alone knows it; NULL when it does not answer. */
static Kmw__Reply *ask_alone(const char *config, const struct km_client_server *server)
{
    struct km_client *client = open_alone(config, server, ONE_DEADLINE_MS);
    Kmw__Reply *reply = NULL;
    char why[CLUSTER_WHY_LEN];

    if (!client || cluster_peek_status(client, why, &reply) != CLI_OK)
        reply = NULL;
    km_client_free(client);
    return reply;
}

/* Keeps the server's answer if it is worth more. */
static void ask_one(const char *config, const struct km_client_server *server, Kmw__Reply **best)
{
    Kmw__Reply *reply = ask_alone(config, server);
    if (reply && (!*best || rank(reply->cluster_status) > rank((*best)->cluster_status))) {
        Kmw__Reply *worse = *best;
        *best = reply;
        reply = worse;
    }

    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
}

static struct km_client_server address_of(const Kmw__Server *server)
{
    struct km_client_server one = {0};

    snprintf(one.name, sizeof(one.name), "%s", server->name);
    snprintf(one.zone, sizeof(one.zone), "%s", server->zone);
    snprintf(one.address, sizeof(one.address), "%s", server->address);
    return one;
}

Kmw__Reply *cluster_ask_server(const char *config, const Kmw__Server *server)
{
    struct km_client_server one = address_of(server);
    return ask_alone(config, &one);
}

enum cli_exit cluster_tell_server(const char *config, const Kmw__Server *server,
                                  Kmw__Request *request, char *ret_why, Kmw__Reply **ret)
{
    struct km_client_server one = address_of(server);
    struct km_client *client =
        open_alone(config, &one, request->timeout_ms ? request->timeout_ms : ONE_DEADLINE_MS);
    enum cli_exit code = client ? cluster_ask(client, request, ret_why, ret) : CLI_FAILED;

    km_client_free(client);
    return code;
}

enum cli_exit cluster_ask_status(struct km_client *client, const char *config, Kmw__Reply **ret)
{
    struct km_client_conf conf;
    Kmw__Reply *best = NULL;
    enum cli_exit code = cluster_peek_status(client, NULL, &best);

    if (code != CLI_OK)
        return code;
    if (rank(best->cluster_status) < 2 && cluster_read_conf(config, &conf) == CLI_OK) {
        for (size_t i = 0; i < conf.n_servers && rank(best->cluster_status) < 2; i++) {
            const Kmw__Server *leader =
                cluster_find(best->cluster_status, best->cluster_status->leader);
            bool is_leader = leader && strcmp(leader->name, conf.servers[i].name) == 0;
            if (is_leader || rank(best->cluster_status) == 0)
                ask_one(config, &conf.servers[i], &best);
        }

        km_client_conf_fini(&conf);
    }

    *ret = best;
    return CLI_OK;
}

Kmw__Reply *cluster_ask_others(const char *config, const char *name)
{
    struct km_client_conf conf;
    Kmw__Reply *best = NULL;

    if (cluster_read_conf(config, &conf) != CLI_OK)
        return NULL;

    for (size_t i = 0; i < conf.n_servers && !(best && best->cluster_status->lease_valid); i++)
        if (strcmp(conf.servers[i].name, name) != 0)
            ask_one(config, &conf.servers[i], &best);

    km_client_conf_fini(&conf);
    return best;
}

static enum cli_exit ask_standing(struct km_client *client, const char *config,
                                  cluster_standing_fn standing, const void *arg,
                                  enum cluster_standing *ret)
{
    Kmw__Reply *reply = NULL;
    enum cli_exit code = cluster_ask_status(client, config, &reply);

    if (code != CLI_OK)
        return code;

    *ret =
        reply->cluster_status->lease_valid ? standing(reply->cluster_status, arg) : CLUSTER_UNKNOWN;
    kmw__reply__free_unpacked(reply, NULL);
    return CLI_OK;
}

#define BEHIND_ASKS 10 /* of 200 ms */

enum cli_exit cluster_settle(struct km_client *client, const char *config, Kmw__Request *request,
                             unsigned deadline_s, cluster_standing_fn standing, const void *arg)
{
    const struct timespec pause = {.tv_nsec = 200 * 1000 * 1000};
    const int64_t end = km_boot_ms() + (int64_t)deadline_s * 1000;
    enum cluster_standing now;

    for (;;) {
        char why[CLUSTER_WHY_LEN];
        Kmw__Reply *reply = NULL;
        enum cli_exit asked = cluster_ask(client, request, why, &reply);
        if (asked == CLI_OK)
            kmw__reply__free_unpacked(reply, NULL);

        enum cli_exit code = ask_standing(client, config, standing, arg, &now);

        /* What was done and is not to be seen was asked of a server that is a moment behind; one
         * that was removed stays behind. */
        for (int asks = 0;
             asks < BEHIND_ASKS && code == CLI_OK && asked == CLI_OK &&
             (now == CLUSTER_NOT_BEGUN || now == CLUSTER_UNKNOWN) && km_boot_ms() < end;
             asks++) {
            nanosleep(&pause, NULL);
            code = ask_standing(client, config, standing, arg, &now);
        }

        if (code != CLI_OK)
            return asked == CLI_OK ? CLI_OK : code;
        if (now == CLUSTER_DONE ||
            (asked == CLI_OK &&
             now != CLUSTER_PENDING)) /* a standby is one before it has anything */
            return CLI_OK;

        /* A refusal of what has begun only says that it is not done yet; of what has not, it is
         * meant. */
        bool is_final =
            asked != CLI_UNREACHABLE && now != CLUSTER_PENDING && now != CLUSTER_UNKNOWN;
        if (is_final || now == CLUSTER_IMPOSSIBLE || km_boot_ms() >= end) {
            if (now ==
                CLUSTER_PENDING) /* what the last answer said is of a repetition of the request */
                km_log(KM_LOG_ERROR, "not finished after %u s", deadline_s);
            else
                km_log(KM_LOG_ERROR, "%s", why);
            return asked == CLI_OK ? CLI_UNREACHABLE : asked;
        }

        nanosleep(&pause, NULL);
    }
}

const Kmw__Server *cluster_find(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    for (size_t i = 0; i < status->n_servers; i++) {
        if (status->servers[i]->id == id)
            return status->servers[i];
    }

    return NULL;
}

const Kmw__Server *cluster_find_any(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    for (size_t i = 0; i < status->n_removed; i++)
        if (status->removed[i]->id == id)
            return status->removed[i];
    return cluster_find(status, id);
}

unsigned cluster_common_level(const Kmw__ClusterStatusReply *status)
{
    unsigned level = status->n_servers > 0 ? status->servers[0]->feature_level : 0;

    for (size_t i = 1; i < status->n_servers; i++)
        if (status->servers[i]->feature_level < level)
            level = status->servers[i]->feature_level;
    return level;
}
