/* SPDX-License-Identifier: Apache-2.0
 *
 * The reads of the audit log that were recorded in it in the last ten minutes. Further pages of the
 * same read are not recorded, or else following the log would make it grow. Reads are the same if
 * they have the same certificate, source address, log and filter. Any thread.
 */
#ifndef KM_SERVICE_STATE_RECENT_READS_H
#define KM_SERVICE_STATE_RECENT_READS_H

#include "common/util/identity.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>

struct km_recent_reads;

/* Returns an empty set, or NULL if out of memory. */
struct km_recent_reads *km_recent_reads_new(void);

/* Frees the set. NULL is allowed. */
void km_recent_reads_free(struct km_recent_reads *reads);

/* True if the same read was added recently. */
bool km_recent_reads_has(struct km_recent_reads *reads, const struct km_identity *identity,
                         const Kmw__AuditRead *request);

/* Adds a read. If the set is full, it forgets the oldest one. */
void km_recent_reads_add(struct km_recent_reads *reads, const struct km_identity *identity,
                         const Kmw__AuditRead *request);

#endif
