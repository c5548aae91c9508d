/* SPDX-License-Identifier: Apache-2.0
 *
 * Planted bugs: each one disables a safety rule, to show that the simulator's checks notice
 * (tests/sim/mutants.def).
 *
 * The simulator compiles its own copy of this directory with KM_SIMULATOR defined. In all other
 * objects KM_PLANTED() is the constant false, so installed programs have no switch that could
 * enable a bug. tests/sim/no-mutants-installed inspects the binaries.
 */
#ifndef KM_RAFT_MUTANT_H
#define KM_RAFT_MUTANT_H

#include <stdbool.h>

#ifdef KM_SIMULATOR

enum km_plant {
    KM_PLANT_NONE,

    KM_IO_PLANT_A,       /* InstallSnapshot with libraft's wrong last_term */
    KM_IO_PLANT_B,       /* AppendEntries are not split at membership entries */
    KM_IO_PLANT_N,       /* entries that were compacted away are taken again */
    KM_IO_PLANT_O,       /* the commit index may go back */
    KM_IO_PLANT_Q,       /* a membership entry hides that the one before it is committed */
    KM_IO_PLANT_M,       /* a sole voter leads in the term that it finds */
    KM_IO_PLANT_C,       /* an InstallSnapshot is not held while an own snapshot is written */
    KM_IO_PLANT_E,       /* a snapshot is read and sent whenever libraft asks */
    KM_IO_PLANT_T,       /* a refused candidate does not learn the newer term */
    KM_IO_PLANT_U,       /* a server that waits for a snapshot may hear nothing meanwhile */
    KM_IO_PLANT_PATIENT, /* a snapshot's receiver that is gone is waited for */
    KM_IO_PLANT_HASTY,   /* a vote is given although the leader was just heard */

    KM_LEASE_PLANT_NO_MAJORITY, /* the lease runs from any one echo */
    KM_LEASE_PLANT_NO_SETTLE,   /* a revocation does not wait for older grants */
    KM_LEASE_PLANT_NO_HORIZON,  /* a new leader does not wait for grants of its predecessors */
    KM_LEASE_PLANT_NO_COVER,    /* a grant counts before its commit index is applied */
    KM_LEASE_PLANT_NO_BARRIER,  /* the lease counts before a barrier of the own term */
    KM_LEASE_PLANT_OWN_CLOCK,   /* a grant runs from its arrival, not from the stamp it echoes */
    KM_LEASE_PLANT_NO_GRACE,    /* a revocation does not wait for servers that use keys without a
                                   quorum */
    KM_LEASE_PLANT_LONG,        /* a lease of twice its span */
    KM_LEASE_PLANT_REMOVED,     /* grants of members that were removed are forgotten */
    KM_LEASE_PLANT_KEPT,        /* a lease is not dropped when the leadership is handed over */

    KM_REPLICA_PLANT_NO_ORIGIN,  /* exactly-once is forgotten */
    KM_REPLICA_PLANT_NO_BARRIER, /* proposals and reads before the own term's barrier */
    KM_REPLICA_PLANT_STALE_READ, /* reads answered by a leader without a lease */
    KM_REPLICA_PLANT_BUG_L, /* own snapshots whenever libraft wants one (bug L of io_private.h) */
    KM_REPLICA_PLANT_SHUT_OUT, /* members of the committed configuration are shut out by one that is
                                  not */
    KM_REPLICA_PLANT_NO_ERASURE, /* the log is compacted only when it is long */
    KM_REPLICA_PLANT_NO_ROUND,   /* a strict read is answered by the lease */
    KM_REPLICA_PLANT_NO_GOSSIP,  /* a server that missed changes is not told of newer members */
    KM_REPLICA_PLANT_BUG_S,      /* elections want room on the disks too (bug S of io_private.h) */
    KM_REPLICA_PLANT_EARLY_READ, /* a read does not wait until the leader's commit index is applied
                                    here */
    KM_REPLICA_PLANT_BUG_G, /* a lost snapshot is sent again after 30 s (bug G of io_private.h) */
    KM_REPLICA_PLANT_NO_MEMORY,   /* servers do not remember each other's disks */
    KM_REPLICA_PLANT_SLOW_MEMORY, /* ... or only what is said once a second */
    KM_REPLICA_PLANT_OLD_ANSWERS, /* each life of a server numbers its questions from 1 */
    KM_REPLICA_PLANT_BUG_P,       /* a leader removes itself (bug P of io_private.h) */
};

/* Returns whether the current simulation runs with this bug. Defined in tests/sim/server.c. */
bool km_is_planted(enum km_plant bug);

#define KM_PLANTED(bug) km_is_planted(bug)

#else

#define KM_PLANTED(bug) false

#endif

#endif
