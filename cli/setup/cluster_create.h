/* SPDX-License-Identifier: Apache-2.0
 *
 * The steps of `cluster create` that `restore` also takes on a new machine. They log the reason for
 * a failure. Main thread.
 */
#pragma once

#include "cli/pki/pki.h"
#include "cli/setup/setup.h"

/* Marks the run as unfinished. Only a marked run may continue with existing credentials. */
enum cli_exit founder_mark_unfinished(const struct setup *setup);

/* Reads the CA in admin/pki into `ret`, which the caller frees, or creates it there. Writes
 * admin/ca.crt. */
enum cli_exit founder_open_ca(const struct setup *setup, struct km_issuer *ret);

/* Writes the server's certificates. Its key stays in memory until setup_finish can encrypt it. */
enum cli_exit founder_certify_server(struct setup *setup, const struct km_issuer *ca);

/* Writes the administrators' configurations in admin/, with this server, and the keys that they
 * lack. A restore adds no officer or auditor whose key was taken away. */
enum cli_exit founder_create_administrators(const struct setup *setup, const struct km_issuer *ca);

/* Encrypts the keys in admin/ if hardware protects the master key, which must exist. */
enum cli_exit founder_protect_administrators(const struct setup *setup);

/* Gives the caller a context for each configuration in admin/. */
void founder_add_contexts(const struct setup *setup);
