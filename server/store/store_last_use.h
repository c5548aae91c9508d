/* SPDX-License-Identifier: Apache-2.0
 *
 * When each object was last used. This is a hint for people; no decision depends on it. Any thread.
 */
#ifndef KM_STORE_STORE_LAST_USE_H
#define KM_STORE_STORE_LAST_USE_H

#include "server/store/store.h"

#define KM_USES_PER_COMMAND 1024 /* ids in one kml.ObjectsUsed */

/* Returns the cluster time at which a use of the object `id` was last recorded, or 0. */
uint64_t km_store_last_use_ms(struct km_store *store, const uint8_t id[KM_ID_LEN]);

#endif
