/* SPDX-License-Identifier: Apache-2.0
 *
 * The built-in back end: keys are sealed under the master key (seal.h) and used with OpenSSL.
 */
#pragma once

#include "server/backend/backend.h"

/* Opens the back end; close it with ops->close. On success `master_key` (KM_MASTER_KEY_LEN bytes)
 * is wiped and freed. Errors: KM_ERR_ARG (the key's length), KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_builtin_open(struct km_secret *master_key, struct km_backend **ret) KM_CHECKED;

/* As km_builtin_open, with the key from the first of the `sources` that has one. The back end
 * borrows `cluster` and the sources. Errors: also those of km_master_key_read for the first source.
 */
enum km_err km_builtin_open_files(const char *cluster, char *const sources[KM_KEY_FILES],
                                  struct km_backend **ret, struct km_error *error) KM_CHECKED;

/* Checks that the key in `object` can be unsealed and loaded. It stays in the key cache. `backend`
 * must come from km_builtin_open. Any thread. */
enum km_backend_result km_builtin_check_key(struct km_backend *backend, const Kml__Object *object,
                                            struct km_error *error);

/* As km_backend_reveal, but the plaintext is never outside locked memory. `backend` must come from
 * km_builtin_open. Any thread. */
enum km_backend_result km_builtin_unseal(struct km_backend *backend, const Kml__Object *object,
                                         struct km_secret *ret, struct km_error *error);
