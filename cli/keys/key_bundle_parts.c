/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes OpenSSH keys and JWKs. Both list the numbers of a key, from which OpenSSL then builds it.
 * The servers check that they fit together. No state; any thread.
 */
#include "cli/keys/key_bundle.h"

#include "common/crypto/pubkey.h"
#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"

#include <fnmatch.h>
#include <openssl/core_names.h>
#include <sodium.h>
#include <string.h>

#define PART_LEN_MAX 2048 /* bytes; an RSA modulus of 16,384 bits */
#define POINT_LEN_MAX 133 /* bytes; P-521 */
#define ED25519_LEN 32
#define OPENSSH_MAGIC "openssh-key-v1"
#define INVALID_JWK                             \
    "it is JSON, but not a valid JWK" KM_REMEDY \
    "extract the value with `jq -r`, and decode any base64"

struct part {
    const uint8_t *data; /* borrowed */
    size_t len;          /* 0: the part is missing or malformed */
};

/* The numbers of an RSA key, in OpenSSH's order. The last two are computed, from P and Q. */
enum { RSA_N, RSA_E, RSA_D, RSA_QINV, RSA_P, RSA_Q, RSA_DP, RSA_DQ, RSA_NUMBERS };
#define RSA_PARTS RSA_DP

/* --- building keys; these return NULL for an invalid key --- */

static bool read_number(struct part part, BIGNUM *ret)
{
    return ret && part.len > 0 && part.len <= PART_LEN_MAX &&
           BN_bin2bn(part.data, (int)part.len, ret);
}

static bool reduce_exponent(const BIGNUM *exponent, const BIGNUM *prime, BN_CTX *ctx, BIGNUM *ret)
{
    BIGNUM *order = BN_CTX_get(ctx);

    return order && BN_sub(order, prime, BN_value_one()) && BN_mod(ret, exponent, order, ctx);
}

static EVP_PKEY *build_rsa_key(const struct part parts[RSA_PARTS])
{
    static const char *const names[RSA_NUMBERS] = {
        OSSL_PKEY_PARAM_RSA_N,         OSSL_PKEY_PARAM_RSA_E,
        OSSL_PKEY_PARAM_RSA_D,         OSSL_PKEY_PARAM_RSA_COEFFICIENT1,
        OSSL_PKEY_PARAM_RSA_FACTOR1,   OSSL_PKEY_PARAM_RSA_FACTOR2,
        OSSL_PKEY_PARAM_RSA_EXPONENT1, OSSL_PKEY_PARAM_RSA_EXPONENT2,
    };
    BN_CTX *ctx = BN_CTX_secure_new();
    if (!ctx)
        return NULL;

    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *builder = OSSL_PARAM_BLD_new();
    BIGNUM *numbers[RSA_NUMBERS] = {NULL};
    bool is_ok = builder != NULL;

    BN_CTX_start(ctx);
    for (size_t i = 0; is_ok && i < RSA_NUMBERS; i++) {
        numbers[i] = BN_CTX_get(ctx);
        if (i >= RSA_PARTS)
            is_ok = reduce_exponent(numbers[RSA_D], numbers[RSA_P + i - RSA_DP], ctx, numbers[i]);
        else if (i != RSA_QINV || parts[i].len > 0)
            is_ok = read_number(parts[i], numbers[i]);
    }

    if (is_ok && parts[RSA_QINV].len == 0)
        is_ok = BN_mod_inverse(numbers[RSA_QINV], numbers[RSA_Q], numbers[RSA_P], ctx) != NULL;
    for (size_t i = 0; is_ok && i < RSA_NUMBERS; i++)
        is_ok = OSSL_PARAM_BLD_push_BN(builder, names[i], numbers[i]);

    EVP_PKEY *pkey = is_ok ? km_pkey_from(NULL, "RSA", EVP_PKEY_KEYPAIR, builder) : NULL;

    BN_CTX_end(ctx);
    BN_CTX_free(ctx);
    return pkey;
}

/* `curve` is the name of a group if `is_ec`, and otherwise that of a key type, such as Ed25519. */
static EVP_PKEY *build_curve_key(bool is_ec, const char *curve, struct part point,
                                 struct part secret)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *scalar = BN_secure_new();
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *builder = OSSL_PARAM_BLD_new();

    if (!builder || point.len == 0 || !read_number(secret, scalar) ||
        !OSSL_PARAM_BLD_push_octet_string(builder, OSSL_PKEY_PARAM_PUB_KEY, point.data, point.len))
        return NULL;

    if (is_ec && OSSL_PARAM_BLD_push_utf8_string(builder, OSSL_PKEY_PARAM_GROUP_NAME, curve, 0) &&
        OSSL_PARAM_BLD_push_BN(builder, OSSL_PKEY_PARAM_PRIV_KEY, scalar))
        return km_pkey_from(NULL, "EC", EVP_PKEY_KEYPAIR, builder);
    if (!is_ec && OSSL_PARAM_BLD_push_octet_string(builder, OSSL_PKEY_PARAM_PRIV_KEY, secret.data,
                                                   secret.len))
        return km_pkey_from(NULL, curve, EVP_PKEY_KEYPAIR, builder);
    return NULL;
}

/* --- OpenSSH --- */

/* Removes `len` bytes from `rest`. If it has fewer, this and all later results are empty. */
static struct part take_bytes(struct part *rest, size_t len)
{
    if (len > rest->len)
        len = rest->len = 0;

    rest->data += len;
    rest->len -= len;
    return (struct part){rest->data - len, len};
}

static uint32_t take_number(struct part *rest)
{
    struct part bytes = take_bytes(rest, sizeof(uint32_t));
    uint32_t number = 0;

    for (size_t i = 0; i < bytes.len; i++)
        number = number << 8 | bytes.data[i];
    return number;
}

static struct part take_string(struct part *rest)
{
    return take_bytes(rest, take_number(rest));
}

static bool is_text(struct part part, const char *text)
{
    return part.len == strlen(text) && memcmp(part.data, text, part.len) == 0;
}

static EVP_PKEY *take_openssh_key(struct part *rest)
{
    static const struct {
        const char *type;
        const char *curve;
    } curves[] = {
        {"ecdsa-sha2-nistp256", "P-256"},
        {"ecdsa-sha2-nistp384", "P-384"},
        {"ecdsa-sha2-nistp521", "P-521"},
    };
    struct part type = take_string(rest);
    struct part parts[RSA_PARTS];

    for (size_t i = 0; i < RSA_PARTS; i++)
        parts[i] = take_string(rest);

    if (is_text(type, "ssh-rsa"))
        return build_rsa_key(parts);
    if (is_text(type, "ssh-ed25519")) /* the point, then the secret with the point again */
        return build_curve_key(false /* is_ec */, "ED25519", parts[0],
                               take_bytes(&parts[1], ED25519_LEN));

    for (size_t i = 0; i < KM_COUNT(curves); i++)
        if (is_text(type, curves[i].type)) /* the name of the curve, the point, the secret */
            return build_curve_key(true /* is_ec */, curves[i].curve, parts[1], parts[2]);
    return NULL;
}

bool key_bundle_decode_openssh(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    struct part rest = {data, len};

    take_bytes(&rest, sizeof(OPENSSH_MAGIC));
    struct part cipher = take_string(&rest);
    take_string(&rest); /* the key derivation function */
    take_string(&rest); /* its options */

    if (take_number(&rest) != 1) /* OpenSSH itself reads no file with several keys */
        return key_bundle_add_key(bundle, NULL);

    /* Neither OpenSSL nor libsodium has OpenSSH's key derivation function. */
    if (!is_text(cipher, "none"))
        return key_bundle_fail(bundle, "it is an encrypted OpenSSH key" KM_REMEDY
                                       "copy it to /dev/shm, run `ssh-keygen -p -N '' -f COPY`, "
                                       "and import and delete the copy");

    take_string(&rest); /* the public key */
    rest = take_string(&rest);
    take_bytes(&rest, 2 * sizeof(uint32_t)); /* the check of the passphrase */

    EVP_PKEY *pkey = take_openssh_key(&rest);
    if (!pkey)
        return key_bundle_fail(
            bundle, "it is an OpenSSH key, but no intact RSA, ECDSA or Ed25519 key" KM_REMEDY
                    "replace it with `keymoot key create`");
    return key_bundle_add_key(bundle, pkey);
}

/* --- JWK --- */

struct jwk {
    json_t *members;         /* those that have not been read */
    struct km_secret buffer; /* holds the decoded members, one directly after the other */
    size_t n_used;
};

static struct part decode_base64(struct jwk *jwk, const json_t *text, int variant)
{
    uint8_t *data = jwk->buffer.data + jwk->n_used;
    size_t len = 0;

    if (!json_is_string(text) ||
        sodium_base642bin(data, jwk->buffer.len - jwk->n_used, json_string_value(text),
                          json_string_length(text), "=" /* ignore */, &len, NULL, variant) != 0)
        len = 0;

    jwk->n_used += len;
    return (struct part){data, len};
}

static struct part take_member(struct jwk *jwk, const char *name)
{
    const json_t *text = json_object_get(jwk->members, name);
    struct part part = decode_base64(jwk, text, sodium_base64_VARIANT_URLSAFE_NO_PADDING);

    if (part.len == 0) /* some writers use the standard alphabet */
        part = decode_base64(jwk, text, sodium_base64_VARIANT_ORIGINAL_NO_PADDING);

    json_object_del(jwk->members, name);
    return part;
}

/* RFC 7518 6.2.1.2 fixes the length of a coordinate, but some writers drop or add leading zeros. */
static struct part join_point(const char *curve, struct part x, struct part y,
                              uint8_t ret[POINT_LEN_MAX])
{
    int nid = EC_curve_nist2nid(curve);
    KM_CLEANUP(km_ec_group_freep)
    EC_GROUP *group = EC_GROUP_new_by_curve_name(nid != NID_undef ? nid : OBJ_sn2nid(curve));
    KM_CLEANUP(km_bn_freep) BIGNUM *number = BN_new();
    int len = group ? (EC_GROUP_get_degree(group) + 7) / 8 : 0;

    ret[0] = POINT_CONVERSION_UNCOMPRESSED;
    bool is_ok = len > 0 && 1 + 2 * len <= POINT_LEN_MAX && read_number(x, number) &&
                 BN_bn2binpad(number, ret + 1, len) == len && read_number(y, number) &&
                 BN_bn2binpad(number, ret + 1 + len, len) == len;

    return (struct part){ret, is_ok ? 1 + 2 * (size_t)len : 0};
}

static EVP_PKEY *take_jwk_pair(struct jwk *jwk, const char *type, const char *curve)
{
    static const char *const names[RSA_NUMBERS] = {"n", "e", "d", "qi", "p", "q", "dp", "dq"};

    if (strcmp(type, "RSA") == 0) {
        struct part parts[RSA_NUMBERS];

        for (size_t i = 0; i < RSA_NUMBERS; i++)
            parts[i] = take_member(jwk, names[i]);
        return build_rsa_key(parts);
    }

    const struct part x = take_member(jwk, "x");
    const struct part y = take_member(jwk, "y");
    const struct part secret = take_member(jwk, "d");
    uint8_t point[POINT_LEN_MAX];

    if (strcmp(type, "EC") != 0)
        return build_curve_key(false /* is_ec */, curve, x, secret);
    return build_curve_key(true /* is_ec */, curve, join_point(curve, x, y, point), secret);
}

static bool add_jwk_certificates(struct key_bundle *bundle, struct jwk *jwk)
{
    const json_t *chain = json_object_get(jwk->members, "x5c");

    for (size_t i = 0; i < json_array_size(chain); i++) {
        struct part der =
            decode_base64(jwk, json_array_get(chain, i), sodium_base64_VARIANT_ORIGINAL_NO_PADDING);

        if (!key_bundle_add_certificate(bundle, d2i_X509(NULL, &der.data, (long)der.len)))
            return false;
    }

    return true;
}

/* The values of "key_ops", "alg" and "use" (RFC 7517 4.2 and 4.3, RFC 7518), as for fnmatch. */
static const struct {
    const char *pattern;
    unsigned purpose;
} jwk_purposes[] = {
    {"sign", KEY_FOR_SIGNING},          {"verify", KEY_FOR_SIGNING},
    {"encrypt", KEY_FOR_ENCRYPTION},    {"decrypt", KEY_FOR_DECRYPTION},
    {"*wrapKey", KEY_FOR_WRAPPING},     {"derive*", KEY_FOR_DERIVATION},
    {"[REPH]S[0-9]*", KEY_FOR_SIGNING}, {"RSA*", KEY_FOR_DECRYPTION},
    {"ECDH-*", KEY_FOR_DERIVATION},     {"A???KW", KEY_FOR_WRAPPING},
    {"A???GCM*", KEY_FOR_ENCRYPTION},   {"sig", KEY_FOR_SIGNING},
    {"enc", KEY_FOR_ENCRYPTION},        {"A???CBC", KEY_FOR_ENCRYPTION},
    {"A???CTR", KEY_FOR_ENCRYPTION},
};

/* The modes of WebCrypto's "alg" that an AES key does not have by default. */
static const char *mechanisms_of(const json_t *algorithm)
{
    const char *name = json_is_string(algorithm) ? json_string_value(algorithm) : "";

    if (fnmatch("A???CBC", name, 0) == 0)
        return "aes-cbc,aes-cbc-pad";
    return fnmatch("A???CTR", name, 0) == 0 ? "aes-ctr" : NULL;
}

static unsigned purpose_of(const json_t *word)
{
    for (size_t i = 0; json_is_string(word) && i < KM_COUNT(jwk_purposes); i++)
        if (fnmatch(jwk_purposes[i].pattern, json_string_value(word), 0) == 0)
            return jwk_purposes[i].purpose;
    return 0;
}

/* The most specific member decides. */
static unsigned take_jwk_purposes(struct jwk *jwk)
{
    const json_t *operations = json_object_get(jwk->members, "key_ops");
    unsigned purposes = 0;

    for (size_t i = 0; i < json_array_size(operations); i++)
        purposes |= purpose_of(json_array_get(operations, i));
    if (purposes == 0)
        purposes = purpose_of(json_object_get(jwk->members, "alg"));
    if (purposes == 0)
        purposes = purpose_of(json_object_get(jwk->members, "use"));

    if (purposes != 0) {
        json_object_del(jwk->members, "key_ops");
        json_object_del(jwk->members, "alg");
        json_object_del(jwk->members, "use");
    }

    return purposes;
}

static bool take_jwk(struct key_bundle *bundle, struct jwk *jwk)
{
    const char *type = "";
    const char *curve = "";

    if (json_unpack(jwk->members, "{s:s, s?s}", "kty", &type, "crv", &curve) != 0)
        return key_bundle_fail(bundle, INVALID_JWK);
    if (strcmp(type, "RSA") == 0 && json_object_get(jwk->members, "d") &&
        !json_object_get(jwk->members, "p"))
        return key_bundle_fail(bundle, "it is an RSA JWK without the primes p and q" KM_REMEDY
                                       "export the key again with them, or as PEM");

    if (strcmp(type, "oct") == 0) {
        km_secret_shrink(&jwk->buffer, take_member(jwk, "k").len);
        bundle->secret = km_secret_take(&jwk->buffer);
    } else if (!key_bundle_add_key(bundle, take_jwk_pair(jwk, type, curve))) {
        return false;
    }

    bundle->mechanisms = mechanisms_of(json_object_get(jwk->members, "alg"));
    bundle->purposes = take_jwk_purposes(jwk);
    json_object_del(jwk->members, "kty");
    json_object_del(jwk->members, "crv");
    if (json_is_array(json_object_get(jwk->members, "x5c")))
        json_object_del(jwk->members, "x5c");

    for (void *at = json_object_iter(jwk->members); at;
         at = json_object_iter_next(jwk->members, at))
        key_bundle_skip(bundle, json_object_iter_key(at));
    return true;
}

bool key_bundle_decode_jwk(struct key_bundle *bundle, json_t *json)
{
    const json_t *set = json_object_get(json, "keys");
    size_t n = set ? json_array_size(set) : 1;
    struct jwk jwk = {0};
    bool is_ok = true;

    if (set ? n == 0 : !json_object_get(json, "kty"))
        return key_bundle_fail(bundle, INVALID_JWK);
    if (km_secret_new(&jwk.buffer, json_dumpb(json, NULL, 0, 0) + 1) != KM_OK)
        return key_bundle_fail(bundle, "out of memory");

    for (size_t i = 0; is_ok && i < n; i++) {
        jwk.members = set ? json_array_get(set, i) : json;

        if (key_bundle_visit(bundle, json_string_value(json_object_get(jwk.members, "kid")),
                             false /* is_secret */))
            is_ok = take_jwk(bundle, &jwk);
        else if (bundle->chosen == 0)
            is_ok = add_jwk_certificates(bundle, &jwk);
    }

    km_secret_free(&jwk.buffer);
    return is_ok;
}
