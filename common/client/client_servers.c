/* SPDX-License-Identifier: Apache-2.0
 *
 * Tracks the cluster's members. A list of servers may come from a server that has been removed,
 * so a list can only add addresses and change the order in which servers are tried. Only a
 * signed revocation notice excludes a server. No reply from one server can stop the client from
 * querying another. Any thread.
 */
#include "common/client/client_private.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/wire/revocation.h"

#include <stdio.h>
#include <string.h>

/* How long a server that is missing from the list is tried last. */
#define UNLISTED_AVOID_MS (24 * 3600 * 1000)
#define CHECK_VALID_MS 1000
#define NOTICES_MAX 1024 /* only the newest notices of a list are read */

static int find_server(const struct km_client_conf *conf, const Kmw__Server *server)
{
    for (size_t i = 0; i < conf->n_servers; i++)
        if (strcmp(conf->servers[i].name, server->name) == 0 &&
            strcmp(conf->servers[i].address, server->address) == 0)
            return (int)i;

    return -1;
}

/* Connections refer to servers by position, so the array only grows. */
static int add_server(struct km_client_conf *conf, const Kmw__Server *from)
{
    size_t n = conf->n_servers;

    if (from->name[0] == '\0')
        return -1;
    if (n == KM_SERVERS_MAX) {
        km_log(KM_LOG_WARN, "ignoring server %s: %zu servers are known already", from->name, n);
        return -1;
    }

    struct km_client_server *server = &conf->servers[n];
    snprintf(server->name, sizeof(server->name), "%s", from->name);
    snprintf(server->zone, sizeof(server->zone), "%s", from->zone);
    snprintf(server->address, sizeof(server->address), "%s", from->address);
    conf->n_servers = n + 1;

    km_log(KM_LOG_INFO, "discovered server %s at %s", server->name, server->address);
    return (int)n;
}

static void apply_servers(struct km_client *client, const Kmw__ServerListReply *list)
{
    bool is_listed[KM_SERVERS_MAX] = {false};

    for (size_t i = 0; i < list->n_servers && i < KM_SERVERS_MAX; i++) {
        int at = find_server(&client->conf, list->servers[i]);

        if (at < 0)
            at = add_server(&client->conf, list->servers[i]);
        if (at >= 0)
            is_listed[at] = true;
    }

    for (unsigned i = 0; i < client->conf.n_servers; i++) {
        if (!is_listed[i])
            km_pool_avoid(client->pool, i, UNLISTED_AVOID_MS);
        else if (client->membership.servers[i].is_unlisted)
            km_pool_note_success(client->pool, i);
        client->membership.servers[i].is_unlisted = !is_listed[i];
    }
}

static void apply_notices(struct km_client *client, const Kmw__ServerListReply *list)
{
    struct km_tls *tls = km_client_tls(client);

    for (size_t i = 0; tls && i < list->n_notices && i < NOTICES_MAX; i++) {
        enum km_err err = km_revocation_accept(tls, list->notices[list->n_notices - 1 - i]);

        if (err) /* normal for notices from before a change of the CA */
            km_log(KM_LOG_INFO, "ignoring a revocation notice: %s", km_err_text(err));
    }

    km_tls_unref(tls);
}

static bool has_list(const Kmw__Reply *reply)
{
    return reply && reply->result_case == KMW__REPLY__RESULT_SERVER_LIST;
}

/* A server without a lease sends the notices that it has, but no members. */
static bool is_incomplete(const Kmw__Reply *reply)
{
    return has_list(reply) && reply->server_list->n_servers == 0;
}

void km_client_update_servers(struct km_client *client, const struct km_outgoing_request *call,
                              uint64_t version)
{
    struct km_membership *known = &client->membership;
    unsigned server = call->server;

    if (!known->has_contact)
        known->has_contact = true;
    if (version == 0 || (known->servers[server].version == version &&
                         known->servers[server].key == call->server_key))
        return;

    /* The list has one writer. Other threads continue with the servers that they know. */
    pid_t updater_pid = atomic_load(&known->updater_pid);
    if (updater_pid == km_cached_pid() ||
        !atomic_compare_exchange_strong(&known->updater_pid, &updater_pid, km_cached_pid()))
        return;

    Kmw__Reply *reply =
        km_client_fetch_list(client, &(struct km_list_query){.server = server, .second = -1});
    if (has_list(reply)) {
        apply_notices(client, reply->server_list);
        if (!is_incomplete(reply))
            apply_servers(client, reply->server_list);
    }

    if (reply && !is_incomplete(reply)) {
        known->servers[server].version = version;
        known->servers[server].key = call->server_key;
    }

    kmw__reply__free_unpacked(reply, NULL);
    atomic_store(&known->updater_pid, 0);
}

/* The servers that answered a check. A name counts once, whatever the number of its addresses. */
struct answers {
    uint32_t servers; /* a bit for each */
    size_t n_names;
};

static bool has_answered(const struct km_client_conf *conf, const struct answers *answers,
                         unsigned server)
{
    for (size_t i = 0; i < conf->n_servers; i++)
        if ((answers->servers & (1u << i)) &&
            strcmp(conf->servers[i].name, conf->servers[server].name) == 0)
            return true;

    return false;
}

static void check_server(struct km_client *client, unsigned server, int second, bool may_wait,
                         struct answers *answers)
{
    struct km_list_query query = {
        .server = server, .second = second, .answered = answers->servers, .may_wait = may_wait};

    if (answers->n_names >= 2 && answers->n_names > client->membership.n_configured / 2)
        return;
    if (has_answered(&client->conf, answers, server))
        return;

    Kmw__Reply *reply = km_client_fetch_list(client, &query);
    if (has_list(reply))
        apply_notices(client, reply->server_list);
    if (has_list(reply) && !is_incomplete(reply) &&
        !has_answered(&client->conf, answers, query.server)) {
        answers->servers |= 1u << query.server;
        answers->n_names++;
    }

    kmw__reply__free_unpacked(reply, NULL);
}

void km_client_check_servers(struct km_client *client)
{
    struct km_membership *known = &client->membership;
    int64_t checked_ms = known->checked_ms;
    size_t n = client->conf.n_servers;
    unsigned order[KM_SERVERS_MAX];
    struct answers answers = {0};

    if (n < 2 || (checked_ms != 0 && km_boot_ms() - checked_ms < CHECK_VALID_MS))
        return;

    /* In the first round each query is hedged with the next server, so that a frozen server does
     * not delay a login. */
    km_pool_order(client->pool, false /* needs_hsm */, 0 /* without_key */, order);

    for (size_t i = 0; i < n; i++)
        check_server(client, order[i], i + 1 < n ? (int)order[i + 1] : -1, false /* may_wait */,
                     &answers);

    /* Unless the whole cluster is down, query the remaining servers again. The first check of a
     * process waits longer, because it knows of no revocations yet. */
    if (answers.n_names > 0 || known->has_contact)
        for (unsigned i = 0; i < n; i++)
            check_server(client, i, -1 /* second */, checked_ms == 0 && i < known->n_configured,
                         &answers);

    known->checked_ms = km_boot_ms();
}
