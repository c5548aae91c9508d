/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether versioned rotation is safe for a key. In versioned mode a search by label finds
 * the new version at once. An application that does not record versions then uses the wrong key for
 * old data, which must fail instead of returning wrong results. No state; any thread.
 */
#include "server/policy/rotation.h"

#include "common/pkcs11/attr.h"
#include "server/policy/lineage.h"

#define CIPHER_FLAGS (CKF_ENCRYPT | CKF_DECRYPT | CKF_WRAP | CKF_UNWRAP)

static bool detects_wrong_key(const struct km_mech *mech)
{
    switch (mech->scheme) {
    case KM_MS_GCM:
    case KM_MS_CCM:
    case KM_MS_CHACHA20_POLY1305:
    case KM_MS_KW:
    case KM_MS_KWP:
    case KM_MS_KW_PKCS7:
        return true;
    default:
        return false;
    }
}

static bool allows_unauthenticated_cipher(const Kml__Metadata *key)
{
    const ProtobufCBinaryData *allowed = km_metadata_value(key, CKA_ALLOWED_MECHANISMS);
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    for (const struct km_mech *mech = mechs; mech < mechs + n; mech++)
        if ((mech->flags & CIPHER_FLAGS) && km_mech_accepts_key_type(mech, key->key_type) &&
            km_attr_allows(allowed, mech->type) && !detects_wrong_key(mech))
            return true;

    return false;
}

const char *km_versioned_refusal(const Kml__Metadata *key)
{
    uint32_t usages = km_lineage_usages(key);

    if (key->class_ != CKO_SECRET_KEY)
        return "certificates and peers need the new public key before it is used";
    if (usages & KM_USAGE_DERIVE)
        return "deriving with the wrong version gives another key without an error";
    if (usages & (KM_USAGE_SIGN | KM_USAGE_VERIFY))
        return "a MAC does not name its version, so valid MACs would be rejected";
    if (allows_unauthenticated_cipher(key))
        return "the key allows modes such as CBC, in which the wrong version decrypts to wrong "
               "data without an error";
    if (km_metadata_bool(key, CKA_TRUSTED, false))
        return "the SO must set CKA_TRUSTED on a new version before it is used";

    return NULL;
}
