/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs and completes the members of a batch.
 */
#ifndef KM_SERVICE_OPS_BATCH_H
#define KM_SERVICE_OPS_BATCH_H

#include <stddef.h>

struct km_batch;
struct km_call;

/* Executes up to KM_BACKEND_BATCH_MAX authorized, quick uses of built-in keys with one call to the
 * back end, and sets their replies. */
void km_batch_use_keys(struct km_call *const *calls, size_t n);

/* Reports that one member has finished. After the last one, it replies to the batch and frees it
 * with all its members. Any thread. */
void km_batch_gather(struct km_batch *batch);

#endif
