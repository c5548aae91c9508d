/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a token, for `token create` and `identity invite --create-token`. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/util/secret.h"

struct new_token {
    const char *label;
    const char *owner;
    struct km_secret so_pin; /* empty: one that nobody knows */
    struct km_secret user_pin;
    uint64_t slot; /* set by new_token_create */
};

/* Has the cluster create `token`, and reports that to `messages`. Logs a failure. */
enum cli_exit new_token_create(struct new_token *token, FILE *messages);

/* Frees the PINs. */
void new_token_fini(struct new_token *token);
