/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses and prints identities. Functions that return enum cli_exit log the reason for a failure.
 * All exit the process if memory runs out. Main thread only.
 */
#pragma once

#include "cli/client/cluster.h"
#include "common/program/renewal/identity.h"

/* Parses ROLE/NAME. The cluster's name in `ret` is a placeholder. */
enum cli_exit identity_parse(const char *who, struct km_identity *ret);

/* For --passphrase: gives the new key of `who` one. Refuses NULL, a server and a client. */
enum cli_exit identity_use_passphrase(const char *who);

/* Prints what the cluster knows of the identity `only`, or of all if it is NULL. `*ret_n` is the
 * number of entries; a text table without any is not printed. */
enum cli_exit identity_print(const char *only, bool is_json, size_t *ret_n);

/* Adds each ROLE/NAME that the cluster knows to the object `names`: false if it is revoked. */
enum cli_exit identity_list_names(json_t *names);

/* Returns "suspended", "revoked" if all its known keys are, "active" if it has a key that is
 * neither, or else "" (static). Exits on failure. */
const char *identity_fetch_state(const char *who);

/* Prints the fingerprint of each key of `who` that is neither revoked nor expired. */
enum cli_exit identity_print_active_keys(const char *who);
