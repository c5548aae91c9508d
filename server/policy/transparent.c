/* SPDX-License-Identifier: Apache-2.0
 *
 * The rules for transparent rotation. A ciphertext does not name its version, so decryption tries
 * each one. That is safe only if the mechanism detects a wrong key, as GCM and AES key wrap do.
 * The attributes that are checked here cannot change after a key's creation. No state; any thread.
 */
#include "server/policy/transparent.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/try.h"
#include "common/object/metadata.h"
#include "server/policy/lineage.h"
#include "server/policy/rules.h"

#define FULL_TAG_BITS 128
#define MECHANISM_LEN 8 /* bytes of an element of CKA_ALLOWED_MECHANISMS */

static const CK_MECHANISM_TYPE mechanisms[] = {
    CKM_AES_GCM,
    CKM_AES_KEY_WRAP,
    CKM_AES_KEY_WRAP_PAD,
    CKM_AES_KEY_WRAP_KWP,
};

/* --- the keys that qualify --- */

static const char *origin_refusal(const Kml__Metadata *key)
{
    if (key->class_ != CKO_SECRET_KEY || key->key_type != CKK_AES || key->is_session)
        return "it is not an AES token key";
    if (!km_lineage_is_generated(key))
        return "it was not generated in the cluster, so its value may be in use elsewhere";
    if (!km_metadata_bool(key, CKA_NEVER_EXTRACTABLE, false))
        return "it is or was extractable, so its value may be in use elsewhere";

    return NULL;
}

static bool detects_wrong_key(CK_MECHANISM_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(mechanisms); i++)
        if (mechanisms[i] == type)
            return true;
    return false;
}

const char *km_transparent_refusal(const Kml__Metadata *key)
{
    const char *refusal = origin_refusal(key);
    if (refusal)
        return refusal;

    const ProtobufCBinaryData *allowed = km_metadata_value(key, CKA_ALLOWED_MECHANISMS);
    bool is_limited = allowed && allowed->len > 0;

    for (size_t i = 0; is_limited && i + MECHANISM_LEN <= allowed->len; i += MECHANISM_LEN)
        is_limited = detects_wrong_key(km_attr_get_u64(allowed->data + i));

    if (!is_limited)
        return "its CKA_ALLOWED_MECHANISMS does not limit it to GCM and AES key wrap, and other "
               "mechanisms do not detect a wrong version";
    return NULL;
}

static enum km_err limit_mechanisms(Kml__Metadata *draft)
{
    const ProtobufCBinaryData *given = km_metadata_value(draft, CKA_ALLOWED_MECHANISMS);
    uint8_t allowed[KM_COUNT(mechanisms) * MECHANISM_LEN];

    if (given && given->len > 0)
        return KM_OK;

    for (size_t i = 0; i < KM_COUNT(mechanisms); i++)
        km_attr_put_u64(allowed + i * MECHANISM_LEN, mechanisms[i]);
    return km_metadata_put(draft, CKA_ALLOWED_MECHANISMS, allowed, sizeof(allowed));
}

enum km_err km_transparent_limit(const struct km_key_class *class, Kml__Metadata *draft)
{
    if (!class || class->rotation.mode != KM_ROTATION_TRANSPARENT || origin_refusal(draft))
        return KM_OK;

    KM_TRY(limit_mechanisms(draft));
    if (km_transparent_refusal(draft))
        return KM_OK;

    draft->lineage->needs_full_tags = true;
    return km_metadata_put_bool(draft, CKA_COPYABLE, false);
}

/* --- requests --- */

bool km_transparent_is_rotated(const struct km_policy_object *key)
{
    return key && key->version.mode == KML__SERIES__MODE__TRANSPARENT;
}

bool km_transparent_is_handle(const struct km_policy_object *key)
{
    return km_transparent_is_rotated(key) &&
           km_version_is_handle(&key->version, key->metadata->id.data);
}

bool km_transparent_has_short_tag(const struct km_mech *mech, const Kmw__Mechanism *param)
{
    return mech->scheme == KM_MS_GCM && param->tag_bits != FULL_TAG_BITS;
}

/* The object of a later version keeps the attributes that the handle had at the rotation, so it
 * would escape later restrictions. */
static struct km_decision check_not_hidden(const struct km_policy_object *key, CK_RV rv)
{
    if (!km_transparent_is_rotated(key) || km_transparent_is_handle(key))
        return KM_ALLOW;
    return KM_DENY(rv, "rotation",
                   "the object is a version of a transparently rotated key" KM_REMEDY
                   "use the key's first object");
}

struct km_decision km_transparent_decide_use(const struct km_policy_request *request,
                                             bool applies_protection)
{
    const struct km_policy_object *key = request->key;
    const Kml__Lineage *lineage = key->metadata->lineage;
    bool is_rotated = km_transparent_is_rotated(key);

    KM_RETURN_IF_DENIED(check_not_hidden(key, CKR_KEY_HANDLE_INVALID));
    if (is_rotated && applies_protection && !km_version_is_current(&key->version))
        return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "rotation",
                       "only the current version of this key may encrypt and wrap");

    /* A key that is older than its class's rotation may have made short tags as version 1. */
    bool needs_full_tag = (lineage && lineage->needs_full_tags) ||
                          (is_rotated && (applies_protection || key->version.number != 1));
    if (needs_full_tag && km_transparent_has_short_tag(request->mech, request->param))
        return KM_DENY(CKR_MECHANISM_PARAM_INVALID, "rotation",
                       "a key with transparent rotation requires GCM tags of 128 bits");

    return KM_ALLOW;
}

struct km_decision km_transparent_decide_object(const struct km_policy_request *request)
{
    if (request->operation == KM_OPERATION_OBJECT_SET)
        return check_not_hidden(request->key, CKR_OBJECT_HANDLE_INVALID);
    if (request->operation == KM_OPERATION_OBJECT_COPY && km_transparent_is_rotated(request->key))
        return KM_DENY(CKR_ACTION_PROHIBITED, "rotation",
                       "a transparently rotated key cannot be copied, because the copy would lack "
                       "its other versions");

    return KM_ALLOW;
}
