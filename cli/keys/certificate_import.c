/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot certificate import: finds the key version that a certificate is for, stores the chain,
 * and can put the version into service. Repeating an interrupted command is safe. Main thread.
 */
#include "cli/client/certificate.h"
#include "cli/keys/keys.h"
#include "libclient/key_request.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"

#define CLOCK_TOLERANCE_S 300 /* by which the CA's clock may be ahead */

struct job {
    const char *file;
    const char *passphrase_file;
    struct key_selector selector;
    bool promotes;
    bool replaces_issuers;
    const char *out;

    struct login *login;
    STACK_OF(X509) * chain;
    STACK_OF(X509) * replaced; /* the content of `out`, or NULL */
    struct key_list keys;
    const Kmw__KeyInfo *version; /* in `keys` */
};

static void job_fini(struct job *job)
{
    key_list_free(&job->keys);
    certificate_chain_free(job->chain);
    certificate_chain_free(job->replaced);
}

/* Returns the file's certificate for `key`, or NULL. The token may have the CA's key too, so an
 * issuer counts only if the user has named the key. */
static const X509 *certificate_for(const struct job *job, const Kmw__KeyInfo *key)
{
    bool is_named = job->selector.label || key_selects_version(&job->selector);
    const X509 *certificate = certificate_find(job->chain, key);

    if (certificate && !is_named && certificate_is_issuer_in(job->chain, certificate))
        return NULL;
    return certificate;
}

static enum cli_exit explain_missing_key(const struct job *job)
{
    for (int i = 0; i < sk_X509_num(job->chain); i++) {
        const Kmw__KeyInfo *key = certificate_find_key(sk_X509_value(job->chain, i), &job->keys);

        if (key && !certificate_find(job->chain, key))
            return KM_LOG_FAILURE(CLI_REFUSED,
                                  "%s is for this key, but has " CERTIFICATE_OTHER_ENCODING
                                  ", so it would not follow the key's versions" KM_REMEDY
                                  "request a certificate with `keymoot key csr`",
                                  job->file);
    }

    return KM_LOG_FAILURE(CLI_REFUSED,
                          "%s is for another key, or its key in token '%s' is destroyed or hidden "
                          "by the policy" KM_REMEDY "request a certificate with `keymoot key csr`",
                          job->file, cli_options.token);
}

/* Sets job->version, and orders the chain. */
static enum cli_exit find_version(struct job *job)
{
    KM_TRY(key_match_at(&(struct key_source){.login = job->login}, &job->selector, &job->keys));

    for (size_t i = 0; i < job->keys.n; i++) {
        const Kmw__KeyInfo *key = job->keys.keys[i];

        if (key->class_ != CKO_PRIVATE_KEY || key->erase_ms != 0 || !certificate_for(job, key))
            continue;
        if (job->version)
            return KM_LOG_FAILURE(
                CLI_REFUSED, "%s fits several keys" KM_REMEDY "select one with --key or --object",
                job->file);
        job->version = key;
    }

    if (job->keys.n == 0 && (job->selector.label || key_selects_version(&job->selector)))
        return KM_LOG_FAILURE(CLI_NOT_FOUND, "token '%s' has no such key" KM_REMEDY "%s",
                              cli_options.token,
                              key_explain_no_match(&job->selector, cli_options.token));
    if (!job->version)
        return explain_missing_key(job);

    const EVP_PKEY *public_key = X509_get0_pubkey(certificate_for(job, job->version));
    if (!public_key)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "this build's OpenSSL lacks the key type of %s" KM_REMEDY
                              "see docs/reference/install.md",
                              job->file);

    /* They may be for different names, and the wrong one would replace the one in service. */
    if (certificate_count_valid(job->chain, public_key) > 1)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s has several certificates for this key that are valid" KM_REMEDY
                              "remove all but one",
                              job->file);

    KM_TRY(certificate_chain_order(job->chain, public_key, false /* has_other_keys */, job->file));
    if (certificate_find(job->chain, job->version) != sk_X509_value(job->chain, 0))
        return explain_missing_key(job);
    return CLI_OK;
}

/* Refuses the CA's answer to an earlier renewal where it would undo a rotation. */
static enum cli_exit check_version(const struct job *job)
{
    const Kmw__KeyInfo *version = job->version;
    bool is_previous = !version->is_current && !version->is_prepared;

    if (is_previous && job->promotes)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "%s is for the previous version %u" KM_REMEDY
            "use the CA's latest answer, or go back with `keymoot key promote --version %u`",
            job->file, version->key_version, version->key_version);
    if (job->out && version->state != KMW__KEY_STATE__KEY_ACTIVE &&
        version->state != KMW__KEY_STATE__KEY_PRE_ACTIVATION)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "%s is for version %u, which is %s" KM_REMEDY
                              "use the CA's latest answer, or omit --out",
                              job->file, version->key_version, key_state_name(version->state));

    const char *remedy = NULL;
    if (!version->is_current && !job->promotes)
        remedy = is_previous ? "choose a new --out" : "add --promote, or choose a new --out";

    if (is_previous)
        km_log(KM_LOG_WARN, "%s is for the previous version %u; check that it is the right file",
               job->file, version->key_version);
    return certificate_check_replacement(job->out, job->replaced, sk_X509_value(job->chain, 0),
                                         remedy);
}

/* Adds the known issuers, because many CAs answer a renewal without them, or without the
 * cross-signed ones. */
static enum cli_exit add_issuers(struct job *job)
{
    X509 *own = sk_X509_value(job->chain, 0);
    char issuer[CERTIFICATE_NAME_SIZE];

    if (job->replaces_issuers || certificate_has_signed(own, own))
        return CLI_OK;

    KM_TRY(certificate_chain_complete(job->login, job->version, job->replaced, job->chain));
    if (sk_X509_num(job->chain) > 1)
        return CLI_OK;

    certificate_name_text(X509_get_issuer_name(own), issuer);
    if (sk_X509_num(job->replaced) > 1)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s would lose its chain" KM_REMEDY
                              "add the certificate of the issuer '%s' to %s",
                              job->out, issuer, job->file);

    km_log(KM_LOG_WARN, "%s lacks its issuer '%s'; unless that is a root, add it and import again",
           job->file, issuer);
    return CLI_OK;
}

/* Checks the dates, so that a file from the wrong year cannot replace a working certificate. */
static enum cli_exit check_dates(const struct job *job, const X509 *certificate)
{
    const struct km_validity validity = km_validity_of(certificate);
    bool enters_service = job->promotes || job->out || job->version->is_current;
    long long now_s = (long long)(km_utc_ms() / 1000);
    char name[CERTIFICATE_NAME_SIZE];
    char time[KM_TIME_SIZE];

    certificate_name_text(X509_get_subject_name(certificate), name);
    if ((enters_service || job->version->is_prepared) && validity.end_s < now_s)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "'%s' in the chain of %s expired at %s" KM_REMEDY
                              "get a current chain from the CA, leave out an old root, or start "
                              "with `keymoot key csr`",
                              name, job->file,
                              km_format_time((uint64_t)validity.end_s * 1000, time));
    if (enters_service && validity.start_s > now_s + CLOCK_TOLERANCE_S)
        return KM_LOG_FAILURE(
            CLI_FAILED, "'%s' in the chain of %s is not valid before %s" KM_REMEDY "import it then",
            name, job->file, km_format_time((uint64_t)validity.start_s * 1000, time));
    return CLI_OK;
}

/* A new version of Java's key has no name until it has a certificate, but its other versions do. */
static ProtobufCBinaryData name_of(const struct job *job)
{
    ProtobufCBinaryData name = key_name_of(job->version);

    for (size_t i = 0; i < job->keys.n && name.len == 0; i++)
        if (km_bytes_equal(job->keys.keys[i]->series, job->version->series))
            name = key_name_of(job->keys.keys[i]);
    return name;
}

static enum cli_exit store(struct job *job)
{
    const Kmw__KeyInfo *version = job->version;
    const ProtobufCBinaryData name = name_of(job);
    char expiry[KM_TIME_SIZE];
    bool is_changed = false;

    KM_TRY(certificate_chain_store(job->login, version, job->chain, &is_changed));

    unsigned n_issuers = (unsigned)sk_X509_num(job->chain) - 1;

    km_format_time(certificate_chain_end_ms(job->chain), expiry);

    cli_json_print(json_pack("{s:o}", "label", km_result_label(name)));
    km_result_set("version=%u issuers=%u expires=%s changed=%d is_current=%d", version->key_version,
                  n_issuers, expiry, is_changed, version->is_current);
    km_print(stdout,
             "Version %u of key '%s' %s has this certificate, with %u issuer%s, until %s.\n",
             version->key_version, KM_LABEL_TEXT(name), is_changed ? "now" : "already", n_issuers,
             n_issuers == 1 ? "" : "s", expiry);
    return CLI_OK;
}

static enum cli_exit promote(const struct job *job)
{
    const Kmw__KeyInfo *previous = key_require_versions(job->login, job->version)->key;
    Kmw__Key key = key_reference(job->version->series, job->version->key_version);
    Kmw__KeyPromote body = KMW__KEY_PROMOTE__INIT;

    body.key = &key;
    KM_TRY(login_change(job->login, &body.base, NULL));

    km_result_set("is_current=%d previous_version=%u", true, previous->key_version);
    if (!previous->is_current)
        puts("It is now the current version.");
    else
        km_print(stdout,
                 "It is now the current version. Running applications keep version %u until "
                 "you reload them.\n",
                 previous->key_version);
    return CLI_OK;
}

static enum cli_exit run(struct job *job)
{
    KM_TRY(certificate_read_file(job->file, job->passphrase_file, &job->chain));
    KM_TRY(find_version(job));
    KM_TRY(certificate_read_output(job->out, &job->replaced));
    KM_TRY(check_version(job));
    KM_TRY(add_issuers(job));
    for (int i = 0; i < sk_X509_num(job->chain); i++)
        KM_TRY(check_dates(job, sk_X509_value(job->chain, i)));
    KM_TRY(store(job));

    if (job->promotes && !job->version->is_current)
        KM_TRY(promote(job));
    else if (job->version->is_prepared)
        puts("Applications find it only by its CKA_ID until you run `keymoot key promote`.");

    if (job->out)
        KM_TRY(certificate_chain_write(job->out, job->chain));
    return CLI_OK;
}

enum cli_exit cli_certificate_import(void)
{
    KM_CLEANUP(job_fini) struct job job = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &job.file, "FILE", .is_required = true,
         .help = "the certificate and its issuers, in any order; - is standard input"},
        {"key", KM_OPT_TEXT, &job.selector.label, "LABEL",
         .help = "the key's label (default: the key that the certificate is for)"},
        {"id", KM_OPT_TEXT, &job.selector.id, "HEX", .help = "select the key by CKA_ID"},
        {"object", KM_OPT_TEXT, &job.selector.object, "HEX",
         .help = "select the key by CKA_UNIQUE_ID"},
        {"passphrase-file", KM_OPT_TEXT, &job.passphrase_file, "FILE",
         .help = "passphrase of a PKCS#12 file (default: a prompt)"},
        {"promote", KM_OPT_FLAG, &job.promotes, NULL,
         .help = "also make the certificate's prepared version the current one"},
        {"replace-issuers", KM_OPT_FLAG, &job.replaces_issuers, NULL,
         .help = "keep none of the earlier issuers, not even cross-signed ones"},
        {"out", KM_OPT_OUTPUT, &job.out, "FILE",
         .help = "then write the ordered chain to this file, such as a web server's"},
        {0},
    };

    cli_parse(
        options,
        "The file may be PEM, DER, PKCS #7 or PKCS#12. Its public key selects the key and the "
        "version, and it replaces the certificate that the version has. If the file has no "
        "issuers, those that the key or --out has already are used. Cross-signed issuers "
        "stay until they expire.\n"
        "The command requires a client certificate and the user PIN.",
        "new.crt --token web --promote --out /etc/nginx/www.crt");
    job.login = login_connect();
    return run(&job);
}
