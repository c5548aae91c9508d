/* SPDX-License-Identifier: Apache-2.0
 *
 * Message authentication codes; see mac.h. No state; any thread.
 */
#include "common/crypto/mac.h"

#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"

#include <openssl/crypto.h>

static CK_RV compute(const struct km_mac_job *job, const EVP_MAC_CTX *template,
                     uint8_t ret[KM_MAC_MAX], size_t *ret_len)
{
    KM_CLEANUP(km_mac_ctx_freep) EVP_MAC_CTX *ctx = EVP_MAC_CTX_dup(template);
    bool is_done =
        ctx && EVP_MAC_init(ctx, job->key, job->key_len, NULL) == 1 &&
        (job->data.len == 0 || EVP_MAC_update(ctx, job->data.data, job->data.len) == 1) &&
        EVP_MAC_final(ctx, ret, ret_len, KM_MAC_MAX) == 1;

    km_openssl_clear_errors();
    return is_done ? CKR_OK : CKR_FUNCTION_FAILED;
}

/* GMAC is the GCM tag of an empty plaintext whose associated data is the message (SP 800-38D 3). */
static CK_RV gmac(const struct km_mac_job *job, uint8_t ret[KM_MAC_MAX], size_t *ret_len)
{
    Kmw__Mechanism m = *job->m;
    struct km_symmetric_job gcm = {.algorithms = &job->algorithms->symmetric,
                                   .mech = km_mech(CKM_AES_GCM),
                                   .m = &m,
                                   .key = job->key,
                                   .key_len = job->key_len,
                                   .is_encrypt = true,
                                   .out = ret};

    m.aad = job->data;
    CK_RV rv = km_symmetric_run(&gcm);
    *ret_len = gcm.out_len;
    return rv;
}

static CK_RV compute_whole(const struct km_mac_job *job, uint8_t ret[KM_MAC_MAX], size_t *ret_len)
{
    int hash = km_algorithms_hash_index_by_name(job->mech->md);

    switch (job->mech->scheme) {
    case KM_MS_HMAC:
        return hash < 0 ? CKR_MECHANISM_INVALID
                        : compute(job, job->algorithms->hmac[hash], ret, ret_len);
    case KM_MS_CMAC:
        if (job->key_len != 16 && job->key_len != 24 && job->key_len != 32)
            return CKR_KEY_SIZE_RANGE;

        return compute(job, job->algorithms->cmac[km_aes_size_index(job->key_len)], ret, ret_len);
    case KM_MS_GMAC:
        return gmac(job, ret, ret_len);
    default:
        return CKR_MECHANISM_INVALID;
    }
}

CK_RV km_mac_sign(const struct km_mac_job *job, uint8_t ret[KM_MAC_MAX], size_t *ret_len)
{
    KM_TRY(compute_whole(job, ret, ret_len));
    if (job->mech->param == KM_MP_MAC_LEN)
        *ret_len = job->m->mac_len;
    return CKR_OK;
}

CK_RV km_mac_verify(const struct km_mac_job *job, const uint8_t *signature, size_t len)
{
    uint8_t mac[KM_MAC_MAX];
    size_t mac_len = 0;
    CK_RV rv = km_mac_sign(job, mac, &mac_len);

    if (rv == CKR_OK && len != mac_len)
        rv = CKR_SIGNATURE_LEN_RANGE;
    else if (rv == CKR_OK && CRYPTO_memcmp(signature, mac, len) != 0)
        rv = CKR_SIGNATURE_INVALID;

    km_wipe(mac, sizeof(mac));
    return rv;
}
