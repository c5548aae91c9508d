/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the master key and HSM PINs from the sources that the configuration names. Files must not
 * be accessible to other users. Error messages never contain what was read. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/util/secret.h"
#include "common/seal/storage_key.h"

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stdint.h>

/* Reads the master key into `ret`, which the caller frees. `source` is one of:
 *
 *     file:PATH             64 hexadecimal digits, which may be encrypted (storage_key.h)
 *     credential:NAME       the same, in systemd's $CREDENTIALS_DIRECTORY
 *     passphrase-file:PATH  a passphrase, from which scrypt derives a key for `cluster`
 *
 * Errors: KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM, KM_ERR_CRYPTO, KM_ERR_BUSY (the HSM or TPM
 * failed). */
enum km_err km_master_key_read(const char *source, const char *cluster, struct km_secret *ret,
                               struct km_error *error) KM_CHECKED;

/* Like km_master_key_read, for the key with the check value `wanted`. A passphrase's key depends on
 * a byte order mark and a CR in its file, so if it is another key, this tries the passphrase with
 * and without them. If none fits, or `wanted` is empty, it returns the key of the file as it is. */
enum km_err km_master_key_find(const char *source, const char *cluster, ProtobufCBinaryData wanted,
                               struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Reads `source` or, if that fails, `next_source`, which may be the only one around a rotation.
 * `*ret_is_next` tells which. Errors: those of km_master_key_read for `source`. */
enum km_err km_master_key_read_either(const char *source, const char *next_source,
                                      const char *cluster, struct km_secret *ret, bool *ret_is_next,
                                      struct km_error *error) KM_CHECKED;

/* The result of reading a source before. Initialize it with {0}. */
struct km_known_master_key {
    ProtobufCBinaryData wanted;  /* borrowed; as for km_master_key_find */
    const struct km_secret *key; /* borrowed; NULL or empty if there was none */
    uint8_t passphrase_mac[32];  /* under `key`, so it is useless without the key */
    bool has_hidden_bytes;       /* as km_source_has_hidden_bytes, at the last read */
};

/* Like km_master_key_read, for a source that is read repeatedly. If it still holds the passphrase
 * of `known`, the key is copied and scrypt does not run. On success, updates the MAC in `known`;
 * the caller must pass the new key with it next time. */
enum km_err km_master_key_reread(const char *source, const char *cluster,
                                 struct km_known_master_key *known, struct km_secret *ret,
                                 struct km_error *error) KM_CHECKED;

/* Reads the decrypted content of a master key's file into `ret`, which the caller frees. Errors:
 * KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM, KM_ERR_BUSY. */
enum km_err km_master_key_file_read(const char *path, struct km_secret *ret,
                                    struct km_error *error) KM_CHECKED;

/* Reads the storage key of such a file, without using the hardware. Errors: KM_ERR_CONF, KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_master_key_file_storage(const char *path, struct km_storage_key *ret,
                                       struct km_error *error) KM_CHECKED;

/* Returns the protection of a TLS key's file, without using the hardware; none if it cannot be
 * read. `ret`, unless NULL, receives its storage key. */
enum km_protection km_tls_key_protection(const char *path, struct km_storage_key *ret);

/* Reads the decrypted content of a TLS key's file into the empty `ret`, which the caller frees. Any
 * other content, such as a master key, is refused with KM_ERR_TLS. Further errors: as
 * km_master_key_file_read. */
enum km_err km_tls_key_file_read(const char *path, struct km_secret *ret,
                                 struct km_error *error) KM_CHECKED;

/* Returns the protection of the file that `source` names; none if it cannot be read. */
enum km_protection km_source_protection(const char *source);

/* Derives the key from the `len` bytes of such a file: as a passphrase for `cluster`, or as
 * hexadecimal digits if that is NULL. `wanted` is as for km_master_key_find, and `path` is only for
 * messages. The caller frees `ret`. Errors: KM_ERR_CONF, KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_master_key_file_decode(const char *path, const uint8_t *content, size_t len,
                                      const char *cluster, ProtobufCBinaryData wanted,
                                      struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Reads an HSM's PIN into `ret`, which the caller frees. `source` is "file:PATH", "credential:NAME"
 * or "terminal:PROMPT". Errors: KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_pin_read(const char *source, struct km_secret *ret,
                        struct km_error *error) KM_CHECKED;

/* Writes the path of the file that `source` names to `ret` (PATH_MAX bytes). Returns false if it
 * names no file. */
bool km_source_path(const char *source, char *ret);

/* True for a passphrase with such bytes. They would become part of a new master key, so it must
 * not have them. */
bool km_source_has_hidden_bytes(const char *source);
#define KM_HIDDEN_BYTES "a byte order mark, CRLF, empty lines or bytes that are not UTF-8"

/* Returns km_file_stamp of the file that `source` names, or 0 if it names none. */
uint64_t km_source_stamp(const char *source);

/* Flushes the file that `source` names, and its directory entry, to disk. Errors: KM_ERR_IO. */
enum km_err km_source_sync(const char *source, struct km_error *error) KM_CHECKED;
