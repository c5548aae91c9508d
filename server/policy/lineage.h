/* SPDX-License-Identifier: Apache-2.0
 *
 * A key's lineage is its origin and the usages that it had when it was created. It is part of
 * the key's metadata and never changes, and copies inherit it. No state; any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/policy/policy.h"
#include "common/wire/wire.pb-c.h"
#include "common/object/metadata.h"

/* Bits of Lineage.usages. */
enum km_key_usage {
    KM_USAGE_ENCRYPT = 1 << 0,
    KM_USAGE_DECRYPT = 1 << 1,
    KM_USAGE_SIGN = 1 << 2,
    KM_USAGE_VERIFY = 1 << 3,
    KM_USAGE_WRAP = 1 << 4,
    KM_USAGE_UNWRAP = 1 << 5,
    KM_USAGE_DERIVE = 1 << 6,
    KM_USAGE_ENCAPSULATE = 1 << 7,
    KM_USAGE_DECAPSULATE = 1 << 8,
    KM_USAGE_WRAPPING = KM_USAGE_WRAP | KM_USAGE_UNWRAP,
    KM_USAGE_ALL = (1 << 9) - 1,
};

/* Returns the key's security strength in bits (SP 800-57 part 1, table 2; SP 800-56B, table 4),
 * or 0 if it is unknown. */
unsigned km_lineage_strength(const Kml__Metadata *metadata);

/* Writes the lineage of a new key into its metadata, from its attributes. Errors: KM_ERR_NOMEM. */
enum km_err km_lineage_init(Kml__Metadata *metadata, Kml__Lineage__Origin origin) KM_CHECKED;

/* Gives the generated key `metadata` the limits in the lineage of its previous version. */
void km_lineage_inherit_limits(const Kml__Metadata *previous, Kml__Metadata *metadata);

/* Gives both keys of a new pair the same lineage: that of the private key `metadata`, plus the
 * public key's actions to wrap and encapsulate. The public key of a KEK also gets its
 * CKA_UNWRAP_TEMPLATE, for decisions about wrapping. Errors: KM_ERR_NOMEM. */
enum km_err km_lineage_pair(Kml__Metadata *public_metadata, Kml__Metadata *metadata) KM_CHECKED;

/* Gives the derived key `metadata` the protection that it inherits from `base` and `other` (NULL:
 * none). Errors: KM_ERR_NOMEM. PKCS#11 v3.2 6.44. */
enum km_err km_lineage_inherit(enum km_separation_mode mode, const Kml__Metadata *base,
                               const Kml__Metadata *other, const struct km_mech *mech,
                               Kml__Metadata *metadata) KM_CHECKED;

/* Returns the km_key_usage values that the key's attributes permit now. */
uint32_t km_lineage_usages(const Kml__Metadata *metadata);

/* Returns the km_key_usage values that a key of this class could have, but this one does not. */
uint32_t km_lineage_denied_usages(const Kml__Metadata *metadata);

/* True for a key-encryption key: generated here, always sensitive, and only ever for wrapping. */
bool km_lineage_is_kek(const Kml__Metadata *metadata);

/* True for a private or secret key that is sensitive or unextractable. */
bool km_lineage_is_protected(const Kml__Metadata *metadata);

/* True if, in this mode, every key that this key unwraps must be sensitive. */
bool km_lineage_unwraps_sensitive(enum km_separation_mode mode, const Kml__Metadata *metadata);

/* True if the key is for at most one of encryption, signing, wrapping, derivation and
 * encapsulation. */
bool km_lineage_has_one_purpose(const Kml__Metadata *metadata);

/* True for a key with a start or end date that C_SetAttributeValue cannot change. */
bool km_lineage_has_fixed_dates(const Kml__Metadata *metadata);

/* True if the derivation is not one-way: its result contains bytes of the base key. */
bool km_lineage_keeps_bytes(const struct km_mech *mech);

/* True if reading the result of the derivation amounts to reading `base`: it keeps bytes of the
 * key, or is the hash by which HMAC replaces a key longer than a block (RFC 2104). */
bool km_lineage_reveals_base(const struct km_mech *mech, const Kml__Metadata *base);

/* Decodes a template attribute such as CKA_UNWRAP_TEMPLATE; empty if the key has none. The caller
 * frees it with kmw__template__free_unpacked. NULL: out of memory. */
Kmw__Template *km_lineage_template(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type);

/* True if the cluster generated the value of this key at random. */
bool km_lineage_is_generated(const Kml__Metadata *metadata);

/* True if an application can derive or unwrap the key again with other attributes, so that the
 * key's own attributes and templates guarantee nothing. */
bool km_lineage_is_repeatable(const Kml__Metadata *metadata);
