/* SPDX-License-Identifier: Apache-2.0
 *
 * Tracks the cluster's members, and checks for revoked servers before a secret is sent. A list of
 * servers may come from a server that has been removed, so a list can only add addresses and change
 * the order in which servers are tried. Only a signed revocation notice excludes a server. No reply
 * from one server can stop the client from querying another that works. Any thread.
 */
#include "common/client/client_private.h"

#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/mirror.h"
#include "common/wire/revocation.h"

#include <openssl/rand.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

/* How long a server that is missing from the list is tried last. */
#define UNLISTED_AVOID_MS (24 * 3600 * 1000)
#define CHECK_VALID_MS 1000
#define NOTICES_MAX 1024 /* only the newest notices of a list are read */

static const Kmw__ServerList plain_list = KMW__SERVER_LIST__INIT;

static int find_server(const struct km_client_conf *conf, const char *name, const char *address)
{
    for (size_t i = 0; i < conf->n_servers; i++)
        if (strcmp(conf->servers[i].name, name) == 0 &&
            strcmp(conf->servers[i].address, address) == 0)
            return (int)i;

    return -1;
}

static int find_configured(const struct km_client *client, const char *name)
{
    for (size_t i = 0; i < client->membership.n_configured; i++)
        if ((client->membership.configured & (1u << i)) &&
            strcmp(client->conf.servers[i].name, name) == 0)
            return (int)i;

    return -1;
}

/* Returns the set that contains only position `at`, or the empty set for -1. */
static uint32_t set_of(int at)
{
    return at < 0 ? 0 : 1u << at;
}

static Kmw__Reply *fetch_list_from(struct km_client *client, unsigned server,
                                   struct km_list_outcome *ret_outcome)
{
    return km_client_fetch_list(client, plain_list, 1u << server, NULL /* patience */, ret_outcome);
}

/* Returns the position for a new server, or -1. When the array is full, that is the position of a
 * server that has left. The list alone does not prove that, since it may be hostile. */
static int find_room(struct km_client *client)
{
    struct km_membership *known = &client->membership;

    if (client->conf.n_servers < KM_SERVERS_MAX)
        return (int)client->conf.n_servers;

    for (unsigned k = 0; k < KM_SERVERS_MAX; k++) {
        unsigned i = known->next_reused++ % KM_SERVERS_MAX;

        if ((known->in_file | known->listed) & (1u << i))
            continue;

        KM_CLEANUP(km_message_freep) Kmw__Reply *reply = fetch_list_from(client, i, NULL);
        if (reply)
            continue;

        known->configured &= ~(1u << i);
        known->unlisted &= ~(1u << i);
        known->servers[i].version = 0;
        known->servers[i].answered_ms = 0;
        return (int)i;
    }

    return -1;
}

/* Returns the position of the server, which is added if it is new, or -1. */
static int add_server(struct km_client *client, const char *name, const char *zone,
                      const char *address)
{
    struct km_client_server server = {0};
    int at = find_server(&client->conf, name, address);

    if (at >= 0 || name[0] == '\0')
        return at;

    at = find_room(client);
    if (at < 0) {
        km_log(KM_LOG_WARN, "ignoring server %s: %d servers are known already", name,
               KM_SERVERS_MAX);
        return -1;
    }

    snprintf(server.name, sizeof(server.name), "%s", name);
    snprintf(server.zone, sizeof(server.zone), "%s", zone);
    snprintf(server.address, sizeof(server.address), "%s", address);
    if (km_pool_set_server(client->pool, (unsigned)at, &server, find_configured(client, name)) !=
        KM_OK)
        return -1;
    if ((size_t)at == client->conf.n_servers)
        client->conf.n_servers++;

    km_log(KM_LOG_INFO, "discovered server %s at %s", server.name, server.address);
    return at;
}

static void apply_servers(struct km_client *client, const Kmw__ServerListReply *list)
{
    struct km_membership *known = &client->membership;
    size_t n = MIN(list->n_servers, KM_SERVERS_MAX);

    /* Behind NAT or port forwarding, a server does not know its configured address. */
    known->listed = 0;
    for (size_t i = 0; i < n; i++) {
        const Kmw__Server *server = list->servers[i];

        known->listed |= set_of(find_configured(client, server->name));
        known->listed |= set_of(find_server(&client->conf, server->name, server->address));
    }

    for (size_t i = 0; i < n; i++) {
        const Kmw__Server *server = list->servers[i];
        int at = add_server(client, server->name, server->zone, server->address);

        known->listed |= set_of(at);
    }

    uint32_t was_unlisted = known->unlisted;
    known->unlisted = 0;
    for (unsigned i = 0; i < client->conf.n_servers; i++) {
        if (!(known->listed & (1u << i))) {
            known->unlisted |= 1u << i;
            km_pool_avoid(client->pool, i, UNLISTED_AVOID_MS);
        } else if (was_unlisted & (1u << i)) {
            km_pool_note_success(client->pool, i);
        }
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

bool km_client_are_down(struct km_client *client, uint32_t servers)
{
    while (servers != 0) {
        struct km_list_outcome outcome = {0};
        KM_CLEANUP(km_message_freep)
        Kmw__Reply *reply =
            km_client_fetch_list(client, plain_list, servers, NULL /* patience */, &outcome);

        if (!reply)
            return outcome.down != 0;
        if (!is_incomplete(reply))
            return false;
        servers &= ~(1u << outcome.server);
    }

    return true;
}

void km_client_ping(struct km_client *client)
{
    uint32_t all = km_client_all_servers(client);

    kmw__reply__free_unpacked(
        km_client_fetch_list(client, plain_list, all, NULL /* patience */, NULL), NULL);
}

/* The list has one writer. Other threads continue with the servers that they know. */
static bool begin_update(struct km_membership *known)
{
    pid_t updater_pid = atomic_load(&known->updater_pid);

    return updater_pid != km_cached_pid() &&
           atomic_compare_exchange_strong(&known->updater_pid, &updater_pid, km_cached_pid());
}

static void apply_file(struct km_client *client, const struct km_client_conf *file)
{
    struct km_membership *known = &client->membership;
    const struct km_client_server *servers = file->servers;

    client->history.configured = km_client_conf_history(file);

    /* The file takes precedence over a list, which may be hostile and may have filled the array. */
    uint32_t in_file = 0;
    for (size_t i = 0; i < file->n_servers; i++)
        in_file |= set_of(find_server(&client->conf, servers[i].name, servers[i].address));
    known->in_file = in_file;
    known->listed = 0;

    for (size_t i = 0; i < file->n_servers; i++) {
        int at = add_server(client, servers[i].name, servers[i].zone, servers[i].address);

        known->in_file |= set_of(at);
    }
}

/* Reads the configuration from its file, or from `mirrored` unless that is NULL. */
static void add_servers_from_file(struct km_client *client, const ProtobufCBinaryData *mirrored)
{
    const char *path = client->conf.path;
    struct km_error error = {0};
    struct km_client_conf conf;

    enum km_err err =
        mirrored ? km_client_conf_parse(path, (char *)mirrored->data, mirrored->len, &conf, &error)
                 : km_client_conf_read(path, &conf, &error);
    if (err) {
        km_log(KM_LOG_INFO, "cannot look for new servers: %s", KM_ERROR_TEXT(&error));
        return;
    }

    if (strcmp(conf.cluster, client->conf.cluster) == 0)
        apply_file(client, &conf);
    km_client_conf_fini(&conf);
}

static void add_servers_from_mirror(struct km_client *client)
{
    KM_CLEANUP(km_mirror_content_fini) struct km_mirror_content mirror = {0};
    const ProtobufCBinaryData *text = &mirror.parts[KM_MIRROR_CONFIG];
    struct km_tls *tls = km_client_tls(client);

    if (tls && km_mirror_read(km_tls_mirror(tls), &mirror) && text->len > 0 &&
        mirror.stamp != client->conf.stamp) {
        client->conf.stamp = mirror.stamp;
        add_servers_from_file(client, text);
    }

    km_tls_unref(tls);
}

void km_client_reload_servers(struct km_client *client)
{
    if (!client->conf.path || client->conf.is_pinned || !begin_update(&client->membership))
        return;

    uint64_t stamp = km_file_stamp(client->conf.path);
    if (stamp == 0) {
        add_servers_from_mirror(client);
    } else if (stamp != client->conf.stamp) {
        client->conf.stamp = stamp;
        add_servers_from_file(client, NULL /* mirrored */);
    }

    atomic_store(&client->membership.updater_pid, 0);
}

static bool has_list_of(const struct km_membership *known, unsigned server, uint64_t key,
                        uint64_t version)
{
    return version == 0 ||
           (known->servers[server].version == version && known->servers[server].key == key);
}

/* Applies the `reply` of `server`, which may be NULL, and ends the update. */
static void finish_update(struct km_client *client, unsigned server, uint64_t key, uint64_t version,
                          const Kmw__Reply *reply)
{
    struct km_membership *known = &client->membership;

    if (has_list(reply) && !is_incomplete(reply))
        apply_servers(client, reply->server_list);

    if (reply && !is_incomplete(reply)) {
        known->servers[server].version = version;
        known->servers[server].key = key;
    }

    atomic_store(&known->updater_pid, 0);
}

void km_client_update_servers(struct km_client *client, const struct km_outgoing_request *call,
                              uint64_t version)
{
    struct km_membership *known = &client->membership;

    if (has_list_of(known, call->server, call->server_key, version) || !begin_update(known))
        return;

    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = fetch_list_from(client, call->server, NULL);
    if (has_list(reply))
        apply_notices(client, reply->server_list);

    /* In a cluster with distant members, a check needs this server as a relay. */
    if (has_list(reply) && !is_incomplete(reply) && !reply->server_list->offers_endorsements &&
        (known->in_file & (1u << call->server)))
        known->servers[call->server].answered_ms = km_boot_ms();

    finish_update(client, call->server, call->server_key, version, reply);
}

/* --- asking a majority for revocations, so that a removed server cannot hide its own --- */

/* The progress of km_client_check_servers. The sets have a bit for each server. */
struct check {
    uint32_t unanswered; /* no answer has been counted for their name */
    uint32_t unasked;    /* the candidates for the next shared query */
    uint32_t trusted;    /* their answers count; see check_indirectly */
    uint32_t uncounted;  /* the others that have answered */
    uint32_t relays;     /* those that have offered to fetch endorsements */
    uint32_t asked;      /* they have been sent a query */

    bool has_reply;    /* from any server */
    int64_t queue_end; /* as in struct km_connector */

    /* The first complete list. Its server is the nearest, which the next call will use too. */
    Kmw__Reply *first;
    struct km_list_outcome first_sender;

    /* A name counts once, whatever the number of its addresses. */
    char names[KM_SERVERS_MAX][KM_NAME_MAX + 1];
    size_t n_answers;
};

static size_t answers_needed(const struct km_client *client)
{
    return MAX(client->membership.n_configured / 2 + 1, 2);
}

/* Counts the answer of the server `name`, unless it is unknown or has been counted. */
static void count_answer(struct km_client *client, struct check *check, const char *name)
{
    uint32_t before = check->unanswered;

    for (unsigned i = 0; i < client->conf.n_servers; i++)
        if (strcmp(km_pool_server(client->pool, i).name, name) == 0)
            check->unanswered &= ~(1u << i);

    for (size_t i = 0; i < check->n_answers; i++)
        if (strcmp(check->names[i], name) == 0)
            return;

    if (check->unanswered != before)
        strcpy(check->names[check->n_answers++], name);
}

/* Has a relay fetch the answers of other members. It may be hostile, so each answer must be
 * signed, and must cover a new nonce and the very notices that the client gets. */
static void check_through(struct km_client *client, struct check *check)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    uint8_t nonce[KM_ENDORSEMENT_NONCE_LEN];
    struct km_tls *tls = km_client_tls(client);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    body.nonce = km_bytes(nonce, sizeof(nonce));
    body.endorsements = (uint32_t)(answers_needed(client) - check->n_answers);
    if (tls && RAND_bytes(nonce, sizeof(nonce)) == 1)
        reply = km_client_fetch_list(client, body, check->relays, NULL /* patience */, NULL);

    if (has_list(reply)) {
        const Kmw__ServerListReply *list = reply->server_list;
        struct km_endorsed endorsed = {nonce, client->history.in_use, list->notices,
                                       list->n_notices};
        struct km_identity signer;

        if (endorsed.history == 0)
            endorsed.history = reply->history;

        apply_notices(client, list);
        for (size_t i = 0; i < list->n_endorsements && i < body.endorsements; i++) {
            if (!km_endorsement_verify(tls, &endorsed, list->endorsements[i], &signer))
                continue;

            km_log(KM_LOG_DEBUG, "server %s has endorsed the revocation notices", signer.name);
            count_answer(client, check, signer.name);
        }
    }

    km_tls_unref(tls);
}

/* Asks one of `servers` for its revocations. Returns false if none replied. */
static bool check_one_of(struct km_client *client, struct check *check, uint32_t servers,
                         bool may_wait)
{
    struct km_list_outcome outcome = {0};

    servers &= check->unanswered;
    if (servers == 0 || check->n_answers >= answers_needed(client))
        return false;

    const struct km_list_patience patience = {may_wait, check->queue_end};
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *reply = km_client_fetch_list(client, plain_list, servers, &patience, &outcome);
    check->asked |= outcome.asked;
    if (!reply)
        return false;

    uint32_t bit = 1u << outcome.server;
    check->unasked &= ~bit;
    check->has_reply = true;
    if (has_list(reply))
        apply_notices(client, reply->server_list);

    if (has_list(reply) && !is_incomplete(reply)) {
        if (check->trusted & bit)
            count_answer(client, check, outcome.name);
        else
            check->uncounted |= bit;
        if (reply->server_list->offers_endorsements)
            check->relays |= bit;
        if (!check->first) {
            check->first = KM_TAKE(reply);
            check->first_sender = outcome;
        }
    }

    return true;
}

/* A key that a server no longer uses could sign an endorsement, or answer at an address from a
 * hostile list. So these count only after the near servers have been asked at their addresses
 * in client.conf. The client measures the distances itself. */
static void check_indirectly(struct km_client *client, struct check *check)
{
    struct km_failures failures = {0};
    struct km_connector connector = {
        .pool = client->pool, .failures = &failures, .deadline = &(int64_t){0}};

    uint32_t near =
        km_connector_find_near(&connector, check->unanswered & check->trusted, KM_DISTANT_MS);
    km_connector_fini(&connector, false /* has_timed_out */);

    while (check_one_of(client, check, near & check->unasked, false /* may_wait */))
        ;

    /* A hostile server may have used up the time of a shared query, so give each its own. */
    uint32_t silent = near & check->unasked & check->unanswered;
    if (__builtin_popcount(silent) > 1)
        for (unsigned i = 0; i < KM_SERVERS_MAX; i++)
            (void)check_one_of(client, check, silent & (1u << i), false /* may_wait */);

    check->trusted = UINT32_MAX;
    check->unasked = (check->unasked & ~silent) | check->uncounted;
    if (check->relays && check->n_answers < answers_needed(client))
        check_through(client, check);
}

/* Counts the lists that calls have just fetched. Returns when the oldest arrived, or INT64_MAX. */
static int64_t count_recent_lists(struct km_client *client, struct check *check)
{
    int64_t oldest_ms = INT64_MAX;

    for (unsigned i = 0; i < client->conf.n_servers; i++) {
        int64_t answered_ms = client->membership.servers[i].answered_ms;

        if (answered_ms == 0 || km_boot_ms() - answered_ms >= CHECK_VALID_MS / 2)
            continue;

        count_answer(client, check, km_pool_server(client->pool, i).name);
        check->has_reply = true;
        check->asked |= 1u << i;
        oldest_ms = MIN(oldest_ms, answered_ms);
    }

    return oldest_ms;
}

/* Spares the next call the request for a list that the check has already fetched. */
static void adopt_first_list(struct km_client *client, struct check *check)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = KM_TAKE(check->first);
    const struct km_list_outcome *sender = &check->first_sender;
    struct km_membership *known = &client->membership;

    if (reply && !client->conf.is_pinned &&
        !has_list_of(known, sender->server, sender->key, reply->members_version) &&
        begin_update(known))
        finish_update(client, sender->server, sender->key, reply->members_version, reply);
}

static void note_wasted_time(struct km_membership *known, int64_t start_ms)
{
    known->wasted_until_ms = km_now_ms();
    known->wasted_ms = km_now_ms() - start_ms;
}

void km_client_check_servers(struct km_client *client, bool may_give_up)
{
    struct km_membership *known = &client->membership;
    int64_t checked_ms = known->checked_ms;
    size_t n = client->conf.n_servers;

    if (n < 2 || (checked_ms != 0 && km_boot_ms() - checked_ms < CHECK_VALID_MS))
        return;

    int64_t start_ms = km_now_ms();
    uint32_t all = km_client_all_servers(client);
    struct check check = {.unanswered = all, .unasked = all, .trusted = known->in_file};
    int64_t oldest_ms = count_recent_lists(client, &check);
    bool has_measured = false;

    /* Wait for a server that is busy with other handshakes. Otherwise a storm of connections would
     * make the client skip the check. */
    check.queue_end = km_now_ms() + MIN(client->conf.timeout_ms, KM_CLIENT_TIMEOUT_MS);

    /* Ask the fastest servers first, and stop as soon as enough have answered. */
    while (check_one_of(client, &check, check.unasked, false /* may_wait */) &&
           check.n_answers < answers_needed(client)) {
        if (!has_measured && (check.relays || check.uncounted)) {
            check_indirectly(client, &check);
            has_measured = true;
        }
    }

    if (may_give_up && check.asked == 0) {
        note_wasted_time(known, start_ms);
        return;
    }

    /* A hostile server can use up the time of a query that it shares with others, so each remaining
     * server gets its own. The first check of a process waits longer, because it knows of no
     * revocations yet. */
    for (unsigned i = 0; i < n; i++)
        (void)check_one_of(client, &check, 1u << i, checked_ms == 0 && i < known->n_configured);

    adopt_first_list(client, &check);
    known->checked_ms = MIN(km_boot_ms(), oldest_ms);
    if (!check.has_reply)
        note_wasted_time(known, start_ms);
}

int64_t km_client_time_left_ms(struct km_client *client, unsigned timeout_ms)
{
    struct km_membership *known = &client->membership;

    if (known->wasted_ms == 0)
        return timeout_ms;

    int64_t wasted_ms = atomic_exchange(&known->wasted_ms, 0);
    int64_t least_ms = MIN(km_client_patience_ms(client), timeout_ms);

    if (km_now_ms() - known->wasted_until_ms >= CHECK_VALID_MS)
        return timeout_ms;
    return MAX(timeout_ms - wasted_ms, least_ms);
}
