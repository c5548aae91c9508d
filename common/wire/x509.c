/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes untrusted certificates and keys at a bounded cost. OpenSSL computes with a key while it
 * decodes it, so 300 bytes can cost a third of a second. This file first reads an outline, in which
 * the key is only bytes, and checks its shape. The outline comes from OpenSSL's own ASN.1 parser,
 * so both passes see the same fields. Any thread.
 */
#include "common/wire/x509.h"

#include <openssl/asn1t.h>
#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/x509v3.h>
#include <stdlib.h>

/* All in bytes. */
#define IDENTITY_MAX (12 * 1024) /* room for ML-DSA-87; a workload's JWT does not count */
#define CHAIN_MAX (32 * 1024)
#define PRIVATE_KEY_MAX (16 * 1024) /* OpenSSL multiplies any number of RSA primes */
#define OID_MAX 32                  /* the conversion to text takes quadratic time */
#define CURVE_MAX 512               /* the parameters of P-521 have 455 */
#define MODULUS_MAX (16384 / 8)
#define EXPONENT_MAX (64 / 8)

/* --- outlines; OpenSSL's macros need type names --- */

typedef struct {
    X509_ALGOR *algorithm;
    ASN1_BIT_STRING *key;
} key_info;

typedef struct {
    ASN1_TYPE *version;
    ASN1_TYPE *serial;
    ASN1_TYPE *algorithm;
    ASN1_TYPE *issuer;
    ASN1_TYPE *validity;
    ASN1_TYPE *subject;
    key_info *key;
    ASN1_BIT_STRING *issuer_id;
    ASN1_BIT_STRING *subject_id;
    STACK_OF(X509_EXTENSION) * extensions;
} signed_part;

typedef struct {
    signed_part *body;
    ASN1_TYPE *algorithm;
    ASN1_TYPE *signature;
} certificate;

typedef struct {
    ASN1_INTEGER *modulus;
    ASN1_INTEGER *exponent;
} rsa_key;

typedef struct {
    ASN1_TYPE *version;
    ASN1_TYPE *curve;
    ASN1_TYPE *point;
    ASN1_OCTET_STRING *scalar;
} ec_key;

/* clang-format off */
ASN1_SEQUENCE(key_info) = { /* RFC 5280 4.1, like the next two */
    ASN1_SIMPLE(key_info, algorithm, X509_ALGOR),
    ASN1_SIMPLE(key_info, key, ASN1_BIT_STRING),
} static_ASN1_SEQUENCE_END(key_info)

ASN1_SEQUENCE(signed_part) = {
    ASN1_EXP_OPT(signed_part, version, ASN1_ANY, 0),
    ASN1_SIMPLE(signed_part, serial, ASN1_ANY),
    ASN1_SIMPLE(signed_part, algorithm, ASN1_ANY),
    ASN1_SIMPLE(signed_part, issuer, ASN1_ANY),
    ASN1_SIMPLE(signed_part, validity, ASN1_ANY),
    ASN1_SIMPLE(signed_part, subject, ASN1_ANY),
    ASN1_SIMPLE(signed_part, key, key_info),
    ASN1_IMP_OPT(signed_part, issuer_id, ASN1_BIT_STRING, 1),
    ASN1_IMP_OPT(signed_part, subject_id, ASN1_BIT_STRING, 2),
    ASN1_EXP_SEQUENCE_OF_OPT(signed_part, extensions, X509_EXTENSION, 3),
} static_ASN1_SEQUENCE_END(signed_part)

ASN1_SEQUENCE(certificate) = {
    ASN1_SIMPLE(certificate, body, signed_part),
    ASN1_SIMPLE(certificate, algorithm, ASN1_ANY),
    ASN1_SIMPLE(certificate, signature, ASN1_ANY),
} static_ASN1_SEQUENCE_END(certificate)

ASN1_SEQUENCE(rsa_key) = { /* RFC 8017 A.1.1 */
    ASN1_SIMPLE(rsa_key, modulus, ASN1_INTEGER),
    ASN1_SIMPLE(rsa_key, exponent, ASN1_INTEGER),
} static_ASN1_SEQUENCE_END(rsa_key)

ASN1_SEQUENCE(ec_key) = { /* RFC 5915 3 */
    ASN1_SIMPLE(ec_key, version, ASN1_ANY),
    ASN1_SIMPLE(ec_key, scalar, ASN1_OCTET_STRING),
    ASN1_EXP_OPT(ec_key, curve, ASN1_ANY, 0),
    ASN1_EXP_OPT(ec_key, point, ASN1_ANY, 1),
} static_ASN1_SEQUENCE_END(ec_key)

/* Returns NULL unless all of `der` is one `type`. */
static void *parse(ProtobufCBinaryData der, const ASN1_ITEM *type)
/* clang-format on */
{
    const uint8_t *at = der.data;

    ERR_set_mark();
    ASN1_VALUE *value = at ? ASN1_item_d2i(NULL, &at, (long)der.len, type) : NULL;
    ERR_pop_to_mark();

    if (value && at == der.data + der.len)
        return value;

    ASN1_item_free(value, type);
    return NULL;
}

/* --- shapes --- */

/* The result is borrowed. */
static ProtobufCBinaryData bytes_of(const ASN1_STRING *string)
{
    return km_bytes(ASN1_STRING_get0_data(string), (size_t)ASN1_STRING_length(string));
}

/* A compressed point needs a square root. That is one exponentiation if the prime is 3 modulo 4, as
 * for every supported curve, and can otherwise take hundreds (SEC 1 2.3.4 and C.2). */
static bool is_cheap_curve(const ASN1_TYPE *curve)
{
    if (!curve || curve->type != V_ASN1_SEQUENCE)
        return true;
    if (ASN1_STRING_length(curve->value.sequence) > CURVE_MAX)
        return false;

    /* A FieldID has the syntax of an AlgorithmIdentifier. Only a prime field has an integer. */
    ASN1_SEQUENCE_ANY *parts = ASN1_TYPE_unpack_sequence(ASN1_SEQUENCE_ANY_it(), curve);
    X509_ALGOR *field = ASN1_TYPE_unpack_sequence(X509_ALGOR_it(), sk_ASN1_TYPE_value(parts, 1));
    bool is_cheap = false;

    if (field && field->parameter && field->parameter->type == V_ASN1_INTEGER) {
        const ProtobufCBinaryData prime = bytes_of(field->parameter->value.integer);

        is_cheap = prime.len > 0 && prime.data[prime.len - 1] % 4 == 3;
    }

    X509_ALGOR_free(field);
    sk_ASN1_TYPE_pop_free(parts, ASN1_TYPE_free);
    return is_cheap;
}

static bool has_curve(const X509_ALGOR *algorithm)
{
    int nid = OBJ_obj2nid(algorithm->algorithm);

    return nid == NID_X9_62_id_ecPublicKey || nid == NID_sm2;
}

static bool is_cheap_to_decode(const X509_ALGOR *algorithm)
{
    return OBJ_length(algorithm->algorithm) <= OID_MAX &&
           (!has_curve(algorithm) || is_cheap_curve(algorithm->parameter));
}

/* The curves that TLS 1.3 signs with (RFC 8446 4.2.3, RFC 8734). Their primes are 3 modulo 4. */
static bool is_tls_curve(int nid)
{
    return nid == NID_X9_62_prime256v1 || nid == NID_secp384r1 || nid == NID_secp521r1 ||
           nid == NID_brainpoolP256r1 || nid == NID_brainpoolP384r1 || nid == NID_brainpoolP512r1;
}

/* This lists what is allowed, because GnuTLS takes several other identifiers for RSA. */
static bool is_cheap_to_verify_with(const key_info *info)
{
    const ASN1_TYPE *parameter = info->algorithm->parameter;
    int nid = OBJ_obj2nid(info->algorithm->algorithm);

    if (nid == NID_X9_62_id_ecPublicKey)
        return parameter && parameter->type == V_ASN1_OBJECT &&
               is_tls_curve(OBJ_obj2nid(parameter->value.object));
    if (nid != NID_rsaEncryption && nid != NID_rsassaPss)
        return nid == NID_ED25519 || nid == NID_ED448 || strstr(OBJ_nid2ln(nid), "ML-DSA-");

    rsa_key *rsa = parse(bytes_of(info->key), rsa_key_it());
    bool is_cheap = rsa && ASN1_STRING_length(rsa->modulus) <= MODULUS_MAX &&
                    ASN1_STRING_length(rsa->exponent) <= EXPONENT_MAX;

    ASN1_item_free((ASN1_VALUE *)rsa, rsa_key_it());
    return is_cheap;
}

/* OpenSSL copies the issuer's name for each of these (RFC 5280 4.2.1.13), before it verifies. */
static int count_relative_crl_names(const signed_part *body)
{
    int n = 0;

    ERR_set_mark();
    CRL_DIST_POINTS *points =
        X509V3_get_d2i(body->extensions, NID_crl_distribution_points, NULL, NULL);
    ERR_pop_to_mark();

    for (int i = 0; i < sk_DIST_POINT_num(points); i++) {
        const DIST_POINT_NAME *name = sk_DIST_POINT_value(points, i)->distpoint;

        n += name && name->type == 1; /* nameRelativeToCRLIssuer */
    }

    CRL_DIST_POINTS_free(points);
    return n;
}

/* Returns the bytes of a workload's JWT, which OpenSSL does not decode. */
static size_t jwt_len(const signed_part *body)
{
    ASN1_OBJECT *oid = OBJ_txt2obj(KM_X509_JWT_OID, 1 /* no_name */);
    int position = oid ? X509v3_get_ext_by_OBJ(body->extensions, oid, -1 /* from the start */) : -1;

    ASN1_OBJECT_free(oid);
    if (position < 0)
        return 0;
    return (size_t)ASN1_STRING_length(
        X509_EXTENSION_get_data(sk_X509_EXTENSION_value(body->extensions, position)));
}

/* Returns what is wrong with a certificate, or NULL. */
static const char *problem_of(ProtobufCBinaryData der, enum km_x509_use use)
{
    static const char too_long[] = "is longer than 12 KiB";
    const bool is_long = use == KM_X509_IDENTITY && der.len > IDENTITY_MAX;

    if (is_long && der.len > CHAIN_MAX)
        return too_long;

    certificate *outline = parse(der, certificate_it());
    const char *problem = NULL;

    if (is_long && (!outline || der.len - jwt_len(outline->body) > IDENTITY_MAX))
        problem = too_long;
    else if (!outline)
        problem = "is malformed";
    else if ((use == KM_X509_IDENTITY && !is_cheap_to_verify_with(outline->body->key)) ||
             !is_cheap_to_decode(outline->body->key->algorithm))
        problem = "has an unsupported key" KM_REMEDY
                  "use the named curve P-256, or RSA with the exponent 65537";
    else if (count_relative_crl_names(outline->body) > 1)
        problem = "has several CRL distribution points with relative names";

    ASN1_item_free((ASN1_VALUE *)outline, certificate_it());
    return problem;
}

bool km_x509_check_chain(const ProtobufCBinaryData *der, size_t n, struct km_error *error)
{
    size_t len = 0;

    for (size_t i = 0; i < n; i++) {
        const char *problem = "makes the chain too long";

        len += der[i].len;
        if (i < KM_TLS_CHAIN_MAX && len <= CHAIN_MAX)
            problem = problem_of(der[i], KM_X509_IDENTITY);
        if (problem) {
            struct km_error cause = {0};

            km_error_set_constant(&cause, problem);
            km_error_amend(&cause, "certificate %zu %s", i + 1, cause.cause);
            km_error_copy(error, &cause);
            return false;
        }
    }

    return true;
}

/* --- decoding --- */

STACK_OF(X509) *
    km_x509_decode_chain(const ProtobufCBinaryData *der, size_t n, struct km_error *error)
{
    if (!km_x509_check_chain(der, n, error))
        return NULL;

    STACK_OF(X509) *chain = sk_X509_new_null();

    for (size_t i = 0; i < n; i++) {
        X509 *cert = parse(der[i], X509_it());

        if (!cert || sk_X509_push(chain, cert) <= 0) {
            km_error_set(error, "certificate %zu is malformed", i + 1);
            X509_free(cert);
            sk_X509_pop_free(chain, X509_free);
            return NULL;
        }
    }

    return chain;
}

X509 *km_x509_decode(ProtobufCBinaryData der, enum km_x509_use use)
{
    return problem_of(der, use) ? NULL : parse(der, X509_it());
}

ProtobufCBinaryData km_x509_copy_key_info(ProtobufCBinaryData der)
{
    certificate *outline = parse(der, certificate_it());
    if (!outline)
        return km_bytes(NULL, 0);

    const ASN1_VALUE *info = (ASN1_VALUE *)outline->body->key;
    int len = ASN1_item_i2d(info, NULL, key_info_it());
    ProtobufCBinaryData copy = {.data = len > 0 ? malloc((size_t)len) : NULL};

    if (copy.data)
        copy.len = (size_t)ASN1_item_i2d(info, &(uint8_t *){copy.data}, key_info_it());

    ASN1_item_free((ASN1_VALUE *)outline, certificate_it());
    return copy;
}

EVP_PKEY *km_x509_decode_public_key(ProtobufCBinaryData der)
{
    key_info *outline = parse(der, key_info_it());
    bool is_cheap = outline && is_cheap_to_decode(outline->algorithm);

    ASN1_item_free((ASN1_VALUE *)outline, key_info_it());
    return is_cheap ? d2i_PUBKEY(NULL, &(const uint8_t *){der.data}, (long)der.len) : NULL;
}

int km_x509_identify_curve(ProtobufCBinaryData der)
{
    ASN1_TYPE *outline = parse(der, ASN1_ANY_it());
    bool is_usable = outline && outline->type == V_ASN1_SEQUENCE && is_cheap_curve(outline);
    const uint8_t *at = der.data;

    ASN1_TYPE_free(outline);
    if (!is_usable)
        return NID_undef;

    /* OpenSSL compares the values with those of its built-in curves. */
    ERR_set_mark();
    EC_GROUP *group = d2i_ECPKParameters(NULL, &at, (long)der.len);
    int nid = group ? EC_GROUP_get_curve_name(group) : NID_undef;
    ERR_pop_to_mark();

    EC_GROUP_free(group);
    return nid;
}

/* An ECPrivateKey can have a curve of its own, which replaces that of the PrivateKeyInfo. */
static bool is_cheap_ec_key(const uint8_t *der, int len)
{
    ec_key *outline = (ec_key *)ASN1_item_d2i(NULL, &der, len, ec_key_it());
    if (!outline)
        return false;

    bool is_cheap = is_cheap_curve(outline->curve);
    const ProtobufCBinaryData scalar = bytes_of(outline->scalar);

    OPENSSL_cleanse(scalar.data, scalar.len);
    ASN1_item_free((ASN1_VALUE *)outline, ec_key_it());
    return is_cheap;
}

EVP_PKEY *km_x509_decode_private_key(const PKCS8_PRIV_KEY_INFO *info)
{
    const X509_ALGOR *algorithm = NULL;
    const uint8_t *key = NULL;
    int len = 0;

    if (PKCS8_pkey_get0(NULL, &key, &len, &algorithm, info) != 1 || len > PRIVATE_KEY_MAX)
        return NULL;
    if (!is_cheap_to_decode(algorithm) || (has_curve(algorithm) && !is_cheap_ec_key(key, len)))
        return NULL;

    /* For these, OpenSSL computes g^x mod p with numbers of the sender's choice. */
    int type = EVP_PKEY_type(OBJ_obj2nid(algorithm->algorithm));
    if (type == EVP_PKEY_DSA || type == EVP_PKEY_DH || type == EVP_PKEY_DHX)
        return NULL;

    return EVP_PKCS82PKEY(info);
}
