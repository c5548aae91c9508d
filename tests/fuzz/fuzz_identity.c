/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes identities, certificates and keys. Each input is tried as a URI, as a certificate, public
 * key and private key in DER, and as the text and the content of an invitation file. An accepted
 * identity must format back to the same URI.
 */
#include "tests/fuzz/fuzz.h"

#include "common/crypto/invitation.h"
#include "common/util/identity.h"
#include "common/util/x509_name.h"
#include "common/wire/x509.h"

#include <openssl/evp.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void check(const struct km_identity *id, const char *uri)
{
    char again[KM_IDENTITY_MAX + 1];
    snprintf(again, sizeof(again), "spiffe://%s/%s/%s", id->cluster, km_role_text(id->role),
             id->name);
    assert(strcmp(again, uri) == 0 && strcmp(id->uri, uri) == 0);
    assert(id->is_workload == km_is_issuer(id->workload.issuer));
}

static void make_workload(X509 *cert)
{
    const struct km_workload_origin origin = {.issuer = "issuer/k8s", .description = "shop/web"};
    char text[KM_ORIGIN_TEXT_MAX];

    km_workload_origin_format(&origin, text);

    X509_EXTENSION *comment = X509V3_EXT_nconf_nid(NULL, NULL, NID_netscape_comment, text);
    assert(comment && X509_add_ext(cert, comment, -1) == 1);
    X509_EXTENSION_free(comment);

    KM_CLEANUP(km_x509_name_freep) X509_NAME *issuer = km_x509_name_new("c", KM_ENROLLMENT_ISSUER);
    assert(issuer && X509_set_issuer_name(cert, issuer) == 1);
}

static void add_certificate(void (*add)(const void *data, size_t len), const char *san)
{
    X509 *cert = X509_new();
    EVP_PKEY *key = EVP_EC_gen("P-256");
    X509_EXTENSION *ext = X509V3_EXT_nconf_nid(NULL, NULL, NID_subject_alt_name, san);
    unsigned char *der = NULL;

    assert(cert != NULL && key != NULL && ext != NULL);
    assert(X509_set_version(cert, X509_VERSION_3) == 1 && X509_set_pubkey(cert, key) == 1 &&
           X509_add_ext(cert, ext, -1) == 1);
    assert(X509_gmtime_adj(X509_getm_notBefore(cert), 0) != NULL &&
           X509_gmtime_adj(X509_getm_notAfter(cert), 3600) != NULL);
    if (strstr(san, "/client/"))
        make_workload(cert);
    assert(X509_sign(cert, key, EVP_sha256()) > 0);

    int len = i2d_X509(cert, &der);
    assert(len > 0);
    add(der, (size_t)len);
    OPENSSL_free(der);
    X509_EXTENSION_free(ext);
    EVP_PKEY_free(key);
    X509_free(cert);
}

static void add_invitation(void (*add)(const void *data, size_t len))
{
    Kmw__InvitationFile invitation = KMW__INVITATION_FILE__INIT;
    Kmw__Server server = KMW__SERVER__INIT;
    Kmw__Server *servers[] = {&server};
    uint8_t packed[256];
    char *text;

    server.name = server.zone = invitation.cluster = (char *)"a";
    server.address = (char *)"[::1]:7000";
    invitation.servers = servers;
    invitation.n_servers = 1;
    invitation.ca = invitation.certificate = invitation.key =
        (ProtobufCBinaryData){3, (void *)"PEM"};
    add(packed, kmw__invitation_file__pack(&invitation, packed));

    BIO *pem = BIO_new(BIO_s_mem());
    assert(pem != NULL && km_invitation_encode(&invitation, pem) == KM_OK);

    long len = BIO_get_mem_data(pem, &text);
    add(text, (size_t)len);
    BIO_free(pem);
}

/* Nothing in an accepted invitation may add a line to client.conf. */
static void check_invitation(const void *text, size_t len)
{
    Kmw__InvitationFile *invitation = NULL;

    if (km_invitation_decode(text, len, &invitation) != KM_OK)
        return;

    assert(!strchr(invitation->cluster, '\n'));
    for (size_t i = 0; i < invitation->n_servers; i++) {
        const Kmw__Server *server = invitation->servers[i];

        assert(!strchr(server->name, '\n') && !strchr(server->zone, '\n') &&
               !strchr(server->address, '\n'));
    }

    km_invitation_free(invitation);
}

static void check_invitation_content(const uint8_t *data, size_t len)
{
    BIO *pem = BIO_new(BIO_s_mem());
    char *text;

    if (pem != NULL && PEM_write_bio(pem, "KEYMOOT INVITATION", "", data, (long)len) > 0) {
        long text_len = BIO_get_mem_data(pem, &text);
        check_invitation(text, (size_t)text_len);
    }

    BIO_free(pem);
}

static void check_certificate(ProtobufCBinaryData der, enum km_x509_use use)
{
    struct km_identity id;
    X509 *cert = km_x509_decode(der, use);

    if (!cert)
        return;
    if (km_identity_of(cert, &id) == KM_OK)
        check(&id, id.uri);

    /* The work that precedes trust: decoding the extensions, and using the sender's key. */
    (void)X509_get_extension_flags(cert);
    if (use == KM_X509_IDENTITY)
        (void)X509_verify(cert, X509_get0_pubkey(cert));

    /* The check must have seen the same key as OpenSSL. */
    ProtobufCBinaryData seen = km_x509_copy_key_info(der);
    uint8_t *info = NULL;
    int len = i2d_X509_PUBKEY(X509_get_X509_PUBKEY(cert), &info);

    assert(len > 0 && km_bytes_equal(seen, km_bytes(info, (size_t)len)));
    free(seen.data);
    OPENSSL_free(info);
    X509_free(cert);
}

static void check_keys(ProtobufCBinaryData der)
{
    PKCS8_PRIV_KEY_INFO *info =
        d2i_PKCS8_PRIV_KEY_INFO(NULL, &(const uint8_t *){der.data}, (long)der.len);

    if (info)
        EVP_PKEY_free(km_x509_decode_private_key(info));
    PKCS8_PRIV_KEY_INFO_free(info);

    EVP_PKEY_free(km_x509_decode_public_key(der));
    free(km_x509_copy_key_info(der).data);
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const uris[] = {"spiffe://prod/server/a",
                                       "spiffe://c.example/custodian/x_1-y", "spiffe://c/client/..",
                                       "spiffe:///client/n", "http://c/client/n"};

    for (size_t i = 0; i < sizeof(uris) / sizeof(uris[0]); i++)
        add(uris[i], strlen(uris[i]));
    add_invitation(add);
    add_certificate(add, "URI:spiffe://prod/server/a");
    add_certificate(add, "URI:spiffe://prod/server/a,URI:spiffe://prod/server/b");
    add_certificate(add, "DNS:a.example,email:a@example,IP:127.0.0.1,URI:spiffe://prod/client/a");

    fuzz_limit_time(100 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct km_identity id;
    char *text = malloc(len + 1);

    assert(text != NULL);
    memcpy(text, data, len);
    text[len] = '\0';
    if (km_identity_parse(text, &id) == KM_OK)
        check(&id, text);

    free(text);

    check_certificate(km_bytes(data, len), KM_X509_IDENTITY);
    check_certificate(km_bytes(data, len), KM_X509_STORED);
    check_keys(km_bytes(data, len));
    check_invitation(data, len);
    check_invitation_content(data, len);
    return 0;
}
