/* SPDX-License-Identifier: Apache-2.0
 *
 * Executes a call: sends the same packed request to one server after another until one answers
 * or the deadline passes. A server that replies RETRY_OTHER or BUSY has not executed the
 * request, but one whose connection breaks may have. Retrying is safe in both cases, because a
 * change carries a number by which the servers recognize it. Any thread; this file has no locks.
 */
#define _GNU_SOURCE /* program_invocation_short_name */
#include "common/client/client_private.h"

#include "common/client/batch.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/random_id.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <errno.h>
#include <inttypes.h>
#include <openssl/crypto.h>
#include <openssl/ssl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

/* The pause after a round in which no server answered. It doubles up to PAUSE_MAX_MS. Later it is a
 * part of the time that the call has waited, because thousands of clients may be waiting too. */
#define PAUSE_FIRST_MS 5
#define PAUSE_MAX_MS 50
#define LATE_PAUSE_DIVISOR 4
#define LATE_PAUSE_MAX_MS 750

/* The longest wait in the batch queue. */
#define BATCH_WAIT_MS 100

/* The timeout for fetching the list of servers, which a later call can repeat. On a new connection
 * that takes four round trips. */
#define SERVER_LIST_TIMEOUT_MS 1500

/* The pauses between attempts to return to the configured history. */
#define HISTORY_RETRY_FIRST_MS 2000
#define HISTORY_RETRY_MAX_MS (10 * 60 * 1000)

/* A conservative transfer rate, used to extend the timeout of long messages. */
#define TRANSFER_BYTES_PER_MS 8192

#define ERROR_LOG_INTERVAL_MS 1000
#define STILL_DOWN "every server is still down"

/* --- creation and destruction --- */

static bool has_same_credentials(const struct km_client_conf *a, const struct km_client_conf *b)
{
    return strcmp(a->cluster, b->cluster) == 0 && strcmp(a->certificate, b->certificate) == 0 &&
           strcmp(a->key, b->key) == 0 && strcmp(a->ca, b->ca) == 0;
}

KM_DEFINE_CLEANUP(tls_unrefp, struct km_tls, km_tls_unref)

enum km_err km_client_new(struct km_client_conf *conf, struct km_client *previous,
                          struct km_client **ret, struct km_error *error)
{
    KM_CLEANUP(tls_unrefp) struct km_tls *tls = NULL;

    /* OpenSSL must neither register an exit handler in the application nor load its openssl.cnf. */
    if (OPENSSL_init_ssl(OPENSSL_INIT_NO_ATEXIT | OPENSSL_INIT_NO_LOAD_CONFIG, NULL) != 1)
        return km_fail(error, KM_ERR_TLS, "cannot initialize OpenSSL");

    KM_CLEANUP(km_freep) struct km_client *client = calloc(1, sizeof(*client));
    if (!client)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    if (previous && has_same_credentials(conf, &previous->conf))
        tls = km_client_tls(previous);
    if (!tls)
        KM_TRY(km_tls_new(conf->cluster, conf->certificate, conf->key, conf->ca,
                          false /* is_server */, &tls, error));

    km_hedging_init(&client->hedging);
    km_cluster_time_set(&client->timing.time, km_utc_ms(), km_boot_ms());
    if (previous)
        client->own_index = previous->own_index;

    /* The pool borrows this copy. The caller's is cleared only on success. */
    client->conf = *conf;
    client->history.in_use = client->history.configured = km_client_conf_history(conf);
    client->membership.n_configured = conf->n_servers;
    client->membership.configured = (uint32_t)((1ull << conf->n_servers) - 1);
    client->membership.in_file = client->membership.configured;
    if (km_pool_new(&client->conf, tls, &client->pool) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    snprintf(client->program, sizeof(client->program), "%s", program_invocation_short_name);
    *conf = (struct km_client_conf){0};
    *ret = KM_TAKE(client);
    return KM_OK;
}

void km_client_reload_certificates(struct km_client *client, bool may_change_identity)
{
    client->reload_ms = km_boot_ms() + KM_TLS_RELOAD_MS;
    km_pool_reload_tls(client->pool, may_change_identity);
}

void km_client_disconnect(struct km_client *client)
{
    km_client_end_background(client);
    km_pool_clear(client->pool, KM_ALL_SERVERS);
}

void km_client_free(struct km_client *client)
{
    if (!client)
        return;

    km_client_end_background(client);
    km_pool_free(client->pool);
    km_client_conf_fini(&client->conf);
    free(client);
}

struct km_tls *km_client_tls(struct km_client *client)
{
    return km_pool_tls(client->pool);
}

/* Returns the timeout of one attempt. By default it is at most half of the call's timeout, which
 * leaves time for another server, plus the transfer time for `len` bytes. A nonzero `wanted_ms`
 * overrides that. */
static unsigned attempt_ms(const struct km_client_conf *conf, unsigned wanted_ms, size_t len)
{
    unsigned share = conf->timeout_ms / 2;
    unsigned transfer_ms = (unsigned)(len / TRANSFER_BYTES_PER_MS);

    if (wanted_ms == 0)
        wanted_ms = MIN(conf->attempt_timeout_ms, share) + transfer_ms;
    return MIN(wanted_ms, conf->timeout_ms);
}

/* Returns how long a call may take if the loss of a server delays it by `wait_ms`. */
static unsigned longest_ms(const struct km_client_conf *conf, unsigned wait_ms)
{
    if (!conf->follows_timers)
        return conf->timeout_ms;
    return MAX(conf->timeout_ms, wait_ms + attempt_ms(conf, 0 /* wanted_ms */, 0 /* len */));
}

unsigned km_client_longest_call_ms(const struct km_client *client)
{
    return longest_ms(&client->conf, client->timing.revocation_wait_ms);
}

/* Changes and administrative requests may wait for leases, and the others only for a leader. */
static unsigned longest_request_ms(const struct km_client *client, const Kmw__Request *request)
{
    bool is_lookup = request->op_case == KMW__REQUEST__OP_KEY_LIST ||
                     request->op_case == KMW__REQUEST__OP_KEY_SHOW ||
                     request->op_case == KMW__REQUEST__OP_KMIP_CONNECT;

    if (request->change || (request->op_case >= KMW__REQUEST__OP_CLUSTER_STATUS && !is_lookup))
        return km_client_longest_call_ms(client);
    return longest_ms(&client->conf, client->timing.election_wait_ms);
}

/* --- failover --- */

/* A trial must cost little if it fails, and a change is hedged late. */
static bool may_be_trial(const struct km_outgoing_request *call)
{
    return call->may_hedge && !call->is_change && call->progress_id == 0;
}

/* Runs one round, which sends the request at most once to each server. A server that is still being
 * dialed at the end gets it in a later round. */
static enum km_attempt_result try_each_server(struct km_outgoing_request *call, Kmw__Reply **ret)
{
    enum km_attempt_result outcome;

    call->tried = 0;
    call->replied = 0;
    call->without_quorum = 0;
    call->without_hsm = 0;
    call->foreign = 0;
    call->refusing = 0;

    do {
        unsigned order[KM_SERVERS_MAX];
        size_t n = km_pool_order(call->pool, call->needs_hsm, call->without_key,
                                 call->excluded | call->tried, order);

        call->is_trial = may_be_trial(call) && !call->has_reconnected &&
                         (call->tried | call->without_key) == 0 &&
                         km_pool_begin_trial(call->pool, order, n);

        struct km_conn *conn = km_connector_connect(&call->connector, order, n, NULL /* watched */);
        if (!conn)
            return KM_ATTEMPT_RETRY;
        outcome = km_attempt_run(call, conn, ret);
    } while (outcome == KM_ATTEMPT_RETRY && !call->stays && km_now_ms() < call->deadline);

    return outcome;
}

/* True if every server failed with a certificate or version error, which a retry cannot fix. */
static bool is_refused_by_all(const struct km_client *client,
                              const struct km_outgoing_request *call)
{
    for (size_t i = 0; i < client->conf.n_servers; i++) {
        enum km_err err = call->failures.err[i];
        if (call->failures.n[i] == 0 ||
            (err != KM_ERR_TLS && err != KM_ERR_IDENTITY && err != KM_ERR_VERSION))
            return false;
    }

    return true;
}

/* True if a server may still be working on the request. A revocation waits for the lease of a
 * server that is cut off, which can take longer than one attempt. */
static bool may_be_in_progress(const struct km_outgoing_request *call)
{
    for (size_t i = 0; call->may_have_executed && i < KM_SERVERS_MAX; i++)
        if (call->failures.n[i] > 0 && call->failures.err[i] == KM_ERR_TIMEOUT)
            return true;
    return false;
}

/* True if the request is a change and every reachable server has lost the quorum. The change
 * then fails at once, whereas a key operation is retried until its deadline. */
static bool has_lost_quorum(const struct km_outgoing_request *call, const Kmw__Request *request)
{
    return request->change && call->without_quorum != 0 && call->without_quorum == call->replied &&
           !may_be_in_progress(call);
}

/* True if the request asks for the HSMs' mechanisms and no reachable server has an HSM. Unlike a
 * key operation, it does not wait for an HSM to return. */
static bool has_no_hsm_to_query(const struct km_outgoing_request *call, const Kmw__Request *request)
{
    return request->op_case == KMW__REQUEST__OP_TOKEN_LIST && call->without_hsm != 0 &&
           call->without_hsm == call->replied;
}

/* True if the HSM of every reachable server that has one refuses the key. One more round follows,
 * because a single general error may be a sporadic one. */
static bool is_refused_by_hsms(const struct km_outgoing_request *call)
{
    return call->refusing != 0 &&
           (call->refusing | call->without_hsm) == (call->replied | call->tried);
}

/* True if the client's history may have ended, as after a restore: a server of another history has
 * replied, and no server of the client's history has. Any reply from the latter disproves it, even
 * "no quorum", because that cluster may be restarting. */
static bool has_history_ended(const struct km_client *client, struct km_outgoing_request *call)
{
    const struct km_client_conf *conf = &client->conf;
    int64_t elapsed_ms = km_now_ms() - (call->deadline - call->timeout_ms);

    if (call->foreign == 0 || call->replied != 0)
        return false;
    return !km_connector_is_pending(&call->connector) ||
           elapsed_ms >= MIN(conf->connect_timeout_ms, conf->timeout_ms / 2);
}

/* True if the call has been patient enough, and every server is unreachable, has stalled or has
 * lost the quorum. No election can end that. */
static bool should_give_up(const struct km_client *client, const struct km_outgoing_request *call)
{
    const struct km_connector *connector = &call->connector;
    uint32_t lost = (km_down_servers(call) & connector->down) | km_connector_stalled(connector) |
                    call->without_quorum;

    return call->give_up_ms != 0 && km_now_ms() >= call->give_up_ms + connector->lookups_ms &&
           lost == km_client_all_servers(client);
}

/* Returns when the next round begins, for a call whose first round began at `start_ms`. */
static int64_t pause_end(const struct km_outgoing_request *call, int64_t start_ms, int64_t pause_ms)
{
    int64_t until = km_now_ms() + pause_ms;
    int64_t late_pause_ms = MIN((km_now_ms() - start_ms) / LATE_PAUSE_DIVISOR, LATE_PAUSE_MAX_MS);
    late_pause_ms = MIN(late_pause_ms, (call->deadline - km_now_ms()) / 2);

    /* Changes are few, and every election makes them wait, so they keep the short pause. */
    if (!call->is_change || call->replied == 0)
        until = MAX(until, km_now_ms() + late_pause_ms);
    if (call->replied == 0)
        until = MAX(until, km_connector_next_dial_ms(&call->connector));

    int64_t give_up_ms = call->give_up_ms + call->connector.lookups_ms;
    if (km_now_ms() < give_up_ms)
        until = MIN(until, give_up_ms);
    return MIN(until, call->deadline);
}

/* Keeps time for another round while the cluster may be failing over: this round has reached a
 * server, and not only ones without a quorum. So long timers do not lengthen calls in an outage. */
static void extend_deadline(const struct km_client *client, struct km_outgoing_request *call,
                            const Kmw__Request *request)
{
    bool has_quorum = call->without_quorum == 0 || call->without_quorum != call->replied;
    int64_t until = km_now_ms() + MIN(call->timeout_ms, 2 * call->attempt_ms);
    unsigned limit_ms = call->follows_timers ? longest_request_ms(client, request) : 0;

    if (call->is_bystander) {
        has_quorum = has_quorum && call->replied != 0;
        limit_ms = MAX(limit_ms, client->conf.timeout_ms);
    }

    if (call->tried != 0 && has_quorum && limit_ms > call->timeout_ms)
        call->deadline = MAX(call->deadline, MIN(until, call->started_ms + limit_ms));
}

/* Runs rounds until a server answers, the deadline passes or retrying is pointless. */
static enum km_attempt_result run_rounds(struct km_client *client, struct km_outgoing_request *call,
                                         const Kmw__Request *request, Kmw__Reply **ret)
{
    int64_t start_ms = km_now_ms();

    for (int64_t pause_ms = PAUSE_FIRST_MS;; pause_ms = MIN(2 * pause_ms, PAUSE_MAX_MS)) {
        enum km_attempt_result outcome = try_each_server(call, ret);
        if (outcome == KM_ATTEMPT_RETRY)
            extend_deadline(client, call, request);
        if (outcome == KM_ATTEMPT_RETRY && should_give_up(client, call))
            call->deadline = km_now_ms();
        if (outcome != KM_ATTEMPT_RETRY || km_now_ms() >= call->deadline)
            return outcome;
        if (has_history_ended(client, call))
            return KM_ATTEMPT_FOREIGN;

        call->accepts_refusal =
            is_refused_by_hsms(call) && !km_connector_is_pending(&call->connector);

        bool is_pointless = call->is_optional || call->refusal || is_refused_by_all(client, call) ||
                            has_lost_quorum(call, request) || has_no_hsm_to_query(call, request) ||
                            (client->conf.is_pinned && call->tried == 0);
        if (is_pointless && call->foreign == 0 && !km_connector_is_pending(&call->connector))
            return outcome;

        (void)km_connector_wait(&call->connector, pause_end(call, start_ms, pause_ms),
                                NULL /* watched */);
    }
}

/* As run_rounds, but an unconfirmed refusal is the answer if there is no other. */
static enum km_attempt_result send_with_retries(struct km_client *client,
                                                struct km_outgoing_request *call,
                                                const Kmw__Request *request, Kmw__Reply **ret)
{
    /* A process begins with one of these, and neither has a secret or an effect. */
    if (request->op_case == KMW__REQUEST__OP_SERVER_LIST ||
        request->op_case == KMW__REQUEST__OP_TOKEN_LIST) {
        call->connector.early_request = call->bytes;
        call->connector.early_request_len = call->len;
    }

    enum km_attempt_result outcome = run_rounds(client, call, request, ret);

    if (call->refusal && outcome != KM_ATTEMPT_ANSWERED && outcome != KM_ATTEMPT_FAILED) {
        *ret = KM_TAKE(call->refusal);
        outcome = KM_ATTEMPT_ANSWERED;
    } else {
        kmw__reply__free_unpacked(KM_TAKE(call->refusal), NULL);
    }

    return outcome;
}

/* --- reporting failures --- */

static const char *name_of(const Kmw__Request *request)
{
    const ProtobufCFieldDescriptor *field = protobuf_c_message_descriptor_get_field(
        &kmw__request__descriptor, (unsigned)request->op_case);
    return field ? field->name : "?";
}

static void log_attempts(enum km_log_level level, const struct km_client *client,
                         const struct km_outgoing_request *call, const Kmw__Request *request,
                         const char *what)
{
    char text[1024];
    size_t at = 0;

    text[0] = '\0';
    for (size_t i = 0; i < client->conf.n_servers && at < sizeof(text) - 1; i++) {
        if (call->failures.n[i] == 0)
            continue;

        struct km_client_server server = km_pool_server(client->pool, (unsigned)i);
        int n =
            snprintf(text + at, sizeof(text) - at, "%s%s (%s): %s, %u tries", at > 0 ? "; " : "",
                     server.name, server.address, call->failures.reason[i], call->failures.n[i]);
        at += n > 0 ? (size_t)n : 0;
    }

    km_log(level, "%s: %s: %s (request %016" PRIx64 ")", name_of(request), what, text, request->id);
}

/* Lists the servers that failed. Neighbors with the same cause share it. */
static void describe_attempts(const struct km_client *client, const struct km_failures *failures,
                              struct km_error *error)
{
    const char *cause = NULL;

    for (unsigned i = client->conf.n_servers; i-- > 0;) {
        if (failures->n[i] == 0)
            continue;

        struct km_client_server server = km_pool_server(client->pool, i);
        if (cause && strcmp(cause, failures->reason[i]) == 0)
            km_error_amend(error, "%s at %s, %s", server.name, server.address, error->cause);
        else
            km_error_amend(error, "%s at %s: %s%s%s", server.name, server.address,
                           failures->reason[i], cause ? "; " : "", cause ? error->cause : "");
        cause = failures->reason[i];
    }
}

/* Logs a failed call. During an outage an application may retry very often, so at most one
 * failure per second is logged as an error, with a count of the others. `call` is NULL if the
 * request was not sent because of an outage. */
static void log_failure(struct km_client *client, const struct km_outgoing_request *call,
                        const Kmw__Request *request, bool is_expected)
{
    const char *what = STILL_DOWN;
    char more[128];
    int64_t now = km_now_ms();
    int64_t last = atomic_load(&client->logged_ms);
    bool is_logged = !is_expected && now - last >= ERROR_LOG_INTERVAL_MS &&
                     atomic_compare_exchange_strong(&client->logged_ms, &last, now);

    if (call)
        what = call->may_have_executed ? "outcome unknown" : "no server answered";
    if (!is_logged && !is_expected)
        atomic_fetch_add(&client->n_suppressed, 1);

    unsigned n = is_logged ? atomic_exchange(&client->n_suppressed, 0) : 0;
    if (n > 0) {
        snprintf(more, sizeof(more), "%s (%u more calls failed since the previous message)", what,
                 n);
        what = more;
    }

    enum km_log_level level = is_logged ? KM_LOG_ERROR : KM_LOG_DEBUG;
    if (call)
        log_attempts(level, client, call, request, what);
    else
        km_log(level, "%s: %s", name_of(request), what);
}

/* --- preparing and sending a call --- */

/* Returns a hash that requests of similar cost share: those with the same operation, mechanism and
 * back end, and a size in the same power of 4. */
static unsigned kind_of(const Kmw__Request *request, size_t len)
{
    unsigned kind = (unsigned)request->op_case;
    unsigned size = 0;

    while (len >>= 2)
        size++;
    if (request->op_case == KMW__REQUEST__OP_USE && request->use->mechanism)
        kind = kind * 31 + (unsigned)request->use->mechanism->type * 7 +
               (unsigned)request->use->operation;
    return kind * 31 + size + request->needs_hsm * KM_HEDGING_KINDS / 2;
}

static bool is_read(const Kmw__Request *request)
{
    return request->op_case == KMW__REQUEST__OP_TOKEN_LIST ||
           request->op_case == KMW__REQUEST__OP_OBJECT_GET ||
           request->op_case == KMW__REQUEST__OP_OBJECT_FIND;
}

/* A lookup or a login needs only this client's own changes. A leader may report an index just
 * before it fails, and the other servers then reach that index only after the election. */
static uint64_t min_index_of(const struct km_client *client, const Kmw__Request *request)
{
    if (is_read(request) || request->op_case == KMW__REQUEST__OP_KEY_LIST ||
        request->op_case == KMW__REQUEST__OP_KEY_SHOW) {
        bool confirms = client->conf.confirms_lookups || request->min_index == UINT64_MAX;

        return confirms ? UINT64_MAX : client->own_index;
    }
    if (request->op_case == KMW__REQUEST__OP_LOGIN)
        return client->own_index;

    return atomic_load_explicit(&client->index, memory_order_relaxed);
}

/* Connects `call` to the client, and packs the request. Once the call has been sent, it needs
 * km_connector_fini. */
static enum km_err prepare_call(struct km_client *client, struct km_outgoing_request *call,
                                Kmw__Request *request)
{
    char *program = request->program;
    uint32_t wanted_ms = request->timeout_ms;

    call->pool = client->pool;
    call->hedging = &client->hedging;
    call->index = &client->index;
    call->timing = &client->timing;
    call->connector.pool = client->pool;
    call->connector.failures = &call->failures;
    call->connector.deadline = &call->deadline;

    request->version = KM_WIRE_VERSION;
    request->min_index = min_index_of(client, request);
    request->program = client->program;
    request->uid = (uint32_t)getuid();
    request->progress_id = call->progress_id;
    request->history = call->history;
    request->id = km_random_id();
    request->time_ms = client->timing.is_time_accepted
                           ? km_cluster_time_get(&client->timing.time, km_boot_ms())
                           : 0;

    /* The timeout depends on the length, so measure with its longest encoding. */
    request->timeout_ms = UINT32_MAX;
    call->len = kmw__request__get_packed_size(request);
    request->timeout_ms = call->attempt_ms = attempt_ms(&client->conf, wanted_ms, call->len);
    call->bytes = call->len > KM_MESSAGE_MAX ? NULL : malloc(call->len);
    if (call->bytes)
        call->len = kmw__request__pack(request, call->bytes);

    request->program = program; /* the caller must not free the client's string */
    request->timeout_ms = wanted_ms;
    if (call->len > KM_MESSAGE_MAX)
        return KM_ERR_TOO_LARGE;

    call->kind = kind_of(request, call->len);
    return call->bytes ? KM_OK : KM_ERR_NOMEM;
}

enum km_err km_client_pack(struct km_client *client, Kmw__Request *request,
                           ProtobufCBinaryData *ret)
{
    struct km_outgoing_request call = {}; /* the outer request names the history */

    KM_TRY(prepare_call(client, &call, request));

    *ret = km_bytes(call.bytes, call.len);
    return KM_OK;
}

Kmw__Reply *km_client_fetch_list(struct km_client *client, Kmw__ServerList body, uint32_t servers,
                                 const struct km_list_patience *patience,
                                 struct km_list_outcome *ret_outcome)
{
    Kmw__Request request = km_request_of(&body.base);
    Kmw__Reply *reply = NULL;
    struct km_outgoing_request call = {.is_retryable = true,
                                       .is_optional = true,
                                       .may_hedge = __builtin_popcount(servers) > 1,
                                       .excluded = ~servers};

    if (prepare_call(client, &call, &request) != KM_OK)
        return NULL;

    /* Short timeouts in client.conf do not lower this. The client would otherwise miss the
     * revocations of distant members, which take four round trips on a new connection. */
    call.deadline = km_now_ms() + SERVER_LIST_TIMEOUT_MS;
    if (patience && patience->has_attempt_timeout)
        call.deadline = MAX(call.deadline, km_now_ms() + call.attempt_ms);
    if (patience)
        call.connector.queue_end = patience->queue_end;

    (void)send_with_retries(client, &call, &request, &reply);
    km_connector_fini(&call.connector, !reply /* has_timed_out */);
    free(call.bytes);
    if (ret_outcome) {
        ret_outcome->asked = call.tried;
        ret_outcome->down = km_down_servers(&call) | (call.tried & ~call.replied);
        ret_outcome->server = call.server;
        ret_outcome->key = call.server_key;
        strcpy(ret_outcome->name, call.server_name);
    }

    return reply;
}

enum km_err km_client_probe(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                            struct km_identity *ret_server, struct km_error *error)
{
    struct km_outgoing_request call = {
        .is_retryable = true, .is_optional = true, .excluded = ~1u /* all but the first server */};

    enum km_err err = prepare_call(client, &call, request);
    if (err)
        return km_fail(error, err, "%s", km_err_text(err));

    call.deadline = km_now_ms() + client->conf.timeout_ms;

    bool is_answered = send_with_retries(client, &call, request, ret) == KM_ATTEMPT_ANSWERED;
    km_connector_fini(&call.connector, !is_answered /* has_timed_out */);
    free(call.bytes);
    if (!is_answered && call.failures.n[0] == 0)
        return km_fail(error, KM_ERR_TIMEOUT, "no reply");
    if (!is_answered)
        return km_fail(error, call.failures.err[0], "%s", call.failures.reason[0]);

    struct km_conn *conn = km_pool_take(client->pool, 0);
    if (conn) {
        *ret_server = *km_channel_peer(conn->channel);
        km_pool_put(client->pool, conn);
    }

    return KM_OK;
}

static bool carries_pin_or_secret(const Kmw__Request *request)
{
    switch (request->op_case) {
    case KMW__REQUEST__OP_TOKEN_INIT:
    case KMW__REQUEST__OP_TOKEN_CREATE:
    case KMW__REQUEST__OP_PIN_INIT:
    case KMW__REQUEST__OP_PIN_RESET:
    case KMW__REQUEST__OP_PIN_SET:
    case KMW__REQUEST__OP_LOGIN:
    case KMW__REQUEST__OP_IDENTITY_EXCHANGE:
        return true;
    case KMW__REQUEST__OP_USE:
        return request->use->context_pin.len > 0;
    case KMW__REQUEST__OP_SECRET_PUT:
        return request->secret_put->value.len > 0;
    default:
        return false;
    }
}

/* A wrong PIN is a change too, because it is counted. */
static void update_own_index(struct km_client *client, const Kmw__Request *request,
                             const Kmw__Reply *reply)
{
    uint64_t known = request->min_index;

    /* Only the index that the server has rejected is lowered, not that of a concurrent change. */
    if (reply->resets_index)
        atomic_compare_exchange_strong(&client->own_index, &known, reply->index);
    if (request->change || (reply->rv != CKR_OK && carries_pin_or_secret(request)))
        km_index_raise(&client->own_index, reply->index);
}

/* --- batching (batch.h) --- */

static bool may_batch(const struct km_outgoing_request *call, const Kmw__Request *request)
{
    return request->op_case == KMW__REQUEST__OP_USE && call->is_retryable &&
           call->len <= KM_BATCH_ENTRY_LEN_MAX && request->timeout_ms == 0 &&
           request->use->context_pin.len == 0 && call->without_key == 0;
}

/* Sends the leader's batch and distributes the replies. It is retried as a whole, because its
 * requests would otherwise each need a connection to servers that are already busy. */
static void send_batch(struct km_client *client, struct km_outgoing_request *call,
                       const Kmw__Request *request, struct km_batch_queue *queue,
                       struct km_batch_entry *entry)
{
    Kmw__Reply *reply = NULL;
    uint8_t *bytes = call->bytes;
    size_t len = call->len;

    if (km_batch_pack(entry, &call->bytes, &call->len) == KM_OK) {
        /* The requests keep half of their time, so that each can report why it fails. */
        int64_t kept_ms = (call->deadline - km_now_ms()) / 2;

        call->deadline -= kept_ms;
        (void)send_with_retries(client, call, request, &reply);
        call->deadline += kept_ms;

        km_wipe(call->bytes, call->len);
        free(call->bytes);
        call->bytes = bytes;
        call->len = len;
    }

    km_batch_queue_leave(queue, entry);
    km_batch_distribute(entry, reply);
    kmw__reply__free_unpacked(reply, NULL);
}

static enum km_attempt_result send_through_queue(struct km_client *client,
                                                 struct km_outgoing_request *call,
                                                 struct km_batch_queue *queue,
                                                 const Kmw__Request *request, Kmw__Reply **ret)
{
    struct km_batch_entry entry = {.bytes = call->bytes, .len = call->len};
    enum km_batch_role role = km_batch_queue_join(queue, &entry, km_now_ms() + BATCH_WAIT_MS);

    if (role == KM_BATCH_LEADER && entry.next) {
        send_batch(client, call, request, queue, &entry);
        role = KM_BATCH_ALONE;
    }

    if (entry.reply) {
        *ret = entry.reply;
        return KM_ATTEMPT_ANSWERED;
    }

    enum km_attempt_result outcome = send_with_retries(client, call, request, ret);
    if (role == KM_BATCH_LEADER)
        km_batch_queue_leave(queue, &entry);

    /* A reply with an error says nothing about the cost of the operation. */
    if (outcome == KM_ATTEMPT_ANSWERED && (*ret)->rv == 0)
        km_batch_queue_set_concurrency(queue, call->concurrency);
    return outcome;
}

static enum km_attempt_result send_call(struct km_client *client, struct km_outgoing_request *call,
                                        const Kmw__Request *request, Kmw__Reply **ret)
{
    struct km_batch_queue *queue =
        may_batch(call, request) ? km_pool_batch_queue(client->pool, call->kind) : NULL;

    if (!queue)
        return send_with_retries(client, call, request, ret);
    return send_through_queue(client, call, queue, request, ret);
}

/* --- histories; a restore begins a new one --- */

/* Sends the request again, to the servers of any history. */
static enum km_attempt_result send_to_any_history(struct km_client *client,
                                                  struct km_outgoing_request *call,
                                                  Kmw__Request *request, Kmw__Reply **ret)
{
    for (unsigned i = 0; i < KM_SERVERS_MAX; i++)
        if (call->foreign & (1u << i))
            km_pool_note_success(call->pool, i);

    /* The request becomes shorter without the history, so its buffer suffices. */
    Kmw__Request copy = *request;
    copy.history = call->history = 0;
    copy.program = client->program;
    copy.timeout_ms = call->attempt_ms;
    km_wipe(call->bytes, call->len);
    call->len = kmw__request__pack(&copy, call->bytes);

    return send_with_retries(client, call, request, ret);
}

/* Returns the history for a call. The configured one may only have been unreachable, so one call
 * tries it again whenever the time without it has doubled. */
static uint64_t choose_history(struct km_client_history *history)
{
    int64_t retry_ms = history->retry_ms;

    if (history->configured == 0 || history->configured == history->in_use ||
        km_boot_ms() < retry_ms)
        return history->in_use;

    int64_t pause_ms = MIN(km_boot_ms() - history->adopted_ms, HISTORY_RETRY_MAX_MS);
    if (!atomic_compare_exchange_strong(&history->retry_ms, &retry_ms, km_boot_ms() + pause_ms))
        return history->in_use;
    return history->configured;
}

/* An empty cluster that was founded by mistake refuses the client, and is therefore not adopted. */
static void adopt_history(struct km_client_history *history, const Kmw__Reply *reply)
{
    if (reply->history == 0 || reply->history == history->in_use ||
        reply->rv == CKR_FUNCTION_REJECTED)
        return;

    history->adopted_ms = km_boot_ms();
    history->retry_ms = km_boot_ms() + HISTORY_RETRY_FIRST_MS;
    if (atomic_exchange(&history->in_use, reply->history) != 0 &&
        reply->history != history->configured)
        km_log(KM_LOG_WARN, "only servers of another history answer; unless the cluster was "
                            "restored or recovered, run `keymoot doctor`");
}

/* --- the whole call --- */

/* A program that wants another module's token also lists this one's, and searches them. NSS takes
 * random bytes from each. */
static bool is_bystander(struct km_client *client, const Kmw__Request *request)
{
    bool only_looks = request->op_case == KMW__REQUEST__OP_TOKEN_LIST ||
                      request->op_case == KMW__REQUEST__OP_OBJECT_FIND ||
                      request->op_case == KMW__REQUEST__OP_OBJECT_GET ||
                      request->op_case == KMW__REQUEST__OP_RANDOM;

    if (!client->conf.may_be_bystander || client->background.is_wanted)
        return false;
    if (!only_looks)
        client->background.is_wanted = true;
    return only_looks;
}

static void note_answer(struct km_client *client, const struct km_outgoing_request *call,
                        const Kmw__Request *request, const Kmw__Reply *reply)
{
    for (size_t i = 0; i < client->conf.n_servers; i++) {
        if (call->failures.n[i] > 0) {
            log_attempts(KM_LOG_INFO, client, call, request, "succeeded after retrying");
            break;
        }
    }

    update_own_index(client, request, reply);
    if (!client->background.is_served)
        client->background.is_served = true;

    /* Nobody has replied if the reply came in another thread's batch. */
    if (call->replied && !client->conf.is_pinned) {
        km_client_update_servers(client, call, reply->members_version);
        km_client_keep_spare(client, call);
    }
}

static enum km_err run_call(struct km_client *client, Kmw__Request *request, bool is_retryable,
                            unsigned timeout_ms, Kmw__Reply **ret, struct km_error *error)
{
    if (km_boot_ms() >= client->reload_ms) {
        km_client_reload_certificates(client, false /* may_change_identity */);
        km_client_reload_servers(client);
    }
    if (km_client_is_in_outage(client)) {
        if (!error)
            log_failure(client, NULL /* call */, request, client->conf.is_failure_expected);
        return km_fail(error, KM_ERR_NET, STILL_DOWN);
    }

    if (carries_pin_or_secret(request))
        km_client_check_servers(client, false /* may_give_up */);

    bool is_in_log = request->change || request->op_case == KMW__REQUEST__OP_CLIENT_REGISTER ||
                     request->op_case == KMW__REQUEST__OP_LOGIN;
    struct km_outgoing_request call = {.is_retryable = is_retryable,
                                       .is_read = is_read(request),
                                       .is_change = is_in_log,
                                       .needs_hsm = request->needs_hsm};
    Kmw__Reply *reply = NULL;

    if (!client->conf.is_pinned)
        call.history = choose_history(&client->history);

    /* Reads and numbered changes are safe to send twice. Other administrative requests, and
     * requests with their own timeout, are not hedged. */
    call.may_hedge = is_retryable && request->timeout_ms == 0 && client->conf.n_servers > 1 &&
                     (request->change || request->op_case < KMW__REQUEST__OP_CLUSTER_STATUS);
    if (km_request_may_be_slow(request)) {
        call.progress_id = km_random_id();
        call.progress_end = km_now_ms() + KM_PROGRESS_MAX_MS;
    }

    if (call.may_hedge && !may_be_trial(&call) && km_pool_is_trial_due(client->pool))
        km_client_ping(client);

    KM_TRY(prepare_call(client, &call, request));

    /* A second copy of a long request would compete with the first for the client's link. */
    call.may_hedge &= call.len <= KM_PART_MAX;
    call.timeout_ms = MIN(timeout_ms, client->conf.timeout_ms);
    call.follows_timers = client->conf.follows_timers && timeout_ms == KM_CONFIGURED_TIMEOUT;
    call.is_bystander = timeout_ms == KM_CONFIGURED_TIMEOUT && is_bystander(client, request);
    if (call.is_bystander)
        call.timeout_ms = MIN(call.timeout_ms, km_client_patience_ms(client));

    call.started_ms = km_now_ms();
    call.deadline = call.started_ms + km_client_time_left_ms(client, call.timeout_ms);
    if (client->conf.fails_fast && !client->background.is_served)
        call.give_up_ms = call.started_ms + km_client_patience_ms(client);
    km_client_take_places(client, &call);

    uint32_t without_key = km_key_routes_get(&client->routes, request);
    call.without_key = without_key;
    enum km_attempt_result outcome = send_call(client, &call, request, &reply);
    if (outcome == KM_ATTEMPT_FOREIGN)
        outcome = send_to_any_history(client, &call, request, &reply);
    if (outcome == KM_ATTEMPT_ANSWERED && !client->conf.is_pinned &&
        (call.history == 0 || call.history == client->history.configured))
        adopt_history(&client->history, reply);

    /* A shorter wait than the configured one does not tell a stalled server from a busy one. */
    call.silent |= km_connector_stalled(&call.connector);
    if (call.timeout_ms == client->conf.timeout_ms)
        call.silent |= km_connector_greeting_only(&call.connector) & ~call.available;

    if (outcome == KM_ATTEMPT_RETRY)
        km_client_keep_places(client, &call);
    km_connector_fini(&call.connector, outcome == KM_ATTEMPT_RETRY /* has_timed_out */);
    if (call.without_key != without_key)
        km_key_routes_put(&client->routes, request, call.without_key);

    km_wipe(call.bytes, call.len);
    free(call.bytes);
    if (outcome == KM_ATTEMPT_ANSWERED) {
        note_answer(client, &call, request, reply);
        *ret = reply;
        return KM_OK;
    }

    if (error)
        describe_attempts(client, &call.failures, error);
    else
        log_failure(client, &call, request,
                    client->conf.is_failure_expected || has_no_hsm_to_query(&call, request));

    km_client_note_failure(client, &call);
    if (call.may_have_executed)
        return KM_ERR_UNDECIDED;
    if (has_lost_quorum(&call, request))
        return KM_ERR_NOT_LEADER;
    if (is_refused_by_all(client, &call))
        return KM_ERR_TLS;

    return km_now_ms() >= call.deadline ? KM_ERR_TIMEOUT : KM_ERR_NET;
}

enum km_err km_client_call(struct km_client *client, Kmw__Request *request, bool is_retryable,
                           Kmw__Reply **ret)
{
    return run_call(client, request, is_retryable, KM_CONFIGURED_TIMEOUT, ret, NULL);
}

enum km_err km_client_try_call(struct km_client *client, Kmw__Request *request, bool is_retryable,
                               Kmw__Reply **ret, struct km_error *error)
{
    return run_call(client, request, is_retryable, KM_CONFIGURED_TIMEOUT, ret, error);
}

enum km_err km_client_call_within(struct km_client *client, Kmw__Request *request,
                                  unsigned timeout_ms, Kmw__Reply **ret)
{
    return run_call(client, request, true /* is_retryable */, timeout_ms, ret, NULL);
}
