/* SPDX-License-Identifier: Apache-2.0
 *
 * A backup's key exists only as Shamir shares (libgfshare). One thread at a time. Errors are
 * logged.
 */
#ifndef KM_COMMON_BACKUP_SHARES_H
#define KM_COMMON_BACKUP_SHARES_H

#include "common/util/secret.h"

#include <openssl/types.h>
#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

#define KM_SHARE_LEN 32 /* bytes of the key, and of each share */
#define KM_SHARES_MAX 32

/* If a server has encrypted the snapshot, its key follows the file's, and so does each share. */
#define KM_SHARE_LEN_MAX (2 * KM_SHARE_LEN)
#define KM_SHARE_TEXT_SIZE (2 * KM_SHARE_LEN_MAX + 32)

/* Generates a key and `n` shares, any `quorum` of which give the key. `ret_shares` holds shares 1
 * to n in a row. The caller frees both secrets, also after a failure. Errors: KM_ERR_NOMEM. */
enum km_err km_shares_generate(unsigned n, unsigned quorum, struct km_secret *ret_key,
                               struct km_secret *ret_shares) KM_CHECKED;

/* Reads `quorum` (1 to KM_SHARES_MAX) different shares of `len` bytes from standard input, without
 * echo, and combines them. Another backup's shares give a wrong key. The caller frees it, also
 * after a failure. Errors: KM_ERR_DENIED (too few shares), KM_ERR_NOMEM. */
enum km_err km_shares_ask(unsigned quorum, unsigned len, struct km_secret *ret_key) KM_CHECKED;

/* Formats a share of at most KM_SHARE_LEN_MAX bytes as km1-NUMBER-SHARE-CHECKSUM. The caller wipes
 * `ret`. */
void km_share_format(unsigned number, const uint8_t *share, unsigned len,
                     char ret[KM_SHARE_TEXT_SIZE]);

/* Parses that format. Returns false, and logs nothing, if the text is malformed, its checksum is
 * wrong, or the share does not have `len` bytes. */
bool km_share_parse(const char *text, unsigned len, unsigned *ret_number, uint8_t *ret_share);

/* Encrypts the text of a share for the key in `certificate` (CMS EnvelopedData, RFC 5652). The
 * caller frees `ret->data`. Errors: KM_ERR_CRYPTO. */
enum km_err km_share_seal(X509 *certificate, unsigned number, const uint8_t share[KM_SHARE_LEN],
                          ProtobufCBinaryData *ret) KM_CHECKED;

#endif
