/* SPDX-License-Identifier: Apache-2.0
 *
 * The review of a restored or recovered cluster. Its state may lack revocations, so it serves
 * nobody until `keymoot cluster review` has repeated them. Any thread.
 */
#pragma once

#include "server/store/store.h"

#define KM_REVIEW_PENDING                                                            \
    "the cluster was restored or recovered, and serves no client until it has been " \
    "reviewed" KM_REMEDY "as root on a server, run `keymoot cluster review`"

enum km_review_stage {
    KM_REVIEW_NONE,           /* the cluster is open */
    KM_REVIEW_CLOSED,         /* even an administrator may have been revoked */
    KM_REVIEW_ADMINISTRATORS, /* only clients still wait */
};

/* Returns whom the cluster serves. */
enum km_review_stage km_store_review_stage(struct km_store *store);

/* Closes the cluster, and withdraws the invitations of clients. Raises the feature level to the one
 * that knows reviews, so that no server that would ignore it can join. Call it before
 * km_store_end_history, while no server uses the store. */
void km_store_begin_review(struct km_store *store);
