/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the certificates of `keymootd --dev`. The CA's key is never written to disk, so no
 * further certificates can be issued. Main thread.
 */
#include "server/tools/dev.h"

#include "common/crypto/issuer.h"
#include "common/util/array.h"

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
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    if (km_identity_parse(uri, &id) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "invalid identity %s", uri);

    enum km_err err = km_issuer_generate_key(&key, error);
    if (!err)
        err = km_issuer_certify(ca, &id, key, VALID_DAYS, &cert, error);
    if (!err)
        err = km_pem_write_cert(file_path(dir, id.name, "crt", path), cert, KM_FILE_CREATE, error);
    if (!err)
        err = km_pem_write_key(file_path(dir, id.name, "key", path), key, KM_FILE_CREATE, error);

    X509_free(cert);
    EVP_PKEY_free(key);
    return err;
}

enum km_err km_dev_create_certificates(const char *dir, struct km_error *error)
{
    char path[PATH_MAX];
    struct km_issuer ca;

    enum km_err err = km_issuer_init(&ca, KM_DEV_CLUSTER, VALID_DAYS, error);
    if (!err)
        err = km_pem_write_cert(file_path(dir, "ca", "crt", path), ca.cert, KM_FILE_CREATE, error);

    for (size_t i = 0; i < KM_COUNT(identities) && !err; i++)
        err = issue(&ca, dir, identities[i], error);

    km_issuer_fini(&ca);
    return err;
}
