/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads keys and certificates. OpenSSL does all the parsing. Main thread.
 */
#include "cli/keys/key_file.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "server/backend/secret_source.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <openssl/decoder.h>
#include <openssl/pem.h>
#include <string.h>
#include <unistd.h>

#define FILE_MAX (64 * 1024)

struct passphrase {
    const char *file;
    bool is_requested;
    struct km_secret value;
    struct km_error error; /* why `value` is empty */
};

static bool is_stdin(const char *path)
{
    return strcmp(path, "-") == 0;
}

static const char *name_of(const char *path)
{
    return is_stdin(path) ? "standard input" : path;
}

static enum cli_exit read_to_end(int fd, const char *name, struct km_secret *ret)
{
    if (km_secret_new(ret, FILE_MAX + 1) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, CLI_NO_LOCKED_MEMORY);

    ssize_t len = km_file_read_all(fd, ret->data, ret->len);
    if (len < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", name, strerror(errno));
    if (len == 0 || len > FILE_MAX)
        return KM_LOG_FAILURE(CLI_FAILED, "%s is %s", name,
                              len == 0 ? "empty" : "longer than 64 KiB");

    km_secret_shrink(ret, (size_t)len);
    return CLI_OK;
}

enum cli_exit key_file_read(const char *path, struct km_secret *ret)
{
    if (is_stdin(path) && isatty(STDIN_FILENO))
        return KM_LOG_FAILURE(CLI_USAGE, "name a file, or pipe the key to standard input");
    if (is_stdin(path))
        return read_to_end(STDIN_FILENO, name_of(path), ret);

    int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY);
    if (fd < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", path, strerror(errno));

    enum cli_exit code = read_to_end(fd, path, ret);

    close(fd);
    return code;
}

/* A pem_password_cb. OpenSSL may call it several times, but the user is asked only once. */
static int give_passphrase(char *ret, int size, int is_writing, void *arg)
{
    struct passphrase *passphrase = arg;
    char source[PATH_MAX + 8] = "terminal:passphrase of the key";

    (void)is_writing;
    if (passphrase->file)
        snprintf(source, sizeof(source), "file:%s", passphrase->file);

    if (!passphrase->is_requested) {
        passphrase->is_requested = true;
        if (km_pin_read(source, &passphrase->value, &passphrase->error) != KM_OK)
            return -1;
    }

    if (passphrase->value.len == 0 || passphrase->value.len > (size_t)size)
        return -1;

    memcpy(ret, passphrase->value.data, passphrase->value.len);
    return (int)passphrase->value.len;
}

static EVP_PKEY *decode_der(const struct km_secret *content, struct passphrase *passphrase)
{
    const unsigned char *data = content->data;
    size_t len = content->len;
    EVP_PKEY *pkey = NULL;
    OSSL_DECODER_CTX *decoder =
        OSSL_DECODER_CTX_new_for_pkey(&pkey, "DER", NULL, NULL, EVP_PKEY_KEYPAIR, NULL, NULL);

    if (decoder && OSSL_DECODER_CTX_set_pem_password_cb(decoder, give_passphrase, passphrase) == 1)
        OSSL_DECODER_from_data(decoder, &data, &len);

    OSSL_DECODER_CTX_free(decoder);
    return pkey;
}

/* This skips certificates and parameters that precede the key. */
static EVP_PKEY *decode_pem(const struct km_secret *content, struct passphrase *passphrase)
{
    BIO *bio = BIO_new_mem_buf(content->data, (int)content->len);
    EVP_PKEY *pkey = bio ? PEM_read_bio_PrivateKey(bio, NULL, give_passphrase, passphrase) : NULL;

    BIO_free(bio);
    return pkey;
}

static enum cli_exit explain_failure(const char *name, const struct passphrase *passphrase)
{
    if (!passphrase->is_requested)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s is not a private key in PEM or DER form; for a raw secret key, "
                              "add --algorithm",
                              name);
    if (passphrase->value.len > 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot decrypt %s; check the passphrase", name);

    return KM_LOG_FAILURE(CLI_FAILED, "%s is encrypted: %s%s", name, passphrase->error.reason,
                          passphrase->file ? "" : "; use --passphrase-file");
}

enum cli_exit key_file_read_private(const char *path, const char *passphrase_file, EVP_PKEY **ret)
{
    struct passphrase passphrase = {.file = passphrase_file};
    struct km_secret content = KM_SECRET_EMPTY;

    enum cli_exit code = key_file_read(path, &content);
    if (code == CLI_OK) {
        *ret = decode_pem(&content, &passphrase);
        if (!*ret)
            *ret = decode_der(&content, &passphrase);
        if (!*ret)
            code = explain_failure(name_of(path), &passphrase);
    }

    km_openssl_clear_errors();
    km_secret_free(&passphrase.value);
    km_secret_free(&content);
    return code;
}

static X509 *decode_certificate(const struct km_secret *content)
{
    const unsigned char *data = content->data;
    BIO *bio = BIO_new_mem_buf(data, (int)content->len);
    X509 *certificate = bio ? PEM_read_bio_X509(bio, NULL, NULL, NULL) : NULL;

    BIO_free(bio);
    return certificate ? certificate : d2i_X509(NULL, &data, (long)content->len);
}

enum cli_exit key_file_read_certificate(const char *path, X509 **ret)
{
    struct km_secret content = KM_SECRET_EMPTY; /* the file may contain the key too */

    enum cli_exit code = key_file_read(path, &content);
    if (code == CLI_OK) {
        *ret = decode_certificate(&content);
        if (!*ret)
            code = KM_LOG_FAILURE(CLI_FAILED,
                                  "%s is not a certificate in PEM or DER form; check the path",
                                  name_of(path));
    }

    km_openssl_clear_errors();
    km_secret_free(&content);
    return code;
}
