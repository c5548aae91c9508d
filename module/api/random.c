/* SPDX-License-Identifier: Apache-2.0
 *
 * Random number generation (PKCS#11 v2.40 5.16). Each token has a CTR_DRBG (SP 800-90A) from
 * OpenSSL, which the kernel and a server's back end both seed. The server's seed is used for at
 * most a second, so a client that is revoked or cut off gets no bytes after that.
 *
 * A forked child and a cloned virtual machine share the generator's state with their original.
 * Every call therefore adds new bytes from the kernel. Runs under the session's lock.
 */
#include "common/util/clock.h"
#include "module/api/guard.h"
#include "module/core/local.h"
#include "module/core/remote.h"

#include <openssl/core_names.h>
#include <openssl/err.h>
#include <sys/param.h>
#include <sys/random.h>
#include <time.h>

#define STRENGTH_BITS 256
#define SEED_LEN 48        /* bytes; the size of the generator's state */
#define CHUNK (64u * 1024) /* bytes that are generated without releasing the module lock */

/* The seed is discarded: the generator needs none. It is not refused, because applications that
 * were written for SoftHSMv2 do not expect that. */
CK_RV C_SeedRandom(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pSeed, CK_ULONG ulSeedLen)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE_BYTES(pSeed, ulSeedLen);
    return CKR_OK;
}

/* The application may share OpenSSL's error queue. */
static CK_RV fail_generator(void)
{
    ERR_clear_error();
    return KM_LOG_FAILURE(CKR_FUNCTION_FAILED, "C_GenerateRandom: OpenSSL's generator has failed");
}

/* Returns a generator that depends on `seed` and on the kernel's, or NULL. */
static EVP_RAND_CTX *new_generator(const uint8_t seed[SEED_LEN])
{
    char cipher[] = "AES-256-CTR";
    const OSSL_PARAM params[] = {
        OSSL_PARAM_utf8_string(OSSL_DRBG_PARAM_CIPHER, cipher, sizeof(cipher) - 1), OSSL_PARAM_END};
    EVP_RAND *algorithm = EVP_RAND_fetch(km_local_context(), "CTR-DRBG", NULL);
    EVP_RAND_CTX *generator = algorithm ? EVP_RAND_CTX_new(algorithm, NULL /* parent */) : NULL;

    EVP_RAND_free(algorithm);
    if (generator && EVP_RAND_instantiate(generator, STRENGTH_BITS, 0 /* prediction_resistance */,
                                          seed, SEED_LEN, params) != 1)
        EVP_RAND_CTX_free(KM_TAKE(generator));
    return generator;
}

static bool is_seeded(const struct km_token_entry *token)
{
    KM_MODULE_LOCK_GUARD();
    return token->generator && km_boot_ms() - token->seeded_ms < KM_CACHE_VALID_MS;
}

/* Replaces the token's generator with one that has a new seed from a server. */
static CK_RV seed(struct km_token_entry *token)
{
    Kmw__Random op = KMW__RANDOM__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    op.len = SEED_LEN;
    KM_TRY(km_remote_call(token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_RANDOM, &reply));
    KM_REQUIRE(reply->random->data.len == SEED_LEN, CKR_DEVICE_ERROR);

    EVP_RAND_CTX *generator = new_generator(reply->random->data.data);
    km_wipe(reply->random->data.data, SEED_LEN);
    if (!generator)
        return fail_generator();

    KM_MODULE_LOCK_GUARD();
    EVP_RAND_CTX_free(token->generator);
    token->generator = generator;
    token->seeded_ms = km_boot_ms();
    return CKR_OK;
}

static CK_RV generate(struct km_token_entry *token, CK_BYTE *out, size_t len)
{
    /* The time tells clones apart even if their kernels have not noticed the cloning. */
    struct {
        uint8_t from_kernel[STRENGTH_BITS / 8];
        struct timespec time;
    } input = {0};

    if (getentropy(input.from_kernel, sizeof(input.from_kernel)) != 0)
        return KM_LOG_FAILURE(CKR_FUNCTION_FAILED,
                              "C_GenerateRandom: the kernel gives no random bytes" KM_REMEDY
                              "permit the system call getrandom");
    clock_gettime(CLOCK_REALTIME, &input.time);

    km_module_lock();
    bool is_done =
        EVP_RAND_generate(token->generator, out, len, STRENGTH_BITS, 0 /* prediction_resistance */,
                          (const uint8_t *)&input, sizeof(input)) == 1;
    km_module_unlock();

    km_wipe(&input, sizeof(input));
    return is_done ? CKR_OK : fail_generator();
}

CK_RV C_GenerateRandom(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pRandomData, CK_ULONG ulRandomLen)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE_BYTES(pRandomData, ulRandomLen);

    if (ulRandomLen > 0 && !is_seeded(session->token))
        KM_TRY(seed(session->token));

    for (size_t at = 0; at < ulRandomLen; at += CHUNK)
        KM_TRY(generate(session->token, pRandomData + at, MIN(ulRandomLen - at, CHUNK)));
    return CKR_OK;
}
