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

    /* From here on, `rsa` owns these numbers; their values are computed in place below. The calls
     * fail if an allocation above has failed. */
    bool is_ok = ctx && RSA_set0_key(rsa, n, BN_dup(e), d) && RSA_set0_factors(rsa, p, q) &&
                 RSA_set0_crt_params(rsa, dp, dq, q_inverse);

    BIGNUM *p_minus_1 = BN_new(), *q_minus_1 = BN_new(), *gcd = BN_new(), *lcm = BN_new();
    is_ok = is_ok && p_minus_1 && q_minus_1 && gcd && lcm;
    is_ok = is_ok && find_prime(p, p_minus_1, bits - bits / 2, e, ctx);
    is_ok = is_ok && find_prime(q, q_minus_1, bits / 2, e, ctx);
    is_ok = is_ok && BN_gcd(gcd, p_minus_1, q_minus_1, ctx);
    is_ok = is_ok && BN_mul(lcm, p_minus_1, q_minus_1, ctx) && BN_div(lcm, NULL, lcm, gcd, ctx);
    is_ok = is_ok && BN_mod_inverse(d, e, lcm, ctx) && BN_mod_inverse(q_inverse, q, p, ctx);
    is_ok = is_ok && BN_mod(dp, d, p_minus_1, ctx) && BN_mod(dq, d, q_minus_1, ctx);
    is_ok = is_ok && BN_mul(n, p, q, ctx);

    BN_free(p_minus_1);
    BN_free(q_minus_1);
    BN_free(gcd);
    BN_free(lcm);
    BN_CTX_free(ctx);
    return is_ok;
}

/* Changes OpenSSL's own RSA_METHOD, because OpenSSL treats a key with any other method as foreign
 * and uses different code for it. OpenSSL 4 has made that method read-only, and is left alone. */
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
