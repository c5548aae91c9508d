/* SPDX-License-Identifier: Apache-2.0
 *
 * The private fields of libraft that only the simulator's checks read. See
 * server/raft/libraft_internals.h.
 */
#include "tests/sim/sim.h"

#include <stddef.h>

bool is_raft_closing(const struct raft *raft)
{
    return raft->legacy.closing;
}

void each_pending_request(const struct raft *raft,
                          void (*visit)(void *arg, raft_index index,
                                        const struct raft_apply *command),
                          void *arg)
{
    void *const *queue = raft->legacy.pending;

    /* The queue is a circular list, and the first pointer of a node leads to the next one. */
    for (void **node = queue[0]; node != queue; node = node[0]) {
        const struct raft_apply *request =
            (struct raft_apply *)((char *)node - offsetof(struct raft_apply, queue));

        visit(arg, request->index, request->type == RAFT_COMMAND ? request : NULL);
    }
}
