/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses identities. A certificate must contain exactly one URI, of the form
 * spiffe://<cluster>/<role>/<name>. Anything else is refused, so that two programs can never
 * read different identities from one certificate. No state; any thread.
 */
#include "common/util/identity.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"

#include "common/util/array.h"
#include "common/util/x509_name.h"

#include <arpa/inet.h>
#include <inttypes.h>
#include <openssl/err.h>
#include <openssl/x509v3.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define SCHEME "spiffe://"

static const char *const role_texts[] = {
#define KM_ROLE_ROW(name, text) [KM_ROLE_##name] = text,
    KM_ROLES(KM_ROLE_ROW)
#undef KM_ROLE_ROW
};
#define N_ROLES KM_COUNT(role_texts)

const char *km_role_text(enum km_role role)
{
    return (unsigned)role < N_ROLES ? role_texts[role] : "?";
}

enum km_err km_role_parse(const char *text, enum km_role *ret)
{
    if (strcmp(text, KM_KMIP_WORD) == 0) {
        *ret = KM_ROLE_CLIENT;
        return KM_OK;
    }

    for (size_t i = 0; i < N_ROLES; i++) {
        if (strcmp(text, role_texts[i]) == 0) {
            *ret = (enum km_role)i;
            return KM_OK;
        }
    }

    return KM_ERR_IDENTITY;
}

/* Copies the name at `*text`, up to the character `end`, to `ret` and advances past `end`. */
static bool take_name(const char **text, char end, char ret[KM_NAME_MAX + 1])
{
    const char *stop = strchr(*text, end);
    if (!stop || stop - *text > KM_NAME_MAX)
        return false;

    size_t n = (size_t)(stop - *text);
    memcpy(ret, *text, n);
    ret[n] = '\0';
    *text += n + (end != '\0');
    return km_is_name(ret);
}

enum km_err km_identity_parse(const char *uri, struct km_identity *ret)
{
    struct km_identity id = {0};
    char role[KM_NAME_MAX + 1];
    const char *p = uri;

    if (strlen(uri) >= sizeof(id.uri))
        return KM_ERR_IDENTITY;
    if (strncmp(p, SCHEME, strlen(SCHEME)) != 0)
        return KM_ERR_IDENTITY;

    p += strlen(SCHEME);
    if (!take_name(&p, '/', id.cluster) || !take_name(&p, '/', role) ||
        !take_name(&p, '\0', id.name))
        return KM_ERR_IDENTITY;
    if (km_role_parse(role, &id.role) != KM_OK)
        return KM_ERR_IDENTITY;

    strcpy(id.uri, uri);
    strcpy(id.who, uri + strlen(SCHEME) + strlen(id.cluster) + 1);
    *ret = id;
    return KM_OK;
}

enum km_err km_identity_parse_who(const char *cluster, const char *who, struct km_identity *ret)
{
    char uri[KM_IDENTITY_MAX];

    if (snprintf(uri, sizeof(uri), SCHEME "%s/%s", cluster, who) >= (int)sizeof(uri))
        return KM_ERR_IDENTITY;
    return km_identity_parse(uri, ret);
}

struct km_identity km_identity_anonymous(const char *cluster)
{
    struct km_identity id = {
        .role = KM_ROLE_CLIENT, .uri = KM_ANONYMOUS, .who = KM_ANONYMOUS, .is_anonymous = true};

    snprintf(id.cluster, sizeof(id.cluster), "%s", cluster);
    return id;
}

bool km_has_role(const char *who, enum km_role role)
{
    const char *word = km_role_text(role);
    size_t len = strlen(word);

    return strncmp(who, word, len) == 0 && who[len] == '/';
}

bool km_is_issuer(const char *who)
{
    size_t len = strlen(KM_ISSUER_PREFIX);

    return strncmp(who, KM_ISSUER_PREFIX, len) == 0 && km_is_name(who + len);
}

bool km_is_kmip_client(const char *who)
{
    return strncmp(who, KM_KMIP_PREFIX, strlen(KM_KMIP_PREFIX)) == 0;
}

void km_workload_origin_format(const struct km_workload_origin *origin,
                               char ret[KM_ORIGIN_TEXT_MAX])
{
    char binding[KM_HEX_SIZE(sizeof(origin->binding))];

    km_hex_encode(origin->binding, sizeof(origin->binding), binding, sizeof(binding));
    snprintf(ret, KM_ORIGIN_TEXT_MAX, "%u %" PRIu64 " %" PRIu64 " %s %s %s", origin->generation,
             origin->issued_s, origin->expires_s, binding, origin->issuer, origin->description);
}

/* Returns false if `cert` has no comment in the format of km_workload_origin_format. */
static bool read_origin(const X509 *cert, struct km_workload_origin *ret)
{
    ASN1_IA5STRING *comment = X509_get_ext_d2i(cert, NID_netscape_comment, NULL, NULL);
    struct km_workload_origin origin = {0};
    char text[KM_ORIGIN_TEXT_MAX] = "";
    char *rest = text;

    if (comment)
        snprintf(text, sizeof(text), "%.*s", ASN1_STRING_length(comment),
                 (const char *)ASN1_STRING_get0_data(comment));
    ASN1_IA5STRING_free(comment);

    const char *generation = strsep(&rest, " ");
    const char *issued = strsep(&rest, " ");
    const char *expires = strsep(&rest, " ");
    const char *binding = strsep(&rest, " ");
    const char *issuer = strsep(&rest, " ");

    if (!rest || !km_is_issuer(issuer) || strlen(binding) != 2 * sizeof(origin.binding) ||
        !km_hex_decode(binding, origin.binding, sizeof(origin.binding)))
        return false;

    origin.generation = (uint32_t)strtoul(generation, NULL, 10);
    origin.issued_s = strtoull(issued, NULL, 10);
    origin.expires_s = strtoull(expires, NULL, 10);
    snprintf(origin.issuer, sizeof(origin.issuer), "%s", issuer);
    snprintf(origin.description, sizeof(origin.description), "%s", rest);
    km_sanitize_text(origin.description);
    *ret = origin;
    return true;
}

static bool seconds_of(const ASN1_TIME *time, long long *ret)
{
    struct tm tm;

    if (ASN1_TIME_to_tm(time, &tm) != 1)
        return false;

    *ret = (long long)timegm(&tm);
    return true;
}

struct km_validity km_validity_between(const ASN1_TIME *not_before, const ASN1_TIME *not_after)
{
    long long start_s = 0;
    long long end_s = 0;

    seconds_of(not_before, &start_s);
    seconds_of(not_after, &end_s);
    return (struct km_validity){MAX(start_s, 0), MAX(end_s, 0)};
}

struct km_validity km_validity_of(const X509 *cert)
{
    return km_validity_between(X509_get0_notBefore(cert), X509_get0_notAfter(cert));
}

void km_serial_format(const X509 *cert, char ret[KM_SERIAL_MAX])
{
    const ASN1_INTEGER *serial = X509_get0_serialNumber(cert);

    km_hex_encode(ASN1_STRING_get0_data(serial), (size_t)ASN1_STRING_length(serial), ret,
                  KM_SERIAL_MAX);
}

static bool names_enrollment_issuer(const X509 *cert)
{
    char name[sizeof(KM_ENROLLMENT_ISSUER)];

    return km_x509_name_text(X509_get_issuer_name(cert), NID_commonName, name, sizeof(name)) &&
           strcmp(name, KM_ENROLLMENT_ISSUER) == 0;
}

/* Copies the certificate's URI to `ret`. Returns false unless there is exactly one. */
static bool copy_uri(const GENERAL_NAMES *names, char ret[KM_IDENTITY_MAX])
{
    const ASN1_IA5STRING *uri = NULL;

    for (int i = 0; i < sk_GENERAL_NAME_num(names); i++) {
        const GENERAL_NAME *name = sk_GENERAL_NAME_value(names, i);
        if (name->type != GEN_URI)
            continue;
        if (uri)
            return false;
        uri = name->d.uniformResourceIdentifier;
    }

    /* An ASN.1 string may contain a NUL, which would hide the rest of the URI. */
    int len = uri ? ASN1_STRING_length(uri) : 0;
    if (len <= 0 || len >= KM_IDENTITY_MAX || memchr(ASN1_STRING_get0_data(uri), 0, (size_t)len))
        return false;

    memcpy(ret, ASN1_STRING_get0_data(uri), (size_t)len);
    ret[len] = '\0';
    return true;
}

enum km_err km_identity_of(X509 *cert, struct km_identity *ret)
{
    struct km_identity id = {0};
    char uri[KM_IDENTITY_MAX];

    ERR_set_mark();

    /* The result is also NULL if the extension occurs twice. */
    GENERAL_NAMES *names = X509_get_ext_d2i(cert, NID_subject_alt_name, NULL, NULL);

    bool is_valid = copy_uri(names, uri) && km_identity_parse(uri, &id) == KM_OK &&
                    !km_is_kmip_client(id.who) &&
                    seconds_of(X509_get0_notBefore(cert), &id.not_before) &&
                    seconds_of(X509_get0_notAfter(cert), &id.not_after) &&
                    X509_pubkey_digest(cert, EVP_sha256(), id.tls_key, NULL) == 1;
    if (is_valid) {
        km_serial_format(cert, id.serial);
        id.is_enrolled = names_enrollment_issuer(cert);
        id.is_workload = id.is_enrolled && read_origin(cert, &id.workload);
        *ret = id;
    }

    GENERAL_NAMES_free(names);
    ERR_pop_to_mark();
    return is_valid ? KM_OK : KM_ERR_IDENTITY;
}

void km_address_format(const uint8_t address[KM_ADDRESS_LEN], char ret[KM_ADDRESS_TEXT_MAX])
{
    struct in6_addr v6;

    memcpy(&v6, address, sizeof(v6));
    if (IN6_IS_ADDR_V4MAPPED(&v6))
        inet_ntop(AF_INET, address + 12, ret, KM_ADDRESS_TEXT_MAX);
    else
        inet_ntop(AF_INET6, &v6, ret, KM_ADDRESS_TEXT_MAX);
}
