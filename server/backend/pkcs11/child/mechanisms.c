/* SPDX-License-Identifier: Apache-2.0
 *
 * Translates keymoot's mechanisms to the HSM's, and lists those that work with this HSM. Runs in
 * the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define GENERATORS (CKF_GENERATE | CKF_GENERATE_KEY_PAIR)
#define CURVE25519_BITS 255

static CK_MECHANISM_TYPE hsm_generator(const struct km_mech *mech)
{
    switch (mech->type) {
    case CKM_RSA_PKCS_KEY_PAIR_GEN:
    case CKM_EC_KEY_PAIR_GEN:
    case CKM_EC_EDWARDS_KEY_PAIR_GEN:
    case CKM_EC_MONTGOMERY_KEY_PAIR_GEN:
    case CKM_AES_KEY_GEN:
        return mech->type;
    default:
        return (mech->flags & CKF_GENERATE) != 0 ? CKM_GENERIC_SECRET_KEY_GEN
                                                 : CK_UNAVAILABLE_INFORMATION;
    }
}

/* Returns the HSM's mechanism that implements `mech`, or CK_UNAVAILABLE_INFORMATION. */
static CK_MECHANISM_TYPE hsm_mechanism(const struct km_hsm_conf *conf, const struct km_mech *mech)
{
    switch (mech->scheme) {
    case KM_MS_PKCS1:
        return CKM_RSA_PKCS;
    case KM_MS_RAW:
        return CKM_RSA_X_509;
    case KM_MS_PSS:
        return CKM_RSA_PKCS_PSS;
    case KM_MS_ECDSA:
        return CKM_ECDSA;
    case KM_MS_OAEP:
    case KM_MS_ECB:
    case KM_MS_CBC:
    case KM_MS_CBC_PAD:
    case KM_MS_CTR:
    case KM_MS_GCM:
    case KM_MS_ECDH:
    case KM_MS_ENCRYPT_DATA:
        return mech->type;
    case KM_MS_KW:
        return CKM_AES_KEY_WRAP;
    case KM_MS_KWP:
        return conf->quirks.wrap_mechanism;
    case KM_MS_RSA_AES_WRAP: /* wrap.c does the rest */
        return CKM_RSA_PKCS_OAEP;
    case KM_MS_HMAC:
    case KM_MS_CMAC:
        return mech->param == KM_MP_NONE ? mech->type : CK_UNAVAILABLE_INFORMATION;
    case KM_MS_MESSAGE:
        return mech->type == CKM_EDDSA ? mech->type : CK_UNAVAILABLE_INFORMATION;
    case KM_MS_NONE:
        return hsm_generator(mech);
    default:
        return CK_UNAVAILABLE_INFORMATION;
    }
}

static CK_RV refuse_param(const struct km_mech *mech, const char *what, struct km_error *error)
{
    return km_fail_rv(error, CKR_MECHANISM_PARAM_INVALID,
                      "%s: %s is not supported with keys in an HSM" KM_REMEDY "omit it", mech->name,
                      what);
}

CK_RV km_p11_translate_mechanism(const struct km_hsm_conf *conf, const struct km_mech *mech,
                                 const Kmw__Mechanism *param, bool is_part,
                                 struct km_p11_mechanism *ret, struct km_error *error)
{
    CK_MECHANISM *m = &ret->mechanism;

    memset(ret, 0, sizeof(*ret));
    m->mechanism = hsm_mechanism(conf, mech);
    if (m->mechanism == CK_UNAVAILABLE_INFORMATION)
        return km_fail_rv(error, CKR_MECHANISM_INVALID, "%s is not supported with keys in an HSM",
                          mech->name);

    switch (mech->scheme) {
    case KM_MS_PSS:
        ret->param.pss = (CK_RSA_PKCS_PSS_PARAMS){param->hash, param->mgf, param->salt_len};
        *m = (CK_MECHANISM){m->mechanism, &ret->param.pss, sizeof(ret->param.pss)};
        return CKR_OK;
    case KM_MS_OAEP:
    case KM_MS_RSA_AES_WRAP:
        ret->param.oaep = (CK_RSA_PKCS_OAEP_PARAMS){param->hash, param->mgf, CKZ_DATA_SPECIFIED,
                                                    param->label.len > 0 ? param->label.data : NULL,
                                                    param->label.len};
        *m = (CK_MECHANISM){m->mechanism, &ret->param.oaep, sizeof(ret->param.oaep)};
        return CKR_OK;
    case KM_MS_CTR:
        ret->param.ctr.ulCounterBits = param->counter_bits;
        memcpy(ret->param.ctr.cb, param->iv.data, sizeof(ret->param.ctr.cb));
        *m = (CK_MECHANISM){m->mechanism, &ret->param.ctr, sizeof(ret->param.ctr)};
        return CKR_OK;
    case KM_MS_GCM:
        memcpy(ret->iv, param->iv.data, param->iv.len);
        ret->param.gcm = (CK_GCM_PARAMS){ret->iv,         param->iv.len,  8 * param->iv.len,
                                         param->aad.data, param->aad.len, param->tag_bits};
        *m = (CK_MECHANISM){m->mechanism, &ret->param.gcm, sizeof(ret->param.gcm)};
        return CKR_OK;
    case KM_MS_CBC_PAD:
    case KM_MS_CBC:
        *m = (CK_MECHANISM){is_part ? CKM_AES_CBC : m->mechanism, param->iv.data, param->iv.len};
        return CKR_OK;
    case KM_MS_MESSAGE: /* PKCS#11 2.40 HSMs support only pure Ed25519 */
        if (param->context.len > 0 || param->is_prehashed)
            return refuse_param(mech, "a context or prehashing", error);
        return CKR_OK;
    case KM_MS_KW:
    case KM_MS_KWP:
        return param->iv.len == 0 ? CKR_OK : refuse_param(mech, "an IV", error);
    default:
        return CKR_OK;
    }
}

/* An HSM that ignored the label would wrap a key that its recipient cannot unwrap, and there is no
 * private key with which to detect that. */
CK_RV km_p11_translate_wrapping(const struct km_hsm_conf *conf, const struct km_mech *mech,
                                const Kmw__Mechanism *param, struct km_p11_mechanism *ret,
                                struct km_error *error)
{
    if (param->label.len > 0)
        return refuse_param(mech, "a label for wrapping or unwrapping", error);
    return km_p11_translate_mechanism(conf, mech, param, false /* part */, ret, error);
}

/* --- supported mechanisms --- */

static bool is_listed(const struct km_p11 *p11, CK_MECHANISM_TYPE type)
{
    for (CK_ULONG i = 0; i < p11->n_listed; i++)
        if (p11->listed[i] == type)
            return true;
    return false;
}

enum km_backend_result km_p11_check_offered(const struct km_hsm_conf *conf,
                                            const struct km_mech *mech, struct km_error *error)
{
    bool derives = mech->scheme == KM_MS_ECDH || mech->scheme == KM_MS_ENCRYPT_DATA;

    if (derives && conf->quirks.is_always_sensitive)
        return km_p11_refuse(
            CKR_MECHANISM_INVALID,
            "keymoot cannot derive keys with this HSM, which reveals no derived value" KM_REMEDY
            "keep the base key in the built-in back end",
            error);
    if ((mech->flags & CKF_GENERATE) != 0 && conf->quirks.generates_only_pairs)
        return km_p11_refuse(
            CKR_MECHANISM_INVALID,
            "this HSM generates only key pairs" KM_REMEDY
            "set unsupported = builtin in [hsm] to store secret keys in the built-in back end",
            error);
    return KM_BE_OK;
}

/* True if the HSM lists all the mechanisms that `mech` needs. */
static bool is_implemented(const struct km_p11 *p11, const struct km_mech *mech)
{
    const struct km_hsm_conf *conf = p11->library.conf;

    if (km_p11_check_offered(conf, mech, &(struct km_error){0}) != KM_BE_OK)
        return false;

    /* The message is hashed here, but PSS also uses the hash inside the HSM. */
    if (mech->scheme == KM_MS_PSS && !is_listed(p11, mech->type) && !is_listed(p11, mech->digest))
        return false;
    if (mech->scheme == KM_MS_RSA_AES_WRAP && !is_listed(p11, conf->quirks.wrap_mechanism))
        return false;

    return is_listed(p11, hsm_mechanism(conf, mech));
}

/* Any secret could be stored as a generic one, so generating it does not count. */
bool km_p11_can_use_key_type(const struct km_p11 *p11, CK_KEY_TYPE type,
                             const ProtobufCBinaryData *allowed)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    if (p11->library.conf->quirks.has_only_typed_secrets && type != CKK_AES &&
        !km_key_type_is_asymmetric(type))
        return false;

    for (size_t i = 0; i < n; i++)
        if (km_mech_accepts_key_type(&mechs[i], type) && (mechs[i].flags & CKF_GENERATE) == 0 &&
            km_attr_allows(allowed, mechs[i].type) && is_implemented(p11, &mechs[i]))
            return true;
    return false;
}

/* Some HSMs generate keys that they cannot wrap, as SoftHSMv2 does with Ed25519. A trial key
 * shows whether this one can. Signature mechanisms are exempt, because adopted keys need no
 * wrapping. */
static bool can_store(struct km_p11 *p11, const struct km_mech *mech)
{
    static const uint8_t ed25519[] = {0x06, 0x03, 0x2b, 0x65, 0x70};
    static const uint8_t x25519[] = {0x06, 0x03, 0x2b, 0x65, 0x6e};

    if (mech->key_type == CKK_EC_EDWARDS && !(mech->flags & CKF_SIGN))
        return km_p11_can_generate(p11, CKK_EC_EDWARDS, ed25519, sizeof(ed25519));
    if (mech->key_type == CKK_EC_MONTGOMERY && !(mech->flags & CKF_SIGN))
        return km_p11_can_generate(p11, CKK_EC_MONTGOMERY, x25519, sizeof(x25519));

    return (mech->flags & CKF_GENERATE) == 0 ||
           km_p11_can_use_key_type(p11, mech->key_type, nullptr);
}

/* Combines our flags with the HSM's. Public key operations run in software and need no HSM
 * support. */
static CK_FLAGS flags_of(const struct km_mech *mech, CK_FLAGS hsm_flags)
{
    CK_FLAGS flags = mech->flags & hsm_flags;

    if (!km_p11_can_wrap_with(mech))
        flags &= ~(CK_FLAGS)CKF_WRAP;
    if (km_key_type_is_asymmetric(mech->key_type) && flags != 0)
        flags |= mech->flags & (CKF_VERIFY | CKF_ENCRYPT | CKF_VERIFY_RECOVER | CKF_MESSAGE_VERIFY);
    if ((flags & CKF_SIGN) != 0)
        flags |= mech->flags & (CKF_SIGN_RECOVER | CKF_MESSAGE_SIGN | CKF_MULTI_MESSAGE);
    if ((mech->flags & GENERATORS) != 0 && (hsm_flags & GENERATORS) != 0)
        flags |= mech->flags & GENERATORS;
    if (flags != 0)
        flags |= mech->flags & (CKF_EC_F_P | CKF_EC_OID | CKF_EC_CURVENAME | CKF_EC_UNCOMPRESS);
    return flags;
}

/* Limits the key sizes to the HSM's. Vendors disagree about their units, so a range that does not
 * overlap with ours is ignored. */
static void limit_sizes(const struct km_mech *mech, const CK_MECHANISM_INFO *info,
                        Kmh__Mechanism *entry)
{
    if (info->ulMaxKeySize < mech->min || info->ulMinKeySize > mech->max)
        return;

    /* These have two sizes, the smaller of which vendors give as 255 or 256 bits. */
    if (mech->key_type == CKK_EC_EDWARDS || mech->key_type == CKK_EC_MONTGOMERY) {
        if (info->ulMaxKeySize < mech->max)
            entry->max = CURVE25519_BITS;
        return;
    }

    /* HMAC keys are counted in bytes, but generated by a mechanism that counts bits. */
    if ((mech->flags & CKF_GENERATE) != 0 && hsm_generator(mech) != mech->type)
        return;

    entry->min = MAX(mech->min, info->ulMinKeySize);
    entry->max = MIN(mech->max, info->ulMaxKeySize);
}

enum km_backend_result km_p11_mechanisms(struct km_p11 *p11, Kmh__Request *request,
                                         struct km_p11_reply *ret, struct km_error *error)
{
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);

    (void)request;
    (void)error;
    ret->message.mechanisms = calloc(n, sizeof(*ret->message.mechanisms));
    if (!ret->message.mechanisms)
        return KM_BE_NO_MEMORY;

    for (size_t i = 0; i < n; i++) {
        const struct km_mech *mech = &mechs[i];
        CK_MECHANISM_TYPE type = hsm_mechanism(p11->library.conf, mech);
        CK_MECHANISM_INFO info;

        /* Some libraries log an error for each query about a mechanism that they do not list. */
        if (!is_implemented(p11, mech) ||
            p11->library.f->C_GetMechanismInfo(p11->library.slot, type, &info) != CKR_OK)
            continue;

        if (p11->library.conf->quirks.has_separate_wrap_keys)
            info.flags &= ~(CK_FLAGS)(CKF_WRAP | CKF_UNWRAP);
        if (flags_of(mech, info.flags) == 0 || !can_store(p11, mech))
            continue;

        Kmh__Mechanism *entry = malloc(sizeof(*entry));
        if (!entry)
            return KM_BE_NO_MEMORY;

        kmh__mechanism__init(entry);
        entry->mechanism = mech->type;
        entry->flags = flags_of(mech, info.flags);
        entry->min = mech->min;
        entry->max = mech->max;
        limit_sizes(mech, &info, entry);
        ret->message.mechanisms[ret->message.n_mechanisms++] = entry;
    }

    return KM_BE_OK;
}
