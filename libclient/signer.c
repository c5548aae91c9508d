/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses a mechanism for a key, and converts between the cluster's signatures and OpenSSL's. The
 * public key of a pair comes from the private key's object, because anyone can create a public key
 * with the same label. No state.
 */
#include "libclient/signer.h"

#include "common/crypto/ecdsa.h"
#include "common/crypto/issuer.h"
#include "common/crypto/rsa.h"
#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"
#include "libclient/key_request.h"

#include <strings.h>

#define NONE CK_UNAVAILABLE_INFORMATION

static const struct scheme {
    enum km_mech_scheme scheme;
    CK_MECHANISM_TYPE bare; /* makes the same signature from a hash; some keys allow only this */
} schemes[] = {
    {KM_MS_PKCS1, CKM_RSA_PKCS}, {KM_MS_PSS, CKM_RSA_PKCS_PSS},
    {KM_MS_ECDSA, CKM_ECDSA},    {KM_MS_MESSAGE, NONE},
    {KM_MS_HMAC, NONE},          {KM_MS_CMAC, NONE},
};

/* --- the key --- */

CK_KEY_TYPE signer_get_key_type(const struct signer *signer)
{
    return km_attr_subtype(signer->object->attrs, signer->object->n_attrs);
}

static ProtobufCBinaryData get_attribute(const struct signer *signer, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Object *object = signer->object;
    const Kmw__Attr *attr = km_attr_find(object->attrs, object->n_attrs, type);

    return attr ? attr->value : (ProtobufCBinaryData){0};
}

void signer_init(struct login *login, const Kmw__Object *object, struct signer *ret)
{
    *ret = (struct signer){.login = login, .object = object};
}

enum km_err signer_try_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret,
                            struct km_error *error)
{
    *ret = (struct signer){.login = login, .version = version};

    if (!version->object)
        KM_TRY(key_request_get(login, key_reference(version->id, 0 /* version */), &ret->reply,
                               error));

    ret->object = version->object ? version->object : ret->reply->objects->objects[0];
    if (version->class_ == CKO_SECRET_KEY)
        return KM_OK;

    ret->public_key = km_x509_decode_public_key(get_attribute(ret, CKA_PUBLIC_KEY_INFO));
    if (ret->public_key)
        return KM_OK;

    km_fail_rv(error, CKR_KEY_TYPE_INCONSISTENT,
               "cannot decode the key's CKA_PUBLIC_KEY_INFO" KM_REMEDY
               "check that OpenSSL on this machine supports %s",
               version->algorithm);
    return KM_ERR_UNSUPPORTED;
}

void signer_close(struct signer *signer)
{
    EVP_PKEY_free(signer->public_key);
    cluster_free_reply(&signer->reply);
    *signer = (struct signer){0};
}

/* --- the mechanism --- */

static const struct scheme *find_scheme(const struct km_mech *mech)
{
    for (size_t i = 0; i < KM_COUNT(schemes); i++)
        if (schemes[i].scheme == mech->scheme)
            return &schemes[i];

    return NULL;
}

static bool allows(const struct signer *signer, CK_MECHANISM_TYPE type)
{
    ProtobufCBinaryData allowed = get_attribute(signer, CKA_ALLOWED_MECHANISMS);

    return km_attr_allows(&allowed, type);
}

static bool is_for_signatures(const struct signer *signer)
{
    const Kmw__Object *object = signer->object;

    return km_attr_bool(object->attrs, object->n_attrs, CKA_SIGN, false) ||
           km_attr_bool(object->attrs, object->n_attrs, CKA_VERIFY, false);
}

static bool is_candidate(const struct signer *signer, const struct km_mech *mech)
{
    const struct scheme *scheme = find_scheme(mech);

    if (!scheme || !km_mech_accepts_key_type(mech, signer_get_key_type(signer)))
        return false;
    if (mech->type == scheme->bare || mech->param == KM_MP_MAC_LEN || mech->digest == CKM_SHA_1)
        return false;

    return allows(signer, mech->type) || allows(signer, scheme->bare);
}

static bool has_hash(const struct km_mech *mech, const char *hash)
{
    return mech->md && strcasecmp(mech->md, hash) == 0;
}

static const char *usual_hash(const struct signer *signer)
{
    bool has_curve = signer->public_key && signer_get_key_type(signer) == CKK_EC;
    int bits = has_curve ? EVP_PKEY_get_bits(signer->public_key) : 0;

    if (bits > 384)
        return "SHA512";
    return bits > 256 ? "SHA384" : "SHA256";
}

const struct km_mech *signer_find_mechanism(const struct signer *signer,
                                            struct signer_choice choice)
{
    size_t n = 0;
    const struct km_mech *mechs = km_mechs(&n);
    const struct km_mech *fallback = NULL;

    if (!is_for_signatures(signer))
        return NULL;

    /* The table has PKCS #1 v1.5 before PSS. */
    for (const struct km_mech *mech = mechs; mech < mechs + n; mech++) {
        if (!is_candidate(signer, mech) || (choice.is_pss && mech->scheme != KM_MS_PSS))
            continue;

        if (has_hash(mech, choice.hash ? choice.hash : usual_hash(signer)))
            return mech;
        if (!fallback && !choice.hash)
            fallback = mech;
    }

    return fallback;
}

const EVP_MD *signer_get_hash(const struct signer *signer)
{
    return signer->mech->digest == NONE ? NULL : EVP_get_digestbyname(signer->mech->md);
}

ProtobufCBinaryData signer_input(const struct signer *signer, ProtobufCBinaryData message,
                                 uint8_t buffer[EVP_MAX_MD_SIZE])
{
    const EVP_MD *md = signer_get_hash(signer);
    unsigned len = 0;

    if (!md)
        return message;

    if (EVP_Digest(message.data, message.len, buffer, &len, md, NULL) != 1)
        len = 0;
    return km_bytes(buffer, len);
}

/* --- with the public key --- */

bool signer_set_padding(const struct signer *signer, EVP_PKEY_CTX *ctx)
{
    const EVP_MD *md = signer_get_hash(signer);

    if (signer->mech->key_type != CKK_RSA)
        return true;

    struct km_rsa_padding padding = {signer->mech->scheme, md, md, (unsigned)EVP_MD_get_size(md)};
    return km_rsa_set_padding(ctx, &padding);
}

static bool verify_hash(const struct signer *signer, ProtobufCBinaryData hash,
                        ProtobufCBinaryData signature)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new(signer->public_key, NULL);
    size_t order_len = ((size_t)EVP_PKEY_get_bits(signer->public_key) + 7) / 8;

    if (!ctx || EVP_PKEY_verify_init(ctx) != 1 || !signer_set_padding(signer, ctx))
        return false;
    if (signer->mech->scheme == KM_MS_PSS && signer->accepts_any_salt &&
        EVP_PKEY_CTX_set_rsa_pss_saltlen(ctx, RSA_PSS_SALTLEN_AUTO) != 1)
        return false;

    if (signer->mech->scheme == KM_MS_ECDSA && signer->is_for_jwt)
        return signature.len == 2 * order_len &&
               km_ecdsa_verify(ctx, order_len, hash.data, hash.len, signature.data,
                               signature.len) == CKR_OK;
    return EVP_PKEY_verify(ctx, signature.data, signature.len, hash.data, hash.len) == 1;
}

static bool verify_locally(const struct signer *signer, ProtobufCBinaryData input,
                           ProtobufCBinaryData signature)
{
    if (signer_get_hash(signer))
        return verify_hash(signer, input, signature);

    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    return ctx && EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, signer->public_key) == 1 &&
           EVP_DigestVerify(ctx, signature.data, signature.len, input.data, input.len) == 1;
}

/* --- in the cluster --- */

static enum km_err fail_for_memory(struct km_error *error)
{
    km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");
    return KM_ERR_NOMEM;
}

/* signer_input returns an empty hash if OpenSSL fails. */
static bool lacks_hash(const struct signer *signer, ProtobufCBinaryData input)
{
    return signer_get_hash(signer) && input.len == 0;
}

/* Encodes a DigestInfo (RFC 8017 9.2), and returns its length, or 0 if memory runs out. Free `*ret`
 * with OPENSSL_free. */
static size_t encode_digest_info(const EVP_MD *md, ProtobufCBinaryData hash, uint8_t **ret)
{
    X509_SIG *info = X509_SIG_new();
    X509_ALGOR *algorithm = NULL;
    ASN1_OCTET_STRING *digest = NULL;
    int len = 0;

    if (!info)
        return 0;

    X509_SIG_getm(info, &algorithm, &digest);
    if (X509_ALGOR_set0(algorithm, OBJ_nid2obj(EVP_MD_get_type(md)), V_ASN1_NULL, NULL) == 1 &&
        ASN1_OCTET_STRING_set(digest, hash.data, (int)hash.len) == 1)
        len = i2d_X509_SIG(info, ret);

    X509_SIG_free(info);
    return len > 0 ? (size_t)len : 0;
}

void signer_request_fini(struct signer_request *request)
{
    key_use_abandon(&request->use);
    OPENSSL_free(KM_TAKE(request->digest_info));
}

enum km_err signer_begin(const struct signer *signer, ProtobufCBinaryData input,
                         const ProtobufCBinaryData *mac, struct signer_request *ret,
                         struct km_error *error)
{
    const struct km_mech *mech = signer->mech;
    Kmw__Mechanism *mechanism = &ret->use.mechanism;
    Kmw__CryptoRequest *body = &ret->use.body;

    if (lacks_hash(signer, input))
        return fail_for_memory(error);

    key_use_init(&ret->use, signer->login, key_reference(signer->object->id, 0 /* version */),
                 signer->object->needs_hsm);

    mechanism->type = allows(signer, mech->type) ? mech->type : find_scheme(mech)->bare;
    if (mech->scheme == KM_MS_PSS) {
        mechanism->hash = mech->digest;
        mechanism->mgf = km_hash_by_name(mech->md)->mgf;
        mechanism->salt_len = (uint32_t)input.len;
    }

    if (mechanism->type == CKM_RSA_PKCS) {
        input.len = encode_digest_info(signer_get_hash(signer), input, &ret->digest_info);
        input.data = ret->digest_info;
        if (input.len == 0)
            return fail_for_memory(error);
    }

    /* SLH-DSA takes seconds, so give one server all the time instead of retrying on another. */
    if (mechanism->type == CKM_SLH_DSA)
        ret->use.request.timeout_ms = UINT32_MAX;

    body->operation = KMW__CRYPTO_REQUEST__OPERATION__SIGN;
    body->data = input;
    body->data_is_digest = mechanism->type == mech->type && signer_get_hash(signer);
    if (mac) {
        body->operation = KMW__CRYPTO_REQUEST__OPERATION__VERIFY;
        body->signature = *mac;
    }

    return KM_OK;
}

enum km_err signer_finish_sign(const struct signer *signer, ProtobufCBinaryData input,
                               struct signer_request *request, ProtobufCBinaryData *ret,
                               struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_use_finish(&request->use, &reply, error));

    ProtobufCBinaryData value = reply->use->data;
    if (signer->mech->scheme == KM_MS_ECDSA && !signer->is_for_jwt)
        ret->len = (size_t)km_ecdsa_encode_der(value.data, value.len, &ret->data);
    else
        *ret = km_bytes(OPENSSL_memdup(value.data, value.len), value.len);
    if (!ret->data)
        return fail_for_memory(error);

    if (!signer->public_key || verify_locally(signer, input, *ret))
        return KM_OK;

    return km_fail(error, KM_ERR_CRYPTO,
                   "the signature does not match the key's CKA_PUBLIC_KEY_INFO (%s)" KM_REMEDY
                   "check the server's back end",
                   km_openssl_reason());
}

enum km_err signer_finish_mac(struct signer_request *request, bool *ret_is_valid,
                              struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    enum km_err err = key_use_finish(&request->use, &reply, error);
    if (err != KM_OK && error->rv != CKR_SIGNATURE_INVALID && error->rv != CKR_SIGNATURE_LEN_RANGE)
        return err;

    *ret_is_valid = err == KM_OK;
    return KM_OK;
}

enum km_err signer_try_sign(const struct signer *signer, ProtobufCBinaryData input,
                            ProtobufCBinaryData *ret, struct km_error *error)
{
    KM_CLEANUP(signer_request_fini) struct signer_request request = {};

    *ret = (ProtobufCBinaryData){0};
    KM_TRY(signer_begin(signer, input, NULL /* mac */, &request, error));

    return signer_finish_sign(signer, input, &request, ret, error);
}

enum km_err signer_verify(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData signature, bool *ret_is_valid, struct km_error *error)
{
    KM_CLEANUP(signer_request_fini) struct signer_request request = {};

    if (lacks_hash(signer, input))
        return fail_for_memory(error);

    if (signer->public_key) {
        *ret_is_valid = verify_locally(signer, input, signature);
        return KM_OK;
    }

    KM_TRY(signer_begin(signer, input, &signature, &request, error));

    return signer_finish_mac(&request, ret_is_valid, error);
}
