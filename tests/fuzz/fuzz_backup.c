/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the input of `keymoot restore`. Each input is tried as a backup file and as the text of
 * a share. Only the genuine file, or a repaired one, may decrypt. The snapshot inside a backup is
 * covered by fuzz_store.
 */
#define _GNU_SOURCE /* memfd_create */
#include "tests/fuzz/fuzz.h"

#include "common/backup/file.h"
#include "common/backup/shares.h"
#include "common/util/log.h"

#include <openssl/x509.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static const uint8_t backup_id[KM_BACKUP_ID_LEN] = "backup!";
static uint8_t snapshot[] = "snapshot";
static struct km_secret key;
static ProtobufCBinaryData genuine;

/* Ed25519 with a fixed key, so that the genuine file is the same in every run. */
static EVP_PKEY *new_signer(ProtobufCBinaryData *ret_certificate)
{
    EVP_PKEY *signer = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, key.data, key.len);
    X509 *certificate = X509_new();

    assert(ASN1_TIME_set(X509_getm_notBefore(certificate), 0) &&
           ASN1_TIME_set(X509_getm_notAfter(certificate), 0));
    assert(X509_set_pubkey(certificate, signer) && X509_sign(certificate, signer, NULL));
    ret_certificate->len = (size_t)i2d_X509(certificate, &ret_certificate->data);

    X509_free(certificate);
    return signer;
}

static enum km_err end_snapshot(void *arg, ProtobufCBinaryData *piece)
{
    (void)arg;
    piece->len = 0;
    return KM_OK;
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    const struct km_backup_payload payload = {.snapshot = {sizeof(snapshot), snapshot}};
    ProtobufCBinaryData certificate = {0};
    Kmw__BackupShare share = KMW__BACKUP_SHARE__INIT;
    Kmw__BackupShare *shares[] = {&share, &share};
    Kmw__BackupHeader header = KMW__BACKUP_HEADER__INIT;
    char text[KM_SHARE_TEXT_SIZE];

    assert(km_log_open("fuzz_backup", "none", KM_LOG_ERROR) == KM_OK);
    assert(km_secret_new(&key, KM_SHARE_LEN) == KM_OK);
    memset(key.data, 7, key.len);

    share.number = 1;
    share.custodian = "custodian.crt";
    header.version = KM_BACKUP_VERSION;
    header.id = (ProtobufCBinaryData){sizeof(backup_id), (uint8_t *)backup_id};
    header.cluster = "fuzz";
    header.quorum = 2;
    header.shares = shares;
    header.n_shares = ARRAY_LEN(shares);
    header.certificates = &certificate;
    header.n_certificates = 1;

    EVP_PKEY *signer = new_signer(&certificate);
    const struct km_backup_output output = {
        .fd = memfd_create("backup", MFD_CLOEXEC), .path = "backup", .next = end_snapshot};

    assert(km_backup_write(&output, &header, &payload, &key, signer) == KM_OK);
    genuine.len = (size_t)lseek(output.fd, 0, SEEK_CUR);
    genuine.data = malloc(genuine.len);
    assert(pread(output.fd, genuine.data, genuine.len, 0) == (ssize_t)genuine.len);
    close(output.fd);

    EVP_PKEY_free(signer);
    OPENSSL_free(certificate.data);
    add(genuine.data, genuine.len);

    km_share_format(backup_id, 1, key.data, KM_SHARE_LEN, text);
    add(text, strlen(text));

    fuzz_limit_time(1000 /* ms */);
}

static void read_as_file(const uint8_t *data, size_t len)
{
    bool is_genuine = len == genuine.len && !memcmp(data, genuine.data, len);
    int fd = memfd_create("backup", MFD_CLOEXEC);
    struct km_backup backup = {0};
    struct km_backup_payload payload;
    char path[64];

    assert(fd >= 0 && write(fd, data, len) == (ssize_t)len);
    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);

    bool is_accepted = km_backup_read(path, &backup) == KM_OK &&
                       km_backup_decrypt(&backup, &key, &payload) == KM_OK;
    assert((is_accepted && !backup.is_damaged) == is_genuine);
    if (is_accepted)
        assert(payload.snapshot.len == sizeof(snapshot) &&
               !memcmp(payload.snapshot.data, snapshot, sizeof(snapshot)));

    km_backup_fini(&backup);
    close(fd);
}

static void read_as_share(const uint8_t *data, size_t len)
{
    char *text = strndup((const char *)data, len);
    uint8_t share[KM_SHARE_LEN];
    unsigned number;

    if (km_share_parse(text, backup_id, KM_SHARE_LEN, &number, share) == KM_OK)
        assert(number >= 1 && number <= KM_SHARES_MAX);
    free(text);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    read_as_file(data, len);
    read_as_share(data, len);
    return 0;
}
