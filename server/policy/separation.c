/* SPDX-License-Identifier: Apache-2.0
 *
 * Key separation: the rules that keep a protected (sensitive or unextractable) key secret from
 * an application that may use it. A key-encryption key (KEK) is a key that was generated in the
 * cluster, has always been sensitive, and could never do anything but wrap and unwrap.
 *
 *   1. A sensitive key is wrapped only under a KEK of at least its strength, or under a public
 *      key that the SO marked CKA_TRUSTED. The application neither knows a KEK nor can decrypt
 *      with it.
 *   2. A KEK is never wrapped, so its value never reaches an object with other attributes.
 *   3. A KEK uses only authenticated mechanisms with IVs that the caller does not choose. This
 *      excludes padding oracles (Bardou et al., CRYPTO 2012), truncated or spliced blobs, and key
 *      stream reuse. The same holds for a key that cannot decrypt and whose CKA_UNWRAP_TEMPLATE
 *      protects its results.
 *   4. A key that a KEK unwraps is sensitive and is never a KEK. A wrapped key carries no
 *      attributes, so a restricted key is wrapped only if the KEK's CKA_UNWRAP_TEMPLATE restores
 *      the restrictions.
 *   5. Only one-way derivations accept a protected key. The others allow an attacker to isolate
 *      a few bytes of it and search them exhaustively.
 *   6. Where derived keys must be protected, the caller cannot choose their length: keys of 1, 2,
 *      3 ... bytes would reveal the output one byte at a time. Nor can it stop HKDF after
 *      the first step, whose result is the HMAC key of the second.
 *   7. In strict mode, a derived or unwrapped key may produce further keys only if its source
 *      fixes that purpose. Otherwise the same value, recreated as a cipher or MAC key, could
 *      compute those keys in the clear.
 *
 * The mode "off" applies none of these rules, except where km_separation_binds says so. No state;
 * any thread.
 */
#include "server/policy/separation.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/policy/lineage.h"
#include "server/policy/rules.h"

#define TAG_BITS_MIN 96        /* SP 800-38D 5.2.1.2 and appendix C */
#define DERIVED_LEN_DEFAULT 32 /* bytes; rule 6, where no template fixes the length */

/* A rule about one key of a request. `imposed` is the template that the key imposes on new keys. */
typedef struct km_decision template_rule(enum km_separation_mode mode,
                                         const struct km_policy_request *request,
                                         const Kml__Metadata *key, const Kmw__Template *imposed);

static struct km_decision apply(template_rule *rule, enum km_separation_mode mode,
                                const struct km_policy_request *request,
                                const struct km_policy_object *key, CK_ATTRIBUTE_TYPE template_type)
{
    if (!key)
        return KM_ALLOW;

    KM_CLEANUP(km_message_freep)
    Kmw__Template *imposed = km_lineage_template(key->metadata, template_type);
    if (!imposed)
        return KM_DENY(CKR_HOST_MEMORY, "lineage", "out of memory");

    return rule(mode, request, key->metadata, imposed);
}

static bool imposes_protection(const Kmw__Template *imposed)
{
    return km_attr_bool(imposed->attrs, imposed->n_attrs, CKA_SENSITIVE, false) ||
           !km_attr_bool(imposed->attrs, imposed->n_attrs, CKA_EXTRACTABLE, true);
}

bool km_separation_protects_results(const Kml__Metadata *key, CK_ATTRIBUTE_TYPE type)
{
    KM_CLEANUP(km_message_freep) Kmw__Template *imposed = km_lineage_template(key, type);

    return !imposed || imposes_protection(imposed);
}

bool km_separation_guards_results(enum km_separation_mode mode, const Kml__Metadata *source,
                                  bool is_unwrap)
{
    const Kml__Lineage *lineage = source->lineage;
    uint32_t purpose = is_unwrap ? KM_USAGE_WRAPPING : KM_USAGE_DERIVE;

    /* Another use could compute the results in the clear, and so could the peer of an agreement. */
    if (mode == KM_SEPARATION_OFF || !lineage || !lineage->was_sensitive ||
        (lineage->usages & ~purpose) || (!is_unwrap && source->class_ != CKO_SECRET_KEY))
        return false;

    /* Such a source can be made again without its template, unless rule 7 applies. */
    if (km_lineage_is_repeatable(source))
        return mode == KM_SEPARATION_STRICT && lineage->has_guarded_source;
    if (mode == KM_SEPARATION_STRICT || (is_unwrap && km_lineage_unwraps_sensitive(mode, source)))
        return true;

    KM_CLEANUP(km_message_freep)
    Kmw__Template *imposed =
        km_lineage_template(source, is_unwrap ? CKA_UNWRAP_TEMPLATE : CKA_DERIVE_TEMPLATE);
    return imposed && imposes_protection(imposed);
}

static bool makes_keys(const Kml__Metadata *key)
{
    return (km_lineage_usages(key) & (KM_USAGE_DERIVE | KM_USAGE_WRAPPING)) != 0;
}

/* Rule 7. In strict mode a key has one purpose, so a template that sets one usage excludes the
 * others. */
static struct km_decision check_purpose_is_fixed(const Kml__Metadata *source,
                                                 const Kmw__Template *imposed,
                                                 const Kml__Metadata *result)
{
    static const CK_ATTRIBUTE_TYPE uses[] = {CKA_DERIVE, CKA_WRAP, CKA_UNWRAP};
    bool is_fixed = km_lineage_is_kek(source) &&
                    !(source->lineage->unwrap_usages & km_lineage_denied_usages(result));

    for (size_t i = 0; i < KM_COUNT(uses); i++)
        is_fixed |= km_attr_bool(imposed->attrs, imposed->n_attrs, uses[i], false);

    if (!makes_keys(result) || (is_fixed && !km_lineage_is_repeatable(source)))
        return KM_ALLOW;
    return KM_DENY(CKR_TEMPLATE_INCONSISTENT, "lineage.usages",
                   "the new key may derive, wrap or unwrap only if its source key was generated or "
                   "imported with that use in its derive or unwrap template");
}

/* --- wrapping and unwrapping --- */

static bool is_authenticated(const struct km_policy_request *request)
{
    switch (request->mech->scheme) {
    case KM_MS_KW:
    case KM_MS_KWP:
        return request->param->iv.len == 0;
    case KM_MS_OAEP:
    case KM_MS_RSA_AES_WRAP:
        return true;
    case KM_MS_GCM:
    case KM_MS_CCM:
        return request->param->generate_iv || request->operation == KM_OPERATION_UNWRAP;
    default:
        return false;
    }
}

/* OAEP alone would unwrap the temporary AES key of CKM_RSA_AES_KEY_WRAP, which then decrypts the
 * rest. */
static struct km_decision check_rsa_aes(const struct km_policy_request *request, CK_RV rv)
{
    const Kml__Lineage *lineage = request->key->metadata->lineage;

    if (request->mech->scheme != KM_MS_RSA_AES_WRAP || (lineage && !lineage->may_unwrap_oaep))
        return KM_ALLOW;
    return KM_DENY(rv, "lineage.mechanism",
                   "for sensitive keys, CKM_RSA_AES_KEY_WRAP requires a private key (or imported "
                   "public key) whose CKA_ALLOWED_MECHANISMS excludes CKM_RSA_PKCS_OAEP");
}

/* Rule 3. */
static struct km_decision check_wrapping_mechanism(enum km_separation_mode mode,
                                                   const struct km_policy_request *request,
                                                   const Kmw__Template *imposed, CK_RV rv)
{
    const Kml__Metadata *key = request->key->metadata;
    bool has_tag = request->mech->scheme == KM_MS_GCM || request->mech->scheme == KM_MS_CCM;
    bool protects_results =
        km_lineage_unwraps_sensitive(mode, key) ||
        (imposes_protection(imposed) && !km_metadata_bool(key, CKA_DECRYPT, false));

    if (has_tag && request->param->tag_bits < TAG_BITS_MIN)
        return KM_DENY(CKR_MECHANISM_PARAM_INVALID, "lineage.mechanism",
                       "key wrapping requires a tag of at least 96 bits");
    if (!protects_results)
        return KM_ALLOW;

    if (!is_authenticated(request))
        return KM_DENY(rv, "lineage.mechanism",
                       "a key that protects sensitive keys requires an authenticated mechanism "
                       "without a chosen IV" KM_REMEDY
                       "use CKM_AES_KEY_WRAP_KWP or CKM_RSA_PKCS_OAEP");
    return check_rsa_aes(request, rv);
}

/* XTS uses the halves of its key separately, so another key that is recreated as an XTS key
 * could be attacked one half at a time. A source key therefore handles either XTS keys or all
 * others. */
static struct km_decision check_xts(const Kml__Metadata *key, const Kmw__Template *imposed,
                                    CK_RV rv)
{
    bool is_for_xts =
        km_attr_ulong(imposed->attrs, imposed->n_attrs, CKA_KEY_TYPE, CKK_AES) == CKK_AES_XTS;

    if (is_for_xts == (key->key_type == CKK_AES_XTS))
        return KM_ALLOW;
    return KM_DENY(rv, "lineage.xts",
                   "XTS keys, and no others, require a wrapping or base key whose unwrap or derive "
                   "template sets CKK_AES_XTS");
}

static bool unwraps_private(const Kmw__Template *imposed)
{
    return km_attr_bool(imposed->attrs, imposed->n_attrs, CKA_PRIVATE, true);
}

/* True if `key` has no value for the attribute, or `imposed` has the same one. */
static bool restores(const Kmw__Template *imposed, const Kml__Metadata *key, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(key, type);
    const Kmw__Attr *restored = km_attr_find(imposed->attrs, imposed->n_attrs, type);

    return !value || value->len == 0 || (restored && km_bytes_equal(*value, restored->value));
}

/* Rule 4. */
static struct km_decision check_restrictions_survive(const Kml__Metadata *key,
                                                     const Kmw__Template *imposed)
{
#define LOSES(what)                                           \
    KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.restrictions",    \
            "unwrapping would drop the key's " what KM_REMEDY \
            "use a wrapping key whose CKA_UNWRAP_TEMPLATE sets the same, or a trusted public key")

    if (key->is_private && !unwraps_private(imposed))
        return LOSES("CKA_PRIVATE");
    if (!restores(imposed, key, CKA_ALLOWED_MECHANISMS))
        return LOSES("CKA_ALLOWED_MECHANISMS");
    if (km_metadata_bool(key, CKA_ALWAYS_AUTHENTICATE, false) &&
        !restores(imposed, key, CKA_ALWAYS_AUTHENTICATE))
        return LOSES("CKA_ALWAYS_AUTHENTICATE");
    if (km_metadata_bool(key, CKA_WRAP_WITH_TRUSTED, false) &&
        !restores(imposed, key, CKA_WRAP_WITH_TRUSTED))
        return LOSES("CKA_WRAP_WITH_TRUSTED");

    bool restores_dates = restores(imposed, key, CKA_START_DATE) &&
                          restores(imposed, key, CKA_END_DATE) &&
                          restores(imposed, key, CKA_MODIFIABLE);
    if (km_lineage_has_fixed_dates(key) && !restores_dates)
        return LOSES("validity dates and CKA_MODIFIABLE");
#undef LOSES

    /* Templates do not nest, so no wrapping key can restore these. */
    if (!restores(imposed, key, CKA_DERIVE_TEMPLATE) ||
        !restores(imposed, key, CKA_UNWRAP_TEMPLATE) || !restores(imposed, key, CKA_WRAP_TEMPLATE))
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.restrictions",
                       "unwrapping would drop the key's derive, wrap or unwrap template" KM_REMEDY
                       "use a trusted public key");

    return KM_ALLOW;
}

static struct km_decision check_wrap(enum km_separation_mode mode,
                                     const struct km_policy_request *request,
                                     const Kml__Metadata *wrapping_key,
                                     const Kmw__Template *imposed)
{
    const Kml__Metadata *key = request->target->metadata;
    unsigned strength = km_lineage_strength(key);

    KM_RETURN_IF_DENIED(check_wrapping_mechanism(mode, request, imposed, CKR_KEY_NOT_WRAPPABLE));
    if (km_lineage_is_kek(wrapping_key))
        KM_RETURN_IF_DENIED(check_xts(key, imposed, CKR_KEY_NOT_WRAPPABLE));
    if (!km_lineage_is_protected(key))
        return KM_ALLOW;

    if (km_lineage_is_kek(key))
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.wrap",
                       "a key that wraps sensitive keys cannot be wrapped itself");

    KM_RETURN_IF_DENIED(check_rsa_aes(request, CKR_KEY_NOT_WRAPPABLE));

    /* By marking a public key as trusted, the SO vouches for its private key. That does not
     * count if the private key is on this token and can do more than unwrap. */
    bool is_trusted = wrapping_key->class_ == CKO_PUBLIC_KEY &&
                      km_metadata_bool(wrapping_key, CKA_TRUSTED, false);
    if (is_trusted && (km_lineage_is_kek(wrapping_key) || !km_lineage_is_generated(wrapping_key)))
        return KM_ALLOW;

    if (!km_lineage_is_kek(wrapping_key))
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.wrap",
                       "a sensitive key requires a wrapping key that was generated on the token, "
                       "sensitive, and for wrapping only");
    if (strength == 0 || km_lineage_strength(wrapping_key) < strength)
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.strength",
                       "the wrapping key is weaker than the key");

    uint32_t gained = wrapping_key->lineage->unwrap_usages & km_lineage_denied_usages(key);
    if (mode == KM_SEPARATION_STRICT && gained != 0)
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "lineage.usages",
                       "the wrapping key's CKA_UNWRAP_TEMPLATE must forbid every use that the key "
                       "does not have");

    return check_restrictions_survive(key, imposed);
}

static struct km_decision check_unwrap(enum km_separation_mode mode,
                                       const struct km_policy_request *request,
                                       const Kml__Metadata *key, const Kmw__Template *imposed)
{
    const Kml__Metadata *result = request->drafts[0];

    KM_RETURN_IF_DENIED(
        check_wrapping_mechanism(mode, request, imposed, CKR_KEY_FUNCTION_NOT_PERMITTED));

    /* Success or failure tells whether the padding was valid (Bleichenbacher, CRYPTO 1998). */
    if (request->mech->scheme == KM_MS_PKCS1 && !km_metadata_bool(key, CKA_DECRYPT, false))
        return KM_DENY(
            CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.mechanism",
            "unwrapping with CKM_RSA_PKCS amounts to decryption and requires CKA_DECRYPT" KM_REMEDY
            "use CKM_RSA_PKCS_OAEP");

    if (!km_lineage_unwraps_sensitive(mode, key))
        return KM_ALLOW;
    if (!km_metadata_bool(result, CKA_SENSITIVE, false))
        return KM_DENY(CKR_TEMPLATE_INCONSISTENT, "lineage.unwrap",
                       "this key unwraps only into sensitive keys" KM_REMEDY "set CKA_SENSITIVE");
    if (mode == KM_SEPARATION_STRICT)
        KM_RETURN_IF_DENIED(check_purpose_is_fixed(key, imposed, result));

    if (!km_lineage_is_kek(key))
        return KM_ALLOW;
    if (!result->is_private && unwraps_private(imposed))
        return KM_DENY(CKR_TEMPLATE_INCONSISTENT, "lineage.unwrap",
                       "this key unwraps only into private objects" KM_REMEDY "set CKA_PRIVATE");

    KM_RETURN_IF_DENIED(check_xts(result, imposed, CKR_TEMPLATE_INCONSISTENT));

    uint32_t controlled = mode == KM_SEPARATION_STRICT ? KM_USAGE_ALL : KM_USAGE_WRAPPING;
    if (km_lineage_usages(result) & controlled & ~key->lineage->unwrap_usages)
        return KM_DENY(
            CKR_TEMPLATE_INCONSISTENT, "lineage.usages",
            "the unwrapping key's CKA_UNWRAP_TEMPLATE does not grant the new key this use");

    return KM_ALLOW;
}

/* --- derivation --- */

/* Rule 6: the only length to which the output may be truncated. */
static CK_ULONG derived_len(enum km_separation_mode mode, const Kml__Metadata *base,
                            const Kmw__Template *imposed)
{
    if (mode == KM_SEPARATION_STRICT && km_lineage_is_repeatable(base))
        return DERIVED_LEN_DEFAULT;
    return km_attr_ulong(imposed->attrs, imposed->n_attrs, CKA_VALUE_LEN, DERIVED_LEN_DEFAULT);
}

/* Rules 6 and 7, for a derivation whose results must stay secret. */
static struct km_decision check_results(enum km_separation_mode mode,
                                        const struct km_policy_request *request,
                                        const Kml__Metadata *base, const Kmw__Template *imposed)
{
    if (request->mech->scheme == KM_MS_HKDF && !request->param->expands)
        return KM_DENY(CKR_MECHANISM_PARAM_INVALID, "lineage.derive",
                       "the result of HKDF-Extract can compute other keys that are derived from "
                       "this key" KM_REMEDY "set bExpand");

    for (size_t i = 0; i < request->n_drafts; i++) {
        CK_ULONG len = km_metadata_ulong(request->drafts[i], CKA_VALUE_LEN, 0);

        if (mode == KM_SEPARATION_STRICT)
            KM_RETURN_IF_DENIED(check_purpose_is_fixed(base, imposed, request->drafts[i]));

        KM_RETURN_IF_DENIED(check_xts(request->drafts[i], imposed, CKR_TEMPLATE_INCONSISTENT));

        if (len != 0 && len != derived_len(mode, base, imposed))
            return KM_DENY(
                CKR_KEY_SIZE_RANGE, "lineage.length",
                "a sensitive derived key must have 32 bytes, unless its base key was generated or "
                "imported with another CKA_VALUE_LEN in CKA_DERIVE_TEMPLATE");
    }

    return KM_ALLOW;
}

static struct km_decision check_derive(enum km_separation_mode mode,
                                       const struct km_policy_request *request,
                                       const Kml__Metadata *base, const Kmw__Template *imposed)
{
    const struct km_mech *mech = request->mech;

    if (!km_lineage_is_protected(base))
        return KM_ALLOW;
    if (km_lineage_keeps_bytes(mech))
        return KM_DENY(
            CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.derive",
            "CONCATENATE, XOR and EXTRACT can reveal a sensitive or unextractable key" KM_REMEDY
            "use CKM_HKDF_DERIVE");
    if (km_lineage_reveals_base(mech, base))
        return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.derive",
                       "the hash of a sensitive key this long is an equivalent HMAC key" KM_REMEDY
                       "use CKM_HKDF_DERIVE");

    if (mode != KM_SEPARATION_STRICT && !imposes_protection(imposed))
        return KM_ALLOW;

    for (size_t i = 0; i < request->n_drafts; i++)
        if (!km_lineage_is_protected(request->drafts[i]))
            return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.derive",
                           "only sensitive keys can be derived from this key");

    return check_results(mode, request, base, imposed);
}

/* Rules 3 and 7, for an unwrapping whose result must stay secret. Without authentication, results
 * of 1, 2, 3 ... bytes would reveal the decryption of any block. */
static struct km_decision check_unwrapped_result(enum km_separation_mode mode,
                                                 const struct km_policy_request *request,
                                                 const Kml__Metadata *key,
                                                 const Kmw__Template *imposed)
{
    const Kml__Metadata *result = request->drafts[0];

    if (!is_authenticated(request))
        return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.mechanism",
                       "the mechanism is not authenticated");

    KM_RETURN_IF_DENIED(
        check_wrapping_mechanism(mode, request, imposed, CKR_KEY_FUNCTION_NOT_PERMITTED));
    KM_RETURN_IF_DENIED(check_rsa_aes(request, CKR_KEY_FUNCTION_NOT_PERMITTED));
    KM_RETURN_IF_DENIED(check_xts(result, imposed, CKR_TEMPLATE_INCONSISTENT));
    return result->class_ == CKO_SECRET_KEY ? check_purpose_is_fixed(key, imposed, result)
                                            : KM_ALLOW;
}

bool km_separation_may_reveal(const struct km_policy_request *request, const Kml__Metadata *base)
{
    const enum km_separation_mode mode = KM_SEPARATION_STRICT;
    const struct km_policy_object key = {.metadata = base};
    CK_ATTRIBUTE_TYPE template_type =
        request->mech->scheme == KM_MS_KEM ? CKA_DECAPSULATE_TEMPLATE : CKA_DERIVE_TEMPLATE;

    /* Rule 7 relies on a single purpose, which only strict mode enforces. */
    for (size_t i = 0; i < request->n_drafts; i++) {
        const Kml__Metadata *result = request->drafts[i];

        if (!km_metadata_is_secret_or_private_key(result) ||
            (result->class_ == CKO_SECRET_KEY && makes_keys(result) &&
             !km_lineage_has_one_purpose(result)))
            return true;
    }

    if (request->operation != KM_OPERATION_UNWRAP)
        return apply(check_results, mode, request, &key, template_type).rv != CKR_OK;

    return request->n_drafts > 0 &&
           apply(check_unwrapped_result, mode, request, &key, CKA_UNWRAP_TEMPLATE).rv != CKR_OK;
}

/* --- other rules --- */

static struct km_decision check_single_purpose(const struct km_policy_request *request)
{
    /* These can only remove usages, and must work on keys created before the mode became strict. */
    if (request->operation == KM_OPERATION_OBJECT_SET ||
        request->operation == KM_OPERATION_OBJECT_COPY)
        return KM_ALLOW;

    for (size_t i = 0; i < request->n_drafts; i++)
        if (km_metadata_is_secret_or_private_key(request->drafts[i]) &&
            !km_lineage_has_one_purpose(request->drafts[i]))
            return KM_DENY(CKR_TEMPLATE_INCONSISTENT, "lineage.usages",
                           "keys of this token have one purpose: encryption, signing, wrapping, "
                           "derivation or encapsulation" KM_REMEDY
                           "set the other usages to false, as an RSA key has both CKA_SIGN and "
                           "CKA_DECRYPT by default");

    return KM_ALLOW;
}

bool km_separation_binds(const Kml__Metadata *key)
{
    return km_metadata_is_secret_or_private_key(key) &&
           !km_metadata_bool(key, CKA_EXTRACTABLE, false) &&
           !(key->lineage && key->lineage->is_unseparated);
}

static struct km_decision check_bound(enum km_separation_mode mode,
                                      const struct km_policy_request *request,
                                      const Kml__Metadata *key, const Kmw__Template *imposed)
{
    if (!km_separation_binds(key))
        return KM_ALLOW;

    for (size_t i = 0; i < request->n_drafts; i++)
        if (request->drafts[i]->lineage && request->drafts[i]->lineage->is_unseparated)
            return KM_DENY(CKR_TEMPLATE_INCONSISTENT, "lineage",
                           "a key inherits key separation from its source");

    /* Results that may be extractable cannot be kept from the network process anyway. */
    bool protects_results = !km_attr_bool(imposed->attrs, imposed->n_attrs, CKA_EXTRACTABLE, true);
    if (!protects_results && !km_lineage_reveals_base(request->mech, key))
        return KM_ALLOW;
    if (request->operation == KM_OPERATION_UNWRAP)
        return check_unwrap(mode, request, key, imposed);
    return check_derive(mode, request, key, imposed);
}

struct km_decision km_separation_decide_bound(const struct km_policy_request *request)
{
    const enum km_separation_mode mode = KM_SEPARATION_LINEAGE;

    switch (request->operation) {
    case KM_OPERATION_UNWRAP:
        return apply(check_bound, mode, request, request->key, CKA_UNWRAP_TEMPLATE);
    case KM_OPERATION_DECAPSULATE:
        return apply(check_bound, mode, request, request->key, CKA_DECAPSULATE_TEMPLATE);
    case KM_OPERATION_DERIVE:
        KM_RETURN_IF_DENIED(apply(check_bound, mode, request, request->key, CKA_DERIVE_TEMPLATE));
        return apply(check_bound, mode, request, request->other, CKA_DERIVE_TEMPLATE);
    default:
        return KM_ALLOW;
    }
}

struct km_decision km_separation_decide(enum km_separation_mode mode,
                                        const struct km_policy_request *request)
{
    if (mode == KM_SEPARATION_OFF)
        return km_separation_decide_bound(request);
    if (mode == KM_SEPARATION_STRICT)
        KM_RETURN_IF_DENIED(check_single_purpose(request));

    switch (request->operation) {
    case KM_OPERATION_WRAP:
        return apply(check_wrap, mode, request, request->key, CKA_UNWRAP_TEMPLATE);
    case KM_OPERATION_UNWRAP:
        return apply(check_unwrap, mode, request, request->key, CKA_UNWRAP_TEMPLATE);
    case KM_OPERATION_DECAPSULATE:
        return apply(check_derive, mode, request, request->key, CKA_DECAPSULATE_TEMPLATE);
    case KM_OPERATION_DERIVE:
        KM_RETURN_IF_DENIED(apply(check_derive, mode, request, request->key, CKA_DERIVE_TEMPLATE));
        return apply(check_derive, mode, request, request->other, CKA_DERIVE_TEMPLATE);
    default:
        return KM_ALLOW;
    }
}
