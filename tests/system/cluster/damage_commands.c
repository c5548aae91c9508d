/* SPDX-License-Identifier: Apache-2.0
 *
 * A library that is preloaded into keymootd. It damages each command on its way into the log, so
 * that the server has a fatal error as soon as it leads.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <raft.h>
#include <string.h>

int raft_apply(struct raft *raft, struct raft_apply *request, const struct raft_buffer commands[],
               const unsigned n, raft_apply_cb cb)
{
    __typeof__(&raft_apply) real = dlsym(RTLD_NEXT, "raft_apply");

    memset(commands[0].base, 0xff, commands[0].len);
    return real(raft, request, commands, n, cb);
}
