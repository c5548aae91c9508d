/* SPDX-License-Identifier: Apache-2.0
 *
 * The identifiers and names of KMIP clients' keys, and the attributes that a client may change. The
 * servers enforce these rules because a gateway may be stolen. Runs on the call's thread.
 */
#include "server/service/objects/kmip_names.h"

#include "server/service/objects/resolve.h"
#include "common/pkcs11/attr.h"
#include "common/pkcs11/kmip_id.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <string.h>

#define HOLDERS_MAX 16           /* objects with one id that are examined */
#define SYNOLOGY_NAME_DIGITS 128 /* of the name under which Synology DSM registers a key */

/* True if a private object of the caller's namespace has `id`, even one that waits to be erased. */
static bool namespace_has_id(const struct km_call *call, ProtobufCBinaryData id)
{
    const struct km_object *found[HOLDERS_MAX];
    Kml__Attr wanted = KML__ATTR__INIT;
    Kml__Attr is_private = KML__ATTR__INIT;
    bool has_id = false;

    wanted.type = CKA_ID;
    wanted.value = id;
    is_private.type = CKA_PRIVATE;
    is_private.value = km_bytes(&(uint8_t){CK_TRUE}, 1);

    size_t n = km_store_find(call->service->store, call->resolved.token.id,
                             (Kml__Attr *[]){&wanted, &is_private}, 2, true /* with_private */,
                             NULL, found, HOLDERS_MAX, &has_id);
    for (size_t i = 0; i < n; i++) {
        KM_CLEANUP(km_message_freep) Kml__Metadata *holder = km_stored_metadata(found[i]);
        const ProtobufCBinaryData *label = holder ? km_metadata_value(holder, CKA_LABEL) : NULL;

        has_id |= !holder || (label && km_is_in_namespace(*label, call->identity->key_namespace));
        km_object_unref(found[i]);
    }

    return has_id;
}

static ProtobufCBinaryData id_of(const Kml__Metadata *key)
{
    const ProtobufCBinaryData *id = km_metadata_value(key, CKA_ID);

    return id ? *id : km_bytes(NULL, 0);
}

/* Returns the part of `label` after the caller's namespace. Its data is NULL if there is no label,
 * or if the label is outside the namespace. */
static ProtobufCBinaryData name_in(const struct km_call *call, const ProtobufCBinaryData *label)
{
    const size_t prefix_len = strlen(call->identity->key_namespace) + 1;

    if (!label || !km_is_in_namespace(*label, call->identity->key_namespace))
        return (ProtobufCBinaryData){0};
    return km_bytes(label->data + prefix_len, label->len - prefix_len);
}

/* Refuses a name under which no gateway could serve the key, or rename it. The policy's decision
 * refuses labels outside the namespace. */
static enum km_flow check_name(struct km_call *call, const ProtobufCBinaryData *label)
{
    const ProtobufCBinaryData name = name_in(call, label);

    if (!name.data || km_kmip_is_text(name, KM_KMIP_NAME_MAX))
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, CKR_ACTION_PROHIBITED,
                      "a KMIP key's name must be 1 to %d bytes of printable UTF-8",
                      KM_KMIP_NAME_MAX);
}

enum km_flow km_kmip_check_new_key(struct km_call *call, const Kml__Metadata *draft)
{
    const char *name_space = call->identity->key_namespace;
    struct km_kmip_id other;

    if (!km_call_gateway(call))
        return KM_FLOW_CONTINUE;

    KM_STEP(check_name(call, km_metadata_value(draft, CKA_LABEL)));
    if (km_kmip_id_is_random(id_of(draft)))
        return KM_FLOW_CONTINUE;

    const ProtobufCBinaryData uid = km_kmip_id_kept_text(name_space, id_of(draft));
    if (!uid.data)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "a KMIP client's key needs a random CKA_ID, or one of its own namespace");

    /* The kept identifier "5ea1" is also that of a key whose id has these two bytes. */
    if (km_kmip_id_from_hex(name_space, uid, &other) &&
        namespace_has_id(call, km_bytes(other.data, other.len)))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the namespace has a key with this identifier" KM_REMEDY
                          "use another namespace");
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

        if (type == CKA_LABEL)
            KM_STEP(check_name(call, &changes->attrs[i]->value));
        if (type == CKA_LABEL || type == CKA_KEYMOOT_KMIP || type == CKA_KEYMOOT_REVOCATION ||
            type == CKA_KEYMOOT_ACTIVATION || type == CKA_KEYMOOT_DEACTIVATION)
            continue;

        CK_RV rv = km_attr_refuse(&error, CKR_ACTION_PROHIBITED, type,
                                  "cannot be changed by a KMIP client");
        return km_call_error(call, rv, &error);
    }

    return KM_FLOW_CONTINUE;
}

bool km_kmip_only_ends_freshness(const struct km_call *call, const Kml__Metadata *key)
{
    /* The name and the value of the attribute in TTLV, up to the Boolean's last byte. */
    static const char fresh[] = "\x42\x00\x0a\x07\0\0\0\x05"
                                "Fresh\0\0\0"
                                "\x42\x00\x0b\x06\0\0\0\x08"
                                "\0\0\0\0\0\0\0";
    const size_t fresh_len = sizeof(fresh) - 1;
    const ProtobufCBinaryData *old = km_metadata_value(key, CKA_KEYMOOT_KMIP);
    const Kmw__Template *changes = call->prepared.changes;

    if (!km_call_gateway(call) || !old || changes->n_attrs != 1 ||
        changes->attrs[0]->type != CKA_KEYMOOT_KMIP || changes->attrs[0]->value.len != old->len)
        return false;

    const uint8_t *new = changes->attrs[0]->value.data;
    size_t at = 0;

    while (at < old->len && old->data[at] == new[at])
        at++;

    return at >= fresh_len && at < old->len && new[at] == 0 &&
           memcmp(new + at - fresh_len, fresh, fresh_len) == 0 &&
           memcmp(new + at + 1, old->data + at + 1, old->len - at - 1) == 0;
}

bool km_kmip_key_is_named(const struct km_call *call, const struct km_policy_object *key)
{
    const ProtobufCBinaryData name = name_in(call, km_metadata_value(key->metadata, CKA_LABEL));
    const ProtobufCBinaryData id = id_of(key->metadata);
    const char *name_space = call->identity->key_namespace;
    struct km_kmip_id digits;

    if (!km_call_gateway(call) || !name.data)
        return false;

    const ProtobufCBinaryData kept = km_kmip_id_kept_text(name_space, id);
    const bool is_hex = km_kmip_id_from_hex(name_space, name, &digits);

    /* A key that was given no name has its identifier as the name. */
    if ((kept.data && km_bytes_equal(kept, name)) ||
        (is_hex && km_bytes_equal(km_bytes(digits.data, digits.len), id)))
        return false;

    /* Synology DSM replaces its provisional name before it activates the key. */
    bool is_pre_active = km_call_restrictions(call, key) & KM_AWAITS_ACTIVATION;

    return !(is_pre_active && is_hex && name.len == SYNOLOGY_NAME_DIGITS);
}
