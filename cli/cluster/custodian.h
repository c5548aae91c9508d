/* SPDX-License-Identifier: Apache-2.0
 *
 * Recovery custodians, who hold the shares of a backup's key.
 */
#pragma once

#include "common/backup/shares.h"
#include "common/client/client.h"

#include <openssl/sha.h>

struct custodian {
    X509 *certificate;
    ProtobufCBinaryData der; /* of the certificate */
    struct km_identity identity;
    uint8_t key_id[SHA256_DIGEST_LENGTH];
};

/* Reads a comma-separated list of certificate files, or of glob(7) patterns, into the zeroed array
 * `ret`. They must belong to different custodians of the cluster of `conf`. The caller calls
 * custodians_fini, also after a failure. Errors: KM_ERR_CONF. */
enum km_err custodians_read(const char *paths, const struct km_client_conf *conf,
                            struct custodian ret[KM_SHARES_MAX], unsigned *ret_n,
                            struct km_error *error) KM_CHECKED;

/* Frees what custodians_read has put into `list`. */
void custodians_fini(struct custodian list[KM_SHARES_MAX]);

/* False, with the reason, if an unattended backup with the client.conf `config` would be refused
 * for the custodians in `paths`. With `asks_servers`, that includes a dry run. Whatever cannot be
 * read or reached besides the custodians' files counts as fine. */
bool custodians_check(const char *config, const char *paths, unsigned quorum, bool asks_servers,
                      struct km_error *error);
