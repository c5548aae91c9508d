/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes and parses the ids of KMIP keys, so that gateways and servers agree on which key an
 * identifier names. No state; any thread.
 */
#include "common/pkcs11/kmip_id.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>

#define KEPT_PREFIX "kmip:"

bool km_kmip_is_text(ProtobufCBinaryData text, size_t len_max)
{
    char copy[KM_KMIP_NAME_MAX + 1] = "";

    assert(len_max < sizeof(copy));
    if (text.len == 0 || text.len > len_max)
        return false;

    memcpy(copy, text.data, text.len);
    return strlen(copy) == text.len && km_is_printable(copy);
}

static bool begins_with(ProtobufCBinaryData id, const void *prefix, size_t len)
{
    return id.len >= len && memcmp(id.data, prefix, len) == 0;
}

bool km_kmip_id_is_random(ProtobufCBinaryData id)
{
    return id.len == KM_KMIP_RANDOM_ID_LEN && !begins_with(id, KEPT_PREFIX, strlen(KEPT_PREFIX));
}

void km_kmip_id_keep(const char *name_space, ProtobufCBinaryData uid, struct km_kmip_id *ret)
{
    ret->len = (size_t)snprintf((char *)ret->data, sizeof(ret->data), KEPT_PREFIX "%s/%.*s",
                                name_space, (int)uid.len, (char *)uid.data);
}

ProtobufCBinaryData km_kmip_id_kept_text(const char *name_space, ProtobufCBinaryData id)
{
    struct km_kmip_id prefix;

    km_kmip_id_keep(name_space, km_text_bytes(""), &prefix);
    if (!begins_with(id, prefix.data, prefix.len))
        return km_bytes(NULL, 0);
    return km_bytes(id.data + prefix.len, id.len - prefix.len);
}

bool km_kmip_id_from_hex(const char *name_space, ProtobufCBinaryData uid, struct km_kmip_id *ret)
{
    char text[KM_KMIP_UID_MAX + 1];

    ret->len = uid.len / 2;
    if (uid.len == 0 || uid.len > KM_KMIP_UID_MAX ||
        !km_hex_decode((const char *)uid.data, ret->data, ret->len))
        return false;

    km_hex_encode(ret->data, ret->len, text, sizeof(text));
    return km_bytes_equal(uid, km_text_bytes(text)) &&
           !km_kmip_id_kept_text(name_space, km_bytes(ret->data, ret->len)).data;
}
