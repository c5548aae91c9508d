/* SPDX-License-Identifier: Apache-2.0
 *
 * One packed request on its way, private to the courier: client.c decides which servers are asked,
 * ask.c talks to them.
 */
#ifndef KM_COMMON_CLIENT_ATTEMPT_H
#define KM_COMMON_CLIENT_ATTEMPT_H

#include "common/client/hedging.h"
#include "common/client/pool.h"

enum km_attempt_result { KM_ATTEMPT_ANSWERED, KM_ATTEMPT_RETRY, KM_ATTEMPT_FAILED };

struct km_outgoing_request {
    struct km_pool *pool;
    struct km_hedging *hedging;
    _Atomic uint64_t *index; /* highest log index seen */
    uint8_t *bytes;          /* the packed request; may hold a PIN, wiped by who made it */
    size_t len;
    size_t n_servers;
    int64_t deadline;
    unsigned attempt_ms;
    unsigned kind;        /* for the hedging */
    uint64_t progress_id; /* of a request that may be slow; otherwise 0 */
    int64_t progress_end; /* no progress extends the wait beyond this time */
    bool has_progressed;  /* an attempt has reported progress */
    bool is_retryable;
    bool is_change;          /* goes through the log */
    bool may_hedge;          /* a second server may be asked while the first has not answered */
    bool needs_hsm;          /* a server without one was of no use, or the caller knows */
    bool may_have_executed;  /* a server may have taken it without our knowing the outcome */
    uint32_t tried;          /* servers that were asked in this round, a bit for each; */
    uint32_t replied;        /* of these, those that answered anything, */
    uint32_t without_quorum; /* and those that said that they have lost the majority, */
    uint32_t without_hsm;    /* or that they have no HSM now */
    uint32_t without_key;    /* servers whose HSM is known to lack the request's key */
    unsigned
        concurrency; /* Reply.concurrency, and what else can be on the way; set with ANSWERED */

    unsigned server;     /* that sent the last reply, */
    uint64_t server_key; /* and the first bytes of its key's fingerprint */
    struct km_failures failures;
};

/* Sends the request on `conn`, which is used up or given back, and, when the reply is late, to a
 * second server as well: the first answer wins.
 * `*ret_is_broken`: the connection broke without an answer and nobody else was asked. */
enum km_attempt_result km_attempt_run(struct km_outgoing_request *ask, struct km_conn *conn,
                                      Kmw__Reply **ret, bool *ret_is_broken);

#endif
