/* SPDX-License-Identifier: Apache-2.0
 *
 * Client sessions and their cached results.
 * Private to server/store; see state.h for the locking rules.
 */
#pragma once

#include "server/store/state/state.h"

/* The cached result of one request. */
struct km_client_result {
    uint64_t number;
    uint8_t hash[KM_DIGEST_LEN];
    bool has_session_half;
    uint64_t session_half_ms;
    size_t len;
    uint8_t packed[]; /* kml.Result */
};

/* The client sessions of one identity. */
struct km_client_group {
    struct km_tree_node node;
    struct km_tree_node *idle; /* the sessions, least recently used first */
    size_t n;
    size_t result_bytes; /* size of their cached results */
    char *identity;
};

/* A registered client (Raft dissertation 6.3). Unrelated to PKCS#11 sessions. */
struct km_client_session {
    struct km_tree_node by_session;
    struct km_tree_node by_idle;       /* ordered by (last_ms, session) */
    struct km_tree_node by_group_idle; /* the same within one identity */
    struct km_client_group *group;
    uint64_t session;
    uint64_t last_ms;
    uint64_t floor; /* request numbers up to this one are acknowledged or evicted */
    struct km_client_result **results; /* by number */
    size_t n;
    size_t cap;
    struct km_sum sum; /* of its record and results */
};

/* --- client.c --- */

enum km_request_status { KM_CLIENT_NEW, KM_CLIENT_DONE, KM_CLIENT_REFUSED };

/* Returns the session (borrowed), or NULL. */
struct km_client_session *km_client_find(const struct km_state *state, uint64_t session);

/* Decides whether request `number` of `session` is new, is a retry whose cached result is
 * `*ret_result` (borrowed), or is refused for the reason in `error`. */
enum km_request_status km_client_classify(const struct km_state *state, uint64_t session,
                                          uint64_t number, const char *identity,
                                          const uint8_t *hash, size_t hash_len,
                                          struct km_client_result **ret_result,
                                          struct km_error *error);

/* Marks the session as used now, and discards its results up to number `acked`. */
void km_client_touch(struct km_state *state, struct km_client_session *client, uint64_t acked);

/* Caches a copy of `result`. If the window is full, evicts the result with the lowest number. */
void km_client_cache_result(struct km_state *state, struct km_client_session *client,
                            uint64_t number, const uint8_t *hash, const Kml__Result *result);

/* Replaces each cached result whose session half is at least `age_ms` old with a refusal. */
void km_client_expire_session_halves(struct km_state *state, uint64_t age_ms);

/* After the cluster time was set back, limits the sessions' last-use times to the new time. */
void km_client_rewind(struct km_state *state);

/* Evicts the identity's least recently used sessions until its cached results fit
 * KM_RESULT_BYTES_PER_IDENTITY. */
void km_client_trim(struct km_state *state, const char *identity);

/* Removes a bounded number of the sessions that have been idle for over KM_CLIENT_TTL_MS. */
void km_client_expire(struct km_state *state);

/* Adds a session from a snapshot. Returns false if it is invalid. */
bool km_client_restore(struct km_state *state, const Kml__Client *client);

/* Frees all sessions of a state that is being freed. */
void km_client_free_all(struct km_state *state);
