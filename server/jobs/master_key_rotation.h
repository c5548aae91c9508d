/* SPDX-License-Identifier: Apache-2.0
 *
 * Periodic work on the master key: choosing it in a new cluster, reporting a wrong one, resealing
 * the records after a rotation, and retiring old keys when they expire.
 */
#ifndef KM_JOBS_MASTER_KEY_ROTATION_H
#define KM_JOBS_MASTER_KEY_ROTATION_H

#include "server/service/service.h"

/* Private to km_master_key_task_run; starts zeroed. Times are from km_now_ms. */
struct km_master_key_task {
    int64_t next_read_ms; /* 0: the key files were never read */
    const char *logged_fault;
    bool was_only_in_memory;
    int64_t next_count_ms; /* when a follower next looks whether resealing makes progress */
    uint64_t last_count;
    bool has_taken_over;
};

/* Does a bounded amount of work and returns the milliseconds until the next call is due. Blocks. */
unsigned km_master_key_task_run(struct km_service *service, struct km_master_key_task *task);

/* Counts the records sealed under any master key but that of `state`. Any thread. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_master_key_count_outdated(struct km_service *service,
                                         const Kml__MasterKeyState *state,
                                         uint64_t *ret) KM_CHECKED;

#endif
