/* SPDX-License-Identifier: Apache-2.0
 *
 * Serializes the PIN attempts of one identity at one token, and remembers a failed attempt until
 * the log has counted it. Any thread.
 */
#pragma once

#include "server/auth/login.h"

/* A wrong PIN that the log may not have counted yet. */
struct km_pin_failure {
    bool is_pending;
    uint64_t user_type;
    uint64_t instance;   /* of the token */
    uint64_t generation; /* of the PIN */
    uint8_t attempt[KM_ATTEMPT_LEN];
};

struct km_pin_locks;

/* Returns an empty set of locks. NULL: out of memory. */
struct km_pin_locks *km_pin_locks_new(void);

/* Frees the set. No lock may be held. Accepts NULL. */
void km_pin_locks_free(struct km_pin_locks *locks);

/* Takes the lock for `identity` and `token`, waiting until `deadline_ms` (km_now_ms). `*ret` is the
 * failure that the previous holder left. Errors: KM_ERR_BUSY (timeout), KM_ERR_NOMEM. */
enum km_err km_pin_lock(struct km_pin_locks *locks, const char *identity,
                        const uint8_t token[KM_ID_LEN], int64_t deadline_ms,
                        struct km_pin_failure *ret) KM_CHECKED;

/* Releases the lock, and keeps a copy of `failure` for the next holder if it is pending. */
void km_pin_unlock(struct km_pin_locks *locks, const char *identity, const uint8_t token[KM_ID_LEN],
                   const struct km_pin_failure *failure);
