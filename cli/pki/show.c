/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki show: prints the certificates in a PEM file. Identities are parsed by the same
 * code as in the module and the server. Main thread.
 */
#include "cli/core/cli.h"
#include "cli/pki/pki.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <errno.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

/* The printable fields of one certificate. */
struct cert_info {
    bool has_identity;
    const char *kind; /* the role, "authority" or "none" */
    char identity[KM_IDENTITY_MAX + 64];
    char not_before[PKI_TIME_SIZE];
    char not_after[PKI_TIME_SIZE];
    int days_left;
    char *issuer; /* may be NULL */
    char *serial; /* may be NULL */
    char sha256[KM_HEX_SIZE(32)];
    char officer[KM_WHO_MAX]; /* ROLE/NAME if it is an officer's certificate; else empty */
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)]; /* fingerprint, as under [revoked] in client.conf */
};

static const struct cli_column json_columns[] = {
    {NULL, "identity"},   {NULL, "kind"},
    {NULL, "not_before"}, {NULL, "not_after"},
    {NULL, "days_left"},  {NULL, "issuer"},
    {NULL, "serial"},     {NULL, "sha256"},
    {NULL, "key"},        {0},
};

static void describe_identity(X509 *cert, struct cert_info *info)
{
    char cluster[KM_NAME_MAX + 1];
    bool is_ca = X509_check_ca(cert) == 1;
    struct km_identity id;

    info->has_identity = km_identity_of(cert, &id) == KM_OK;
    if (info->has_identity) {
        info->kind = is_ca ? "authority" : km_role_text(id.role);
        snprintf(info->identity, sizeof(info->identity), "%s", id.uri);
        km_hex_encode(id.tls_key, sizeof(id.tls_key), info->key, sizeof(info->key));
        if (id.role == KM_ROLE_OFFICER && !is_ca)
            strcpy(info->officer, id.who);
    } else if (is_ca) {
        info->kind = "authority";
        pki_ca_cluster(cert, cluster);
        km_sanitize_text(cluster);
        snprintf(info->identity, sizeof(info->identity), "certificate authority%s%s",
                 cluster[0] != '\0' ? " of cluster " : "", cluster);
    } else {
        info->kind = "none";
        snprintf(info->identity, sizeof(info->identity),
                 "none (expected exactly one URI spiffe://CLUSTER/ROLE/NAME)");
    }
}

static void cert_info_init(struct cert_info *info, X509 *cert)
{
    unsigned char digest[EVP_MAX_MD_SIZE];
    unsigned len = 0;

    *info = (struct cert_info){.days_left = pki_days_left(cert)};
    describe_identity(cert, info);
    pki_format_time(X509_get0_notBefore(cert), info->not_before);
    pki_format_time(X509_get0_notAfter(cert), info->not_after);

    /* X509_NAME_oneline escapes unprintable characters. */
    info->issuer = X509_NAME_oneline(X509_get_issuer_name(cert), NULL, 0);

    KM_CLEANUP(km_bn_freep) BIGNUM *serial = ASN1_INTEGER_to_BN(X509_get0_serialNumber(cert), NULL);
    info->serial = serial ? BN_bn2hex(serial) : NULL;

    if (X509_digest(cert, EVP_sha256(), digest, &len) == 1)
        km_hex_encode(digest, len, info->sha256, sizeof(info->sha256));
}

static void print_text(const struct cert_info *info, bool is_first)
{
    if (!is_first)
        putchar('\n');

    printf("identity    %s\n", info->identity);
    printf("valid from  %s\n", info->not_before);
    if (info->days_left >= 0)
        printf("valid until %s (%d days left)\n", info->not_after, info->days_left);
    else
        printf("valid until %s (expired)\n", info->not_after);

    printf("issuer      %s\n", info->issuer ? info->issuer : "?");
    printf("serial      %s\n", info->serial ? info->serial : "?");
    printf("sha256      %s\n", info->sha256);
    if (info->has_identity)
        printf("key         %s\n", info->key);
    if (info->officer[0] != '\0')
        printf("approver    %s: sha256:%s\n", info->officer, info->key);
}

static void add_json_row(struct cli_table *table, const struct cert_info *info)
{
    cli_table_cell(table, "%s", info->has_identity ? info->identity : "");
    cli_table_cell(table, "%s", info->kind);
    cli_table_cell(table, "%s", info->not_before);
    cli_table_cell(table, "%s", info->not_after);
    cli_table_number(table, info->days_left);
    cli_table_cell(table, "%s", info->issuer ? info->issuer : "?");
    cli_table_cell(table, "%s", info->serial ? info->serial : "?");
    cli_table_cell(table, "%s", info->sha256);
    cli_table_cell(table, "%s", info->key);
}

static enum cli_exit show_file(const char *path)
{
    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    if (!file)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", path, strerror(errno));

    struct cli_table *table = cli_table_new("certificates", json_columns, true /* is_json */);
    unsigned n_shown = 0;

    for (X509 *cert; (cert = PEM_read_X509(file, NULL, NULL, NULL)); n_shown++) {
        struct cert_info info;

        cert_info_init(&info, cert);
        if (cli_options.is_json)
            add_json_row(table, &info);
        else
            print_text(&info, n_shown == 0);

        OPENSSL_free(info.issuer);
        OPENSSL_free(info.serial);
        X509_free(cert);
    }

    bool is_complete = n_shown > 0 && ERR_GET_REASON(ERR_peek_last_error()) == PEM_R_NO_START_LINE;
    if (!is_complete)
        km_log(KM_LOG_ERROR, "%s contains no PEM certificate%s: %s", path,
               n_shown > 0 ? " after the ones shown" : "", km_openssl_reason());
    else if (cli_options.is_json)
        cli_table_print(table);

    ERR_clear_error();
    cli_table_free(table);
    return is_complete ? CLI_OK : CLI_FAILED;
}

enum cli_exit cli_pki_show(void)
{
    const char *path = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &path, "FILE", .help = "PEM file with one or more certificates",
         .is_required = true},
        {0},
    };

    cli_parse(options, NULL /* text */, "pki/web-1.crt");
    return show_file(path);
}
