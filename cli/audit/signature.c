/* SPDX-License-Identifier: Apache-2.0
 *
 * Signs and verifies reports. The CA also certifies servers and clients, so a valid signature is
 * not enough: the signer must have the right role, and be the one that the report names.
 */
#include "cli/audit/audit.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/tls.h"

#include <openssl/cms.h>
#include <string.h>

#define SIGNATURE_PATH "%s.p7s"

KM_DEFINE_CLEANUP(cms_freep, CMS_ContentInfo, CMS_ContentInfo_free)

bool audit_report_write(const char *path, const char *text, const struct km_tls *tls)
{
    STACK_OF(X509) *chain = NULL;
    struct km_error error = {0};
    char signature[PATH_MAX];
    uint8_t *der = NULL;

    if (strlen(text) >= INT_MAX)
        return KM_LOG_FAILURE(false, "the report is too large" KM_REMEDY "give a later --since");

    SSL_CTX_get0_chain_certs(tls->ctx, &chain);
    KM_CLEANUP(km_bio_freep) BIO *content = BIO_new_mem_buf(text, -1);
    km_check_allocation(content != NULL);

    KM_CLEANUP(cms_freep)
    CMS_ContentInfo *cms =
        CMS_sign(SSL_CTX_get0_certificate(tls->ctx), SSL_CTX_get0_privatekey(tls->ctx), chain,
                 content, CMS_DETACHED | CMS_BINARY | CMS_NOSMIMECAP);
    int len = cms ? i2d_CMS_ContentInfo(cms, &der) : 0;
    if (len <= 0)
        return KM_LOG_FAILURE(false, "cannot sign with %s" KM_REMEDY "use an ECDSA or RSA key",
                              tls->key_path);

    /* The report comes last, so that an interruption never leaves it without a signature. */
    snprintf(signature, sizeof(signature), SIGNATURE_PATH, path);
    bool is_done = !km_file_write(signature, 0600, der, (size_t)len, KM_FILE_REPLACE, &error) &&
                   !km_file_write(path, 0600, text, strlen(text), KM_FILE_CREATE, &error);

    OPENSSL_free(der);
    return is_done || KM_LOG_REASON(false, &error);
}

/* Returns NULL if the report is authentic, or else the reason. */
static const char *check_report(CMS_ContentInfo *cms, const char *text, size_t len,
                                X509_STORE *trusted, struct km_identity *ret_signer)
{
    char start[sizeof(AUDIT_REPORT_START) + KM_IDENTITY_MAX];

    if (!cms || CMS_is_detached(cms) != 1)
        return "its .p7s file is missing or damaged";

    KM_CLEANUP(km_bio_freep) BIO *content = BIO_new_mem_buf(text, (int)len);
    X509_STORE_set_flags(trusted, X509_V_FLAG_NO_CHECK_TIME | X509_V_FLAG_PARTIAL_CHAIN);
    X509_STORE_set_purpose(trusted, X509_PURPOSE_SSL_CLIENT);
    if (CMS_verify(cms, NULL, trusted, content, NULL, CMS_BINARY) != 1)
        return "it was changed, or its signer has no certificate from this CA";

    STACK_OF(X509) *signers = CMS_get0_signers(cms);
    enum km_err err =
        signers ? km_identity_of(sk_X509_value(signers, 0), ret_signer) : KM_ERR_NOMEM;
    sk_X509_free(signers);
    if (err || (ret_signer->role != KM_ROLE_AUDITOR && ret_signer->role != KM_ROLE_OFFICER))
        return "its signer is neither an auditor nor an officer";

    snprintf(start, sizeof(start), AUDIT_REPORT_START, ret_signer->uri);
    return strncmp(text, start, strlen(start)) == 0 ? NULL : "it names another signer";
}

/* Looks at the first line, so that a large file of another kind is not read. */
static bool is_foreign(const char *path)
{
    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    size_t len = strcspn(AUDIT_REPORT_START, "\n");
    char start[sizeof(AUDIT_REPORT_START)];

    return file &&
           (fread(start, 1, len, file) != len || memcmp(start, AUDIT_REPORT_START, len) != 0);
}

/* Returns NULL if the file cannot be read as a signature. */
static CMS_ContentInfo *read_signature(const char *path)
{
    KM_CLEANUP(km_freep) uint8_t *der = NULL;
    size_t len = 0;

    if (km_file_read(path, CLI_PEM_FILE_MAX, &der, &len, NULL) != KM_OK)
        return NULL;
    return d2i_CMS_ContentInfo(NULL, &(const uint8_t *){der}, (long)len);
}

enum cli_exit audit_report_verify(const char *path, X509_STORE *trusted, const char *cluster)
{
    struct km_error error = {0};
    struct km_identity signer = {0};
    char signature[PATH_MAX];
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    km_result_set("passed=%d", false);
    if (is_foreign(path))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s does not begin like a report" KM_REMEDY
                              "give the file that `keymoot audit report` wrote",
                              path);
    if (km_file_read(path, INT_MAX, &text, &len, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    snprintf(signature, sizeof(signature), SIGNATURE_PATH, path);
    KM_CLEANUP(cms_freep) CMS_ContentInfo *cms = read_signature(signature);
    const char *fault = check_report(cms, (const char *)text, len, trusted, &signer);

    if (!fault && cluster[0] != '\0' && strcmp(cluster, signer.cluster) != 0)
        fault = "it is of another cluster";

    km_result_set("passed=%d", !fault);
    if (fault)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot verify %s: %s" KM_REMEDY "ask its author for both files",
                              path, fault);

    km_hex_encode(signer.tls_key, KM_TLS_KEY_LEN, key, sizeof(key));
    km_result_set("signer=%s cluster=%s key_sha256=%s", signer.who, signer.cluster, key);
    km_print(stdout, "%s is unchanged since %s of cluster %s signed it with the key\nsha256:%s\n",
             path, signer.who, signer.cluster, key);
    return CLI_OK;
}
