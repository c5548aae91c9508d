/* SPDX-License-Identifier: Apache-2.0
 *
 * A library that makes OpenSSL 3.0 generate RSA keys about four times as fast.
 * Tests need hundreds of them, for HSM ceremonies and KMIP certificates. Each key is new and
 * random, but its primes pass only one round of Miller-Rabin and none of the checks of FIPS 186.
 *
 * A command gets it with LD_PRELOAD. An HSM process does not inherit that variable, so the library
 * also serves as its PKCS#11 library, and returns the functions of SoftHSMv2.
 */
#define OPENSSL_SUPPRESS_DEPRECATED /* SoftHSMv2 and OpenSSL's provider use RSA_METHOD */
#include "common/pkcs11/cryptoki.h"

#include <dlfcn.h>
#include <openssl/bn.h>
#include <openssl/rsa.h>

#define SOFTHSM "/usr/$LIB/softhsm/libsofthsm2.so" /* dlopen expands $LIB */
#define PASSED_A_ROUND 1                           /* an event of BN_GENCB_call(3) */

static int stop_after_a_round(int event, int round, BN_GENCB *callback)
{
    bool *has_passed = BN_GENCB_get_arg(callback);

    *has_passed = event == PASSED_A_ROUND && round >= 0;
    return !*has_passed;
}

/* Finds a `prime` whose `predecessor` has no factor in common with `e`. */
static bool find_prime(BIGNUM *prime, BIGNUM *predecessor, int bits, const BIGNUM *e, BN_CTX *ctx)
{
    BN_GENCB *callback = BN_GENCB_new();
    BIGNUM *divisor = BN_new();
    bool has_passed = false;
    bool is_ok = callback && divisor;

    if (is_ok)
        BN_GENCB_set(callback, stop_after_a_round, &has_passed);
    while (is_ok && !BN_is_one(divisor)) {
        BN_generate_prime_ex(prime, bits, 0 /* safe */, NULL, NULL, callback);
        is_ok = has_passed && BN_sub(predecessor, prime, BN_value_one()) &&
                BN_gcd(divisor, predecessor, e, ctx);
    }

    BN_free(divisor);
    BN_GENCB_free(callback);
    return is_ok;
}

static int generate(RSA *rsa, int bits, BIGNUM *e, [[maybe_unused]] BN_GENCB *callback)
{
    BIGNUM *n = BN_new(), *d = BN_new(), *p = BN_new(), *q = BN_new();
    BIGNUM *dp = BN_new(), *dq = BN_new(), *q_inverse = BN_new();
    BN_CTX *ctx = BN_CTX_new();

    /* `rsa` now owns the numbers. These calls fail if one of them is NULL. */
    bool is_ok = ctx && RSA_set0_key(rsa, n, BN_dup(e), d) && RSA_set0_factors(rsa, p, q) &&
                 RSA_set0_crt_params(rsa, dp, dq, q_inverse);

    /* Until the end, `dp` and `dq` are p - 1 and q - 1, and `n` is their least common multiple. */
    is_ok = is_ok && find_prime(p, dp, bits - bits / 2, e, ctx);
    is_ok = is_ok && find_prime(q, dq, bits / 2, e, ctx);
    is_ok = is_ok && BN_gcd(d, dp, dq, ctx) && BN_mul(n, dp, dq, ctx) && BN_div(n, NULL, n, d, ctx);
    is_ok = is_ok && BN_mod_inverse(d, e, n, ctx) && BN_mod_inverse(q_inverse, q, p, ctx);
    is_ok = is_ok && BN_mod(dp, d, dp, ctx) && BN_mod(dq, d, dq, ctx) && BN_mul(n, p, q, ctx);

    BN_CTX_free(ctx);
    return is_ok;
}

/* With a copy of the method, OpenSSL would take every RSA key for that of an engine. In OpenSSL 4
 * the method is read-only, so keys are generated as usual. */
[[gnu::constructor]] static void install(void)
{
    if (OPENSSL_version_major() == 3)
        RSA_meth_set_keygen((RSA_METHOD *)RSA_PKCS1_OpenSSL(), generate);
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST **ret)
{
    void *softhsm = dlopen(SOFTHSM, RTLD_NOW | RTLD_LOCAL);
    typeof(C_GetFunctionList) *get_functions = softhsm ? dlsym(softhsm, "C_GetFunctionList") : NULL;

    return get_functions ? get_functions(ret) : CKR_GENERAL_ERROR;
}
