/* SPDX-License-Identifier: Apache-2.0
 *
 * Signatures for commands, also those of X.509 requests and certificates. No state.
 */
#include "cli/client/signer.h"

#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"

#include <openssl/core_names.h>

#define IDENTIFIER_MAX 128 /* bytes of an AlgorithmIdentifier */

struct login *signer_connect(void)
{
    struct login *login = login_connect();

    if (!login_is_client(login))
        cli_exit(KM_LOG_FAILURE(CLI_DENIED, "only a client can use or read a key" KM_REMEDY
                                            "use --context or --config with a client certificate"));
    return login;
}

enum cli_exit signer_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret)
{
    return CLI_LOGGED(signer_try_open, login, version, ret);
}

enum cli_exit signer_choose(struct signer *signer, struct signer_choice choice)
{
    const Kmw__KeyInfo *key = signer->version;

    signer->mech = signer_find_mechanism(signer, choice);
    if (signer->mech)
        return CLI_OK;

    if (signer_find_mechanism(signer, (struct signer_choice){0}))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "this %s key does not allow that hash or padding" KM_REMEDY
                              "omit --hash and --pss, or spell the hash like sha256",
                              key->algorithm);
    return KM_LOG_FAILURE(
        CLI_REFUSED,
        "this is a %s %s key whose usage or mechanisms do not permit this use" KM_REMEDY
        "see `keymoot key show`, or create a key with --usage sign",
        object_class_name(key->class_), key->algorithm);
}

enum cli_exit signer_sign(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData *ret)
{
    return CLI_LOGGED(signer_try_sign, signer, input, ret);
}

/* --- X.509 --- */

/* Sets `ret` to the X.509 identifier of the mechanism. */
static enum cli_exit identify(const struct signer *signer, X509_ALGOR *ret)
{
    uint8_t der[IDENTIFIER_MAX];
    const uint8_t *cursor = der;
    OSSL_PARAM params[] = {
        OSSL_PARAM_octet_string(OSSL_SIGNATURE_PARAM_ALGORITHM_ID, der, sizeof(der)),
        OSSL_PARAM_END,
    };
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md_ctx = EVP_MD_CTX_new();
    EVP_PKEY_CTX *ctx = NULL; /* belongs to md_ctx */
    X509_ALGOR *algorithm = NULL;

    km_check_allocation(md_ctx != NULL);
    if (EVP_DigestVerifyInit(md_ctx, &ctx, signer_get_hash(signer), NULL, signer->public_key) > 0 &&
        signer_set_padding(signer, ctx) && EVP_PKEY_CTX_get_params(ctx, params) == 1)
        algorithm = d2i_X509_ALGOR(NULL, &cursor, (long)params[0].return_size);

    if (!algorithm)
        return KM_LOG_FAILURE(
            CLI_FAILED, "OpenSSL has no X.509 identifier for %s" KM_REMEDY "choose another --hash",
            signer->mech->name);

    km_check_allocation(X509_ALGOR_copy(ret, algorithm) == 1);
    X509_ALGOR_free(algorithm);
    return CLI_OK;
}

/* Signs `body` and frees it. OpenSSL has no setters for the signature of a certificate, so this
 * writes to the results of its getters. */
static enum cli_exit sign_body(const struct signer *signer, uint8_t *body, int len,
                               const X509_ALGOR *algorithm, const ASN1_BIT_STRING *signature)
{
    ASN1_BIT_STRING *bits = (ASN1_BIT_STRING *)signature;
    uint8_t hash[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData value;

    km_check_allocation(len > 0);
    enum cli_exit code =
        signer_sign(signer, signer_input(signer, km_bytes(body, (size_t)len), hash), &value);
    OPENSSL_free(body);

    /* Unless it is told that no bit is unused, OpenSSL 3 drops the signature's trailing zero bits.
     */
#if OPENSSL_VERSION_MAJOR >= 4
    km_check_allocation(code != CLI_OK ||
                        ASN1_BIT_STRING_set1(bits, value.data, value.len, 0) == 1);
    OPENSSL_free(value.data);
#else
    ASN1_STRING_set0(bits, value.data, (int)value.len);
    bits->flags |= ASN1_STRING_FLAG_BITS_LEFT;
#endif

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

    KM_TRY(identify(signer, (X509_ALGOR *)X509_get0_tbs_sigalg(cert)));

    int len = i2d_re_X509_tbs(cert, &body);
    X509_get0_signature(&signature, &algorithm, cert);
    return sign_body(signer, body, len, algorithm, signature);
}
