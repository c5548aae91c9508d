/* SPDX-License-Identifier: Apache-2.0
 *
 * One operation with a key in the HSM. What surrounds the key is done here: hashes, the DigestInfo
 * of PKCS#1 v1.5, so HSMs need only the bare mechanisms, and the same ones for every hash.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/pkcs11/param_set.h"

#include <stdlib.h>
#include <string.h>

#define OUT_EXTRA \
    1024 /* bytes that a result may be longer than the input: signatures, padding, tags */
#define INFO_MAX 1024
#define MECHS_MAX 1024 /* that an HSM lists */

/* The mechanism behind `mech` in an HSM, or CK_UNAVAILABLE_INFORMATION. */
static CK_MECHANISM_TYPE bare(const struct km_hsm_conf *conf, const struct km_mech *mech)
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
        return mech->type;
    case KM_MS_KW:
        return CKM_AES_KEY_WRAP;
    case KM_MS_KWP:
        return conf->quirks.wrap_mechanism;
    case KM_MS_RSA_AES_WRAP: /* wrap.c does the rest */
        return CKM_RSA_PKCS_OAEP;
    case KM_MS_ENCRYPT_DATA:
        return mech->type;
    case KM_MS_HMAC:
    case KM_MS_CMAC:
        return mech->param == KM_MP_NONE ? mech->type : CK_UNAVAILABLE_INFORMATION;
    case KM_MS_MESSAGE:
        return mech->type == CKM_EDDSA ? mech->type : CK_UNAVAILABLE_INFORMATION;
    case KM_MS_NONE:
        if ((mech->flags & CKF_GENERATE) != 0 && mech->type != CKM_AES_KEY_GEN)
            return mech->key_type == CKK_AES_XTS || mech->key_type == CKK_CHACHA20
                       ? CK_UNAVAILABLE_INFORMATION
                       : CKM_GENERIC_SECRET_KEY_GEN;

        if (mech->type == CKM_EC_KEY_PAIR_GEN_W_EXTRA_BITS)
            return CK_UNAVAILABLE_INFORMATION;

        return mech->type;
    default:
        return CK_UNAVAILABLE_INFORMATION;
    }
}

CK_RV km_p11_plan(const struct km_hsm_conf *conf, const struct km_mech *mech,
                  const Kmw__Mechanism *param, bool is_part, struct km_plan *ret)
{
    CK_MECHANISM *m = &ret->mechanism;

    memset(ret, 0, sizeof(*ret));
    m->mechanism = bare(conf, mech);
    if (m->mechanism == CK_UNAVAILABLE_INFORMATION)
        return CKR_MECHANISM_INVALID;

    m->pParameter = &ret->param;
    switch (mech->scheme) {
    case KM_MS_PSS:
        ret->param.pss = (CK_RSA_PKCS_PSS_PARAMS){param->hash, param->mgf, param->salt_len};
        m->ulParameterLen = sizeof(ret->param.pss);
        return CKR_OK;
    case KM_MS_OAEP:
    case KM_MS_RSA_AES_WRAP:
        ret->param.oaep = (CK_RSA_PKCS_OAEP_PARAMS){param->hash, param->mgf, CKZ_DATA_SPECIFIED,
                                                    param->label.len > 0 ? param->label.data : NULL,
                                                    param->label.len};
        m->ulParameterLen = sizeof(ret->param.oaep);
        return CKR_OK;
    case KM_MS_CTR:
        ret->param.ctr.ulCounterBits = param->counter_bits;
        memcpy(ret->param.ctr.cb, param->iv.data, sizeof(ret->param.ctr.cb));
        m->ulParameterLen = sizeof(ret->param.ctr);
        return CKR_OK;
    case KM_MS_GCM:
        ret->param.gcm = (CK_GCM_PARAMS){param->iv.data,  param->iv.len,  8 * param->iv.len,
                                         param->aad.data, param->aad.len, param->tag_bits};
        m->ulParameterLen = sizeof(ret->param.gcm);
        return CKR_OK;
    case KM_MS_CBC_PAD:
    case KM_MS_CBC:
        if (is_part)
            m->mechanism = CKM_AES_CBC;

        m->pParameter = param->iv.data;
        m->ulParameterLen = param->iv.len;
        return CKR_OK;
    case KM_MS_MESSAGE: /* HSMs of PKCS#11 2.40 know plain Ed25519 only */
        m->pParameter = NULL;
        return param->context.len == 0 && !param->is_prehashed ? CKR_OK
                                                               : CKR_MECHANISM_PARAM_INVALID;
    case KM_MS_KW:
    case KM_MS_KWP:
        m->pParameter = NULL;
        return param->iv.len == 0 ? CKR_OK : CKR_MECHANISM_PARAM_INVALID;
    default:
        m->pParameter = NULL;
        return CKR_OK;
    }
}

/* What goes into the HSM: the message, its hash, or that in a DigestInfo. */
static CK_RV make_input(const struct km_p11 *p11, const struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__Use *use, uint8_t buffer[INFO_MAX],
                        const uint8_t **ret, size_t *ret_len)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    CK_RV rv;

    *ret = use->data.data;
    *ret_len = use->data.len;
    if (use->operation != KMW__USE__OPERATION__SIGN &&
        use->operation != KMW__USE__OPERATION__VERIFY)
        return CKR_OK;

    rv = km_use_input(&p11->crypto, mech, use, digest, ret, ret_len);
    if (rv != CKR_OK)
        return rv;
    if (mech->scheme == KM_MS_PKCS1 && mech->digest != CK_UNAVAILABLE_INFORMATION) {
        size_t len = km_digest_info(&km_hashes[km_algorithms_hash_index(mech->digest)], buffer);
        memcpy(buffer + len, *ret, *ret_len);
        *ret = buffer;
        *ret_len += len;
    } else if (mech->scheme == KM_MS_RAW) { /* a number as long as the modulus */
        if (*ret_len > key->len || key->len > INFO_MAX)
            return CKR_DATA_LEN_RANGE;

        memset(buffer, 0, key->len);
        if (*ret_len > 0)
            memcpy(buffer + key->len - *ret_len, *ret, *ret_len);
        *ret = buffer;
        *ret_len = key->len;
    } else if (*ret == digest) {
        memcpy(buffer, digest, *ret_len);
        *ret = buffer;
    }

    if (mech->scheme == KM_MS_ECDSA &&
        *ret_len > key->len) /* the leftmost bits count (PKCS#11 v3.2 6.3.12) */
        *ret_len = key->len;
    return CKR_OK;
}

static CK_RV run(const struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                 struct km_plan *plan, const Kmw__Use *use, const uint8_t *data, size_t len,
                 uint8_t *out, CK_ULONG *out_len)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_BYTE *in = (CK_BYTE *)(uintptr_t)data;
    CK_RV rv;

    switch (use->operation) {
    case KMW__USE__OPERATION__SIGN:
        rv = f->C_SignInit(session, &plan->mechanism, key);
        return rv == CKR_OK ? f->C_Sign(session, in, len, out, out_len) : km_p11_name_full(p11, rv);
    case KMW__USE__OPERATION__VERIFY:
        rv = f->C_VerifyInit(session, &plan->mechanism, key);
        *out_len = 0;
        return rv == CKR_OK ? f->C_Verify(session, in, len, use->signature.data, use->signature.len)
                            : rv;
    case KMW__USE__OPERATION__ENCRYPT:
        rv = f->C_EncryptInit(session, &plan->mechanism, key);
        return rv == CKR_OK ? f->C_Encrypt(session, in, len, out, out_len) : rv;
    case KMW__USE__OPERATION__DECRYPT:
        rv = f->C_DecryptInit(session, &plan->mechanism, key);
        return rv == CKR_OK ? f->C_Decrypt(session, in, len, out, out_len)
                            : km_p11_name_full(p11, rv);
    default:
        return CKR_FUNCTION_NOT_SUPPORTED;
    }
}

static CK_RV apply(struct km_p11 *p11, const struct km_loaded_key *key, const struct km_mech *mech,
                   const Kmw__Use *use, ProtobufCBinaryData *ret)
{
    static const uint8_t nothing[1];
    uint8_t buffer[INFO_MAX];
    uint8_t *out = NULL;
    CK_SESSION_HANDLE session;
    const uint8_t *data;
    struct km_plan plan;
    CK_ULONG out_len;
    size_t len;
    CK_RV rv = km_p11_plan(p11->library.conf, mech, use->mechanism, use->is_part, &plan);

    if (rv == CKR_OK)
        rv = make_input(p11, key, mech, use, buffer, &data, &len);
    if (rv != CKR_OK)
        return rv;

    out_len = OUT_EXTRA + (use->operation == KMW__USE__OPERATION__SIGN ? 0 : len);
    out = malloc(out_len);
    rv = out ? km_operation_session_take(&p11->library, &session) : CKR_HOST_MEMORY;
    if (rv == CKR_OK) {
        rv = run(p11, session, key->handle, &plan, use, len > 0 ? data : nothing, len, out,
                 &out_len);
        km_operation_session_give(&p11->library, session, rv);
    }

    if (rv == CKR_OK && out_len > 0)
        *ret = (ProtobufCBinaryData){out_len, out};
    else
        free(out);
    return rv;
}

/* A well HSM that has only a general error to say means the data. */
static CK_RV wrong_data(Kmw__Use__Operation operation)
{
    return operation == KMW__USE__OPERATION__DECRYPT  ? CKR_ENCRYPTED_DATA_INVALID
           : operation == KMW__USE__OPERATION__VERIFY ? CKR_SIGNATURE_INVALID
                                                      : CKR_DATA_LEN_RANGE;
}

enum km_backend_result km_p11_use(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                  struct km_error *error)
{
    const struct km_mech *mech = km_mech(call->mechanism);
    struct km_loaded_key *key = NULL;
    enum km_backend_result result;
    CK_RV rv = CKR_OK;

    if (!mech || !call->object || !call->use || !call->use->mechanism) {
        error->rv = CKR_MECHANISM_INVALID;
        return KM_BE_ARG;
    }

    for (int round = 0; round < 2;
         round++) { /* a handle or a session that went stale costs one more */
        result = km_p11_load(p11, call->object, &key, error);
        if (result != KM_BE_OK)
            return result;

        rv = km_mech_accepts_key_type(mech, key->key_type)
                 ? apply(p11, key, mech, call->use, &ret->message.data)
                 : CKR_KEY_TYPE_INCONSISTENT;
        km_loaded_key_release(key);
        if (km_fault_of(rv) == KM_FAULT_STALE_KEY)
            km_key_cache_evict(p11->cache, call->object);
        else if (km_fault_of(rv) != KM_FAULT_STALE_SESSION)
            break;
    }

    if (km_fault_of(rv) == KM_FAULT_UNCLEAR && km_p11_is_well(p11))
        rv = wrong_data(call->use->operation);
    return km_p11_judge(p11, rv, "using a key", KM_BE_UNAVAILABLE, error);
}

/* --- what there is --- */

/* HSMs list mechanisms that make keys which they cannot wrap: Ed25519 in SoftHSMv2. One is made and
 * wrapped to see. */
static bool can_keep(struct km_p11 *p11, const struct km_mech *mech)
{
    static const CK_KEY_TYPE doubtful[] = {CKK_EC_EDWARDS, CKK_EC_MONTGOMERY};
    static const char *const oids[] = {"\x06\x03\x2b\x65\x70", "\x06\x03\x2b\x65\x6e"};

    for (size_t i = 0; i < sizeof(doubtful) / sizeof(doubtful[0]); i++)
        if (mech->key_type == doubtful[i] &&
            !(mech->flags & CKF_SIGN)) /* adopted keys need no wrapping */
            return km_p11_can_make(p11, mech, (const uint8_t *)oids[i], 5);

    return true;
}

/* Public halves are used here in software: verifying and encrypting needs nothing of the HSM. */
static CK_FLAGS flags_of(const struct km_mech *mech, CK_FLAGS there)
{
    CK_FLAGS flags = mech->flags & there;
    CK_FLAGS made = CKF_GENERATE | CKF_GENERATE_KEY_PAIR;

    if (!km_p11_wraps_by(mech))
        flags &= ~(CK_FLAGS)CKF_WRAP;
    if (km_key_type_is_asymmetric(mech->key_type) && flags != 0)
        flags |= mech->flags & (CKF_VERIFY | CKF_ENCRYPT | CKF_VERIFY_RECOVER | CKF_MESSAGE_VERIFY);
    if ((flags & CKF_SIGN) != 0)
        flags |= mech->flags & (CKF_SIGN_RECOVER | CKF_MESSAGE_SIGN | CKF_MULTI_MESSAGE);
    if ((mech->flags & made) != 0 && (there & made) != 0)
        flags |= mech->flags & made;
    return flags != 0 ? flags | (mech->flags &
                                 (CKF_EC_F_P | CKF_EC_OID | CKF_EC_CURVENAME | CKF_EC_UNCOMPRESS))
                      : 0;
}

/* Libraries may log each question after another mechanism as an error. */
static bool is_listed(const CK_MECHANISM_TYPE *list, CK_ULONG n, CK_MECHANISM_TYPE type)
{
    for (CK_ULONG i = 0; i < n; i++)
        if (list[i] == type)
            return true;
    return false;
}

enum km_backend_result km_p11_offers(struct km_p11 *p11, Kmh__Call *call, struct km_answer *ret,
                                     struct km_error *error)
{
    CK_MECHANISM_TYPE there[MECHS_MAX];
    CK_ULONG n_there = MECHS_MAX;
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);
    Kmh__Offer **offers = calloc(n, sizeof(*offers));

    (void)call;
    ret->message.offers = offers;
    error->rv = p11->library.f->C_GetMechanismList(p11->library.slot, there, &n_there);
    if (error->rv != CKR_OK)
        return km_p11_judge(p11, error->rv, "listing mechanisms", KM_BE_UNAVAILABLE, error);

    for (size_t i = 0; i < n && offers; i++) {
        CK_MECHANISM_TYPE type = bare(p11->library.conf, &mechs[i]);
        CK_MECHANISM_INFO info;
        Kmh__Offer *offer;
        if (!is_listed(there, n_there, type) || (mechs[i].flags & CKF_DIGEST) != 0 ||
            p11->library.f->C_GetMechanismInfo(p11->library.slot, type, &info) != CKR_OK ||
            flags_of(&mechs[i], info.flags) == 0 || !can_keep(p11, &mechs[i]))
            continue;

        offer = malloc(sizeof(*offer));
        if (!offer)
            return KM_BE_NO_MEMORY;

        kmh__offer__init(offer);
        offer->mechanism = mechs[i].type;
        offer->flags = flags_of(&mechs[i], info.flags);
        offer->min = mechs[i].min; /* the HSM's own numbers come in whatever unit its maker chose */
        offer->max = mechs[i].max;
        offers[ret->message.n_offers++] = offer;
    }

    return offers ? KM_BE_OK : KM_BE_NO_MEMORY;
}
