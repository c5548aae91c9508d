/* SPDX-License-Identifier: Apache-2.0
 *
 * Cryptographic operations with a key in the HSM. Hashing and the DigestInfo of PKCS#1 v1.5 are
 * computed here, so an HSM needs only the raw mechanisms, whatever the hash. Some HSMs silently
 * ignore parameters that they do not support, so results are checked in software where that is
 * possible. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/try.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

#define OUT_EXTRA 1024               /* bytes by which a result may exceed its input */
#define SMALL_BUFFER_INPUT_MAX 16384 /* bytes; see km_hsm_quirks.has_small_buffer */

CK_RV km_p11_compute(struct km_p11 *p11, CK_ATTRIBUTE_TYPE use, CK_MECHANISM_TYPE type,
                     CK_OBJECT_HANDLE key, ProtobufCBinaryData input, uint8_t *out,
                     CK_ULONG *out_len)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_RV (*init)(CK_SESSION_HANDLE, CK_MECHANISM *, CK_OBJECT_HANDLE) = f->C_SignInit;
    CK_RV (*compute)(CK_SESSION_HANDLE, CK_BYTE *, CK_ULONG, CK_BYTE *, CK_ULONG *) = f->C_Sign;
    CK_SESSION_HANDLE session;

    if (use != CKA_SIGN) {
        init = f->C_EncryptInit;
        compute = f->C_Encrypt;
    }

    KM_TRY(km_operation_session_take(&p11->library, &session));
    CK_RV rv = init(session, &(CK_MECHANISM){type, NULL, 0}, key);
    if (rv == CKR_OK)
        rv = compute(session, input.data, input.len, out, out_len);

    km_operation_session_release(&p11->library, session, rv);
    return rv;
}

/* Computes the HSM's input: the message, its hash, or the hash in a DigestInfo. */
static CK_RV make_input(const struct km_p11 *p11, const struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        uint8_t buffer[KM_RSA_MODULUS_MAX], ProtobufCBinaryData *ret)
{
    if (key->key_type == CKK_RSA && use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        return km_rsa_sign_input(&p11->crypto, key, mech, use, buffer, ret);

    KM_TRY(km_use_input(&p11->crypto, mech, use, buffer, ret));

    /* Only the leftmost bits are used (PKCS#11 v3.2 6.3.12). */
    if (mech->scheme == KM_MS_ECDSA && ret->len > key->len)
        ret->len = key->len;
    return CKR_OK;
}

static CK_RV run(const struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                 struct km_p11_mechanism *translated, const Kmw__CryptoRequest *use,
                 const uint8_t *data, size_t len, uint8_t *out, CK_ULONG *out_len)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_BYTE *in = (CK_BYTE *)data;

    switch (use->operation) {
    case KMW__CRYPTO_REQUEST__OPERATION__SIGN:
        KM_TRY(km_p11_detect_full_tpm(p11, f->C_SignInit(session, &translated->mechanism, key)));
        return f->C_Sign(session, in, len, out, out_len);
    case KMW__CRYPTO_REQUEST__OPERATION__VERIFY:
        KM_TRY(f->C_VerifyInit(session, &translated->mechanism, key));
        *out_len = 0;
        return f->C_Verify(session, in, len, use->signature.data, use->signature.len);
    case KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT:
        KM_TRY(f->C_EncryptInit(session, &translated->mechanism, key));
        return f->C_Encrypt(session, in, len, out, out_len);
    case KMW__CRYPTO_REQUEST__OPERATION__DECRYPT:
        KM_TRY(km_p11_detect_full_tpm(p11, f->C_DecryptInit(session, &translated->mechanism, key)));
        return f->C_Decrypt(session, in, len, out, out_len);
    default:
        return CKR_FUNCTION_NOT_SUPPORTED;
    }
}

/* A counter may wrap around only in decryption; see common/crypto/symmetric.c. HSMs refuse that, so
 * the input is split at that point. */
static CK_RV run_ctr(const struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                     struct km_p11_mechanism *translated, const Kmw__CryptoRequest *use,
                     const uint8_t *data, size_t len, uint8_t *out, CK_ULONG *out_len)
{
    CK_AES_CTR_PARAMS next = translated->param.ctr;
    size_t head_len = km_symmetric_ctr_until_wrap(next.cb, (unsigned)next.ulCounterBits, len);
    CK_ULONG tail_len = len - head_len;

    if (tail_len > 0 && use->operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT)
        return CKR_DATA_LEN_RANGE;

    KM_TRY(run(p11, session, key, translated, use, data, head_len, out, out_len));

    if (tail_len == 0)
        return CKR_OK;

    translated->param.ctr = next;
    CK_RV rv = run(p11, session, key, translated, use, data + head_len, tail_len, out + head_len,
                   &tail_len);
    *out_len += tail_len;
    return rv;
}

/* Verifies a PSS or PKCS#1 v1.5 signature. Some HSMs ignore PSS's parameters, and a YubiHSM adds a
 * DigestInfo to any data that is as long as a hash. */
static CK_RV check_rsa_signature(struct km_p11 *p11, struct km_loaded_key *key,
                                 const struct km_mech *mech, const Kmw__CryptoRequest *use,
                                 const ProtobufCBinaryData *signature, struct km_error *error)
{
    Kmw__CryptoRequest verification = *use;

    verification.operation = KMW__CRYPTO_REQUEST__OPERATION__VERIFY;
    verification.signature = *signature;
    if (km_rsa_use(&p11->crypto, key, mech, &verification, NULL, NULL) == CKR_OK)
        return CKR_OK;

    if (mech->scheme == KM_MS_PSS)
        return km_fail_rv(
            error, CKR_MECHANISM_PARAM_INVALID,
            "%s: the HSM ignores this salt length or mask generation function" KM_REMEDY
            "use the hash's own length and MGF1 with the same hash",
            mech->name);
    return km_fail_rv(error, CKR_MECHANISM_PARAM_INVALID,
                      "%s: the HSM has changed the data before signing it" KM_REMEDY
                      "use SHA-256, SHA-384 or SHA-512, with a DigestInfo",
                      mech->name);
}

/* Prepares a GCM encryption for an HSM that chooses the IV. */
static CK_RV begin_gcm(enum km_hsm_gcm_iv source, const Kmw__Mechanism *param, CK_GCM_PARAMS *gcm,
                       struct km_error *error)
{
    if (source == KM_HSM_IV_CALLER)
        return CKR_OK;
    if (!param->generate_iv)
        return km_fail_rv(error, CKR_MECHANISM_PARAM_INVALID,
                          "this HSM does not encrypt with a given GCM IV" KM_REMEDY
                          "use a generated IV, or a key of the built-in back end");

    memset(gcm->pIv, 0, gcm->ulIvLen);
    if (source == KM_HSM_IV_APPENDED)
        *gcm = (CK_GCM_PARAMS){NULL, 0, 0, gcm->pAAD, gcm->ulAADLen, gcm->ulTagBits};
    return CKR_OK;
}

/* Checks the result of a GCM encryption, after which the mechanism has `iv`. Leaves a generated IV
 * at the end of `result`, from where the parent takes it. */
static CK_RV finish_gcm(enum km_hsm_gcm_iv source, const Kmw__CryptoRequest *use, const uint8_t *iv,
                        ProtobufCBinaryData *result, struct km_error *error)
{
    static const uint8_t zeros[KM_GCM_IV_MAX];
    const Kmw__Mechanism *param = use->mechanism;
    size_t len = use->data.len + param->tag_bits / 8;
    size_t appended_len = source == KM_HSM_IV_APPENDED ? KM_HSM_IV_LEN : 0;

    if (result->len != len + appended_len ||
        (!param->generate_iv && memcmp(iv, param->iv.data, param->iv.len) != 0))
        return km_fail_rv(error, CKR_MECHANISM_PARAM_INVALID,
                          "the HSM ignores the given GCM IV or tag length" KM_REMEDY
                          "check gcm_iv in [hsm]");
    if (!param->generate_iv || appended_len > 0)
        return CKR_OK;

    /* With a wrong setting, all encryptions would have the same IV, which breaks GCM. */
    if (memcmp(iv, zeros, param->iv.len) == 0)
        return km_fail_rv(error, CKR_MECHANISM_PARAM_INVALID,
                          "the HSM did not choose a GCM IV" KM_REMEDY
                          "set gcm_iv = caller in [hsm]");

    memcpy(result->data + len, iv, param->iv.len);
    result->len += param->iv.len;
    return CKR_OK;
}

static CK_RV perform(struct km_p11 *p11, struct km_loaded_key *key, const struct km_mech *mech,
                     const Kmw__CryptoRequest *use, ProtobufCBinaryData *ret,
                     struct km_error *error)
{
    enum km_hsm_gcm_iv iv_source = p11->library.conf->quirks.gcm_iv;
    bool is_gcm_encryption =
        mech->scheme == KM_MS_GCM && use->operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    uint8_t buffer[KM_RSA_MODULUS_MAX];
    CK_SESSION_HANDLE session;
    ProtobufCBinaryData in;
    struct km_p11_mechanism translated;
    CK_RV rv;

    KM_TRY(km_p11_translate_mechanism(p11->library.conf, mech, use->mechanism, use->is_part,
                                      &translated, error));

    if (is_gcm_encryption)
        KM_TRY(begin_gcm(iv_source, use->mechanism, &translated.param.gcm, error));
    KM_TRY(make_input(p11, key, mech, use, buffer, &in));

    /* Whatever was encrypted in one call can be decrypted in one. */
    size_t padding =
        mech->type == CKM_AES_CBC_PAD && use->operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT
            ? KM_BLOCK
            : 0;
    if (p11->library.conf->quirks.has_small_buffer && in.len > SMALL_BUFFER_INPUT_MAX + padding)
        return km_fail_rv(error, CKR_DATA_LEN_RANGE,
                          "%zu bytes would occupy this HSM for too long" KM_REMEDY
                          "send at most %d at a time, or use a key of the built-in back end",
                          in.len, SMALL_BUFFER_INPUT_MAX);

    CK_ULONG out_len =
        OUT_EXTRA + (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN ? 0 : in.len);
    KM_CLEANUP(km_freep) uint8_t *out = malloc(out_len);
    if (!out)
        return CKR_HOST_MEMORY;

    KM_TRY(km_operation_session_take(&p11->library, &session));
    if (mech->scheme == KM_MS_CTR)
        rv = run_ctr(p11, session, key->handle, &translated, use, in.data, in.len, out, &out_len);
    else
        rv = run(p11, session, key->handle, &translated, use, in.data, in.len, out, &out_len);
    km_operation_session_release(&p11->library, session, rv);
    if (rv != CKR_OK)
        return rv;

    ProtobufCBinaryData result = km_bytes(out, out_len);
    if (is_gcm_encryption)
        KM_TRY(finish_gcm(iv_source, use, translated.iv, &result, error));
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN &&
        (mech->scheme == KM_MS_PSS || mech->scheme == KM_MS_PKCS1))
        KM_TRY(check_rsa_signature(p11, key, mech, use, &result, error));

    if (out_len > 0)
        *ret = km_bytes(KM_TAKE(out), result.len);
    return CKR_OK;
}

/* --- uses with input that is known to be valid --- */

struct key_use {
    struct km_loaded_key *key;
    const struct km_mech *mech;
    const Kmw__CryptoRequest *request;
    ProtobufCBinaryData *output;
    struct km_error *error;
};

/* Encrypts a message with the public key, and checks that the HSM decrypts it. */
static CK_RV decrypt_known_message(struct km_p11 *p11, const struct key_use *use,
                                   Kmw__Mechanism *param)
{
    static uint8_t text[] = "keymoot OAEP test";
    const ProtobufCBinaryData message = km_bytes(text, sizeof(text));
    Kmw__CryptoRequest test = KMW__CRYPTO_REQUEST__INIT;
    ProtobufCBinaryData ciphertext = {0, NULL};
    ProtobufCBinaryData decrypted = {0, NULL};

    test.mechanism = param;
    test.operation = KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    test.data = message;
    CK_RV rv =
        km_rsa_use(&p11->crypto, use->key, use->mech, &test, &ciphertext.data, &ciphertext.len);

    test.operation = KMW__CRYPTO_REQUEST__OPERATION__DECRYPT;
    test.data = ciphertext;
    if (rv == CKR_OK)
        rv = perform(p11, use->key, use->mech, &test, &decrypted, &(struct km_error){0});
    if (rv == CKR_OK && !km_bytes_equal(decrypted, message))
        rv = CKR_ENCRYPTED_DATA_INVALID;

    free(ciphertext.data);
    free(decrypted.data);
    return rv;
}

/* The control for a use: the same operation and key, with data that cannot be invalid. Its result
 * is discarded. */
static CK_RV use_valid_input(struct km_p11 *p11, void *arg)
{
    static uint8_t blocks[2 * KM_BLOCK] = {[sizeof(blocks) - 1] = 2};
    const struct key_use *use = arg;
    const struct km_mech *mech = use->mech;
    Kmw__CryptoRequest test = *use->request;
    Kmw__Mechanism cbc = KMW__MECHANISM__INIT;
    ProtobufCBinaryData output = {0, NULL};
    bool decrypts = test.operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT;

    if (decrypts && use->key->key_type == CKK_RSA)
        return decrypt_known_message(p11, use, test.mechanism);

    /* Some HSMs sign only a DigestInfo. */
    if (mech->type == CKM_RSA_PKCS)
        mech = km_mech(CKM_SHA256_RSA_PKCS);

    /* The key may not encrypt, but any whole blocks are a ciphertext of CBC. */
    if (decrypts) {
        mech = km_mech(CKM_AES_CBC);
        cbc.iv = km_bytes(blocks, KM_BLOCK);
        test.mechanism = &cbc;
    }

    test.data = km_bytes(blocks, sizeof(blocks));
    CK_RV rv = perform(p11, use->key, mech, &test, &output, &(struct km_error){0});
    km_wipe(output.data, output.len);
    free(output.data);
    return rv;
}

/* --- OAEP --- */

static CK_RV decrypt_with_given_oaep(struct km_p11 *p11, void *arg)
{
    const struct key_use *use = arg;

    return decrypt_known_message(p11, use, use->request->mechanism);
}

static CK_RV decrypt_with_preset_oaep(struct km_p11 *p11, void *arg)
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    CK_RSA_PKCS_OAEP_PARAMS oaep;

    km_keyset_oaep(&oaep, p11->library.conf->quirks.oaep_hash);
    param.hash = oaep.hashAlg;
    param.mgf = oaep.mgf;
    return decrypt_known_message(p11, arg, &param);
}

/* Before the first decryption with each kind of parameter, the HSM must decrypt a known message. It
 * cannot if it ignores the label or a hash. The application's key is used, because many HSMs do not
 * import test keys. */
static CK_RV prove_oaep(struct km_p11 *p11, struct key_use *use)
{
    const Kmw__Mechanism *param = use->request->mechanism;
    int hash = km_algorithms_hash_index(param->hash);
    int mgf = km_algorithms_hash_index_by_name(km_mech_mgf_md(param->mgf));
    atomic_bool *is_proven = &p11->is_oaep_proven[hash][mgf][param->label.len > 0];

    if (atomic_load(is_proven))
        return CKR_OK;

    CK_RV rv =
        km_p11_try(p11, &(struct km_p11_trial){decrypt_with_given_oaep, decrypt_with_preset_oaep,
                                               use, CKR_MECHANISM_PARAM_INVALID});
    if (rv == CKR_OK)
        atomic_store(is_proven, true);
    if (km_fault_of(rv) != KM_FAULT_INPUT)
        return rv;

    return km_fail_rv(use->error, CKR_MECHANISM_PARAM_INVALID,
                      "%s: the HSM does not support %s with %s and MGF1-%s", use->mech->name,
                      param->label.len > 0 ? "a label" : "decryption",
                      km_mech_md(param->hash, NULL), km_mech_mgf_md(param->mgf));
}

/* --- requests --- */

static CK_RV use_given_input(struct km_p11 *p11, void *arg)
{
    const struct key_use *use = arg;

    return perform(p11, use->key, use->mech, use->request, use->output, use->error);
}

/* Returns the result for input that the HSM rejects with an ambiguous error. No library is known to
 * report a wrong signature like that, so there is none for a verification. */
static CK_RV invalid_input_rv(const struct km_mech *mech, Kmw__CryptoRequest__Operation operation)
{
    if (operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT)
        return CKR_ENCRYPTED_DATA_INVALID;
    if (operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return CKR_OK;

    return mech->scheme == KM_MS_RAW ? CKR_DATA_INVALID : CKR_DATA_LEN_RANGE;
}

static CK_RV use_key(struct km_p11 *p11, struct km_loaded_key *key, const struct km_mech *mech,
                     const Kmw__CryptoRequest *request, ProtobufCBinaryData *ret,
                     struct km_error *error)
{
    struct key_use use = {key, mech, request, ret, error};

    if (!km_mech_accepts_key_type(mech, key->key_type))
        return CKR_KEY_TYPE_INCONSISTENT;
    if (mech->scheme == KM_MS_OAEP)
        KM_TRY(prove_oaep(p11, &use));

    return km_p11_try(p11, &(struct km_p11_trial){use_given_input, use_valid_input, &use,
                                                  invalid_input_rv(mech, request->operation)});
}

enum km_backend_result km_p11_use(struct km_p11 *p11, Kmh__Request *request,
                                  struct km_p11_reply *ret, struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    struct km_loaded_key *key = NULL;
    CK_RV rv = CKR_OK;

    /* Retry once after a stale key handle or session. */
    for (int round = 0; round < 2; round++) {
        KM_TRY(km_p11_load(p11, request->object, &key, error));
        rv = use_key(p11, key, mech, request->use, &ret->message.data, error);
        km_loaded_key_release(key);
        if (km_fault_of(rv) == KM_FAULT_STALE_KEY)
            km_key_cache_evict(p11->cache, request->object);
        else if (km_fault_of(rv) != KM_FAULT_STALE_SESSION)
            break;
    }

    return km_p11_map_error(p11, rv, "using a key", KM_BE_REFUSED, error);
}
