/* SPDX-License-Identifier: Apache-2.0
 *
 * A courier (common/client/client.h) for each other server, with this server's own certificate.
 * They are made when they are first needed and live as long as the service: members that leave cost
 * a little memory until then.
 */
#include "server/service/peer_hsm_check.h"

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/wire/sp.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define MEMBERS_MAX 32
#define ASK_MS 1500 /* each of the others */
#define PAUSE_MS 50 /* between two rounds */
#define CONNECT_MS 500
#define FAILED_MS 5000 /* so long a server that gave no answer is asked after the others */

struct witness {
    struct witness *next;
    uint64_t id;
    char address[256];
    struct km_client *client;
    atomic_bool has_none;      /* it said that it has no HSM */
    atomic_llong failed_at_ms; /* when it last gave no answer; 0: it answers */
};

struct km_peer_checker {
    struct km_server_credentials conf;
    struct km_replica *replica;
    pthread_mutex_t lock;
    struct witness *first;
};

enum km_err km_peer_checker_new(const struct km_server_credentials *conf,
                                struct km_replica *replica, struct km_peer_checker **ret)
{
    struct km_peer_checker *w = calloc(1, sizeof(*w));
    if (!w)
        return KM_ERR_NOMEM;

    w->conf = *conf;
    w->replica = replica;
    pthread_mutex_init(&w->lock, NULL);
    *ret = w;
    return KM_OK;
}

void km_peer_checker_free(struct km_peer_checker *w)
{
    if (!w)
        return;

    for (struct witness *one = w->first, *next; one; one = next) {
        next = one->next;
        km_client_free(one->client);
        free(one);
    }

    pthread_mutex_destroy(&w->lock);
    free(w);
}

struct km_client *km_witness_courier(const struct km_server_credentials *conf, const char *name,
                                     const char *address)
{
    return km_server_client_new(conf, name, address, ASK_MS);
}

struct km_client *km_server_client_new(const struct km_server_credentials *conf, const char *name,
                                       const char *address, unsigned timeout_ms)
{
    struct km_client_conf client = {.timeout_ms = timeout_ms,
                                    .connect_timeout_ms = CONNECT_MS,
                                    .attempt_timeout_ms = timeout_ms,
                                    .cluster = strdup(conf->cluster),
                                    .certificate = strdup(conf->certificate),
                                    .key = strdup(conf->key),
                                    .ca = strdup(conf->ca),
                                    .is_failure_expected = true,
                                    .n_servers = 1};
    struct km_client *ret = NULL;
    struct km_error error = {0};

    snprintf(client.servers[0].name, sizeof(client.servers[0].name), "%s", name);
    snprintf(client.servers[0].address, sizeof(client.servers[0].address), "%s", address);

    bool has_memory = client.cluster && client.certificate && client.key && client.ca;
    if (!has_memory || km_client_new(&client, &ret, &error))
        km_client_conf_fini(&client);
    return ret;
}

static struct witness *witness_of(struct km_peer_checker *w, const struct km_member *member)
{
    pthread_mutex_lock(&w->lock);
    struct witness *one = w->first;
    while (one && (one->id != member->id || strcmp(one->address, member->address)))
        one = one->next;
    if (!one && (one = calloc(1, sizeof(*one)))) {
        one->id = member->id;
        snprintf(one->address, sizeof(one->address), "%s", member->address);
        one->client = km_witness_courier(&w->conf, member->name, member->address);
        if (one->client) {
            one->next = w->first;
            w->first = one;
        } else {
            free(one);
            one = NULL;
        }
    }

    pthread_mutex_unlock(&w->lock);
    return one;
}

static enum km_err send_prove(struct witness *one, const ProtobufCBinaryData *object,
                              Kmw__Reply **ret)
{
    Kmw__HsmCheck prove = KMW__HSM_CHECK__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    prove.object = *object;
    request.op_case = KMW__REQUEST__OP_HSM_CHECK;
    request.hsm_check = &prove;

    enum km_err err = km_client_call(one->client, &request, true /* retryable */, &reply);
    one->failed_at_ms = err ? km_now_ms() : 0;
    if (err || reply->rv == CKR_FUNCTION_REJECTED)
        km_client_disconnect(one->client); /* which also takes a renewed certificate */
    else
        one->has_none = reply->rv == CKR_FUNCTION_NOT_SUPPORTED;

    *ret = reply;
    return err;
}

static void ask(struct witness *one, const struct km_member *member,
                const ProtobufCBinaryData *object, struct km_key_check *ret)
{
    Kmw__Reply *reply = NULL;
    enum km_err err = send_prove(one, object, &reply);
    bool is_told =
        !err && reply->rv == CKR_OK && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK;

    if (is_told && !strcmp(reply->hsm_check->state, "up")) {
        ret->able++;
    } else if (!one->has_none) {
        ret->unable++;
        ret->keyless += !err && reply->rv == CKR_KEY_HANDLE_INVALID;
        km_error_set(&ret->error, "%.32s: %.120s", member->name,
                     err       ? km_err_text(err)
                     : is_told ? reply->hsm_check->reason
                               : reply->reason);
    }

    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
}

static bool has_failed(const struct witness *one)
{
    long long at = one->failed_at_ms;
    return at != 0 && km_now_ms() - at < FAILED_MS;
}

static void add_load(struct witness *one, int64_t waited_ms, struct km_peer_hsm_load *load)
{
    static const ProtobufCBinaryData no_object = {0, NULL};
    Kmw__Reply *reply = NULL;

    if (send_prove(one, &no_object, &reply) != KM_OK)
        return;

    if (reply->result_case == KMW__REPLY__RESULT_HSM_CHECK) {
        const Kmw__HsmStatus *status = reply->hsm_check;
        bool is_busy = strcmp(status->state, "busy") == 0;

        load->n_busy += is_busy;
        if (is_busy || status->is_generating || status->generation_wait_ms > waited_ms + ASK_MS)
            load->n_generating++;
        else if (strcmp(status->state, "up") == 0)
            load->n_free++;
    }

    kmw__reply__free_unpacked(reply, NULL);
}

struct km_peer_hsm_load km_peer_check_load(struct km_peer_checker *w, int64_t waited_ms)
{
    struct km_member members[MEMBERS_MAX];
    struct km_peer_hsm_load load = {0};
    struct km_replica_status status;

    km_replica_status(w->replica, &status, members, MEMBERS_MAX);
    for (size_t i = 0; i < status.n_members && i < MEMBERS_MAX; i++) {
        struct witness *one = members[i].id == w->conf.self ? NULL : witness_of(w, &members[i]);

        if (one && (members[i].is_up || !has_failed(one)))
            add_load(one, waited_ms, &load);
    }

    return load;
}

/* A server that is down costs ASK_MS, so it is asked last; and, while `is_early`, not as long as
 * others may still get there. */
static void go_round(struct km_peer_checker *w, const struct km_member *members, size_t n,
                     const ProtobufCBinaryData *object, unsigned enough, bool is_early,
                     struct km_key_check *ret)
{
    struct witness *ones[MEMBERS_MAX] = {NULL};

    memset(ret, 0, sizeof(*ret));
    for (size_t i = 0; i < n; i++) {
        if (members[i].id == w->conf.self)
            continue;

        ones[i] = witness_of(w, &members[i]);
        if (!ones[i]) {
            ret->unable++;
            continue;
        }

        if (members[i].is_up && !has_failed(ones[i]) && ret->able < enough) {
            ask(ones[i], &members[i], object, ret);
            ones[i] = NULL;
        }
    }

    for (size_t i = 0; i < n && ret->able < enough; i++)
        if (ones[i] && (members[i].is_up || !is_early || ret->unable == 0))
            ask(ones[i], &members[i], object, ret);
}

void km_peer_check_key(struct km_peer_checker *w, const ProtobufCBinaryData *object,
                       unsigned enough, unsigned wait_ms, struct km_key_check *ret)
{
    static const struct timespec pause = {0, PAUSE_MS * 1000000};
    int64_t end = km_now_ms() + wait_ms;
    struct km_replica_status status;
    struct km_member *members = calloc(MEMBERS_MAX, sizeof(*members));

    *ret = (struct km_key_check){.unable = 1};
    if (!members)
        return;

    km_replica_status(w->replica, &status, members, MEMBERS_MAX);
    size_t n = status.n_members < MEMBERS_MAX ? status.n_members : MEMBERS_MAX;
    for (;;) {
        go_round(w, members, n, object, enough, km_now_ms() < end - wait_ms / 2, ret);
        if (ret->able >= enough || ret->unable == 0 || km_now_ms() >= end)
            break;
        nanosleep(&pause, NULL);
    }

    free(members);
}

enum km_holding km_peer_check_holding(struct km_peer_checker *w, const struct km_member *member,
                                      const ProtobufCBinaryData *object)
{
    struct witness *one = witness_of(w, member);
    struct km_key_check count = {0};

    if (!one || (!member->is_up && has_failed(one)))
        return KM_HOLDING_UNKNOWN;

    ask(one, member, object, &count);
    if (count.able > 0)
        return KM_HOLDING_YES;

    return count.unable == count.keyless ? KM_HOLDING_NO : KM_HOLDING_UNKNOWN;
}

/* Returns false if the member is known to have no HSM. */
static bool survey_member(struct km_peer_checker *w, const struct km_member *member,
                          struct km_peer_hsm *ret)
{
    static const ProtobufCBinaryData no_object;
    struct witness *one = witness_of(w, member);
    Kmw__Reply *reply = NULL;

    *ret = (struct km_peer_hsm){.state = "unreachable"};
    snprintf(ret->server, sizeof(ret->server), "%s", member->name);
    if (!one)
        return true;
    if ((has_failed(one) && !member->is_up) || send_prove(one, &no_object, &reply) != KM_OK)
        return !one->has_none;

    if (reply->rv == CKR_OK && reply->result_case == KMW__REPLY__RESULT_HSM_CHECK) {
        snprintf(ret->state, sizeof(ret->state), "%s", reply->hsm_check->state);
        km_keyset_list_decode(reply->hsm_check->key_sets, &ret->sets);
    }

    kmw__reply__free_unpacked(reply, NULL);
    return !one->has_none;
}

struct km_peer_hsms *km_peer_check_keysets(struct km_peer_checker *w)
{
    struct km_member members[MEMBERS_MAX];
    struct km_replica_status status;

    km_replica_status(w->replica, &status, members, MEMBERS_MAX);
    size_t n = status.n_members < MEMBERS_MAX ? status.n_members : MEMBERS_MAX;

    struct km_peer_hsms *peers = calloc(1, sizeof(*peers) + n * sizeof(peers->list[0]));
    for (size_t i = 0; peers && i < n; i++)
        if (members[i].id != w->conf.self && survey_member(w, &members[i], &peers->list[peers->n]))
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
