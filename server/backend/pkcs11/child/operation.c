/* SPDX-License-Identifier: Apache-2.0
 *
 * Cryptographic operations with a key in the HSM, and the list of supported mechanisms. Hashing
 * and the DigestInfo of PKCS#1 v1.5 are computed here, so an HSM needs only the raw mechanisms,
 * whatever the hash. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/pkcs11/param_set.h"

#include <stdlib.h>
#include <string.h>

#define OUT_EXTRA 1024 /* bytes by which a result may exceed its input */
#define INFO_MAX 1024
#define MECHS_MAX 1024 /* in an HSM's mechanism list */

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

CK_RV km_p11_translate_mechanism(const struct km_hsm_conf *conf, const struct km_mech *mech,
                                 const Kmw__Mechanism *param, bool is_part,
                                 struct km_p11_mechanism *ret)
{
    CK_MECHANISM *m = &ret->mechanism;

    memset(ret, 0, sizeof(*ret));
    m->mechanism = hsm_mechanism(conf, mech);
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
    case KM_MS_MESSAGE: /* PKCS#11 2.40 HSMs support only pure Ed25519 */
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

/* Computes the HSM's input: the message, its hash, or the hash in a DigestInfo. */
static CK_RV make_input(const struct km_p11 *p11, const struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        uint8_t buffer[INFO_MAX], const uint8_t **ret, size_t *ret_len)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    CK_RV rv;

    *ret = use->data.data;
    *ret_len = use->data.len;
    if (use->operation != KMW__CRYPTO_REQUEST__OPERATION__SIGN &&
        use->operation != KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return CKR_OK;

    rv = km_use_input(&p11->crypto, mech, use, digest, ret, ret_len);
    if (rv != CKR_OK)
        return rv;
    if (mech->scheme == KM_MS_PKCS1 && mech->digest != CK_UNAVAILABLE_INFORMATION) {
        size_t len = km_digest_info(&km_hashes[km_algorithms_hash_index(mech->digest)], buffer);
        memcpy(buffer + len, *ret, *ret_len);
        *ret = buffer;
        *ret_len += len;
    } else if (mech->scheme == KM_MS_RAW) { /* left-padded to the length of the modulus */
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

    /* Only the leftmost bits are used (PKCS#11 v3.2 6.3.12). */
    if (mech->scheme == KM_MS_ECDSA && *ret_len > key->len)
        *ret_len = key->len;
    return CKR_OK;
}

static CK_RV run(const struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                 struct km_p11_mechanism *translated, const Kmw__CryptoRequest *use,
                 const uint8_t *data, size_t len, uint8_t *out, CK_ULONG *out_len)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_BYTE *in = (CK_BYTE *)(uintptr_t)data;
    CK_RV rv;

    switch (use->operation) {
    case KMW__CRYPTO_REQUEST__OPERATION__SIGN:
        rv = f->C_SignInit(session, &translated->mechanism, key);
        return rv == CKR_OK ? f->C_Sign(session, in, len, out, out_len)
                            : km_p11_detect_full_tpm(p11, rv);
    case KMW__CRYPTO_REQUEST__OPERATION__VERIFY:
        rv = f->C_VerifyInit(session, &translated->mechanism, key);
        *out_len = 0;
        return rv == CKR_OK ? f->C_Verify(session, in, len, use->signature.data, use->signature.len)
                            : rv;
    case KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT:
        rv = f->C_EncryptInit(session, &translated->mechanism, key);
        return rv == CKR_OK ? f->C_Encrypt(session, in, len, out, out_len) : rv;
    case KMW__CRYPTO_REQUEST__OPERATION__DECRYPT:
        rv = f->C_DecryptInit(session, &translated->mechanism, key);
        return rv == CKR_OK ? f->C_Decrypt(session, in, len, out, out_len)
                            : km_p11_detect_full_tpm(p11, rv);
    default:
        return CKR_FUNCTION_NOT_SUPPORTED;
    }
}

static CK_RV apply(struct km_p11 *p11, const struct km_loaded_key *key, const struct km_mech *mech,
                   const Kmw__CryptoRequest *use, ProtobufCBinaryData *ret)
{
    static const uint8_t nothing[1];
    uint8_t buffer[INFO_MAX];
    uint8_t *out = NULL;
    CK_SESSION_HANDLE session;
    const uint8_t *data;
    struct km_p11_mechanism translated;
    CK_ULONG out_len;
    size_t len;
    CK_RV rv = km_p11_translate_mechanism(p11->library.conf, mech, use->mechanism, use->is_part,
                                          &translated);

    if (rv == CKR_OK)
        rv = make_input(p11, key, mech, use, buffer, &data, &len);
    if (rv != CKR_OK)
        return rv;

    out_len = OUT_EXTRA + (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN ? 0 : len);
    out = malloc(out_len);
    rv = out ? km_operation_session_take(&p11->library, &session) : CKR_HOST_MEMORY;
    if (rv == CKR_OK) {
        rv = run(p11, session, key->handle, &translated, use, len > 0 ? data : nothing, len, out,
                 &out_len);
        km_operation_session_release(&p11->library, session, rv);
    }

    if (rv == CKR_OK && out_len > 0)
        *ret = (ProtobufCBinaryData){out_len, out};
    else
        free(out);
    return rv;
}

/* A general error from a healthy HSM means that the input was invalid. */
static CK_RV invalid_input_rv(Kmw__CryptoRequest__Operation operation)
{
    if (operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT)
        return CKR_ENCRYPTED_DATA_INVALID;
    return operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY ? CKR_SIGNATURE_INVALID
                                                               : CKR_DATA_LEN_RANGE;
}

enum km_backend_result km_p11_use(struct km_p11 *p11, Kmh__Request *request,
                                  struct km_p11_reply *ret, struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    struct km_loaded_key *key = NULL;
    enum km_backend_result result;
    CK_RV rv = CKR_OK;

    if (!mech || !request->object || !request->use || !request->use->mechanism) {
        error->rv = CKR_MECHANISM_INVALID;
        return KM_BE_ARG;
    }

    /* Retry once after a stale key handle or session. */
    for (int round = 0; round < 2; round++) {
        result = km_p11_load(p11, request->object, &key, error);
        if (result != KM_BE_OK)
            return result;

        rv = km_mech_accepts_key_type(mech, key->key_type)
                 ? apply(p11, key, mech, request->use, &ret->message.data)
                 : CKR_KEY_TYPE_INCONSISTENT;
        km_loaded_key_release(key);
        if (km_fault_of(rv) == KM_FAULT_STALE_KEY)
            km_key_cache_evict(p11->cache, request->object);
        else if (km_fault_of(rv) != KM_FAULT_STALE_SESSION)
            break;
    }

    if (km_fault_of(rv) == KM_FAULT_AMBIGUOUS && km_p11_is_healthy(p11))
        rv = invalid_input_rv(request->use->operation);
    return km_p11_map_error(p11, rv, "using a key", KM_BE_UNAVAILABLE, error);
}

/* --- supported mechanisms --- */

/* Some HSMs generate keys that they cannot wrap, as SoftHSMv2 does with Ed25519. A trial key
 * shows whether this one can. Signature mechanisms are exempt, because adopted keys need no
 * wrapping. */
static bool can_store(struct km_p11 *p11, const struct km_mech *mech)
{
    static const CK_KEY_TYPE needs_trial[] = {CKK_EC_EDWARDS, CKK_EC_MONTGOMERY};
    static const char *const oids[] = {"\x06\x03\x2b\x65\x70", "\x06\x03\x2b\x65\x6e"};

    for (size_t i = 0; i < sizeof(needs_trial) / sizeof(needs_trial[0]); i++)
        if (mech->key_type == needs_trial[i] && !(mech->flags & CKF_SIGN))
            return km_p11_can_generate(p11, mech, (const uint8_t *)oids[i], 5);

    return true;
}

/* Combines our flags with the HSM's. Public key operations run in software and need no HSM
 * support. */
static CK_FLAGS flags_of(const struct km_mech *mech, CK_FLAGS hsm_flags)
{
    CK_FLAGS flags = mech->flags & hsm_flags;
    CK_FLAGS made = CKF_GENERATE | CKF_GENERATE_KEY_PAIR;

    if (!km_p11_can_wrap_with(mech))
        flags &= ~(CK_FLAGS)CKF_WRAP;
    if (km_key_type_is_asymmetric(mech->key_type) && flags != 0)
        flags |= mech->flags & (CKF_VERIFY | CKF_ENCRYPT | CKF_VERIFY_RECOVER | CKF_MESSAGE_VERIFY);
    if ((flags & CKF_SIGN) != 0)
        flags |= mech->flags & (CKF_SIGN_RECOVER | CKF_MESSAGE_SIGN | CKF_MULTI_MESSAGE);
    if ((mech->flags & made) != 0 && (hsm_flags & made) != 0)
        flags |= mech->flags & made;
    if (flags != 0)
        flags |= mech->flags & (CKF_EC_F_P | CKF_EC_OID | CKF_EC_CURVENAME | CKF_EC_UNCOMPRESS);
    return flags;
}

/* Some libraries log an error for each query about a mechanism that they do not list. */
static bool is_listed(const CK_MECHANISM_TYPE *list, CK_ULONG n, CK_MECHANISM_TYPE type)
{
    for (CK_ULONG i = 0; i < n; i++)
        if (list[i] == type)
            return true;
    return false;
}

enum km_backend_result km_p11_mechanisms(struct km_p11 *p11, Kmh__Request *request,
                                         struct km_p11_reply *ret, struct km_error *error)
{
    CK_MECHANISM_TYPE hsm_list[MECHS_MAX];
    CK_ULONG n_hsm_list = MECHS_MAX;
    size_t n;
    const struct km_mech *mechs = km_mechs(&n);
    Kmh__Mechanism **mechanisms = calloc(n, sizeof(*mechanisms));

    (void)request;
    ret->message.mechanisms = mechanisms;
    error->rv = p11->library.f->C_GetMechanismList(p11->library.slot, hsm_list, &n_hsm_list);
    if (error->rv != CKR_OK)
        return km_p11_map_error(p11, error->rv, "listing mechanisms", KM_BE_UNAVAILABLE, error);

    for (size_t i = 0; i < n && mechanisms; i++) {
        CK_MECHANISM_TYPE type = hsm_mechanism(p11->library.conf, &mechs[i]);
        CK_MECHANISM_INFO info;
        Kmh__Mechanism *entry;
        if (!is_listed(hsm_list, n_hsm_list, type) || (mechs[i].flags & CKF_DIGEST) != 0 ||
            p11->library.f->C_GetMechanismInfo(p11->library.slot, type, &info) != CKR_OK ||
            flags_of(&mechs[i], info.flags) == 0 || !can_store(p11, &mechs[i]))
            continue;

        entry = malloc(sizeof(*entry));
        if (!entry)
            return KM_BE_NO_MEMORY;

        kmh__mechanism__init(entry);
        entry->mechanism = mechs[i].type;
        entry->flags = flags_of(&mechs[i], info.flags);
        entry->min = mechs[i].min; /* vendors report key sizes in different units */
        entry->max = mechs[i].max;
        mechanisms[ret->message.n_mechanisms++] = entry;
    }

    return mechanisms ? KM_BE_OK : KM_BE_NO_MEMORY;
}
