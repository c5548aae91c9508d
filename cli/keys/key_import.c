/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key import. A private key, its public key and its certificate take one request each. The
 * private key goes first, because it is the one that the policy may refuse. If the command is
 * repeated after an interruption, it adds the objects that are missing. Main thread.
 */
#include "cli/client/key_template.h"
#include "cli/keys/key_file.h"

#include "common/pkcs11/mech.h"
#include "common/util/log.h"
#include "common/wire/message.h"
#include "server/backend/builtin/crypto.h"
#include "server/object/metadata.h"
#include "server/object/pubkey.h"
#include "server/policy/algorithm.h"
#include "server/store/store.h"

#include <openssl/core_names.h>
#include <string.h>

struct options {
    struct new_key_options key;
    const char *file;
    const char *passphrase_file;
    const char *certificate;
};

/* A private key that is being imported. Everything is owned. */
struct pair {
    struct new_key key;
    EVP_PKEY *pkey;
    X509 *certificate;           /* may be NULL */
    Kml__Metadata *private_part; /* the attributes that are not secret */
    Kml__Metadata *public_part;
    Kmw__Template *secrets;

    /* What the token has already: */
    bool is_waiting; /* the token's private key is scheduled for destruction */
    bool has_private;
    bool has_public;
    bool has_certificate;
};

static enum cli_exit create_object(struct login *login, struct key_template *template)
{
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.template_ = &template->message;
    body.needs_unused_label = km_attr_bool(template->pointers, template->message.n_attrs,
                                           CKA_PRIVATE, false /* absent */);

    return login_call(login, &request, true /* is_change */, NULL);
}

/* The servers refuse other roles too, but only after the key has been sent. */
static struct login *connect_as_client(void)
{
    struct login *login = login_connect();
    if (!login_is_client(login))
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED,
                                "only a client can import a key; use --config with a client "
                                "certificate, or `keymoot key create`"));
    return login;
}

/* --- secret keys --- */

static enum cli_exit check_length(const struct key_algorithm *algorithm, size_t len)
{
    if (km_secret_len_is_valid(algorithm->key_type, len) &&
        (algorithm->bits == 0 || algorithm->bits == 8 * len))
        return CLI_OK;

    return KM_LOG_FAILURE(CLI_FAILED,
                          "%zu bytes are not a key for %s; the input must be the raw bytes, "
                          "without an encoding or a newline",
                          len, algorithm->name);
}

static enum cli_exit import_secret(const struct options *opt)
{
    const struct key_algorithm *algorithm = key_algorithm_find(opt->key.algorithm);
    struct km_secret value = KM_SECRET_EMPTY;
    struct key_template template;
    struct new_key key;

    if (!algorithm)
        return CLI_USAGE;
    if (!km_secret_type_is_known(algorithm->key_type))
        return KM_LOG_FAILURE(CLI_USAGE, "--algorithm is only for raw secret keys; the file of a "
                                         "private key names its algorithm");
    if (opt->certificate || opt->passphrase_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--certificate and --passphrase-file are only for private keys");

    enum cli_exit code = new_key_init(&opt->key, algorithm->key_type, &key);
    if (code != CLI_OK)
        return code;

    struct login *login = connect_as_client();
    code = key_file_read(opt->file, &value);
    if (code == CLI_OK)
        code = check_length(algorithm, value.len);

    if (code == CLI_OK) {
        new_key_template(&key, CKO_SECRET_KEY, &template);
        key_template_add(&template, CKA_VALUE, value.data, value.len);
        code = create_object(login, &template);
    }

    if (code == CLI_OK)
        new_key_print(&key, "Imported", algorithm->name);

    km_secret_free(&value);
    return code;
}

/* --- from OpenSSL's key to attributes --- */

/* Returns NULL if keymoot does not support the key. */
static Kml__Metadata *describe(const EVP_PKEY *pkey, CK_OBJECT_CLASS class)
{
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    Kml__Metadata *metadata = NULL;

    cli_check_allocation(km_metadata_new(&metadata) == KM_OK);
    metadata->class_ = class;
    metadata->key_type = param_set ? param_set->key_type : CKK_RSA;
    if (km_pubkey_describe(pkey, metadata, NULL) == CKR_OK)
        return metadata;

    kml__metadata__free_unpacked(metadata, NULL);
    return NULL;
}

static enum cli_exit convert_key(struct pair *pair)
{
    struct km_secret packed = KM_SECRET_EMPTY;

    /* A file may have a compressed point or explicit curve parameters. */
    if (EVP_PKEY_is_a(pair->pkey, "EC")) {
        EVP_PKEY_set_utf8_string_param(pair->pkey, OSSL_PKEY_PARAM_EC_POINT_CONVERSION_FORMAT,
                                       OSSL_PKEY_EC_POINT_CONVERSION_FORMAT_UNCOMPRESSED);
        EVP_PKEY_set_utf8_string_param(pair->pkey, OSSL_PKEY_PARAM_EC_ENCODING,
                                       OSSL_PKEY_EC_ENCODING_GROUP);
    }

    pair->private_part = describe(pair->pkey, CKO_PRIVATE_KEY);
    pair->public_part = describe(pair->pkey, CKO_PUBLIC_KEY);
    if (!pair->private_part || !pair->public_part)
        return KM_LOG_FAILURE(
            CLI_FAILED, "the type or curve of this %s key is not supported; see docs/mechanisms.md",
            EVP_PKEY_get0_type_name(pair->pkey));
    if (km_key_encode(pair->pkey, &packed) != CKR_OK)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "the file has no complete private key; check it with `openssl pkey -check -noout`");

    pair->secrets = kmw__template__unpack(NULL, packed.len, packed.data);
    km_secret_free(&packed);
    cli_check_allocation(pair->secrets != NULL);
    return CLI_OK;
}

static enum cli_exit read_pair(const struct options *opt, struct pair *pair)
{
    enum cli_exit code = key_file_read_private(opt->file, opt->passphrase_file, &pair->pkey);

    if (code == CLI_OK)
        code = convert_key(pair);
    if (code == CLI_OK)
        code = new_key_init(&opt->key, pair->private_part->key_type, &pair->key);
    if (code != CLI_OK || !opt->certificate)
        return code;

    code = key_file_read_certificate(opt->certificate, &pair->certificate);
    if (code == CLI_OK && X509_check_private_key(pair->certificate, pair->pkey) != 1)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "the first certificate in %s is for another key; put this key's certificate first",
            opt->certificate);
    return code;
}

static void free_pair(struct pair *pair)
{
    for (size_t i = 0; pair->secrets && i < pair->secrets->n_attrs; i++)
        km_wipe(pair->secrets->attrs[i]->value.data, pair->secrets->attrs[i]->value.len);

    kmw__template__free_unpacked(pair->secrets, NULL);
    kml__metadata__free_unpacked(pair->public_part, NULL);
    kml__metadata__free_unpacked(pair->private_part, NULL);
    X509_free(pair->certificate);
    EVP_PKEY_free(pair->pkey);
}

/* --- creating the objects --- */

static enum cli_exit create_half(struct login *login, const struct pair *pair,
                                 const Kml__Metadata *part)
{
    struct key_template template;

    new_key_template(&pair->key, part->class_, &template);

    for (size_t i = 0; i < part->n_attrs; i++) {
        const Kml__Attr *attr = part->attrs[i];
        const struct km_attr_row *row = km_attr_row(attr->type, part->class_, part->key_type);

        if (row && (row->flags & KM_AF_CREATE))
            key_template_add(&template, attr->type, attr->value.data, attr->value.len);
    }

    for (size_t i = 0; part->class_ == CKO_PRIVATE_KEY && i < pair->secrets->n_attrs; i++) {
        const Kmw__Attr *secret = pair->secrets->attrs[i];

        key_template_add(&template, secret->type, secret->value.data, secret->value.len);
    }

    return create_object(login, &template);
}

static enum cli_exit create_certificate(struct login *login, const struct pair *pair)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_VALUE, CKA_SUBJECT, CKA_ISSUER,
                                              CKA_SERIAL_NUMBER};
    const X509 *certificate = pair->certificate;
    unsigned char *values[4] = {NULL};
    const int lengths[4] = {
        i2d_X509(certificate, &values[0]),
        i2d_X509_NAME(X509_get_subject_name(certificate), &values[1]),
        i2d_X509_NAME(X509_get_issuer_name(certificate), &values[2]),
        i2d_ASN1_INTEGER(X509_get0_serialNumber(certificate), &values[3]),
    };
    struct key_template template;

    new_key_template(&pair->key, CKO_CERTIFICATE, &template);
    key_template_add_ulong(&template, CKA_CERTIFICATE_TYPE, CKC_X_509);

    for (size_t i = 0; i < 4; i++) {
        cli_check_allocation(lengths[i] > 0);
        key_template_add(&template, types[i], values[i], (size_t)lengths[i]);
    }

    enum cli_exit code = create_object(login, &template);

    for (size_t i = 0; i < 4; i++)
        OPENSSL_free(values[i]);
    return code;
}

/* Notes which halves of this pair the token has under its label, and adopts their CKA_ID. */
static void note_halves(const struct key_list *list, struct pair *pair)
{
    struct km_fingerprint own = km_fingerprint_of_metadata(pair->public_part);

    for (size_t i = 0; i < list->n; i++) {
        const Kmw__KeyInfo *key = list->keys[i];

        if (!km_bytes_equal(key->fingerprint, km_bytes(own.data, own.len)))
            continue;

        pair->has_public |= key->class_ == CKO_PUBLIC_KEY;
        if (key->class_ != CKO_PRIVATE_KEY || key->cka_id.len > sizeof(pair->key.id))
            continue;

        pair->has_private = true;
        pair->is_waiting = key->erase_ms != 0;
        pair->key.id_len = key->cka_id.len;
        if (key->cka_id.len > 0)
            memcpy(pair->key.id, key->cka_id.data, key->cka_id.len);
    }
}

static enum cli_exit find_existing(struct login *login, struct pair *pair)
{
    struct key_selector selector = {.label = pair->key.options->label};
    struct key_list list = {0};

    enum cli_exit code = key_find_with_login(login, &selector, &list);
    note_halves(&list, pair);
    key_list_free(&list);
    if (code != CLI_OK || !pair->has_private || !pair->certificate)
        return code;

    const ProtobufCBinaryData id = km_bytes(pair->key.id, pair->key.id_len);

    selector.wants_certificates = true;
    code = key_find_with_login(login, &selector, &list);
    for (size_t i = 0; i < list.n; i++)
        pair->has_certificate |= km_bytes_equal(list.keys[i]->cka_id, id);

    key_list_free(&list);
    return code;
}

static enum cli_exit create_missing(struct login *login, const struct pair *pair)
{
    bool needs_certificate = pair->certificate && !pair->has_certificate;
    enum cli_exit code = CLI_OK;

    if (pair->is_waiting)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "the token has this key, but it is scheduled for "
                              "destruction; `keymoot key destroy --cancel` restores it");
    if (pair->has_private && pair->has_public && !needs_certificate)
        return KM_LOG_FAILURE(CLI_REFUSED, "the token already has this key%s; nothing was changed",
                              pair->certificate ? " and a certificate for it" : "");

    if (!pair->has_private)
        code = create_half(login, pair, pair->private_part);
    if (code != CLI_OK)
        return code;

    if (!pair->has_public)
        code = create_half(login, pair, pair->public_part);
    if (code == CLI_OK && needs_certificate)
        code = create_certificate(login, pair);

    if (code != CLI_OK)
        km_log(KM_LOG_ERROR, "the private key is imported; repeat the command to add the rest");
    return code;
}

static enum cli_exit import_pair(const struct options *opt)
{
    struct login *login = connect_as_client();
    struct pair pair = {0};

    enum cli_exit code = read_pair(opt, &pair);
    if (code == CLI_OK)
        code = find_existing(login, &pair);
    if (code == CLI_OK)
        code = create_missing(login, &pair);
    if (code == CLI_OK)
        new_key_print(&pair.key, pair.has_private ? "Completed" : "Imported",
                      km_algorithm_name_of(pair.public_part));

    free_pair(&pair);
    return code;
}

enum cli_exit cli_key_import(void)
{
    struct options opt = {.file = "-"};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.file, "FILE", .help = "the key (default: standard input)"},
        {"label", KM_OPT_TEXT, &opt.key.label, "LABEL", .help = "the label to give the key",
         .is_required = true},
        {"algorithm", KM_OPT_TEXT, &opt.key.algorithm, "NAME",
         .help = "the input is the raw bytes of a secret key, such as aes-256"},
        {"passphrase-file", KM_OPT_TEXT, &opt.passphrase_file, "FILE",
         .help = "passphrase of an encrypted private key (default: a prompt)"},
        {"certificate", KM_OPT_TEXT, &opt.certificate, "FILE",
         .help = "also import this certificate for the private key"},
        NEW_KEY_OPTIONS(&opt.key),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Without --algorithm, the input is a private key in PEM or DER form, and the token also "
        "gets its public key. The attributes are those of `keymoot key create`. Delete the file "
        "and its copies once a backup has the key.\n"
        "The command refuses a label that another key in the token has. It requires a client "
        "certificate and the user PIN.",
        "tls.key --token web --label tls --certificate tls.crt",
    };

    cli_parse(&usage);
    return opt.key.algorithm ? import_secret(&opt) : import_pair(&opt);
}
