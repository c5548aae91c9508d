/* SPDX-License-Identifier: Apache-2.0
 *
 * In-memory implementations of km_platform, km_disk and km_link, and the check that the log
 * replays.
 */
#include "tests/fuzz/service_replica.h"

#include "tests/fuzz/fuzz.h"
#include "tests/fuzz/service_server.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

#define START_UTC_MS UINT64_C(1893499200000) /* 2030-01-01 12:00 */
#define HEARTBEAT_MS 30
#define ENTRIES_MAX 512
#define ADDRESS "a;a;127.0.0.1:1;127.0.0.1:2"

struct callback {
    void (*run)(void *arg);
    void *arg;
};

static struct {
    struct km_replica *replica;
    struct km_store *store;
    struct snapshot snapshot;

    struct callback timer;
    struct callback wake;
    struct callback events[4 * ENTRIES_MAX];
    size_t n_events;

    struct {
        uint64_t index;
        uint8_t *data;
        size_t len;
    } log[ENTRIES_MAX];
    size_t log_len;
} sim;

static atomic_ullong elapsed_ms;
static atomic_bool is_woken;
static pthread_mutex_t loop_lock = PTHREAD_MUTEX_INITIALIZER;
static _Thread_local bool is_running;

/* --- event loop and clock --- */

static void schedule(void (*run)(void *arg), void *arg)
{
    assert(sim.n_events < ARRAY_LEN(sim.events));
    sim.events[sim.n_events++] = (struct callback){run, arg};
}

static void run_loop(bool fires_timer)
{
    if (is_running)
        return;

    pthread_mutex_lock(&loop_lock);
    is_running = true;
    if (fires_timer && sim.timer.run)
        sim.timer.run(sim.timer.arg);

    do {
        if (atomic_exchange(&is_woken, false) && sim.wake.run)
            sim.wake.run(sim.wake.arg);

        for (size_t i = 0; i < sim.n_events; i++)
            sim.events[i].run(sim.events[i].arg);
        sim.n_events = 0;
    } while (is_woken);

    is_running = false;
    pthread_mutex_unlock(&loop_lock);
}

void replica_run(void)
{
    run_loop(false /* fires_timer */);
}

void replica_advance(uint64_t ms)
{
    elapsed_ms += ms;
    run_loop(true /* fires_timer */);
}

uint64_t replica_utc_ms(void)
{
    return START_UTC_MS + elapsed_ms;
}

bool replica_is_running(void)
{
    return is_running;
}

/* Most of the following callbacks need few of their arguments. */
#pragma GCC diagnostic ignored "-Wunused-parameter"

static uint64_t platform_boottime_us(struct km_platform *platform)
{
    return 1000 * replica_utc_ms();
}

static uint64_t platform_utc_ms(struct km_platform *platform)
{
    return replica_utc_ms();
}

static uint64_t platform_random(struct km_platform *platform)
{
    return 1;
}

static void platform_set_timer(struct km_platform *platform, unsigned interval_ms,
                               void (*run)(void *arg), void *arg)
{
    sim.timer = (struct callback){run, arg};
}

static void platform_set_wake(struct km_platform *platform, void (*run)(void *arg), void *arg)
{
    sim.wake = (struct callback){run, arg};
}

static void platform_wake(struct km_platform *platform)
{
    is_woken = true;
    if (!server_has_fault(KMF__STEP__FAULT__STALLED_LOG))
        replica_run();
}

/* --- disk --- */

static enum km_err disk_load(struct km_disk *disk, struct km_disk_state *ret,
                             struct km_error *error)
{
    struct raft_configuration members;

    raft_configuration_init(&members);
    assert(raft_configuration_add(&members, 1, ADDRESS, RAFT_VOTER) == 0);
    ret->term = 1;
    ret->start_index = sim.snapshot.index + 1;

    if (!sim.snapshot.data) {
        ret->n_entries = 1;
        ret->entries = raft_malloc(sizeof(*ret->entries));
        ret->entries[0] = (struct raft_entry){.term = 1, .type = RAFT_CHANGE};
        assert(raft_configuration_encode(&members, &ret->entries[0].buf) == 0);
        raft_configuration_close(&members);
        return KM_OK;
    }

    struct raft_buffer *buffer = raft_malloc(sizeof(*buffer));
    buffer->len = sim.snapshot.len;
    buffer->base = memcpy(raft_malloc(buffer->len), sim.snapshot.data, buffer->len);

    ret->snapshot = raft_malloc(sizeof(*ret->snapshot));
    *ret->snapshot = (struct raft_snapshot){
        .index = sim.snapshot.index,
        .term = 1,
        .configuration = members,
        .configuration_index = 1,
        .bufs = buffer,
        .n_bufs = 1,
    };
    return KM_OK;
}

static void disk_set_number(struct km_disk *disk, unsigned long long term_or_vote)
{
}

static void disk_append(struct km_disk *disk, raft_index first, const struct raft_entry *entries,
                        unsigned n, km_disk_cb done, void *arg)
{
    for (unsigned i = 0; i < n; i++) {
        if (entries[i].type != RAFT_COMMAND)
            continue;

        assert(sim.log_len < ENTRIES_MAX);
        sim.log[sim.log_len].index = first + i;
        sim.log[sim.log_len].data = fuzz_copy(entries[i].buf.base, entries[i].buf.len);
        sim.log[sim.log_len].len = entries[i].buf.len;
        sim.log_len++;
    }
    schedule(done, arg);
}

static void disk_save_peer_watermarks(struct km_disk *disk,
                                      const struct km_peer_watermark *watermarks, size_t n)
{
}

static unsigned short disk_capacity(struct km_disk *disk)
{
    return UINT16_MAX;
}

static void disk_close(struct km_disk *disk, km_disk_cb done, void *arg)
{
    schedule(done, arg);
}

/* --- a network that loses everything --- */

static void link_listen(struct km_link *link, const struct km_link_events *events, void *arg)
{
}

static void link_set_members(struct km_link *link, const struct km_link_member *members, size_t n)
{
}

static void link_send(struct km_link *link, uint64_t id, uint8_t *data, size_t len)
{
    free(data);
}

/* --- start and stop --- */

static void on_fatal(void *arg, const char *reason)
{
    fuzz_fail("the server stopped: %s", reason);
}

static void on_stopped(void *arg)
{
    sim.replica = NULL;
}

struct km_replica *replica_start(struct km_store *store, const struct snapshot *snapshot)
{
    static const struct km_disk_ops disk_ops = {
        .load = disk_load,
        .set_term = disk_set_number,
        .set_vote = disk_set_number,
        .append = disk_append,
        .save_peer_watermarks = disk_save_peer_watermarks,
        .capacity = disk_capacity,
        .close = disk_close,
    };
    static const struct km_link_ops link_ops = {
        .listen = link_listen, .set_members = link_set_members, .send = link_send};
    static struct km_disk disk = {&disk_ops};
    static struct km_link link = {&link_ops};
    static struct km_platform platform = {
        .boottime_us = platform_boottime_us,
        .utc_ms = platform_utc_ms,
        .random = platform_random,
        .set_timer = platform_set_timer,
        .wake = platform_wake,
        .set_wake = platform_set_wake,
    };
    const struct km_replica_conf conf = {
        .id = 1, .self_address = ADDRESS, .initial_election_ms = 300, .skip_boot_wait = true};
    struct km_error error = {0};

    sim.store = store;
    sim.snapshot = *snapshot;
    elapsed_ms = 0;
    if (km_replica_start(&conf, &platform, &disk, &link, store, on_fatal, NULL, &sim.replica,
                         &error))
        fuzz_fail("cannot start the replica: %s", KM_ERROR_TEXT(&error));

    while (!km_replica_is_leader(sim.replica) || !km_replica_has_lease(sim.replica))
        replica_advance(HEARTBEAT_MS);

    /* A new leader delays revocations until its predecessor's leases have expired. */
    replica_advance(60 * 1000);
    return sim.replica;
}

static void check_same_state(struct km_store *store, const char *origin)
{
    uint8_t expected[32];
    uint8_t actual[32];
    uint64_t index;

    km_store_digest(sim.store, expected, &index);
    km_store_digest(store, actual, &index);
    if (memcmp(expected, actual, sizeof(actual)) != 0)
        fuzz_fail("the state from %s differs from the server's", origin);
}

static void check_recovery(void)
{
    struct km_store *store = km_store_new();
    uint8_t *data;
    size_t len;

    if (sim.snapshot.data)
        assert(km_store_restore(store, sim.snapshot.data, sim.snapshot.len) == KM_OK);

    for (size_t i = 0; i < sim.log_len; i++) {
        Kml__Result *result;

        if (km_store_apply(store, sim.log[i].index, sim.log[i].data, sim.log[i].len, &result))
            fuzz_fail("the log cannot be replayed");
        kml__result__free_unpacked(result, NULL);
    }

    check_same_state(store, "the log");

    assert(km_store_snapshot(sim.store, &data, &len) == KM_OK);
    if (km_store_restore(store, data, len))
        fuzz_fail("the snapshot cannot be restored");
    check_same_state(store, "the snapshot");

    free(data);
    km_store_free(store);
}

void replica_stop(void)
{
    km_replica_stop(sim.replica, on_stopped, NULL);
    while (sim.replica)
        replica_advance(HEARTBEAT_MS);

    if (sim.log_len > 0)
        check_recovery();

    while (sim.log_len > 0)
        free(sim.log[--sim.log_len].data);
}
