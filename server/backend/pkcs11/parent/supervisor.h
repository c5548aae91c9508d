/* SPDX-License-Identifier: Apache-2.0
 *
 * The server's side of the child process: starts it, asks after the HSM's health, ends it when it
 * or the HSM is gone, and starts the next one. While the HSM is up, callers borrow socket pairs.
 *
 *     STARTING ──── opened, logged in ────► UP ◄──────────────┐
 *        │                                   │ dead, hung,    │ opened,
 *        │ cannot be reached                 │ sick, slow     │ logged in
 *        └──────────────► AWAY ◄─────────────┘ ───────────────┘
 *                          │ the PIN is refused, or a login that never worked ended the process
 *                          └────► STOPPED
 */
#ifndef KM_BACKEND_PKCS11_PARENT_SUPERVISOR_H
#define KM_BACKEND_PKCS11_PARENT_SUPERVISOR_H

#include "server/backend/pkcs11/ipc/hsm.pb-c.h"
#include "server/backend/pkcs11/parent/hsm.h"

struct km_keeper;

/* Copies `conf` and starts the keeper's thread. Errors: KM_ERR_NOMEM, KM_ERR_IO. */
enum km_err km_keeper_new(const struct km_hsm_conf *conf, struct km_keeper **ret) KM_CHECKED;
/* See km_hsm_interrupt. */
void km_keeper_interrupt(struct km_keeper *keeper);
/* No call may be under way. */
void km_keeper_free(struct km_keeper *keeper);

/* One call; any thread. NULL: the HSM is away, busy or did not answer in time; `error`
 * says why. The answer is malloc'ed: km_keeper_release wipes and frees it. */
Kmh__Answer *km_keeper_call(struct km_keeper *keeper, const Kmh__Call *call,
                            struct km_error *error);
void km_keeper_release(Kmh__Answer *answer);
/* The same without waiting: `heard` gets the answer, which becomes its own, on a thread that hears
 * all of them and may not be held up (post.c).
 * False: it was not sent. So it is when too many are under way, and when it would be the only one,
 * since a thread that waits for nothing else hears sooner; unless `is_one_of_many`. */
typedef void km_heard_fn(void *arg, Kmh__Answer *answer);
bool km_keeper_post(struct km_keeper *keeper, const Kmh__Call *call, bool is_one_of_many,
                    km_heard_fn *heard, void *arg);
/* Whether the process is well and has nothing to do. */
bool km_keeper_is_at_rest(struct km_keeper *keeper);
/* Returns once nobody waits for such an answer. */
void km_keeper_settle(struct km_keeper *keeper);

void km_keeper_status(struct km_keeper *keeper, struct km_hsm_status *ret);
/* What the HSM does with a mechanism, as it was when it was last reached; false: nothing. */
bool km_keeper_offers(struct km_keeper *keeper, CK_MECHANISM_TYPE type, CK_MECHANISM_INFO *ret);

#endif
