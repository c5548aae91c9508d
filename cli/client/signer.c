/* SPDX-License-Identifier: Apache-2.0
 *
 * Chooses a mechanism for a key, and converts between the cluster's signatures and OpenSSL's. The
 * public key of a pair comes from the private key's object, because anyone can create a public key
 * with the same label. No state.
 */
#include "cli/client/signer.h"

#include "cli/client/key_request.h"
#include "common/crypto/ecdsa.h"
#include "common/crypto/issuer.h"
#include "common/crypto/rsa.h"
#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"

#include <openssl/core_names.h>
#include <strings.h>

#define NONE CK_UNAVAILABLE_INFORMATION
#define IDENTIFIER_MAX 128 /* bytes of an AlgorithmIdentifier */

static const struct scheme {
    enum km_mech_scheme scheme;
    CK_MECHANISM_TYPE bare; /* makes the same signature from a hash; some keys allow only this */
} schemes[] = {
    {KM_MS_PKCS1, CKM_RSA_PKCS}, {KM_MS_PSS, CKM_RSA_PKCS_PSS},
    {KM_MS_ECDSA, CKM_ECDSA},    {KM_MS_MESSAGE, NONE},
    {KM_MS_HMAC, NONE},          {KM_MS_CMAC, NONE},
};

/* --- the key --- */

struct login *signer_connect(void)
{
    struct login *login = login_connect();

    if (!login_is_client(login))
        cli_exit(KM_LOG_FAILURE(CLI_DENIED, "only a client can use or read a key; use --context "
                                            "or --config with a client certificate"));
    return login;
}

static const Kmw__Object *get_object(const struct signer *signer)
{
    return signer->reply->objects->objects[0];
}

static ProtobufCBinaryData get_attribute(const struct signer *signer, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Object *object = get_object(signer);
    const Kmw__Attr *attr = km_attr_find(object->attrs, object->n_attrs, type);

    return attr ? attr->value : (ProtobufCBinaryData){0};
}

enum cli_exit signer_try_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret,
                              struct km_error *error)
{
    *ret = (struct signer){.login = login, .version = version};

    enum cli_exit code =
        key_request_get(login, key_reference(version->id, 0 /* version */), &ret->reply, error);
    if (code != CLI_OK || version->class_ == CKO_SECRET_KEY)
        return code;

    ret->public_key = km_x509_decode_public_key(get_attribute(ret, CKA_PUBLIC_KEY_INFO));
    if (ret->public_key)
        return CLI_OK;

    km_fail_rv(error, CKR_KEY_TYPE_INCONSISTENT,
               "cannot decode the key's CKA_PUBLIC_KEY_INFO; check that OpenSSL on this machine "
               "supports %s",
               version->algorithm);
    return CLI_FAILED;
}

enum cli_exit signer_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret)
{
    struct km_error error = {0};
    enum cli_exit code = signer_try_open(login, version, ret, &error);

    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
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
    const Kmw__Object *object = get_object(signer);

    return km_attr_bool(object->attrs, object->n_attrs, CKA_SIGN, false) ||
           km_attr_bool(object->attrs, object->n_attrs, CKA_VERIFY, false);
}

static bool is_candidate(const struct signer *signer, const struct km_mech *mech)
{
    const struct scheme *scheme = find_scheme(mech);

    if (!scheme || !km_mech_accepts_key_type(mech, signer->version->key_type))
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
    int bits = signer->version->key_type == CKK_EC ? EVP_PKEY_get_bits(signer->public_key) : 0;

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

enum cli_exit signer_choose(struct signer *signer, struct signer_choice choice)
{
    const Kmw__KeyInfo *key = signer->version;

    signer->mech = signer_find_mechanism(signer, choice);
    if (signer->mech)
        return CLI_OK;

    if (signer_find_mechanism(signer, (struct signer_choice){0}))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "this %s key does not allow that hash or padding; omit --hash and "
                              "--pss, or spell the hash like sha256",
                              key->algorithm);
    return KM_LOG_FAILURE(CLI_REFUSED,
                          "this is a %s %s key whose usage or mechanisms do not permit this use; "
                          "see `keymoot key show`, or create a key with --usage sign",
                          object_class_name(key->class_), key->algorithm);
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

    cli_check_allocation(EVP_Digest(message.data, message.len, buffer, &len, md, NULL) == 1);
    return km_bytes(buffer, len);
}

/* --- with the public key --- */

/* The salt of PSS is as long as the hash, as JWTs and public CAs require. */
static bool set_padding(const struct signer *signer, EVP_PKEY_CTX *ctx)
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
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new(signer->public_key, NULL);
    size_t order_len = ((size_t)EVP_PKEY_get_bits(signer->public_key) + 7) / 8;
    bool is_valid = ctx && EVP_PKEY_verify_init(ctx) == 1 && set_padding(signer, ctx);

    if (is_valid && signer->mech->scheme == KM_MS_PSS && signer->accepts_any_salt)
        is_valid = EVP_PKEY_CTX_set_rsa_pss_saltlen(ctx, RSA_PSS_SALTLEN_AUTO) == 1;

    if (is_valid && signer->mech->scheme == KM_MS_ECDSA && signer->is_for_jwt)
        is_valid = signature.len == 2 * order_len &&
                   km_ecdsa_verify(ctx, order_len, hash.data, hash.len, signature.data,
                                   signature.len) == CKR_OK;
    else if (is_valid)
        is_valid = EVP_PKEY_verify(ctx, signature.data, signature.len, hash.data, hash.len) == 1;

    EVP_PKEY_CTX_free(ctx);
    return is_valid;
}

static bool verify_locally(const struct signer *signer, ProtobufCBinaryData input,
                           ProtobufCBinaryData signature)
{
    if (signer_get_hash(signer))
        return verify_hash(signer, input, signature);

    EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    bool is_valid =
        ctx && EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, signer->public_key) == 1 &&
        EVP_DigestVerify(ctx, signature.data, signature.len, input.data, input.len) == 1;

    EVP_MD_CTX_free(ctx);
    return is_valid;
}

/* Sets `ret` to the X.509 identifier of the mechanism. */
static enum cli_exit identify(const struct signer *signer, X509_ALGOR *ret)
{
    uint8_t der[IDENTIFIER_MAX];
    const uint8_t *cursor = der;
    OSSL_PARAM params[] = {
        OSSL_PARAM_octet_string(OSSL_SIGNATURE_PARAM_ALGORITHM_ID, der, sizeof(der)),
        OSSL_PARAM_END,
    };
    EVP_MD_CTX *md_ctx = EVP_MD_CTX_new();
    EVP_PKEY_CTX *ctx = NULL; /* belongs to md_ctx */
    X509_ALGOR *algorithm = NULL;

    cli_check_allocation(md_ctx != NULL);
    if (EVP_DigestVerifyInit(md_ctx, &ctx, signer_get_hash(signer), NULL, signer->public_key) > 0 &&
        set_padding(signer, ctx) && EVP_PKEY_CTX_get_params(ctx, params) == 1)
        algorithm = d2i_X509_ALGOR(NULL, &cursor, (long)params[0].return_size);

    EVP_MD_CTX_free(md_ctx);
    if (!algorithm)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "OpenSSL has no X.509 identifier for %s; choose another --hash",
                              signer->mech->name);

    cli_check_allocation(X509_ALGOR_copy(ret, algorithm) == 1);
    X509_ALGOR_free(algorithm);
    return CLI_OK;
}

/* --- in the cluster --- */

/* Encodes a DigestInfo (RFC 8017 9.2), and returns its length. Free `*ret` with OPENSSL_free. */
static size_t encode_digest_info(const EVP_MD *md, ProtobufCBinaryData hash, uint8_t **ret)
{
    X509_SIG *info = X509_SIG_new();
    X509_ALGOR *algorithm = NULL;
    ASN1_OCTET_STRING *digest = NULL;

    cli_check_allocation(info != NULL);
    X509_SIG_getm(info, &algorithm, &digest);
    cli_check_allocation(
        X509_ALGOR_set0(algorithm, OBJ_nid2obj(EVP_MD_get_type(md)), V_ASN1_NULL, NULL) == 1 &&
        ASN1_OCTET_STRING_set(digest, hash.data, (int)hash.len) == 1);

    int len = i2d_X509_SIG(info, ret);
    cli_check_allocation(len > 0);

    X509_SIG_free(info);
    return (size_t)len;
}

/* Verifies `mac`, or signs if that is NULL. */
static enum cli_exit request(const struct signer *signer, ProtobufCBinaryData input,
                             const ProtobufCBinaryData *mac, Kmw__Reply **ret,
                             struct km_error *error)
{
    const struct km_mech *mech = signer->mech;
    Kmw__Key key = key_reference(signer->version->id, 0 /* version */);
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;
    uint8_t *digest_info = NULL;

    mechanism.type = allows(signer, mech->type) ? mech->type : find_scheme(mech)->bare;
    if (mech->scheme == KM_MS_PSS) {
        mechanism.hash = mech->digest;
        mechanism.mgf = km_hash_by_name(mech->md)->mgf;
        mechanism.salt_len = (uint32_t)input.len;
    }

    if (mechanism.type == CKM_RSA_PKCS) {
        input.len = encode_digest_info(signer_get_hash(signer), input, &digest_info);
        input.data = digest_info;
    }

    body.operation = KMW__CRYPTO_REQUEST__OPERATION__SIGN;
    body.key = &key;
    body.mechanism = &mechanism;
    body.data = input;
    body.data_is_digest = mechanism.type == mech->type && signer_get_hash(signer);
    if (mac) {
        body.operation = KMW__CRYPTO_REQUEST__OPERATION__VERIFY;
        body.signature = *mac;
    }

    enum cli_exit code =
        key_request_use(signer->login, &body, get_object(signer)->needs_hsm, ret, error);
    OPENSSL_free(digest_info);
    return code;
}

enum cli_exit signer_try_sign(const struct signer *signer, ProtobufCBinaryData input,
                              ProtobufCBinaryData *ret, struct km_error *error)
{
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    *ret = (ProtobufCBinaryData){0};

    enum cli_exit code = request(signer, input, NULL /* mac */, &reply, error);
    if (code != CLI_OK)
        return code;

    ProtobufCBinaryData value = reply->use->data;
    if (signer->mech->scheme == KM_MS_ECDSA && !signer->is_for_jwt)
        ret->len = (size_t)km_ecdsa_encode_der(value.data, value.len, &ret->data);
    else
        *ret = km_bytes(OPENSSL_memdup(value.data, value.len), value.len);
    cli_check_allocation(ret->data != NULL);

    if (!signer->public_key || verify_locally(signer, input, *ret))
        return CLI_OK;

    km_error_set(error,
                 "the signature does not match the key's CKA_PUBLIC_KEY_INFO (%s); check the "
                 "server's back end",
                 km_openssl_reason());
    return CLI_FAILED;
}

enum cli_exit signer_sign(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData *ret)
{
    struct km_error error = {0};
    enum cli_exit code = signer_try_sign(signer, input, ret, &error);

    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

enum cli_exit signer_verify(const struct signer *signer, ProtobufCBinaryData input,
                            ProtobufCBinaryData signature, bool *ret_is_valid,
                            struct km_error *error)
{
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    if (signer->public_key) {
        *ret_is_valid = verify_locally(signer, input, signature);
        return CLI_OK;
    }

    enum cli_exit code = request(signer, input, &signature, &reply, error);
    if (code != CLI_OK && error->rv != CKR_SIGNATURE_INVALID &&
        error->rv != CKR_SIGNATURE_LEN_RANGE)
        return code;

    *ret_is_valid = code == CLI_OK;
    return CLI_OK;
}

/* --- X.509 --- */

/* Signs `body` and frees it. OpenSSL has no setters for the signature of a certificate, so this
 * writes to the results of its getters. */
static enum cli_exit sign_body(const struct signer *signer, uint8_t *body, int len,
                               const X509_ALGOR *algorithm, const ASN1_BIT_STRING *signature)
{
    ASN1_BIT_STRING *bits = (ASN1_BIT_STRING *)signature;
    uint8_t hash[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData value;

    cli_check_allocation(len > 0);
    enum cli_exit code =
        signer_sign(signer, signer_input(signer, km_bytes(body, (size_t)len), hash), &value);
    OPENSSL_free(body);

    /* Without this flag, OpenSSL drops the signature's trailing zero bits. */
    ASN1_STRING_set0(bits, value.data, (int)value.len);
    bits->flags |= ASN1_STRING_FLAG_BITS_LEFT;

    return code == CLI_OK ? identify(signer, (X509_ALGOR *)algorithm) : code;
}

enum cli_exit signer_sign_request(const struct signer *signer, X509_REQ *csr)
{
    const ASN1_BIT_STRING *signature = NULL;
    const X509_ALGOR *algorithm = NULL;
    uint8_t *body = NULL;

    int len = i2d_re_X509_REQ_tbs(csr, &body);
    X509_REQ_get0_signature(csr, &signature, &algorithm);
    return sign_body(signer, body, len, algorithm, signature);
}

enum cli_exit signer_sign_certificate(const struct signer *signer, X509 *cert)
{
    const ASN1_BIT_STRING *signature = NULL;
    const X509_ALGOR *algorithm = NULL;
    uint8_t *body = NULL;

    enum cli_exit code = identify(signer, (X509_ALGOR *)X509_get0_tbs_sigalg(cert));
    if (code != CLI_OK)
        return code;

    int len = i2d_re_X509_tbs(cert, &body);
    X509_get0_signature(&signature, &algorithm, cert);
    return sign_body(signer, body, len, algorithm, signature);
}
