/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes master key files; secret_source.h reads them. Any thread.
 *
 * A server never destroys a key that has been in master_key. It replaces that file only while a
 * copy of the key is beside it, with a dot and the key's check value appended to the name.
 */
#pragma once

#include "common/util/file.h"
#include "common/seal/seal.h"
#include "common/seal/storage_key.h"

enum { KM_KEY_FILE_CURRENT, KM_KEY_FILE_NEXT, KM_KEY_FILES }; /* master_key, next_master_key */

/* What the monitor does in a rotation to a generated key (key_envelope.h), in this order. */
enum km_key_step {
    KM_KEY_STEP_OFFER,    /* replaces its ephemeral key pair, and returns the public key */
    KM_KEY_STEP_GENERATE, /* takes public keys, and returns a new key's envelope for each */
    KM_KEY_STEP_ACCEPT,   /* takes an envelope, and writes its key to next_master_key */
    KM_KEY_STEP_PROMOTE,  /* takes that key's check value, and moves the file to master_key */
    KM_KEY_STEP_TEST,     /* for any rotation: takes a key file's index, and tests its hardware */
    KM_KEY_STEP_ADMIT,    /* for a new server: km_admission_grant */
};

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

/* If the file of `source` is encrypted, proves that its hardware still decrypts it, whatever this
 * process has kept. Only root tests a TPM. Errors: as km_storage_key_decrypt. */
enum km_err km_master_key_test_hardware(const char *source, struct km_error *error) KM_CHECKED;

/* True if the key with this check value has a copy beside the file of `source`. Reads no file. */
bool km_master_key_has_copy(const char *source, const uint8_t check[KM_MASTER_CHECK_LEN]);

/* Runs one step of a rotation to a generated key, which gets the protection of master_key. The
 * caller may be hostile: it can neither learn nor choose a key. It frees `ret`, also after a
 * failure. KM_KEY_STEP_ACCEPT discards the key that it wrote before, unless that was promoted, so
 * the caller must know that the cluster cannot switch to that key any more.
 *
 * Errors: KM_ERR_ARG, KM_ERR_CRYPTO, KM_ERR_EXISTS (an operator has installed a key), KM_ERR_FULL,
 * KM_ERR_NOT_FOUND (no such generated key to promote), and those above. */
enum km_err km_master_key_step(char *const sources[KM_KEY_FILES], enum km_key_step step,
                               ProtobufCBinaryData data, struct km_secret *ret,
                               struct km_error *error) KM_CHECKED;
