/* SPDX-License-Identifier: Apache-2.0
 *
 * The objects that this server has used and whose last use the store does not show yet. A
 * background job writes them to the log, so that no request waits for it. Any thread.
 */
#ifndef KM_SERVICE_STATE_LAST_USE_H
#define KM_SERVICE_STATE_LAST_USE_H

#include "server/service/state/state.h"

struct km_last_use_queue;

/* Returns an empty queue, or NULL when out of memory. */
struct km_last_use_queue *km_last_use_queue_new(void);

/* Frees the queue. NULL is allowed. */
void km_last_use_queue_free(struct km_last_use_queue *queue);

/* Queues a use of the token object `id`, unless one was recorded within the last hour. If the queue
 * is full, or half full and `who` has added its share, the use is not recorded. */
void km_last_use_note(struct km_service *service, const char *who, const uint8_t id[KM_ID_LEN]);

/* Writes the oldest queued uses to the log, in one entry. They stay queued if that fails. Blocks.
 * Only one thread may call this. */
void km_last_use_commit(struct km_service *service);

#endif
