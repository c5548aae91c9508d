/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes certificate/key pairs. A key that may be in use is never overwritten without --force. Main
 * thread.
 */
#include "cli/pki/pki.h"

#include "cli/pki/admin_key.h"
#include "cli/pki/identity.h"
#include "common/util/file_lock.h"
#include "common/util/try.h"

#include <stdio.h>
#include <unistd.h>

/* The name of a certificate while its key is being written. It is written first, and renamed last.
 * A key that has only a pending certificate was therefore left by an interrupted run, was never in
 * use, and can be replaced. */
#define PENDING_PATH "%s.incomplete"

static enum km_file_policy replace_if(bool exists)
{
    return exists ? KM_FILE_REPLACE : KM_FILE_CREATE;
}

enum km_err pki_pair_check(const struct pki_paths *paths, bool is_forced, struct km_error *error)
{
    char pending[PKI_PATH_MAX + 16];

    snprintf(pending, sizeof(pending), PENDING_PATH, paths->cert);

    bool has_key = km_file_exists(paths->key);
    bool has_cert = km_file_exists(paths->cert);
    bool has_pending = km_file_exists(pending);

    if (has_cert && !is_forced)
        return km_fail(error, KM_ERR_EXISTS,
                       "%s exists already and was left as it is" KM_REMEDY
                       "use it, or choose another name",
                       has_key ? paths->key : paths->cert);
    if (has_key && !has_cert && !has_pending)
        return km_fail(
            error, KM_ERR_EXISTS,
            "%s exists already without a certificate, so it may be a master key" KM_REMEDY
            "choose another name",
            paths->key);

    return KM_OK;
}

enum km_err pki_pair_write(const struct pki_paths *paths, X509 *cert, EVP_PKEY *key, bool is_forced,
                           struct km_error *error)
{
    char pending[PKI_PATH_MAX + 16];
    KM_CLEANUP(km_file_unlock) struct km_file_lock lock = {0};

    /* A renewal must not put back a certificate for the old key. */
    KM_TRY(km_file_lock(&lock, paths->cert, paths->cert, KM_FILE_LOCK_WAIT_S, error));
    snprintf(pending, sizeof(pending), PENDING_PATH, paths->cert);

    bool has_key = km_file_exists(paths->key);
    bool has_pending = km_file_exists(pending);

    KM_CLEANUP(km_secret_free) struct km_secret key_text = KM_SECRET_EMPTY;

    KM_TRY(pki_pair_check(paths, is_forced, error));
    KM_TRY(admin_key_encode(paths->key, key, admin_key_kind_of(cert), &key_text, error));

    KM_CLEANUP(km_bio_freep) BIO *pem = identity_certificate_pem(cert);
    ProtobufCBinaryData text = identity_bio_bytes(pem);

    KM_TRY(km_file_write_pending(pending, paths->cert, 0644, text.data, text.len,
                                 replace_if(has_pending), error));

    /* Without --force, the owner of a leftover key must not get the new one. */
    if (has_key && !is_forced)
        unlink(paths->key);
    KM_TRY(km_file_write(paths->key, 0600, key_text.data, key_text.len,
                         replace_if(has_key && is_forced), error));
    if (km_file_rename(pending, paths->cert, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_IO, "%s" KM_REMEDY "run the command again",
                               error->cause);
    return KM_OK;
}
