/* SPDX-License-Identifier: Apache-2.0
 *
 * Records a key's lineage and answers questions about it. Nothing here allows or denies a request;
 * the rules are in separation.c. No state; any thread.
 */
#include "server/policy/lineage.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/try.h"
#include "common/object/pubkey.h"

#include <stdlib.h>

#define STRONGEST 256 /* bits of security */

enum purpose { CIPHER, SIGNATURE, WRAPPING, DERIVATION, KEM };

static const struct {
    CK_ATTRIBUTE_TYPE type;
    uint32_t bit;
    enum purpose purpose; /* in strict mode, a key has only one */
} usages[] = {
    {CKA_ENCRYPT, KM_USAGE_ENCRYPT, CIPHER},      {CKA_DECRYPT, KM_USAGE_DECRYPT, CIPHER},
    {CKA_SIGN, KM_USAGE_SIGN, SIGNATURE},         {CKA_SIGN_RECOVER, KM_USAGE_SIGN, SIGNATURE},
    {CKA_VERIFY, KM_USAGE_VERIFY, SIGNATURE},     {CKA_VERIFY_RECOVER, KM_USAGE_VERIFY, SIGNATURE},
    {CKA_WRAP, KM_USAGE_WRAP, WRAPPING},          {CKA_UNWRAP, KM_USAGE_UNWRAP, WRAPPING},
    {CKA_DERIVE, KM_USAGE_DERIVE, DERIVATION},    {CKA_ENCAPSULATE, KM_USAGE_ENCAPSULATE, KEM},
    {CKA_DECAPSULATE, KM_USAGE_DECAPSULATE, KEM},
};

/* Returns the km_key_usage bit that an attribute such as CKA_SIGN grants, or 0. */
static uint32_t usage_of_attr(CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (usages[i].type == type)
            return usages[i].bit;
    return 0;
}

uint32_t km_lineage_usages(const Kml__Metadata *metadata)
{
    uint32_t bits = 0;

    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (km_metadata_bool(metadata, usages[i].type, false))
            bits |= usages[i].bit;
    return bits;
}

uint32_t km_lineage_denied_usages(const Kml__Metadata *metadata)
{
    uint32_t possible = 0;

    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (km_metadata_find(metadata, usages[i].type))
            possible |= usages[i].bit;
    return possible & ~km_lineage_usages(metadata);
}

Kmw__Template *km_lineage_template(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    static const uint8_t empty[1];
    const ProtobufCBinaryData *value = km_metadata_value(metadata, type);

    if (!value && type == CKA_UNWRAP_TEMPLATE && metadata->lineage)
        value = &metadata->lineage->unwrap_template;
    if (!value || value->len == 0)
        return kmw__template__unpack(NULL, 0, empty);

    return kmw__template__unpack(NULL, value->len, value->data);
}

bool km_lineage_is_generated(const Kml__Metadata *metadata)
{
    return metadata->lineage && metadata->lineage->origin == KML__LINEAGE__ORIGIN__GENERATED;
}

bool km_lineage_is_repeatable(const Kml__Metadata *metadata)
{
    const Kml__Lineage *lineage = metadata->lineage;

    return lineage && (lineage->origin == KML__LINEAGE__ORIGIN__DERIVED ||
                       lineage->origin == KML__LINEAGE__ORIGIN__UNWRAPPED);
}

/* --- new keys --- */

/* An unwrapped key may have every usage except wrapping and unwrapping, unless
 * CKA_UNWRAP_TEMPLATE says otherwise. */
static enum km_err read_unwrap_template(const Kml__Metadata *metadata, uint32_t *ret)
{
    KM_CLEANUP(km_message_freep)
    Kmw__Template *imposed = km_lineage_template(metadata, CKA_UNWRAP_TEMPLATE);
    if (!imposed)
        return KM_ERR_NOMEM;

    uint32_t granted = 0;
    uint32_t denied = KM_USAGE_WRAPPING;
    for (size_t i = 0; i < imposed->n_attrs; i++) {
        const Kmw__Attr *attr = imposed->attrs[i];

        /* The _RECOVER attributes share a usage bit with CKA_SIGN and CKA_VERIFY, which they
         * must not clear. */
        if (attr->value.len == 1 && attr->value.data[0] != 0)
            granted |= usage_of_attr(attr->type);
        else if (attr->type != CKA_SIGN_RECOVER && attr->type != CKA_VERIFY_RECOVER)
            denied |= usage_of_attr(attr->type);
    }

    *ret = granted | ~denied;
    return KM_OK;
}

enum km_err km_lineage_init(Kml__Metadata *metadata, Kml__Lineage__Origin origin)
{
    Kml__Lineage *lineage = metadata->lineage ? metadata->lineage : malloc(sizeof(*lineage));

    if (!lineage)
        return KM_ERR_NOMEM;

    kml__lineage__init(lineage);
    metadata->lineage = lineage;
    lineage->origin = origin;
    lineage->usages = km_lineage_usages(metadata);
    lineage->was_sensitive = km_metadata_bool(metadata, CKA_SENSITIVE, false);
    lineage->may_unwrap_oaep =
        km_attr_allows(km_metadata_value(metadata, CKA_ALLOWED_MECHANISMS), CKM_RSA_PKCS_OAEP);
    return read_unwrap_template(metadata, &lineage->unwrap_usages);
}

/* A key-encryption key follows other rules than other keys, so rotation must not create one. */
void km_lineage_inherit_limits(const Kml__Metadata *previous, Kml__Metadata *metadata)
{
    const Kml__Lineage *old = previous->lineage;
    Kml__Lineage *lineage = metadata->lineage;

    lineage->usages |= old ? old->usages : 0;
    if (!old || !old->was_sensitive || old->origin != KML__LINEAGE__ORIGIN__GENERATED)
        lineage->was_sensitive = false;
}

/* Anyone who has a public key can encrypt and verify with it, so those usages are not recorded. */
enum km_err km_lineage_pair(Kml__Metadata *public_metadata, Kml__Metadata *metadata)
{
    Kml__Lineage *pair = metadata->lineage;
    Kml__Lineage *other = public_metadata->lineage;

    pair->usages |= other->usages & (KM_USAGE_WRAP | KM_USAGE_ENCAPSULATE);
    other->usages = pair->usages;
    other->was_sensitive = pair->was_sensitive;
    other->unwrap_usages = pair->unwrap_usages;
    other->may_unwrap_oaep = pair->may_unwrap_oaep;

    const ProtobufCBinaryData *imposed = km_metadata_value(metadata, CKA_UNWRAP_TEMPLATE);
    if (!imposed || !km_lineage_is_kek(metadata))
        return KM_OK;
    return km_metadata_bytes(&other->unwrap_template, imposed->data, imposed->len);
}

/* --- strength --- */

static unsigned rsa_strength(const Kml__Metadata *metadata)
{
    static const struct {
        size_t bytes;
        unsigned strength;
    } table[] = {{1024, 200}, {768, 176}, {512, 152}, {384, 128}, {256, 112}};

    const Kml__Attr *modulus = km_metadata_find(metadata, CKA_MODULUS);

    for (size_t i = 0; modulus && i < KM_COUNT(table); i++)
        if (modulus->value.len >= table[i].bytes)
            return table[i].strength;

    return 0;
}

static size_t param_set_strength(const struct km_param_set *param_set)
{
    if (!param_set)
        return 0;

    /* An elliptic curve has half the strength of its size, and so has an SLH-DSA public key. */
    if (param_set->ckp == 0 || param_set->key_type == CKK_SLH_DSA)
        return (param_set->bits + 1) / 2;

    /* The lattice parameter sets 1, 2 and 3 are as strong as AES-128, AES-192 and AES-256. */
    return 64 + 64 * param_set->ckp;
}

unsigned km_lineage_strength(const Kml__Metadata *metadata)
{
    size_t bits;

    if (metadata->class_ == CKO_SECRET_KEY)
        bits = km_metadata_ulong(metadata, CKA_VALUE_LEN, 0) * 8;
    else if (metadata->key_type == CKK_RSA)
        bits = rsa_strength(metadata);
    else
        bits = param_set_strength(km_metadata_param_set(metadata));

    return bits < STRONGEST ? (unsigned)bits : STRONGEST;
}

/* --- classification --- */

bool km_lineage_is_kek(const Kml__Metadata *metadata)
{
    const Kml__Lineage *lineage = metadata->lineage;

    return km_lineage_is_generated(metadata) && lineage->was_sensitive &&
           (lineage->usages & KM_USAGE_WRAPPING) != 0 &&
           (lineage->usages & ~(uint32_t)KM_USAGE_WRAPPING) == 0;
}

bool km_lineage_is_protected(const Kml__Metadata *metadata)
{
    return km_metadata_is_secret_or_private_key(metadata) && !km_metadata_is_readable(metadata);
}

bool km_lineage_unwraps_sensitive(enum km_separation_mode mode, const Kml__Metadata *metadata)
{
    /* An adopted key that cannot decrypt may have wrapped sensitive keys before it was adopted. */
    bool is_adopted_kek = metadata->lineage &&
                          metadata->lineage->origin == KML__LINEAGE__ORIGIN__ADOPTED &&
                          !km_metadata_bool(metadata, CKA_DECRYPT, false);

    return (mode != KM_SEPARATION_OFF && (km_lineage_is_kek(metadata) || is_adopted_kek)) ||
           (mode == KM_SEPARATION_STRICT && km_lineage_is_protected(metadata));
}

bool km_lineage_has_one_purpose(const Kml__Metadata *metadata)
{
    unsigned purposes = 0;

    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (km_metadata_bool(metadata, usages[i].type, false))
            purposes |= 1u << usages[i].purpose;
    return __builtin_popcount(purposes) <= 1;
}

bool km_lineage_has_fixed_dates(const Kml__Metadata *metadata)
{
    const ProtobufCBinaryData *start = km_metadata_value(metadata, CKA_START_DATE);
    const ProtobufCBinaryData *end = km_metadata_value(metadata, CKA_END_DATE);
    bool has_dates = (start && start->len > 0) || (end && end->len > 0);

    return has_dates && metadata->class_ != CKO_CERTIFICATE &&
           !km_metadata_bool(metadata, CKA_MODIFIABLE, true);
}

bool km_lineage_keeps_bytes(const struct km_mech *mech)
{
    switch (mech->scheme) {
    case KM_MS_CONCAT_KEY:
    case KM_MS_CONCAT_DATA:
    case KM_MS_DATA_CONCAT:
    case KM_MS_XOR:
    case KM_MS_EXTRACT:
        return true;
    default:
        return false;
    }
}

/* Bytes per input block of the hash function in a CKM_SHA..._KEY_DERIVATION mechanism. */
static size_t hash_block_len(const struct km_mech *mech)
{
    switch (mech->type) {
    case CKM_SHA1_KEY_DERIVATION:
    case CKM_SHA224_KEY_DERIVATION:
    case CKM_SHA256_KEY_DERIVATION:
        return 64;
    case CKM_SHA3_512_KEY_DERIVATION:
        return 72;
    case CKM_SHA3_384_KEY_DERIVATION:
        return 104;
    default:
        return 128; /* at least */
    }
}

bool km_lineage_reveals_base(const struct km_mech *mech, const Kml__Metadata *base)
{
    if (mech->scheme == KM_MS_HASH)
        return km_metadata_ulong(base, CKA_VALUE_LEN, 0) > hash_block_len(mech);

    return km_lineage_keeps_bytes(mech);
}

/* --- inheritance --- */

/* True if either source key has this value for a Boolean attribute. */
static bool any_has(const Kml__Metadata *base, const Kml__Metadata *other, CK_ATTRIBUTE_TYPE type,
                    bool value)
{
    return km_metadata_bool(base, type, false) == value ||
           (other && km_metadata_bool(other, type, false) == value);
}

enum km_err km_lineage_inherit(enum km_separation_mode mode, const Kml__Metadata *base,
                               const Kml__Metadata *other, const struct km_mech *mech,
                               Kml__Metadata *metadata)
{
    if (metadata->class_ != CKO_SECRET_KEY)
        return KM_OK;

    bool is_sensitive = km_metadata_bool(metadata, CKA_SENSITIVE, false);
    bool is_extractable = km_metadata_bool(metadata, CKA_EXTRACTABLE, true);
    bool needs_trusted = km_metadata_bool(metadata, CKA_WRAP_WITH_TRUSTED, false);

    if (km_lineage_keeps_bytes(mech)) {
        is_sensitive |= any_has(base, other, CKA_SENSITIVE, true);
        is_extractable &= !any_has(base, other, CKA_EXTRACTABLE, false);
        needs_trusted |= any_has(base, other, CKA_WRAP_WITH_TRUSTED, true);
    }

    if (mode == KM_SEPARATION_STRICT)
        is_sensitive |= km_lineage_is_protected(base) || (other && km_lineage_is_protected(other));

    /* The sender knows a decapsulated key (PKCS#11 v3.2 5.18.9). */
    bool has_history = mech->scheme != KM_MS_KEM;
    bool was_sensitive =
        has_history && is_sensitive && !any_has(base, other, CKA_ALWAYS_SENSITIVE, false);
    bool was_unextractable =
        has_history && !is_extractable && !any_has(base, other, CKA_NEVER_EXTRACTABLE, false);

    if (km_metadata_put_bool(metadata, CKA_SENSITIVE, is_sensitive) ||
        km_metadata_put_bool(metadata, CKA_EXTRACTABLE, is_extractable) ||
        km_metadata_put_bool(metadata, CKA_WRAP_WITH_TRUSTED, needs_trusted) ||
        km_metadata_put_bool(metadata, CKA_ALWAYS_SENSITIVE, was_sensitive) ||
        km_metadata_put_bool(metadata, CKA_NEVER_EXTRACTABLE, was_unextractable))
        return KM_ERR_NOMEM;
    return KM_OK;
}
