/* SPDX-License-Identifier: Apache-2.0
 *
 * Planted bugs: each one disables a safety rule, to show that the simulator's checks notice
 * (tests/sim/mutants.def).
 *
 * The simulator compiles its own copy of this directory with KM_SIMULATOR defined. In all other
 * objects KM_MUTANT() is the constant false, so installed programs have no switch that could
 * enable a bug. tests/sim/no-mutants-installed inspects the binaries.
 */
#ifndef KM_RAFT_MUTANT_H
#define KM_RAFT_MUTANT_H

#include <stdbool.h>

#ifdef KM_SIMULATOR

enum km_mutant {
    KM_MUTANT_NONE,

    KM_MUTANT_BUG_A, /* InstallSnapshot with libraft's wrong last_term */
    KM_MUTANT_BUG_B, /* AppendEntries are not split at membership entries */
    KM_MUTANT_BUG_N, /* entries that were compacted away are taken again */
    KM_MUTANT_BUG_O, /* the commit index may go back */
    KM_MUTANT_BUG_Q, /* a membership entry hides that the one before it is committed */
    KM_MUTANT_BUG_M, /* a sole voter leads in the term that it finds */
    KM_MUTANT_BUG_C, /* an InstallSnapshot is not held while an own snapshot is written */
    KM_MUTANT_BUG_E, /* a snapshot is read and sent whenever libraft asks */
    KM_MUTANT_BUG_T, /* a refused candidate does not learn the newer term */
    KM_MUTANT_BUG_U, /* a server that waits for a snapshot may hear nothing meanwhile */
    KM_MUTANT_WAIT_FOR_LOST_RECEIVER, /* a snapshot's receiver that is gone is waited for */
    KM_MUTANT_EARLY_VOTE,             /* a vote is given although the leader was just heard */

    KM_MUTANT_NO_MAJORITY,        /* the lease runs from any one echo */
    KM_MUTANT_NO_LEASE_WAIT,      /* a revocation does not wait for older grants */
    KM_MUTANT_NO_ELECTION_WAIT,   /* a new leader does not wait for grants of its predecessors */
    KM_MUTANT_EARLY_GRANT,        /* a grant counts before its commit index is applied */
    KM_MUTANT_LEASE_NO_BARRIER,   /* the lease counts before a barrier of the own term */
    KM_MUTANT_GRANT_FROM_ARRIVAL, /* a grant runs from its arrival, not from the stamp it echoes */
    KM_MUTANT_NO_GRACE,           /* a revocation does not wait for servers that use keys without a
                                          quorum */
    KM_MUTANT_LONG_LEASE,         /* a lease of twice its span */
    KM_MUTANT_REMOVED_GRANTS,     /* grants of members that were removed are forgotten */
    KM_MUTANT_KEPT_LEASE,         /* a lease is not dropped when the leadership is handed over */

    KM_MUTANT_NO_ORIGIN,  /* exactly-once is forgotten */
    KM_MUTANT_NO_BARRIER, /* proposals and reads before the own term's barrier */
    KM_MUTANT_STALE_READ, /* reads answered by a leader without a lease */
    KM_MUTANT_BUG_L,      /* own snapshots whenever libraft wants one (bug L of io_private.h) */
    KM_MUTANT_DROP_COMMITTED_MEMBERS, /* members of the committed configuration are shut out by one
                                  that is not */
    KM_MUTANT_NO_ERASURE,             /* the log is compacted only when it is long */
    KM_MUTANT_NO_ROUND,               /* a strict read is answered by the lease */
    KM_MUTANT_NO_GOSSIP,  /* a server that missed changes is not told of newer members */
    KM_MUTANT_BUG_S,      /* elections want room on the disks too (bug S of io_private.h) */
    KM_MUTANT_EARLY_READ, /* a read does not wait until the leader's commit index is applied
                                    here */
    KM_MUTANT_BUG_G,      /* a lost snapshot is sent again after 30 s (bug G of io_private.h) */
    KM_MUTANT_NO_PEER_WATERMARKS,   /* servers do not remember each other's disks */
    KM_MUTANT_SLOW_PEER_WATERMARKS, /* ... or only what is said once a second */
    KM_MUTANT_STALE_REPLIES,        /* each life of a server numbers its questions from 1 */
    KM_MUTANT_BUG_P,                /* a leader removes itself (bug P of io_private.h) */
};

/* Returns whether the current simulation runs with this bug. Defined in tests/sim/server.c. */
bool km_mutant_is_active(enum km_mutant bug);

#define KM_MUTANT(bug) km_mutant_is_active(bug)

#else

#define KM_MUTANT(bug) false

#endif

#endif
