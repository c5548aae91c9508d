/* SPDX-License-Identifier: Apache-2.0
 *
 * Scenarios: scripted sequences of faults. Each exercises one safety rule that the random faults
 * in fault.c rarely reach.
 */
#include "tests/sim/fault.h"

#include "server/raft/io_private.h"

#include <stdlib.h>
#include <string.h>

static struct node *follower(const struct node *leader, const struct node *other)
{
    for (int i = 0; i < 40; i++) {
        struct node *node = &sim.nodes[rnd_below(sim.n_nodes)];

        if (node->incarnation != NULL && node != leader && node != other && !node->is_removed &&
            node->incarnation->replica->is_started)
            return node;
    }

    return NULL;
}

static void resume_writes(void *arg)
{
    (void)arg;
    sim.are_writes_paused = false;
}

static void pause_writes(uint64_t us)
{
    sim.are_writes_paused = true;
    at(sim.now + us, NULL, resume_writes, NULL);
}

/* Partitions a follower that holds a grant just as the leader transfers leadership, so that the
 * grant outlives the leadership that issued it. */
static void handover(struct node *leader)
{
    struct node *cut = follower(leader, NULL);

    if (cut == NULL)
        return;

    isolate(cut, true, true);
    at(sim.now + 400 * MS, NULL, heal_network, NULL);
    if (chance(0.7)) {
        server_stop(leader);
        at(sim.now + 1300 * MS, NULL, boot_later, leader);
    }
}

static void restart_at_once(void *arg)
{
    struct node *node = arg;

    if (node->incarnation == NULL)
        return;

    server_crash(node, false);
    if (!node->is_removed)
        server_boot(node, false);
}

static void isolate_now(void *arg)
{
    if (!sim.is_healed) /* nothing would heal a later partition */
        isolate(arg, true, true);
}

static void isolate_at(struct node *node, uint64_t in_us)
{
    at(sim.now + in_us, NULL, isolate_now, node);
}

void scenario_on_vote(struct node *node)
{
    if (sim.scenario != NULL && strcmp(sim.scenario, "elections") == 0 && !sim.is_healed &&
        chance(0.6))
        at(sim.now + rnd_between(0, 2 * MS), NULL, restart_at_once, node);
}

void scenario_on_install(struct node *node)
{
    if (sim.scenario != NULL && strcmp(sim.scenario, "snapshots") == 0 && !sim.is_healed &&
        chance(0.3))
        at(sim.now + rnd_between(0, 3 * MS), NULL, restart_at_once, node);
}

void scenario_on_truncate(struct node *node)
{
    if (sim.scenario != NULL && strcmp(sim.scenario, "disks") == 0 && !sim.is_healed && chance(0.5))
        at(sim.now, NULL, restart_at_once, node);
}

/* Partitions one follower from the leader, so that it campaigns, and repeatedly restarts the
 * other, which makes it forget its leader. */
static void restart(struct node *leader)
{
    struct node *candidate = follower(leader, NULL);
    struct node *other = follower(leader, candidate);

    if (candidate == NULL || other == NULL)
        return;

    pause_writes(1200 * MS);
    net_cut(index_of(leader), index_of(candidate), true);
    net_cut(index_of(candidate), index_of(leader), true);

    for (unsigned i = 0; i < 6; i++)
        at(sim.now + 450 * MS + i * rnd_between(60 * MS, 110 * MS), NULL, restart_at_once, other);
    at(sim.now + 1150 * MS, NULL, heal_network, NULL);
}

/* On a slow network, servers restart right after voting (scenario_on_vote). A second candidate
 * of the same term then asks for their vote. */
static void elections(struct node *leader)
{
    sim.delay_max_us = 300 * MS;
    pause_writes(2000 * MS);
    crash(leader, rnd_between(500 * MS, 900 * MS));
}

/* Pauses a follower and partitions it before it resumes, so that it reads only the stale
 * messages in its socket. */
static void follower_paused(struct node *leader)
{
    struct node *node = follower(leader, NULL);

    if (node == NULL)
        return;

    server_pause(node, 1400 * MS);
    isolate_at(node, 60 * MS);
    at(sim.now + 1900 * MS, NULL, heal_network, NULL);
}

static void expect_no_lease(void *arg)
{
    const struct node *node = arg;

    if (!sim.is_healed && km_replica_has_lease(node->incarnation->replica))
        fail("server %llu has kept its lease, although a peer has shown that its clock stood still",
             (unsigned long long)node->id);
}

/* Lets `arg` hear its peers, which do not hear it. So it gets no grant that starts after now. */
static void reach_frozen(void *arg)
{
    heal_network(NULL);
    if (sim.is_healed)
        return;

    isolate(arg, false, true);
    at(sim.now + 300 * MS, NULL, expect_no_lease, arg);
}

/* Stops a server's clocks for longer than a revocation waits. When it resumes, either only the
 * clients reach it, or its peers too. */
static void clock_frozen(struct node *leader)
{
    struct node *node = chance(0.5) ? leader : follower(leader, NULL);
    uint64_t frozen_us = rnd_between(1200 * MS, 2400 * MS);

    if (node == NULL)
        return;

    server_freeze(node, frozen_us);
    isolate_at(node, rnd_below(60 * MS)); /* grants may wait in its socket */
    if (chance(0.3))
        at(sim.now + frozen_us, NULL, reach_frozen, node);
    at(sim.now + frozen_us + 800 * MS, NULL, heal_network, NULL);
}

/* Injects no fault. client.c then checks that no operation waits for a heartbeat. */
static void calm(struct node *leader)
{
    (void)leader;
}

/* With short logs, makes a follower fall behind the snapshot and receive entries twice. */
static void snapshots(struct node *leader)
{
    struct node *lagging = follower(leader, NULL);

    if (lagging == NULL)
        return;
    if (chance(0.5))
        crash(lagging, rnd_between(100 * MS, 900 * MS));
    else
        isolate(lagging, true, chance(0.7));

    leader->disk_slow_until = sim.now + rnd_between(0, 600 * MS);
    lagging->disk_slow_until = sim.now + rnd_between(0, 1500 * MS);
    if (chance(0.4))
        change_members();

    for (int i = 0; i < 3; i++)
        net_reset(index_of(leader), index_of(lagging));
    at(sim.now + rnd_between(100 * MS, 800 * MS), NULL, heal_network, NULL);
}

static raft_io_recv_cb deliver_to_raft;
static raft_index lost_index;

static void end_transfer(void *)
{
    struct node *leader = leader_node();

    if (leader)
        km_snapshot_sender_reset(&leader->incarnation->replica->io->sender);
}

/* Each rejection would make the leader ask for another read of the snapshot, and one that is still
 * queued repairs the loss. */
static bool loses_append(const struct raft_append_entries *append)
{
    static uint64_t delivered_us;
    const struct node *leader = leader_node();

    if (!leader)
        return false;
    if (lost_index != 0)
        return append->prev_log_index <= lost_index;

    const struct km_io *io = leader->incarnation->replica->io;
    if (io->n_gets > 0 || io->sender.stage != KM_SENDING_NONE || sim.now < delivered_us + 20 * MS)
        return true;

    delivered_us = sim.now;
    return false;
}

static void receive_lossily(struct raft_io *raft_io, struct raft_message *message)
{
    if (message->type == RAFT_INSTALL_SNAPSHOT && lost_index == 0) {
        lost_index = message->install_snapshot.last_index;
        km_codec_free(message);
        at(sim.now, nullptr, end_transfer, nullptr);
    } else if (message->type != RAFT_APPEND_ENTRIES || !loses_append(&message->append_entries)) {
        deliver_to_raft(raft_io, message);
    } else {
        km_codec_free(message);
    }
}

/* A follower loses the snapshot that it needs, and the heartbeats until the leader has a newer one.
 * The leader then ignores the follower's rejections, and only a timeout ends its wait. */
static void install_lost(struct node *leader)
{
    struct node *lagging = follower(leader, nullptr);

    if (!lagging)
        return;

    deliver_to_raft = lagging->incarnation->replica->io->recv;
    lagging->incarnation->replica->io->recv = receive_lossily;
    isolate(lagging, true, true);
    at(sim.now + 2500 * MS, nullptr, heal_network, nullptr);
}

struct backup {
    struct node *node, copy;
};

static void remove_stale(void *arg)
{
    struct node *node = arg;
    struct node *leader = leader_node();

    if (!node->has_stale_disk || leader == NULL || sim.is_changing || sim.is_healed)
        return;

    remove_member(leader, node);
}

static void restore_copy(void *arg)
{
    struct backup *backup = arg;

    if (sim.is_healed || backup->node->incarnation == NULL ||
        backup->node->incarnation->is_stopping || backup->node->is_leaving)
        return;

    server_crash(backup->node, false);
    disk_restore_copy(backup->node, &backup->copy);
    server_boot(backup->node, false);
    if (backup->node->has_stale_disk || backup->node->has_lost_writes)
        at(sim.now + 900 * MS, NULL, remove_stale, backup->node);
}

/* Restores a server's data directory from a copy that is milliseconds or seconds old. */
static void stale_disk(struct node *leader)
{
    struct backup *backup = malloc(sizeof(*backup));

    backup->node = follower(leader, NULL);
    if (km_raft_configuration(leader->incarnation->replica->raft)->n < 3)
        change_members();
    if (backup->node == NULL || km_raft_configuration(leader->incarnation->replica->raft)->n < 3)
        return;

    disk_copy(backup->node, &backup->copy);
    at(sim.now + (chance(0.5) ? 2200 * MS : rnd_between(5 * MS, 900 * MS)), NULL, restore_copy,
       backup);
}

/* Starts measuring how long changes are interrupted after the leader is killed, shut down or
 * paused. The network and the disks are healthy. */
static void start_failover_timer(const struct node *leader)
{
    sim.loss = 0;
    sim.failed_leader = leader;
    trace("taking down the leader, server %llu", (unsigned long long)leader->id);
    sim.leader_failed_us = sim.now;
}

/* Checks every few milliseconds that the server `arg` can use keys, until the failover is over. */
static void expect_lease(void *arg)
{
    const struct node *node = arg;

    if (!km_replica_has_lease(node->incarnation->replica))
        fail("server %llu has lost its lease during a failover", (unsigned long long)node->id);
    if (sim.now < sim.leader_failed_us + 1400 * MS)
        at(sim.now + 5 * MS, NULL, expect_lease, arg);
}

static void leader_killed(struct node *leader)
{
    for (unsigned i = 0; i < sim.n_nodes; i++) {
        struct node *node = &sim.nodes[i];

        if (node != leader && node->incarnation && km_replica_has_lease(node->incarnation->replica))
            at(sim.now, NULL, expect_lease, node);
    }

    start_failover_timer(leader);
    server_crash(leader, false);
    at(sim.now + 1500 * MS, NULL, boot_later, leader);
}

static void leader_stopped(struct node *leader)
{
    start_failover_timer(leader);
    server_stop(leader);
    at(sim.now + 1500 * MS, NULL, boot_later, leader);
}

static void leader_paused(struct node *leader)
{
    start_failover_timer(leader);

    /* When it resumes, it first handles the reads in its socket. */
    sim.is_reading = true;
    server_pause(leader, 1500 * MS);
}

static void change_now(void *arg)
{
    (void)arg;
    if (!sim.is_healed)
        change_members();
}

/* Keeps one server down while members are added and removed. */
static void members_replaced(struct node *leader)
{
    crash(follower(leader, NULL), 2600 * MS);
    for (unsigned i = 0; i < 5; i++)
        at(sim.now + (100 + i * 450) * MS, NULL, change_now, NULL);
}

/* Partitions a follower that holds a grant, and removes it immediately. */
static void removed(struct node *leader)
{
    struct node *node = follower(leader, NULL);

    if (node == NULL || sim.is_changing)
        return;
    if (km_raft_configuration(leader->incarnation->replica->raft)->n < 4) {
        change_members();
        return;
    }

    isolate(node, true, true);
    at(sim.now + 700 * MS, NULL, heal_network, NULL);
    remove_member(leader, node);
}

/* A partitioned leader removes a member (itself, if there are two), so that the change exists
 * only in its own log. */
static void uncommitted_change(struct node *leader)
{
    unsigned n = km_raft_configuration(leader->incarnation->replica->raft)->n;

    if (sim.is_changing)
        return;
    if (n < 2 || (n == 2 && chance(0.5))) {
        change_members(); /* adds one */
        return;
    }

    isolate(leader, true, true);
    at(sim.now + 900 * MS, NULL, heal_network, NULL);
    remove_member(leader, n == 2 ? leader : follower(leader, NULL));
}

/* Restarts servers while replies to their last requests are in flight. */
static void quick_restart(struct node *leader)
{
    sim.delay_max_us = 60 * MS;
    restart_at_once(chance(0.2) ? leader : follower(leader, NULL));
}

/* Adds a server over a slow network just before the first snapshot. It receives the start of the
 * log twice, and compacts it in between. */
static void joining(struct node *leader)
{
    raft_index last = raft_last_index(leader->incarnation->replica->raft);

    if (sim.n_nodes == 3 && last + 12 > sim.threshold && last < sim.threshold) {
        sim.delay_max_us = 45 * MS;
        change_members();
    }
}

/* Partitions a server from its peers for a while. Clients can still reach it. */
static void isolated(struct node *leader)
{
    isolate(sim.is_strict || chance(0.5) ? leader : follower(leader, NULL), true, true);
    at(sim.now + rnd_between(300 * MS, 1400 * MS), NULL, heal_network, NULL);
}

static void shorten_lease(void *arg)
{
    (void)arg;
    change_timers(0, sim.election_ms);
}

/* Partitions a server with a long lease, and then shortens the lease for the others. If that
 * server is the leader, the next one must know how long the lease was. */
static void lease_shortened(struct node *leader)
{
    struct node *node = chance(0.5) ? leader : follower(leader, NULL);

    if (node == NULL)
        return;

    change_timers(0, 2000);
    isolate_at(node, 100 * MS);
    at(sim.now + (node == leader ? 700 : 150) * MS, NULL, shorten_lease, NULL);
    at(sim.now + 2300 * MS, NULL, heal_network, NULL);
}

/* Lengthens the election timeout, and partitions the leader before the followers have applied the
 * change. They elect its successor after the old timeout. */
static void election_lengthened(struct node *leader)
{
    if (leader->incarnation->replica->election_ms != sim.election_ms) {
        change_timers(sim.election_ms, 0);
        return;
    }

    pause_writes(1000 * MS);
    change_timers(3 * sim.election_ms, 0);
    isolate_at(leader, rnd_between(2 * MS, 12 * MS));
    at(sim.now + 1000 * MS, NULL, heal_network, NULL);
}

static void power_cut(void *arg)
{
    struct node *node = arg;

    if (sim.is_healed || node->incarnation == NULL)
        return;

    server_crash(node, true);
    at(sim.now + rnd_between(20 * MS, 200 * MS), NULL, boot_later, node);
}

/* Stresses the storage layer. Servers are killed during a write, restart, and then lose power.
 * Leaders return with uncommitted entries. Bits are flipped. */
static void disks(struct node *leader)
{
    struct node *node = chance(0.5) ? leader : follower(leader, NULL);

    if (node == NULL)
        return;
    if (chance(0.3)) {
        isolate(leader, true, true);
        at(sim.now + rnd_between(500 * MS, 900 * MS), NULL, heal_network, NULL);
    } else if (chance(0.4)) {
        corrupt_disk(node);
    } else {
        restart_at_once(node);
        at(sim.now + rnd_between(0, 400 * MS), NULL, power_cut, node);
    }
}

/* One follower falls behind the log, and then the leader is lost permanently. The other follower
 * needs the first for a quorum, but takes longer than an election timeout to read its snapshot. */
static void lose(void *arg)
{
    heal_network(NULL);
    if (!sim.is_healed)
        decommission(arg);
}

static void expect_barrier(void *arg)
{
    const struct node *leader = leader_node();

    (void)arg;
    if (leader == NULL || !leader->incarnation->replica->lease.has_barrier)
        fail("no leader's barrier was committed, seconds after one server was lost");
}

static void leader_lost(struct node *leader)
{
    struct node *lagging = follower(leader, NULL);
    struct node *other = follower(leader, lagging);

    if (lagging == NULL || other == NULL)
        return;

    isolate(lagging, true, true);
    other->disk_slow_until = sim.end_us;
    at(sim.now + 1500 * MS, NULL, lose, leader);
    at(sim.now + 6500 * MS, NULL, expect_barrier, NULL);
}

/* The same, but the lost server is a follower. The leader loses its term while it reads the
 * snapshot, and is elected again. */
static void step_down_while_reading(void *arg)
{
    struct incarnation *leader = arg;

    if (leader->replica->io->is_getting)
        km_io_step_down(leader->replica->io);
    else if (!sim.is_healed)
        at(sim.now + 2 * MS, leader, step_down_while_reading, leader);
}

static void leader_reelected(struct node *leader)
{
    struct node *lagging = follower(leader, NULL);
    struct node *other = follower(leader, lagging);

    if (lagging == NULL || other == NULL)
        return;

    isolate(lagging, true, true);
    leader->disk_slow_until = sim.end_us;
    at(sim.now + 1500 * MS, NULL, lose, other);
    at(sim.now + 1500 * MS, leader->incarnation, step_down_while_reading, leader->incarnation);
    at(sim.now + 8000 * MS, NULL, expect_barrier, NULL);
}

static void ignore_result(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    (void)arg;
    (void)err;
    (void)index;
    (void)result;
}

static void restart_all(void *arg)
{
    (void)arg;
    for (unsigned i = 0; i < sim.n_nodes; i++)
        restart_at_once(&sim.nodes[i]);
}

/* The server `arg` misses the entry that makes a new server a voter, and then the leader is lost
 * permanently. The others need its vote. */
static void interrupt_promotion(void *arg)
{
    struct node *leader = leader_node();
    const struct raft_configuration *configuration =
        leader ? km_raft_configuration(leader->incarnation->replica->raft) : NULL;

    if (sim.is_healed)
        return;

    /* Poll more often than any message can arrive. */
    if (configuration == NULL || configuration->n < sim.n_nodes ||
        configuration->servers[sim.n_nodes - 1].role != RAFT_VOTER) {
        at(sim.now + 50, NULL, interrupt_promotion, arg);
        return;
    }

    isolate(arg, true, true);
    at(sim.now + 200 * MS, NULL, lose, leader);
    if (strcmp(sim.scenario, "promotion-missed-restart") == 0)
        at(sim.now + 200 * MS, NULL, restart_all, NULL);
    at(sim.now + 5000 * MS, NULL, expect_barrier, NULL);
}

static void promotion_missed(struct node *leader)
{
    struct node *voter = follower(leader, NULL);
    struct node *joiner = node_new();

    server_boot(joiner, true);
    km_member_change(leader->incarnation->replica, KM_MEMBER_ADD, joiner->id, joiner->address, 6000,
                     ignore_result, NULL);
    at(sim.now, NULL, interrupt_promotion, voter != NULL && chance(0.5) ? voter : joiner);
}

/* The leader of four voters demotes one, and is then lost permanently. In half of the runs it can
 * reach only that one, so that the demotion is not committed. */
static void demotion(struct node *leader)
{
    const struct node *demoted = follower(leader, NULL);

    if (demoted == NULL)
        return;

    if (chance(0.5)) {
        isolate(leader, false, true);
        net_cut(index_of(leader), index_of(demoted), false);
    }

    km_member_change(leader->incarnation->replica, KM_MEMBER_DEMOTE, demoted->id, "", 1000,
                     ignore_result, NULL);
    at(sim.now + 100 * MS, NULL, lose, leader);
    at(sim.now + 5000 * MS, NULL, expect_barrier, NULL);
}

/* Two followers fall behind the log. The first to receive a snapshot is lost permanently while
 * it installs it. */
static struct node *behind[2];
static raft_index expected_index; /* the leader's commit index at that moment */

static void expect_second(void *arg)
{
    const struct node *second = arg;

    if (second->incarnation != NULL &&
        atomic_load(&second->incarnation->replica->applied) < expected_index)
        fail("server %llu waits for its snapshot, seconds after the previous receiver was lost",
             (unsigned long long)second->id);
}

static void lose_first(void *arg)
{
    const struct node *leader = leader_node();
    const struct km_snapshot_sender *sender =
        leader ? &leader->incarnation->replica->io->sender : NULL;

    (void)arg;
    if (sim.is_healed)
        return;

    for (int i = 0; i < 2 && sender && sender->stage == KM_SENDING_INSTALLING; i++)
        if (behind[i]->id == sender->to) {
            expected_index = raft_commit_index(leader->incarnation->replica->raft);
            decommission(behind[i]);
            at(sim.now + 5000 * MS, NULL, expect_second, behind[1 - i]);
            return;
        }

    at(sim.now + 2 * MS, NULL, lose_first, NULL);
}

static void receiver_lost(struct node *leader)
{
    if (behind[0] != NULL)
        return;

    behind[0] = follower(leader, NULL);
    if (behind[0] == NULL)
        return;

    behind[1] = follower(leader, behind[0]);
    if (behind[1] == NULL)
        return;

    for (int i = 0; i < 2; i++) {
        isolate(behind[i], true, true);
        behind[i]->disk_slow_until = sim.end_us;
    }

    at(sim.now + 2000 * MS, NULL, heal_network, NULL);
    at(sim.now + 2000 * MS, NULL, lose_first, NULL);
}

/* A pause that outlasts any run. */
#define ONCE 3600000

static const struct scenario {
    const char *name;
    void (*run)(struct node *leader);
    unsigned n_nodes;
    unsigned pause_ms;
} scenarios[] = {
    {"handover", handover, 5, 1900},
    {"restart", restart, 3, 2200},
    {"elections", elections, 5, 2500},
    {"follower-paused", follower_paused, 3, 2500},
    {"snapshots", snapshots, 3, 700},
    {"members-replaced", members_replaced, 3, 3600},
    {"joining", joining, 3, 20},
    {"isolated", isolated, 3, 1600},
    {"lease-shortened", lease_shortened, 3, 2800},
    {"election-lengthened", election_lengthened, 3, 1300},
    {"clock-drift", isolated, 3, 1600},
    {"stale-disk", stale_disk, 3, 3600},
    {"removed", removed, 5, 900},
    {"disks", disks, 3, 900},
    {"leader-killed", leader_killed, 3, 2600},
    {"leader-stopped", leader_stopped, 3, 2600},
    {"leader-paused", leader_paused, 3, 2600},
    {"leader-lost", leader_lost, 3, 2600},
    {"leader-reelected", leader_reelected, 3, 2600},
    {"promotion-missed", promotion_missed, 3, ONCE},
    {"promotion-missed-restart", promotion_missed, 2, ONCE},
    {"demotion", demotion, 4, ONCE},
    {"receiver-lost", receiver_lost, 5, 2600},
    {"uncommitted-change", uncommitted_change, 2, 1400},
    {"quick-restart", quick_restart, 3, 400},
    {"clock-frozen", clock_frozen, 3, 4500},
    {"install-lost", install_lost, 3, ONCE},
    {"calm", calm, 3, ONCE},
};

static const struct scenario *find_scenario(const char *name)
{
    for (size_t i = 0; name != NULL && i < sizeof(scenarios) / sizeof(scenarios[0]); i++)
        if (strcmp(scenarios[i].name, name) == 0)
            return &scenarios[i];
    return NULL;
}

static void next_scenario(void *arg)
{
    const struct scenario *scenario = find_scenario(sim.scenario);
    struct node *leader = leader_node();

    (void)arg;
    if (sim.is_healed)
        return;

    at(sim.now + scenario->pause_ms * MS + rnd_below(scenario->pause_ms > 300 ? 300 * MS : 20 * MS),
       NULL, next_scenario, NULL);
    if (leader != NULL && leader->incarnation->replica != NULL)
        scenario->run(leader);
}

const char *scenario_of_seed(uint64_t seed)
{
    return scenarios[seed % (sizeof(scenarios) / sizeof(scenarios[0]))].name;
}

bool scenario_prepare(const char *name, unsigned *n_nodes)
{
    const struct scenario *scenario = find_scenario(name);

    if (scenario == NULL)
        return false;

    *n_nodes = scenario->n_nodes;
    memset(behind, 0, sizeof(behind));
    sim.is_strict = strcmp(name, "clock-drift") == 0;
    sim.has_real_storage = scenario->run == disks;
    if (scenario->run == snapshots || scenario->run == leader_lost ||
        scenario->run == leader_reelected || scenario->run == receiver_lost ||
        scenario->run == install_lost) {
        sim.threshold = 6 + (unsigned)rnd_below(20);
        sim.trailing = 1 + (unsigned)rnd_below(12);
    }

    sim.has_frozen = scenario->run == clock_frozen;
    sim.is_calm = scenario->run == calm;
    if (sim.is_calm) {
        sim.loss = 0;
        sim.election_ms = 500; /* for the longest time between heartbeats */
    }

    if (scenario->run == joining) {
        sim.threshold = 40 + (unsigned)rnd_below(80);
        sim.trailing = 1 + (unsigned)rnd_below(20);
    }

    at(sim.now + 700 * MS, NULL, next_scenario, NULL);
    return true;
}
