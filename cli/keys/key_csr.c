/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key csr: builds a certificate signing request (PKCS#10, RFC 2986) or a self-signed
 * certificate, and lets the cluster sign it. The key and the names are checked before a version is
 * prepared. Main thread.
 */
#include "cli/client/signer.h"

#include "cli/client/certificate.h"
#include "cli/keys/keys.h"
#include "cli/pki/identity.h"
#include "libclient/key_request.h"
#include "common/crypto/issuer.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"

#include <ctype.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#define DEFAULT_DAYS 365

struct csr_options {
    struct key_selector selector;
    unsigned version;
    bool is_for_new_version;
    const char *subject;
    struct km_option_list alt_names;
    struct signer_choice choice;
    bool is_self_signed;
    unsigned days; /* 0: DEFAULT_DAYS */
    bool is_forced;
    const char *out;
};

/* Either may be empty. */
struct names {
    X509_NAME *subject;
    GENERAL_NAMES *alt_names;
};

static const struct alt_name_type {
    const char *prefix;
    int type;
    const char *forbidden; /* besides spaces, and bytes that are not printable ASCII */
} alt_name_types[] = {
    {"DNS:", GEN_DNS, ",:/@"},
    {"IP:", GEN_IPADD, ","},
    {"email:", GEN_EMAIL, ","},
    {"URI:", GEN_URI, ""},
};

/* --- names --- */

/* Copies `*text` up to the next unescaped `end`, and advances `*text` to that character. */
static void take_until(const char **text, char end, char *ret)
{
    for (; **text != '\0' && **text != end; (*text)++) {
        if (**text == '\\' && (*text)[1] != '\0')
            (*text)++;
        *ret++ = **text;
    }

    *ret = '\0';
}

static bool add_name_entry(X509_NAME *name, const char *type, const char *value)
{
    return X509_NAME_add_entry_by_txt(name, type, MBSTRING_UTF8, (const uint8_t *)value, -1, -1,
                                      0) == 1;
}

/* Parses "/TYPE=VALUE/TYPE=VALUE...", as `openssl req -subj` takes it. */
static enum cli_exit parse_subject(const char *text, X509_NAME *ret)
{
    KM_CLEANUP(km_freep) char *type = km_calloc(strlen(text) + 1, 1);

    while (*text != '\0') {
        bool has_slash = *text++ == '/';

        take_until(&text, '/', type);
        char *value = strchr(type, '=');
        if (!has_slash || !value || value[1] == '\0')
            return KM_LOG_FAILURE(CLI_USAGE, "--subject takes /TYPE=VALUE/TYPE=VALUE..., such as "
                                             "/O=Example/CN=www.example.com");

        *value++ = '\0';
        if (!add_name_entry(ret, type, value))
            return KM_LOG_FAILURE(CLI_USAGE,
                                  "--subject cannot have %s=%s (%s)" KM_REMEDY
                                  "check the type, and the length of the value",
                                  type, value, km_openssl_reason());
    }

    return CLI_OK;
}

/* Returns NULL if `text` is not a valid "TYPE:VALUE". */
static GENERAL_NAME *parse_alt_name(const char *text)
{
    for (const char *c = text; *c != '\0'; c++)
        if (!isascii(*c) || !isgraph(*c))
            return NULL;

    for (size_t i = 0; i < KM_COUNT(alt_name_types); i++) {
        const struct alt_name_type *row = &alt_name_types[i];
        size_t len = strlen(row->prefix);

        if (strncasecmp(text, row->prefix, len) == 0 && text[len] != '\0' &&
            !strpbrk(text + len, row->forbidden))
            return a2i_GENERAL_NAME(NULL, NULL, NULL, row->type, text + len, 0);
    }

    return NULL;
}

static enum cli_exit parse_alt_names(const struct km_option_list *texts, GENERAL_NAMES *ret)
{
    for (size_t i = 0; i < texts->n; i++) {
        GENERAL_NAME *name = parse_alt_name(texts->items[i]);

        if (!name)
            return KM_LOG_FAILURE(CLI_USAGE,
                                  "invalid --san '%s': expected one DNS:NAME, IP:ADDRESS, "
                                  "email:ADDRESS or URI:URI in ASCII" KM_REMEDY
                                  "repeat --san for each name",
                                  texts->items[i]);
        km_check_allocation(sk_GENERAL_NAME_push(ret, name) > 0);
    }

    return CLI_OK;
}

static enum cli_exit default_subject(const GENERAL_NAMES *alt_names, X509_NAME *ret)
{
    for (int i = 0; i < sk_GENERAL_NAME_num(alt_names); i++) {
        const GENERAL_NAME *name = sk_GENERAL_NAME_value(alt_names, i);

        if (name->type == GEN_DNS &&
            add_name_entry(ret, "CN", (const char *)ASN1_STRING_get0_data(name->d.dNSName)))
            return CLI_OK;
    }

    return KM_LOG_FAILURE(CLI_USAGE,
                          "the request needs a subject" KM_REMEDY
                          "give --subject, or --san with a DNS name of at most 64 characters");
}

static enum cli_exit parse_names(const struct csr_options *opt, struct names *names)
{
    KM_TRY(parse_alt_names(&opt->alt_names, names->alt_names));

    if (opt->subject)
        return parse_subject(opt->subject, names->subject);
    if (opt->alt_names.n > 0)
        return default_subject(names->alt_names, names->subject);
    return CLI_OK;
}

static void free_names(struct names *names)
{
    X509_NAME_free(names->subject);
    GENERAL_NAMES_free(names->alt_names);
}

static void copy_names(const X509 *certificate, struct names *names)
{
    KM_CLEANUP(km_freep) char *alt_names = certificate_alt_names_text(certificate);
    char subject[CERTIFICATE_NAME_SIZE];

    /* Another client may have stored the certificate, so show the user what is requested. */
    km_print(stderr, "Using the names of the stored certificate: %s%s%s\n",
             certificate_name_text(X509_get_subject_name(certificate), subject),
             alt_names[0] != '\0' ? "; " : "", alt_names);

    free_names(names);
    names->subject = X509_NAME_dup(X509_get_subject_name(certificate));
    names->alt_names = X509_get_ext_d2i(certificate, NID_subject_alt_name, NULL, NULL);
    km_check_allocation(names->subject != NULL);
}

/* Takes the names from the certificate of the current version, or else of the last one before it
 * that has one. Failing that, a self-signed certificate gets the key's label. */
static enum cli_exit inherit_names(const struct csr_options *opt, struct login *login,
                                   const Kmw__KeyShowReply *show, struct names *names)
{
    for (size_t i = show->n_versions; i-- > 0;) {
        KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = NULL;

        if (show->versions[i]->key_version > show->key->key_version)
            continue;

        KM_TRY(certificate_chain_fetch(login, show->versions[i], CERTIFICATE_TO_RENEW, &chain));
        if (sk_X509_num(chain) > 0) {
            copy_names(sk_X509_value(chain, 0), names);
            return CLI_OK;
        }
    }

    /* The user may have named the key by its id or URI. An escaped label is no name either. */
    const char *label = KM_LABEL_TEXT(show->key->label);

    if (opt->is_self_signed && label[0] != '\0' && strlen(label) == show->key->label.len &&
        add_name_entry(names->subject, "CN", label))
        return CLI_OK;
    return KM_LOG_FAILURE(
        CLI_USAGE,
        "the request needs a subject, and the key has no certificate to take it from" KM_REMEDY
        "give --subject or --san");
}

/* Returns NULL if there are no alternative names. The caller frees the result. */
static X509_EXTENSION *encode_alt_names(const struct names *names)
{
    if (sk_GENERAL_NAME_num(names->alt_names) <= 0)
        return NULL;

    /* RFC 5280 4.2.1.6 */
    bool is_critical = X509_NAME_entry_count(names->subject) == 0;
    X509_EXTENSION *extension = X509V3_EXT_i2d(NID_subject_alt_name, is_critical, names->alt_names);

    km_check_allocation(extension != NULL);
    return extension;
}

/* --- requests and certificates --- */

KM_DEFINE_CLEANUP(request_freep, X509_REQ, X509_REQ_free)

static enum cli_exit write_request(const struct csr_options *opt, const struct signer *signer,
                                   const struct names *names)
{
    KM_CLEANUP(request_freep) X509_REQ *csr = X509_REQ_new();
    X509_EXTENSIONS *extensions = sk_X509_EXTENSION_new_null();
    X509_EXTENSION *alt_names = encode_alt_names(names);
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_mem());

    /* Set the version, because a new request has none and OpenSSL 3.5 refuses to verify that. */
    km_check_allocation(csr && extensions && pem &&
                        X509_REQ_set_version(csr, X509_REQ_VERSION_1) == 1 &&
                        X509_REQ_set_subject_name(csr, names->subject) == 1 &&
                        X509_REQ_set_pubkey(csr, signer->public_key) == 1);
    if (alt_names)
        km_check_allocation(sk_X509_EXTENSION_push(extensions, alt_names) > 0 &&
                            X509_REQ_add_extensions(csr, extensions) == 1);
    sk_X509_EXTENSION_pop_free(extensions, X509_EXTENSION_free);

    KM_TRY(signer_sign_request(signer, csr));
    km_check_allocation(PEM_write_bio_X509_REQ(pem, csr) == 1);
    return key_write_pem(opt->out, identity_bio_bytes(pem), PEM_STRING_X509_REQ);
}

static enum cli_exit self_sign(const struct signer *signer, const struct names *names, int days,
                               X509 *cert)
{
    static const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:FALSE"},
        {NID_subject_key_identifier, "hash"},
        {0},
    };
    X509_EXTENSION *alt_names = encode_alt_names(names);

    km_check_allocation(X509_set_subject_name(cert, names->subject) == 1 &&
                        km_issuer_fill(cert, cert, extensions, signer->public_key, days) &&
                        (!alt_names || X509_add_ext(cert, alt_names, -1) == 1));
    X509_EXTENSION_free(alt_names);

    return signer_sign_certificate(signer, cert);
}

static bool involves_ca(const STACK_OF(X509) * list)
{
    for (int i = 0; i < sk_X509_num(list); i++) {
        X509 *certificate = sk_X509_value(list, i);

        if (X509_self_signed(certificate, 1 /* verify */) != 1 || X509_check_ca(certificate) != 0)
            return true;
    }

    return false;
}

/* Refuses to replace a certificate that this command cannot make: it may be the only copy. */
static enum cli_exit check_replacement(const struct signer *signer, const X509 *cert,
                                       const char *out)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *stored = NULL;
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *in_file = NULL;

    KM_TRY(certificate_chain_fetch(signer->login, signer->version, CERTIFICATE_TO_SHOW, &stored));
    if (involves_ca(stored))
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "version %u has a certificate from a CA or of a CA" KM_REMEDY
                              "omit --self-signed to renew it, or add --force to discard it",
                              signer->version->key_version);

    KM_TRY(certificate_read_output(out, &in_file));
    if (involves_ca(in_file))
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "%s has a certificate from a CA or of a CA" KM_REMEDY
                              "choose another --out, or add --force to discard it",
                              out);

    return certificate_check_replacement(out, in_file, cert,
                                         signer->version->is_current ? NULL : "choose a new --out");
}

static enum cli_exit write_certificate(const struct csr_options *opt, const struct signer *signer,
                                       const struct names *names)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = sk_X509_new_null();
    X509 *cert = X509_new();

    km_check_allocation(chain && cert && sk_X509_push(chain, cert) > 0);

    KM_TRY(self_sign(signer, names, opt->days > 0 ? (int)opt->days : DEFAULT_DAYS, cert));
    if (!opt->is_forced)
        KM_TRY(check_replacement(signer, cert, opt->out));

    /* Write the file first, so that a wrong --out does not change the token's certificate. */
    KM_TRY(certificate_chain_write(opt->out, chain));
    KM_TRY(certificate_chain_store(signer->login, signer->version, chain, NULL));

    km_print(stderr, "Stored the certificate of version %u.%s\n", signer->version->key_version,
             signer->version->is_prepared ? " Run `keymoot key promote` to use it." : "");
    return CLI_OK;
}

/* --- the command --- */

/* Warns of a request for the old key during a rotation, which is most likely a mistake. */
static void warn_of_prepared_version(const Kmw__KeyShowReply *show, const Kmw__KeyInfo *key)
{
    const Kmw__KeyInfo *newest = show->versions[show->n_versions - 1];

    if (newest->is_prepared && newest->state == KMW__KEY_STATE__KEY_ACTIVE &&
        newest->key_version > key->key_version)
        km_log(KM_LOG_WARN, "this is for version %u; add --version %u for the prepared version",
               key->key_version, newest->key_version);
}

/* Returns the prepared version of `key`. The cluster makes one unless it exists already. */
static const Kmw__KeyInfo *prepare_version(struct login *login, const Kmw__KeyInfo *key)
{
    static Kmw__Reply *versions;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Key reference = key_reference(key->id, 0 /* version */);
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;

    body.key = &reference;
    body.mode = KMW__ROTATION_MODE__ROTATION_STAGED;
    cli_exit_on_failure(login_change(login, &body.base, &reply));
    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS || reply->objects->n_objects == 0)
        cli_exit(KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY));

    cli_exit_on_failure(key_fetch_versions(login, key->id, &versions));
    return key_require_version(versions->key_show, reply->objects->objects[0]->key_version);
}

static enum cli_exit open_key(const struct csr_options *opt, struct login *login,
                              const Kmw__KeyInfo *key, struct signer *ret)
{
    if (key->class_ != CKO_PRIVATE_KEY)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "a certificate needs a private key, but this is a %s %s key" KM_REMEDY
                              "see `keymoot key create --algorithm`",
                              object_class_name(key->class_), key->algorithm);

    KM_TRY(signer_open(login, key, ret));
    return signer_choose(ret, opt->choice);
}

static enum cli_exit run(struct csr_options *opt, struct names *names)
{
    KM_TRY(parse_names(opt, names));

    struct login *login = signer_connect();
    const Kmw__KeyShowReply *show = NULL;
    const Kmw__KeyInfo *key = key_require_selected(login, &opt->selector, &opt->version, &show);
    KM_CLEANUP(signer_close) struct signer signer = {0};

    if (!opt->subject && opt->alt_names.n == 0)
        KM_TRY(inherit_names(opt, login, show, names));
    KM_TRY(open_key(opt, login, key, &signer));

    if (opt->is_for_new_version) {
        signer_close(&signer);
        key = prepare_version(login, key);
        KM_TRY(open_key(opt, login, key, &signer));
    }

    if (opt->version == 0)
        warn_of_prepared_version(show, key);

    km_result_set("version=%u", key->key_version);
    if (opt->is_self_signed)
        return write_certificate(opt, &signer, names);
    return write_request(opt, &signer, names);
}

enum cli_exit cli_key_csr(void)
{
    /* These are static, so that their memory stays reachable if a step exits. */
    static struct csr_options opt;
    static struct names names;

    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&opt.selector),
        KEY_VERSION_OPTION(&opt.version, "use this version (default: the current one)"),
        {"new-version", KM_OPT_FLAG, &opt.is_for_new_version, NULL,
         .help = "generate a version, unless a generated one is prepared, and use it"},
        {"subject", KM_OPT_TEXT, &opt.subject, "NAME",
         .help = "such as /O=Example/CN=www.example.com (default: the first DNS name as CN)"},
        {"san", KM_OPT_LIST, &opt.alt_names, "TYPE:VALUE",
         .help = "a subject alternative name of type DNS, IP, email or URI; may be repeated"},
        SIGNER_CHOICE_OPTIONS(&opt.choice),
        {"self-signed", KM_OPT_FLAG, &opt.is_self_signed, NULL,
         .help = "write a self-signed certificate instead, and store it with the key"},
        {"days", KM_OPT_NUMBER, &opt.days, "DAYS",
         .help = "how long that certificate is valid (default: 365)", .min = 1, .max = 36500},
        {"force", KM_OPT_FLAG, &opt.is_forced, NULL,
         .help = "let it replace a certificate from a CA or of a CA"},
        KEY_OUT_OPTION(&opt.out),
        {0},
    };

    cli_parse(options,
              "The result is in PEM form, and the key signs it in the cluster. Without --subject "
              "and --san, it has the names of the key's current certificate. The command requires "
              "a client certificate and the user PIN.",
              "tls --token web --san DNS:www.example.com --out tls.csr");
    if (opt.is_for_new_version && opt.version > 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--new-version selects the version" KM_REMEDY "omit --version");
    if (!opt.is_self_signed && (opt.days > 0 || opt.is_forced))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--days and --force do not apply to a request" KM_REMEDY "omit them");

    names = (struct names){X509_NAME_new(), GENERAL_NAMES_new()};
    km_check_allocation(names.subject && names.alt_names);

    enum cli_exit code = run(&opt, &names);

    free_names(&names);
    free(opt.alt_names.items);
    return code;
}
