/* SPDX-License-Identifier: Apache-2.0
 *
 * The set of revoked server keys, and the signed notices that carry them to clients.
 */
#include "common/wire/revocation.h"

#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/tls.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CONTEXT "keymoot revocation"
#define SIGNED_MAX 4096 /* bytes */
#define CERTIFICATES_MAX 8

struct revoked_key {
    struct revoked_key *next;
    char name[KM_NAME_MAX + 1];
    uint8_t tls_key[KM_TLS_KEY_LEN];
};

static _Atomic(struct revoked_key *) revoked;

bool km_is_revoked(const char *name, const uint8_t tls_key[KM_TLS_KEY_LEN])
{
    for (const struct revoked_key *key = atomic_load(&revoked); key; key = key->next)
        if (memcmp(key->tls_key, tls_key, KM_TLS_KEY_LEN) == 0 && strcmp(key->name, name) == 0)
            return true;
    return false;
}

enum km_err km_revoke(const char *name, ProtobufCBinaryData tls_keys)
{
    for (size_t at = 0; at + KM_TLS_KEY_LEN <= tls_keys.len; at += KM_TLS_KEY_LEN) {
        if (km_is_revoked(name, tls_keys.data + at))
            continue;

        struct revoked_key *key = calloc(1, sizeof(*key));
        if (!key)
            return KM_ERR_NOMEM;

        snprintf(key->name, sizeof(key->name), "%s", name);
        memcpy(key->tls_key, tls_keys.data + at, KM_TLS_KEY_LEN);

        while (!atomic_compare_exchange_weak(&revoked, &key->next, key))
            continue;
    }

    return KM_OK;
}

/* --- notices --- */

/* Writes what the signature covers. Returns its length, or 0 if the notice is malformed. */
static size_t encode_signed(const Kmw__Revocation *notice, uint8_t ret[SIGNED_MAX])
{
    size_t name_size = strlen(notice->name) + 1;
    size_t len = sizeof(CONTEXT) + name_size + notice->tls_keys.len;

    if (!km_is_name(notice->name) || notice->tls_keys.len == 0 || len > SIGNED_MAX)
        return 0;

    memcpy(ret, CONTEXT, sizeof(CONTEXT));
    memcpy(ret + sizeof(CONTEXT), notice->name, name_size);
    memcpy(ret + sizeof(CONTEXT) + name_size, notice->tls_keys.data, notice->tls_keys.len);
    return len;
}

static bool add_certificate(Kmw__Revocation *notice, X509 *cert)
{
    uint8_t *der = NULL;
    int len = notice->n_certificates < CERTIFICATES_MAX ? i2d_X509(cert, &der) : 0;

    if (len > 0)
        notice->certificates[notice->n_certificates++] = (ProtobufCBinaryData){(size_t)len, der};
    return len > 0;
}

enum km_err km_revocation_sign(const struct km_tls *tls, const char *name,
                               ProtobufCBinaryData tls_keys, ProtobufCBinaryData *ret)
{
    Kmw__Revocation notice = KMW__REVOCATION__INIT;
    ProtobufCBinaryData certificates[CERTIFICATES_MAX];

    STACK_OF(X509) *chain = NULL;
    EVP_PKEY *key = SSL_CTX_get0_privatekey(tls->ctx);
    EVP_MD_CTX *md = EVP_MD_CTX_new();
    uint8_t data[SIGNED_MAX];
    enum km_err err = KM_ERR_CRYPTO;

    notice.name = (char *)(uintptr_t)name;
    notice.tls_keys = tls_keys;
    notice.certificates = certificates;
    notice.signature.len = (size_t)EVP_PKEY_get_size(key);
    notice.signature.data = malloc(notice.signature.len);

    size_t len = encode_signed(&notice, data);
    if (len == 0 || !md || !notice.signature.data ||
        EVP_DigestSignInit(md, NULL, NULL, NULL, key) != 1 ||
        EVP_DigestSign(md, notice.signature.data, &notice.signature.len, data, len) != 1)
        goto out;

    if (!add_certificate(&notice, SSL_CTX_get0_certificate(tls->ctx)) ||
        !SSL_CTX_get0_chain_certs(tls->ctx, &chain))
        goto out;

    for (int i = 0; i < sk_X509_num(chain); i++)
        if (!add_certificate(&notice, sk_X509_value(chain, i)))
            goto out;

    uint8_t *packed = malloc(kmw__revocation__get_packed_size(&notice));
    if (!packed)
        goto out;

    *ret = (ProtobufCBinaryData){kmw__revocation__pack(&notice, packed), packed};
    err = KM_OK;

out:
    for (size_t i = 0; i < notice.n_certificates; i++)
        OPENSSL_free(certificates[i].data);
    free(notice.signature.data);
    EVP_MD_CTX_free(md);
    return err;
}

static bool is_operator(const struct km_tls *tls, X509 *cert, STACK_OF(X509) * chain)
{
    struct km_identity identity;

    if (km_identity_of(cert, &identity) != KM_OK || identity.role != KM_ROLE_OPERATOR ||
        strcmp(identity.cluster, tls->cluster) != 0)
        return false;

    X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    bool is_valid =
        ctx && X509_STORE_CTX_init(ctx, SSL_CTX_get_cert_store(tls->ctx), cert, chain) == 1;
    if (is_valid) {
        X509_STORE_CTX_set_flags(ctx, X509_V_FLAG_NO_CHECK_TIME);
        is_valid = X509_verify_cert(ctx) == 1;
    }

    X509_STORE_CTX_free(ctx);
    return is_valid;
}

static bool is_authentic(const struct km_tls *tls, const Kmw__Revocation *notice)
{
    STACK_OF(X509) *chain = sk_X509_new_null();
    EVP_MD_CTX *md = EVP_MD_CTX_new();
    uint8_t data[SIGNED_MAX];
    size_t len = encode_signed(notice, data);
    bool is_valid = false;

    if (!chain || !md || len == 0 || notice->n_certificates == 0 ||
        notice->n_certificates > CERTIFICATES_MAX)
        goto out;

    for (size_t i = 0; i < notice->n_certificates; i++) {
        const uint8_t *der = notice->certificates[i].data;
        X509 *cert = der ? d2i_X509(NULL, &der, (long)notice->certificates[i].len) : NULL;

        if (!cert || sk_X509_push(chain, cert) <= 0) {
            X509_free(cert);
            goto out;
        }
    }

    X509 *signer = sk_X509_value(chain, 0);
    is_valid = notice->signature.len > 0 && is_operator(tls, signer, chain) &&
               EVP_DigestVerifyInit(md, NULL, NULL, NULL, X509_get0_pubkey(signer)) == 1 &&
               EVP_DigestVerify(md, notice->signature.data, notice->signature.len, data, len) == 1;

out:
    sk_X509_pop_free(chain, X509_free);
    EVP_MD_CTX_free(md);
    ERR_clear_error();
    return is_valid;
}

static bool is_new(const Kmw__Revocation *notice)
{
    for (size_t at = 0; at + KM_TLS_KEY_LEN <= notice->tls_keys.len; at += KM_TLS_KEY_LEN)
        if (!km_is_revoked(notice->name, notice->tls_keys.data + at))
            return true;
    return false;
}

enum km_err km_revocation_accept(const struct km_tls *tls, ProtobufCBinaryData packed)
{
    Kmw__Revocation *notice = kmw__revocation__unpack(NULL, packed.len, packed.data);
    enum km_err err = KM_OK;

    if (!notice)
        return KM_ERR_PROTO;

    if (is_new(notice)) {
        err =
            is_authentic(tls, notice) ? km_revoke(notice->name, notice->tls_keys) : KM_ERR_IDENTITY;
        if (!err)
            km_log(KM_LOG_INFO, "a server named %s was removed; its certificates are refused",
                   notice->name);
    }

    kmw__revocation__free_unpacked(notice, NULL);
    return err;
}
