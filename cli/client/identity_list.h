/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches the cluster's list of identities, with the command's client. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"

#define IDENTITY_SHORT_KEY_LEN 8 /* bytes of a fingerprint that a text table shows */

/* The entries of all pages. They borrow from the replies. */
struct identity_list {
    Kmw__Reply **pages;
    size_t n_pages;
    const Kmw__IdentityInfo **entries;
    size_t n;
};

/* Fills the zeroed `ret` with the entries of the identity `only`, or of all if that is NULL. Call
 * identity_list_fini afterwards, also after a failure. Errors: as cluster_try_call. */
enum cli_exit identity_list_try_fetch(const char *only, struct identity_list *ret,
                                      struct km_error *error);

/* As identity_list_try_fetch, but logs the reason. */
enum cli_exit identity_list_fetch(const char *only, struct identity_list *ret);

/* True if the list shows that the key with the fingerprint `key` of `who` is revoked. */
bool identity_list_is_revoked(const struct identity_list *list, const char *who,
                              const uint8_t key[KM_TLS_KEY_LEN]);

/* Frees the list's content. */
void identity_list_fini(struct identity_list *list);
