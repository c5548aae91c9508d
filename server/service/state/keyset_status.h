/* SPDX-License-Identifier: Apache-2.0
 *
 * The state of HSM key set rotation. The background job publishes it, and status requests read it.
 * Any thread.
 */
#ifndef KM_SERVICE_STATE_KEYSET_STATUS_H
#define KM_SERVICE_STATE_KEYSET_STATUS_H

#include "common/util/error.h"

#include <stdint.h>

struct km_keyset_status;

struct km_keyset_report {
    unsigned n_peers_up;               /* other servers whose HSMs work */
    unsigned n_peers_down;             /* other servers whose HSMs do not, or that did not answer */
    uint64_t n_records_left;           /* records under an older key set */
    char warning[KM_ERROR_REASON_MAX]; /* a mismatch between key sets; may be empty */
};

/* Returns a status with an empty report, or NULL when out of memory. */
struct km_keyset_status *km_keyset_status_new(void);

/* Frees the status. NULL is allowed. */
void km_keyset_status_free(struct km_keyset_status *status);

/* Replaces the report with a copy of `report`. */
void km_keyset_status_publish(struct km_keyset_status *status,
                              const struct km_keyset_report *report);

/* Copies the last published report. */
void km_keyset_status_read(struct km_keyset_status *status, struct km_keyset_report *ret);

/* Sets the function that km_keyset_status_refresh calls; it must not block. NULL removes it. The
 * previous function is no longer running when this returns. */
void km_keyset_status_watch(struct km_keyset_status *status, void (*on_refresh)(void *arg),
                            void *arg);

/* Asks the job to examine the key sets now. Does not wait for it. */
void km_keyset_status_refresh(struct km_keyset_status *status);

#endif
