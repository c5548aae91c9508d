/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts between the PKCS#11 format of ECDSA signatures and OpenSSL's, which is DER. The caller
 * clears OpenSSL's error queue. No state; any thread.
 */
#include "common/crypto/ecdsa.h"

#include <openssl/bn.h>
#include <openssl/ec.h>
#include <stdbool.h>

#define DER_MAX 160 /* bytes; enough for P-521 */

CK_RV km_ecdsa_sign(EVP_PKEY_CTX *ctx, size_t order_len, const uint8_t *digest, size_t digest_len,
                    uint8_t *ret)
{
    uint8_t der[DER_MAX];
    size_t der_len = sizeof(der);

    if (EVP_PKEY_sign(ctx, der, &der_len, digest, digest_len) != 1)
        return CKR_FUNCTION_FAILED;

    const uint8_t *cursor = der;
    ECDSA_SIG *sig = d2i_ECDSA_SIG(NULL, &cursor, (long)der_len);
    bool is_done = sig && BN_bn2binpad(ECDSA_SIG_get0_r(sig), ret, (int)order_len) >= 0 &&
                   BN_bn2binpad(ECDSA_SIG_get0_s(sig), ret + order_len, (int)order_len) >= 0;

    ECDSA_SIG_free(sig);
    return is_done ? CKR_OK : CKR_FUNCTION_FAILED;
}

int km_ecdsa_encode_der(const uint8_t *signature, size_t len, unsigned char **ret)
{
    ECDSA_SIG *sig = ECDSA_SIG_new();
    BIGNUM *r = BN_bin2bn(signature, (int)(len / 2), NULL);
    BIGNUM *s = BN_bin2bn(signature + len / 2, (int)(len / 2), NULL);
    int der_len = -1;

    if (sig && r && s && ECDSA_SIG_set0(sig, r, s) == 1) {
        der_len = i2d_ECDSA_SIG(sig, ret);
    } else {
        BN_free(r);
        BN_free(s);
    }

    ECDSA_SIG_free(sig);
    return der_len;
}

CK_RV km_ecdsa_verify(EVP_PKEY_CTX *ctx, size_t order_len, const uint8_t *digest, size_t digest_len,
                      const uint8_t *signature, size_t signature_len)
{
    if (signature_len == 0 || signature_len % 2 != 0 || signature_len > 2 * order_len)
        return CKR_SIGNATURE_LEN_RANGE;

    unsigned char *der = NULL;
    int der_len = km_ecdsa_encode_der(signature, signature_len, &der);
    if (der_len <= 0)
        return CKR_FUNCTION_FAILED;

    bool is_valid = EVP_PKEY_verify(ctx, der, (size_t)der_len, digest, digest_len) == 1;
    OPENSSL_free(der);
    return is_valid ? CKR_OK : CKR_SIGNATURE_INVALID;
}
