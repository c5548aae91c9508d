/* SPDX-License-Identifier: Apache-2.0
 *
 * A certificate authority in a temporary directory. Unlike a real one, it has no name constraint
 * and takes any extended key usage, so that tests can issue certificates that must be refused.
 */
#include "tests/unit/pki.h"

#include <assert.h>
#include <openssl/x509v3.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define CA_DAYS 30

static void check(enum km_err err, const struct km_error *error)
{
    if (err != KM_OK)
        fprintf(stderr, "%s\n", KM_ERROR_TEXT(error));
    assert(err == KM_OK);
}

void pki_init(struct pki *pki)
{
    static const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:TRUE"},
        {NID_key_usage, "critical,keyCertSign"},
        {0},
    };
    struct km_error error = {0};
    struct km_issuer *ca = &pki->ca;

    *pki = (struct pki){.dir = "/tmp/km-pki.XXXXXX", .ca.cluster = "test"};
    assert(mkdtemp(pki->dir) != NULL);
    snprintf(pki->ca_path, sizeof(pki->ca_path), "%s/ca.crt", pki->dir);

    check(km_issuer_generate_key(&ca->key, &error), &error);
    check(km_issuer_sign(ca, pki->dir, extensions, ca->key, CA_DAYS, &ca->cert, &error), &error);
    check(km_pem_write_cert(pki->ca_path, ca->cert, KM_FILE_CREATE, &error), &error);
}

void pki_fini(struct pki *pki)
{
    struct km_error error = {0};

    check(km_directory_remove(pki->dir, &error), &error);
    km_issuer_fini(&pki->ca);
}

const char *pki_path(struct pki *pki, const char *file, const char *suffix, char buf[160])
{
    snprintf(buf, 160, "%s/%s.%s", pki->dir, file, suffix);
    return buf;
}

void pki_issue(struct pki *pki, const char *file, const char *uri, int days)
{
    char path[160];
    char san[300];
    const char *role_usage = strstr(uri, "/server/") ? "serverAuth,clientAuth" : "clientAuth";
    const char *usage = pki->usage ? pki->usage : role_usage;
    const struct km_cert_extension extensions[] = {
        {NID_subject_alt_name, san},
        {usage[0] != '\0' ? NID_ext_key_usage : 0, usage},
        {0},
    };
    struct km_error error = {0};
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    snprintf(san, sizeof(san), "URI:%s", uri);
    check(km_issuer_generate_key(&key, &error), &error);
    check(km_issuer_sign(&pki->ca, file, extensions, key, days, &cert, &error), &error);

    pki_path(pki, file, "crt", path);
    check(km_pem_write_cert(path, cert, KM_FILE_REPLACE, &error), &error);

    /* A test passes a certificate in place of a key, which must get past the check of its mode. */
    assert(chmod(path, 0600) == 0);

    pki_path(pki, file, "key", path);
    check(km_pem_write_key(path, key, KM_FILE_REPLACE, &error), &error);
    X509_free(cert);
    EVP_PKEY_free(key);
}

struct km_tls *pki_tls(struct pki *pki, const char *file, struct pki *trust, bool is_server)
{
    char cert[160];
    char key[160];
    struct km_error error = {0};
    struct km_tls *tls = NULL;
    enum km_err err =
        km_tls_new("c1", pki_path(pki, file, "crt", cert), pki_path(pki, file, "key", key),
                   trust->ca_path, is_server, &tls, &error);

    check(err, &error);
    return tls;
}
