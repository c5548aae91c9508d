/* SPDX-License-Identifier: Apache-2.0
 *
 * The last use of keys on all servers. Main thread.
 */
#pragma once

#include "cli/client/key.h"

struct last_use {
    uint64_t time_ms; /* of any of the objects; 0: none is known */
    char doubt[256];  /* why there may have been a later use; empty if the time is exact */
};

/* Asks every server when it last used the `n` keys or secrets in `objects`, which `source` has
 * listed, and updates their `last_use_ms`. Exits if the cluster does not name its servers. */
struct last_use last_use_fetch(const struct key_source *source, Kmw__KeyInfo *const *objects,
                               size_t n);

/* Likewise for version `number` of a key or secret, or for all its versions if that is 0. */
struct last_use last_use_fetch_versions(struct login *login, const Kmw__KeyShowReply *show,
                                        unsigned number);

/* Prints the time, and any doubt about it, to `out` and to the command's result. */
void last_use_print(FILE *out, const struct last_use *use);
