/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key uri: prints the PKCS#11 URI of a key (RFC 7512), as text or in the PEM form of
 * OpenSSL's pkcs11-provider. The URI can name a PIN file, but never has the PIN. Main thread.
 */
#include "cli/client/certificate.h"

#include "cli/keys/keys.h"
#include "cli/pki/identity.h"
#include "cli/pki/token_key.h"
#include "common/pkcs11/cryptoki.h"
#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

/* RFC 7512 allows more characters, but shells and configuration files give them a meaning. */
#define UNRESERVED "-._~"

struct uri_options {
    struct key_selector selector;
    unsigned version;
    const char *certificate;
    const char *pin_source;
    bool is_pem;
    const char *out;
};

/* Percent-encodes all bytes except letters, digits and those in `plain`. */
static void put_text(FILE *uri, const void *data, size_t len, const char *plain)
{
    for (const uint8_t *c = data; len > 0; c++, len--)
        if (*c != '\0' && isascii(*c) && (isalnum(*c) || strchr(plain, *c)))
            fputc(*c, uri);
        else
            fprintf(uri, "%%%02X", *c);
}

/* A listed label of the greatest length may have been cut. */
static bool has_whole_label(const Kmw__KeyInfo *key)
{
    return key->label.len > 0 && key->label.len < KM_LISTED_LABEL_MAX;
}

/* A label alone follows the current version, and a CKA_ID stays with one. `pin_path` may be empty.
 * The caller frees the result. */
static char *format_uri(const char *token, const Kmw__KeyInfo *key, bool has_id,
                        const char *pin_path)
{
    char *text = NULL;
    size_t len = 0;
    FILE *uri = open_memstream(&text, &len);

    km_check_allocation(uri != NULL);
    fputs("pkcs11:token=", uri);
    put_text(uri, token, strlen(token), UNRESERVED);

    if (has_whole_label(key)) {
        fputs(";object=", uri);
        put_text(uri, key->label.data, key->label.len, UNRESERVED);
    }
    if (has_id) {
        fputs(";id=", uri);
        for (size_t i = 0; i < key->cka_id.len; i++)
            fprintf(uri, "%%%02X", key->cka_id.data[i]);
    }
    fprintf(uri, ";type=%s",
            key->class_ == CKO_SECRET_KEY ? "secret-key" : object_class_name(key->class_));

    if (pin_path[0] != '\0') {
        fputs("?pin-source=file:", uri);
        put_text(uri, pin_path, strlen(pin_path), UNRESERVED "/");
    }

    km_check_allocation(fclose(uri) == 0);
    return text;
}

static enum cli_exit write_pem(const char *path, const char *uri)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = token_key_pem(uri);

    return key_write_pem(path, identity_bio_bytes(pem), TOKEN_KEY_PEM_TYPE);
}

static enum cli_exit print_uri(const struct uri_options *opt, const Kmw__KeyInfo *key,
                               const char *pin_path)
{
    /* Without a label, only the id sets the key apart from the others. */
    bool has_id = opt->version != 0 || key_selects_version(&opt->selector) || !has_whole_label(key);

    if (has_id && key->cka_id.len == 0)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "version %u has no CKA_ID, so no URI names only that version" KM_REMEDY
            "select the current version with its label alone",
            key->key_version);
    if (opt->is_pem && key->class_ != CKO_PRIVATE_KEY)
        return KM_LOG_FAILURE(CLI_REFUSED, "--pem is for private keys, but this is a %s key",
                              object_class_name(key->class_));

    KM_CLEANUP(km_freep) char *uri = format_uri(cli_options.token, key, has_id, pin_path);
    km_result_set("uri=%s", uri);
    if (opt->is_pem)
        return write_pem(opt->out, uri);

    puts(uri);
    return CLI_OK;
}

/* Warns of a PIN that the provider would truncate, which locks the application out. */
static void warn_of_long_pin(const char *path)
{
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    struct km_error error = {0};

    if (pin_read("user PIN", path, &pin, &error) == KM_OK && pin.len > PIN_PORTABLE_LEN_MAX)
        km_log(KM_LOG_WARN,
               "pkcs11-provider 1.0 reads only %d bytes of the PIN in %s; set a shorter one with "
               "`keymoot token reset-pin`",
               PIN_PORTABLE_LEN_MAX, path);
}

/* Returns the number of the version that the certificate in `path` is for, or exits. */
static unsigned require_certified_version(const Kmw__KeyShowReply *show, const char *path)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *certificates = NULL;
    unsigned number = 0;

    cli_exit_on_failure(certificate_read_file(path, NULL /* passphrase_file */, &certificates));
    for (size_t i = 0; i < show->n_versions; i++)
        if (certificate_find(certificates, show->versions[i]))
            number = show->versions[i]->key_version;

    if (number == 0)
        cli_exit(
            KM_LOG_FAILURE(CLI_REFUSED, "%s is for another key" KM_REMEDY "check the path", path));
    return number;
}

static enum cli_exit run(struct uri_options *opt)
{
    char pin_path[PATH_MAX] = "";
    struct stat status;

    if (opt->out && !opt->is_pem)
        return KM_LOG_FAILURE(CLI_USAGE, "--out writes a key file" KM_REMEDY "add --pem");
    if (opt->certificate && opt->version > 0)
        return KM_LOG_FAILURE(CLI_USAGE, "give either --certificate or --version");

    /* The message leaves out the value, which may be the PIN itself. */
    if (opt->pin_source &&
        (stat(opt->pin_source, &status) != 0 || !km_path_absolute(opt->pin_source, pin_path)))
        return KM_LOG_FAILURE(CLI_USAGE, "--pin-source takes the path of an existing PIN file");
    if (opt->pin_source && S_ISREG(status.st_mode))
        warn_of_long_pin(pin_path);
    if (!login_pin_file(cli_options.pin_file))
        cli_options.pin_file = opt->pin_source;

    struct login *login = login_connect();
    const Kmw__KeyInfo *named = key_require_one(login, &opt->selector);
    const Kmw__KeyShowReply *show = key_require_versions(login, named);
    if (opt->certificate)
        opt->version = require_certified_version(show, opt->certificate);

    unsigned number = opt->version > 0 ? opt->version : named->key_version;
    return print_uri(opt, key_require_version(show, number), pin_path);
}

enum cli_exit cli_key_uri(void)
{
    struct uri_options opt = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&opt.selector),
        KEY_VERSION_OPTION(
            &opt.version, "name this version (default: whichever is current when the URI is used)"),
        {"certificate", KM_OPT_TEXT, &opt.certificate, "FILE",
         .help = "name the version that this certificate is for"},
        {"pin-source", KM_OPT_TEXT, &opt.pin_source, "FILE",
         .help = "let the application read the user PIN from this file"},
        {"pem", KM_OPT_FLAG, &opt.is_pem, NULL,
         .help = "wrap the URI as a key file for OpenSSL's pkcs11-provider"},
        KEY_OUT_OPTION(&opt.out),
        {0},
    };

    cli_parse(options,
              "Applications such as nginx and PostgreSQL accept only key files; give them the "
              "output of --pem. Neither form contains the key or the PIN.\n"
              "The command checks that the key exists. For that, a client needs the user PIN, "
              "which it can also read from the file of --pin-source.",
              "tls --token web --pin-source /etc/keymoot/web.pin --pem --out tls.pem");
    return run(&opt);
}
