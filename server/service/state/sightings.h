/* SPDX-License-Identifier: Apache-2.0
 *
 * The certificates that this server has seen and that the store does not list yet. A background
 * job writes them to the log, so that no request waits for it. Any thread.
 */
#ifndef KM_SERVICE_STATE_SIGHTINGS_H
#define KM_SERVICE_STATE_SIGHTINGS_H

#include "server/service/state/state.h"

struct km_sightings;

/* Returns an empty queue, or NULL when out of memory. */
struct km_sightings *km_sightings_new(void);

/* Frees the queue. NULL is allowed. */
void km_sightings_free(struct km_sightings *sightings);

/* Queues a copy of `identity` if its certificate is new. If the queue is full, a later request
 * does. Servers are left out; the membership lists them. */
void km_sightings_note(struct km_service *service, const struct km_identity *identity);

/* Writes the certificates that this server has seen for the first time to the log. Blocks. */
void km_service_record_sightings(struct km_service *service);

#endif
