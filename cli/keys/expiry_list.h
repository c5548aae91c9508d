/* SPDX-License-Identifier: Apache-2.0
 *
 * The rows of `keymoot certificate list --expiring`. Main thread only.
 */
#pragma once

#include "cli/client/key.h"

/* A zeroed struct is empty. The process exits if memory runs out. */
struct expiry_list {
    uint64_t before_ms; /* later expiries are left out; 0: none is */

    struct expiry *rows;
    size_t n;
    char **gaps; /* what the list does not cover, and why */
    size_t n_gaps;
};

/* Adds the certificate `object` of a token, unless nothing depends on it any more. */
void expiry_list_add_certificate(struct expiry_list *list, const char *token,
                                 const Kmw__KeyInfo *object);

/* Adds the CAs, the servers and the identities, and a gap for each that the caller cannot see.
 * Returns CLI_OK, or the status of a request that has failed for another reason than a denial. */
enum cli_exit expiry_list_add_cluster(struct expiry_list *list);

/* Records what the list lacks. The text follows "Not covered: ". */
void expiry_list_add_gap(struct expiry_list *list, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Prints the rows, soonest first, and then the gaps. */
void expiry_list_print(struct expiry_list *list);

/* Frees the list's content. */
void expiry_list_fini(struct expiry_list *list);
