/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps what searches have computed from closed segments, in at most 32 MiB of the process's
 * memory, and the readers with which they will continue. Any thread.
 */
#pragma once

#include "common/audit/reader.h"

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

/* Takes over a reader of `dir` that has read all records before `from`, for the page that continues
 * from there to `to`. A new reader would have to decompress the segment from its start. */
void km_audit_cache_put_reader(const char *dir, uint64_t from, uint64_t to,
                               struct km_audit_reader *reader);

/* Returns the reader that was put with these arguments, which the caller closes, or NULL. */
struct km_audit_reader *km_audit_cache_take_reader(const char *dir, uint64_t from, uint64_t to);

/* Closes the readers that have waited for some seconds. Call it regularly. */
void km_audit_cache_expire_readers(void);
