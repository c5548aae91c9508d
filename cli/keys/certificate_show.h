/* SPDX-License-Identifier: Apache-2.0
 *
 * The rows of `keymoot certificate list`. Main thread.
 */
#ifndef KM_CLI_KEYS_CERTIFICATE_SHOW_H
#define KM_CLI_KEYS_CERTIFICATE_SHOW_H

#include "cli/client/key.h"

/* Creates a table for certificate_table_add. Free it with cli_table_free. */
struct cli_table *certificate_table_new(bool has_tokens);

/* Adds a row and returns true, unless `object` is not X.509 or is an issuer in a key's chain.
 * `token` is a label if the table has tokens, and otherwise NULL. */
bool certificate_table_add(struct cli_table *table, const char *token, const Kmw__KeyInfo *object);

#endif
