/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes an application's mirror. Root may do so in another user's directory, so only certificates
 * and a valid configuration are copied, and no other file is overwritten.
 */
#include "config.h"

#include "common/program/renewal/mirror_update.h"

#include "common/program/client/server_list.h"
#include "common/program/renewal/identity.h"
#include "common/program/renewal/pem_file.h"
#include "common/program/renewal/timer_list.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/mirror.h"

#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define OPEN_FLAGS (O_WRONLY | O_NOFOLLOW | O_NONBLOCK | O_NOCTTY | O_CLOEXEC)
#define SETTLE_S 5 /* as in tls.c */

/* Returns a memory BIO with only the certificates in `file`, or NULL if one is damaged. */
static BIO *copy_certificates(const struct pki_file *file)
{
    KM_CLEANUP(km_bio_freep) BIO *in = BIO_new_mem_buf(file->data, (int)file->len);
    KM_CLEANUP(km_bio_freep) BIO *out = BIO_new(BIO_s_mem());
    X509 *cert;

    km_check_allocation(in && out);
    while ((cert = PEM_read_bio_X509_AUX(in, NULL, NULL, (char[]){""}))) {
        km_check_allocation(PEM_write_bio_X509(out, cert) == 1);
        X509_free(cert);
    }

    bool is_complete = ERR_GET_REASON(ERR_peek_last_error()) == PEM_R_NO_START_LINE;
    ERR_clear_error();
    return is_complete && BIO_pending(out) > 0 ? KM_TAKE(out) : NULL;
}

/* A file that lacks some of the `previous` CAs may be half written, so wait until it has settled.
 * Returns NULL if the file is unusable. */
static BIO *copy_cas(const char *path, ProtobufCBinaryData previous)
{
    for (int i = 0; i <= 2 * SETTLE_S; i++) {
        KM_CLEANUP(pki_file_close) struct pki_file file = {0};

        if (pki_file_open(&file, path, NULL) != KM_OK)
            return NULL;

        KM_CLEANUP(km_bio_freep) BIO *copy = copy_certificates(&file);
        if (!copy)
            return NULL;

        ProtobufCBinaryData text = identity_bio_bytes(copy);
        if (previous.len == 0 || memmem(text.data, text.len, previous.data, previous.len) ||
            !km_file_is_recent(path, SETTLE_S))
            return KM_TAKE(copy);
        sleep(1);
    }

    return NULL;
}

/* The mirror belongs to the directory's owner, who can also renew the certificate. `is_valid` says
 * that an existing file is a mirror. Returns the descriptor, or -1 with errno set. */
static int open_mirror(int dir_fd, const char *name, mode_t mode, bool is_valid)
{
    struct stat directory;
    struct stat st;

    if (fstat(dir_fd, &directory) != 0)
        return -1;

    int fd = openat(dir_fd, name, OPEN_FLAGS | O_CREAT | O_EXCL, mode);
    if (fd >= 0) {
        (void)fchmod(fd, mode);
        if (geteuid() == 0 && directory.st_uid != 0)
            (void)!fchown(fd, directory.st_uid, directory.st_gid);
        return fd;
    }

    if (errno != EEXIST || (fd = openat(dir_fd, name, OPEN_FLAGS)) < 0)
        return -1;

    /* Another user may have placed a file there, or a hard link to one of the caller's. */
    if (fstat(fd, &st) == 0 && S_ISREG(st.st_mode) &&
        (st.st_uid == directory.st_uid || (st.st_uid == geteuid() && st.st_nlink == 1 && is_valid)))
        return fd;

    close(fd);
    errno = EPERM;
    return -1;
}

/* Running processes have mapped the file, so it is never replaced. Returns false with errno set. */
static bool overwrite(int fd, const struct km_mirror_content *content)
{
    ProtobufCBinaryData bytes = km_mirror_encode(content);
    KM_CLEANUP(km_freep) uint8_t *data = bytes.data;

    errno = EFBIG;
    return data && km_file_write_all(fd, data, bytes.len) && fdatasync(fd) == 0;
}

static void save(const char *cert_path, mode_t mode, bool is_valid,
                 const struct km_mirror_content *content)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    struct km_error error = {0};
    char path[PATH_MAX];

    /* This finds the directory without following a link that root must not trust. */
    snprintf(path, sizeof(path), "%s" KM_MIRROR_SUFFIX, cert_path);
    enum km_err err = pki_file_open(&file, path, &error);
    if (err && err != KM_ERR_NOT_FOUND) {
        km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
        return;
    }

    KM_CLEANUP(km_closep) int fd = open_mirror(file.edit.dir_fd, basename(path), mode, is_valid);
    if (fd < 0 && (errno == EROFS || (errno == EACCES && err == KM_ERR_NOT_FOUND)))
        return;
    if (fd < 0 || !overwrite(fd, content))
        km_log(KM_LOG_WARN,
               "cannot write %s, which applications in a chroot read: %s; give the file to the "
               "owner of its directory, and run `keymoot renew` as that user",
               path, strerror(errno));
}

static bool is_application(const struct pki_file *file)
{
    KM_CLEANUP(km_x509_freep) X509 *cert = pki_parse_cert(file->data, file->len);
    struct km_identity identity;

    return cert && km_identity_of(cert, &identity) == KM_OK && identity.role == KM_ROLE_CLIENT;
}

void mirror_update(const char *config, bool is_check)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(km_mirror_content_fini) struct km_mirror_content old = {0};
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    char ca_path[PATH_MAX];
    struct stat st;

    /* The callers report unusable files themselves. */
    if (stat(config, &st) != 0 || km_client_conf_read(config, &conf, NULL) != KM_OK ||
        timer_check_reach(config, conf.certificate, NULL) != KM_OK ||
        !km_mirror_name_ca(conf.ca, ca_path) ||
        pki_file_open(&file, conf.certificate, NULL) != KM_OK || !is_application(&file))
        return;

    bool is_valid = km_mirror_read_file(conf.certificate, &old);
    KM_CLEANUP(km_freep) char *text = server_list_resolve(config);
    KM_CLEANUP(km_bio_freep) BIO *certs = copy_certificates(&file);
    KM_CLEANUP(km_bio_freep) BIO *cas = copy_cas(conf.ca, old.parts[KM_MIRROR_CA]);

    if (!text || !certs || (!cas && !is_valid))
        return;

    const struct km_mirror_content content = {
        .checked_s = is_check ? (uint64_t)time(NULL) : old.checked_s,
        .parts = {
            [KM_MIRROR_CERTIFICATE] = identity_bio_bytes(certs),
            [KM_MIRROR_CA] = cas ? identity_bio_bytes(cas) : old.parts[KM_MIRROR_CA],
            [KM_MIRROR_CA_PATH] = km_bytes(ca_path, strlen(ca_path)),
            [KM_MIRROR_CONFIG] = km_bytes(text, strlen(text)),
        }};
    save(conf.certificate, st.st_mode & S_IROTH ? 0644 : 0600, is_valid, &content);
}
