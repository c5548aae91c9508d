/* SPDX-License-Identifier: Apache-2.0
 *
 * The identifiers and names of KMIP clients' keys. The servers enforce these rules because a
 * gateway may be stolen. Runs on the call's thread.
 */
#include "server/service/objects/kmip_names.h"

#include "common/pkcs11/attr.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <string.h>

/* The two forms of a CKA_ID that agent/kmip/identifier.c makes. */
#define RANDOM_ID_LEN 8
#define KEPT_ID_PREFIX "kmip:" /* NAMESPACE/IDENTIFIER follows */

#define SHORT_ID_MAX 64          /* bytes of an id whose hexadecimal form can be an identifier */
#define HOLDERS_MAX 16           /* objects with one id that are examined */
#define SYNOLOGY_NAME_DIGITS 128 /* of the name under which Synology DSM registers a key */

/* Returns what follows `prefix` in `text`, or NULL as the data if it begins otherwise. */
static ProtobufCBinaryData after(const ProtobufCBinaryData *text, const char *prefix)
{
    const size_t len = strlen(prefix);

    if (!text || text->len < len || memcmp(text->data, prefix, len) != 0)
        return km_bytes(NULL, 0);
    return km_bytes(text->data + len, text->len - len);
}

/* Returns the NAME of NAMESPACE/NAME, which must be in the caller's namespace. */
static ProtobufCBinaryData name_in(const struct km_call *call, ProtobufCBinaryData label)
{
    const size_t len = strlen(call->identity->key_namespace) + 1;

    return km_bytes(label.data + len, label.len - len);
}

/* Returns the bytes for which `text` stands, in `buffer`; none unless it is lowercase hexadecimal,
 * the only spelling of an identifier. */
static ProtobufCBinaryData decode(ProtobufCBinaryData text, uint8_t buffer[SHORT_ID_MAX])
{
    for (size_t i = 0; i < text.len; i++)
        if (text.data[i] >= 'A' && text.data[i] <= 'F')
            return km_bytes(NULL, 0);

    if (text.len % 2 != 0 || text.len > 2 * SHORT_ID_MAX ||
        !km_hex_decode((const char *)text.data, buffer, text.len / 2))
        return km_bytes(NULL, 0);
    return km_bytes(buffer, text.len / 2);
}

/* True if an object of the caller's namespace has `id`, even one that waits to be erased. */
static bool namespace_has_id(const struct km_call *call, ProtobufCBinaryData id)
{
    const struct km_object *found[HOLDERS_MAX];
    Kml__Attr wanted = KML__ATTR__INIT;
    bool has_id = false;

    wanted.type = CKA_ID;
    wanted.value = id;

    size_t n =
        km_store_find(call->service->store, call->resolved.token.id, (Kml__Attr *[]){&wanted}, 1,
                      true /* with_private */, NULL, found, HOLDERS_MAX, &has_id);
    for (size_t i = 0; i < n; i++) {
        KM_CLEANUP(km_message_freep) Kml__Metadata *holder = km_stored_metadata(found[i]);
        const ProtobufCBinaryData *label = holder ? km_metadata_value(holder, CKA_LABEL) : NULL;

        has_id |= !holder || (label && km_is_in_namespace(*label, call->identity->key_namespace));
        km_object_unref(found[i]);
    }

    return has_id;
}

enum km_flow km_kmip_check_id(struct km_call *call, const Kml__Metadata *draft)
{
    const ProtobufCBinaryData *id = km_metadata_value(draft, CKA_ID);
    const ProtobufCBinaryData kept = after(id, KEPT_ID_PREFIX);
    uint8_t buffer[SHORT_ID_MAX];

    if (!km_call_gateway(call) || (!kept.data && id && id->len == RANDOM_ID_LEN))
        return KM_FLOW_CONTINUE;
    if (!km_is_in_namespace(kept, call->identity->key_namespace))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "a KMIP client's key needs a random CKA_ID, or one of its own namespace");

    /* The kept identifier "5ea1" is also that of a key whose id has these two bytes. */
    const ProtobufCBinaryData other = decode(name_in(call, kept), buffer);
    const bool is_kept_too =
        km_is_in_namespace(after(&other, KEPT_ID_PREFIX), call->identity->key_namespace);
    if (other.len > 0 && !is_kept_too && namespace_has_id(call, other))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the namespace has a key with this identifier; use another namespace");
    return KM_FLOW_CONTINUE;
}

enum km_flow km_kmip_check_changes(struct km_call *call)
{
    const Kmw__Template *changes = call->prepared.changes;
    struct km_error error = {0};

    if (!km_call_gateway(call))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < changes->n_attrs; i++) {
        const CK_ATTRIBUTE_TYPE type = changes->attrs[i]->type;

        if (type == CKA_LABEL || type == CKA_KEYMOOT_KMIP || type == CKA_KEYMOOT_REVOCATION ||
            type == CKA_KEYMOOT_ACTIVATION || type == CKA_KEYMOOT_DEACTIVATION)
            continue;

        CK_RV rv = km_attr_refuse(&error, CKR_ACTION_PROHIBITED, type,
                                  "cannot be changed by a KMIP client");
        return km_call_error(call, rv, &error);
    }

    return KM_FLOW_CONTINUE;
}

bool km_kmip_key_is_named(const struct km_call *call, const struct km_policy_object *key)
{
    const ProtobufCBinaryData *label = km_metadata_value(key->metadata, CKA_LABEL);
    const ProtobufCBinaryData *id = km_metadata_value(key->metadata, CKA_ID);
    uint8_t buffer[SHORT_ID_MAX];

    if (!km_call_gateway(call) || !label ||
        !km_is_in_namespace(*label, call->identity->key_namespace))
        return false;

    /* A key that was given no name has its identifier as the name. */
    const ProtobufCBinaryData digits = decode(name_in(call, *label), buffer);
    if (km_bytes_equal(after(id, KEPT_ID_PREFIX), *label) ||
        (id && digits.len > 0 && km_bytes_equal(digits, *id)))
        return false;

    /* Synology DSM replaces its provisional name before it activates the key. */
    return !key->is_pre_active || 2 * digits.len != SYNOLOGY_NAME_DIGITS;
}
