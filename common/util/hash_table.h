/* SPDX-License-Identifier: Apache-2.0
 *
 * Hash tables. Include this header instead of <uthash.h>.
 *
 * By default uthash calls exit() when it cannot allocate memory. That must not happen in a server
 * or in an application that loaded the module, so it is configured here to report the failure:
 *
 *     HASH_ADD(hh, table, id, sizeof entry->id, entry);
 *     if (!KM_HASH_WAS_ADDED(entry))
 *         return KM_ERR_NOMEM;
 *
 * After a failed insertion the table is unchanged and the caller still owns the entry.
 *
 * Tables are not thread-safe. Keys are compared as bytes, so zero the padding of a struct key. The
 * hash function is not keyed: if a peer can choose the keys, bound the number of entries.
 */
#pragma once

#ifdef UTHASH_H
#error "include common/util/hash_table.h instead of uthash.h"
#endif

#define HASH_NONFATAL_OOM 1
#include <uthash.h>

/* True if the preceding HASH_ADD of `entry` succeeded. The entry's UT_hash_handle is named hh. */
#define KM_HASH_WAS_ADDED(entry) ((entry)->hh.tbl != NULL)
