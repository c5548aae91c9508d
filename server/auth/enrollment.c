/* SPDX-License-Identifier: Apache-2.0
 *
 * Issues and verifies the certificates of invitations, enrolled clients and workloads; enrollment.h
 * describes the design. The issuing key is derived anew for each use. No state; any thread.
 */
#include "server/auth/enrollment.h"

#include "common/crypto/issuer.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/x509.h"

#include <assert.h>
#include <endian.h>
#include <openssl/err.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <string.h>

/* The SubjectPublicKeyInfo of a P-256 key up to its coordinates (RFC 5480). Each key then has a
 * single encoding, and so a single fingerprint. */
static const uint8_t p256_prefix[] = {
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06,
    0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00, 0x04,
};
#define P256_COORDINATES_LEN 64
#define MAC_LEN 32

/* Returns the key that signs the certificate of `identity`, or NULL on failure. */
static EVP_PKEY *derive_key(struct km_backend *backend, const struct km_identity *identity)
{
    uint32_t generation = identity->is_workload ? identity->workload.generation : KM_MAC_FIRST;
    uint8_t seed[MAC_LEN];
    EVP_PKEY *key = NULL;

    if (km_backend_mac(backend, "enrollment", generation, NULL, 0, seed) == KM_BE_OK)
        key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, sizeof(seed));

    km_wipe(seed, sizeof(seed));
    return key;
}

/* A serial number has 16 bytes: a random part, and then the stamp. */
#define NONCE_LEN 4
#define STAMP_LEN 12

/* Computes the MAC of a certificate's nonce, key and end under the current master key. */
static enum km_err compute_stamp(struct km_backend *backend, X509 *cert, uint8_t ret[MAC_LEN])
{
    const ASN1_INTEGER *serial = X509_get0_serialNumber(cert);
    uint8_t data[NONCE_LEN + KM_TLS_KEY_LEN + sizeof(uint64_t)];
    struct km_identity identity;

    if (ASN1_STRING_length(serial) != NONCE_LEN + STAMP_LEN ||
        km_identity_of(cert, &identity) != KM_OK)
        return KM_ERR_IDENTITY;

    uint64_t end_s = htole64((uint64_t)identity.not_after);
    memcpy(data, ASN1_STRING_get0_data(serial), NONCE_LEN);
    memcpy(data + NONCE_LEN, identity.tls_key, KM_TLS_KEY_LEN);
    memcpy(data + NONCE_LEN + KM_TLS_KEY_LEN, &end_s, sizeof(end_s));

    if (km_backend_mac(backend, "enrollment", KM_MAC_CURRENT, data, sizeof(data), ret) != KM_BE_OK)
        return KM_ERR_CLOSED;
    return KM_OK;
}

/* Puts the stamp into the serial number, and signs the certificate again. */
static bool add_stamp(struct km_backend *backend, X509 *cert, EVP_PKEY *key)
{
    ASN1_INTEGER *serial = X509_get_serialNumber(cert);
    uint8_t bytes[NONCE_LEN + MAC_LEN];

    memcpy(bytes, ASN1_STRING_get0_data(serial), NONCE_LEN);
    return compute_stamp(backend, cert, bytes + NONCE_LEN) == KM_OK &&
           ASN1_STRING_set(serial, bytes, NONCE_LEN + STAMP_LEN) == 1 &&
           X509_sign(cert, key, NULL /* the default digest */) > 0;
}

enum km_err km_enrollment_check_stamp(struct km_backend *backend, X509 *cert)
{
    const uint8_t *serial = ASN1_STRING_get0_data(X509_get0_serialNumber(cert));
    uint8_t stamp[MAC_LEN];

    KM_TRY(compute_stamp(backend, cert, stamp));
    if (CRYPTO_memcmp(stamp, serial + NONCE_LEN, STAMP_LEN) != 0)
        return KM_ERR_IDENTITY;
    return KM_OK;
}

/* The input has another length than those of the stamp and of the issuing key. */
enum km_err km_enrollment_key_passphrase(struct km_backend *backend,
                                         const uint8_t invitation[KM_TLS_KEY_LEN],
                                         uint8_t ret[KM_KEY_PASSPHRASE_LEN])
{
    if (km_backend_mac(backend, "enrollment", KM_MAC_CURRENT, invitation, KM_TLS_KEY_LEN, ret) !=
        KM_BE_OK)
        return KM_ERR_CLOSED;
    return KM_OK;
}

/* Returns NULL if `der` is not a P-256 key. */
static EVP_PKEY *decode_key(ProtobufCBinaryData der)
{
    if (der.len != sizeof(p256_prefix) + P256_COORDINATES_LEN ||
        memcmp(der.data, p256_prefix, sizeof(p256_prefix)) != 0)
        return NULL;
    return km_x509_decode_public_key(der);
}

/* The issuer's certificate only supplies its name and key identifier. */
static enum km_err init_issuer(struct km_backend *backend, const struct km_identity *identity,
                               struct km_issuer *ret, struct km_error *error)
{
    static const struct km_cert_extension extensions[] = {
        {NID_subject_key_identifier, "hash"},
        {0},
    };

    snprintf(ret->cluster, sizeof(ret->cluster), "%s", identity->cluster);
    ret->key = derive_key(backend, identity);
    if (!ret->key)
        return km_fail(error, KM_ERR_CLOSED, "cannot derive the issuing key");

    return km_issuer_sign(ret, KM_ENROLLMENT_ISSUER, extensions, ret->key, 1 /* days */, &ret->cert,
                          error);
}

enum km_err km_enrollment_certify(struct km_backend *backend, const struct km_identity *identity,
                                  ProtobufCBinaryData public_key, unsigned days, X509 **ret,
                                  struct km_error *error)
{
    KM_CLEANUP(km_issuer_fini) struct km_issuer issuer = {0};
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    if (identity->role == KM_ROLE_SERVER)
        return km_fail(error, KM_ERR_ARG,
                       "only the offline CA issues a server's certificate" KM_REMEDY
                       "use `keymoot cluster invite`");

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = decode_key(public_key);
    ERR_clear_error();
    if (!key)
        return km_fail(error, KM_ERR_ARG, "the public key is not an uncompressed P-256 key");

    KM_TRY(init_issuer(backend, identity, &issuer, error));
    KM_TRY(km_issuer_certify(&issuer, identity, key, (int)days, &cert, error));
    if (!identity->is_workload && !add_stamp(backend, cert, issuer.key))
        return km_fail(error, KM_ERR_CLOSED, "cannot stamp the certificate");

    *ret = KM_TAKE(cert);
    return KM_OK;
}

enum km_err km_enrollment_verify(struct km_backend *backend, X509 *cert,
                                 const struct km_identity *claimed)
{
    enum km_err err = KM_ERR_CLOSED;

    /* The store does not list a workload's key, so a former server could give it any role. */
    if (claimed->is_workload && claimed->role != KM_ROLE_CLIENT)
        return KM_ERR_IDENTITY;

    ERR_set_mark();
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = derive_key(backend, claimed);
    if (key)
        err = X509_verify(cert, key) == 1 ? KM_OK : KM_ERR_IDENTITY;
    ERR_pop_to_mark();

    return err;
}

/* --- workloads --- */

/* Encrypts or decrypts the JWT of `cert`. The random serial number gives each certificate its own
 * key, and the certificate's signature authenticates the ciphertext. */
static bool crypt_jwt(struct km_backend *backend, const X509 *cert, uint32_t generation,
                      const uint8_t *in, int len, uint8_t ret[KM_JWT_MAX])
{
    static const uint8_t iv[16];
    const ASN1_INTEGER *serial = X509_get0_serialNumber(cert);
    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();
    uint8_t key[MAC_LEN];

    assert(len <= KM_JWT_MAX);
    bool is_done = cipher &&
                   km_backend_mac(backend, "jwt", generation, ASN1_STRING_get0_data(serial),
                                  (size_t)ASN1_STRING_length(serial), key) == KM_BE_OK &&
                   EVP_EncryptInit(cipher, EVP_aes_256_ctr(), key, iv) == 1 &&
                   EVP_EncryptUpdate(cipher, ret, &len, in, len) == 1;

    km_wipe(key, sizeof(key));
    return is_done;
}

enum km_err km_enrollment_add_jwt(struct km_backend *backend, X509 *cert,
                                  const struct km_identity *identity, ProtobufCBinaryData jwt)
{
    char origin[KM_ORIGIN_TEXT_MAX];
    uint8_t encrypted[KM_JWT_MAX];
    X509_EXTENSION *extension = NULL;

    km_workload_origin_format(&identity->workload, origin);

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = derive_key(backend, identity);
    ASN1_IA5STRING *comment = s2i_ASN1_IA5STRING(NULL, NULL, origin);
    ASN1_OBJECT *oid = OBJ_txt2obj(KM_X509_JWT_OID, 1 /* no_name */);
    ASN1_OCTET_STRING *value = ASN1_OCTET_STRING_new();
    bool is_signed = key && comment && oid && value &&
                     crypt_jwt(backend, cert, identity->workload.generation, jwt.data, (int)jwt.len,
                               encrypted) &&
                     ASN1_OCTET_STRING_set(value, encrypted, (int)jwt.len) == 1 &&
                     X509_EXTENSION_create_by_OBJ(&extension, oid, 0 /* critical */, value) &&
                     X509_add_ext(cert, extension, -1 /* at the end */) == 1 &&
                     X509_add1_ext_i2d(cert, NID_netscape_comment, comment, 0 /* critical */,
                                       X509V3_ADD_DEFAULT) == 1 &&
                     ASN1_TIME_set(X509_getm_notAfter(cert), (time_t)identity->not_after) &&
                     X509_sign(cert, key, NULL /* the default digest */) > 0;

    X509_EXTENSION_free(extension);
    ASN1_OCTET_STRING_free(value);
    ASN1_OBJECT_free(oid);
    ASN1_IA5STRING_free(comment);
    return is_signed ? KM_OK : KM_ERR_CLOSED;
}

enum km_err km_enrollment_read_jwt(struct km_backend *backend, const X509 *cert,
                                   const struct km_identity *claimed, uint8_t ret[KM_JWT_MAX],
                                   size_t *ret_len)
{
    ASN1_OBJECT *oid = OBJ_txt2obj(KM_X509_JWT_OID, 1 /* no_name */);
    if (!oid)
        return KM_ERR_CLOSED;

    int position = X509_get_ext_by_OBJ(cert, oid, -1 /* from the start */);
    const ASN1_OCTET_STRING *value = X509_EXTENSION_get_data(X509_get_ext(cert, position));

    ASN1_OBJECT_free(oid);
    if (!value || ASN1_STRING_length(value) > KM_JWT_MAX)
        return KM_ERR_IDENTITY;
    if (!crypt_jwt(backend, cert, claimed->workload.generation, ASN1_STRING_get0_data(value),
                   ASN1_STRING_length(value), ret))
        return KM_ERR_CLOSED;

    *ret_len = (size_t)ASN1_STRING_length(value);
    return KM_OK;
}
