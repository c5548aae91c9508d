/* SPDX-License-Identifier: Apache-2.0
 *
 * Computes the value of a derived key. Each scheme is a row of a table, with its default output
 * length and the function that implements it. A key shorter than the output takes its first bytes,
 * or its last bytes for an ECDH secret. km_derive clears OpenSSL's error queue after every scheme.
 * No state; any thread.
 */
#include "server/backend/builtin/derive_wrap.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <openssl/ec.h>
#include <openssl/err.h>

#include <string.h>
#include <sys/param.h>

#define TAG_OCTETS 0x04
#define DER_HEADER_LEN 2 /* a tag and a short length */

struct job {
    const struct km_algorithms *crypto;
    const struct km_loaded_key *base;
    const struct km_loaded_key *other;
    const struct km_mech *mech;
    const Kmw__Mechanism *param;
    const size_t *lens;
    size_t n;
};

/* --- the schemes: each fills `ret`, which the caller has allocated --- */

/* Not every HSM checks that a point is on the curve, and other points reveal the private key (NIST
 * SP 800-56A 5.6.2.3). All curves have cofactor 1, and the point at infinity has another length. */
static bool uncompress(const struct km_param_set *param_set, const uint8_t *data, size_t len,
                       uint8_t ret[KM_POINT_MAX])
{
    KM_CLEANUP(km_ec_group_freep) EC_GROUP *group = km_curve_new(param_set);
    KM_CLEANUP(km_ec_point_freep) EC_POINT *point = group ? EC_POINT_new(group) : NULL;
    bool is_valid = point && EC_POINT_oct2point(group, point, data, len, NULL) == 1 &&
                    EC_POINT_point2oct(group, point, POINT_CONVERSION_UNCOMPRESSED, ret,
                                       KM_POINT_MAX, NULL) == param_set->public_len;

    ERR_clear_error();
    return is_valid;
}

bool km_ecdh_peer(const struct km_param_set *param_set, const ProtobufCBinaryData *given,
                  uint8_t ret[KM_POINT_MAX])
{
    const uint8_t *raw = km_public_value(param_set, given->data, given->len);

    if (param_set->key_type != CKK_EC) {
        if (raw)
            memcpy(ret, raw, param_set->public_len);
        return raw != NULL;
    }

    if (raw)
        return uncompress(param_set, raw, param_set->public_len, ret);

    bool is_der = given->len > DER_HEADER_LEN && given->data[0] == TAG_OCTETS &&
                  given->data[1] == given->len - DER_HEADER_LEN;
    size_t header_len = is_der ? DER_HEADER_LEN : 0;
    return uncompress(param_set, given->data + header_len, given->len - header_len, ret);
}

static EVP_PKEY *decode_peer_key(const struct km_loaded_key *base, const ProtobufCBinaryData *given)
{
    const struct km_param_set *param_set = base->param_set;
    uint8_t point[KM_POINT_MAX];

    if (!km_ecdh_peer(param_set, given, point))
        return NULL;
    if (param_set->key_type != CKK_EC)
        return EVP_PKEY_new_raw_public_key_ex(NULL, param_set->name, NULL, point,
                                              param_set->public_len);

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *peer = EVP_PKEY_new();

    if (peer && EVP_PKEY_copy_parameters(peer, base->pkey) == 1 &&
        EVP_PKEY_set1_encoded_public_key(peer, point, param_set->public_len) == 1)
        return KM_TAKE(peer);
    return NULL;
}

/* Computes the shared secret, which is as long as a coordinate. OpenSSL checks that the peer's
 * point is on the curve. The caller frees `ret`, also on failure. */
static CK_RV agree(const struct job *job, struct km_secret *ret)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *peer = decode_peer_key(job->base, &job->param->public_data);
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new(job->base->pkey, NULL);
    size_t len = 0;

    if (!peer || !ctx || EVP_PKEY_derive_init(ctx) != 1 ||
        EVP_PKEY_derive_set_peer(ctx, peer) != 1 || EVP_PKEY_derive(ctx, NULL, &len) != 1)
        return CKR_MECHANISM_PARAM_INVALID;
    if (km_secret_new(ret, len) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (EVP_PKEY_derive(ctx, ret->data, &len) != 1)
        return CKR_MECHANISM_PARAM_INVALID; /* a point of small order */

    return CKR_OK;
}

CK_RV km_ecdh_finish(const struct km_secret *z, const Kmw__Mechanism *param, struct km_secret *ret)
{
    if (param->kdf != CKD_NULL)
        return km_kdf_ecdh(param, z, ret);
    if (ret->len > z->len)
        return CKR_KEY_SIZE_RANGE;

    memcpy(ret->data, z->data + z->len - ret->len, ret->len);
    return CKR_OK;
}

static CK_RV ecdh(const struct job *job, struct km_secret *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret z = KM_SECRET_EMPTY;

    KM_TRY(agree(job, &z));
    return km_ecdh_finish(&z, job->param, ret);
}

static CK_RV hkdf(const struct job *job, struct km_secret *ret)
{
    ProtobufCBinaryData salt = job->param->salt;
    KM_CLEANUP(km_secret_free) struct km_secret whole = KM_SECRET_EMPTY;
    size_t size = km_kdf_hash(KM_MS_HKDF, job->param->hash)->len;

    if (job->other)
        salt = km_bytes(job->other->raw.data, job->other->raw.len);
    if (job->param->expands || ret->len == size)
        return km_kdf_hkdf(job->param, &job->base->raw, &salt, ret);
    if (ret->len > size)
        return CKR_KEY_SIZE_RANGE;
    if (km_secret_new(&whole, size) != KM_OK)
        return CKR_DEVICE_MEMORY;

    KM_TRY(km_kdf_hkdf(job->param, &job->base->raw, &salt, &whole));
    memcpy(ret->data, whole.data, ret->len);
    return CKR_OK;
}

static CK_RV sp800_108(const struct job *job, struct km_secret *ret)
{
    return km_kdf_sp800_108(job->crypto, job->mech, job->param, &job->base->raw, job->lens, job->n,
                            ret);
}

/* Copies as much of `from` as fits at offset `at`, and returns the new offset. */
static size_t append(struct km_secret *ret, size_t at, const uint8_t *from, size_t len)
{
    size_t n = MIN(len, ret->len - at);

    if (n > 0)
        memcpy(ret->data + at, from, n);
    return at + n;
}

/* Returns what is concatenated with the base key. The default length and the derivation must use
 * the same operand. */
static ProtobufCBinaryData operand_of(const struct job *job)
{
    if (job->mech->scheme == KM_MS_CONCAT_KEY)
        return km_bytes(job->other->raw.data, job->other->raw.len);
    return job->param->shared_data;
}

static CK_RV concatenate(const struct job *job, struct km_secret *ret)
{
    const struct km_secret *base = &job->base->raw;
    ProtobufCBinaryData operand = operand_of(job);
    bool is_prefix = job->mech->scheme == KM_MS_DATA_CONCAT;
    size_t at = 0;

    if (is_prefix)
        at = append(ret, at, operand.data, operand.len);
    at = append(ret, at, base->data, base->len);
    if (!is_prefix)
        at = append(ret, at, operand.data, operand.len);
    return at == ret->len ? CKR_OK : CKR_KEY_SIZE_RANGE;
}

static CK_RV xor_data(const struct job *job, struct km_secret *ret)
{
    const ProtobufCBinaryData *data = &job->param->shared_data;

    if (ret->len > job->base->raw.len || ret->len > data->len)
        return CKR_KEY_SIZE_RANGE;

    for (size_t i = 0; i < ret->len; i++)
        ret->data[i] = job->base->raw.data[i] ^ data->data[i];
    return CKR_OK;
}

/* Bit 0 is the most significant bit of the first byte. The extraction wraps around at the end. */
static CK_RV extract(const struct job *job, struct km_secret *ret)
{
    const struct km_secret *base = &job->base->raw;
    uint64_t bits = base->len * 8;
    uint64_t start = job->param->bits;

    if (start >= bits)
        return CKR_MECHANISM_PARAM_INVALID;
    if (ret->len > base->len)
        return CKR_KEY_SIZE_RANGE;

    memset(ret->data, 0, ret->len);
    for (uint64_t i = 0; i < ret->len * 8; i++) {
        uint64_t from = (start + i) % bits;
        ret->data[i / 8] |= (uint8_t)((base->data[from / 8] >> (7 - from % 8) & 1) << (7 - i % 8));
    }

    return CKR_OK;
}

static CK_RV encrypt_data(const struct job *job, struct km_secret *ret)
{
    const ProtobufCBinaryData *data = &job->param->shared_data;
    bool has_iv = job->param->iv.len > 0;
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;
    int n = 0;

    if (job->base->key_type != CKK_AES)
        return CKR_KEY_TYPE_INCONSISTENT;
    if (ret->len > data->len)
        return CKR_KEY_SIZE_RANGE;
    if (km_secret_new(&text, data->len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    enum km_aes_mode mode = has_iv ? KM_AES_CBC : KM_AES_ECB;
    const EVP_CIPHER *cipher = job->crypto->symmetric.aes[mode][km_aes_size_index(job->base->len)];
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    const uint8_t *iv = has_iv ? job->param->iv.data : NULL;
    if (!ctx || EVP_EncryptInit_ex2(ctx, cipher, job->base->raw.data, iv, NULL) != 1 ||
        EVP_CIPHER_CTX_set_padding(ctx, 0) != 1 ||
        EVP_EncryptUpdate(ctx, text.data, &n, data->data, (int)data->len) != 1 ||
        (size_t)n != data->len)
        return CKR_FUNCTION_FAILED;

    memcpy(ret->data, text.data, ret->len);
    return CKR_OK;
}

static CK_RV hash(const struct job *job, struct km_secret *ret)
{
    const char *md = km_kdf_hash(KM_MS_HASH, job->mech->type)->md;
    uint8_t digest[EVP_MAX_MD_SIZE];
    size_t len = 0;

    if (EVP_Q_digest(NULL, md, NULL, job->base->raw.data, job->base->raw.len, digest, &len) != 1)
        return CKR_FUNCTION_FAILED;

    if (ret->len <= len)
        memcpy(ret->data, digest, ret->len);
    km_wipe(digest, sizeof(digest));
    return ret->len <= len ? CKR_OK : CKR_KEY_SIZE_RANGE;
}

static CK_RV shake(const struct job *job, struct km_secret *ret)
{
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    const EVP_MD *md =
        job->mech->type == CKM_SHAKE_128_KEY_DERIVATION ? EVP_shake128() : EVP_shake256();
    bool is_done = ctx && EVP_DigestInit_ex2(ctx, md, NULL) == 1 &&
                   EVP_DigestUpdate(ctx, job->base->raw.data, job->base->raw.len) == 1 &&
                   EVP_DigestFinalXOF(ctx, ret->data, ret->len) == 1;

    return is_done ? CKR_OK : CKR_FUNCTION_FAILED;
}

/* --- default output lengths --- */

size_t km_ecdh_default_len(const Kmw__Mechanism *param, size_t z_len)
{
    return param->kdf == CKD_NULL ? z_len : km_kdf_hash(KM_MS_ECDH, param->kdf)->len;
}

static size_t ecdh_len(const struct job *job)
{
    return km_ecdh_default_len(job->param, job->base->param_set->secret_len);
}

static size_t hkdf_len(const struct job *job)
{
    return km_kdf_hash(KM_MS_HKDF, job->param->hash)->len;
}

static size_t concatenation_len(const struct job *job)
{
    return job->base->raw.len + operand_of(job).len;
}

static size_t xor_len(const struct job *job)
{
    return MIN(job->param->shared_data.len, job->base->raw.len);
}

static size_t data_len(const struct job *job)
{
    return job->param->shared_data.len;
}

static size_t hash_len(const struct job *job)
{
    return km_kdf_hash(KM_MS_HASH, job->mech->type)->len;
}

static const struct scheme {
    enum km_mech_scheme scheme;
    bool needs_private_key;                       /* otherwise a secret key */
    size_t (*default_len)(const struct job *job); /* NULL: the template must give a length */
    CK_RV (*run)(const struct job *job, struct km_secret *ret);
} schemes[] = {
    {KM_MS_ECDH, true, ecdh_len, ecdh},
    {KM_MS_HKDF, false, hkdf_len, hkdf},
    {KM_MS_SP800_COUNTER, false, NULL, sp800_108},
    {KM_MS_SP800_FEEDBACK, false, NULL, sp800_108},
    {KM_MS_SP800_DOUBLE, false, NULL, sp800_108},
    {KM_MS_CONCAT_KEY, false, concatenation_len, concatenate},
    {KM_MS_CONCAT_DATA, false, concatenation_len, concatenate},
    {KM_MS_DATA_CONCAT, false, concatenation_len, concatenate},
    {KM_MS_XOR, false, xor_len, xor_data},
    {KM_MS_EXTRACT, false, NULL, extract},
    {KM_MS_ENCRYPT_DATA, false, data_len, encrypt_data},
    {KM_MS_HASH, false, hash_len, hash},
    {KM_MS_SHAKE, false, NULL, shake},
};

static bool is_agreement_key(const EVP_PKEY *pkey)
{
    return pkey && (EVP_PKEY_is_a(pkey, "EC") || EVP_PKEY_is_a(pkey, "X25519") ||
                    EVP_PKEY_is_a(pkey, "X448"));
}

CK_RV km_derive(const struct km_algorithms *crypto, const struct km_loaded_key *base,
                const struct km_loaded_key *other, const struct km_mech *mech,
                const Kmw__Mechanism *param, const size_t *lens, size_t n, struct km_secret *ret)
{
    struct job job = {crypto, base, other, mech, param, lens, n};
    const struct scheme *scheme = NULL;
    KM_CLEANUP(km_secret_free) struct km_secret out = KM_SECRET_EMPTY;
    size_t len = 0;

    for (size_t i = 0; i < n; i++)
        len += lens[i];

    for (size_t i = 0; i < KM_COUNT(schemes) && !scheme; i++)
        if (schemes[i].scheme == mech->scheme)
            scheme = &schemes[i];
    if (!scheme)
        return CKR_MECHANISM_INVALID;
    if (scheme->needs_private_key && !is_agreement_key(base->pkey))
        return CKR_KEY_TYPE_INCONSISTENT;
    if (!scheme->needs_private_key && base->raw.len == 0)
        return CKR_KEY_TYPE_INCONSISTENT;
    if (other && other->raw.len == 0)
        return CKR_KEY_TYPE_INCONSISTENT;
    if (len == 0 && scheme->default_len)
        len = scheme->default_len(&job);
    if (len == 0)
        return CKR_TEMPLATE_INCOMPLETE;

    if (len > KM_DERIVED_MAX)
        return CKR_KEY_SIZE_RANGE;
    if (km_secret_new(&out, len) != KM_OK)
        return CKR_DEVICE_MEMORY;

    CK_RV rv = scheme->run(&job, &out);
    ERR_clear_error();
    if (rv == CKR_OK)
        *ret = km_secret_take(&out);
    return rv;
}
