/* SPDX-License-Identifier: Apache-2.0
 *
 * What faults at random (fault.c) and scenes (scene.c) share. Nobody else includes it.
 */
#ifndef KM_SIM_FAULT_H
#define KM_SIM_FAULT_H

#include "tests/sim/sim.h"

unsigned index_of(const struct node *node);
/* Timers: a server that is down starts; the network is whole again. */
void boot_later(void *arg);
void heal_network(void *arg);
/* NULL, or a server that is down already: nothing happens. */
void crash(struct node *node, uint64_t down_us);
void isolate(const struct node *node, bool is_in, bool has_operation);
/* A bit flips on the disk of a server that is down, if the others can do without it. */
void corrupt_disk(struct node *node);
/* What an operator does with a removed server, if it has not stopped by itself. `arg`: its node. */
void decommission(void *arg);
/* One is added or removed, if no other change is under way (sim.is_changing). */
void change_members(void);
void remove_member(const struct node *at_node, struct node *node);

#endif
