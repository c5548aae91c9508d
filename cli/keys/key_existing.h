/* SPDX-License-Identifier: Apache-2.0
 *
 * Compares a key of the token with the one that a repeated command asks for. Main thread.
 */
#ifndef KM_CLI_KEYS_KEY_EXISTING_H
#define KM_CLI_KEYS_KEY_EXISTING_H

#include "cli/client/key.h"

/* Returns CLI_OK if the secret or private key `stored` has the attributes of `key`, and otherwise
 * CLI_CONFLICT or the status of a failed request, after logging the reason. Needs a client. */
enum cli_exit key_check_existing(struct login *login, const struct new_key *key,
                                 const Kmw__KeyInfo *stored);

#endif
