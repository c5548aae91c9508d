/* SPDX-License-Identifier: Apache-2.0
 *
 * The two forms of the CKA_ID of a KMIP key. Normally, the key's Unique Identifier is its id in
 * hexadecimal, and keymoot chooses random bytes. A key from another server keeps its identifier
 * TEXT, and has the id "kmip:NAMESPACE/TEXT". No state; any thread.
 */
#pragma once

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

#define KM_KMIP_NAME_MAX 255    /* bytes of a key's name */
#define KM_KMIP_UID_MAX 128     /* bytes of a Unique Identifier */
#define KM_KMIP_RANDOM_ID_LEN 8 /* as for `keymoot key create` */

/* The content of a CKA_ID. */
struct km_kmip_id {
    uint8_t data[256];
    size_t len;
};

/* True if `text` has 1 to `len_max` bytes, at most KM_KMIP_NAME_MAX, of printable UTF-8. */
bool km_kmip_is_text(ProtobufCBinaryData text, size_t len_max);

/* True if `id` has the length of a random id, and is not a kept identifier of any namespace. */
bool km_kmip_id_is_random(ProtobufCBinaryData id);

/* Makes the id that keeps `uid`, which is text of at most KM_KMIP_UID_MAX bytes. */
void km_kmip_id_keep(const char *name_space, ProtobufCBinaryData uid, struct km_kmip_id *ret);

/* Returns the TEXT in `id`, or NULL as the data unless it is a kept identifier of `name_space`. */
ProtobufCBinaryData km_kmip_id_kept_text(const char *name_space, ProtobufCBinaryData id);

/* Makes the id whose identifier in `name_space` is the hexadecimal `uid`. False if there is none.
 * Only lowercase digits count, so that no key answers to a second spelling. */
bool km_kmip_id_from_hex(const char *name_space, ProtobufCBinaryData uid, struct km_kmip_id *ret);
