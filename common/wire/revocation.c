/* SPDX-License-Identifier: Apache-2.0
 *
 * The set of revoked server keys, the signed notices that carry them to clients, and the
 * endorsements which show that a list of notices is complete.
 */
#include "common/wire/revocation.h"

#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "common/wire/statement.h"
#include "common/wire/tls.h"

#include <endian.h>
#include <openssl/sha.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define PURPOSE "keymoot revocation"
#define ENDORSEMENT_PURPOSE "keymoot endorsement"
#define SIGNED_MAX 4096 /* bytes */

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

/* Writes the data that is signed. Returns its length, or 0 if the notice is malformed. */
static size_t encode_signed(const Kmw__Revocation *notice, uint8_t ret[SIGNED_MAX])
{
    size_t name_size = strlen(notice->name) + 1;
    size_t len = name_size + notice->tls_keys.len;

    if (!km_is_name(notice->name) || notice->tls_keys.len == 0 || len > SIGNED_MAX)
        return 0;

    memcpy(ret, notice->name, name_size);
    memcpy(ret + name_size, notice->tls_keys.data, notice->tls_keys.len);
    return len;
}

enum km_err km_revocation_sign(const struct km_tls *tls, const char *name,
                               ProtobufCBinaryData tls_keys, ProtobufCBinaryData *ret)
{
    Kmw__Revocation notice = KMW__REVOCATION__INIT;
    uint8_t data[SIGNED_MAX];

    notice.name = (char *)name;
    notice.tls_keys = tls_keys;

    KM_CLEANUP(km_statement_fini)
    struct km_statement statement = {.purpose = PURPOSE,
                                     .data = {encode_signed(&notice, data), data}};
    if (statement.data.len == 0 || km_statement_sign(&statement, tls) != KM_OK)
        return KM_ERR_CRYPTO;

    notice.signature = statement.signature;
    notice.certificates = statement.certificates;
    notice.n_certificates = statement.n_certificates;
    return km_message_pack(&notice.base, ret) == KM_OK ? KM_OK : KM_ERR_CRYPTO;
}

static bool is_authentic(const struct km_tls *tls, const Kmw__Revocation *notice)
{
    uint8_t data[SIGNED_MAX];
    struct km_identity signer;
    struct km_statement statement = {.purpose = PURPOSE,
                                     .data = {encode_signed(notice, data), data},
                                     .signature = notice->signature};

    if (statement.data.len == 0 || notice->n_certificates > KM_STATEMENT_CERTIFICATES_MAX)
        return false;

    for (size_t i = 0; i < notice->n_certificates; i++)
        statement.certificates[statement.n_certificates++] = notice->certificates[i];

    return km_statement_verify(&statement, SSL_CTX_get_cert_store(tls->ctx),
                               X509_V_FLAG_NO_CHECK_TIME, &signer) == KM_OK &&
           signer.role == KM_ROLE_OPERATOR && strcmp(signer.cluster, tls->cluster) == 0;
}

enum km_err km_revocation_verify(const struct km_tls *tls, ProtobufCBinaryData packed)
{
    KM_CLEANUP(km_message_freep)
    Kmw__Revocation *notice = kmw__revocation__unpack(NULL, packed.len, packed.data);
    if (!notice)
        return KM_ERR_PROTO;

    return is_authentic(tls, notice) ? KM_OK : KM_ERR_IDENTITY;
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
    KM_CLEANUP(km_message_freep)
    Kmw__Revocation *notice = kmw__revocation__unpack(NULL, packed.len, packed.data);

    if (!notice)
        return KM_ERR_PROTO;
    if (!is_new(notice))
        return KM_OK;
    if (!is_authentic(tls, notice))
        return KM_ERR_IDENTITY;

    KM_TRY(km_revoke(notice->name, notice->tls_keys));
    km_log(KM_LOG_INFO, "a server named %s was removed; its certificates are refused",
           notice->name);
    return KM_OK;
}

/* --- endorsements --- */

static bool hash_number(EVP_MD_CTX *md, uint64_t number)
{
    number = htole64(number);
    return EVP_DigestUpdate(md, &number, sizeof(number));
}

static bool hash_endorsed(const struct km_endorsed *endorsed, uint8_t ret[SHA256_DIGEST_LENGTH])
{
    const ProtobufCBinaryData *notices = endorsed->notices;
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md = EVP_MD_CTX_new();

    if (!md || !EVP_DigestInit(md, EVP_sha256()) ||
        !EVP_DigestUpdate(md, endorsed->nonce, KM_ENDORSEMENT_NONCE_LEN) ||
        !hash_number(md, endorsed->history))
        return false;

    for (size_t i = 0; i < endorsed->n_notices; i++)
        if (!hash_number(md, notices[i].len) ||
            !EVP_DigestUpdate(md, notices[i].data, notices[i].len))
            return false;

    return EVP_DigestFinal(md, ret, NULL);
}

ProtobufCBinaryData km_endorsement_sign(const struct km_tls *tls,
                                        const struct km_endorsed *endorsed)
{
    uint8_t digest[SHA256_DIGEST_LENGTH];
    KM_CLEANUP(km_statement_fini)
    struct km_statement statement = {.purpose = ENDORSEMENT_PURPOSE,
                                     .data = {sizeof(digest), digest}};
    Kmw__Endorsement message = KMW__ENDORSEMENT__INIT;
    ProtobufCBinaryData packed;

    if (!hash_endorsed(endorsed, digest) || km_statement_sign(&statement, tls) != KM_OK)
        return km_bytes(NULL, 0);

    message.signature = statement.signature;
    message.certificates = statement.certificates;
    message.n_certificates = statement.n_certificates;
    return km_message_pack(&message.base, &packed) == KM_OK ? packed : km_bytes(NULL, 0);
}

bool km_endorsement_verify(const struct km_tls *tls, const struct km_endorsed *endorsed,
                           ProtobufCBinaryData packed, struct km_identity *ret_signer)
{
    uint8_t digest[SHA256_DIGEST_LENGTH];
    struct km_statement statement = {.purpose = ENDORSEMENT_PURPOSE,
                                     .data = {sizeof(digest), digest}};

    KM_CLEANUP(km_message_freep)
    Kmw__Endorsement *message = kmw__endorsement__unpack(NULL, packed.len, packed.data);
    if (!message)
        return false;

    statement.signature = message->signature;
    for (size_t i = 0; i < message->n_certificates && i < KM_STATEMENT_CERTIFICATES_MAX; i++)
        statement.certificates[statement.n_certificates++] = message->certificates[i];

    bool is_signed = hash_endorsed(endorsed, digest) &&
                     km_statement_verify(&statement, SSL_CTX_get_cert_store(tls->ctx),
                                         0 /* flags */, ret_signer) == KM_OK;

    return is_signed && ret_signer->role == KM_ROLE_SERVER &&
           strcmp(ret_signer->cluster, tls->cluster) == 0 &&
           !km_is_revoked(ret_signer->name, ret_signer->tls_key);
}
