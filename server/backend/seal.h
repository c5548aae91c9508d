/* SPDX-License-Identifier: Apache-2.0
 *
 * Sealed records of the built-in back end:
 *
 *     byte 0       format, 1
 *     byte 1..32   salt, fresh for each seal
 *     byte 33..48  check value of the master key
 *     ...          AES-256-GCM of the secret: a packed kmw.Template of the secret attributes
 *     last 16      tag
 *
 * Key and IV are HKDF-SHA-256(master key, salt, "keymoot seal v1"); associated data are bytes 0..48
 * and the packed metadata. A fresh salt gives each seal a key of its own, so no IV can come twice,
 * however many seals there are. Any thread.
 */
#ifndef KM_BACKEND_SEAL_H
#define KM_BACKEND_SEAL_H

#include "common/util/secret.h"
#include "server/backend/algorithms.h"
#include "server/object/builtin_seal_format.h"

#define KM_SEAL_OVERHEAD (KM_SEAL_HEADER_LEN + 16)

struct km_master_key {
    struct km_secret secret;
    uint8_t check[KM_MASTER_CHECK_LEN];
};

/* Seals `secret` under `metadata`; `ret` is malloc'ed. Errors: KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_seal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                    const ProtobufCBinaryData *metadata, const struct km_secret *secret,
                    ProtobufCBinaryData *ret) KM_CHECKED;
/* Errors: KM_ERR_CORRUPT (a byte of seal or metadata is not what was sealed), KM_ERR_NOMEM,
 * KM_ERR_CRYPTO. */
enum km_err km_unseal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                      const ProtobufCBinaryData *metadata, const ProtobufCBinaryData *seal,
                      struct km_secret *ret) KM_CHECKED;
/* HKDF-SHA-256 of the master key. Errors: KM_ERR_CRYPTO. */
enum km_err km_seal_derive(const struct km_algorithms *crypto, const struct km_secret *master_key,
                           const void *salt, size_t salt_len, const char *info, uint8_t *ret,
                           size_t len) KM_CHECKED;

#endif
