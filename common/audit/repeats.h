/* SPDX-License-Identifier: Apache-2.0
 *
 * A table with one value for each record and its repeats: the records that differ from it only in
 * their time, their request's id and their place in the log. Most records are repeats, so that what
 * is costly to learn about them is learned once. One thread at a time.
 */
#pragma once

#include <stddef.h>

/* Starts zeroed, except for `value_size`. */
struct km_audit_repeats {
    size_t value_size;

    struct km_audit_repeat *entries;
    size_t bytes;  /* of the entries */
    char *content; /* room for that of one record */
};

/* Returns the value for the valid record in `line`, borrowed until the next call, or NULL if memory
 * runs out. A new value is zeroed. A table that has grown too large forgets all its values. */
void *km_audit_repeats_find(struct km_audit_repeats *table, const char *line, size_t len);

/* Frees the entries. */
void km_audit_repeats_fini(struct km_audit_repeats *table);
