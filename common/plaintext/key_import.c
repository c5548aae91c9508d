/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds private keys from an application's attributes, which are untrusted. Missing RSA primes are
 * recovered from n, e and d. The CRT values are always recomputed, because a wrong one would leak
 * the key with its first signature. Every key is then checked for consistency. No state; any
 * thread.
 */
#include "common/plaintext/key_value.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/crypto.h>
#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/param_build.h>
#include <openssl/rsa.h>

#include <string.h>

#define PRIME_BITS_MAX 2304 /* half the longest modulus, and room for unbalanced primes */
#define WITNESSES_MAX 40    /* each one factors a valid key with probability 1/2 or more */

/* Reasons. They never contain a part of the key. */
#define DAMAGED \
    KM_REMEDY "the key is damaged or combines parts of different keys, so export it again"
#define WRONG_EXPONENT \
    "CKA_PRIVATE_EXPONENT does not match CKA_MODULUS and CKA_PUBLIC_EXPONENT" DAMAGED
#define WRONG_PRODUCT "CKA_MODULUS is not the product of CKA_PRIME_1 and CKA_PRIME_2" DAMAGED
#define WRONG_CRT \
    "CKA_EXPONENT_1, CKA_EXPONENT_2 or CKA_COEFFICIENT does not match the primes" DAMAGED
#define MULTI_PRIME \
    "CKA_MODULUS has more than two prime factors" KM_REMEDY "use an RSA key with two primes"
#define UNBALANCED                                  \
    "a factor of CKA_MODULUS is too long" KM_REMEDY \
    "use an RSA key with two primes of similar length"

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
    KM_CLEANUP(km_bn_freep) BIGNUM *number = km_secret_bn_new();

    return number && BN_bin2bn(value->data, (int)value->len, number) ? KM_TAKE(number) : NULL;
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
    KM_CLEANUP(km_bn_freep) BIGNUM *k = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *g = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *x = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *y = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *minus_one = BN_new();
    int t = 0;
    bool is_found = false;

    if (!k || !g || !x || !y || !minus_one || !BN_sub(minus_one, r->n, BN_value_one()) ||
        !BN_mul(k, r->d, r->e, ctx) || !BN_sub_word(k, 1) || BN_is_odd(k) || BN_is_zero(k) ||
        BN_is_negative(k))
        return false;

    while (!BN_is_odd(k)) {
        if (!BN_rshift1(k, k))
            return false;
        t++;
    }

    for (int i = 0; i < WITNESSES_MAX && !is_found; i++) {
        if (!BN_priv_rand_range(g, r->n) || !BN_mod_exp_mont_consttime(y, g, k, r->n, ctx, NULL))
            return false;
        if (BN_is_zero(y) || BN_is_one(y) || BN_cmp(y, minus_one) == 0)
            continue;

        for (int j = 0; j < t; j++) {
            if (!BN_mod_sqr(x, y, r->n, ctx))
                return false;
            if (BN_is_one(x)) { /* y is a square root of 1 other than 1 and -1 */
                is_found = true;
                break;
            }

            if (BN_cmp(x, minus_one) == 0 || !BN_copy(y, x))
                break;
        }

        /* If g^(de-1) is not 1, then d does not match n and e. */
        if (!is_found && BN_cmp(x, minus_one) != 0)
            return false;
    }

    if (!is_found)
        return false;

    r->p = km_secret_bn_new();
    r->q = km_secret_bn_new();
    return r->p && r->q && BN_sub_word(y, 1) && BN_gcd(r->p, y, r->n, ctx) &&
           BN_div(r->q, NULL, r->n, r->p, ctx);
}

static bool compute_crt(struct rsa_numbers *r, BN_CTX *ctx)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *minus_one = km_secret_bn_new();

    r->dp = km_secret_bn_new();
    r->dq = km_secret_bn_new();
    r->qinv = km_secret_bn_new();
    return minus_one && r->dp && r->dq && r->qinv && BN_sub(minus_one, r->p, BN_value_one()) &&
           !BN_is_zero(minus_one) && BN_mod(r->dp, r->d, minus_one, ctx) &&
           BN_sub(minus_one, r->q, BN_value_one()) && !BN_is_zero(minus_one) &&
           BN_mod(r->dq, r->d, minus_one, ctx) && BN_mod_inverse(r->qinv, r->q, r->p, ctx);
}

/* Returns what is wrong with p and q, or NULL if their product is n. */
static const char *problem_of_factors(const struct rsa_numbers *r, BN_CTX *ctx)
{
    if (BN_num_bits(r->p) > PRIME_BITS_MAX || BN_num_bits(r->q) > PRIME_BITS_MAX)
        return UNBALANCED;

    KM_CLEANUP(km_bn_freep) BIGNUM *product = km_secret_bn_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *rest = km_secret_bn_new();
    if (!product || !rest || !BN_mul(product, r->p, r->q, ctx) ||
        !BN_mod(rest, r->n, product, ctx) || !BN_is_zero(rest))
        return WRONG_PRODUCT;

    /* PKCS#11 has no attribute for a third prime, so tools pass the first two. */
    return BN_cmp(product, r->n) == 0 ? NULL : MULTI_PRIME;
}

/* Computes the missing numbers. Returns what is wrong with the given ones, or NULL. */
static const char *complete_numbers(struct rsa_numbers *r, BN_CTX *ctx)
{
    if (BN_cmp(r->d, r->n) >= 0)
        return WRONG_EXPONENT;
    if (!r->p || !r->q) {
        BN_clear_free(r->p);
        BN_clear_free(r->q);
        r->p = r->q = NULL;
        if (!recover_primes(r, ctx))
            return WRONG_EXPONENT;
    }

    const char *problem = problem_of_factors(r, ctx);
    if (!problem && !compute_crt(r, ctx))
        return "CKA_PRIME_1 and CKA_PRIME_2 are not two different primes" KM_REMEDY
               "use another key";
    return problem;
}

static EVP_PKEY *rsa_from(const struct rsa_numbers *r)
{
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();

    if (bld && OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_N, r->n) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_E, r->e) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_D, r->d) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_FACTOR1, r->p) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_FACTOR2, r->q) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_EXPONENT1, r->dp) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_EXPONENT2, r->dq) &&
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_COEFFICIENT1, r->qinv))
        return km_pkey_from(NULL, "RSA", EVP_PKEY_KEYPAIR, bld);
    return NULL;
}

/* EVP_PKEY_check tests the factors for primality, in cubic time, before it multiplies them.
 * Returns the problem with a number that is out of bounds, or NULL. */
static const char *problem_of_bounds(const EVP_PKEY *pkey)
{
    static const struct {
        const char *name;
        int bits_max;
        const char *problem;
    } limits[] = {
        {OSSL_PKEY_PARAM_RSA_FACTOR3, 0, MULTI_PRIME}, /* must be absent: a seal holds two primes */
        {OSSL_PKEY_PARAM_RSA_D, KM_RSA_BITS_MAX, WRONG_EXPONENT},
        {OSSL_PKEY_PARAM_RSA_FACTOR1, PRIME_BITS_MAX, UNBALANCED},
        {OSSL_PKEY_PARAM_RSA_FACTOR2, PRIME_BITS_MAX, UNBALANCED},
    };

    for (size_t i = 0; i < KM_COUNT(limits); i++) {
        KM_CLEANUP(km_bn_freep) BIGNUM *number = NULL;
        bool is_bounded = limits[i].bits_max == 0;

        if (EVP_PKEY_get_bn_param(pkey, limits[i].name, &number) == 1)
            is_bounded = !BN_is_zero(number) && BN_num_bits(number) <= limits[i].bits_max;
        if (!is_bounded)
            return limits[i].problem;
    }

    return NULL;
}

/* Returns the problem that EVP_PKEY_check has found in an RSA key, from OpenSSL's error queue. */
static const char *problem_of_rsa_check(void)
{
    const char *problem = WRONG_CRT;

    /* The errors come in the order of the tests: primality, product, d, CRT values. */
    for (unsigned long code = ERR_get_error(); code != 0; code = ERR_get_error()) {
        int reason = ERR_GET_LIB(code) == ERR_LIB_RSA ? ERR_GET_REASON(code) : 0;

        if (reason == RSA_R_N_DOES_NOT_EQUAL_P_Q)
            return WRONG_PRODUCT;
        if (reason == RSA_R_P_NOT_PRIME || reason == RSA_R_Q_NOT_PRIME)
            problem = MULTI_PRIME;
        else if (reason == RSA_R_D_E_NOT_CONGRUENT_TO_1 && strcmp(problem, MULTI_PRIME) != 0)
            problem = WRONG_EXPONENT;
    }

    return problem;
}

bool km_pair_is_valid(EVP_PKEY *pkey, struct km_error *error)
{
    bool is_rsa = EVP_PKEY_is_a(pkey, "RSA");
    const char *problem = is_rsa ? problem_of_bounds(pkey) : NULL;

    if (!problem) {
        EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(NULL, pkey, NULL);

        ERR_clear_error();
        if (!ctx || EVP_PKEY_check(ctx) != 1)
            problem =
                is_rsa ? problem_of_rsa_check() : "CKA_VALUE does not match the public key" DAMAGED;
        EVP_PKEY_CTX_free(ctx);
    }

    if (problem)
        km_error_set_constant(error, problem);
    return !problem;
}

CK_RV km_rsa_check_unwrapped(const EVP_PKEY *pkey, struct km_error *error)
{
    KM_CLEANUP(numbers_free) struct rsa_numbers r = {0};
    CK_RV rv = CKR_WRAPPED_KEY_INVALID;

    if (EVP_PKEY_get_bn_param(pkey, OSSL_PKEY_PARAM_RSA_N, &r.n) == 1 &&
        EVP_PKEY_get_bn_param(pkey, OSSL_PKEY_PARAM_RSA_E, &r.e) == 1)
        rv = km_rsa_check_public(r.n, r.e, KM_RSA_BITS_MIN, KM_RSA_BITS_MAX, error);

    if (rv == CKR_KEY_SIZE_RANGE)
        return CKR_WRAPPED_KEY_LEN_RANGE;
    return rv == CKR_OK ? CKR_OK : CKR_WRAPPED_KEY_INVALID;
}

static CK_RV refuse_missing(struct km_error *error, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_refuse(error, CKR_TEMPLATE_INCOMPLETE, type, KM_ATTR_IS_MISSING);
}

/* Takes `pkey`, which is NULL if OpenSSL could not build it, and returns it if it is valid. */
static CK_RV take_if_valid(EVP_PKEY *pkey, EVP_PKEY **ret, struct km_error *error)
{
    if (!pkey)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_VALUE,
                              "is not a valid private key" DAMAGED);
    if (!km_pair_is_valid(pkey, error)) {
        EVP_PKEY_free(pkey);
        return CKR_ATTRIBUTE_VALUE_INVALID;
    }

    *ret = pkey;
    return CKR_OK;
}

static CK_RV build_rsa(const Kml__Metadata *metadata, Kml__Attr *const *secrets, size_t n,
                       EVP_PKEY **ret, struct km_error *error)
{
    KM_CLEANUP(numbers_free)
    struct rsa_numbers r = {
        .n = public_number(metadata, CKA_MODULUS),
        .e = public_number(metadata, CKA_PUBLIC_EXPONENT),
        .d = secret_number(secrets, n, CKA_PRIVATE_EXPONENT),
        .p = secret_number(secrets, n, CKA_PRIME_1),
        .q = secret_number(secrets, n, CKA_PRIME_2),
    };
    KM_CLEANUP(km_bn_ctx_freep) BN_CTX *ctx = BN_CTX_secure_new();

    if (!ctx)
        return CKR_HOST_MEMORY;
    if (!r.n)
        return refuse_missing(error, CKA_MODULUS);
    if (!r.e)
        return refuse_missing(error, CKA_PUBLIC_EXPONENT);
    if (!r.d)
        return refuse_missing(error, CKA_PRIVATE_EXPONENT);
    KM_TRY(km_rsa_check_public(r.n, r.e, KM_RSA_BITS_MIN, KM_RSA_BITS_MAX, error));

    const char *problem = complete_numbers(&r, ctx);

    if (problem) {
        km_error_set_constant(error, problem);
        return error->rv = CKR_ATTRIBUTE_VALUE_INVALID;
    }

    EVP_PKEY *pkey = rsa_from(&r);

    return pkey ? take_if_valid(pkey, ret, error) : CKR_HOST_MEMORY;
}

/* --- keys with a curve or parameter set --- */

EVP_PKEY *km_ec_from_parts(const struct km_param_set *param_set, const BIGNUM *d,
                           const uint8_t *point)
{
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();

    if (!bld ||
        !OSSL_PARAM_BLD_push_utf8_string(bld, OSSL_PKEY_PARAM_GROUP_NAME, param_set->name, 0) ||
        !OSSL_PARAM_BLD_push_octet_string(bld, OSSL_PKEY_PARAM_PUB_KEY, point,
                                          param_set->public_len) ||
        !OSSL_PARAM_BLD_push_BN_pad(bld, OSSL_PKEY_PARAM_PRIV_KEY, d, param_set->secret_len))
        return NULL;
    return km_pkey_from(NULL, "EC", EVP_PKEY_KEYPAIR, bld);
}

EVP_PKEY *km_ec_from_scalar(const struct km_param_set *param_set, const BIGNUM *d)
{
    KM_CLEANUP(km_ec_group_freep) EC_GROUP *group = km_curve_new(param_set);
    KM_CLEANUP(km_ec_point_freep) EC_POINT *q = group ? EC_POINT_new(group) : NULL;
    uint8_t point[KM_POINT_MAX];

    if (!q || BN_is_zero(d) || BN_cmp(d, EC_GROUP_get0_order(group)) >= 0)
        return NULL;
    if (EC_POINT_mul(group, q, d, NULL, NULL, NULL) != 1 ||
        EC_POINT_point2oct(group, q, POINT_CONVERSION_UNCOMPRESSED, point, sizeof(point), NULL) !=
            param_set->public_len)
        return NULL;

    return km_ec_from_parts(param_set, d, point);
}

static CK_RV build_ec(const struct km_param_set *param_set, Kml__Attr *const *secrets, size_t n,
                      EVP_PKEY **ret, struct km_error *error)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *d = secret_number(secrets, n, CKA_VALUE);

    if (!d)
        return refuse_missing(error, CKA_VALUE);

    EVP_PKEY *pkey = km_ec_from_scalar(param_set, d);
    if (!pkey)
        return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                          "CKA_VALUE is zero or not below the order of %s" KM_REMEDY
                          "give the big-endian scalar, and check CKA_EC_PARAMS",
                          param_set->name);

    return take_if_valid(pkey, ret, error);
}

/* Expands an ML-KEM or ML-DSA key from its seed. If `value` is given too, it must match. */
static EVP_PKEY *build_from_seed(const struct km_param_set *param_set,
                                 const ProtobufCBinaryData *seed, const ProtobufCBinaryData *value)
{
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    KM_CLEANUP(km_secret_free) struct km_secret expanded = KM_SECRET_EMPTY;
    size_t len = param_set->secret_len;

    if (!bld || !OSSL_PARAM_BLD_push_octet_string(bld, KM_PKEY_PARAM_SEED, seed->data, seed->len))
        return NULL;

    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *pkey = km_pkey_from(NULL, param_set->name, EVP_PKEY_KEYPAIR, bld);
    if (!pkey || !value)
        return KM_TAKE(pkey);

    bool is_same = km_secret_new(&expanded, len) == KM_OK &&
                   EVP_PKEY_get_raw_private_key(pkey, expanded.data, &len) == 1 &&
                   len == value->len && CRYPTO_memcmp(expanded.data, value->data, len) == 0;
    return is_same ? KM_TAKE(pkey) : NULL;
}

static CK_RV refuse_len(struct km_error *error, const struct km_param_set *param_set,
                        CK_ATTRIBUTE_TYPE type, size_t len, size_t expected)
{
    return km_fail_rv(error, CKR_ATTRIBUTE_VALUE_INVALID,
                      "%s has %zu bytes, but %s needs %zu" KM_REMEDY
                      "give the raw value without DER encoding",
                      km_attr_name(type), len, param_set->name, expected);
}

/* An ML-KEM or SLH-DSA private key contains its public key, which may be that of another key. */
static CK_RV build_raw(const struct km_param_set *param_set, Kml__Attr *const *secrets, size_t n,
                       EVP_PKEY **ret, struct km_error *error)
{
    const ProtobufCBinaryData *value = secret_of(secrets, n, CKA_VALUE);
    const ProtobufCBinaryData *seed = secret_of(secrets, n, CKA_SEED);

    if (!value && !seed)
        return refuse_missing(error, CKA_VALUE);
    if (value && value->len != param_set->secret_len)
        return refuse_len(error, param_set, CKA_VALUE, value->len, param_set->secret_len);
    if (seed && seed->len != param_set->seed_len)
        return refuse_len(error, param_set, CKA_SEED, seed->len, param_set->seed_len);

    EVP_PKEY *pkey = seed ? build_from_seed(param_set, seed, value)
                          : EVP_PKEY_new_raw_private_key_ex(NULL, param_set->name, NULL,
                                                            value->data, value->len);
    if (!pkey && seed && value)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_VALUE,
                              "does not match CKA_SEED" KM_REMEDY "give only one of them");

    return take_if_valid(pkey, ret, error);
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
        return refuse_missing(error, km_param_set_attr(metadata->key_type));
    if (!param_set)
        return km_param_set_check(metadata->key_type, named->value.data, named->value.len, error);
    if (metadata->key_type == CKK_EC)
        return build_ec(param_set, secrets, n, ret, error);

    return build_raw(param_set, secrets, n, ret, error);
}
