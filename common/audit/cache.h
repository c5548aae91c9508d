/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps what searches have computed from closed segments, in at most 32 MiB of the process's
 * memory. Any thread.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Some records of one log in one file. Any change of the file gives it another key. */
struct km_audit_cache_key {
    uint64_t server;
    uint64_t first;
    uint64_t last;
    uint64_t device;
    uint64_t inode;
    uint64_t size;
    uint64_t changed_ns;
};

/* Completes `key` for the segment key->first in `dir`. Returns false if it cannot find the file. */
bool km_audit_cache_identify(const char *dir, struct km_audit_cache_key *key);

/* Returns a copy of the value, which the caller frees, or NULL. */
void *km_audit_cache_get(const struct km_audit_cache_key *key);

/* Stores a copy of `value`, if there is room. */
void km_audit_cache_put(const struct km_audit_cache_key *key, const void *value, size_t len);
