/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulated servers: their struct km_platform, and how they start, crash, stop and pause.
 */
#include "tests/sim/sim.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static struct incarnation *incarnation_of(struct km_platform *platform)
{
    return (struct incarnation *)((char *)platform - offsetof(struct incarnation, platform));
}

/* --- platform --- */

static uint64_t platform_boottime_us(struct km_platform *platform)
{
    return local_us(incarnation_of(platform)->node);
}

static uint64_t platform_utc_ms(struct km_platform *platform)
{
    return START_UTC_MS + sim.now / 1000 + (uint64_t)incarnation_of(platform)->node->utc_skew_ms;
}

static uint64_t platform_random(struct km_platform *platform)
{
    (void)platform;
    return rnd();
}

struct timer {
    struct incarnation *incarnation;
    unsigned generation;
};

static void on_timer(void *arg)
{
    struct timer *timer = arg;
    struct incarnation *incarnation = timer->incarnation;

    if (timer->generation != incarnation->timer_generation) {
        free(timer);
        return;
    }

    at(sim.now + incarnation->timer_ms * MS + rnd_below(300), incarnation, on_timer, timer);
    incarnation->timer_cb(incarnation->timer_arg);
}

static void platform_set_timer(struct km_platform *platform, unsigned interval_ms,
                               void (*cb)(void *arg), void *arg)
{
    struct incarnation *incarnation = incarnation_of(platform);
    struct timer *timer;

    incarnation->timer_generation++;
    incarnation->timer_ms = interval_ms;
    incarnation->timer_cb = cb;
    incarnation->timer_arg = arg;
    if (interval_ms == 0)
        return;

    timer = malloc(sizeof(*timer));
    *timer = (struct timer){incarnation, incarnation->timer_generation};

    /* Servers do not tick in step. */
    at(sim.now + rnd_between(1, interval_ms * MS), incarnation, on_timer, timer);
}

static void on_wake(void *arg)
{
    struct incarnation *incarnation = arg;

    incarnation->is_wake_pending = false;
    if (incarnation->wake_cb != NULL)
        incarnation->wake_cb(incarnation->wake_arg);
}

static void platform_wake(struct km_platform *platform)
{
    struct incarnation *incarnation = incarnation_of(platform);

    if (incarnation->is_wake_pending)
        return;

    incarnation->is_wake_pending = true;
    at(sim.now + rnd_between(5, 60), incarnation, on_wake, incarnation);
}

static void platform_set_wake(struct km_platform *platform, void (*cb)(void *arg), void *arg)
{
    incarnation_of(platform)->wake_cb = cb;
    incarnation_of(platform)->wake_arg = arg;
}

/* --- servers --- */

struct node *node_by_id(uint64_t id)
{
    for (unsigned i = 0; i < sim.n_nodes; i++)
        if (sim.nodes[i].id == id)
            return &sim.nodes[i];
    return NULL;
}

struct node *node_new(void)
{
    struct node *node;
    struct km_member member;

    if (sim.n_nodes == NODES_MAX)
        return NULL;

    node = &sim.nodes[sim.n_nodes++];
    memset(node, 0, sizeof(*node));
    node->id = sim.n_nodes;
    node->is_used = true;
    node->start = 1;
    node->ops_tail = &node->ops;
    node->clock_base = rnd_between(1000 * MS, 100000000 * (uint64_t)MS);

    /* Up to 0.5 percent, ten times the drift of a real clock. */
    node->clock_ppm = (int64_t)rnd_below(10001) - 5000;
    if (sim.is_strict)
        /* enough to invalidate any lease */
        node->clock_ppm = node->clock_ppm < 0 ? -600000 : 600000;

    node->utc_skew_ms = sim.has_frozen ? 0 : (int64_t)rnd_below(4001) - 2000;
    memset(&member, 0, sizeof(member));
    snprintf(member.name, sizeof(member.name), "s%u", sim.n_nodes);
    snprintf(member.zone, sizeof(member.zone), "z%u", sim.n_nodes);
    snprintf(member.address, sizeof(member.address), "h%u:1", sim.n_nodes);
    snprintf(member.peer_address, sizeof(member.peer_address), "h%u:2", sim.n_nodes);
    if (km_member_pack(&member, node->address) != KM_OK)
        abort();
    if (sim.has_real_storage)
        directory_create(node);
    return node;
}

static void on_fatal(void *arg, const char *reason)
{
    struct incarnation *incarnation = arg;

    trace("server %llu: fatal: %s", (unsigned long long)incarnation->node->id, reason);
    incarnation->is_fatal = true;

    struct node *node = incarnation->node;
    bool is_old_copy = strstr(reason, "an old copy was restored") != NULL;

    node->has_stale_disk |= is_old_copy && node->has_lost_writes;
    if (strstr(reason, "removed") == NULL && !(node->has_stale_disk && is_old_copy))
        fail("server %llu: fatal: %s", (unsigned long long)incarnation->node->id, reason);
}

/* The arguments and result of a server's startup, during which its process may end. */
struct start {
    struct incarnation *incarnation;
    const struct km_replica_conf *conf;
    enum km_err err;
    struct km_error error;
};

static void start(void *arg)
{
    struct start *s = arg;
    struct incarnation *incarnation = s->incarnation;

    s->err = km_replica_start(s->conf, &incarnation->platform, &incarnation->disk,
                              &incarnation->link, incarnation->store, on_fatal, incarnation,
                              &incarnation->replica, &s->error);
}

/* A start may fail only after a bit was flipped, and its message must name the damaged file. */
static void on_start_failed(struct node *node, const char *message)
{
    if (!node->is_flipped ||
        (strstr(message, "raft.db") == NULL && strstr(message, "mark") == NULL &&
         strstr(message, "identity") == NULL))
        fail("server %llu does not start: %s", (unsigned long long)node->id, message);
    trace("server %llu: refuses its data directory: %s", (unsigned long long)node->id, message);
    sim.refusals++;
    node->incarnation->is_over = true;
    node->incarnation = NULL;
    faults_on_refusal(node);
}

void server_boot(struct node *node, bool is_first)
{
    struct incarnation *incarnation = calloc(1, sizeof(*incarnation));
    struct km_member peers[NODES_MAX];
    struct km_replica_conf conf = {
        .id = node->id,
        .self_address = node->address,
        .initial_election_ms = sim.election_ms,
        .snapshot_threshold = sim.threshold,
        .snapshot_trailing = sim.trailing,
        .erase_period_ms = sim.erase_period_ms,
        .skip_boot_wait = is_first || sim.mutant.no_boot_wait,
        .peers = peers,
    };
    struct start s = {incarnation, &conf, KM_ERR_IO, {.cause = "raft.db: the process terminated"}};

    for (unsigned i = 0; i < sim.n_nodes; i++) {
        if (km_member_unpack(sim.nodes[i].address, &peers[i]) != KM_OK)
            abort();
        peers[i].id = sim.nodes[i].id;
    }

    conf.n_peers = sim.n_nodes;
    incarnation->node = node;
    incarnation->platform =
        (struct km_platform){platform_boottime_us, platform_utc_ms, platform_random,
                             platform_set_timer,   platform_wake,   platform_set_wake};
    incarnation->disk.ops = &sim_disk_ops;
    incarnation->link.ops = &sim_link_ops;
    incarnation->store = km_store_new();
    node->incarnation = incarnation;
    node->n_incarnations++;
    node->checked_index = 0;
    node->checked_commit = 0;
    trace("server %llu: starts, term %llu, log %llu..%llu, snapshot %llu",
          (unsigned long long)node->id, node->term, node->start, node->start + node->n_entries - 1,
          node->snapshot.index);
    if (!process_run(start, &s, 0) || s.err != KM_OK) {
        on_start_failed(node, KM_ERROR_TEXT(&s.error));
        return;
    }

    if (km_mutant_is_active(KM_MUTANT_STALE_REPLIES))
        incarnation->replica->next_id = 0;
    if (km_mutant_is_active(KM_MUTANT_BUG_G))
        raft_set_install_snapshot_timeout(incarnation->replica->raft, 30000);
}

bool km_mutant_is_active(enum km_mutant bug)
{
    return bug == sim.mutant.replica || bug == sim.mutant.lease || bug == sim.mutant.io;
}

void server_crash(struct node *node, bool is_reboot)
{
    struct incarnation *incarnation = node->incarnation;

    if (incarnation == NULL)
        return;

    trace("server %llu: crashes%s", (unsigned long long)node->id,
          is_reboot ? " and loses power" : "");
    sim.crashes++;
    incarnation->is_over = true;
    node->incarnation = NULL;
    node->paused_until = 0;
    disk_crash(node, incarnation, is_reboot);
    if (!is_reboot)
        clients_cut(node);

    /* A reboot resets the clock. */
    if (is_reboot)
        node->clock_base = rnd_between(1000 * MS, 4000 * MS) - sim.now + node->lost_us -
                           (uint64_t)((int64_t)sim.now * node->clock_ppm / 1000000);

    for (unsigned i = 0; i < sim.n_nodes; i++)
        net_reset((unsigned)(node - sim.nodes), i);
}

void server_ended(struct incarnation *incarnation)
{
    if (incarnation == NULL || !incarnation->node->is_flipped)
        fail("server %llu terminated although its data directory is intact",
             incarnation != NULL ? (unsigned long long)incarnation->node->id : 0);
    incarnation->has_ended = true;
    server_crash(incarnation->node, false);
    faults_on_refusal(incarnation->node);
}

static void on_stopped(void *arg)
{
    struct incarnation *incarnation = arg;

    trace("server %llu: stopped", (unsigned long long)incarnation->node->id);
    incarnation->is_over = true;
    if (incarnation->node->incarnation == incarnation) {
        incarnation->node->incarnation = NULL;
        for (unsigned i = 0; i < sim.n_nodes; i++)
            net_reset((unsigned)(incarnation->node - sim.nodes), i);
    }

    km_store_free(incarnation->store);
    incarnation->store = NULL;
}

void server_stop(struct node *node)
{
    struct incarnation *incarnation = node->incarnation;

    if (incarnation == NULL || incarnation->is_stopping)
        return;

    trace("server %llu: shutting down", (unsigned long long)node->id);
    incarnation->is_stopping = true;
    km_replica_stop(incarnation->replica, on_stopped, incarnation);
}

void server_pause(struct node *node, uint64_t us)
{
    if (node->incarnation == NULL)
        return;

    trace("server %llu: pauses for %llu ms", (unsigned long long)node->id,
          (unsigned long long)us / 1000);
    node->paused_until = sim.now + us;
}

/* What NTP does some time after a pause. */
static void correct_time_of_day(void *arg)
{
    struct node *node = arg;

    node->utc_skew_ms = 0;
}

void server_freeze(struct node *node, uint64_t us)
{
    server_pause(node, us);
    trace("server %llu: its clocks stand still", (unsigned long long)node->id);
    node->frozen_until = sim.now + us;
    node->lost_us += us;
    node->utc_skew_ms -= (int64_t)(us / 1000);
    at(node->frozen_until + rnd_below(1000 * MS), NULL, correct_time_of_day, node);
}

struct node *leader_node(void)
{
    struct node *best = NULL;

    for (unsigned i = 0; i < sim.n_nodes; i++) {
        struct node *node = &sim.nodes[i];

        if (node->incarnation != NULL && node->incarnation->replica != NULL &&
            !node->incarnation->is_stopping && node->incarnation->replica->is_started &&
            raft_state(node->incarnation->replica->raft) == RAFT_LEADER &&
            (best == NULL || node->term > best->term))
            best = node;
    }

    return best;
}

void cluster_make(unsigned n_voters, unsigned n_standbys)
{
    struct raft_configuration configuration;

    raft_configuration_init(&configuration);
    for (unsigned i = 0; i < n_voters + n_standbys; i++) {
        struct node *node = node_new();

        if (raft_configuration_add(&configuration, node->id, node->address,
                                   i < n_voters ? RAFT_VOTER : RAFT_STANDBY) != 0)
            abort();
    }

    for (unsigned i = 0; i < n_voters + n_standbys; i++) {
        disk_bootstrap(&sim.nodes[i], &configuration);
        server_boot(&sim.nodes[i], true);
    }

    raft_configuration_close(&configuration);
}
