/* SPDX-License-Identifier: Apache-2.0
 *
 * Key derivation functions: X9.63, SP 800-56A, HKDF (RFC 5869), PBKDF2, and the three modes of SP
 * 800-108. SP 800-108 is implemented here because PKCS#11 lets the application order the counter,
 * length and data fields, which OpenSSL's KBKDF does not. No state; any thread.
 */
#include "server/backend/builtin/derive_wrap.h"

#include "common/crypto/mech_param.h"
#include "common/util/openssl_cleanup.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/params.h>

#include <string.h>

#define PRF_MAX EVP_MAX_MD_SIZE

static CK_RV run(const char *kdf, OSSL_PARAM *params, struct km_secret *ret)
{
    EVP_KDF *fetched = EVP_KDF_fetch(NULL, kdf, NULL);
    EVP_KDF_CTX *ctx = fetched ? EVP_KDF_CTX_new(fetched) : NULL;
    bool is_done = ctx && EVP_KDF_derive(ctx, ret->data, ret->len, params) == 1;

    EVP_KDF_CTX_free(ctx);
    EVP_KDF_free(fetched);
    ERR_clear_error();
    return is_done ? CKR_OK : CKR_FUNCTION_FAILED;
}

/* OpenSSL rejects NULL even for an empty string. */
static OSSL_PARAM bytes_param(const char *name, const void *data, size_t len)
{
    return OSSL_PARAM_construct_octet_string(name, len > 0 ? (void *)data : (void *)"", len);
}

static OSSL_PARAM text_param(const char *name, const char *value)
{
    return OSSL_PARAM_construct_utf8_string(name, (char *)value, 0);
}

/* X9.63 hashes Z || counter || data, and the one-step KDF counter || Z || data. */
CK_RV km_kdf_ecdh(const Kmw__Mechanism *param, const struct km_secret *z, struct km_secret *ret)
{
    OSSL_PARAM params[] = {
        text_param(OSSL_KDF_PARAM_DIGEST, km_kdf_hash(KM_MS_ECDH, param->kdf)->md),
        bytes_param(OSSL_KDF_PARAM_SECRET, z->data, z->len),
        bytes_param(OSSL_KDF_PARAM_INFO, param->shared_data.data, param->shared_data.len),
        OSSL_PARAM_construct_end()};

    return run(km_kdf_is_one_step(param->kdf) ? "SSKDF" : "X963KDF", params, ret);
}

static int hkdf_mode(const Kmw__Mechanism *param)
{
    if (!param->expands)
        return EVP_KDF_HKDF_MODE_EXTRACT_ONLY;
    if (!param->extracts)
        return EVP_KDF_HKDF_MODE_EXPAND_ONLY;

    return EVP_KDF_HKDF_MODE_EXTRACT_AND_EXPAND;
}

CK_RV km_kdf_hkdf(const Kmw__Mechanism *param, const struct km_secret *key,
                  const ProtobufCBinaryData *salt, struct km_secret *ret)
{
    const char *md = km_kdf_hash(KM_MS_HKDF, param->hash)->md;
    int mode = hkdf_mode(param);
    OSSL_PARAM params[6];
    OSSL_PARAM *p = params;

    *p++ = text_param(OSSL_KDF_PARAM_DIGEST, md);
    *p++ = OSSL_PARAM_construct_int(OSSL_KDF_PARAM_MODE, &mode);
    *p++ = bytes_param(OSSL_KDF_PARAM_KEY, key->data, key->len);
    if (param->extracts && salt->len > 0) /* the default is zeros (RFC 5869 2.2) */
        *p++ = bytes_param(OSSL_KDF_PARAM_SALT, salt->data, salt->len);
    if (param->expands)
        *p++ = bytes_param(OSSL_KDF_PARAM_INFO, param->shared_data.data, param->shared_data.len);

    *p = OSSL_PARAM_construct_end();
    return run("HKDF", params, ret);
}

CK_RV km_kdf_pbkdf2(const Kmw__Mechanism *param, struct km_secret *ret)
{
    const char *md = km_kdf_hash(KM_MS_PBKDF2, param->kdf)->md;
    uint64_t iterations = param->iterations;
    int lenient = 1; /* allow short salts and few iterations */
    OSSL_PARAM params[] = {
        text_param(OSSL_KDF_PARAM_DIGEST, md),
        bytes_param(OSSL_KDF_PARAM_PASSWORD, param->password.data, param->password.len),
        bytes_param(OSSL_KDF_PARAM_SALT, param->salt.data, param->salt.len),
        OSSL_PARAM_construct_uint64(OSSL_KDF_PARAM_ITER, &iterations),
        OSSL_PARAM_construct_int(OSSL_KDF_PARAM_PKCS5, &lenient),
        OSSL_PARAM_construct_end()};

    return run("PBKDF2", params, ret);
}

/* --- SP 800-108 --- */

/* Returns [L], the length of the derived keys in bits. */
static uint64_t output_bits(const Kmw__KdfPart *part, const size_t *lens, size_t n, size_t prf_len)
{
    uint64_t total = 0;

    for (size_t i = 0; i < n; i++) {
        uint64_t segments = (lens[i] + prf_len - 1) / prf_len;
        total +=
            part->method == CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS ? segments * prf_len : lens[i];
    }

    return total * 8;
}

static bool update_with_number(EVP_MAC_CTX *ctx, uint64_t value, unsigned bits,
                               bool is_little_endian)
{
    uint8_t out[8];
    unsigned len = bits / 8;

    for (unsigned i = 0; i < len; i++)
        out[is_little_endian ? i : len - 1 - i] = (uint8_t)(value >> (8 * i));
    return EVP_MAC_update(ctx, out, len) == 1;
}

struct sp800 {
    const struct km_mech *mech;
    const Kmw__Mechanism *param;
    const size_t *lens;
    size_t n;
    size_t prf_len;
    EVP_MAC_CTX *keyed;
};

/* Computes iteration `i` of the pseudorandom function over the parts, in the application's order.
 * `previous` is K(i-1) or A(i). If it is NULL, only the fixed data is used, which yields A(1). */
static bool compute_prf(const struct sp800 *s, uint64_t i, const uint8_t *previous,
                        size_t previous_len, uint8_t *out)
{
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *ctx = EVP_MAC_CTX_dup(s->keyed);
    bool is_counter = s->mech->scheme == KM_MS_SP800_COUNTER;
    bool is_ok = ctx != NULL;
    size_t len = 0;

    for (size_t k = 0; k < s->param->n_parts && is_ok; k++) {
        const Kmw__KdfPart *part = s->param->parts[k];
        if (part->type == CK_SP800_108_BYTE_ARRAY)
            is_ok =
                part->data.len == 0 || EVP_MAC_update(ctx, part->data.data, part->data.len) == 1;
        else if (part->type == CK_SP800_108_DKM_LENGTH)
            is_ok = update_with_number(ctx, output_bits(part, s->lens, s->n, s->prf_len),
                                       part->bits, part->is_little_endian);
        else if (!previous && !is_counter)
            continue;
        else if (part->type == CK_SP800_108_COUNTER || is_counter)
            is_ok = update_with_number(ctx, i, part->bits, part->is_little_endian);
        else
            is_ok = previous_len == 0 || EVP_MAC_update(ctx, previous, previous_len) == 1;
    }

    return is_ok && EVP_MAC_final(ctx, out, &len, PRF_MAX) == 1 && len == s->prf_len;
}

static bool mac_of(const struct sp800 *s, const uint8_t *data, size_t len, uint8_t *out)
{
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *ctx = EVP_MAC_CTX_dup(s->keyed);
    size_t n = 0;

    return ctx && EVP_MAC_update(ctx, data, len) == 1 && EVP_MAC_final(ctx, out, &n, PRF_MAX) == 1;
}

static EVP_MAC_CTX *new_keyed_prf(const struct km_algorithms *crypto, CK_ULONG type,
                                  const struct km_secret *key)
{
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *ctx = NULL;

    if (type != CKM_AES_CMAC)
        ctx = EVP_MAC_CTX_dup(crypto->hmac[km_kdf_hash(KM_MS_SP800_COUNTER, type) - km_hashes]);
    else if (key->len == 16 || key->len == 24 || key->len == 32)
        ctx = EVP_MAC_CTX_dup(crypto->cmac[km_aes_size_index(key->len)]);

    return ctx && EVP_MAC_init(ctx, key->data, key->len, NULL) == 1 ? KM_TAKE(ctx) : NULL;
}

/* Fills `ret` with the blocks K(1), K(2), ... (SP 800-108 4.1 to 4.3). Each key starts with a
 * new block, because keys must not share one (PKCS#11 v3.2, "Deriving Additional Keys"). */
static bool compute_blocks(const struct sp800 *s, struct km_secret *ret)
{
    bool is_double = s->mech->scheme == KM_MS_SP800_DOUBLE;
    uint8_t block[PRF_MAX];
    uint8_t previous[PRF_MAX];
    const uint8_t *chain = s->param->salt.data; /* feedback: K(0) is the IV */
    size_t chain_len = s->param->salt.len;
    size_t done = 0;
    size_t key_end = 0;
    bool is_ok = true;

    for (uint64_t i = 1, n_keys = 0; done < ret->len && is_ok; i++) {
        if (done == key_end)
            key_end += s->lens[n_keys++];

        size_t part = key_end - done < s->prf_len ? key_end - done : s->prf_len;
        if (is_double) { /* A(1) is the PRF of the fixed data, A(i) that of A(i-1) */
            is_ok = i == 1 ? compute_prf(s, i, NULL, 0, previous)
                           : mac_of(s, previous, s->prf_len, previous);
            chain = previous;
            chain_len = s->prf_len;
        }

        is_ok = is_ok && compute_prf(s, i, chain ? chain : (const uint8_t *)"", chain_len, block);
        if (is_ok)
            memcpy(ret->data + done, block, part);
        done += part;
        if (s->mech->scheme == KM_MS_SP800_FEEDBACK) {
            memcpy(previous, block, s->prf_len);
            chain = previous;
            chain_len = s->prf_len;
        }
    }

    km_wipe(block, sizeof(block));
    km_wipe(previous, sizeof(previous));
    return is_ok;
}

CK_RV km_kdf_sp800_108(const struct km_algorithms *crypto, const struct km_mech *mech,
                       const Kmw__Mechanism *param, const struct km_secret *key, const size_t *lens,
                       size_t n, struct km_secret *ret)
{
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *keyed = new_keyed_prf(crypto, param->kdf, key);
    struct sp800 s = {.mech = mech, .param = param, .lens = lens, .n = n, .keyed = keyed};
    CK_RV rv = CKR_MECHANISM_PARAM_INVALID;

    if (keyed) {
        s.prf_len = EVP_MAC_CTX_get_mac_size(keyed);

        /* The unused bytes between the keys count too, or a counter could wrap around. */
        const Kmw__KdfPart whole = {.method = CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS};
        size_t len = output_bits(&whole, lens, n - 1, s.prf_len) / 8 + lens[n - 1];
        rv = km_mech_check_work(mech, param, len, NULL);
        if (rv == CKR_OK && !compute_blocks(&s, ret))
            rv = CKR_FUNCTION_FAILED;
    }

    ERR_clear_error();
    return rv;
}
