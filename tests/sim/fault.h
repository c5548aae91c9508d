/* SPDX-License-Identifier: Apache-2.0
 *
 * Fault injection helpers shared by the random faults (fault.c) and the scenarios (scenario.c).
 */
#pragma once

#include "tests/sim/sim.h"

/* Returns the node's index in sim.nodes. */
unsigned index_of(const struct node *node);

/* Event callbacks: restart the node `arg` if it is down; end all partitions. */
void boot_later(void *arg);
void heal_network(void *arg);

/* Crashes a server and restarts it after `down_us`. Does nothing if it is NULL or down. */
void crash(struct node *node, uint64_t down_us);

/* Blocks the node's incoming messages, its outgoing messages, or both. */
void isolate(const struct node *node, bool is_in, bool has_operation);

/* Crashes a server, flips a bit on its disk and restarts it, if the cluster can afford to lose
 * it. */
void corrupt_disk(struct node *node);

/* Event callback: shuts down the node `arg` permanently, as an operator does after its removal. */
void decommission(void *arg);

/* Adds or removes a random member, unless a change is in progress (sim.is_changing). */
void change_members(void);

/* Asks the leader, if there is one, to change the timers. 0 leaves a timer unchanged. */
void change_timers(unsigned election_ms, unsigned lease_ms);

/* Asks `at_node` to remove `node`. */
void remove_member(const struct node *at_node, struct node *node);
