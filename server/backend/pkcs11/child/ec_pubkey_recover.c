/* SPDX-License-Identifier: Apache-2.0
 *
 * Determines the public key of a private key that was unwrapped in the HSM. For EC, PKCS#11
 * cannot report it, but one signature narrows it to two candidates (SEC 1 v2 4.1.6), and a
 * second signature to one. For RSA, the HSM reports whatever the wrapped key contained, so a
 * signature must confirm it. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/crypto/pubkey.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/objects.h>
#include <openssl/rand.h>

#define DIGEST_LEN 32
#define SIGNATURE_MAX 132
#define PROOFS 2
#define CANDIDATES 2 /* public keys that fit one signature */

struct proof {
    uint8_t digest[DIGEST_LEN];
    uint8_t signature[SIGNATURE_MAX];
    EC_POINT *keys[CANDIDATES];
};

/* Q = (s R - e G) / r for both points R with the x coordinate r. */
static bool recover(const EC_GROUP *group, size_t half, struct proof *proof, BN_CTX *ctx)
{
    const BIGNUM *n = EC_GROUP_get0_order(group);
    KM_CLEANUP(km_bn_freep) BIGNUM *r = BN_bin2bn(proof->signature, (int)half, NULL);
    KM_CLEANUP(km_bn_freep) BIGNUM *s = BN_bin2bn(proof->signature + half, (int)half, NULL);
    KM_CLEANUP(km_bn_freep) BIGNUM *e = BN_bin2bn(proof->digest, DIGEST_LEN, NULL);
    KM_CLEANUP(km_bn_freep) BIGNUM *inverse = BN_mod_inverse(NULL, r, n, ctx);
    KM_CLEANUP(km_ec_point_freep) EC_POINT *point = EC_POINT_new(group);
    bool is_done = r && s && e && inverse && point && BN_mod_mul(s, s, inverse, n, ctx) == 1 &&
                   BN_mod_mul(e, e, inverse, n, ctx) == 1 && BN_mod_sub(e, n, e, n, ctx) == 1;

    for (int odd = 0; odd < CANDIDATES && is_done; odd++) {
        proof->keys[odd] = EC_POINT_new(group);
        is_done = proof->keys[odd] &&
                  EC_POINT_set_compressed_coordinates(group, point, r, odd, ctx) == 1 &&
                  EC_POINT_mul(group, proof->keys[odd], e, point, s, ctx) == 1;
    }

    return is_done;
}

/* Fills `ret_challenge` with random bytes and signs them. The signature must have `len` bytes. */
static CK_RV sign_challenge(struct km_p11 *p11, CK_OBJECT_HANDLE key, CK_MECHANISM_TYPE type,
                            uint8_t ret_challenge[DIGEST_LEN], uint8_t *ret_signature, size_t len,
                            struct km_error *error)
{
    CK_ULONG actual_len = len;

    if (RAND_bytes(ret_challenge, DIGEST_LEN) != 1)
        return CKR_FUNCTION_FAILED;

    CK_RV rv = km_p11_compute(p11, CKA_SIGN, type, key, km_bytes(ret_challenge, DIGEST_LEN),
                              ret_signature, &actual_len);

    bool has_wrong_len = rv == CKR_BUFFER_TOO_SMALL || (rv == CKR_OK && actual_len != len);
    if (has_wrong_len) {
        km_error_set(error, "the wrapped private key is invalid: the HSM cannot sign with it");
        return CKR_WRAPPED_KEY_INVALID;
    }

    return rv;
}

CK_RV km_p11_check_rsa_pair(struct km_p11 *p11, CK_OBJECT_HANDLE key, EVP_PKEY *public_key,
                            struct km_error *error)
{
    uint8_t challenge[DIGEST_LEN];
    uint8_t signature[KM_RSA_BITS_MAX / 8];
    size_t len = (size_t)EVP_PKEY_get_size(public_key);

    if (len > sizeof(signature))
        return CKR_WRAPPED_KEY_INVALID;

    KM_TRY(sign_challenge(p11, key, CKM_RSA_PKCS, challenge, signature, len, error));

    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new(public_key, NULL);
    bool is_ready = ctx && EVP_PKEY_verify_init(ctx) == 1;
    bool is_valid = is_ready && EVP_PKEY_verify(ctx, signature, len, challenge, DIGEST_LEN) == 1;

    ERR_clear_error();
    if (!is_ready)
        return CKR_HOST_MEMORY;
    if (is_valid)
        return CKR_OK;

    km_error_set(error,
                 "the wrapped RSA key is invalid: its private numbers do not match its public key");
    return CKR_WRAPPED_KEY_INVALID;
}

/* Stores the one candidate that both proofs have in common. */
static CK_RV put_common_point(const EC_GROUP *group, const struct proof proofs[PROOFS], size_t len,
                              BN_CTX *ctx, Kml__Metadata *ret)
{
    const EC_POINT *found = NULL;
    uint8_t point[KM_POINT_MAX];

    for (int i = 0; i < CANDIDATES; i++)
        for (int k = 0; k < CANDIDATES; k++)
            if (EC_POINT_cmp(group, proofs[0].keys[i], proofs[1].keys[k], ctx) == 0)
                found = proofs[0].keys[i];
    if (!found || EC_POINT_point2oct(group, found, POINT_CONVERSION_UNCOMPRESSED, point,
                                     sizeof(point), ctx) != len)
        return CKR_FUNCTION_FAILED;

    return km_metadata_put(ret, CKA_EC_POINT, point, len) ? CKR_HOST_MEMORY : CKR_OK;
}

CK_RV km_p11_ec_point(struct km_p11 *p11, CK_OBJECT_HANDLE key,
                      const struct km_param_set *param_set, Kml__Metadata *ret,
                      struct km_error *error)
{
    KM_CLEANUP(km_ec_group_freep) EC_GROUP *group = km_curve_new(param_set);
    KM_CLEANUP(km_bn_ctx_freep) BN_CTX *ctx = BN_CTX_new();
    struct proof proofs[PROOFS] = {{.keys = {NULL}}};
    CK_RV rv = group && ctx ? CKR_OK : CKR_HOST_MEMORY;

    for (int i = 0; i < PROOFS && rv == CKR_OK; i++) {
        rv = sign_challenge(p11, key, CKM_ECDSA, proofs[i].digest, proofs[i].signature,
                            param_set->signature_len, error);
        if (rv == CKR_OK && !recover(group, param_set->signature_len / 2, &proofs[i], ctx))
            rv = CKR_FUNCTION_FAILED;
    }

    if (rv == CKR_OK)
        rv = put_common_point(group, proofs, param_set->public_len, ctx, ret);

    for (int i = 0; i < PROOFS; i++)
        for (int k = 0; k < CANDIDATES; k++)
            EC_POINT_free(proofs[i].keys[k]);
    ERR_clear_error();
    return rv;
}
