/* SPDX-License-Identifier: Apache-2.0
 *
 * A backup's key exists only as Shamir shares (libgfshare). Main thread. Errors are logged.
 */
#ifndef KM_RECOVERY_SHARES_H
#define KM_RECOVERY_SHARES_H

#include "common/util/secret.h"

#include <stdbool.h>

#define KM_SHARE_LEN 32 /* bytes of the key, and of each share */
#define KM_SHARES_MAX 32
#define KM_SHARE_TEXT_SIZE 100

/* Generates a key and `n` shares, any `quorum` of which give the key. `ret_shares` holds shares 1
 * to n in a row. The caller frees both secrets, also after a failure. Errors: KM_ERR_NOMEM. */
enum km_err km_shares_generate(unsigned n, unsigned quorum, struct km_secret *ret_key,
                               struct km_secret *ret_shares) KM_CHECKED;

/* Reads `quorum` (1 to KM_SHARES_MAX) different shares from standard input, without echo, and
 * combines them. Another backup's shares give a wrong key. The caller frees it, also after a
 * failure. Errors: KM_ERR_DENIED (too few shares), KM_ERR_NOMEM. */
enum km_err km_shares_ask(unsigned quorum, struct km_secret *ret_key) KM_CHECKED;

/* Formats a share as km1-NUMBER-SHARE-CHECKSUM. The caller wipes `ret`. */
void km_share_format(unsigned number, const uint8_t share[KM_SHARE_LEN],
                     char ret[KM_SHARE_TEXT_SIZE]);

/* Parses that format. Returns false, and logs nothing, if the text is malformed or its checksum is
 * wrong. */
bool km_share_parse(const char *text, unsigned *ret_number, uint8_t ret_share[KM_SHARE_LEN]);

#endif
