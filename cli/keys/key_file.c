/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads files with keys, certificates or secrets, and their passphrases. Main thread.
 */
#include "cli/keys/keys.h"

#include "cli/core/input.h"
#include "cli/keys/key_encoding.h"
#include "common/program/command/pin.h"
#include "common/program/process.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <openssl/pem.h>
#include <openssl/provider.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define VALUE_MAX (64 * 1024) /* bytes */

struct passphrase {
    const char *file;
    struct km_secret value;
};

static enum cli_exit read_secret(const char *path, size_t len_max, struct km_secret *ret)
{
    if (strcmp(path, "-") == 0 && isatty(STDIN_FILENO))
        return KM_LOG_FAILURE(CLI_USAGE, "name a file, or pipe the key to standard input");
    return cli_input_read(path, len_max, ret);
}

enum cli_exit key_file_read(const char *path, struct km_secret *ret)
{
    return read_secret(path, VALUE_MAX, ret);
}

/* The user is asked only once. */
static const struct km_secret *get_passphrase(void *arg, struct km_error *error)
{
    struct passphrase *passphrase = arg;

    if (passphrase->value.len > 0 || pin_read_whole("passphrase of the key", passphrase->file,
                                                    &passphrase->value, error) == KM_OK)
        return &passphrase->value;

    km_error_amend(error, "it is encrypted: %s", error->cause);
    if (!passphrase->file)
        km_error_advise(error, "use --passphrase-file");
    return NULL;
}

/* Calls `decode`, which is key_bundle_decode or key_bundle_list, with what it needs to decrypt. */
static enum km_err decode_with(typeof(key_bundle_decode) *decode, const struct km_secret *content,
                               const char *passphrase_file, struct key_bundle *bundle)
{
    struct passphrase passphrase = {.file = passphrase_file};

    /* This provider has DES, RC2 and the other ciphers of old files. It may not be installed. */
    char bundled[PATH_MAX];
    const char *provider = km_program_find_file("legacy.so", "legacy", bundled);
    OSSL_PROVIDER *legacy = OSSL_PROVIDER_try_load(NULL, provider, 1 /* retain_fallbacks */);

    bundle->has_legacy_provider = legacy != NULL;
    bundle->get_passphrase = get_passphrase;
    bundle->arg = &passphrase;

    enum km_err err = decode(bundle, content->data, content->len);
    if (err)
        pin_warn_of_form("passphrase", passphrase_file, &passphrase.value);

    bundle->arg = NULL;
    km_secret_free(&passphrase.value);
    if (legacy)
        OSSL_PROVIDER_unload(legacy);
    return err;
}

enum cli_exit key_file_decode(const char *path, const char *passphrase_file,
                              struct key_bundle *bundle)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    const char *name = cli_input_name(path);

    KM_TRY(read_secret(path, CLI_PEM_FILE_MAX, &content));

    enum km_err err = decode_with(key_bundle_decode, &content, passphrase_file, bundle);
    if (err == KM_ERR_NOT_FOUND && bundle->wants_secret) {
        if (passphrase_file || bundle->entry)
            return KM_LOG_FAILURE(
                CLI_USAGE,
                "%s is not a key store" KM_REMEDY
                "if it is the raw bytes of a secret key, leave out --passphrase-file and --entry",
                name);

        bundle->secret = km_secret_take(&content);
        return key_encoding_decode(NULL, &bundle->secret);
    }

    if (err)
        return cli_fail_in(CLI_FAILED, &bundle->error, "cannot import %s", name);
    if (bundle->skipped[0] != '\0')
        km_log(KM_LOG_WARN, "these parts of %s are not imported: %s", name, bundle->skipped);
    return CLI_OK;
}

enum cli_exit certificate_read_file(const char *path, const char *passphrase_file,
                                    STACK_OF(X509) * *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    KM_CLEANUP(key_bundle_fini) struct key_bundle bundle = {0};
    const char *name = cli_input_name(path);

    KM_TRY(cli_input_read(path, CLI_PEM_FILE_MAX, &content));

    enum km_err err = decode_with(key_bundle_list, &content, passphrase_file, &bundle);
    if (err && err != KM_ERR_NOT_FOUND)
        return cli_fail_in(CLI_FAILED, &bundle.error, "cannot read the certificates in %s", name);
    if (!bundle.certificates)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "%s is not a certificate in PEM, DER, PKCS #7 or PKCS#12 form" KM_REMEDY
            "check the path",
            name);

    *ret = sk_X509_new_null();
    km_check_allocation(*ret && X509_add_certs(*ret, bundle.certificates,
                                               X509_ADD_FLAG_UP_REF | X509_ADD_FLAG_NO_DUP) == 1);
    return CLI_OK;
}

enum cli_exit certificate_read_output(const char *path, STACK_OF(X509) * *ret)
{
    struct stat st;

    if (!path)
        return CLI_OK;

    KM_TRY(key_check_pem_output(path, PEM_STRING_X509));
    if (stat(path, &st) != 0 || st.st_size == 0)
        return CLI_OK;
    if (certificate_read_file(path, NULL /* passphrase_file */, ret) != CLI_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot check the old %s" KM_REMEDY "move it away", path);
    return CLI_OK;
}
