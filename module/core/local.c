/* SPDX-License-Identifier: Apache-2.0
 *
 * Digests and public-key operations, computed in the application's process. The module has its
 * own OpenSSL library context even if it shares the library with the application, so that an
 * OpenSSL provider that loads this module cannot be called back from it. Algorithms are fetched
 * once and are read-only afterwards. Any thread.
 */
#include "module/core/local.h"

#include "common/crypto/ecdsa.h"
#include "common/crypto/pubkey.h"
#include "common/crypto/rsa.h"
#include "common/crypto/signature.h"
#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "module/core/check.h"

#include <openssl/err.h>
#include <openssl/rand.h>
#include <openssl/x509.h>
#include <string.h>

static OSSL_LIB_CTX *libctx;
static EVP_MD *hashes[KM_HASHES];

bool km_local_init(void)
{
    if (!libctx)
        libctx = OSSL_LIB_CTX_new();
    if (!libctx)
        return false;

    for (size_t i = 0; i < KM_HASHES; i++) {
        if (!hashes[i])
            hashes[i] = EVP_MD_fetch(libctx, km_hashes[i].md, NULL);
        if (!hashes[i])
            return false;
    }

    return true;
}

OSSL_LIB_CTX *km_local_context(void)
{
    return libctx;
}

const struct km_algorithms *km_local_algorithms(void)
{
    /* Few applications need them, so they are fetched on first use. */
    static struct km_algorithms algorithms;
    static bool is_open;

    if (!is_open)
        is_open = km_algorithms_open_in(libctx, &algorithms) == KM_OK;
    return is_open ? &algorithms : NULL;
}

bool km_local_computes(const struct km_mech *mech, enum km_operation_kind kind)
{
    return (kind == KM_OP_VERIFY || kind == KM_OP_VERIFY_RECOVER || kind == KM_OP_ENCRYPT) &&
           km_key_type_is_asymmetric(mech->key_type);
}

static const EVP_MD *find_md(const char *name)
{
    for (size_t i = 0; i < KM_HASHES; i++)
        if (name && strcmp(km_hashes[i].md, name) == 0)
            return hashes[i];
    return NULL;
}

CK_RV km_local_digest(const char *md, EVP_MD_CTX **ret)
{
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    KM_REQUIRE(ctx, CKR_HOST_MEMORY);
    KM_REQUIRE(EVP_DigestInit_ex2(ctx, find_md(md), NULL) == 1, CKR_FUNCTION_FAILED);
    *ret = KM_TAKE(ctx);
    return CKR_OK;
}

size_t km_local_digest_len(const char *md)
{
    return (size_t)EVP_MD_get_size(find_md(md));
}

static const ProtobufCBinaryData *get_attr(const void *object, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_value_of(object, type);
}

CK_RV km_local_public_key(const Kmw__Object *object, EVP_PKEY **ret, struct km_error *error)
{
    CK_KEY_TYPE type = km_attr_ulong(object->attrs, object->n_attrs, CKA_KEY_TYPE, KM_KEY_TYPE_ANY);

    return km_pubkey_build(libctx, type, &(struct km_attr_source){get_attr, object}, ret, error);
}

size_t km_local_block_len(const struct km_operation *op)
{
    if (km_key_type_is_asymmetric(op->mech->key_type))
        return km_pubkey_block_len(op->key->key_type,
                                   &(struct km_attr_source){get_attr, op->key->object});

    if (op->mech->param == KM_MP_MAC_LEN)
        return op->param->mac_len;
    if (op->mech->scheme == KM_MS_GMAC)
        return op->param->tag_bits / 8;

    return op->mech->md ? km_local_digest_len(op->mech->md) : KM_BLOCK;
}

CK_RV km_local_check_param(const struct km_operation *op)
{
    const struct km_attr_source key = {get_attr, op->key->object};
    const struct km_param_set *param_set = km_param_set_of_object(op->key->key_type, &key);

    return param_set ? km_signature_check_param(param_set, op->mech, op->param)
                     : CKR_KEY_TYPE_INCONSISTENT;
}

CK_RV km_local_public_key_info(EVP_PKEY *key, uint8_t **ret, size_t *ret_len)
{
    unsigned char *der = NULL;
    int len = i2d_PUBKEY(key, &der);

    KM_REQUIRE(len > 0, CKR_FUNCTION_FAILED);
    *ret = malloc((size_t)len);
    if (*ret)
        memcpy(*ret, der, (size_t)len);

    OPENSSL_free(der);
    *ret_len = (size_t)len;
    return *ret ? CKR_OK : CKR_HOST_MEMORY;
}

/* --- operations --- */

static bool set_padding(EVP_PKEY_CTX *ctx, const struct km_operation *op)
{
    const Kmw__Mechanism *param = op->param;
    struct km_rsa_padding padding = {.scheme = op->mech->scheme, .md = find_md(op->mech->md)};

    if (padding.scheme == KM_MS_PSS || padding.scheme == KM_MS_OAEP) {
        padding.md = find_md(km_mech_md(param->hash, NULL));
        padding.mgf = find_md(km_mech_mgf_md(param->mgf));
        padding.salt_len = param->salt_len;
    }

    return km_rsa_set_padding(ctx, &padding);
}

static CK_RV check_verify_lens(const struct km_operation *op, size_t len, size_t signature_len)
{
    size_t hash_len = 0;

    if (op->mech->scheme != KM_MS_ECDSA) /* km_ecdsa_verify checks the length */
        KM_REQUIRE(signature_len == km_local_block_len(op), CKR_SIGNATURE_LEN_RANGE);
    if (op->mech->scheme == KM_MS_PSS)
        KM_REQUIRE(km_mech_md(op->param->hash, &hash_len) && len == hash_len, CKR_DATA_LEN_RANGE);
    return CKR_OK;
}

/* Copies `data` to `ret`, which must be empty and afterwards has memory even for 0 bytes. For
 * CKM_RSA_X_509, the copy is left-padded with zeros to the size of the modulus. */
static CK_RV copy_input(const struct km_operation *op, const uint8_t *data, size_t len,
                        struct km_buffer *ret)
{
    size_t padded_len = op->mech->scheme == KM_MS_RAW ? km_local_block_len(op) : len;

    KM_REQUIRE(len <= padded_len, CKR_DATA_LEN_RANGE);
    KM_TRY(km_buffer_reserve(ret, padded_len + 1));
    ret->len = padded_len - len;
    memset(ret->data, 0, ret->len);
    return km_buffer_add(ret, data, len, SIZE_MAX);
}

/* Returns `rv` after clearing OpenSSL's error queue, which the application may share. */
static CK_RV clear_errors(CK_RV rv)
{
    ERR_clear_error();
    return rv;
}

CK_RV km_local_verify(const struct km_operation *op, const uint8_t *data, size_t len,
                      const uint8_t *signature, size_t signature_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer input = {0};
    enum km_mech_scheme scheme = op->mech->scheme;

    KM_TRY(check_verify_lens(op, len, signature_len));
    if (scheme == KM_MS_MESSAGE || scheme == KM_MS_PREHASH)
        return km_signature_verify(libctx, op->public_key, km_param_set_of_pkey(op->public_key),
                                   op->mech, op->param, data, len, signature, signature_len);

    KM_TRY(copy_input(op, data, len, &input));

    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(libctx, op->public_key, NULL);
    if (!ctx || EVP_PKEY_verify_init(ctx) != 1)
        return clear_errors(CKR_SIGNATURE_INVALID);
    if (scheme == KM_MS_ECDSA)
        return clear_errors(km_ecdsa_verify(ctx, km_local_block_len(op) / 2, input.data, input.len,
                                            signature, signature_len));

    bool is_valid = set_padding(ctx, op) &&
                    km_rsa_verify(ctx, scheme, input.data, input.len, signature, signature_len);
    return clear_errors(is_valid ? CKR_OK : CKR_SIGNATURE_INVALID);
}

CK_RV km_local_recover(const struct km_operation *op, const uint8_t *signature, size_t len,
                       struct km_buffer *ret)
{
    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(libctx, op->public_key, NULL);
    size_t out_len = km_local_block_len(op);
    KM_CLEANUP(km_freep) uint8_t *out = malloc(out_len + 1);

    if (!ctx || !out)
        return clear_errors(CKR_HOST_MEMORY);
    if (EVP_PKEY_verify_recover_init(ctx) == 1 && set_padding(ctx, op) &&
        EVP_PKEY_verify_recover(ctx, out, &out_len, signature, len) == 1)
        return clear_errors(km_buffer_add(ret, out, out_len, SIZE_MAX));

    /* Some versions of OpenSSL cannot recover empty data, so check for its signature. */
    return clear_errors(km_local_verify(op, NULL, 0, signature, len));
}

CK_RV km_local_encrypt(const struct km_operation *op, const uint8_t *data, size_t len,
                       struct km_buffer *ret)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer input = {0};

    KM_TRY(copy_input(op, data, len, &input));

    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(libctx, op->public_key, NULL);
    size_t out_len = km_local_block_len(op);
    KM_CLEANUP(km_freep) uint8_t *out = malloc(out_len + 1);

    if (!ctx || !out)
        return clear_errors(CKR_HOST_MEMORY);
    if (EVP_PKEY_encrypt_init(ctx) != 1 || !set_padding(ctx, op) ||
        km_rsa_set_label(ctx, &op->param->label) != CKR_OK)
        return clear_errors(CKR_FUNCTION_FAILED);

    /* Raw RSA fails if the input is not less than the modulus, padded RSA if it is too long. */
    if (EVP_PKEY_encrypt(ctx, out, &out_len, input.data, input.len) != 1)
        return clear_errors(op->mech->scheme == KM_MS_RAW ? CKR_DATA_INVALID : CKR_DATA_LEN_RANGE);

    return clear_errors(km_buffer_add(ret, out, out_len, SIZE_MAX));
}

bool km_local_random(uint8_t *ret, size_t len)
{
    return RAND_bytes_ex(libctx, ret, len, 0) == 1;
}
