/* SPDX-License-Identifier: Apache-2.0
 *
 * RSA signing, verification, encryption and decryption. Any thread.
 *
 * The DigestInfo of a PKCS#1 v1.5 signature is built here and compared as a whole. It is never
 * parsed, because lenient parsing allows forgeries. All decryption failures return the same error,
 * and OpenSSL's error queue is cleared on both success and failure. From version 3.2, OpenSSL
 * returns a pseudorandom plaintext for bad v1.5 padding instead of failing.
 */
#include "server/backend/builtin/crypto.h"

#include "common/crypto/rsa.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <openssl/err.h>
#include <openssl/rsa.h>

#include <stdlib.h>
#include <string.h>

#define PKCS1_OVERHEAD 11
#define DER_HEADER_LEN 2 /* a tag and a short length */

size_t km_digest_info(const struct km_hash *hash, uint8_t info[KM_DIGEST_INFO_MAX])
{
    static const uint8_t sha1[] = {0x30, 0x21, 0x30, 0x09, 0x06, 0x05, 0x2b, 0x0e,
                                   0x03, 0x02, 0x1a, 0x05, 0x00, 0x04, 0x14};
    /* clang-format off */
    const uint8_t nist[KM_DIGEST_INFO_MAX] = {
        0x30, (uint8_t)(KM_DIGEST_INFO_MAX - DER_HEADER_LEN + hash->len),      /* DigestInfo */
        0x30, 0x0d,                                                            /* algorithm */
        0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, hash->oid, /* its OID */
        0x05, 0x00,                                                            /* no parameters */
        0x04, (uint8_t)hash->len,                                              /* hash value */
    };
    /* clang-format on */

    if (hash->digest == CKM_SHA_1) {
        memcpy(info, sha1, sizeof(sha1));
        return sizeof(sha1);
    }

    memcpy(info, nist, sizeof(nist));
    return sizeof(nist);
}

/* The parameters of an operation. An idle context is reused only if all of them are equal. */
struct settings {
    Kmw__CryptoRequest__Operation op;
    enum km_mech_scheme scheme;
    int mgf;  /* PSS and OAEP: an index in km_algorithms.md */
    int hash; /* likewise */
    unsigned salt_len;
};

/* Packs the settings into the number that identifies an idle context. All but the salt length fit
 * into a byte. */
static uint64_t kind_of(const struct settings *s)
{
    return (uint64_t)s->op << 56 | (uint64_t)s->scheme << 48 | (uint64_t)s->hash << 40 |
           (uint64_t)s->mgf << 32 | s->salt_len;
}

static CK_RV read_settings(const struct km_loaded_key *key, const struct km_mech *mech,
                           const Kmw__CryptoRequest *use, struct settings *s)
{
    const Kmw__Mechanism *m = use->mechanism;

    *s = (struct settings){.op = use->operation, .scheme = mech->scheme};
    if (mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_RAW)
        return CKR_OK;

    s->hash = km_algorithms_hash_index(m->hash);
    s->mgf = km_algorithms_hash_index_by_name(km_mech_mgf_md(m->mgf));
    if (s->hash < 0 || s->mgf < 0)
        return CKR_MECHANISM_PARAM_INVALID;
    if (mech->scheme == KM_MS_OAEP)
        return CKR_OK;

    /* The encoded message has one bit less than the modulus. It holds the hash, the salt and two
     * fixed bytes (RFC 8017 8.1.1 and 9.1.1). */
    size_t encoded_bits = (size_t)EVP_PKEY_get_bits(key->pkey) - 1;
    size_t encoded_len = (encoded_bits + 7) / 8;
    if (m->salt_len > encoded_len || km_hashes[s->hash].len + m->salt_len + 2 > encoded_len)
        return CKR_MECHANISM_PARAM_INVALID;

    s->salt_len = m->salt_len;
    return CKR_OK;
}

static bool init_operation(EVP_PKEY_CTX *ctx, Kmw__CryptoRequest__Operation op)
{
    switch (op) {
    case KMW__CRYPTO_REQUEST__OPERATION__SIGN:
        return EVP_PKEY_sign_init(ctx) == 1;
    case KMW__CRYPTO_REQUEST__OPERATION__VERIFY:
        return EVP_PKEY_verify_init(ctx) == 1;
    case KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT:
        return EVP_PKEY_encrypt_init(ctx) == 1;
    case KMW__CRYPTO_REQUEST__OPERATION__DECRYPT:
        return EVP_PKEY_decrypt_init(ctx) == 1;
    default:
        return false;
    }
}

static bool init_ctx(const struct km_algorithms *crypto, EVP_PKEY_CTX *ctx,
                     const struct settings *s)
{
    struct km_rsa_padding padding = {.scheme = s->scheme, .salt_len = s->salt_len};

    if (s->scheme == KM_MS_PSS || s->scheme == KM_MS_OAEP) {
        padding.md = crypto->md[s->hash];
        padding.mgf = crypto->md[s->mgf];
    }

    return init_operation(ctx, s->op) && km_rsa_set_padding(ctx, &padding);
}

static EVP_PKEY_CTX *get_ctx(const struct km_algorithms *crypto, struct km_loaded_key *key,
                             const struct settings *s)
{
    EVP_PKEY_CTX *ctx = km_loaded_key_take_ctx(key, kind_of(s));

    if (ctx)
        return ctx;

    ctx = EVP_PKEY_CTX_new_from_pkey(NULL, key->pkey, NULL);
    if (ctx && init_ctx(crypto, ctx, s))
        return ctx;

    EVP_PKEY_CTX_free(ctx);
    return NULL;
}

/* Pads the data with leading zeros to the length of the modulus (PKCS#11 v3.2 6.1.8). */
static CK_RV pad_to_modulus(const struct km_loaded_key *key, const uint8_t *data, size_t len,
                            uint8_t number[KM_RSA_MODULUS_MAX])
{
    if (len > key->len || key->len > KM_RSA_MODULUS_MAX)
        return CKR_DATA_LEN_RANGE;

    memset(number, 0, key->len - len);
    if (len > 0)
        memcpy(number + key->len - len, data, len);
    return CKR_OK;
}

/* The error queue was empty before the operation, so the first error is the cause. */
static bool was_too_large(void)
{
    return ERR_GET_LIB(ERR_peek_error()) == ERR_LIB_RSA &&
           ERR_GET_REASON(ERR_peek_error()) == RSA_R_DATA_TOO_LARGE_FOR_MODULUS;
}

static CK_RV make_digest_info(const struct km_algorithms *crypto, const struct km_mech *mech,
                              const Kmw__CryptoRequest *use, uint8_t info[KM_RSA_MODULUS_MAX],
                              ProtobufCBinaryData *ret)
{
    size_t prefix_len = km_digest_info(&km_hashes[km_algorithms_hash_index(mech->digest)], info);
    uint8_t buffer[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData digest;

    KM_TRY(km_use_input(crypto, mech, use, buffer, &digest));

    memcpy(info + prefix_len, digest.data, digest.len);
    *ret = km_bytes(info, prefix_len + digest.len);
    return CKR_OK;
}

/* Returns the bytes to sign or verify, which point into `use` or `buffer`. */
static CK_RV signature_input(const struct km_algorithms *crypto, const struct km_loaded_key *key,
                             const struct km_mech *mech, const Kmw__CryptoRequest *use,
                             const struct settings *s, uint8_t buffer[KM_RSA_MODULUS_MAX],
                             ProtobufCBinaryData *ret)
{
    if (s->scheme == KM_MS_RAW) {
        *ret = km_bytes(buffer, key->len);
        return pad_to_modulus(key, use->data.data, use->data.len, buffer);
    }
    if (s->scheme == KM_MS_PKCS1 && mech->digest != CK_UNAVAILABLE_INFORMATION)
        return make_digest_info(crypto, mech, use, buffer, ret);

    /* CKM_RSA_PKCS signs any data that fits, and PSS signs a hash. */
    KM_TRY(km_use_input(crypto, mech, use, buffer, ret));
    if (s->scheme == KM_MS_PKCS1)
        return ret->len <= key->len - PKCS1_OVERHEAD ? CKR_OK : CKR_DATA_LEN_RANGE;
    return ret->len == km_hashes[s->hash].len ? CKR_OK : CKR_DATA_LEN_RANGE;
}

CK_RV km_rsa_sign_input(const struct km_algorithms *crypto, const struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        uint8_t buffer[KM_RSA_MODULUS_MAX], ProtobufCBinaryData *ret)
{
    struct settings s;

    KM_TRY(read_settings(key, mech, use, &s));
    return signature_input(crypto, key, mech, use, &s, buffer, ret);
}

static CK_RV sign(const struct km_algorithms *crypto, struct km_loaded_key *key,
                  const struct km_mech *mech, const Kmw__CryptoRequest *use,
                  const struct settings *s, uint8_t **ret, size_t *ret_len)
{
    uint8_t buffer[KM_RSA_MODULUS_MAX];
    ProtobufCBinaryData input;
    size_t out_len = key->len;

    KM_TRY(signature_input(crypto, key, mech, use, s, buffer, &input));

    KM_CLEANUP(km_freep) uint8_t *out = malloc(key->len);
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = get_ctx(crypto, key, s);

    if (!out || !ctx || EVP_PKEY_sign(ctx, out, &out_len, input.data, input.len) != 1)
        return was_too_large() ? CKR_DATA_INVALID : CKR_FUNCTION_FAILED;

    km_loaded_key_put_ctx(key, kind_of(s), KM_TAKE(ctx));
    *ret = KM_TAKE(out);
    *ret_len = out_len;
    return CKR_OK;
}

static CK_RV verify(const struct km_algorithms *crypto, struct km_loaded_key *key,
                    const struct km_mech *mech, const Kmw__CryptoRequest *use,
                    const struct settings *s)
{
    uint8_t buffer[KM_RSA_MODULUS_MAX];
    ProtobufCBinaryData input;

    KM_TRY(signature_input(crypto, key, mech, use, s, buffer, &input));

    if (use->signature.len != key->len)
        return CKR_SIGNATURE_LEN_RANGE;

    EVP_PKEY_CTX *ctx = get_ctx(crypto, key, s);
    if (!ctx)
        return CKR_FUNCTION_FAILED;

    bool is_valid = km_rsa_verify(ctx, s->scheme, input.data, input.len, use->signature.data,
                                  use->signature.len);
    km_loaded_key_put_ctx(key, kind_of(s), ctx);
    return is_valid ? CKR_OK : CKR_SIGNATURE_INVALID;
}

static size_t plaintext_max(const struct km_loaded_key *key, const struct settings *s)
{
    size_t overhead = PKCS1_OVERHEAD;

    if (s->scheme == KM_MS_RAW)
        overhead = 0;
    else if (s->scheme == KM_MS_OAEP)
        overhead = 2 * km_hashes[s->hash].len + 2; /* RFC 8017 7.1.1 */

    return key->len > overhead ? key->len - overhead : 0;
}

static CK_RV encrypt_padded(EVP_PKEY_CTX *ctx, const struct km_loaded_key *key,
                            const struct settings *s, const ProtobufCBinaryData *data, uint8_t *out,
                            size_t *out_len)
{
    static const uint8_t empty[1];
    uint8_t number[KM_RSA_MODULUS_MAX];
    int is_done;

    if (s->scheme == KM_MS_RAW) {
        KM_TRY(pad_to_modulus(key, data->data, data->len, number));
        is_done = EVP_PKEY_encrypt(ctx, out, out_len, number, key->len);
        km_wipe(number, sizeof(number));
    } else {
        is_done = EVP_PKEY_encrypt(ctx, out, out_len, data->data ? data->data : empty, data->len);
    }

    if (is_done == 1)
        return CKR_OK;
    return was_too_large() ? CKR_DATA_INVALID : CKR_FUNCTION_FAILED;
}

static CK_RV encrypt_or_decrypt(const struct km_algorithms *crypto, struct km_loaded_key *key,
                                const Kmw__CryptoRequest *use, const struct settings *s,
                                uint8_t **ret, size_t *ret_len)
{
    const ProtobufCBinaryData *data = &use->data;
    bool is_encrypt = s->op == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    bool has_label = s->scheme == KM_MS_OAEP && use->mechanism->label.len > 0;
    size_t out_len = key->len;
    CK_RV rv = CKR_OK;

    if (is_encrypt && data->len > plaintext_max(key, s))
        return CKR_DATA_LEN_RANGE;
    if (!is_encrypt && data->len != key->len)
        return CKR_ENCRYPTED_DATA_LEN_RANGE;

    KM_CLEANUP(km_freep) uint8_t *out = malloc(key->len);
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = get_ctx(crypto, key, s);
    if (!out || !ctx)
        return CKR_FUNCTION_FAILED;
    if (has_label)
        KM_TRY(km_rsa_set_label(ctx, &use->mechanism->label));

    if (is_encrypt)
        rv = encrypt_padded(ctx, key, s, data, out, &out_len);
    else if (EVP_PKEY_decrypt(ctx, out, &out_len, data->data, data->len) != 1)
        rv = CKR_ENCRYPTED_DATA_INVALID;

    /* A context with a label cannot be reused. */
    if (!has_label)
        km_loaded_key_put_ctx(key, kind_of(s), KM_TAKE(ctx));
    if (rv != CKR_OK) {
        km_wipe(out, key->len);
        return rv;
    }

    *ret = KM_TAKE(out);
    *ret_len = out_len;
    return CKR_OK;
}

CK_RV km_rsa_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                 const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                 size_t *ret_len)
{
    struct settings s;
    CK_RV rv;

    KM_TRY(read_settings(key, mech, use, &s));
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        rv = sign(crypto, key, mech, use, &s, ret, ret_len);
    else if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        rv = verify(crypto, key, mech, use, &s);
    else
        rv = encrypt_or_decrypt(crypto, key, use, &s, ret, ret_len);

    km_openssl_clear_errors();
    return rv;
}
