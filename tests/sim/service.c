/* SPDX-License-Identifier: Apache-2.0
 *
 * The service's part, played as server/service plays it: replay, freshness before and after a use,
 * asking the leader before "not found". What a use or a read may show is judged here, at the moment
 * when its answer leaves the server.
 */
#include "tests/sim/client.h"

#include "common/pkcs11/cryptoki.h"

#include <stdio.h>
#include <stdlib.h>

/* --- changes --- */

static void take_result(struct attempt *a, const Kml__Result *result)
{
    a->rv = result->rv;
    a->session = result->session;
    a->failed = result->failed;
}

static void on_proposed(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    if (err == KM_OK) {
        take_result(a, result);
        a->index = index;
    }

    answer(a, err);
}

static void on_settled(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    answer(a, err);
}

/* What the leader's lease is good for, or in a world of wild clocks a majority. */
static void read_leader(struct life *life, km_propose_cb cb, struct attempt *a)
{
    (sim.is_strict ? km_replica_confirm : km_replica_read)(life->replica, cb, a);
}

static void serve_change(struct attempt *a);

static void on_replay_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    a->was_retried = true;
    if (err != KM_OK)
        answer(a, err);
    else
        serve_change(a);
}

static void settle(struct life *life, struct attempt *a)
{
    uint8_t token[KM_ID_LEN];

    id_bytes(TOKEN, token);
    km_settle(life->replica, token, on_settled, a);
}

static void serve_change(struct attempt *a)
{
    struct life *life = a->life;
    uint8_t hash[32];
    char identity[64];
    Kml__Result *result = NULL;
    enum km_err err = KM_ERR_NOT_FOUND;

    /* a planted rule of the replica is not mended by the service */
    if (a->op.kind != OP_REGISTER && !sim.plants.replica) {
        hash_of(&a->op, hash);
        snprintf(identity, sizeof(identity), "spiffe://sim/client/c%u", a->op.number_of_client);
        err = km_store_result(life->store, a->op.session, a->op.number, identity, hash, &result);
    }

    if (err == KM_ERR_DENIED && !a->was_retried) {
        read_leader(life, on_replay_read, a);
        return;
    }

    if (err == KM_ERR_DENIED) {
        if (a->attempt == a->client->attempt)
            fail("%s: server %llu does not know its session or has forgotten its result",
                 name_of(a->client), (unsigned long long)life->node->id);
        free(a);
        return;
    }

    if (err == KM_OK) {
        take_result(a, result);
        a->index = km_store_index(life->store);
        kml__result__free_unpacked(result, NULL);
        if (does_revoke(a->op.kind) && !sim.plants.no_settle_retry)
            settle(life, a);
        else
            answer(a, KM_OK);
        return;
    }

    km_replica_propose(life->replica, command_of(&a->op), on_proposed, a);
}

/* --- uses --- */

static bool look_up(struct attempt *a)
{
    uint8_t id[KM_ID_LEN];
    const struct km_object *object;

    id_bytes(thing_id(a->op.thing), id);
    object = km_store_object(a->life->store, id);
    if (object == NULL)
        return false;

    a->version = object->version;
    km_object_unref(object);
    return true;
}

/* Fresh, or in the token's grace; in a world of wild clocks a majority is asked at the end instead.
 */
static bool may_use(const struct life *life)
{
    uint8_t id[KM_ID_LEN];
    struct km_token token;

    if (sim.is_strict || km_replica_is_fresh(life->replica))
        return true;

    id_bytes(TOKEN, id);
    return sim.grace_ms != 0 && km_store_token(life->store, id, &token) && token.grace_ms != 0 &&
           km_replica_was_fresh(life->replica, token.grace_ms);
}

/* The answer of a use leaves the server now. */
static void judge_use(const struct attempt *a)
{
    const struct thing *thing = &things[a->op.thing];
    bool is_promised_more = !sim.is_strict && sim.grace_ms == 0;

    sim.uses++;
    if (thing->state == DESTROYED &&
        (is_promised_more ||
         a->op.began_us > thing->gone_us)) /* not even for a request begun before: the lease is
                                              looked at when the answer leaves */
        fail("server %llu used thing %u, version %llu, for a request begun at %.3f ms; its "
             "destruction was answered at "
             "%.3f ms",
             (unsigned long long)a->life->node->id, a->op.thing, (unsigned long long)a->version,
             (double)a->op.began_us / 1000, (double)thing->gone_us / 1000);
    if (a->version < a->op.version)
        fail("server %llu used thing %u in version %llu for a request begun at %.3f ms, after "
             "version %llu had been "
             "answered",
             (unsigned long long)a->life->node->id, a->op.thing, (unsigned long long)a->version,
             (double)a->op.began_us / 1000, (unsigned long long)a->op.version);
}

static void judge_absence(const struct attempt *a)
{
    const struct thing *thing = &things[a->op.thing];

    if (a->op.thing_state == LIVE && thing->state == LIVE)
        fail("server %llu says that thing %u is not there for a request begun at %.3f ms; it was "
             "made at %.3f ms",
             (unsigned long long)a->life->node->id, a->op.thing, (double)a->op.began_us / 1000,
             (double)thing->made_us / 1000);
}

static void on_confirmed(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;
    uint64_t version = a->version;

    (void)index;
    (void)result;
    if (err != KM_OK || !look_up(a) || a->version != version) {
        answer(a, err != KM_OK ? err : KM_ERR_NOT_FRESH);
        return;
    }

    judge_use(a);
    answer(a, KM_OK);
}

static void end_use(void *arg)
{
    struct attempt *a = arg;
    uint64_t version = a->version;

    if (a->life->is_stopping) {
        answer(a, KM_ERR_CLOSED);
        return;
    }

    if (sim.is_strict) {
        km_replica_confirm(a->life->replica, on_confirmed, a);
        return;
    }

    if (!sim.plants.no_recheck && (!may_use(a->life) || !look_up(a) || a->version != version)) {
        answer(a, KM_ERR_NOT_FRESH);
        return;
    }

    judge_use(a);
    answer(a, KM_OK);
}

static void begin_use(struct attempt *a)
{
    at(sim.now + (chance(0.1) ? rnd_between(5 * MS, 150 * MS) : rnd_between(100, 4 * MS)), a->life,
       end_use, a);
}

static void on_use_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;

    (void)index;
    (void)result;
    if (err != KM_OK || !may_use(a->life)) {
        answer(a, err != KM_OK ? err : KM_ERR_NOT_FRESH);
    } else if (look_up(a)) {
        begin_use(a);
    } else {
        judge_absence(a);
        answer(a, KM_OK);
    }
}

static void serve_use(struct attempt *a)
{
    if (!may_use(a->life))
        answer(a, KM_ERR_NOT_FRESH);
    else if (look_up(a))
        begin_use(a);
    else
        read_leader(a->life, on_use_read, a);
}

/* --- reads --- */

static void on_read(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct attempt *a = arg;
    const struct thing *thing = &things[a->op.thing];

    (void)index;
    (void)result;
    if (err == KM_OK) {
        a->is_found = look_up(a);
        sim.reads++;
        if (!a->is_found)
            judge_absence(a);
        if (a->is_found && thing->state == DESTROYED && a->op.began_us > thing->gone_us)
            fail("server %llu still shows thing %u to a read begun at %.3f ms; its destruction was "
                 "answered at %.3f ms",
                 (unsigned long long)a->life->node->id, a->op.thing, (double)a->op.began_us / 1000,
                 (double)thing->gone_us / 1000);
        if (a->is_found && a->version < a->op.version)
            fail("server %llu shows thing %u in version %llu to a read begun at %.3f ms, after "
                 "version %llu had been "
                 "answered",
                 (unsigned long long)a->life->node->id, a->op.thing, (unsigned long long)a->version,
                 (double)a->op.began_us / 1000, (unsigned long long)a->op.version);
    }

    answer(a, err);
}

void service_ask(void *arg)
{
    struct attempt *a = arg;

    if (a->life->is_stopping || a->life->is_fatal)
        answer(a, KM_ERR_CLOSED);
    else if (a->op.kind == OP_USE)
        serve_use(a);
    else if (a->op.kind == OP_READ)
        read_leader(a->life, on_read, a);
    else
        serve_change(a);
}
