/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and replaces PEM files with certificates. No state; any thread.
 */
#include "common/program/renewal/pem_file.h"

#include "common/program/values.h"
#include "common/util/secret.h"
#include "common/util/try.h"

#include <errno.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <string.h>

#define FILE_MAX (4 * 1024 * 1024)

enum km_err pki_file_open(struct pki_file *ret, const char *path, struct km_error *error)
{
    return km_file_edit_begin(&ret->edit, path, FILE_MAX, &ret->data, &ret->len, error);
}

enum km_err pki_file_write(const struct pki_file *file, mode_t mode, ProtobufCBinaryData content,
                           struct km_error *error)
{
    if (!file->data)
        return km_file_edit_create(&file->edit, mode, content.data, content.len, error);
    return km_file_edit_commit(&file->edit, content.data, content.len, error);
}

void pki_file_close(struct pki_file *file)
{
    if (file->edit.path)
        km_file_edit_end(&file->edit);
    km_wipe(file->data, file->len);
    free(file->data);
}

bool pki_key_needs_passphrase(const char *path)
{
    uint8_t *text = NULL;
    size_t len = 0;
    bool is_needed = km_file_read(path, FILE_MAX, &text, &len, NULL) == KM_OK &&
                     strstr((char *)text, PKI_BEGIN(PEM_STRING_PKCS8)) &&
                     !strstr((char *)text, PKI_BEGIN(PKI_SEALED_BLOCK));

    km_wipe(text, len);
    free(text);
    return is_needed;
}

X509 *pki_parse_cert(const void *text, size_t len)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(text, (int)len);

    return pem ? PEM_read_bio_X509(pem, NULL, NULL, (char *)"") : NULL;
}

STACK_OF(X509) * pki_parse_certs(BIO *pem)
{
    STACK_OF(X509) *certs = sk_X509_new_null();
    X509 *cert;

    km_check_allocation(certs != NULL);
    while (pem && (cert = PEM_read_bio_X509(pem, NULL, NULL, (char *)"")))
        km_check_allocation(sk_X509_push(certs, cert) > 0);

    ERR_clear_error();
    return certs;
}

void pki_certs_freep(STACK_OF(X509) * *certs)
{
    sk_X509_pop_free(*certs, X509_free);
}

enum km_err pki_read_certs(const char *path, STACK_OF(X509) * *ret, struct km_error *error)
{
    FILE *file = fopen(path, "re");
    if (!file)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_fp(file, BIO_CLOSE);
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = pki_parse_certs(pem);

    if (sk_X509_num(certs) == 0)
        return km_fail(error, KM_ERR_CRYPTO, "%s contains no PEM certificate", path);

    *ret = KM_TAKE(certs);
    return KM_OK;
}
