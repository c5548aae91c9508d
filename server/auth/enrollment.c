/* SPDX-License-Identifier: Apache-2.0
 *
 * Derives the issuing key for each use, which is cheap, and signs and verifies with it. No state;
 * any thread.
 */
#include "server/auth/enrollment.h"

#include "common/crypto/issuer.h"

#include <openssl/err.h>
#include <stdio.h>
#include <string.h>

/* The SubjectPublicKeyInfo of a P-256 key up to its coordinates (RFC 5480). Each key then has a
 * single encoding, and so a single fingerprint. */
static const uint8_t p256_prefix[] = {
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06,
    0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00, 0x04,
};
#define P256_COORDINATES_LEN 64

/* Returns NULL on failure. */
static EVP_PKEY *derive_key(struct km_backend *backend)
{
    uint8_t seed[32];
    EVP_PKEY *key = NULL;

    if (backend->ops->mac(backend, "enrollment", KM_MAC_FIRST, NULL, 0, seed) == KM_BE_OK)
        key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, sizeof(seed));

    km_wipe(seed, sizeof(seed));
    return key;
}

/* Returns NULL if `der` is not a P-256 key. */
static EVP_PKEY *decode_key(ProtobufCBinaryData der)
{
    const uint8_t *data = der.data;

    if (der.len != sizeof(p256_prefix) + P256_COORDINATES_LEN ||
        memcmp(der.data, p256_prefix, sizeof(p256_prefix)) != 0)
        return NULL;
    return d2i_PUBKEY(NULL, &data, (long)der.len);
}

/* The issuer's certificate only supplies its name and key identifier. */
static enum km_err init_issuer(struct km_backend *backend, const char *cluster,
                               struct km_issuer *ret, struct km_error *error)
{
    static const struct km_cert_extension extensions[] = {
        {NID_subject_key_identifier, "hash"},
        {0},
    };

    snprintf(ret->cluster, sizeof(ret->cluster), "%s", cluster);
    ret->key = derive_key(backend);
    if (!ret->key)
        return km_fail(error, KM_ERR_CLOSED, "cannot derive the issuing key");

    return km_issuer_sign(ret, KM_ENROLLMENT_ISSUER, extensions, ret->key, 1 /* days */, &ret->cert,
                          error);
}

enum km_err km_enrollment_certify(struct km_backend *backend, const struct km_identity *identity,
                                  ProtobufCBinaryData public_key, unsigned days, X509 **ret,
                                  struct km_error *error)
{
    struct km_issuer issuer = {0};

    if (identity->role != KM_ROLE_CLIENT)
        return km_fail(error, KM_ERR_ARG,
                       "the cluster issues certificates only to clients; administrators and "
                       "servers get theirs from the offline CA (`keymoot pki issue`)");

    EVP_PKEY *key = decode_key(public_key);
    ERR_clear_error();
    if (!key)
        return km_fail(error, KM_ERR_ARG, "the public key is not an uncompressed P-256 key");

    enum km_err err = init_issuer(backend, identity->cluster, &issuer, error);
    if (!err)
        err = km_issuer_certify(&issuer, identity, key, (int)days, ret, error);

    km_issuer_fini(&issuer);
    EVP_PKEY_free(key);
    return err;
}

enum km_err km_enrollment_verify(struct km_backend *backend, X509 *cert)
{
    enum km_err err = KM_ERR_CLOSED;

    ERR_set_mark();
    EVP_PKEY *key = derive_key(backend);
    if (key)
        err = X509_verify(cert, key) == 1 ? KM_OK : KM_ERR_IDENTITY;
    ERR_pop_to_mark();

    EVP_PKEY_free(key);
    return err;
}
