/* SPDX-License-Identifier: Apache-2.0
 *
 * Asks the other servers about their HSMs. It has one client for each, which uses this server's
 * certificate, is created on first use, and lives as long as the service. The functions block.
 */
#include "server/service/state/peer_hsm_check.h"

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

#define PAUSE_MS 50     /* between two rounds */
#define BACKOFF_MS 5000 /* for this long, a server that did not answer is asked last */
#define ROUND_TRIP_STEP_US 150000
#define TIMEOUT_STEPS_MAX 4

static const ProtobufCBinaryData no_object; /* asks only for the status */

struct peer {
    struct peer *next;
    uint64_t id;
    char name[65];
    char address[256];
    unsigned timeout_ms;
    struct km_client *client;
    atomic_bool has_no_hsm;    /* the server reported that it has no HSM */
    atomic_ullong partition;   /* the last that it reported; 0: none yet */
    atomic_llong failed_at_ms; /* when it last failed to answer; 0: it answers */
};

struct km_peer_checker {
    struct km_server_credentials conf;
    struct km_replica *replica;
    pthread_mutex_t lock;
    struct peer *first;
};

enum km_err km_peer_checker_new(const struct km_server_credentials *conf,
                                struct km_replica *replica, struct km_peer_checker **ret)
{
    struct km_peer_checker *checker = calloc(1, sizeof(*checker));
    if (!checker)
        return KM_ERR_NOMEM;

    checker->conf = *conf;
    checker->replica = replica;
    pthread_mutex_init(&checker->lock, NULL);
    *ret = checker;
    return KM_OK;
}

void km_peer_checker_free(struct km_peer_checker *checker)
{
    if (!checker)
        return;

    for (struct peer *peer = checker->first, *next; peer; peer = next) {
        next = peer->next;
        km_client_free(peer->client);
        free(peer);
    }

    pthread_mutex_destroy(&checker->lock);
    free(checker);
}

static void add_address(struct km_client_conf *conf, const char *name, const char *address)
{
    struct km_client_server *server = &conf->servers[conf->n_servers++];

    snprintf(server->name, sizeof(server->name), "%s", name);
    snprintf(server->address, sizeof(server->address), "%s", address);
}

/* `preferred` is another address of the same server, or NULL. */
static struct km_client *client_new(const struct km_server_credentials *conf, const char *name,
                                    const char *preferred, const char *address, unsigned timeout_ms,
                                    bool is_pinned)
{
    struct km_client_conf client = {.timeout_ms = timeout_ms,
                                    .connect_timeout_ms = timeout_ms,
                                    .attempt_timeout_ms = timeout_ms,
                                    .cluster = strdup(conf->cluster),
                                    .certificate = strdup(conf->certificate),
                                    .key = strdup(conf->key),
                                    .ca = strdup(conf->ca),
                                    .is_failure_expected = true,
                                    .is_pinned = is_pinned};
    struct km_client *ret = NULL;
    struct km_error error = {0};

    if (preferred && strcmp(preferred, address) != 0)
        add_address(&client, name, preferred);
    add_address(&client, name, address);

    bool has_memory = client.cluster && client.certificate && client.key && client.ca;
    if (!has_memory || km_client_new(&client, NULL /* previous */, &ret, &error))
        km_client_conf_fini(&client);
    return ret;
}

struct km_client *km_server_client_new(const struct km_server_credentials *conf, const char *name,
                                       const char *address, unsigned timeout_ms)
{
    return client_new(conf, name, NULL /* preferred */, address, timeout_ms, false /* is_pinned */);
}

/* A request on a new connection takes four round trips, and more if packets are lost. A longer
 * timeout needs a new client, so it grows in steps. */
static unsigned timeout_for(const struct km_member *member)
{
    return KM_PEER_REQUEST_MS *
           (1 + MIN(member->round_trip_us / ROUND_TRIP_STEP_US, TIMEOUT_STEPS_MAX));
}

struct km_client *km_peer_client_new(const struct km_peer_checker *checker,
                                     const struct km_member *member, bool is_pinned)
{
    const struct km_member *configured = km_replica_configured_member(checker->replica, member);

    return client_new(&checker->conf, member->name, configured ? configured->address : NULL,
                      member->address, timeout_for(member), is_pinned);
}

/* The caller holds the lock. Returns NULL if the client cannot be created. */
static struct peer *add_peer(struct km_peer_checker *checker, const struct km_member *member)
{
    struct peer *peer = calloc(1, sizeof(*peer));
    if (!peer)
        return NULL;

    peer->client = km_peer_client_new(checker, member, false /* is_pinned */);
    if (!peer->client) {
        free(peer);
        return NULL;
    }

    peer->id = member->id;
    peer->timeout_ms = timeout_for(member);
    snprintf(peer->name, sizeof(peer->name), "%s", member->name);
    snprintf(peer->address, sizeof(peer->address), "%s", member->address);
    peer->next = checker->first;
    checker->first = peer;
    return peer;
}

static struct peer *peer_of(struct km_peer_checker *checker, const struct km_member *member)
{
    pthread_mutex_lock(&checker->lock);
    struct peer *peer = checker->first;
    while (peer && (peer->id != member->id || strcmp(peer->address, member->address) ||
                    peer->timeout_ms < timeout_for(member)))
        peer = peer->next;
    if (!peer)
        peer = add_peer(checker, member);

    pthread_mutex_unlock(&checker->lock);
    return peer;
}

static enum km_err send_check(struct peer *peer, const ProtobufCBinaryData *object,
                              Kmw__Reply **ret)
{
    Kmw__HsmCheck body = KMW__HSM_CHECK__INIT;
    Kmw__Request request = km_request_of(&body.base);
    Kmw__Reply *reply = NULL;

    body.object = *object;

    enum km_err err = km_client_call(peer->client, &request, true /* retryable */, &reply);
    peer->failed_at_ms = err ? km_now_ms() : 0;
    if (err || reply->rv == CKR_FUNCTION_REJECTED)
        km_client_disconnect(peer->client); /* reconnecting loads a renewed certificate */
    else
        peer->has_no_hsm = reply->rv == CKR_FUNCTION_NOT_SUPPORTED;

    if (!err && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK) {
        const Kmw__HsmStatus *status = reply->hsm_check;
        uint64_t partition = km_hsm_partition(status->token, status->serial, peer->name);

        if (partition != 0)
            peer->partition = partition;
    }

    *ret = reply;
    return err;
}

static void check_peer(struct peer *peer, const struct km_member *member,
                       const ProtobufCBinaryData *object, struct km_key_check *ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    enum km_err err = send_check(peer, object, &reply);
    bool has_status =
        !err && reply->rv == CKR_OK && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK;

    if (has_status && !strcmp(reply->hsm_check->state, "up")) {
        ret->able++;
        km_hsm_count_add(&ret->hsms, peer->partition);
    } else if (!peer->has_no_hsm) {
        ret->unable++;
        ret->keyless += !err && reply->rv == CKR_KEY_HANDLE_INVALID;
        ret->refusing += !err && reply->rv == CKR_FUNCTION_FAILED;
        const char *reason = km_err_text(err);
        if (!err)
            reason = has_status ? reply->hsm_check->reason : reply->reason;
        km_error_set(&ret->error, "%.32s: %s", member->name, reason);
    }
}

static bool has_failed_recently(const struct peer *peer)
{
    long long at = peer->failed_at_ms;
    return at != 0 && km_now_ms() - at < BACKOFF_MS;
}

static void add_load(struct peer *peer, int64_t waited_ms, struct km_peer_hsm_load *load)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    if (send_check(peer, &no_object, &reply) != KM_OK ||
        reply->result_case != KMW__REPLY__RESULT_HSM_CHECK)
        return;

    const Kmw__HsmStatus *status = reply->hsm_check;
    bool is_busy = strcmp(status->state, "busy") == 0;

    load->n_busy += is_busy;
    if (is_busy || status->is_generating ||
        status->generation_wait_ms > waited_ms + KM_PEER_REQUEST_MS)
        load->n_generating++;
    else if (strcmp(status->state, "up") == 0)
        load->n_free++;
}

struct km_peer_hsm_load km_peer_check_load(struct km_peer_checker *checker, int64_t waited_ms)
{
    struct km_member members[KM_REPLICA_MEMBERS_MAX];
    struct km_peer_hsm_load load = {0};
    struct km_replica_status status;

    km_replica_status(checker->replica, &status, members, KM_REPLICA_MEMBERS_MAX);
    for (size_t i = 0; i < status.n_members; i++) {
        struct peer *peer =
            members[i].id == checker->conf.self ? NULL : peer_of(checker, &members[i]);

        if (peer && (members[i].is_up || !has_failed_recently(peer)))
            add_load(peer, waited_ms, &load);
    }

    return load;
}

/* A server whose partition is not known may have an HSM of its own. But where others share one, it
 * is taken to share it too, so that its absence does not stop such a cluster. */
static unsigned count_needed(struct km_peer_checker *checker, const struct km_member *members,
                             size_t n, const struct km_hsm_rule *rule)
{
    struct km_hsm_count known = {0};
    unsigned n_unknown = 0;
    bool is_shared = false;

    km_hsm_count_add(&known, rule->partition);
    for (size_t i = 0; i < n; i++) {
        if (members[i].id == checker->conf.self)
            continue;

        const struct peer *peer = peer_of(checker, &members[i]);
        if (peer && peer->has_no_hsm)
            continue;
        if (!peer || peer->partition == 0)
            n_unknown++;
        else if (!km_hsm_count_add(&known, peer->partition))
            is_shared = true;
    }

    if (is_shared && rule->refuses_sharing)
        return rule->min_hsms;
    return MIN(rule->min_hsms, is_shared ? known.n : known.n + n_unknown);
}

unsigned km_peer_hsms_needed(struct km_peer_checker *checker, const struct km_hsm_rule *rule)
{
    struct km_member members[KM_REPLICA_MEMBERS_MAX];
    struct km_replica_status status;

    km_replica_status(checker->replica, &status, members, KM_REPLICA_MEMBERS_MAX);
    return count_needed(checker, members, status.n_members, rule);
}

/* True if the answer of `peer` cannot matter any more. Servers that seem to share a partition are
 * asked too, up to min_hsms: each may have a copy with the same serial number, as with an nShield,
 * and may not have received the key yet. */
static bool is_settled(const struct km_key_check *check, const struct km_hsm_rule *rule,
                       const struct peer *peer, const struct km_member *member)
{
    if (check->hsms.n >= rule->min_hsms)
        return true;
    return check->able + 1 >= rule->min_hsms && check->hsms.n >= check->n_needed &&
           (peer->partition != 0 || !member->is_up || has_failed_recently(peer));
}

/* Asks each other member at most once. A server that is down costs a timeout, so it is asked
 * last. While `is_early`, it is skipped if a reachable server may still succeed. */
static void check_round(struct km_peer_checker *checker, const struct km_member *members, size_t n,
                        const ProtobufCBinaryData *object, const struct km_hsm_rule *rule,
                        bool is_early, struct km_key_check *ret)
{
    struct peer *deferred[KM_REPLICA_MEMBERS_MAX] = {NULL};

    *ret = (struct km_key_check){.n_needed = count_needed(checker, members, n, rule)};
    km_hsm_count_add(&ret->hsms, rule->partition);
    for (size_t i = 0; i < n; i++) {
        if (members[i].id == checker->conf.self)
            continue;

        deferred[i] = peer_of(checker, &members[i]);
        if (!deferred[i]) {
            ret->unable++;
            continue;
        }

        if (members[i].is_up && !has_failed_recently(deferred[i]) &&
            !is_settled(ret, rule, deferred[i], &members[i])) {
            check_peer(deferred[i], &members[i], object, ret);
            ret->n_needed = count_needed(checker, members, n, rule);
            deferred[i] = NULL;
        }
    }

    for (size_t i = 0; i < n; i++) {
        if (deferred[i] && !is_settled(ret, rule, deferred[i], &members[i]) &&
            (members[i].is_up || !is_early || ret->unable == 0)) {
            check_peer(deferred[i], &members[i], object, ret);
            ret->n_needed = count_needed(checker, members, n, rule);
        }
    }

    ret->is_enough =
        ret->hsms.n >= ret->n_needed && (ret->able + 1 >= rule->min_hsms || ret->unable == 0);
    if (!ret->is_enough && ret->unable == 0)
        km_error_set(&ret->error,
                     "servers that share a partition count once" KM_REMEDY KM_SHARING_REMEDY);
}

void km_peer_check_key(struct km_peer_checker *checker, const ProtobufCBinaryData *object,
                       const struct km_hsm_rule *rule, unsigned wait_ms, struct km_key_check *ret)
{
    static const struct timespec pause = {0, PAUSE_MS * 1000000};
    int64_t end = km_now_ms() + wait_ms;
    struct km_replica_status status;
    struct km_member members[KM_REPLICA_MEMBERS_MAX];

    km_replica_status(checker->replica, &status, members, KM_REPLICA_MEMBERS_MAX);
    for (bool was_refused = false;;) {
        bool is_early = km_now_ms() < end - wait_ms / 2;
        check_round(checker, members, status.n_members, object, rule, is_early, ret);
        if (ret->is_enough || ret->unable == 0 || km_now_ms() >= end)
            break;

        /* A single general error may be a sporadic one. */
        if (was_refused && ret->refusing == ret->unable)
            break;
        was_refused = ret->refusing == ret->unable;
        nanosleep(&pause, NULL);
    }
}

enum km_holding km_peer_check_holding(struct km_peer_checker *checker,
                                      const struct km_member *member,
                                      const ProtobufCBinaryData *object)
{
    struct peer *peer = peer_of(checker, member);
    struct km_key_check count = {0};

    if (!peer || (!member->is_up && has_failed_recently(peer)))
        return KM_HOLDING_UNKNOWN;

    check_peer(peer, member, object, &count);
    if (count.able > 0)
        return KM_HOLDING_YES;

    return count.unable == count.keyless ? KM_HOLDING_NO : KM_HOLDING_UNKNOWN;
}

/* Returns false if the member is known to have no HSM. */
static bool survey_member(struct km_peer_checker *checker, const struct km_member *member,
                          struct km_peer_hsm *ret)
{
    struct peer *peer = peer_of(checker, member);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    *ret = (struct km_peer_hsm){.state = "unreachable"};
    snprintf(ret->server, sizeof(ret->server), "%s", member->name);
    if (!peer)
        return true;
    if ((has_failed_recently(peer) && !member->is_up) ||
        send_check(peer, &no_object, &reply) != KM_OK)
        return !peer->has_no_hsm;

    if (reply->rv == CKR_OK && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK) {
        snprintf(ret->state, sizeof(ret->state), "%s", reply->hsm_check->state);
        ret->partition = peer->partition;
        km_keyset_list_decode(reply->hsm_check->key_sets, &ret->sets);
    }

    return !peer->has_no_hsm;
}

struct km_peer_hsms *km_peer_check_keysets(struct km_peer_checker *checker)
{
    struct km_member members[KM_REPLICA_MEMBERS_MAX];
    struct km_replica_status status;

    km_replica_status(checker->replica, &status, members, KM_REPLICA_MEMBERS_MAX);
    size_t n = status.n_members;

    struct km_peer_hsms *peers = calloc(1, sizeof(*peers) + n * sizeof(peers->list[0]));
    for (size_t i = 0; peers && i < n; i++)
        if (members[i].id != checker->conf.self &&
            survey_member(checker, &members[i], &peers->list[peers->n]))
            peers->n++;
    return peers;
}

const struct km_peer_hsm *km_peer_lacking(const struct km_peer_hsms *peers,
                                          const struct km_keyset_info *set)
{
    for (size_t i = 0; i < peers->n; i++)
        if (!km_keyset_list_has(&peers->list[i].sets, set))
            return &peers->list[i];
    return NULL;
}
