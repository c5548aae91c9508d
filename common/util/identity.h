/* SPDX-License-Identifier: Apache-2.0
 *
 * The identity in a certificate: its only URI subject alternative name,
 * spiffe://<cluster>/<role>/<name>. The common name is never used. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/util/expiry.h"

#include <openssl/types.h>
#include <stdbool.h>
#include <stdint.h>

#define KM_NAME_MAX 64      /* bytes of a cluster, role or member name, excluding the NUL */
#define KM_IDENTITY_MAX 224 /* bytes of a URI, including the NUL */
#define KM_ADDRESS_LEN 16   /* bytes of an IPv6 address; IPv4 addresses are mapped (RFC 4291) */
#define KM_WHO_MAX 80       /* bytes of ROLE/NAME, including the NUL */
#define KM_SERIAL_MAX                                                           \
    41 /* bytes of a serial number in hex, including the NUL (RFC 5280 4.1.2.2) \
        */
#define KM_ADDRESS_TEXT_MAX 46 /* bytes of a formatted address, including the NUL */
#define KM_TLS_KEY_LEN 32      /* bytes of the fingerprint of a certificate's key */

/* The common name of the issuer of the certificates that the cluster itself issues. */
#define KM_ENROLLMENT_ISSUER "keymoot enrollment"

/* The `who` and `uri` of a caller without a certificate. No certificate can have it. */
#define KM_ANONYMOUS "anonymous"

/* The identity in the certificate of every server's invitation. It is not a server's, so that the
 * invitation cannot pose as one. */
#define KM_JOINING_WHO "client/server-invitation"

/* What precedes the name of a token issuer in the table of identities. It is not a role. */
#define KM_ISSUER_PREFIX "issuer/"

/* What precedes the name of a KMIP client. Such an identity has the role of a client, but no
 * certificate of the cluster can have it: only a gateway speaks for it. */
#define KM_KMIP_WORD "kmip"
#define KM_KMIP_PREFIX KM_KMIP_WORD "/"

#define KM_JWT_SKEW_S 60       /* how far the clock of a JWT's issuer may be ahead */
#define KM_ORIGIN_TEXT_MAX 400 /* bytes of a formatted km_workload_origin, including the NUL */

/* The roles of callers: the enum's suffix and the word in the URI. */
#define KM_ROLES(X)     \
    X(SERVER, "server") \
    X(CLIENT, "client") \
    X(OPERATOR, "operator") X(OFFICER, "officer") X(AUDITOR, "auditor") X(CUSTODIAN, "custodian")
enum km_role {
#define KM_ROLE_ROW(name, text) KM_ROLE_##name,
    KM_ROLES(KM_ROLE_ROW)
#undef KM_ROLE_ROW
};

/* What a workload's certificate says about the token for which it was issued. */
struct km_workload_origin {
    uint32_t generation;     /* of the master key, from which the issuing key is derived */
    uint64_t issued_s;       /* the JWT's iat */
    uint64_t expires_s;      /* the JWT's exp */
    uint8_t binding[32];     /* identifies the policy's rule and the key that signed the token */
    char issuer[KM_WHO_MAX]; /* issuer/NAME */
    char description[192];   /* of the pod or job */
};

struct km_identity {
    char cluster[KM_NAME_MAX + 1];
    enum km_role role;
    char name[KM_NAME_MAX + 1];
    char uri[KM_IDENTITY_MAX];           /* the complete URI */
    char who[KM_WHO_MAX];                /* the URI's path, such as "client/app" */
    char serial[KM_SERIAL_MAX];          /* the certificate's serial number in hex, or empty */
    uint8_t address[KM_ADDRESS_LEN];     /* the connection's source; zeros except on a server */
    long long not_before;                /* seconds since 1970; 0 if not from a certificate */
    long long not_after;                 /* likewise */
    uint8_t tls_key[KM_TLS_KEY_LEN];     /* SHA-256 of the subjectPublicKey, or zeros */
    bool is_enrolled;                    /* the certificate names KM_ENROLLMENT_ISSUER */
    bool is_anonymous;                   /* there is no certificate; the role is that of a client */
    bool is_workload;                    /* it was issued for a JWT; unproven if is_anonymous */
    struct km_workload_origin workload;  /* zeros unless is_workload */
    char key_namespace[KM_NAME_MAX + 1]; /* to which a KMIP client is confined; otherwise empty */
};

/* Parses `uri`. Each name must satisfy km_is_name. Errors: KM_ERR_IDENTITY. */
enum km_err km_identity_parse(const char *uri, struct km_identity *ret) KM_CHECKED;

/* Parses ROLE/NAME as an identity of `cluster`. Errors: KM_ERR_IDENTITY. */
enum km_err km_identity_parse_who(const char *cluster, const char *who,
                                  struct km_identity *ret) KM_CHECKED;

/* Reads the identity in `cert`. Errors: KM_ERR_IDENTITY unless it has exactly one URI, of the
 * right form. */
enum km_err km_identity_of(X509 *cert, struct km_identity *ret) KM_CHECKED;

/* Returns the identity of a caller of `cluster` who has no certificate. */
struct km_identity km_identity_anonymous(const char *cluster);

/* True if `who`, which is ROLE/NAME or a pattern of that form, begins with `role` and a slash. */
bool km_has_role(const char *who, enum km_role role);

/* True if `who` has the form issuer/NAME. */
bool km_is_issuer(const char *who);

/* True if `who`, which is ROLE/NAME or a pattern of that form, begins with KM_KMIP_PREFIX. */
bool km_is_kmip_client(const char *who);

/* Formats `origin` for a certificate's Netscape comment extension, which km_identity_of reads. */
void km_workload_origin_format(const struct km_workload_origin *origin,
                               char ret[KM_ORIGIN_TEXT_MAX]);

/* Returns the role's word, such as "client", as a static string. */
const char *km_role_text(enum km_role role);

/* Parses a role's word, or KM_KMIP_WORD as that of a client. Errors: KM_ERR_IDENTITY. */
enum km_err km_role_parse(const char *text, enum km_role *ret) KM_CHECKED;

/* Formats an address such as km_identity.address. A mapped IPv4 address gets the dotted form. */
void km_address_format(const uint8_t address[KM_ADDRESS_LEN], char ret[KM_ADDRESS_TEXT_MAX]);

/* Writes the serial number of `cert` in hexadecimal, truncated to the standard's length. */
void km_serial_format(const X509 *cert, char ret[KM_SERIAL_MAX]);

/* Converts a certificate's times. One that is malformed or before 1970 becomes 0. */
struct km_validity km_validity_between(const ASN1_TIME *not_before, const ASN1_TIME *not_after);

/* Returns the period of validity of `cert`, as km_validity_between does. */
struct km_validity km_validity_of(const X509 *cert);
