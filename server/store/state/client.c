/* SPDX-License-Identifier: Apache-2.0
 *
 * Client sessions and their cached results, which make each request take effect exactly once
 * (Raft dissertation 6.3). Modified on the event loop thread under the store's write lock;
 * km_client_classify needs only the read lock.
 *
 * Invariant: a request number at or below `floor` was acknowledged or evicted from the window,
 * and is never executed. Above `floor`, exactly the numbers in `results` were executed. Sessions
 * are evicted in the order (last_ms, session), which depends only on replicated state, so that a
 * restored store evicts the same ones.
 */
#include "server/store/state/client.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

#define RESULT_OVERHEAD 64 /* bytes charged for the number, hash and framing of a result */

static int cmp_u64(uint64_t a, uint64_t b)
{
    return (a > b) - (a < b);
}

static int cmp_session(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return cmp_u64(KM_TREE_OF(a, struct km_client_session, by_session)->session,
                   KM_TREE_OF(b, struct km_client_session, by_session)->session);
}

static int cmp_idleness(const struct km_client_session *a, const struct km_client_session *b)
{
    int order = cmp_u64(a->last_ms, b->last_ms);
    return order ? order : cmp_u64(a->session, b->session);
}

static int cmp_idle(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return cmp_idleness(KM_TREE_OF(a, struct km_client_session, by_idle),
                        KM_TREE_OF(b, struct km_client_session, by_idle));
}

static int cmp_group_idle(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return cmp_idleness(KM_TREE_OF(a, struct km_client_session, by_group_idle),
                        KM_TREE_OF(b, struct km_client_session, by_group_idle));
}

static int cmp_group(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return strcmp(KM_TREE_OF(a, struct km_client_group, node)->identity,
                  KM_TREE_OF(b, struct km_client_group, node)->identity);
}

/* --- digest --- */

static struct km_sum client_sum(struct km_state *state, const struct km_client_session *client)
{
    km_hash_begin(state, 'C');
    km_hash_u64(state, client->session);
    km_hash_text(state, client->group->identity);
    km_hash_u64(state, client->last_ms);
    km_hash_u64(state, client->floor);
    return km_hash_end(state);
}

static struct km_sum result_sum(struct km_state *state, const struct km_client_session *client,
                                const struct km_client_result *result)
{
    km_hash_begin(state, 'R');
    km_hash_u64(state, client->session);
    km_hash_u64(state, result->number);
    km_hash_bytes(state, result->hash, sizeof(result->hash));
    km_hash_bytes(state, result->packed, result->len);
    return km_hash_end(state);
}

static void digest_add(struct km_state *state, struct km_client_session *client, struct km_sum sum)
{
    km_sum_add(&state->sum, &sum);
    km_sum_add(&client->sum, &sum);
}

static void digest_sub(struct km_state *state, struct km_client_session *client, struct km_sum sum)
{
    km_sum_sub(&state->sum, &sum);
    km_sum_sub(&client->sum, &sum);
}

/* --- clients --- */

struct km_client_session *km_client_find(const struct km_state *state, uint64_t session)
{
    const struct km_client_session probe = {.session = session};
    return KM_TREE_OF(km_tree_find(state->clients, &probe.by_session, cmp_session),
                      struct km_client_session, by_session);
}

static struct km_client_group *group_find(const struct km_state *state, const char *identity)
{
    const struct km_client_group probe = {.identity = (char *)(size_t)identity};
    return KM_TREE_OF(km_tree_find(state->groups, &probe.node, cmp_group), struct km_client_group,
                      node);
}

static struct km_client_group *group_get_or_add(struct km_state *state, const char *identity)
{
    struct km_client_group *group = group_find(state, identity);
    if (group)
        return group;

    group = km_xcalloc(sizeof(*group));
    group->identity = km_xstrdup(identity);
    km_tree_insert(&state->groups, &group->node, cmp_group);
    return group;
}

static void group_free(struct km_client_group *group)
{
    free(group->identity);
    free(group);
}

static void idle_insert(struct km_state *state, struct km_client_session *client)
{
    km_tree_insert(&state->idle, &client->by_idle, cmp_idle);
    km_tree_insert(&client->group->idle, &client->by_group_idle, cmp_group_idle);
}

static void idle_remove(struct km_state *state, struct km_client_session *client)
{
    km_tree_remove(&state->idle, &client->by_idle, cmp_idle);
    km_tree_remove(&client->group->idle, &client->by_group_idle, cmp_group_idle);
}

static struct km_client_session *client_insert(struct km_state *state, uint64_t session,
                                               const char *identity, uint64_t last_ms,
                                               uint64_t floor)
{
    struct km_client_session *client = km_xcalloc(sizeof(*client));

    client->group = group_get_or_add(state, identity);
    client->group->n++;
    client->session = session;
    client->last_ms = last_ms;
    client->floor = floor;
    km_tree_insert(&state->clients, &client->by_session, cmp_session);
    idle_insert(state, client);
    state->n_clients++;
    digest_add(state, client, client_sum(state, client));
    return client;
}

static struct km_client_session *least_recently_used_of(const struct km_client_group *group)
{
    return KM_TREE_OF(km_tree_first(group->idle), struct km_client_session, by_group_idle);
}

static void find_largest(void *arg, struct km_tree_node *node)
{
    const struct km_client_group **largest = arg;
    const struct km_client_group *group = KM_TREE_OF(node, struct km_client_group, node);

    if (!*largest || group->n > (*largest)->n)
        *largest = group;
}

/* Chooses the session to evict from a full table for a new session of `group` (NULL: the
 * identity has none yet). The identity with the most sessions loses one, so identities with few,
 * such as operators, keep theirs. */
static struct km_client_session *choose_eviction(const struct km_state *state,
                                                 const struct km_client_group *group)
{
    km_tree_each(state->groups, find_largest, &group);
    assert(group);
    return least_recently_used_of(group);
}

static void result_free(struct km_state *state, struct km_client_session *client,
                        struct km_client_result *result)
{
    if (result->has_session_half) {
        state->n_session_halves--;
        state->obsolete_index = state->index;
    }

    client->group->result_bytes -= result->len + RESULT_OVERHEAD;
    free(result);
}

static void client_free(struct km_state *state, struct km_client_session *client)
{
    for (size_t i = 0; i < client->n; i++)
        result_free(state, client, client->results[i]);
    free(client->results);
    free(client);
}

/* Removes and frees a session with its cached results. */
static void client_drop(struct km_state *state, struct km_client_session *client)
{
    struct km_client_group *group = client->group;

    km_sum_sub(&state->sum, &client->sum);
    km_tree_remove(&state->clients, &client->by_session, cmp_session);
    idle_remove(state, client);
    state->n_clients--;
    client_free(state, client);
    if (--group->n > 0)
        return;

    km_tree_remove(&state->groups, &group->node, cmp_group);
    group_free(group);
}

void km_client_trim(struct km_state *state, const char *identity)
{
    const struct km_client_group *group;

    while ((group = group_find(state, identity)) &&
           group->result_bytes > KM_RESULT_BYTES_PER_IDENTITY)
        client_drop(state, least_recently_used_of(group));
}

void km_client_expire(struct km_state *state)
{
    for (size_t steps = 0; steps < KM_STEPS_PER_COMMAND; steps++) {
        struct km_client_session *client =
            KM_TREE_OF(km_tree_first(state->idle), struct km_client_session, by_idle);

        if (!client || state->time_ms - client->last_ms <= KM_CLIENT_TTL_MS)
            return;

        steps += client->n;
        client_drop(state, client);
    }
}

static void free_client(void *arg, struct km_tree_node *node)
{
    client_free(arg, KM_TREE_OF(node, struct km_client_session, by_session));
}

static void free_group(void *arg, struct km_tree_node *node)
{
    (void)arg;
    group_free(KM_TREE_OF(node, struct km_client_group, node));
}

void km_client_free_all(struct km_state *state)
{
    km_tree_drain(&state->clients, free_client, state);
    km_tree_drain(&state->groups, free_group, NULL);
}

/* --- results --- */

/* Returns the position of the first result whose number is at least `number`. */
static size_t result_position(const struct km_client_session *client, uint64_t number)
{
    size_t i = client->n; /* most lookups are for the newest numbers */
    while (i > 0 && client->results[i - 1]->number >= number)
        i--;
    return i;
}

static void drop_results(struct km_state *state, struct km_client_session *client, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        digest_sub(state, client, result_sum(state, client, client->results[i]));
        result_free(state, client, client->results[i]);
    }

    client->n -= n;
    memmove(client->results, client->results + n, client->n * sizeof(client->results[0]));
}

static void set_floor(struct km_state *state, struct km_client_session *client, uint64_t floor)
{
    digest_sub(state, client, client_sum(state, client));
    client->floor = floor;
    digest_add(state, client, client_sum(state, client));
}

void km_client_touch(struct km_state *state, struct km_client_session *client, uint64_t acked)
{
    if (client->last_ms != state->time_ms) {
        digest_sub(state, client, client_sum(state, client));
        idle_remove(state, client);
        client->last_ms = state->time_ms;
        idle_insert(state, client);
        digest_add(state, client, client_sum(state, client));
    }

    if (acked <= client->floor)
        return;

    size_t n = 0;
    while (n < client->n && client->results[n]->number <= acked)
        n++;
    if (n)
        drop_results(state, client, n);
    set_floor(state, client, acked);
}

static enum km_request_status refuse(struct km_error *error, const char *reason)
{
    km_error_set(error, "%s", reason);
    return KM_CLIENT_REFUSED;
}

enum km_request_status km_client_classify(const struct km_state *state, uint64_t session,
                                          uint64_t number, const char *identity,
                                          const uint8_t *hash, size_t hash_len,
                                          struct km_client_result **ret_result,
                                          struct km_error *error)
{
    static const char too_old[] =
        "the request was already acknowledged, or is too old to be retried";
    const struct km_client_session *client = km_client_find(state, session);

    if (!client || strcmp(client->group->identity, identity) != 0)
        return refuse(error, "client not registered, or registration expired");
    if (hash_len != KM_DIGEST_LEN)
        return refuse(error, "the request has no hash");
    if (number <= client->floor)
        return refuse(error, too_old);

    size_t i = result_position(client, number);
    if (i < client->n && client->results[i]->number == number) {
        if (memcmp(client->results[i]->hash, hash, KM_DIGEST_LEN) != 0)
            return refuse(error, "the request number was already used for a different request");

        *ret_result = client->results[i];
        return KM_CLIENT_DONE;
    }

    /* In a full window, the result of the lowest number would be evicted at once. */
    if (client->n >= KM_CLIENT_WINDOW && i == 0)
        return refuse(error, too_old);

    return KM_CLIENT_NEW;
}

/* Packs a result and accounts for it. The caller puts it into the client's list. */
static struct km_client_result *result_new(struct km_state *state, struct km_client_session *client,
                                           uint64_t number, const uint8_t *hash,
                                           const Kml__Result *from)
{
    struct km_client_result *result =
        km_xcalloc(sizeof(*result) + kml__result__get_packed_size(from));

    result->number = number;
    memcpy(result->hash, hash, sizeof(result->hash));
    result->has_session_half = from->session_half.len > 0;
    result->session_half_ms = from->session_half_ms;
    result->len = kml__result__pack(from, result->packed);

    state->n_session_halves += result->has_session_half;
    client->group->result_bytes += result->len + RESULT_OVERHEAD;
    digest_add(state, client, result_sum(state, client, result));
    return result;
}

void km_client_cache_result(struct km_state *state, struct km_client_session *client,
                            uint64_t number, const uint8_t *hash, const Kml__Result *from)
{
    struct km_client_result *result = result_new(state, client, number, hash, from);

    if (client->n >= KM_CLIENT_WINDOW) {
        uint64_t oldest = client->results[0]->number;
        assert(oldest < number);
        drop_results(state, client, 1);
        set_floor(state, client, oldest);
    }

    if (client->n == client->cap) {
        client->cap = client->cap ? client->cap * 2 : 1;
        client->results = km_xrealloc(client->results, client->cap * sizeof(client->results[0]));
    }

    size_t i = result_position(client, number);
    memmove(client->results + i + 1, client->results + i,
            (client->n - i) * sizeof(client->results[0]));
    client->results[i] = result;
    client->n++;
}

struct session_half_expiry {
    struct km_state *state;
    uint64_t age_ms;
};

static void expire_session_halves(void *arg, struct km_tree_node *node)
{
    static char reason[] =
        "the retry came too late: the session half of the key pair has been erased";
    const struct session_half_expiry *expiry = arg;
    struct km_state *state = expiry->state;
    struct km_client_session *client = KM_TREE_OF(node, struct km_client_session, by_session);
    Kml__Result refusal = KML__RESULT__INIT;

    refusal.rv = CKR_FUNCTION_FAILED;
    refusal.reason = reason;

    for (size_t i = 0; i < client->n; i++) {
        struct km_client_result *old = client->results[i];
        bool is_recent = old->session_half_ms <= state->time_ms &&
                         state->time_ms - old->session_half_ms < expiry->age_ms;

        if (!old->has_session_half || is_recent)
            continue;

        client->results[i] = result_new(state, client, old->number, old->hash, &refusal);
        digest_sub(state, client, result_sum(state, client, old));
        result_free(state, client, old);
    }
}

void km_client_expire_session_halves(struct km_state *state, uint64_t age_ms)
{
    km_tree_each(state->clients, expire_session_halves,
                 &(struct session_half_expiry){state, age_ms});
}

static void rewind_client(void *arg, struct km_tree_node *node)
{
    struct km_state *state = arg;
    struct km_client_session *client = KM_TREE_OF(node, struct km_client_session, by_session);

    if (client->last_ms > state->time_ms)
        km_client_touch(state, client, 0 /* acked */);
}

void km_client_rewind(struct km_state *state)
{
    km_tree_each(state->clients, rewind_client, state);
}

bool km_client_restore(struct km_state *state, const Kml__Client *from)
{
    const struct km_client_group *group = group_find(state, from->identity);
    if (from->last_ms > state->time_ms || from->session == 0 || from->session > state->index)
        return false;
    if (!km_text_fits(from->identity, KM_STORE_IDENTITY_MAX) || from->n_results > KM_CLIENT_WINDOW)
        return false;
    if (state->n_clients >= KM_CLIENTS_MAX || (group && group->n >= KM_CLIENTS_PER_IDENTITY))
        return false;
    if (km_client_find(state, from->session))
        return false;

    struct km_client_session *client =
        client_insert(state, from->session, from->identity, from->last_ms, from->acked);
    uint64_t above = from->acked;
    for (size_t i = 0; i < from->n_results; i++) {
        const Kml__ClientResult *cached = from->results[i];

        if (cached->number <= above || cached->hash.len != KM_DIGEST_LEN || !cached->result)
            return false;
        km_client_cache_result(state, client, cached->number, cached->hash.data, cached->result);
        above = cached->number;
    }

    return true;
}

bool km_apply_client_register(struct km_state *state, const Kml__ClientRegister *body,
                              struct km_outcome *ret)
{
    if (!km_text_fits(body->identity, KM_STORE_IDENTITY_MAX))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "identity empty or too long");

    const struct km_client_group *group = group_find(state, body->identity);
    if (group && group->n >= KM_CLIENTS_PER_IDENTITY)
        client_drop(state, least_recently_used_of(group));
    else if (state->n_clients >= KM_CLIENTS_MAX)
        client_drop(state, choose_eviction(state, group));

    /* The log index is unique, so it serves as the session number. */
    client_insert(state, state->index, body->identity, state->time_ms, 0 /* floor */);
    ret->session = state->index;
    return true;
}
