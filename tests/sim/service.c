/* SPDX-License-Identifier: Apache-2.0
 *
 * A model of server/service. It replays stored results, checks the lease before and after a key
 * use, and consults the leader before reporting a missing key. The result of each key use or
 * read is checked at the moment when the reply leaves the server.
 */
#include "tests/sim/client.h"

#include "common/pkcs11/cryptoki.h"
#include "server/store/store_policy.h"

#include <stdio.h>
#include <stdlib.h>

/* --- changes --- */

static void take_result(struct attempt *a, const Kml__Result *result)
{
    a->rv = result->rv;
    a->session = result->session;
}

static void on_proposed(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    if (err == KM_OK) {
        take_result(a, result);
        a->index = index;
    }

    send_reply(a, err);
}

static void on_leases_expired(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    send_reply(a, err);
}

/* Synchronizes with the leader. With drifting clocks, or for a caller whose clock is ahead, a
 * majority must confirm the read. */
static void read_leader(struct incarnation *incarnation, km_propose_cb cb, struct attempt *a)
{
    bool is_covered =
        a->is_time_confirmed || km_replica_read_covers(incarnation->replica, a->op.time_ms);

    (sim.is_strict || !is_covered ? km_replica_confirm : km_replica_read)(incarnation->replica, cb,
                                                                          a);
}

static void serve_change(struct attempt *a);

static void on_replay_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    a->was_retried = true;
    if (err != KM_OK)
        send_reply(a, err);
    else
        serve_change(a);
}

static void serve_change(struct attempt *a)
{
    struct incarnation *incarnation = a->incarnation;
    uint8_t hash[32];
    char identity[64];
    Kml__Result *result = NULL;
    enum km_err err = KM_ERR_NOT_FOUND;

    /* Skip the replay if a replica mutant is active, because it could hide the bug. */
    if (a->op.kind != OP_REGISTER && !sim.mutant.replica) {
        hash_of(&a->op, hash);
        snprintf(identity, sizeof(identity), "spiffe://sim/client/c%u", a->op.id);
        err = km_store_result(incarnation->store, a->op.session, a->op.number, identity, hash,
                              &result);
    }

    if (err == KM_ERR_DENIED && !a->was_retried) {
        read_leader(incarnation, on_replay_read, a);
        return;
    }

    if (err == KM_ERR_DENIED) {
        if (a->attempt == a->client->attempt)
            fail("%s: server %llu has lost its session or its stored result", name_of(a->client),
                 (unsigned long long)incarnation->node->id);
        free(a);
        return;
    }

    if (err == KM_OK) {
        take_result(a, result);
        a->index = km_store_index(incarnation->store);
        kml__result__free_unpacked(result, NULL);
        if (does_revoke(a->op.kind) && !sim.mutant.no_lease_wait_on_retry)
            km_replica_propose_lease_wait(incarnation->replica, on_leases_expired, a);
        else
            send_reply(a, KM_OK);
        return;
    }

    km_replica_propose(incarnation->replica, command_of(&a->op), on_proposed, a);
}

/* --- key uses --- */

static bool look_up(struct attempt *a)
{
    uint8_t id[KM_ID_LEN];
    const struct km_object *object;

    a->policy_version = km_store_policy_version(a->incarnation->store);
    id_bytes(key_id(a->op.key), id);
    object = km_store_object(a->incarnation->store, id);
    if (object == NULL)
        return false;

    a->version = object->version;
    km_object_unref(object);
    return true;
}

/* Returns true if the server has a lease. Strict runs ask a majority at the end instead. */
static bool may_use(const struct incarnation *incarnation)
{
    return sim.is_strict || km_replica_has_lease(incarnation->replica);
}

/* Checks a key use whose reply is leaving the server now. The server refuses a user whose
 * revocation is in its store. */
static void check_use(const struct attempt *a)
{
    const struct key *key = &keys[a->op.key];

    /* If the server's clock is unreliable, only revocations before the request began count. */
    bool counts_from_start = sim.is_strict || sim.has_frozen;

    if (!is_user_revoked(a->incarnation->store, a->op.user) &&
        (counts_from_start ? a->op.was_user_revoked : a->op.user < users.n_revoked))
        fail("server %llu served user %u after its revocation had been acknowledged",
             (unsigned long long)a->incarnation->node->id, a->op.user);

    sim.uses++;

    /* Even a request that began earlier must fail, because the lease is checked again before the
     * reply. */
    if (key->state == DESTROYED && (!counts_from_start || a->op.began_us > key->destroyed_us))
        fail("server %llu used key %u, version %llu, for a request begun at %.3f ms; its "
             "destruction was acknowledged at "
             "%.3f ms",
             (unsigned long long)a->incarnation->node->id, a->op.key,
             (unsigned long long)a->version, (double)a->op.began_us / 1000,
             (double)key->destroyed_us / 1000);
    if (a->version < a->op.version)
        fail("server %llu used key %u in version %llu for a request begun at %.3f ms, after "
             "version %llu had been acknowledged",
             (unsigned long long)a->incarnation->node->id, a->op.key,
             (unsigned long long)a->version, (double)a->op.began_us / 1000,
             (unsigned long long)a->op.version);

    uint64_t required = counts_from_start ? a->op.policy_version : policy.version;
    if (a->policy_version < required)
        fail("server %llu used key %u under policy version %llu, after version %llu had been "
             "acknowledged",
             (unsigned long long)a->incarnation->node->id, a->op.key,
             (unsigned long long)a->policy_version, (unsigned long long)required);
}

static void check_absence(const struct attempt *a)
{
    const struct key *key = &keys[a->op.key];

    if (a->op.key_state == LIVE && key->state == LIVE)
        fail("server %llu reports key %u as missing for a request begun at %.3f ms; it was created "
             "at %.3f ms",
             (unsigned long long)a->incarnation->node->id, a->op.key, (double)a->op.began_us / 1000,
             (double)key->created_us / 1000);
}

static void on_confirmed(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;
    uint64_t version = a->version;

    (void)index;
    (void)result;
    if (err != KM_OK || !look_up(a) || a->version != version) {
        send_reply(a, err != KM_OK ? err : KM_ERR_NO_LEASE);
        return;
    }

    check_use(a);
    send_reply(a, KM_OK);
}

static void end_use(void *arg)
{
    struct attempt *a = arg;
    uint64_t version = a->version;

    if (a->incarnation->is_stopping) {
        send_reply(a, KM_ERR_CLOSED);
        return;
    }

    if (sim.is_strict) {
        km_replica_confirm(a->incarnation->replica, on_confirmed, a);
        return;
    }

    if (!sim.mutant.no_recheck &&
        (!may_use(a->incarnation) || !look_up(a) || a->version != version)) {
        send_reply(a, KM_ERR_NO_LEASE);
        return;
    }

    check_use(a);
    send_reply(a, KM_OK);
}

static void begin_use(struct attempt *a)
{
    at(sim.now + (chance(0.1) ? rnd_between(5 * MS, 150 * MS) : rnd_between(100, 4 * MS)),
       a->incarnation, end_use, a);
}

static void on_use_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    if (err != KM_OK || !may_use(a->incarnation)) {
        send_reply(a, err != KM_OK ? err : KM_ERR_NO_LEASE);
    } else if (look_up(a)) {
        begin_use(a);
    } else {
        check_absence(a);
        send_reply(a, KM_OK);
    }
}

static void serve_use(struct attempt *a)
{
    if (!may_use(a->incarnation))
        send_reply(a, KM_ERR_NO_LEASE);
    else if (look_up(a))
        begin_use(a);
    else
        read_leader(a->incarnation, on_use_read, a);
}

/* --- reads --- */

/* Checks the answer that the server's store gives now. */
static void check_read(struct attempt *a)
{
    const struct key *key = &keys[a->op.key];

    a->is_found = look_up(a);
    sim.reads++;
    if (!a->is_found)
        check_absence(a);
    if (a->is_found && key->state == DESTROYED && a->op.began_us > key->destroyed_us)
        fail("server %llu still shows key %u to a read begun at %.3f ms; its destruction was "
             "acknowledged at %.3f ms",
             (unsigned long long)a->incarnation->node->id, a->op.key, (double)a->op.began_us / 1000,
             (double)key->destroyed_us / 1000);
    if (a->is_found && a->version < a->op.version)
        fail("server %llu shows key %u in version %llu to a read begun at %.3f ms, after "
             "version %llu had been acknowledged",
             (unsigned long long)a->incarnation->node->id, a->op.key,
             (unsigned long long)a->version, (double)a->op.began_us / 1000,
             (unsigned long long)a->op.version);
}

static void on_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    (void)index;
    (void)result;
    if (err == KM_OK)
        check_read(arg);
    send_reply(arg, err);
}

/* Checks what the server would answer without the leader, to a search for the key and to a listing
 * of all keys. Any other lookup is a read. */
static void check_lookup(struct attempt *a)
{
    if (sim.is_strict || (!may_use(a->incarnation) && !sim.mutant.no_lookup_lease))
        return;

    /* The search is that of a new process, which names no index. */
    if (look_up(a) || sim.mutant.unconfirmed_absence)
        check_read(a);

    /* The client's listing may lack only the keys of others. */
    if (km_store_index(a->incarnation->store) < a->op.own_index && !sim.mutant.no_lookup_index)
        return;
    if (keys[a->op.key].creator == a->op.id && !look_up(a))
        check_absence(a);
}

static void on_time_confirmed(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    a->is_time_confirmed = err == KM_OK;
    if (err != KM_OK)
        send_reply(a, err);
    else
        service_handle(a);
}

void service_handle(void *arg)
{
    struct attempt *a = arg;

    if (a->incarnation->is_stopping || a->incarnation->is_fatal) {
        send_reply(a, KM_ERR_CLOSED);
        return;
    }

    if (!a->is_time_confirmed && !km_replica_lease_covers(a->incarnation->replica, a->op.time_ms)) {
        if (may_use(a->incarnation))
            km_replica_confirm(a->incarnation->replica, on_time_confirmed, a);
        else
            send_reply(a, KM_ERR_NO_LEASE);
        return;
    }

    /* A lookup under the lease sends no message, so each use and each read also stands for one. */
    if (a->op.kind == OP_USE || a->op.kind == OP_READ)
        check_lookup(a);

    if (a->op.kind == OP_USE)
        serve_use(a);
    else if (a->op.kind == OP_READ)
        read_leader(a->incarnation, on_read, a);
    else
        serve_change(a);
}
