/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers which key a label has named. An entry is only a guess: it counts once a server has
 * confirmed that the token and the policy still have its Reply.token_version. Any thread.
 */
#pragma once

#include "libclient/login.h"

#include <stdatomic.h>

/* The result of a search. It never changes. */
struct found_key {
    Kmw__Reply *reply;
    const Kmw__Object *object; /* points into `reply` */

    const struct login *login;
    uint64_t generation; /* of the login, from before the search */
    atomic_uint n_references;
};

/* Takes `reply`, also on failure. Returns the first reference, or NULL if memory runs out. */
struct found_key *found_key_new(const struct login *login, uint64_t generation, Kmw__Reply *reply,
                                const Kmw__Object *object);

/* Releases a reference. Accepts NULL. */
void found_key_unref(struct found_key *key);

/* Returns a reference to the key of `class` (CKO_*) that had `label`, or NULL. */
struct found_key *key_cache_get(const struct login *login, uint64_t class, const char *label);

/* Remembers `key` with a reference of its own, if it has that class and label. */
void key_cache_put(struct found_key *key, uint64_t class, const char *label);

/* Makes key_cache_get return NULL for a minute, because a server is too old to confirm entries. */
void key_cache_suspend(void);
