/* SPDX-License-Identifier: Apache-2.0
 *
 * The fingerprint of a key. No state; any thread.
 */
#pragma once

#include "common/object/object.pb-c.h"

#define KM_FINGERPRINT_LEN 16
#define KM_FINGERPRINT_VALUE_LEN 12 /* the bytes that depend only on the key's value */

/* Identifies key material: all objects with the same secret or public key have the same
 * fingerprint. It is the truncated SHA-256 of Metadata.secret_id (secret keys) or of
 * CKA_PUBLIC_KEY_INFO. The length is 0 if the fingerprint is unknown or the object is not a key.
 *
 * The bytes after KM_FINGERPRINT_VALUE_LEN are XORed with Metadata.namespace_tag. Equal keys of two
 * KMIP namespaces are therefore unrelated, but each is *related* to an equal key of no namespace.
 */
struct km_fingerprint {
    uint8_t data[KM_FINGERPRINT_LEN];
    size_t len;
};

/* Returns the fingerprint of an object. A new one may have none before its back end has sealed it.
 */
struct km_fingerprint km_fingerprint_of_metadata(const Kml__Metadata *metadata);

/* Returns the fingerprint, without a tag, of a secret_id or CKA_PUBLIC_KEY_INFO, which may be
 * empty. */
struct km_fingerprint km_fingerprint_of_source(ProtobufCBinaryData source);

/* Copies a fingerprint from a message. The result has length 0 unless it has KM_FINGERPRINT_LEN
 * bytes. */
struct km_fingerprint km_fingerprint_from(ProtobufCBinaryData fingerprint);

/* Moves a fingerprint into the namespace with this tag, or out of it. */
struct km_fingerprint km_fingerprint_toggle_tag(struct km_fingerprint fingerprint, uint32_t tag);
