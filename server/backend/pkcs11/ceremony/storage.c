/* SPDX-License-Identifier: Apache-2.0
 *
 * Encrypts and decrypts storage keys with RSA-OAEP, which even small devices have. The RSA key
 * belongs to no key set, because a server needs it before any ceremony and after any rotation.
 * OpenSSL encrypts, because some HSMs keep no public keys. One thread.
 */
#include "common/pkcs11/error_rv.h"
#include "server/backend/pkcs11/ceremony/ceremony_private.h"

#include "common/crypto/pubkey.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "server/backend/pkcs11/token/template.h"

#include <openssl/core_names.h>
#include <openssl/param_build.h>
#include <openssl/rand.h>
#include <openssl/rsa.h>

#include <inttypes.h>
#include <stdlib.h>

#define BITS 3072
#define MODULUS_MAX 1024 /* bytes */
#define TPM_BITS 2048    /* most TPMs have no other size */

/* An encrypted key begins with a byte that is 1 for SHA-1, so it survives a change of oaep_hash. */
#define HEADER_LEN 1

struct job {
    struct km_library library;
    CK_SESSION_HANDLE session;
    struct km_attrs name;   /* the class and the label of the private key */
    struct km_handles keys; /* servers that share a token may each have generated one */
};

static CK_RV generate(struct job *job, CK_OBJECT_HANDLE *ret)
{
    const struct km_hsm_conf *conf = job->library.conf;
    struct km_attrs attrs = job->name;
    uint64_t unique;

    if (RAND_bytes((uint8_t *)&unique, sizeof(unique)) != 1)
        return CKR_FUNCTION_FAILED;

    km_attrs_text(&attrs, CKA_ID, "keymoot:%s:storage:%016" PRIx64, conf->cluster, unique);
    km_attrs_bool(&attrs, CKA_TOKEN, true);
    km_attrs_bool(&attrs, CKA_PRIVATE, true);
    km_attrs_bool(&attrs, CKA_SENSITIVE, true);
    km_attrs_bool(&attrs, CKA_EXTRACTABLE, false);
    km_attrs_bool(&attrs, CKA_DECRYPT, true);
    km_attrs_bool(&attrs, CKA_SIGN, false);
    km_attrs_bool(&attrs, CKA_UNWRAP, false);
    return km_library_generate_rsa(&job->library, job->session,
                                   conf->quirks.is_tpm ? TPM_BITS : BITS, attrs, ret);
}

static bool encrypt_for(const CK_ATTRIBUTE *modulus, const char *hash, ProtobufCBinaryData input,
                        uint8_t *ret, size_t *len)
{
    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    KM_CLEANUP(km_bn_freep) BIGNUM *n = BN_bin2bn(modulus->pValue, (int)modulus->ulValueLen, NULL);

    if (!bld || !n || BN_num_bits(n) < TPM_BITS ||
        !OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_N, n) ||
        !OSSL_PARAM_BLD_push_uint(bld, OSSL_PKEY_PARAM_RSA_E, RSA_F4))
        return false;

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = km_pkey_from(NULL, "RSA", EVP_PKEY_PUBLIC_KEY, bld);
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = key ? EVP_PKEY_CTX_new(key, NULL) : NULL;
    return ctx && EVP_PKEY_encrypt_init(ctx) == 1 &&
           EVP_PKEY_CTX_set_rsa_padding(ctx, RSA_PKCS1_OAEP_PADDING) == 1 &&
           EVP_PKEY_CTX_set_rsa_oaep_md_name(ctx, hash, NULL) == 1 &&
           EVP_PKEY_encrypt(ctx, ret, len, input.data, input.len) == 1;
}

static enum km_err encrypt(struct job *job, const struct km_secret *input, struct km_secret *output,
                           struct km_error *error)
{
    uint8_t bytes[MODULUS_MAX];
    CK_ATTRIBUTE modulus = {CKA_MODULUS, bytes, sizeof(bytes)};
    CK_OBJECT_HANDLE key = KM_NO_OBJECT;
    bool uses_sha1 = job->library.conf->quirks.oaep_hash == CKM_SHA_1;
    size_t len = output->len - HEADER_LEN;
    CK_RV rv = CKR_OK;

    if (job->keys.n > 0) {
        key = job->keys.list[0];
    } else {
        KM_TRY(km_hsm_check_cluster_name(job->library.conf, error));
        rv = generate(job, &key);
    }

    if (rv == CKR_OK)
        rv = job->library.f->C_GetAttributeValue(job->session, key, &modulus, 1);
    if (rv != CKR_OK)
        return km_ceremony_rv(rv, "generating an RSA key", error);
    if (!encrypt_for(&modulus, uses_sha1 ? "SHA1" : "SHA256", km_bytes(input->data, input->len),
                     output->data + HEADER_LEN, &len))
        return km_fail(error, KM_ERR_CRYPTO, "the HSM returned an invalid RSA modulus");

    output->data[0] = uses_sha1;
    km_secret_shrink(output, HEADER_LEN + len);
    return KM_OK;
}

/* `*len` is the capacity of `ret`, then its length. `*ret_init_rv` is C_DecryptInit's result. */
static CK_RV decrypt_with(struct job *job, CK_OBJECT_HANDLE key, CK_MECHANISM *mechanism,
                          ProtobufCBinaryData input, uint8_t *ret, CK_ULONG *len,
                          CK_RV *ret_init_rv)
{
    CK_SESSION_HANDLE session;

    KM_TRY(km_operation_session_take(&job->library, &session));

    CK_RV rv = *ret_init_rv = job->library.f->C_DecryptInit(session, mechanism, key);
    if (rv == CKR_OK)
        rv = job->library.f->C_Decrypt(session, input.data, input.len, ret, len);
    km_operation_session_release(&job->library, session, rv);
    return rv;
}

/* Checks that the HSM decrypts what was encrypted for `key`. */
static CK_RV test_key(struct job *job, CK_OBJECT_HANDLE key, CK_MECHANISM *mechanism,
                      bool uses_sha1)
{
    uint8_t text[] = "keymoot storage test";
    uint8_t bytes[MODULUS_MAX];
    uint8_t ciphertext[MODULUS_MAX];
    CK_ATTRIBUTE modulus = {CKA_MODULUS, bytes, sizeof(bytes)};
    size_t len = sizeof(ciphertext);

    KM_TRY(job->library.f->C_GetAttributeValue(job->session, key, &modulus, 1));
    if (!encrypt_for(&modulus, uses_sha1 ? "SHA1" : "SHA256", km_bytes(text, sizeof(text)),
                     ciphertext, &len))
        return CKR_KEY_SIZE_RANGE;

    return decrypt_with(job, key, mechanism, km_bytes(ciphertext, len), bytes,
                        &(CK_ULONG){sizeof(bytes)}, &(CK_RV){CKR_OK});
}

static enum km_err decrypt(struct job *job, const struct km_secret *input, struct km_secret *output,
                           struct km_error *error)
{
    const ProtobufCBinaryData ciphertext =
        km_bytes(input->data + HEADER_LEN, input->len - HEADER_LEN);
    bool uses_sha1 = input->data[0] != 0;
    CK_RSA_PKCS_OAEP_PARAMS param;
    CK_MECHANISM mechanism = km_keyset_oaep(&param, uses_sha1 ? CKM_SHA_1 : CKM_SHA256);
    CK_RV failure = CKR_OK; /* of the HSM, with any of the keys */
    CK_RV init_rv = CKR_OK;
    CK_RV rv = CKR_OK;

    /* Only a wrong key must be reported as such, because the remedy for that is drastic. The key
     * must therefore decrypt another message, and then fail again in the same way. */
    for (size_t i = 0; i < job->keys.n; i++) {
        CK_OBJECT_HANDLE key = job->keys.list[i];
        CK_RV test_rv = CKR_OK;
        CK_ULONG len = output->len;

        CK_RV first = decrypt_with(job, key, &mechanism, ciphertext, output->data, &len, &init_rv);
        rv = first;
        if (rv != CKR_OK) {
            test_rv = test_key(job, key, &mechanism, uses_sha1);
            len = output->len;
            rv = decrypt_with(job, key, &mechanism, ciphertext, output->data, &len, &init_rv);
        }

        if (rv == CKR_OK) {
            km_secret_shrink(output, len);
            return KM_OK;
        }

        enum km_fault fault = km_fault_of(rv);
        if (test_rv != CKR_OK || init_rv != CKR_OK || rv != first ||
            (fault != KM_FAULT_INPUT && fault != KM_FAULT_AMBIGUOUS))
            failure = rv;
    }

    if ((init_rv == CKR_ARGUMENTS_BAD || init_rv == CKR_MECHANISM_PARAM_INVALID) &&
        param.hashAlg != job->library.conf->quirks.oaep_hash)
        return km_fail(
            error, KM_ERR_UNSUPPORTED,
            "the HSM refuses C_DecryptInit for RSA-OAEP with %s, which this file needs regardless "
            "of oaep_hash" KM_REMEDY
            "restart no server; permit it in the HSM again and run `keymoot master-key protect "
            "--protection hsm`, or see \"Lost hardware\" in docs/reference/master-key.md",
            uses_sha1 ? "SHA-1" : "SHA-256");

    KM_TRY(km_ceremony_rv(failure, "decrypting the storage key", error));
    return km_fail(error, KM_ERR_NOT_FOUND,
                   "no key in the token decrypts it (%s)" KM_REMEDY
                   "restart no server; connect its HSM, or run `keymoot restore --master-key-only` "
                   "(\"Lost hardware\" in docs/reference/master-key.md)",
                   job->keys.n > 0 ? KM_RV_NAME(rv) : "there is no such key");
}

static void job_fini(struct job *job)
{
    free(job->keys.list);
    km_ceremony_close(&job->library);
}

enum km_err km_hsm_crypt_storage_key(const struct km_hsm_conf *conf, bool decrypts,
                                     const struct km_secret *input, struct km_secret *output,
                                     struct km_error *error)
{
    KM_CLEANUP(job_fini) struct job job = {0};

    km_attrs_ulong(&job.name, CKA_CLASS, CKO_PRIVATE_KEY);
    km_attrs_text(&job.name, CKA_LABEL, "keymoot %s storage", conf->cluster);

    KM_TRY(km_ceremony_connect(conf, &job.library, error));
    enum km_err err = km_library_login(&job.library, CKU_USER, conf->pin, error);

    /* With these flags, no PIN was sent, so the caller may try again. */
    if (err == KM_ERR_DENIED &&
        (job.library.token.flags & (CKF_USER_PIN_FINAL_TRY | CKF_USER_PIN_LOCKED)))
        return KM_ERR_IO;
    if (err || !input) /* without input, only the login is tested */
        return err;

    CK_RV rv = km_library_session_take(&job.library, &job.session);
    if (rv == CKR_OK)
        rv = km_object_find_all(&job.library, job.session, job.name, &job.keys);

    err = km_ceremony_rv(rv, "looking for the RSA key", error);
    if (!err && decrypts)
        err = decrypt(&job, input, output, error);
    else if (!err)
        err = encrypt(&job, input, output, error);

    /* The caller would take KM_ERR_DENIED for a wrong PIN. */
    return err == KM_ERR_DENIED ? KM_ERR_IO : err;
}
