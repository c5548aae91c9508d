/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the certificates of `keymootd --dev`. The CA's key is never written to disk, so no
 * further certificates can be issued. Main thread.
 */
#include "server/dev/dev.h"

#include "common/crypto/issuer.h"
#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"

#include <limits.h>
#include <stdio.h>

#define VALID_DAYS 30

static const char *const identities[] = {
    "spiffe://" KM_DEV_CLUSTER "/server/dev",
    "spiffe://" KM_DEV_CLUSTER "/client/app",
    "spiffe://" KM_DEV_CLUSTER "/operator/ops",
};

static const char *file_path(const char *dir, const char *name, const char *suffix,
                             char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%s/%s.%s", dir, name, suffix);
    return ret;
}

static enum km_err issue(const struct km_issuer *ca, const char *dir, const char *uri,
                         struct km_error *error)
{
    char path[PATH_MAX];
    struct km_identity id;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    if (km_identity_parse(uri, &id) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "invalid identity %s", uri);

    KM_TRY(km_issuer_generate_key(&key, error));
    KM_TRY(km_issuer_certify(ca, &id, key, VALID_DAYS, &cert, error));
    KM_TRY(km_pem_write_cert(file_path(dir, id.name, "crt", path), cert, KM_FILE_CREATE, error));
    return km_pem_write_key(file_path(dir, id.name, "key", path), key, KM_FILE_CREATE, error);
}

enum km_err km_dev_create_certificates(const char *dir, struct km_error *error)
{
    char path[PATH_MAX];
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};

    KM_TRY(km_issuer_init(&ca, KM_DEV_CLUSTER, VALID_DAYS, error));
    KM_TRY(km_pem_write_cert(file_path(dir, "ca", "crt", path), ca.cert, KM_FILE_CREATE, error));
    for (size_t i = 0; i < KM_COUNT(identities); i++)
        KM_TRY(issue(&ca, dir, identities[i], error));
    return KM_OK;
}
