/* SPDX-License-Identifier: Apache-2.0
 *
 * Divides a transient resource of this server (connections, bytes, queue entries) between
 * identities. Each class of identities has its own capacity. Within a class, an identity may hold
 * no more than is still free: one identity gets about half, a second one half of the rest, and so
 * on (Choudhury and Hahne, "Dynamic queue length thresholds", 1998). Any thread.
 */
#pragma once

#include "common/util/identity.h"

#include <stdbool.h>
#include <stddef.h>

enum km_share_class {
    KM_SHARE_APPLICATIONS,   /* every role not named below */
    KM_SHARE_ADMINISTRATORS, /* operators and officers */
    KM_SHARE_SERVERS,
    KM_SHARE_CLASSES,
};

struct km_fair_share;

/* The class whose capacity `identity` uses. */
enum km_share_class km_share_class_of(const struct km_identity *identity);

/* The sharing rule: whether an identity that has `used` units may take `amount` more while its
 * class has `available` units free. */
bool km_fair_share_allows(size_t used, size_t amount, size_t available);

/* A resource with `capacity` units for applications and another `reserve` units for each other
 * class. Returns NULL when out of memory. */
struct km_fair_share *km_fair_share_new(size_t capacity, size_t reserve);

/* Frees `share`, of which every unit must have been released. NULL is allowed. */
void km_fair_share_free(struct km_fair_share *share);

/* Charges `amount` units to `identity`. Returns false, and charges nothing, if that would exceed
 * the identity's share or memory runs out. An amount of 0 always succeeds. */
bool km_fair_share_acquire(struct km_fair_share *share, const struct km_identity *identity,
                           size_t amount) KM_CHECKED;

/* As km_fair_share_acquire, but waits up to `timeout_ms` for the units. Released units go to the
 * callers that have waited longest among those whose share allows it. */
bool km_fair_share_acquire_wait(struct km_fair_share *share, const struct km_identity *identity,
                                size_t amount, unsigned timeout_ms) KM_CHECKED;

/* Returns `amount` units that `identity` has acquired. */
void km_fair_share_release(struct km_fair_share *share, const struct km_identity *identity,
                           size_t amount);
