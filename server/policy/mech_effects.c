/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the further actions that a use of a key can compute. A request exposes primitives, such as
 * the AES block function under its key. It amounts to every action that those primitives compute
 * with one of the key's allowed mechanisms, provided that the key has ever had that purpose: a key
 * that never signed has no signatures worth forging. No state; any thread.
 */
#include "server/policy/mech_effects.h"

#include "common/crypto/symmetric.h"
#include "common/pkcs11/attr.h"
#include "common/policy/action.h"
#include "common/util/array.h"
#include "server/policy/lineage.h"

#define BIT(name) KM_ACTION_BIT(KM_ACTION_##name)

/* Shorter tags count as guessable. Those of GCM are weaker than their length (SP 800-38D
 * appendix C, SP 800-38B appendix A). */
#define GCM_TAG_BITS_MIN 96
#define MAC_BITS_MIN 64

enum primitive {
    ROOT = 1 << 0,    /* the private RSA operation on any number */
    AES = 1 << 1,     /* the encryption of any block */
    INVERSE = 1 << 2, /* the decryption of any AES block */
    CHACHA = 1 << 3,  /* the key stream for any nonce */
    HMAC = 1 << 4,

    /* Encrypting a message, or decrypting a valid one */
    OAEP_OPEN = 1 << 5,
    GCM_SEAL = 1 << 6,
    GCM_OPEN = 1 << 7,
    CCM_SEAL = 1 << 8,
    CCM_OPEN = 1 << 9,
    KW_SEAL = 1 << 10,
    KW_OPEN = 1 << 11,
    WHOLE_MESSAGES = OAEP_OPEN | GCM_SEAL | GCM_OPEN | CCM_SEAL | CCM_OPEN | KW_SEAL | KW_OPEN,
};

static const struct scheme {
    unsigned exposed_by_protecting;
    unsigned exposed_by_processing;
    unsigned protects_with;
    unsigned processes_with;
} schemes[] = {
#define KM_SCHEME(name, ...) [KM_MS_##name] = {__VA_ARGS__},
#include "server/policy/mech_effects.def"
#undef KM_SCHEME
};

enum {
#define KM_SCHEME(name, ...) ROW_##name,
#include "server/policy/mech_effects.def"
#undef KM_SCHEME
    N_ROWS
};
_Static_assert((int)N_ROWS == KM_MS_COUNT, "every scheme needs a row in mech_effects.def");

/* The actions that another action can amount to. */
static const struct use {
    enum km_action action;
    CK_FLAGS function;
    uint32_t purpose; /* the usages that give a key this purpose */
} uses[] = {
    {KM_ACTION_SIGN, CKF_SIGN, KM_USAGE_SIGN | KM_USAGE_VERIFY},
    {KM_ACTION_ENCRYPT, CKF_ENCRYPT, KM_USAGE_ENCRYPT | KM_USAGE_DECRYPT},
    {KM_ACTION_DECRYPT, CKF_DECRYPT, KM_USAGE_ENCRYPT | KM_USAGE_DECRYPT},
    {KM_ACTION_WRAP, CKF_WRAP, KM_USAGE_WRAPPING},
    {KM_ACTION_UNWRAP, CKF_UNWRAP, KM_USAGE_WRAPPING},
    {KM_ACTION_DERIVE, CKF_DERIVE, KM_USAGE_DERIVE},
};

/* --- what a request exposes --- */

static bool protects(const struct km_policy_request *request)
{
    return km_action_protects(km_operation_action(request->operation));
}

static bool is_full_mac(const struct km_mech *mech, const Kmw__Mechanism *param)
{
    if (mech->scheme == KM_MS_GMAC)
        return param->tag_bits == 8 * KM_BLOCK;
    if (mech->param != KM_MP_MAC_LEN)
        return true;

    return param->mac_len == (mech->md ? km_hash_by_name(mech->md)->len : KM_BLOCK);
}

/* The known forgeries need to choose a third of the modulus (Brier et al., CRYPTO 2001). From
 * RSA-2048 on, every DigestInfo is shorter. */
static bool signs_short_input(const struct km_policy_request *request, const Kml__Metadata *key)
{
    const ProtobufCBinaryData *modulus = km_metadata_value(key, CKA_MODULUS);
    size_t chosen_len = request->data_len;

    /* The caller may send any digest instead of the message. */
    if (request->mech->md)
        (void)km_mech_md(request->mech->digest, &chosen_len);

    return modulus && chosen_len <= modulus->len / 3;
}

static bool has_safe_parameters(const struct km_policy_request *request,
                                const struct km_policy_object *key)
{
    const Kmw__Mechanism *param = request->param;

    switch (request->mech->scheme) {
    case KM_MS_PKCS1:
        return protects(request) && signs_short_input(request, key->metadata);
    case KM_MS_GCM:
        return protects(request) ? param->generate_iv : param->tag_bits >= GCM_TAG_BITS_MIN;
    case KM_MS_CCM:
        return protects(request) ? param->generate_iv : param->tag_bits >= MAC_BITS_MIN;
    case KM_MS_KWP:
        return param->iv.len == 0;
    case KM_MS_HMAC:
    case KM_MS_CMAC:
    case KM_MS_GMAC:
        return !protects(request) && is_full_mac(request->mech, param);
    case KM_MS_HKDF: /* the HMAC key of the first step is the salt, and not the base key */
        return param->extracts && key != request->other;
    default:
        return false;
    }
}

static unsigned exposed_primitives(const struct km_policy_request *request,
                                   const struct km_policy_object *key)
{
    const struct scheme *scheme = &schemes[request->mech->scheme];
    unsigned exposed =
        protects(request) ? scheme->exposed_by_protecting : scheme->exposed_by_processing;

    if (has_safe_parameters(request, key))
        return exposed & WHOLE_MESSAGES;

    /* SP 800-108 exposes only the pseudorandom function that the caller has selected. */
    if (exposed == (HMAC | AES))
        return request->param->kdf == CKM_AES_CMAC ? AES : HMAC;

    return exposed;
}

/* --- what that computes --- */

static uint32_t usages_of(const Kml__Metadata *key, unsigned exposed)
{
    /* The lineage keeps the usages that were cleared, or left out of a copy. */
    uint32_t usages = key->lineage ? key->lineage->usages : KM_USAGE_ALL;

    /* The caller chose the attributes of such a key, and others may use the same value with the
     * default ones. To assume every purpose would make a plain data key need every action. */
    if (km_lineage_is_repeatable(key)) {
        usages |= KM_USAGE_DECRYPT;
        if (key->key_type != CKK_AES || (exposed & HMAC))
            usages |= KM_USAGE_SIGN;
    }

    return usages;
}

/* True if the key's value can be in use with `mech`. */
static bool can_use(const Kml__Metadata *key, const struct km_mech *mech)
{
    /* The caller chose the type and the mechanisms of such a key, so neither rules anything out. */
    if (km_lineage_is_repeatable(key))
        return true;

    return (mech->key_type == KM_KEY_TYPE_ANY || km_mech_accepts_key_type(mech, key->key_type)) &&
           km_attr_allows(km_metadata_value(key, CKA_ALLOWED_MECHANISMS), mech->type);
}

static bool computes(unsigned primitives, const struct use *use, const Kml__Metadata *key)
{
    bool is_protecting = km_action_protects(use->action);
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    /* Those functions of a key pair belong to its public key. */
    if (key->class_ == CKO_PRIVATE_KEY && (use->function & (CKF_ENCRYPT | CKF_WRAP)))
        return false;

    for (const struct km_mech *mech = mechs; mech < mechs + n; mech++) {
        const struct scheme *scheme = &schemes[mech->scheme];
        unsigned sufficient = is_protecting ? scheme->protects_with : scheme->processes_with;

        if ((sufficient & primitives) && (mech->flags & use->function) && can_use(key, mech))
            return true;
    }

    return false;
}

static uint64_t required_of_key(const struct km_policy_request *request)
{
    const struct km_mech *mech = request->mech;

    if (mech->scheme == KM_MS_RAW)
        return BIT(SIGN) | BIT(DECRYPT);
    if (mech->scheme == KM_MS_PKCS1)
        return BIT(DECRYPT);

    /* A longer prefix cannot be guessed, so it only helps to extend the MAC of an old message. */
    if (mech->param == KM_MP_MAC_LEN && 8 * request->param->mac_len < MAC_BITS_MIN)
        return BIT(SIGN);

    return 0;
}

static const char *advise(const struct km_policy_request *request, unsigned exposed)
{
    if (exposed == ROOT && protects(request))
        return "signing raw or long input with RSA can decrypt, unlike signing a hash with "
               "CKM_RSA_PKCS or CKM_RSA_PKCS_PSS";
    if (request->mech->scheme == KM_MS_RAW)
        return "raw RSA can sign; use CKM_RSA_PKCS_OAEP, or see raw_use_until in "
               "docs/reference/policy.md";
    if (exposed == ROOT)
        return "PKCS #1 v1.5 decryption can compute any RSA operation, unlike CKM_RSA_PKCS_OAEP";
    if (request->operation == KM_OPERATION_VERIFY)
        return "this can compute MACs; verify whole ones, or see raw_use_until in "
               "docs/reference/policy.md";
    if ((exposed & ~WHOLE_MESSAGES) && (request->mech->flags & CKF_ENCRYPT))
        return "this cipher mode can compute other uses of the key, unlike CKM_AES_GCM with a "
               "generated IV and a full tag";

    return "this mechanism can compute other uses of a key that has more than one purpose";
}

struct km_mech_effects km_mech_effects(const struct km_policy_request *request,
                                       const struct km_policy_object *key)
{
    enum km_action own = km_operation_action(request->operation);
    struct km_mech_effects effects = {0};

    if (!request->mech || !key || !km_metadata_is_secret_or_private_key(key->metadata))
        return effects;

    unsigned exposed = exposed_primitives(request, key);
    if (exposed == 0)
        return effects;

    uint32_t usages = usages_of(key->metadata, exposed);
    for (const struct use *use = uses; use < uses + KM_COUNT(uses); use++)
        if (use->action != own && (usages & use->purpose) && computes(exposed, use, key->metadata))
            effects.actions |= KM_ACTION_BIT(use->action);

    /* A raw signature and a raw decryption are one operation, whatever the key is meant for. */
    if (request->mech->scheme == KM_MS_RAW)
        effects.actions |= (BIT(SIGN) | BIT(DECRYPT)) & ~KM_ACTION_BIT(own);

    effects.required_of_key = effects.actions & required_of_key(request);
    effects.advice = advise(request, exposed);
    return effects;
}
