/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs and completes the members of a batch.
 */
#ifndef KM_SERVICE_BATCH_H
#define KM_SERVICE_BATCH_H

struct km_batch;

/* Reports that one member has finished. After the last one, it replies to the batch and frees it
 * with all its members. Any thread. */
void km_batch_gather(struct km_batch *batch);

#endif
