/* SPDX-License-Identifier: Apache-2.0
 *
 * EdDSA (RFC 8032), ML-DSA (FIPS 204) and SLH-DSA (FIPS 205). No state; any thread.
 *
 * An empty context selects pure Ed25519. Where PKCS#11 v3.2 6.3.14 makes it Ed25519ctx, the module
 * refuses to sign; see module/core/operation_init.c.
 *
 * OpenSSL does not implement HashML-DSA and HashSLH-DSA, so their message encoding is built here
 * and signed as it is.
 */
#include "common/crypto/signature.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/params.h>
#include <stdlib.h>
#include <string.h>

#define PARAMS_MAX 6
#define HAS_VARIANTS (OPENSSL_VERSION_NUMBER >= 0x30200000L) /* of EdDSA */
#define HAS_PQC (OPENSSL_VERSION_NUMBER >= 0x30500000L)
#define OID_LEN 11 /* in DER; the hashes differ only in the last byte */
#define ENCODED_MAX (2 + KM_CONTEXT_MAX + OID_LEN + EVP_MAX_MD_SIZE)

/* The bytes to sign, and OpenSSL's parameters. */
struct input {
    const uint8_t *data;
    size_t len;
    OSSL_PARAM params[PARAMS_MAX];
    int is_deterministic;
    int encoding;
    uint8_t encoded[ENCODED_MAX];
};

/* SHAKE has no digest mechanism, so it is not in hash.def. The lengths are from FIPS 204 5.4.1. */
static const struct shake {
    const char *md;
    size_t len;
    uint8_t oid;
} shakes[] = {{"SHAKE128", 32, 11}, {"SHAKE256", 64, 12}};

static const struct shake *shake_of(const struct km_mech *mech)
{
    for (size_t i = 0; i < KM_COUNT(shakes); i++)
        if (mech->md && strcmp(shakes[i].md, mech->md) == 0)
            return &shakes[i];
    return NULL;
}

static const struct km_hash *hash_of(const struct km_mech *mech, const Kmw__Mechanism *param)
{
    CK_MECHANISM_TYPE digest = mech->param == KM_MP_HASH_CONTEXT ? param->hash : mech->digest;

    for (size_t i = 0; i < KM_HASHES; i++)
        if (km_hashes[i].digest == digest && km_hashes[i].oid != 0)
            return &km_hashes[i];

    return NULL;
}

CK_RV km_signature_check_param(const struct km_param_set *param_set, const struct km_mech *mech,
                               const Kmw__Mechanism *param)
{
    bool is_eddsa = param_set->key_type == CKK_EC_EDWARDS;

    if (is_eddsa && !HAS_VARIANTS && (param->is_prehashed || param->context.len > 0))
        return CKR_MECHANISM_PARAM_INVALID;
    if (mech->scheme == KM_MS_PREHASH && !shake_of(mech) && !hash_of(mech, param))
        return CKR_MECHANISM_PARAM_INVALID;

    return CKR_OK;
}

static bool shake(OSSL_LIB_CTX *libctx, const struct shake *xof, const uint8_t *data, size_t len,
                  uint8_t *ret)
{
    EVP_MD *md = EVP_MD_fetch(libctx, xof->md, NULL);
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    bool is_done = md && ctx && EVP_DigestInit_ex2(ctx, md, NULL) == 1 &&
                   EVP_DigestUpdate(ctx, data, len) == 1 &&
                   EVP_DigestFinalXOF(ctx, ret, xof->len) == 1;

    EVP_MD_CTX_free(ctx);
    EVP_MD_free(md);
    return is_done;
}

/* Encodes a prehashed message: the byte 1, the context's length, the context, the hash's OID and
 * the hash (FIPS 204 algorithm 4, FIPS 205 algorithm 23). */
static CK_RV encode_prehash(OSSL_LIB_CTX *libctx, const struct km_mech *mech,
                            const Kmw__Mechanism *param, struct input *s)
{
    static const uint8_t oid[OID_LEN - 1] = {0x06, 0x09, 0x60, 0x86, 0x48,
                                             0x01, 0x65, 0x03, 0x04, 0x02};
    const struct shake *xof = shake_of(mech);
    const struct km_hash *hash = !xof ? hash_of(mech, param) : NULL;
    uint8_t *at = s->encoded;

    *at++ = 1;
    *at++ = (uint8_t)param->context.len;
    if (param->context.len > 0)
        memcpy(at, param->context.data, param->context.len);

    at += param->context.len;
    memcpy(at, oid, sizeof(oid));
    at += sizeof(oid);
    *at++ = xof ? xof->oid : hash->oid;
    if (xof) {
        if (!shake(libctx, xof, s->data, s->len, at))
            return CKR_FUNCTION_FAILED;
        at += xof->len;
    } else {
        if (s->len != hash->len)
            return CKR_DATA_LEN_RANGE;

        memcpy(at, s->data, hash->len);
        at += hash->len;
    }

    s->data = s->encoded;
    s->len = (size_t)(at - s->encoded);
    return CKR_OK;
}

#if HAS_VARIANTS
static const char *instance_of(const struct km_param_set *param_set, const Kmw__Mechanism *param)
{
    if (param_set->bits == 448)
        return param->is_prehashed ? "Ed448ph" : "Ed448";
    if (param->is_prehashed)
        return "Ed25519ph";

    return param->context.len > 0 ? "Ed25519ctx" : "Ed25519";
}
#endif

static void set_params(const struct km_param_set *param_set, const struct km_mech *mech,
                       const Kmw__Mechanism *param, struct input *s)
{
    size_t n = 0;

    (void)mech;
    (void)param;
    (void)param_set;
#if HAS_VARIANTS
    if (param_set->key_type == CKK_EC_EDWARDS)
        s->params[n++] = OSSL_PARAM_construct_utf8_string(OSSL_SIGNATURE_PARAM_INSTANCE,
                                                          (char *)instance_of(param_set, param), 0);
    if (param->context.len > 0 && mech->scheme == KM_MS_MESSAGE)
        s->params[n++] = OSSL_PARAM_construct_octet_string(OSSL_SIGNATURE_PARAM_CONTEXT_STRING,
                                                           param->context.data, param->context.len);
#endif
#if HAS_PQC
    s->is_deterministic = param->hedge == CKH_DETERMINISTIC_REQUIRED;
    s->encoding = mech->scheme != KM_MS_PREHASH; /* 1: OpenSSL applies FIPS 204 algorithm 2 */
    if (!km_key_type_is_curve(param_set->key_type)) {
        s->params[n++] =
            OSSL_PARAM_construct_int(OSSL_SIGNATURE_PARAM_DETERMINISTIC, &s->is_deterministic);
        s->params[n++] =
            OSSL_PARAM_construct_int(OSSL_SIGNATURE_PARAM_MESSAGE_ENCODING, &s->encoding);
    }
#endif
    s->params[n] = OSSL_PARAM_construct_end();
}

static CK_RV prepare_input(OSSL_LIB_CTX *libctx, const struct km_param_set *param_set,
                           const struct km_mech *mech, const Kmw__Mechanism *param,
                           const uint8_t *data, size_t len, struct input *s)
{
    static const uint8_t empty[1];

    KM_TRY(km_signature_check_param(param_set, mech, param));

    s->data = data ? data : empty;
    s->len = len;
    set_params(param_set, mech, param, s);
    return mech->scheme == KM_MS_PREHASH ? encode_prehash(libctx, mech, param, s) : CKR_OK;
}

CK_RV km_signature_sign(EVP_PKEY *pkey, const struct km_param_set *param_set,
                        const struct km_mech *mech, const Kmw__Mechanism *param,
                        const uint8_t *data, size_t len, uint8_t **ret, size_t *ret_len)
{
    struct input s;
    size_t out_len = param_set->signature_len;

    KM_TRY(prepare_input(NULL, param_set, mech, param, data, len, &s));

    KM_CLEANUP(km_freep) uint8_t *out = malloc(out_len);
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    if (!out || !ctx)
        return CKR_HOST_MEMORY;

    bool is_signed = EVP_DigestSignInit_ex(ctx, NULL, NULL, NULL, NULL, pkey, s.params) == 1 &&
                     EVP_DigestSign(ctx, out, &out_len, s.data, s.len) == 1;
    ERR_clear_error();
    if (!is_signed)
        return CKR_FUNCTION_FAILED;

    *ret = KM_TAKE(out);
    *ret_len = out_len;
    return CKR_OK;
}

CK_RV km_signature_verify(OSSL_LIB_CTX *libctx, EVP_PKEY *pkey,
                          const struct km_param_set *param_set, const struct km_mech *mech,
                          const Kmw__Mechanism *param, const uint8_t *data, size_t len,
                          const uint8_t *signature, size_t signature_len)
{
    struct input s;

    KM_TRY(prepare_input(libctx, param_set, mech, param, data, len, &s));

    if (signature_len != param_set->signature_len)
        return CKR_SIGNATURE_LEN_RANGE;

    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    if (!ctx)
        return CKR_HOST_MEMORY;

    CK_RV rv = CKR_FUNCTION_FAILED;
    if (EVP_DigestVerifyInit_ex(ctx, NULL, NULL, libctx, NULL, pkey, s.params) == 1)
        rv = EVP_DigestVerify(ctx, signature, signature_len, s.data, s.len) == 1
                 ? CKR_OK
                 : CKR_SIGNATURE_INVALID;
    ERR_clear_error();
    return rv;
}
