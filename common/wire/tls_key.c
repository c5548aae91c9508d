/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the private keys of TLS endpoints. A program may set a filter that decrypts the files. That
 * filter never changes once there are threads.
 */
#include "config.h"

#include "common/wire/tls_key.h"

#include "common/util/broker.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define KEY_FILE_MAX (64 * 1024)

static km_tls_key_filter *filter_content;

void km_tls_key_set_filter(km_tls_key_filter *filter)
{
    filter_content = filter;
}

/* Reads the private key file of a `role` into `ret`, which the caller frees even on failure. */
static enum km_err read_secret(const char *path, enum km_role role, struct km_secret *ret,
                               struct km_error *error)
{
    struct stat st;
    KM_CLEANUP(km_closep) int fd = km_open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY | O_NONBLOCK, 0);

    if (fd < 0)
        return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(errno));
    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode) || st.st_size <= 0 || st.st_size > KEY_FILE_MAX)
        return km_fail(error, KM_ERR_IO, "%s: not a file of 1 to %d bytes", path, KEY_FILE_MAX);
    if (role == KM_ROLE_SERVER && (st.st_mode & S_IRWXO))
        return km_fail(error, KM_ERR_IO, "%s: mode %04o is too open" KM_REMEDY "run chmod o= %s",
                       path, st.st_mode & 07777u, KM_SHELL_WORD(path));

    /* A client may have no control over the mode, so it only gets a warning. That is logged once,
     * because a command loads its key for each server. */
    static atomic_bool has_warned;
    if (km_file_is_exposed(path) && !atomic_exchange(&has_warned, true))
        km_log(KM_LOG_WARN, KM_FILE_EXPOSED, path, KM_SHELL_WORD(path));

    if (km_secret_new(ret, (size_t)st.st_size) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "%s: no locked memory for the key (see ulimit -l)",
                       path);

    ssize_t len = km_file_read_all(fd, ret->data, ret->len);
    if (len != st.st_size)
        return km_fail(error, KM_ERR_IO, "%s: %s", path,
                       len < 0 ? strerror(errno) : "shrank while it was read");
    return KM_OK;
}

enum km_err km_tls_key_decode(const char *path, const struct km_secret *content, EVP_PKEY **ret,
                              struct km_error *error)
{
    BIO *bio = BIO_new_mem_buf(content->data, (int)content->len);

    /* The empty passphrase keeps OpenSSL from prompting on the application's terminal. */
    EVP_PKEY *key = bio ? PEM_read_bio_PrivateKey(bio, NULL, NULL, (char[]){""}) : NULL;

    BIO_free(bio);
    ERR_clear_error();
    if (!key)
        return km_fail(error, KM_ERR_TLS, "%s: not an unencrypted PEM private key", path);

    if (ret)
        *ret = key;
    else
        EVP_PKEY_free(key);
    return KM_OK;
}

enum km_err km_tls_key_read(const char *path, enum km_role role, EVP_PKEY **ret,
                            struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;

    KM_TRY(read_secret(path, role, &content, error));
    if (filter_content)
        KM_TRY(filter_content(path, &content, error));
    return km_tls_key_decode(path, &content, ret, error);
}
