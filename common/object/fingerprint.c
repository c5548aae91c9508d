/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes the fingerprints of keys.
 */
#include "common/object/fingerprint.h"

#include "common/object/metadata.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"

#include <string.h>

struct km_fingerprint km_fingerprint_of_source(ProtobufCBinaryData source)
{
    uint8_t digest[KM_SHA256_LEN];

    if (source.len == 0)
        return (struct km_fingerprint){.len = 0};

    km_sha256(source.data, source.len, digest);
    return km_fingerprint_from(km_bytes(digest, KM_FINGERPRINT_LEN));
}

struct km_fingerprint km_fingerprint_toggle_tag(struct km_fingerprint fingerprint, uint32_t tag)
{
    for (size_t i = KM_FINGERPRINT_VALUE_LEN; i < fingerprint.len; i++, tag >>= 8)
        fingerprint.data[i] ^= (uint8_t)tag;

    return fingerprint;
}

struct km_fingerprint km_fingerprint_from(ProtobufCBinaryData field)
{
    struct km_fingerprint fingerprint = {.len = 0};

    if (field.len == KM_FINGERPRINT_LEN) {
        memcpy(fingerprint.data, field.data, KM_FINGERPRINT_LEN);
        fingerprint.len = KM_FINGERPRINT_LEN;
    }

    return fingerprint;
}

struct km_fingerprint km_fingerprint_of_metadata(const Kml__Metadata *metadata)
{
    bool is_asymmetric = metadata->class_ == CKO_PUBLIC_KEY || metadata->class_ == CKO_PRIVATE_KEY;
    ProtobufCBinaryData source = {0};

    if (metadata->class_ == CKO_SECRET_KEY && metadata->secret_id.len == KM_SECRET_ID_LEN)
        source = metadata->secret_id;
    for (size_t i = 0; is_asymmetric && i < metadata->n_attrs; i++)
        if (metadata->attrs[i]->type == CKA_PUBLIC_KEY_INFO)
            source = metadata->attrs[i]->value;

    return km_fingerprint_toggle_tag(km_fingerprint_of_source(source), metadata->namespace_tag);
}
