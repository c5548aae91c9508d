/* SPDX-License-Identifier: Apache-2.0
 *
 * The part of rotation that belongs to `keymoot key revoke`. Main thread only.
 */
#ifndef KM_CLI_KEYS_KEY_ROTATE_H
#define KM_CLI_KEYS_KEY_ROTATE_H

#include "cli/client/key.h"

/* Asks for confirmation, and limits a version that is not current to processing old data. Unlike
 * the other changes of a key's state, this is open to clients. Logs errors. Returns CLI_OK or the
 * exit status, or exits. */
enum cli_exit key_retire_version(const struct key_selector *selector, unsigned version);

#endif
