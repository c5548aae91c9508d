/* SPDX-License-Identifier: Apache-2.0
 *
 * Sorts any number of keys by key_compare in bounded memory. The process exits if memory runs out
 * or a temporary file fails. Main thread.
 */
#ifndef KM_CLI_KEYS_KEY_SORTER_H
#define KM_CLI_KEYS_KEY_SORTER_H

#include "cli/client/key.h"

/* A zeroed struct is an empty sorter. */
struct key_sorter {
    Kmw__KeyInfo **keys; /* those that are in no file */
    size_t n_keys;
    bool is_sorted;
    struct key_run *runs;
    size_t n_runs;
};

/* Adds a copy of `key`. Add all keys before taking the first. */
void key_sorter_add(struct key_sorter *sorter, const Kmw__KeyInfo *key);

/* Returns the next key, which the caller frees. At the end, frees the sorter's memory, leaves it
 * empty and returns NULL. */
Kmw__KeyInfo *key_sorter_take(struct key_sorter *sorter);

#endif
