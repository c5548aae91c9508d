/* SPDX-License-Identifier: Apache-2.0
 *
 * The backup file (see docs/formats/backup.md), for keymoot and keymootd. Functions log their own
 * errors unless they take a struct km_error.
 */
#pragma once

#include "common/util/hex.h"
#include "common/util/identity.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/evp.h>
#include <openssl/sha.h>
#include <openssl/x509.h>
#include <stdio.h>

#define KM_BACKUP_VERSION 1 /* that is written; every earlier one must stay readable */
#define KM_BACKUP_ID_LEN 8
#define KM_BACKUP_GCM_TAG_LEN 16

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
    FILE *file;
    size_t body_len;      /* of the file without its parity */
    bool is_damaged;      /* but the fingerprint and all that is read are as they were written */
    size_t repair_offset; /* of the stripe that is read through the parity, or SIZE_MAX */
    ProtobufCBinaryData head; /* the bytes before the payload */
    size_t payload_len;       /* without the tag */
    uint8_t *payload;         /* NULL until it is decrypted */
};

/* Returns a cipher with a key of KM_SHARE_LEN bytes that must encrypt only one text, or NULL. Free
 * it with EVP_CIPHER_CTX_free. */
EVP_CIPHER_CTX *km_backup_cipher_new(const uint8_t *key, bool encrypts);

/* Return to the start of the same text; process its next bytes in place; write or check its tag.
 * Each returns false on failure, without logging. */
bool km_backup_cipher_rewind(EVP_CIPHER_CTX *cipher) KM_CHECKED;
bool km_backup_cipher_run(EVP_CIPHER_CTX *cipher, uint8_t *data, size_t len) KM_CHECKED;
bool km_backup_cipher_finish(EVP_CIPHER_CTX *cipher, uint8_t tag[KM_BACKUP_GCM_TAG_LEN]) KM_CHECKED;

/* Where km_backup_write puts the file, and where it gets the snapshot. */
struct km_backup_output {
    int fd;           /* of an empty file, open for reading too */
    const char *path; /* for messages */

    /* Replaces `piece` with the snapshot's next piece, or an empty one at the end. Logs errors. */
    enum km_err (*next)(void *arg, ProtobufCBinaryData *piece);
    void *arg;
};

/* Writes a backup; `payload` has the first piece of the snapshot. Encrypts under `key`, which must
 * not be used for anything else, and signs with `signer`, the key of header->certificates[0].
 * Errors: KM_ERR_IO, KM_ERR_CRYPTO, those of `next`. */
enum km_err km_backup_write(const struct km_backup_output *output, const Kmw__BackupHeader *header,
                            const struct km_backup_payload *payload, const struct km_secret *key,
                            EVP_PKEY *signer) KM_CHECKED;

/* Opens a file and checks its signature against the embedded certificate. That does not
 * authenticate the signer; see km_backup_check_signer. The header's strings are safe to print.
 * Damage that leaves the signed content recoverable gives only a warning; the file is not changed.
 * Free with km_backup_fini. Errors: KM_ERR_IO, KM_ERR_CORRUPT, KM_ERR_VERSION, KM_ERR_TOO_OLD. */
enum km_err km_backup_read(const char *path, struct km_backup *ret) KM_CHECKED;

/* Checks that an operator of the backup's cluster signed it, according to the CA certificates in
 * the file `ca`. Errors: KM_ERR_IDENTITY. */
enum km_err km_backup_check_signer(const struct km_backup *backup, const char *ca,
                                   struct km_identity *ret) KM_CHECKED;

/* Returns the length of the backup's key and shares: KM_SHARE_LEN_MAX if a server has encrypted its
 * snapshot, and otherwise KM_SHARE_LEN. */
unsigned km_backup_key_len(const struct km_backup *backup);

/* Decrypts the file into memory; call it only once. `ret` points into `backup`. If `ret` is NULL,
 * this only checks the outer encryption, in constant memory. Errors: KM_ERR_CRYPTO, KM_ERR_CORRUPT,
 * KM_ERR_NOMEM. */
enum km_err km_backup_decrypt(struct km_backup *backup, const struct km_secret *key,
                              struct km_backup_payload *ret) KM_CHECKED;

/* Closes the file, and wipes and frees the content. A zeroed struct is fine. */
void km_backup_fini(struct km_backup *backup);

/* Checks that the first certificate of `chain` has `role` in `cluster` and leads to a CA
 * certificate in the file `ca`. Validity periods are ignored, because a backup outlives them.
 * Errors: KM_ERR_IDENTITY. */
enum km_err km_backup_check_chain(STACK_OF(X509) * chain, const char *ca, const char *cluster,
                                  enum km_role role, struct km_identity *ret,
                                  struct km_error *error) KM_CHECKED;
