/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds private keys from an application's attributes, which are untrusted. Missing RSA primes are
 * recovered from n, e and d. The CRT values are always recomputed, because a wrong one would leak
 * the key with its first signature. Every key is then checked for consistency. No state; any
 * thread.
 */
#include "server/backend/builtin/crypto.h"

#include "server/backend/backend.h"
#include "server/object/metadata.h"
#include "server/object/pubkey.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/crypto.h>
#include <openssl/ec.h>
#include <openssl/param_build.h>

#include <stdlib.h>

#define EXPONENT_BITS_MAX 64
#define PRIME_BITS_MAX 2304 /* half the longest modulus, and room for unbalanced primes */
#define WITNESSES_MAX 40    /* each one factors a valid key with probability 1/2 or more */
#define POINT_LEN_MAX (1 + 2 * 66)

struct rsa_numbers {
    BIGNUM *n;
    BIGNUM *e;
    BIGNUM *d;
    BIGNUM *p;
    BIGNUM *q;
    BIGNUM *dp;
    BIGNUM *dq;
    BIGNUM *qinv;
};

static void numbers_free(struct rsa_numbers *r)
{
    BN_free(r->n);
    BN_free(r->e);
    BN_clear_free(r->d);
    BN_clear_free(r->p);
    BN_clear_free(r->q);
    BN_clear_free(r->dp);
    BN_clear_free(r->dq);
    BN_clear_free(r->qinv);
}

/* An empty attribute counts as absent. */
static const ProtobufCBinaryData *secret_of(Kml__Attr *const *secrets, size_t n,
                                            CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < n; i++)
        if (secrets[i]->type == type && secrets[i]->value.len > 0)
            return &secrets[i]->value;
    return NULL;
}

BIGNUM *km_secret_bn_new(void)
{
    BIGNUM *number = BN_secure_new();

    if (number)
        BN_set_flags(number, BN_FLG_CONSTTIME);
    return number;
}

BIGNUM *km_secret_bn_decode(const ProtobufCBinaryData *value)
{
    BIGNUM *number = km_secret_bn_new();

    if (number && BN_bin2bn(value->data, (int)value->len, number))
        return number;

    BN_clear_free(number);
    return NULL;
}

static BIGNUM *secret_number(Kml__Attr *const *secrets, size_t n, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = secret_of(secrets, n, type);

    return value ? km_secret_bn_decode(value) : NULL;
}

static BIGNUM *public_number(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    const Kml__Attr *attr = km_metadata_find(metadata, type);

    return attr && attr->value.len > 0 ? BN_bin2bn(attr->value.data, (int)attr->value.len, NULL)
                                       : NULL;
}

/* Recovers p and q from n, e and d (SP 800-56B appendix C.1). */
static bool recover_primes(struct rsa_numbers *r, BN_CTX *ctx)
{
    BIGNUM *k = km_secret_bn_new();
    BIGNUM *g = km_secret_bn_new();
    BIGNUM *x = km_secret_bn_new();
    BIGNUM *y = km_secret_bn_new();
    BIGNUM *minus_one = BN_new();
    int t = 0;
    bool is_found = false;

    if (!k || !g || !x || !y || !minus_one || !BN_sub(minus_one, r->n, BN_value_one()) ||
        !BN_mul(k, r->d, r->e, ctx) || !BN_sub_word(k, 1) || BN_is_odd(k) || BN_is_zero(k) ||
        BN_is_negative(k))
        goto out;

    while (!BN_is_odd(k)) {
        if (!BN_rshift1(k, k))
            goto out;
        t++;
    }

    for (int i = 0; i < WITNESSES_MAX && !is_found; i++) {
        if (!BN_priv_rand_range(g, r->n) || !BN_mod_exp_mont_consttime(y, g, k, r->n, ctx, NULL))
            goto out;
        if (BN_is_zero(y) || BN_is_one(y) || BN_cmp(y, minus_one) == 0)
            continue;

        for (int j = 0; j < t; j++) {
            if (!BN_mod_sqr(x, y, r->n, ctx))
                goto out;
            if (BN_is_one(x)) { /* y is a square root of 1 other than 1 and -1 */
                is_found = true;
                break;
            }

            if (BN_cmp(x, minus_one) == 0 || !BN_copy(y, x))
                break;
        }

        /* If g^(de-1) is not 1, then d does not match n and e. */
        if (!is_found && BN_cmp(x, minus_one) != 0)
            goto out;
    }

    if (is_found) {
        r->p = km_secret_bn_new();
        r->q = km_secret_bn_new();
        is_found = r->p && r->q && BN_sub_word(y, 1) && BN_gcd(r->p, y, r->n, ctx) &&
                   BN_div(r->q, NULL, r->n, r->p, ctx);
    }

out:
    BN_clear_free(k);
    BN_clear_free(g);
    BN_clear_free(x);
    BN_clear_free(y);
    BN_free(minus_one);
    return is_found;
}

static bool compute_crt(struct rsa_numbers *r, BN_CTX *ctx)
{
    BIGNUM *minus_one = km_secret_bn_new();
    bool is_found;

    r->dp = km_secret_bn_new();
    r->dq = km_secret_bn_new();
    r->qinv = km_secret_bn_new();
    is_found = minus_one && r->dp && r->dq && r->qinv && BN_sub(minus_one, r->p, BN_value_one()) &&
               !BN_is_zero(minus_one) && BN_mod(r->dp, r->d, minus_one, ctx) &&
               BN_sub(minus_one, r->q, BN_value_one()) && !BN_is_zero(minus_one) &&
               BN_mod(r->dq, r->d, minus_one, ctx) && BN_mod_inverse(r->qinv, r->q, r->p, ctx);
    BN_clear_free(minus_one);
    return is_found;
}

static bool is_product(const struct rsa_numbers *r, BN_CTX *ctx)
{
    BIGNUM *product = BN_new();
    bool is_equal = product && BN_num_bits(r->p) <= PRIME_BITS_MAX &&
                    BN_num_bits(r->q) <= PRIME_BITS_MAX && BN_mul(product, r->p, r->q, ctx) &&
                    BN_cmp(product, r->n) == 0;

    BN_clear_free(product);
    return is_equal;
}

static EVP_PKEY *rsa_from(const struct rsa_numbers *r)
{
    OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    EVP_PKEY *pkey = NULL;

    if (bld && OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_N, r->n) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_E, r->e) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_D, r->d) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_FACTOR1, r->p) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_FACTOR2, r->q) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_EXPONENT1, r->dp) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_EXPONENT2, r->dq) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_COEFFICIENT1, r->qinv))
        pkey = km_pkey_from(NULL, "RSA", EVP_PKEY_KEYPAIR, bld);
    OSSL_PARAM_BLD_free(bld);
    return pkey;
}

/* EVP_PKEY_check tests the factors for primality, in cubic time, before it multiplies them. */
static bool has_bounded_numbers(const EVP_PKEY *pkey)
{
    static const struct {
        const char *name;
        int bits_max;
    } limits[] = {
        {OSSL_PKEY_PARAM_RSA_E, EXPONENT_BITS_MAX},
        {OSSL_PKEY_PARAM_RSA_D, KM_RSA_BITS_MAX},
        {OSSL_PKEY_PARAM_RSA_FACTOR1, PRIME_BITS_MAX},
        {OSSL_PKEY_PARAM_RSA_FACTOR2, PRIME_BITS_MAX},
        {OSSL_PKEY_PARAM_RSA_FACTOR3, 0}, /* must be absent: a seal holds two primes */
    };

    bool is_bounded = true;

    for (size_t i = 0; i < sizeof(limits) / sizeof(limits[0]) && is_bounded; i++) {
        BIGNUM *number = NULL;

        if (EVP_PKEY_get_bn_param(pkey, limits[i].name, &number) == 1)
            is_bounded = !BN_is_zero(number) && BN_num_bits(number) <= limits[i].bits_max;
        else
            is_bounded = limits[i].bits_max == 0;
        BN_clear_free(number);
    }

    return is_bounded;
}

bool km_pair_is_valid(EVP_PKEY *pkey, struct km_error *error)
{
    EVP_PKEY_CTX *ctx;
    bool is_valid;

    if (!pkey)
        return false;
    if (EVP_PKEY_is_a(pkey, "RSA") && !has_bounded_numbers(pkey)) {
        km_error_set(error,
                     "an RSA key must have two primes of at most %d bits and a public "
                     "exponent of at most %d bits",
                     PRIME_BITS_MAX, EXPONENT_BITS_MAX);
        return false;
    }

    ctx = EVP_PKEY_CTX_new_from_pkey(NULL, pkey, NULL);
    is_valid = ctx && EVP_PKEY_check(ctx) == 1;
    EVP_PKEY_CTX_free(ctx);
    return is_valid;
}

static CK_RV build_rsa(const Kml__Metadata *metadata, Kml__Attr *const *secrets, size_t n,
                       EVP_PKEY **ret, struct km_error *error)
{
    struct rsa_numbers r = {0};
    BN_CTX *ctx = BN_CTX_secure_new();
    EVP_PKEY *pkey = NULL;
    CK_RV rv = CKR_OK;

    r.n = public_number(metadata, CKA_MODULUS);
    r.e = public_number(metadata, CKA_PUBLIC_EXPONENT);
    r.d = secret_number(secrets, n, CKA_PRIVATE_EXPONENT);
    r.p = secret_number(secrets, n, CKA_PRIME_1);
    r.q = secret_number(secrets, n, CKA_PRIME_2);
    if (!ctx || !r.n || !r.e || !r.d) {
        rv = !ctx ? CKR_HOST_MEMORY : CKR_TEMPLATE_INCOMPLETE;
        goto out;
    }

    if (BN_num_bits(r.n) < KM_RSA_BITS_MIN || BN_num_bits(r.n) > KM_RSA_BITS_MAX) {
        rv = CKR_KEY_SIZE_RANGE;
        goto out;
    }

    rv = CKR_ATTRIBUTE_VALUE_INVALID;
    if (!BN_is_odd(r.n) || !BN_is_odd(r.e) || BN_is_one(r.e) ||
        BN_num_bits(r.e) > EXPONENT_BITS_MAX || BN_cmp(r.d, r.n) >= 0)
        goto out;
    if (!r.p || !r.q) {
        BN_clear_free(r.p);
        BN_clear_free(r.q);
        r.p = r.q = NULL;
        if (!recover_primes(&r, ctx))
            goto out;
    }

    if (!is_product(&r, ctx) || !compute_crt(&r, ctx))
        goto out;

    pkey = rsa_from(&r);
    if (!km_pair_is_valid(pkey, error))
        goto out;

    *ret = pkey;
    pkey = NULL;
    rv = CKR_OK;

out:
    EVP_PKEY_free(pkey);
    numbers_free(&r);
    BN_CTX_free(ctx);
    return rv;
}

/* --- keys with a curve or parameter set --- */

/* Computes the public point. Returns false if `d` is not in 1 .. order-1. */
static bool compute_point(const struct km_param_set *param_set, const BIGNUM *d,
                          uint8_t point[POINT_LEN_MAX])
{
    EC_GROUP *group = EC_GROUP_new_by_curve_name(OBJ_sn2nid(param_set->name));
    EC_POINT *q = group ? EC_POINT_new(group) : NULL;
    bool is_done = q && !BN_is_zero(d) && BN_cmp(d, EC_GROUP_get0_order(group)) < 0 &&
                   EC_POINT_mul(group, q, d, NULL, NULL, NULL) == 1 &&
                   EC_POINT_point2oct(group, q, POINT_CONVERSION_UNCOMPRESSED, point, POINT_LEN_MAX,
                                      NULL) == param_set->public_len;

    EC_POINT_free(q);
    EC_GROUP_free(group);
    return is_done;
}

EVP_PKEY *km_ec_from_scalar(const struct km_param_set *param_set, const BIGNUM *d)
{
    OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    EVP_PKEY *pkey = NULL;
    uint8_t point[POINT_LEN_MAX];

    if (bld && compute_point(param_set, d, point) &&
        OSSL_PARAM_BLD_push_utf8_string(bld, OSSL_PKEY_PARAM_GROUP_NAME, param_set->name, 0) &&
        OSSL_PARAM_BLD_push_octet_string(bld, OSSL_PKEY_PARAM_PUB_KEY, point,
                                         param_set->public_len) &&
        OSSL_PARAM_BLD_push_BN_pad(bld, OSSL_PKEY_PARAM_PRIV_KEY, d, param_set->secret_len))
        pkey = km_pkey_from(NULL, "EC", EVP_PKEY_KEYPAIR, bld);
    OSSL_PARAM_BLD_free(bld);
    return pkey;
}

static CK_RV build_ec(const struct km_param_set *param_set, Kml__Attr *const *secrets, size_t n,
                      EVP_PKEY **ret, struct km_error *error)
{
    BIGNUM *d = secret_number(secrets, n, CKA_VALUE);
    EVP_PKEY *pkey;

    if (!d)
        return CKR_TEMPLATE_INCOMPLETE;

    pkey = km_ec_from_scalar(param_set, d);
    BN_clear_free(d);
    if (!km_pair_is_valid(pkey, error)) {
        EVP_PKEY_free(pkey);
        return CKR_ATTRIBUTE_VALUE_INVALID;
    }

    *ret = pkey;
    return CKR_OK;
}

/* Expands an ML-KEM or ML-DSA key from its seed. If `value` is given too, it must match. */
static EVP_PKEY *build_from_seed(const struct km_param_set *param_set,
                                 const ProtobufCBinaryData *seed, const ProtobufCBinaryData *value)
{
    OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    EVP_PKEY *pkey = NULL;
    struct km_secret expanded = KM_SECRET_EMPTY;
    size_t len = param_set->secret_len;
    bool is_same = !value;

    if (bld && seed->len == param_set->seed_len &&
        OSSL_PARAM_BLD_push_octet_string(bld, KM_PKEY_PARAM_SEED, seed->data, seed->len))
        pkey = km_pkey_from(NULL, param_set->name, EVP_PKEY_KEYPAIR, bld);
    if (pkey && !is_same && value->len == len && km_secret_new(&expanded, len) == KM_OK)
        is_same = EVP_PKEY_get_raw_private_key(pkey, expanded.data, &len) == 1 &&
                  len == value->len && CRYPTO_memcmp(expanded.data, value->data, len) == 0;
    if (!is_same) {
        EVP_PKEY_free(pkey);
        pkey = NULL;
    }

    km_secret_free(&expanded);
    OSSL_PARAM_BLD_free(bld);
    return pkey;
}

/* An ML-KEM or SLH-DSA private key contains its public key, which may be that of another key. */
static CK_RV build_raw(const struct km_param_set *param_set, Kml__Attr *const *secrets, size_t n,
                       EVP_PKEY **ret, struct km_error *error)
{
    const ProtobufCBinaryData *value = secret_of(secrets, n, CKA_VALUE);
    const ProtobufCBinaryData *seed = secret_of(secrets, n, CKA_SEED);

    if (!value && !seed)
        return CKR_TEMPLATE_INCOMPLETE;
    if (seed)
        *ret = build_from_seed(param_set, seed, value);
    else if (value->len == param_set->secret_len)
        *ret =
            EVP_PKEY_new_raw_private_key_ex(NULL, param_set->name, NULL, value->data, value->len);

    if (km_pair_is_valid(*ret, error))
        return CKR_OK;

    EVP_PKEY_free(*ret);
    *ret = NULL;
    return CKR_ATTRIBUTE_VALUE_INVALID;
}

CK_RV km_pair_build(const Kml__Metadata *metadata, Kml__Attr *const *secrets, size_t n,
                    EVP_PKEY **ret, struct km_error *error)
{
    const struct km_param_set *param_set = km_metadata_param_set(metadata);
    const Kml__Attr *named = km_metadata_find(metadata, km_param_set_attr(metadata->key_type));

    if (!km_key_type_is_asymmetric(metadata->key_type))
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (metadata->key_type == CKK_RSA)
        return build_rsa(metadata, secrets, n, ret, error);
    if (!named)
        return CKR_TEMPLATE_INCOMPLETE;
    if (!param_set)
        return km_param_set_check(metadata->key_type, named->value.data, named->value.len);
    if (metadata->key_type == CKK_EC)
        return build_ec(param_set, secrets, n, ret, error);

    return build_raw(param_set, secrets, n, ret, error);
}
