/* SPDX-License-Identifier: Apache-2.0
 *
 * Replicated tables that map byte strings to protobuf messages; tables.def lists them. Entries are
 * ordered by the length of their keys, and then by their bytes. The commands that write to a table
 * must limit its size. These functions read; state/state.h has those for commands. Any thread.
 */
#pragma once

#include "server/store/store.h"

enum km_table {
#define KM_TABLE(id, number, message) KM_TABLE_##id,
#include "server/store/tables.def"
#undef KM_TABLE
    KM_N_TABLES
};

/* Visits an entry, which is borrowed for the call. Returns false to stop. */
typedef bool km_table_visit_fn(void *arg, ProtobufCBinaryData key, const void *value);

/* Returns a copy of the value of `key`, or NULL if there is none. The caller frees it with
 * protobuf_c_message_free_unpacked(value, NULL). */
void *km_store_table_get(struct km_store *store, enum km_table table, const void *key,
                         size_t key_len);

/* Calls `visit` for the entry `key` and returns its result; returns false if there is none. `visit`
 * runs under the store's read lock, so it must be quick and must not call the store. */
bool km_store_table_peek(struct km_store *store, enum km_table table, const void *key,
                         size_t key_len, km_table_visit_fn *visit, void *arg);

/* Calls `visit` for each entry in order, under the same conditions. The lock is released every 256
 * entries, so a longer table may change during the call. */
void km_store_table_each(struct km_store *store, enum km_table table, km_table_visit_fn *visit,
                         void *arg);

/* A counter, local to this process, that grows whenever the table may have changed. Lock-free. A
 * caller that caches entries reads the counter first. */
uint64_t km_store_table_version(const struct km_store *store, enum km_table table);
