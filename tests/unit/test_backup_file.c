/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests which damage a backup file survives (docs/formats/backup.md).
 */
#define _GNU_SOURCE /* memfd_create */
#include "tests/unit/unit.h"

#include "common/backup/file.h"
#include "common/backup/shares.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <sys/mman.h>
#include <sys/param.h>
#include <unistd.h>

#define SECTOR_LEN 4096
#define STRIPE_LEN_MIN 8192

enum outcome { INTACT, CORRECTED, REFUSED };

/* Bodies of 16 stripes, of a few of the shortest stripes, and of less than one. */
static const size_t snapshot_lens[] = {200001, 50000, 100};
static uint8_t snapshot[200001];
static struct km_secret key;
static int fd = -1;

static enum km_err end_snapshot(void *arg, ProtobufCBinaryData *piece)
{
    (void)arg;
    piece->len = 0;
    return KM_OK;
}

/* Replaces the file `fd`, and returns its size. */
static size_t write_backup(size_t snapshot_len)
{
    const struct km_backup_payload payload = {.snapshot = km_bytes(snapshot, snapshot_len)};
    const struct km_backup_output output = {.fd = fd, .path = "backup", .next = end_snapshot};
    EVP_PKEY *signer = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, key.data, key.len);
    X509 *certificate = X509_new();
    ProtobufCBinaryData der = {0};
    Kmw__BackupShare share = KMW__BACKUP_SHARE__INIT;
    Kmw__BackupShare *shares[] = {&share};
    Kmw__BackupHeader header = KMW__BACKUP_HEADER__INIT;

    assert_true(ASN1_TIME_set(X509_getm_notBefore(certificate), 0) &&
                ASN1_TIME_set(X509_getm_notAfter(certificate), 0));
    assert_true(X509_set_pubkey(certificate, signer) && X509_sign(certificate, signer, NULL));
    der.len = (size_t)i2d_X509(certificate, &der.data);

    header.version = KM_BACKUP_VERSION;
    header.id = km_bytes("backup!", KM_BACKUP_ID_LEN);
    header.quorum = 1;
    header.shares = shares;
    header.n_shares = 1;
    header.certificates = &der;
    header.n_certificates = 1;

    assert_true(ftruncate(fd, 0) == 0 && lseek(fd, 0, SEEK_SET) == 0);
    assert_int_equal(km_backup_write(&output, &header, &payload, &key, signer), KM_OK);

    OPENSSL_free(der.data);
    X509_free(certificate);
    EVP_PKEY_free(signer);
    return (size_t)lseek(fd, 0, SEEK_END);
}

static enum outcome read_backup(size_t snapshot_len)
{
    KM_CLEANUP(km_backup_fini) struct km_backup backup = {0};
    struct km_backup_payload payload;
    char path[64];

    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);
    if (km_backup_read(path, &backup) != KM_OK)
        return REFUSED;

    assert_int_equal(km_backup_decrypt(&backup, &key, &payload), KM_OK);
    assert_true(km_bytes_equal(payload.snapshot, km_bytes(snapshot, snapshot_len)));
    return backup.is_damaged ? CORRECTED : INTACT;
}

static size_t parity_len(size_t size)
{
    return MAX(howmany(size, 17), STRIPE_LEN_MIN);
}

static void invert(size_t offset, size_t len)
{
    uint8_t data[2 * STRIPE_LEN_MIN];

    assert_true(len <= sizeof(data));
    assert_int_equal(pread(fd, data, len, (off_t)offset), len);
    for (size_t i = 0; i < len; i++)
        data[i] ^= 0xff;
    assert_int_equal(pwrite(fd, data, len, (off_t)offset), len);
}

static void assert_run_is_corrected(size_t snapshot_len, size_t offset, size_t len)
{
    invert(offset, len);
    assert_int_equal(read_backup(snapshot_len), CORRECTED);
    invert(offset, len);
}

static void only_the_body_must_be_complete(void **state)
{
    (void)state;

    for (size_t i = 0; i < KM_COUNT(snapshot_lens); i++) {
        const size_t size = write_backup(snapshot_lens[i]);
        const size_t body_len = size - parity_len(size);
        const struct {
            size_t size;
            enum outcome outcome;
        } cases[] = {
            {size + 1000000, CORRECTED},
            {roundup(size + 1, 512), CORRECTED},
            {size + 1, CORRECTED},
            {size, INTACT},
            {size - 1, CORRECTED},
            {body_len, CORRECTED},
            {body_len - 1, REFUSED},
            {9, REFUSED},
            {0, REFUSED},
        };

        for (size_t j = 0; j < KM_COUNT(cases); j++) {
            assert_int_equal(ftruncate(fd, (off_t)cases[j].size), 0);
            assert_int_equal(read_backup(snapshot_lens[i]), cases[j].outcome);
        }
    }
}

static void a_run_of_half_a_stripe_is_corrected_anywhere(void **state)
{
    (void)state;

    for (size_t i = 0; i < KM_COUNT(snapshot_lens); i++) {
        const size_t size = write_backup(snapshot_lens[i]);
        const size_t stripe = parity_len(size);
        const size_t run = stripe / 2;

        /* The runs overlap, so one crosses each boundary, including the end of the body. */
        for (size_t at = 0; at + run <= size; at += run - 1)
            assert_run_is_corrected(snapshot_lens[i], at, run);

        assert_run_is_corrected(snapshot_lens[i], stripe - 1, 2);
        assert_run_is_corrected(snapshot_lens[i], size - stripe - 1, run);
        assert_run_is_corrected(snapshot_lens[i], size - run, run);
    }
}

static void a_padded_file_is_corrected_too(void **state)
{
    (void)state;
    const size_t size = write_backup(50000);

    assert_int_equal(ftruncate(fd, (off_t)(size + 511)), 0);
    assert_run_is_corrected(50000, SECTOR_LEN, SECTOR_LEN);
}

static void any_stored_length_is_tolerated(void **state)
{
    (void)state;
    const uint64_t lens[] = {0, 1, INT64_MAX, UINT64_MAX};

    write_backup(100);
    for (size_t i = 0; i < KM_COUNT(lens); i++) {
        assert_int_equal(pwrite(fd, &lens[i], sizeof(lens[i]), 8), sizeof(lens[i]));
        assert_int_equal(read_backup(100), CORRECTED);
    }
}

static void a_run_of_more_than_a_stripe_is_refused(void **state)
{
    (void)state;

    write_backup(50000);
    invert(SECTOR_LEN, STRIPE_LEN_MIN + 1);
    assert_int_equal(read_backup(50000), REFUSED);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_the_body_must_be_complete),
        cmocka_unit_test(a_run_of_half_a_stripe_is_corrected_anywhere),
        cmocka_unit_test(a_padded_file_is_corrected_too),
        cmocka_unit_test(any_stored_length_is_tolerated),
        cmocka_unit_test(a_run_of_more_than_a_stripe_is_refused),
    };

    fd = memfd_create("backup", MFD_CLOEXEC);
    if (km_log_open("test_backup_file", "none", KM_LOG_ERROR) || km_secret_new(&key, KM_SHARE_LEN))
        return 1;

    memset(key.data, 7, key.len);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
