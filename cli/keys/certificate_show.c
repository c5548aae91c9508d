/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot certificate show and export, and the rows of certificate list. Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/client/certificate.h"
#include "common/crypto/cert.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/x509.h"

#define ROLE_TEXT "A client needs the token's user PIN. Operators, officers and auditors need none."

#define VERSION_HELP "the key's version (default: the current one)"

static const struct cli_column properties[] = {
    {"Subject", "subject"}, {"Issuer", "issuer"},         {"Expires", "expires"},
    {"Status", "status"},   {"Valid from", "valid_from"}, {"Names", "names"},
    {"Serial", "serial"},   {"SHA-256", "sha256"},        {0},
};

static const struct cli_column list_columns[] = {
    {"TOKEN", "token"},     {"LABEL", "label"},   {"VERSION", "version"}, {"POSITION", "position"},
    {"SUBJECT", "subject"}, {"ISSUER", "issuer"}, {"EXPIRES", "expires"}, {"STATUS", "status"},
    {NULL, "valid_from"},   {NULL, "names"},      {NULL, "serial"},       {NULL, "sha256"},
    {NULL, "id"},           {NULL, "object"},     {NULL, "series"},       {0},
};

static const Kmw__KeyInfo *require_version(struct login *login, struct key_selector *selector,
                                           unsigned number)
{
    const Kmw__KeyInfo *key = key_require_one(login, selector);

    return number > 0 ? key_require_version(key_require_versions(login, key), number) : key;
}

/* Returns the chain of `version`, which the caller frees, or exits if it has none. */
static STACK_OF(X509) * require_chain(struct login *login, const Kmw__KeyInfo *version)
{
    STACK_OF(X509) *chain = NULL;

    cli_exit_on_failure(certificate_chain_fetch(login, version, CERTIFICATE_TO_SHOW, &chain));
    if (sk_X509_num(chain) > 0) {
        km_result_set("version=%u", version->key_version);
        return chain;
    }

    certificate_chain_free(chain);
    cli_exit(KM_LOG_FAILURE(CLI_NOT_FOUND,
                            "version %u of the key has no certificate" KM_REMEDY
                            "add one with `keymoot certificate import`",
                            version->key_version));
}

/* --- show --- */

static void add_properties(struct cli_table *table, const X509 *certificate)
{
    const ASN1_INTEGER *number = X509_get0_serialNumber(certificate);
    const ProtobufCBinaryData serial =
        km_bytes(ASN1_STRING_get0_data(number), (size_t)ASN1_STRING_length(number));
    KM_CLEANUP(km_freep) char *names = certificate_alt_names_text(certificate);
    uint8_t hash[SHA256_DIGEST_LENGTH];
    char name[CERTIFICATE_NAME_SIZE];

    km_check_allocation(X509_digest(certificate, EVP_sha256(), hash, NULL) == 1);

    cli_table_cell(table, "%s", certificate_name_text(X509_get_subject_name(certificate), name));
    cli_table_cell(table, "%s", certificate_name_text(X509_get_issuer_name(certificate), name));
    cli_table_time(table, (uint64_t)km_validity_of(certificate).end_s * 1000);
    cli_table_cell(table, "%s", certificate_status(certificate));
    cli_table_time(table, (uint64_t)km_validity_of(certificate).start_s * 1000);
    cli_table_cell(table, "%s", names);
    key_hex_cell(table, &serial);
    key_hex_cell(table, &(ProtobufCBinaryData){sizeof(hash), hash});
}

enum cli_exit cli_certificate_show(void)
{
    struct key_selector selector = {0};
    unsigned version = 0;
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&selector),
        KEY_VERSION_OPTION(&version, VERSION_HELP),
        {0},
    };

    cli_parse(options,
              "The status goes only by the dates. The command checks neither trust nor "
              "revocation.\n" ROLE_TEXT,
              "tls --token web");

    struct login *login = login_connect();
    STACK_OF(X509) *chain = require_chain(login, require_version(login, &selector, version));
    struct cli_table *table = cli_table_new("certificates", properties, true /* is_json */);

    for (int i = 0; i < sk_X509_num(chain); i++)
        add_properties(table, sk_X509_value(chain, i));

    if (cli_options.is_json)
        cli_table_print(table);
    for (int i = 0; !cli_options.is_json && i < sk_X509_num(chain); i++) {
        if (i > 0)
            putchar('\n');
        key_print_properties(properties, json_array_get(cli_table_get_json(table), (size_t)i));
    }

    cli_table_free(table);
    certificate_chain_free(chain);
    return CLI_OK;
}

/* --- export --- */

enum cli_exit cli_certificate_export(void)
{
    struct key_selector selector = {0};
    unsigned version = 0;
    const char *out = NULL;
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&selector),
        KEY_VERSION_OPTION(&version, VERSION_HELP),
        KEY_OUT_OPTION(&out),
        {0},
    };

    cli_parse(
        options,
        "The key's certificate comes first, and its issuers follow in the order that TLS servers "
        "need. --out replaces a file only if it has nothing but one chain.\n" ROLE_TEXT,
        "tls --token web --out tls.crt");

    struct login *login = login_connect();
    const Kmw__KeyInfo *key = require_version(login, &selector, version);
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = require_chain(login, key);
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *old = NULL;

    KM_TRY(certificate_read_output(out, &old));
    KM_TRY(certificate_check_replacement(out, old, sk_X509_value(chain, 0),
                                         key->is_current ? NULL : "choose a new --out"));
    return certificate_chain_write(out, chain);
}

/* --- list --- */

static bool has_key(const Kmw__KeyInfo *object)
{
    return !km_bytes_equal(object->series, object->id);
}

struct cli_table *certificate_table_new(bool has_tokens)
{
    struct cli_table *table = cli_table_new(
        "certificates", has_tokens ? list_columns : &list_columns[1], cli_options.is_json);

    cli_table_set_optional(table, "ISSUER,SUBJECT");
    return table;
}

bool certificate_table_add(struct cli_table *table, const char *token, const Kmw__KeyInfo *object)
{
    if (has_key(object) && km_cert_issuer_key(object->cka_id))
        return false;

    X509 *certificate = km_x509_decode(object->certificate, KM_X509_STORED);
    if (!certificate)
        return false;

    if (token)
        cli_table_cell(table, "%s", token);
    cli_table_label(table, object->label.data, object->label.len);
    if (has_key(object))
        cli_table_number(table, object->key_version);
    else
        cli_table_cell(table, "%s", "");

    if (object->erase_ms != 0)
        cli_table_cell(table, "to be erased");
    else
        cli_table_cell(table, "%s", has_key(object) ? key_position_name(object) : "no key");

    add_properties(table, certificate);
    key_hex_cell(table, &object->cka_id);
    key_hex_cell(table, &object->id);
    key_hex_cell(table, &object->series);
    X509_free(certificate);
    return true;
}
