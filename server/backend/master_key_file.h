/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes master key files; secret_source.h reads them. Any thread.
 *
 * A server never destroys a master key. It replaces a file only while a copy of the key is beside
 * master_key, with a dot and the key's check value appended to that name.
 */
#ifndef KM_BACKEND_MASTER_KEY_FILE_H
#define KM_BACKEND_MASTER_KEY_FILE_H

#include "common/util/file.h"
#include "server/backend/backend.h"
#include "server/backend/storage_key.h"

#define KM_MASTER_SEED_LEN 32

/* Writes a file with `key`, or with a new key if that is NULL, encrypted under `storage`. Errors:
 * those of km_file_write and km_storage_seal. */
enum km_err km_master_key_write(const char *path, const struct km_secret *key,
                                const struct km_storage_key *storage, enum km_file_policy policy,
                                struct km_error *error) KM_CHECKED;

/* Gives `protection` to the files of both `sources` and to the copies beside them, one file at a
 * time, and proves that each can be decrypted. It logs and skips copies that the hardware fails to
 * decrypt. With `renews`, files that have this protection already get a new storage key too.
 * `*ret_was_plain` is set if a plain file was encrypted. Errors: KM_ERR_BUSY, KM_ERR_CONF,
 * KM_ERR_DENIED, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_master_key_protect(char *const sources[KM_KEY_FILES], enum km_protection protection,
                                  bool renews, bool *ret_was_plain,
                                  struct km_error *error) KM_CHECKED;

/* Gives the TLS key in `path` the protection that the master key in `sources` has, and proves that
 * it can be decrypted. Errors: KM_ERR_TLS, and those of km_master_key_protect. */
enum km_err km_tls_key_protect(char *const sources[KM_KEY_FILES], const char *path,
                               struct km_error *error) KM_CHECKED;

/* If the file of `source` is encrypted under an HSM, proves that the HSM still decrypts it,
 * whatever this process has kept. Errors: as km_storage_key_decrypt. */
enum km_err km_master_key_test_hsm(const char *source, struct km_error *error) KM_CHECKED;

/* True if the key with this check value has a copy beside the file of `source`. Reads no file. */
bool km_master_key_has_copy(const char *source, const uint8_t check[KM_MASTER_CHECK_LEN]);

/* Derives a key from the one in master_key and `seed`, and writes it to next_master_key with the
 * same protection. The caller may be hostile: it learns nothing about either key. Errors:
 * KM_ERR_EXISTS (an operator has installed a key there), KM_ERR_FULL, and those above. */
enum km_err km_master_key_generate(char *const sources[KM_KEY_FILES],
                                   const uint8_t seed[KM_MASTER_SEED_LEN],
                                   struct km_error *error) KM_CHECKED;

/* Moves next_master_key to master_key, if km_master_key_generate has written it and its check value
 * is `check`. Errors: KM_ERR_NOT_FOUND otherwise, and those above. */
enum km_err km_master_key_promote(char *const sources[KM_KEY_FILES],
                                  const uint8_t check[KM_MASTER_CHECK_LEN],
                                  struct km_error *error) KM_CHECKED;

#endif
