/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key csr: builds a certificate signing request (PKCS#10, RFC 2986) and lets the cluster
 * sign it. The public key comes from the private key's object, because anyone can create a public
 * key with the same label. Main thread.
 */
#include "cli/client/key.h"

#include "cli/client/key_request.h"
#include "cli/pki/identity.h"
#include "common/crypto/ecdsa.h"
#include "common/crypto/issuer.h"
#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

struct csr_options {
    struct key_selector selector;
    unsigned version;
    bool is_for_new_version;
    const char *subject;
    struct km_option_list alt_names;
    const char *out;
};

/* The first row that fits a key applies. */
static const struct scheme {
    const char *key_type; /* OpenSSL's name */
    int bits_max;
    CK_MECHANISM_TYPE mechanism;
    int nid;
} schemes[] = {
    {"RSA", INT_MAX, CKM_SHA256_RSA_PKCS, NID_sha256WithRSAEncryption},
    {"EC", 256, CKM_ECDSA_SHA256, NID_ecdsa_with_SHA256},
    {"EC", 384, CKM_ECDSA_SHA384, NID_ecdsa_with_SHA384},
    {"EC", INT_MAX, CKM_ECDSA_SHA512, NID_ecdsa_with_SHA512},
    {"ED25519", INT_MAX, CKM_EDDSA, NID_ED25519},
    {"ED448", INT_MAX, CKM_EDDSA, NID_ED448},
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
    enum cli_exit code = CLI_OK;
    char *type = malloc(strlen(text) + 1);

    cli_check_allocation(type != NULL);
    while (code == CLI_OK && *text != '\0') {
        bool has_slash = *text++ == '/';

        take_until(&text, '/', type);
        char *value = strchr(type, '=');
        if (!has_slash || !value || value[1] == '\0') {
            code = KM_LOG_FAILURE(CLI_USAGE, "--subject takes /TYPE=VALUE/TYPE=VALUE..., such as "
                                             "/O=Example/CN=www.example.com");
            break;
        }

        *value++ = '\0';
        if (!add_name_entry(ret, type, value))
            code = KM_LOG_FAILURE(CLI_USAGE,
                                  "--subject cannot have %s=%s (%s); check the type, and the "
                                  "length of the value",
                                  type, value, km_openssl_reason());
    }

    free(type);
    return code;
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
                                  "email:ADDRESS or URI:URI in ASCII; repeat --san for each name",
                                  texts->items[i]);
        cli_check_allocation(sk_GENERAL_NAME_push(ret, name) > 0);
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

    return KM_LOG_FAILURE(CLI_USAGE, "the request needs a subject; give --subject, or --san with "
                                     "a DNS name of at most 64 characters");
}

static enum cli_exit set_names(const struct csr_options *opt, X509_REQ *csr)
{
    X509_NAME *subject = X509_NAME_new();
    GENERAL_NAMES *alt_names = GENERAL_NAMES_new();
    X509_EXTENSIONS *extensions = NULL;

    cli_check_allocation(subject && alt_names);

    enum cli_exit code = parse_alt_names(&opt->alt_names, alt_names);
    if (code == CLI_OK && opt->subject)
        code = parse_subject(opt->subject, subject);
    else if (code == CLI_OK)
        code = default_subject(alt_names, subject);

    if (code == CLI_OK)
        cli_check_allocation(X509_REQ_set_subject_name(csr, subject) == 1);
    if (code == CLI_OK && opt->alt_names.n > 0)
        cli_check_allocation(X509V3_add1_i2d(&extensions, NID_subject_alt_name, alt_names,
                                             0 /* critical */, X509V3_ADD_DEFAULT) == 1 &&
                             X509_REQ_add_extensions(csr, extensions) == 1);

    sk_X509_EXTENSION_pop_free(extensions, X509_EXTENSION_free);
    GENERAL_NAMES_free(alt_names);
    X509_NAME_free(subject);
    return code;
}

/* --- the signature --- */

/* Returns the public part of a private key, or NULL. The caller frees it. */
static EVP_PKEY *decode_public_key(const Kmw__Object *object)
{
    const Kmw__Attr *info = km_attr_find(object->attrs, object->n_attrs, CKA_PUBLIC_KEY_INFO);
    const uint8_t *der = info ? info->value.data : NULL;

    return der ? d2i_PUBKEY(NULL, &der, (long)info->value.len) : NULL;
}

static const struct scheme *find_scheme(const EVP_PKEY *key)
{
    for (size_t i = 0; i < KM_COUNT(schemes); i++)
        if (EVP_PKEY_is_a(key, schemes[i].key_type) &&
            EVP_PKEY_get_bits(key) <= schemes[i].bits_max)
            return &schemes[i];

    return NULL;
}

static void set_signature(X509_REQ *csr, const struct scheme *scheme, ProtobufCBinaryData value)
{
    /* Only RSA's identifiers have a parameter (RFC 4055, RFC 5758, RFC 8410). */
    int parameter = strcmp(scheme->key_type, "RSA") == 0 ? V_ASN1_NULL : V_ASN1_UNDEF;
    uint8_t *der = NULL;
    X509_ALGOR *algorithm = X509_ALGOR_new();
    ASN1_BIT_STRING *bits = ASN1_BIT_STRING_new();

    if (strcmp(scheme->key_type, "EC") == 0) {
        int len = km_ecdsa_encode_der(value.data, value.len, &der);

        cli_check_allocation(len > 0);
        value = km_bytes(der, (size_t)len);
    }

    cli_check_allocation(algorithm && bits &&
                         X509_ALGOR_set0(algorithm, OBJ_nid2obj(scheme->nid), parameter, NULL) &&
                         X509_REQ_set1_signature_algo(csr, algorithm) == 1 &&
                         ASN1_BIT_STRING_set(bits, value.data, (int)value.len) == 1);

    /* Without this flag, OpenSSL drops the signature's trailing zero bits. */
    bits->flags = ASN1_STRING_FLAG_BITS_LEFT;
    X509_REQ_set0_signature(csr, bits);

    X509_ALGOR_free(algorithm);
    OPENSSL_free(der);
}

static enum cli_exit sign(struct login *login, const Kmw__Object *object, EVP_PKEY *public_key,
                          const struct scheme *scheme, X509_REQ *csr)
{
    struct km_error error = {0};
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    uint8_t *body = NULL;

    /* Set the version, because a new request has none and OpenSSL 3.5 refuses to verify that. */
    cli_check_allocation(X509_REQ_set_version(csr, X509_REQ_VERSION_1) == 1 &&
                         X509_REQ_set_pubkey(csr, public_key) == 1);
    int len = i2d_re_X509_REQ_tbs(csr, &body);
    cli_check_allocation(len > 0);

    enum cli_exit code = key_request_sign(login, object, scheme->mechanism,
                                          km_bytes(body, (size_t)len), &reply, &error);
    OPENSSL_free(body);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "%s", error.reason);

    set_signature(csr, scheme, reply->use->data);

    int verified = X509_REQ_verify(csr, public_key);
    if (verified < 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "OpenSSL on this machine cannot verify the request: %s; check that "
                              "its configuration allows the key's algorithm",
                              km_openssl_reason());
    if (verified == 0)
        return KM_LOG_FAILURE(CLI_FAILED, "the signature does not match the key's "
                                          "CKA_PUBLIC_KEY_INFO; check the server's back end");
    return CLI_OK;
}

static enum cli_exit sign_with(struct login *login, const Kmw__KeyInfo *key, X509_REQ *csr)
{
    struct km_error error = {0};
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    enum cli_exit code =
        key_request_get(login, key_reference(key->id, 0 /* version */), &reply, &error);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "%s", error.reason);

    const Kmw__Object *object = reply->objects->objects[0];
    EVP_PKEY *public_key = key->class_ == CKO_PRIVATE_KEY ? decode_public_key(object) : NULL;
    const struct scheme *scheme = public_key ? find_scheme(public_key) : NULL;

    if (scheme)
        code = sign(login, object, public_key, scheme, csr);
    else
        code = KM_LOG_FAILURE(CLI_REFUSED,
                              "a certificate request needs a private RSA, ECDSA or EdDSA key, but "
                              "this is a %s %s key; see `keymoot key create --algorithm`",
                              object_class_name(key->class_), key->algorithm);

    EVP_PKEY_free(public_key);
    return code;
}

/* --- the command --- */

/* During a rotation, a request for the old key is most likely a mistake. */
static void warn_of_prepared_version(const Kmw__KeyShowReply *show, const Kmw__KeyInfo *key)
{
    const Kmw__KeyInfo *newest = show->versions[show->n_versions - 1];

    if (newest->is_prepared && newest->state == KMW__KEY_STATE__KEY_ACTIVE &&
        newest->key_version != key->key_version)
        km_log(KM_LOG_WARN,
               "this request is for version %u; add --version %u for the prepared version",
               key->key_version, newest->key_version);
}

static enum cli_exit write_csr(const char *path, const X509_REQ *csr)
{
    BIO *pem = BIO_new(BIO_s_mem());

    cli_check_allocation(pem && PEM_write_bio_X509_REQ(pem, csr) == 1);
    enum cli_exit code = key_write_pem(path, identity_bio_bytes(pem), "CERTIFICATE REQUEST");

    BIO_free(pem);
    return code;
}

/* Returns the prepared version of `key`. The cluster makes one unless it exists already. */
static const Kmw__KeyInfo *prepare_version(struct login *login, const Kmw__KeyInfo *key)
{
    static Kmw__Reply *versions;
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    Kmw__Key reference = key_reference(key->id, 0 /* version */);
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.key = &reference;
    body.mode = KMW__ROTATION_MODE__ROTATION_STAGED;
    cli_exit_on_failure(login_call(login, &request, true /* is_change */, &reply));
    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS || reply->objects->n_objects == 0)
        cli_exit(KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY));

    cli_exit_on_failure(key_fetch_versions(login, key->id, &versions));
    return key_require_version(versions->key_show, reply->objects->objects[0]->key_version);
}

static enum cli_exit run(const struct csr_options *opt, X509_REQ *csr)
{
    struct login *login = login_connect();

    if (!login_is_client(login))
        return KM_LOG_FAILURE(CLI_REFUSED, "only a client can sign a certificate request; give "
                                           "the application's client.conf with --config");

    const Kmw__KeyInfo *named = key_require_one(login, &opt->selector);
    const Kmw__KeyShowReply *show = key_require_versions(login, named);
    unsigned number = opt->version > 0 ? opt->version : named->key_version;
    const Kmw__KeyInfo *key = key_require_version(show, number);

    if (opt->is_for_new_version)
        key = prepare_version(login, key);

    enum cli_exit code = sign_with(login, key, csr);
    if (code == CLI_OK)
        code = write_csr(opt->out, csr);
    if (code == CLI_OK && opt->version == 0)
        warn_of_prepared_version(show, key);

    return code;
}

enum cli_exit cli_key_csr(void)
{
    struct csr_options opt = {0};
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&opt.selector),
        {"version", KM_OPT_NUMBER, &opt.version, "N",
         .help = "use this version, such as a prepared one (default: the current one)", .min = 1,
         .max = INT_MAX},
        {"new-version", KM_OPT_FLAG, &opt.is_for_new_version, NULL,
         .help = "use the prepared version, and prepare one if there is none"},
        {"subject", KM_OPT_TEXT, &opt.subject, "NAME",
         .help = "such as /O=Example/CN=www.example.com (default: the first DNS name as CN)"},
        {"san", KM_OPT_LIST, &opt.alt_names, "TYPE:VALUE",
         .help = "a subject alternative name of type DNS, IP, email or URI; may be repeated"},
        KEY_OUT_OPTION(&opt.out),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The request is in PEM form, and the key signs it in the cluster. The key must be an RSA, "
        "ECDSA or EdDSA key that may sign. The command requires a client certificate and the "
        "user PIN.",
        "tls --token web --san DNS:www.example.com --out tls.csr",
    };

    cli_parse(&usage);
    X509_REQ *csr = X509_REQ_new();
    cli_check_allocation(csr != NULL);

    enum cli_exit code = set_names(&opt, csr);
    if (code == CLI_OK)
        code = run(&opt, csr);

    X509_REQ_free(csr);
    free(opt.alt_names.items);
    return code;
}
