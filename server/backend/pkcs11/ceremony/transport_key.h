/* SPDX-License-Identifier: Apache-2.0
 *
 * Transport keys: RSA key pairs that wrap the keys of a set for transfer to another HSM or, in a
 * rotation, back into the same one. One thread.
 */
#pragma once

#include "server/backend/pkcs11/ceremony/ceremony_private.h"
#include "server/backend/process/hsm.pb-c.h"

#define KM_TRANSPORT_BITS 3072
#define KM_TRANSPORT_EXPONENT "\x01\x00\x01"
#define KM_TRANSPORT_EXPONENT_LEN (sizeof(KM_TRANSPORT_EXPONENT) - 1)
#define KM_TRANSPORT_WRAPPED_MAX 1024

enum km_transport_use { KM_TRANSPORT_JOIN, KM_TRANSPORT_ROTATION };

/* Generates a pair whose private key stays on the token. Call km_transport_key_fini on `key`, also
 * on failure. */
enum km_err km_transport_generate(struct km_library *library, enum km_transport_use use,
                                  Kmh__TransportKey *key, struct km_error *error) KM_CHECKED;

/* Frees the modulus and the exponent. */
void km_transport_key_fini(Kmh__TransportKey *key);

/* Finds the private key with this modulus. `*ret` is KM_NO_OBJECT if there is none. */
CK_RV km_transport_find(struct km_library *library, enum km_transport_use use,
                        const ProtobufCBinaryData *modulus, CK_OBJECT_HANDLE *ret);

/* Destroys all public transport keys and the private keys of rotations, including those that
 * interrupted commands left. Pending join requests stay valid. */
CK_RV km_transport_clean(struct km_library *library);

/* KM_ERR_CONF if the HSM needs the SO to trust a transport key and `so_pin` is NULL. */
enum km_err km_transport_check_so_pin(const struct km_hsm_conf *conf, const char *so_pin,
                                      struct km_error *error) KM_CHECKED;

/* Like km_ceremony_open, and imports `key` as `*ret_public`, trusted by the SO where the HSM
 * requires it. After a success, call km_transport_clean before closing the library. After a
 * failure, it has tried to destroy the key itself. */
enum km_err km_transport_open(const struct km_hsm_conf *conf, const Kmh__TransportKey *key,
                              const char *so_pin, struct km_library *ret,
                              struct km_keysets *ret_sets, CK_OBJECT_HANDLE *ret_public,
                              struct km_error *error) KM_CHECKED;

/* Wraps `key` with RSA-OAEP. `peer_hash` is the other HSM's setting oaep_hash.
 * `wrapped->data` has KM_TRANSPORT_WRAPPED_MAX bytes. */
CK_RV km_transport_wrap(struct km_library *library, CK_OBJECT_HANDLE public,
                        CK_MECHANISM_TYPE peer_hash, CK_OBJECT_HANDLE key,
                        ProtobufCBinaryData *wrapped);

/* Unwraps a token object with the number and role of `key`, and sets its handle. `can_leave` makes
 * it extractable. `peer_hash` is as for km_transport_wrap. */
CK_RV km_transport_unwrap(struct km_library *library, CK_OBJECT_HANDLE private,
                          CK_MECHANISM_TYPE peer_hash, const ProtobufCBinaryData *wrapped,
                          bool can_leave, struct km_keyset_key *key);
