/* SPDX-License-Identifier: Apache-2.0
 *
 * Carries the master key from a member's monitor to a new server. An *admission* is the CA's
 * statement that the holder of one X25519 key, the *recipient*, may have one master key until a
 * certain time. No server can sign one, so the network process can pass it to the monitor, and the
 * envelope (key_envelope.h) back, without being able to obtain the key. Any thread.
 */
#pragma once

#include "common/seal/key_envelope.h"
#include "common/seal/master_key_file.h"

#include <openssl/x509.h>

/* Draws a recipient, and signs its admission to the master key with the check value `check` until
 * `end_ms` (UTC). The caller frees ret->data, and the private key `ret_recipient`, also after a
 * failure. Errors: KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_admission_sign(EVP_PKEY *ca_key, const uint8_t check[KM_MASTER_CHECK_LEN],
                              uint64_t end_ms, ProtobufCBinaryData *ret,
                              struct km_secret *ret_recipient) KM_CHECKED;

/* Checks that `admission` has not expired, and that a CA in the PEM file `ca` signed it. Returns an
 * envelope with its master key, from one of the `sources` of `cluster`. The caller frees `ret`,
 * also after a failure. Errors: KM_ERR_DENIED, KM_ERR_NOT_FOUND (no source has that key),
 * KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_admission_grant(ProtobufCBinaryData admission, const char *ca, const char *cluster,
                               char *const sources[KM_KEY_FILES], struct km_secret *ret,
                               struct km_error *error) KM_CHECKED;

/* Opens `envelope` with the private key `recipient`. The caller frees `ret`, also after a failure.
 * Errors: KM_ERR_CORRUPT (also if it holds another key than the admission names), KM_ERR_CRYPTO,
 * KM_ERR_NOMEM. */
enum km_err km_admission_open(ProtobufCBinaryData admission, const struct km_secret *recipient,
                              ProtobufCBinaryData envelope, struct km_secret *ret) KM_CHECKED;
