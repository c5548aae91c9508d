/* SPDX-License-Identifier: Apache-2.0
 *
 * Identifies keys in an HSM by their content, using only operations that the key already permits.
 * A private key is identified by its public key. A secret key is identified by a check value: the
 * SHA-256 of what it computes from a fixed input. CKA_CHECK_VALUE, with 24 bits, is too short for
 * that. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/adopt.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"
#include "server/backend/builtin/crypto.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/objects.h>
#include <openssl/rand.h>
#include <openssl/rsa.h>
#include <openssl/x509.h>

#include <string.h>

#define BLOCK_LEN 16
#define GCM_IV_LEN 12
#define CHALLENGE_LEN 32

struct output {
    uint8_t data[KM_RSA_PUBLIC_BITS_MAX / 8];
    CK_ULONG len;
};

/* True if the HSM works but refuses this operation with this key. */
static bool is_refusal(CK_RV rv)
{
    return km_fault_may_be_refusal(rv) && km_fault_of(rv) != KM_FAULT_AMBIGUOUS;
}

static CK_RV refuse_unidentifiable(struct km_error *error)
{
    return km_fail_rv(error, CKR_KEY_FUNCTION_NOT_PERMITTED,
                      "the key permits no operation that identifies it" KM_REMEDY
                      "see docs/reference/hsm.md");
}

/* Signs, encrypts or decrypts, as `use` says. */
static CK_RV operate(const struct km_hsm_object *key, CK_ATTRIBUTE_TYPE use, CK_MECHANISM mechanism,
                     uint8_t *input, size_t len, struct output *ret)
{
    struct km_library *library = &key->p11->library;
    CK_RV (*init)(CK_SESSION_HANDLE, CK_MECHANISM *, CK_OBJECT_HANDLE) = library->f->C_SignInit;
    CK_RV (*run)(CK_SESSION_HANDLE, CK_BYTE *, CK_ULONG, CK_BYTE *, CK_ULONG *) =
        library->f->C_Sign;
    CK_SESSION_HANDLE session;

    if (use == CKA_ENCRYPT) {
        init = library->f->C_EncryptInit;
        run = library->f->C_Encrypt;
    } else if (use == CKA_DECRYPT) {
        init = library->f->C_DecryptInit;
        run = library->f->C_Decrypt;
    }

    KM_TRY(km_operation_session_take(library, &session));

    ret->len = sizeof(ret->data);
    CK_RV rv = km_p11_detect_full_tpm(key->p11, init(session, &mechanism, key->handle));
    if (rv == CKR_OK)
        rv = run(session, input, len, ret->data, &ret->len);

    km_operation_session_release(library, session, rv);
    return rv;
}

/* --- secret keys --- */

#define RFC5649 CK_UNAVAILABLE_INFORMATION /* the number depends on the HSM */

/* Records store the row number, so new rows go at the end. */
static const struct method {
    bool is_aes;
    CK_ATTRIBUTE_TYPE use;
    CK_MECHANISM_TYPE mechanism;
} methods[] = {
    {true, CKA_ENCRYPT, CKM_AES_ECB},     {true, CKA_ENCRYPT, CKM_AES_CBC},
    {true, CKA_ENCRYPT, CKM_AES_CBC_PAD}, {true, CKA_ENCRYPT, CKM_AES_GCM},
    {true, CKA_DECRYPT, CKM_AES_ECB},     {true, CKA_DECRYPT, CKM_AES_CBC},
    {true, CKA_SIGN, CKM_AES_CMAC},       {true, CKA_WRAP, RFC5649},
    {true, CKA_WRAP, CKM_AES_KEY_WRAP},   {false, CKA_SIGN, CKM_SHA256_HMAC},
    {false, CKA_SIGN, CKM_SHA384_HMAC},   {false, CKA_SIGN, CKM_SHA512_HMAC},
    {false, CKA_SIGN, CKM_SHA224_HMAC},   {false, CKA_SIGN, CKM_SHA_1_HMAC},
};

/* Wraps a temporary AES key with the given value. */
static CK_RV wrap_value(const struct km_hsm_object *key, CK_MECHANISM mechanism,
                        const uint8_t value[BLOCK_LEN], struct output *ret)
{
    CK_FUNCTION_LIST *f = key->p11->library.f;
    struct km_attrs attrs = {.n = 0};
    CK_OBJECT_HANDLE temporary;

    km_attrs_ulong(&attrs, CKA_CLASS, CKO_SECRET_KEY);
    km_attrs_ulong(&attrs, CKA_KEY_TYPE, CKK_AES);
    km_attrs_bool(&attrs, CKA_TOKEN, false);
    km_attrs_bool(&attrs, CKA_EXTRACTABLE, true);
    km_attrs_bytes(&attrs, CKA_VALUE, value, BLOCK_LEN);

    KM_TRY(km_library_create(&key->p11->library, key->session, attrs, &temporary));

    ret->len = sizeof(ret->data);
    CK_RV rv = f->C_WrapKey(key->session, &mechanism, key->handle, temporary, ret->data, &ret->len);
    f->C_DestroyObject(key->session, temporary);
    return rv;
}

/* All encrypting methods yield the same first block: CBC has a zero IV, and the input is the first
 * counter block of GCM (SP 800-38D 7.1). The result is hashed, so no key stream is disclosed. */
static CK_RV compute_check_value(const struct km_hsm_object *key, const struct method *method,
                                 uint8_t ret[KM_CHECK_VALUE_LEN])
{
    uint8_t block[BLOCK_LEN + 1] = "keymoot kcv1\0\0\0\2";
    uint8_t zeros[BLOCK_LEN] = {0};
    CK_GCM_PARAMS gcm = {block, GCM_IV_LEN, 8 * GCM_IV_LEN, NULL, 0, 8 * BLOCK_LEN};
    CK_MECHANISM mechanism = {method->mechanism, NULL, 0};
    uint8_t *input = block;
    struct output output;
    CK_RV rv;

    if (!km_object_flag(key, method->use))
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    if (method->mechanism == CKM_AES_CBC || method->mechanism == CKM_AES_CBC_PAD) {
        mechanism = (CK_MECHANISM){method->mechanism, zeros, sizeof(zeros)};
    } else if (method->mechanism == CKM_AES_GCM) {
        mechanism = (CK_MECHANISM){method->mechanism, &gcm, sizeof(gcm)};
        input = zeros;
    } else if (method->mechanism == RFC5649) {
        mechanism.mechanism = key->p11->library.conf->quirks.wrap_mechanism;
    }

    if (method->use == CKA_WRAP)
        rv = wrap_value(key, mechanism, input, &output);
    else
        rv = operate(key, method->use, mechanism, input, BLOCK_LEN, &output);

    if (rv == CKR_OK && output.len < BLOCK_LEN)
        rv = CKR_FUNCTION_FAILED;
    if (rv == CKR_OK)
        km_sha256(output.data, BLOCK_LEN, ret);

    km_wipe(&output, sizeof(output));
    return rv;
}

CK_RV km_secret_identify(const struct km_hsm_object *key, CK_KEY_TYPE type, uint32_t *ret_method,
                         uint8_t ret[KM_CHECK_VALUE_LEN], struct km_error *error)
{
    for (uint32_t i = 0; i < KM_COUNT(methods); i++) {
        if (methods[i].is_aes != (type == CKK_AES))
            continue;

        /* A transient error must not select another method, which would change the key's
         * secret id. */
        CK_RV rv = compute_check_value(key, &methods[i], ret);
        if (!is_refusal(rv)) {
            *ret_method = i;
            return rv;
        }
    }

    return refuse_unidentifiable(error);
}

static CK_RV match_secret(const struct km_hsm_object *key, const Kmh__Locator *locator, bool *ret)
{
    uint8_t value[KM_CHECK_VALUE_LEN];

    if (locator->check_method >= KM_COUNT(methods))
        return CKR_MECHANISM_INVALID;

    KM_TRY(compute_check_value(key, &methods[locator->check_method], value));
    *ret = km_bytes_equal(locator->check_value, km_bytes(value, sizeof(value)));
    return CKR_OK;
}

/* --- public keys in attributes --- */

EVP_PKEY *km_object_public_key(const struct km_hsm_object *object, CK_KEY_TYPE type)
{
    CK_ATTRIBUTE_TYPE parts[] = {km_public_attr(type),
                                 type == CKK_RSA ? CKA_PUBLIC_EXPONENT : CKA_EC_PARAMS,
                                 CKA_PUBLIC_KEY_INFO};
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata = km_p11_metadata_new(CKO_PUBLIC_KEY, type);
    EVP_PKEY *key = NULL;

    if (!metadata)
        return NULL;

    for (size_t i = 0; i < KM_COUNT(parts); i++)
        (void)km_p11_copy_attr(object->p11, object->session, object->handle, parts[i], metadata);
    if (km_pubkey_load(metadata, &key, NULL) == CKR_OK)
        return key;

    const ProtobufCBinaryData *der = km_metadata_value(metadata, CKA_PUBLIC_KEY_INFO);

    return der ? km_x509_decode_public_key(*der) : NULL;
}

static EVP_PKEY *certificate_public_key(const struct km_hsm_object *object)
{
    uint8_t der[16384];
    CK_ATTRIBUTE value = {CKA_VALUE, der, sizeof(der)};

    if (km_object_read(object, &value) != CKR_OK)
        return NULL;

    KM_CLEANUP(km_x509_freep)
    X509 *certificate = km_x509_decode(km_bytes(der, value.ulValueLen), KM_X509_STORED);

    return certificate ? X509_get_pubkey(certificate) : NULL;
}

/* --- private keys --- */

/* What a private key has produced. It can be checked against any number of public keys. */
struct proof {
    enum { PROOF_PUBLIC_KEY, PROOF_PKCS1, PROOF_PSS, PROOF_EDDSA, PROOF_ECDH } kind;
    uint8_t challenge[CHALLENGE_LEN];
    struct output output;
    EVP_PKEY *public_key; /* PROOF_PUBLIC_KEY: it follows from the private key itself */
};

static CK_RV prove_rsa(const struct km_hsm_object *key, struct proof *proof)
{
    CK_RSA_PKCS_PSS_PARAMS pss = {CKM_SHA256, CKG_MGF1_SHA256, CHALLENGE_LEN};

    /* The modulus is part of the private key, so it identifies one that must not sign. */
    if (!km_object_flag(key, CKA_SIGN)) {
        proof->public_key = km_object_public_key(key, CKK_RSA);
        return proof->public_key ? CKR_OK : CKR_KEY_FUNCTION_NOT_PERMITTED;
    }

    /* The challenge stands for a SHA-256 hash, because some HSMs sign only a DigestInfo. */
    uint8_t info[KM_DIGEST_INFO_MAX + CHALLENGE_LEN];
    size_t len = km_digest_info(&km_hashes[km_algorithms_hash_index(CKM_SHA256)], info);
    memcpy(info + len, proof->challenge, CHALLENGE_LEN);

    proof->kind = PROOF_PKCS1;
    CK_RV rv = operate(key, CKA_SIGN, (CK_MECHANISM){CKM_RSA_PKCS, NULL, 0}, info,
                       len + CHALLENGE_LEN, &proof->output);
    if (!is_refusal(rv))
        return rv;

    proof->kind = PROOF_PSS;
    return operate(key, CKA_SIGN, (CK_MECHANISM){CKM_RSA_PKCS_PSS, &pss, sizeof(pss)},
                   proof->challenge, CHALLENGE_LEN, &proof->output);
}

/* Two ECDSA signatures determine the public key. */
static CK_RV prove_ecdsa(const struct km_hsm_object *key, const struct km_param_set *param_set,
                         struct proof *proof)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *public = km_p11_metadata_new(CKO_PUBLIC_KEY, CKK_EC);

    if (!public || km_metadata_put(public, CKA_EC_PARAMS, param_set->oid, param_set->oid_len))
        return CKR_HOST_MEMORY;

    KM_TRY(km_p11_ec_point(key->p11, key->handle, param_set, public, NULL));
    return km_pubkey_load(public, &proof->public_key, NULL);
}

/* ECDH with the generator yields the x coordinate of the public key. */
static CK_RV prove_ecdh(const struct km_hsm_object *key, const struct km_param_set *param_set,
                        struct proof *proof)
{
    const struct km_loaded_key base = {
        .key_type = CKK_EC, .param_set = param_set, .handle = key->handle};
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    KM_CLEANUP(km_secret_free) struct km_secret x = KM_SECRET_EMPTY;
    uint8_t generator[KM_POINT_MAX];
    KM_CLEANUP(km_ec_group_freep) EC_GROUP *group = km_curve_new(param_set);

    if (!group)
        return CKR_HOST_MEMORY;

    param.public_data.data = generator;
    param.public_data.len =
        EC_POINT_point2oct(group, EC_GROUP_get0_generator(group), POINT_CONVERSION_UNCOMPRESSED,
                           generator, sizeof(generator), NULL);

    KM_TRY(km_p11_agree(key->p11, &base, km_mech(CKM_ECDH1_DERIVE), &param, &x, NULL));
    proof->kind = PROOF_ECDH;
    proof->output.len = x.len;
    memcpy(proof->output.data, x.data, x.len);
    return CKR_OK;
}

/* The caller frees `ret->public_key`. */
static CK_RV make_proof(const struct km_hsm_object *key, const Kml__Metadata *metadata,
                        struct proof *ret)
{
    const struct km_param_set *param_set = km_metadata_param_set(metadata);

    *ret = (struct proof){.kind = PROOF_PUBLIC_KEY};
    if (RAND_bytes(ret->challenge, CHALLENGE_LEN) != 1)
        return CKR_FUNCTION_FAILED;

    if (metadata->key_type == CKK_RSA)
        return prove_rsa(key, ret);
    if (!param_set)
        return CKR_CURVE_NOT_SUPPORTED;
    if (metadata->key_type == CKK_EC && km_object_flag(key, CKA_SIGN))
        return prove_ecdsa(key, param_set, ret);
    if (metadata->key_type == CKK_EC)
        return prove_ecdh(key, param_set, ret);

    ret->kind = PROOF_EDDSA;
    return operate(key, CKA_SIGN, (CK_MECHANISM){CKM_EDDSA, NULL, 0}, ret->challenge, CHALLENGE_LEN,
                   &ret->output);
}

static bool verify_rsa(const struct proof *proof, EVP_PKEY *candidate)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new(candidate, NULL);
    int padding = proof->kind == PROOF_PSS ? RSA_PKCS1_PSS_PADDING : RSA_PKCS1_PADDING;

    if (!ctx || EVP_PKEY_verify_init(ctx) != 1 || EVP_PKEY_CTX_set_rsa_padding(ctx, padding) != 1 ||
        EVP_PKEY_CTX_set_signature_md(ctx, EVP_sha256()) != 1)
        return false;

    return EVP_PKEY_verify(ctx, proof->output.data, proof->output.len, proof->challenge,
                           CHALLENGE_LEN) == 1;
}

static bool verify_eddsa(const struct proof *proof, EVP_PKEY *candidate)
{
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    return ctx && EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, candidate) == 1 &&
           EVP_DigestVerify(ctx, proof->output.data, proof->output.len, proof->challenge,
                            CHALLENGE_LEN) == 1;
}

/* The x coordinate follows the first byte of an encoded point (SEC 1 v2 2.3.3). */
static bool verify_ecdh(const struct proof *proof, EVP_PKEY *candidate)
{
    uint8_t *point = NULL;
    size_t len = EVP_PKEY_get1_encoded_public_key(candidate, &point);
    bool is_valid =
        len > proof->output.len && memcmp(point + 1, proof->output.data, proof->output.len) == 0;

    OPENSSL_free(point);
    return is_valid;
}

static bool verify(const struct proof *proof, EVP_PKEY *candidate)
{
    switch (proof->kind) {
    case PROOF_PUBLIC_KEY:
        return EVP_PKEY_eq(proof->public_key, candidate) == 1;
    case PROOF_EDDSA:
        return verify_eddsa(proof, candidate);
    case PROOF_ECDH:
        return verify_ecdh(proof, candidate);
    default:
        return verify_rsa(proof, candidate);
    }
}

/* Returns `candidate` (may be NULL) if the proof fits it, and frees it otherwise. */
static EVP_PKEY *keep_if_proven(const struct proof *proof, EVP_PKEY *candidate)
{
    if (candidate && verify(proof, candidate))
        return candidate;

    EVP_PKEY_free(candidate);
    return NULL;
}

/* Tries the HSM's public keys or certificates, whatever their names are. */
static CK_RV search_public_key(const struct km_hsm_object *key, CK_OBJECT_CLASS class,
                               CK_KEY_TYPE type, const struct proof *proof, EVP_PKEY **ret)
{
    struct km_attrs attrs = {.n = 0};
    KM_CLEANUP(km_handles_fini) struct km_handles found = {0};

    km_attrs_ulong(&attrs, CKA_CLASS, class);
    if (class == CKO_PUBLIC_KEY)
        km_search_by_key_type(&attrs, type);

    KM_TRY(km_token_objects_find(key->p11, key->session, attrs, &found));
    for (size_t i = 0; i < found.n && !*ret; i++) {
        const struct km_hsm_object other = {key->p11, key->session, found.list[i]};

        if (class == CKO_PUBLIC_KEY)
            *ret = keep_if_proven(proof, km_object_public_key(&other, type));
        else
            *ret = keep_if_proven(proof, certificate_public_key(&other));
    }

    return CKR_OK;
}

CK_RV km_private_identify(const struct km_hsm_object *key, const Kml__Metadata *metadata,
                          const ProtobufCBinaryData *hint, EVP_PKEY **ret, struct km_error *error)
{
    struct proof proof;

    CK_RV rv = make_proof(key, metadata, &proof);

    if (rv != CKR_OK)
        return is_refusal(rv) ? refuse_unidentifiable(error) : rv;

    EVP_PKEY *found = proof.public_key;
    if (!found)
        found = keep_if_proven(&proof, km_object_public_key(key, metadata->key_type));
    if (!found)
        rv = search_public_key(key, CKO_PUBLIC_KEY, metadata->key_type, &proof, &found);
    if (!found && rv == CKR_OK)
        rv = search_public_key(key, CKO_CERTIFICATE, metadata->key_type, &proof, &found);

    /* The ECDH proof also fits the negated point, which would evade a revocation. */
    if (!found && rv == CKR_OK && proof.kind != PROOF_ECDH)
        found = keep_if_proven(&proof, km_x509_decode_public_key(*hint));

    ERR_clear_error();
    if (rv == CKR_OK && !found)
        return km_fail_rv(error, CKR_KEY_NEEDED,
                          "the HSM has no supported public key or certificate for it" KM_REMEDY
                          "store one there, or use --public-key");

    *ret = found;
    return rv;
}

static CK_RV match_private(const struct km_hsm_object *key, const Kml__Metadata *metadata,
                           bool *ret)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *expected = NULL;
    struct proof proof;

    KM_TRY(km_pubkey_load(metadata, &expected, NULL));

    /* Do not sign with a key whose attributes already show that it is another one. */
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *stated = km_object_public_key(key, metadata->key_type);
    if (stated && EVP_PKEY_eq(stated, expected) != 1)
        return CKR_OK;

    CK_RV rv = make_proof(key, metadata, &proof);
    *ret = rv == CKR_OK && verify(&proof, expected);
    EVP_PKEY_free(proof.public_key);
    return rv;
}

struct comparison {
    const struct km_hsm_object *key;
    const Kml__Metadata *metadata;
    const Kmh__Locator *locator;
    bool is_match;
};

static CK_RV compare(struct km_p11 *p11, void *arg)
{
    struct comparison *c = arg;

    (void)p11;
    if (c->metadata->class_ == CKO_SECRET_KEY)
        return match_secret(c->key, c->locator, &c->is_match);
    return match_private(c->key, c->metadata, &c->is_match);
}

CK_RV km_key_matches(const struct km_hsm_object *key, const Kml__Metadata *metadata,
                     const Kmh__Locator *locator, bool *ret)
{
    struct comparison comparison = {key, metadata, locator, false};
    const struct km_p11_trial trial = {compare, NULL, &comparison, CKR_KEY_TYPE_INCONSISTENT};

    CK_RV rv = km_p11_try(key->p11, &trial);
    *ret = comparison.is_match;
    ERR_clear_error();
    return is_refusal(rv) ? CKR_OK : rv;
}
