/* SPDX-License-Identifier: Apache-2.0
 *
 * Questions to the child process whose answers nobody waits for. All of them go through one socket
 * pair: whichever thread there has finished one takes the next, without a sleep between the two,
 * and one thread here hears all answers.
 */
#ifndef KM_BACKEND_PKCS11_IPC_ASYNC_QUEUE_H
#define KM_BACKEND_PKCS11_IPC_ASYNC_QUEUE_H

#include "server/backend/pkcs11/parent/supervisor.h"

struct km_post;

/* A question under way; all of this is the sender's. */
struct km_letter {
    km_heard_fn *heard;
    void *arg;
    unsigned generation; /* the keeper's */
};

/* For `max` letters at once, 256 at most. `heard`: the answer came, which is the callee's then, or
 * none ever will (NULL, with KM_ERR_CLOSED or KM_ERR_BUSY). `tick` is called four times a second
 * and told whether a request is overdue; if it returns true, all pending requests end with
 * KM_ERR_BUSY. Both on the post's thread. NULL: no memory, or no thread. */
struct km_post *km_post_new(unsigned max,
                            void (*heard)(void *arg, const struct km_letter *letter,
                                          enum km_err err, Kmh__Answer *answer),
                            bool (*tick)(void *arg, bool is_late), void *arg);
/* NULL is fine. */
void km_post_free(struct km_post *post);

/* Takes `fd`, this side of the pair. One process at a time. */
void km_post_open(struct km_post *post, int fd);
/* Returns once all letters were heard; fine if it is not open. */
void km_post_close(struct km_post *post);

/* Any thread; never waits. False: it is not open, its answers are too many to wait for, or the
 * call is too long; the caller has to ask in another way. */
bool km_post_send(struct km_post *post, const struct km_letter *letter, const Kmh__Call *call,
                  unsigned patience_ms);
/* Whether any letter is under way. */
bool km_post_is_busy(struct km_post *post);
/* Returns once none is. */
void km_post_settle(struct km_post *post);

#endif
