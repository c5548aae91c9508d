/* SPDX-License-Identifier: Apache-2.0
 *
 * The backup file (see PROTOCOL.md), for keymoot and keymootd. Functions log their own errors
 * unless they take a struct km_error.
 */
#ifndef KM_COMMON_BACKUP_FILE_H
#define KM_COMMON_BACKUP_FILE_H

#include "common/util/hex.h"
#include "common/util/identity.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/sha.h>

#define KM_BACKUP_VERSION 3

/* The encrypted part. All fields are borrowed. */
struct km_backup_payload {
    ProtobufCBinaryData master_key;      /* empty if it is not included */
    ProtobufCBinaryData master_key_file; /* the text that it was read or derived from */
    ProtobufCBinaryData snapshot;
};

struct km_backup {
    const char *path; /* borrowed */
    Kmw__BackupHeader *header;
    char fingerprint[KM_HEX_SIZE(SHA256_DIGEST_LENGTH)]; /* of everything but the signature */
    uint8_t *data;
    size_t len;
    size_t payload_offset;
    size_t signature_offset;
};

/* Encrypts `payload` under `key`, which must not be used for anything else, and signs the result
 * with `signer`, the key of header->certificates[0]. The caller frees `ret->data`. Errors:
 * KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_backup_encode(const Kmw__BackupHeader *header,
                             const struct km_backup_payload *payload, const struct km_secret *key,
                             EVP_PKEY *signer, ProtobufCBinaryData *ret) KM_CHECKED;

/* Reads a file and checks its signature against the embedded certificate. That does not
 * authenticate the signer; see km_backup_check_signer. The header's strings are safe to print.
 * Free with km_backup_fini. Errors: those of km_file_read, KM_ERR_CORRUPT, KM_ERR_VERSION. */
enum km_err km_backup_read(const char *path, struct km_backup *ret) KM_CHECKED;

/* Checks that an operator of the backup's cluster signed it, according to the CA certificates in
 * the file `ca`. Errors: KM_ERR_IDENTITY. */
enum km_err km_backup_check_signer(const struct km_backup *backup, const char *ca,
                                   struct km_identity *ret) KM_CHECKED;

/* Encrypts the malloc'ed `snapshot` under `key`, which must not be used for anything else. It may
 * be moved, and stays the caller's. Errors, not logged: KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_backup_encrypt_snapshot(ProtobufCBinaryData *snapshot,
                                       const struct km_secret *key) KM_CHECKED;

/* Returns the length of the backup's key and shares: KM_SHARE_LEN_MAX if a server has encrypted its
 * snapshot, and otherwise KM_SHARE_LEN. */
unsigned km_backup_key_len(const struct km_backup *backup);

/* Decrypts in place, so call it only once. With a key of KM_SHARE_LEN bytes, a snapshot that a
 * server encrypted stays so. `ret` points into `backup`. Errors: KM_ERR_CRYPTO, KM_ERR_CORRUPT. */
enum km_err km_backup_decrypt(struct km_backup *backup, const struct km_secret *key,
                              struct km_backup_payload *ret) KM_CHECKED;

/* Wipes and frees the content. A zeroed struct is fine. */
void km_backup_fini(struct km_backup *backup);

/* Checks that the first certificate of `chain` has `role` in `cluster` and leads to a CA
 * certificate in the file `ca`. Validity periods are ignored, because a backup outlives them.
 * Errors: KM_ERR_IDENTITY. */
enum km_err km_backup_check_chain(STACK_OF(X509) * chain, const char *ca, const char *cluster,
                                  enum km_role role, struct km_identity *ret,
                                  struct km_error *error) KM_CHECKED;

#endif
