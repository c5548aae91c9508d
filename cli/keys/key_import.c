/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key import. A private key, its public key and each certificate take one request. The
 * private key goes first, because it is the one that the policy may refuse. If the command is
 * repeated after an interruption, it adds the objects that are missing. Main thread.
 */
#include "cli/client/certificate.h"
#include "cli/keys/key_encoding.h"
#include "cli/keys/keys.h"
#include "cli/keys/key_purpose.h"
#include "cli/keys/key_transfer.h"
#include "libclient/key_request.h"

#include "common/pkcs11/mech.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"
#include "common/plaintext/key_value.h"
#include "common/object/fingerprint.h"

#include <string.h>
#include <sys/stat.h>

/* For a key whose file restricts it to RSASSA-PSS (RFC 4055 1.2). */
#define PSS_MECHANISMS "rsa-pkcs-pss,sha256-rsa-pkcs-pss,sha384-rsa-pkcs-pss,sha512-rsa-pkcs-pss"

/* The command's options and state. free_import frees what it owns. */
struct import {
    struct new_key_options options;
    const char *file;
    const char *encoding; /* of a secret key, or NULL */
    const char *passphrase_file;
    const char *certificate_file;
    struct key_wrapping wrapping;
    bool is_new_version;
    const char *mode;
    bool is_dry_run;
    bool is_token; /* `file` is a directory */

    struct login *login;
    const struct key_algorithm *algorithm; /* NULL without --algorithm */
    const Kmw__KeyInfo *predecessor;       /* NULL without --new-version */
    struct key_bundle bundle;              /* `secret` also holds a wrapped key */
    char stated_usage[KEY_USAGE_SIZE];     /* the default of --usage, if the input has one */
    struct new_key key;

    /* For a pair: */
    Kml__Metadata *private_part; /* the attributes that are not secret */
    Kml__Metadata *public_part;
    Kmw__Template *secrets;

    /* What the token has: */
    Kmw__Reply *created; /* NULL if the token had the secret or private key already */
    struct key_list list;
    const Kmw__KeyInfo *stored; /* that key; points into `list` */
    bool has_public;
};

static void free_import(struct import *import)
{
    for (size_t i = 0; import->secrets && i < import->secrets->n_attrs; i++)
        km_wipe(import->secrets->attrs[i]->value.data, import->secrets->attrs[i]->value.len);

    kmw__template__free_unpacked(import->secrets, NULL);
    kml__metadata__free_unpacked(import->public_part, NULL);
    kml__metadata__free_unpacked(import->private_part, NULL);
    cluster_free_reply(&import->created);
    cluster_free_reply(&import->wrapping.found);
    key_list_free(&import->list);
    key_bundle_fini(&import->bundle);
}

/* --- reading --- */

static enum cli_exit check_secret(const struct import *import)
{
    const struct key_algorithm *algorithm = import->algorithm;
    size_t len = import->bundle.secret.len;

    if (!algorithm)
        return KM_LOG_FAILURE(CLI_USAGE, "the input is a secret key" KM_REMEDY "add --algorithm");
    if (!km_secret_len_is_valid(algorithm->key_type, len) ||
        (algorithm->bits != 0 && algorithm->bits != 8 * len))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%zu bytes are not a key for %s" KM_REMEDY
                              "check --algorithm and --encoding",
                              len, algorithm->name);
    return CLI_OK;
}

/* The algorithm that a Java store states is the default, and --algorithm must agree with it. */
static enum cli_exit adopt_algorithm(struct import *import)
{
    const char *name = import->bundle.algorithm;
    struct km_error error = {0};

    if (name[0] == '\0')
        return CLI_OK;
    if (import->certificate_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "the input is a secret key" KM_REMEDY "leave out --certificate");

    const struct key_algorithm *stated = key_algorithm_find(name, &error);
    if (!stated)
        return cli_fail(CLI_FAILED, &error);

    if (!import->algorithm) {
        import->algorithm = stated;
        import->options.algorithm = name;
    } else if ((stated->key_type == CKK_AES) != (import->algorithm->key_type == CKK_AES)) {
        return KM_LOG_FAILURE(
            CLI_USAGE, "the store has this key as %s" KM_REMEDY "leave out --algorithm", name);
    }

    return CLI_OK;
}

static enum cli_exit describe_pair(struct import *import)
{
    KM_CLEANUP(km_secret_free) struct km_secret packed = KM_SECRET_EMPTY;
    const EVP_PKEY *pkey = import->bundle.pkey;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *normal = certificate_normalize_key(pkey);

    if (import->algorithm)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "the input is a private key" KM_REMEDY "leave out --algorithm");

    import->private_part = key_describe(pkey, CKO_PRIVATE_KEY);
    if (import->private_part)
        import->public_part = key_describe(pkey, CKO_PUBLIC_KEY);
    if (!import->public_part)
        return CLI_FAILED;
    if (!normal || km_key_encode(normal, &packed) != CKR_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "the file has no complete private key" KM_REMEDY
                                          "check it with `openssl pkey -check -noout`");

    import->secrets = kmw__template__unpack(NULL, packed.len, packed.data);
    km_check_allocation(import->secrets != NULL);
    return CLI_OK;
}

/* In a file with several keys, the certificates may all belong to the others. */
static void drop_foreign_certificates(struct key_bundle *bundle)
{
    if (bundle->has_one_value && bundle->pkey)
        return;

    for (int i = 0; bundle->pkey && i < sk_X509_num(bundle->certificates); i++)
        if (certificate_has_key(sk_X509_value(bundle->certificates, i), bundle->pkey))
            return;

    certificate_chain_free(KM_TAKE(bundle->certificates));
}

/* Makes one chain of the certificates in both files. */
static enum cli_exit read_chain(struct import *import)
{
    struct key_bundle *bundle = &import->bundle;
    const char *source = bundle->certificates ? "the input's chain" : import->certificate_file;
    STACK_OF(X509) *all = NULL;

    if (import->certificate_file) {
        if (certificate_read_file(import->certificate_file, import->passphrase_file, &all))
            return CLI_FAILED;

        km_check_allocation(X509_add_certs(all, bundle->certificates, X509_ADD_FLAG_UP_REF));
        certificate_chain_free(bundle->certificates);
        bundle->certificates = all;
    }

    bool has_other_keys = !all && !bundle->has_one_value;
    return source
               ? certificate_chain_order(bundle->certificates, bundle->pkey, has_other_keys, source)
               : CLI_OK;
}

static enum cli_exit read_input(struct import *import)
{
    if (import->wrapping.label || import->encoding) {
        KM_TRY(key_file_read(import->file, &import->bundle.secret));
        KM_TRY(key_encoding_decode(import->encoding, &import->bundle.secret));
        return import->wrapping.label ? CLI_OK : check_secret(import);
    }

    import->bundle.label = import->options.label;
    import->bundle.wants_secret = import->algorithm != NULL;
    KM_TRY(key_file_decode(import->file, import->passphrase_file, &import->bundle));
    drop_foreign_certificates(&import->bundle);
    KM_TRY(adopt_algorithm(import));
    if (!import->bundle.pkey)
        return check_secret(import);

    KM_TRY(describe_pair(import));
    return read_chain(import);
}

/* --- the secret or private key --- */

static void build_template(const struct import *import, struct key_template *ret)
{
    if (!import->secrets) {
        new_key_template(&import->key, CKO_SECRET_KEY, ret);
        key_template_add(ret, CKA_VALUE, import->bundle.secret.data, import->bundle.secret.len);
        return;
    }

    key_template_of(&import->key, import->private_part, ret);
    for (size_t i = 0; i < import->secrets->n_attrs; i++) {
        const Kmw__Attr *secret = import->secrets->attrs[i];

        key_template_add(ret, secret->type, secret->value.data, secret->value.len);
    }
}

static enum cli_exit create_key(struct import *import, struct km_error *error)
{
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;

    build_template(import, &template);
    body.template_ = &template.message;
    body.needs_unused_label = true;
    return cli_status_of(
        login_try_call(import->login, &request, true /* is_change */, &import->created, error));
}

/* The same request creates the public key. */
static enum cli_exit create_version(struct import *import, struct km_error *error)
{
    Kmw__Key key = key_reference(import->predecessor->id, 0 /* version */);
    Kmw__ImportedVersion imported = KMW__IMPORTED_VERSION__INIT;
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;
    struct key_template public_template;

    if (import->predecessor->key_type != import->key.type)
        return CALL_FAILURE(CLI_REFUSED, error,
                            "key '%s' is %s, and the input is of another type" KM_REMEDY
                            "import it as a new key",
                            import->options.label, import->predecessor->algorithm);

    build_template(import, &template);
    imported.key = &key;
    imported.template_ = &template.message;
    if (import->public_part) {
        key_template_of(&import->key, import->public_part, &public_template);
        imported.public_template = &public_template.message;
    }

    body.imported = &imported;
    if (import->mode)
        body.mode = strcmp(import->mode, "staged") == 0 ? KMW__ROTATION_MODE__ROTATION_STAGED
                                                        : KMW__ROTATION_MODE__ROTATION_VERSIONED;
    return cli_status_of(
        login_try_call(import->login, &request, true /* is_change */, &import->created, error));
}

/* Returns the secret or private key that this command has created, or NULL. */
static const Kmw__Object *created_key(const struct import *import)
{
    if (!import->created || import->created->result_case != KMW__REPLY__RESULT_OBJECTS)
        return NULL;

    const Kmw__ObjectsReply *reply = import->created->objects;
    return reply->n_objects > 0 ? reply->objects[reply->n_objects - 1] : NULL;
}

/* Takes the public part of a wrapped key from the reply, since only the servers can read it. */
static void describe_unwrapped(struct import *import)
{
    const Kmw__Object *key = created_key(import);
    const Kmw__Attr *info =
        key ? km_attr_find(key->attrs, key->n_attrs, CKA_PUBLIC_KEY_INFO) : NULL;

    if (!info || import->bundle.pkey)
        return;

    import->bundle.pkey = km_x509_decode_public_key(info->value);
    if (import->bundle.pkey)
        import->public_part = key_describe(import->bundle.pkey, CKO_PUBLIC_KEY);
}

/* Without `is_kept`, the result is a session key, which the servers do not store. */
static enum cli_exit unwrap_key(struct import *import, bool is_kept, struct km_error *error)
{
    bool is_secret = km_secret_type_is_known(import->key.type);
    struct key_wrapping *wrapping = &import->wrapping;
    Kmw__KeyUnwrap body = KMW__KEY_UNWRAP__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;

    new_key_template(&import->key, is_secret ? CKO_SECRET_KEY : CKO_PRIVATE_KEY, &template);
    if (is_secret && import->algorithm->bits > 0)
        key_template_add_ulong(&template, CKA_VALUE_LEN, import->algorithm->bits / 8);
    for (size_t i = 0; i < template.message.n_attrs; i++)
        if (template.attrs[i].type == CKA_TOKEN && !is_kept)
            template.attrs[i].value = km_bytes("\0", 1); /* CK_FALSE */

    body.unwrapping_key = &wrapping->key;
    body.mechanism = &wrapping->mechanism;
    body.wrapped = km_bytes(import->bundle.secret.data, import->bundle.secret.len);
    body.template_ = &template.message;
    body.needs_unused_label = true;
    request.needs_hsm = wrapping->object->needs_hsm;

    enum cli_exit code = cli_status_of(
        login_try_call(import->login, &request, is_kept /* is_change */, &import->created, error));
    if (error->rv == CKR_WRAPPED_KEY_INVALID || error->rv == CKR_WRAPPED_KEY_LEN_RANGE)
        km_error_advise(error, "check --wrapping-key, --wrapping and --algorithm");
    if (code != CLI_OK) {
        km_error_amend(error, "cannot unwrap with %s: %s", wrapping->method, error->cause);
        return code;
    }

    describe_unwrapped(import);
    return CLI_OK;
}

static void adopt_id(struct import *import, const Kmw__KeyInfo *key)
{
    if (import->options.id)
        return;

    import->key.id_len = key->cka_id.len;
    if (key->cka_id.len > 0)
        memcpy(import->key.id, key->cka_id.data, key->cka_id.len);
}

/* Notes which objects of this key the token has under its label, and adopts their CKA_ID. */
static enum cli_exit find_stored(struct import *import)
{
    const struct key_selector selector = {.label = import->options.label};
    const Kmw__Object *created = created_key(import);
    struct km_fingerprint own = {.len = 0};

    if (import->public_part)
        own = km_fingerprint_of_metadata(import->public_part);

    key_list_free(&import->list);
    enum cli_exit code = key_find_with_login(import->login, &selector, &import->list);

    for (size_t i = 0; i < import->list.n; i++) {
        const Kmw__KeyInfo *key = import->list.keys[i];
        bool is_own =
            (created && km_bytes_equal(key->id, created->id)) ||
            (own.len > 0 && km_bytes_equal(key->fingerprint, km_bytes(own.data, own.len)));

        import->has_public |= is_own && key->class_ == CKO_PUBLIC_KEY;
        if (!is_own || key->class_ == CKO_PUBLIC_KEY || key->cka_id.len > sizeof(import->key.id))
            continue;

        import->stored = key;
        adopt_id(import, key);
    }

    return code;
}

/* If the label is in use, learns the public part of a wrapped private key, by which find_stored
 * recognizes the result of an interrupted command. */
static enum cli_exit prepare_unwrapping(struct import *import)
{
    KM_TRY(key_wrapping_find(import->login, CKO_PRIVATE_KEY, &import->wrapping));

    if (!km_secret_type_is_known(import->key.type))
        KM_TRY(find_stored(import));
    if (import->list.n == 0)
        return CLI_OK;

    struct km_error error = {0};
    enum cli_exit code = unwrap_key(import, false /* is_kept */, &error);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(cli_fail(code, &error),
                              "the token already has a key with this label, and cannot compare it "
                              "with the input" KM_REMEDY "choose another label");

    cluster_free_reply(&import->created);
    import->created = NULL; /* it was only a session key */
    return CLI_OK;
}

/* A repeated command only extends the chain, because its file may be older than a renewal. */
static enum cli_exit check_stored_chain(const struct import *import)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *stored = NULL;

    KM_TRY(certificate_chain_fetch(import->login, import->stored, CERTIFICATE_TO_SHOW, &stored));
    for (int i = 0; i < sk_X509_num(stored); i++) {
        const X509 *given = sk_X509_value(import->bundle.certificates, i);

        if (!given || X509_cmp(given, sk_X509_value(stored, i)) != 0)
            return KM_LOG_FAILURE(
                CLI_CONFLICT, "the token already has this key, with other certificates" KM_REMEDY
                              "to replace them, use `keymoot certificate import`");
    }

    return CLI_OK;
}

/* Decides whether the command may complete a key that the token had already. */
static enum cli_exit check_stored(const struct import *import)
{
    if (import->stored->erase_ms != 0)
        return KM_LOG_FAILURE(
            CLI_CONFLICT, "the token has this key, but it is scheduled for destruction" KM_REMEDY
                          "`keymoot key destroy --cancel` restores it");
    if (import->stored->state == KMW__KEY_STATE__KEY_COMPROMISED)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "the token has this key, but it is revoked as compromised" KM_REMEDY
                              "use a new key");

    if (!import->predecessor)
        KM_TRY(key_check_existing(import->login, &import->key, import->stored));
    if (import->bundle.certificates)
        KM_TRY(check_stored_chain(import));
    return CLI_OK;
}

/* Returns the secret key that an earlier run of this command would have made, or NULL: the first
 * version with the label or, with --new-version, the last imported one. */
static const Kmw__KeyInfo *find_candidate(const struct import *import)
{
    const Kmw__KeyInfo *best = NULL;

    for (size_t i = 0; i < import->list.n; i++) {
        const Kmw__KeyInfo *key = import->list.keys[i];

        if (key->class_ != CKO_SECRET_KEY || key->key_type != import->key.type ||
            !km_bytes_equal(key->label, km_text_bytes(import->options.label)) ||
            strcmp(key->origin, "generated") == 0 || key->cka_id.len > sizeof(import->key.id))
            continue;
        if (best && !km_bytes_equal(key->series, best->series))
            return NULL;
        if (!best || (key->key_version > best->key_version) == (import->predecessor != NULL))
            best = key;
    }

    return best;
}

/* An HSM may give the same value another fingerprint, but its key gives the same results. */
static bool works_like_input(const struct import *import, const Kmw__KeyInfo *key)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const struct km_secret *value = &import->bundle.secret;
    const char *proof = NULL;
    struct km_error error = {0};

    if (import->wrapping.label || strcmp(key->backend, "hsm") != 0 ||
        key_request_get(import->login, key_reference(key->id, 0 /* version */), &reply, &error))
        return false;

    const Kmw__Object *object = reply->objects->objects[0];

    return km_attr_ulong(object->attrs, object->n_attrs, CKA_VALUE_LEN, 0) == value->len &&
           key_prove(import->login, object, km_bytes(value->data, value->len), &proof, &error) ==
               CLI_OK &&
           proof;
}

/* Decides whether the import was refused with `refusal` because it repeats that of `candidate`. The
 * servers say so if a new key has the label, the CKA_ID and the value of an existing one. */
static bool is_repetition(struct import *import, const Kmw__KeyInfo *candidate, enum cli_exit code,
                          const struct km_error *refusal)
{
    struct km_error error = *refusal;
    bool is_for_lack_of_rights =
        code == CLI_PENDING ||
        (code == CLI_DENIED && strcmp(refusal->request.rule, "rotation") != 0);

    if (import->predecessor && cli_is_refusal(code) && !is_for_lack_of_rights)
        code = create_key(import, &error);

    return code == CLI_CONFLICT &&
           (error.rv == CKR_KEY_NOT_NEEDED || works_like_input(import, candidate));
}

static enum cli_exit send_key(struct import *import, struct km_error *error)
{
    if (import->wrapping.label)
        return unwrap_key(import, true /* is_kept */, error);
    return import->predecessor ? create_version(import, error) : create_key(import, error);
}

/* Sets import->stored. */
static enum cli_exit store_key(struct import *import)
{
    bool is_secret = km_secret_type_is_known(import->key.type);
    struct km_error error = {0};

    if (import->public_part || is_secret)
        KM_TRY(find_stored(import));
    if (import->stored)
        return check_stored(import);

    const Kmw__KeyInfo *candidate = is_secret ? find_candidate(import) : NULL;
    if (candidate)
        adopt_id(import, candidate);

    enum cli_exit code = send_key(import, &error);
    if (code != CLI_OK && candidate && is_repetition(import, candidate, code, &error)) {
        import->stored = candidate;
        return check_stored(import);
    }
    if (code != CLI_OK)
        return cli_fail(code, &error);

    KM_TRY(find_stored(import));
    if (!import->stored)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the new key is not listed" KM_REMEDY "see `keymoot key list`");
    return CLI_OK;
}

/* --- the other objects --- */

static enum cli_exit create_public_key(const struct import *import)
{
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    struct key_template template;

    key_template_of(&import->key, import->public_part, &template);
    body.template_ = &template.message;
    return login_change(import->login, &body.base, NULL);
}

static enum cli_exit store_rest(const struct import *import, bool *ret_is_changed)
{
    bool needs_public = import->public_part && !import->has_public && !import->predecessor;
    bool has_new_chain = false;
    enum cli_exit code = CLI_OK;

    if (needs_public)
        code = create_public_key(import);
    if (code == CLI_OK && import->bundle.certificates)
        code = certificate_chain_store(import->login, import->stored, import->bundle.certificates,
                                       &has_new_chain);

    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "the private key is imported" KM_REMEDY
                                    "repeat the command to add the rest");

    *ret_is_changed = import->created || needs_public || has_new_chain;
    return CLI_OK;
}

/* --- the command --- */

static void print_version(const struct import *import, const char *verb)
{
    const Kmw__KeyInfo *version = import->stored;
    char id[KM_HEX_SIZE(KEY_ID_MAX)];

    km_hex_encode(version->cka_id.data, version->cka_id.len, id, sizeof(id));
    km_result_set("token=%s label=%s id=%s algorithm=%s version=%u is_current=%d",
                  cli_options.token, import->options.label, id, version->algorithm,
                  version->key_version, version->is_current);
    km_print(stdout, "%s version %u of key '%s': %s, id %s.\n", verb, version->key_version,
             import->options.label, version->algorithm, id);

    if (version->is_current)
        puts("It is the current version.");
    else if (version->state == KMW__KEY_STATE__KEY_PRE_ACTIVATION)
        puts("It becomes usable when an operator has run `keymoot backup create`.");
    else if (version->is_prepared)
        puts("Run `keymoot key promote` to make it the current version.");
}

/* Only warns of unusable certificates, because an old key may still be needed to decrypt. */
static void warn_of_chain(const struct import *import)
{
    const STACK_OF(X509) *chain = import->bundle.certificates;
    long long now_s = (long long)(km_utc_ms() / 1000);
    char name[CERTIFICATE_NAME_SIZE];

    for (int i = 0; i < sk_X509_num(chain); i++) {
        const X509 *certificate = sk_X509_value(chain, i);
        const struct km_validity validity = km_validity_of(certificate);

        if (now_s < validity.start_s || now_s > validity.end_s)
            km_log(KM_LOG_WARN, "the certificate '%s' is %s; check that it is the right file",
                   certificate_name_text(X509_get_subject_name(certificate), name),
                   certificate_status(certificate));
    }

    if (chain && !certificate_find(chain, import->stored))
        km_log(KM_LOG_WARN, "the certificate has " CERTIFICATE_OTHER_ENCODING ", so it will "
                            "not follow the key's versions; get a new one with `keymoot key csr`");
}

static enum cli_exit report_exposure(const struct import *import)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_fetch_versions(import->login, import->stored->id, &reply));
    if (reply->key_show->may_be_reproduced)
        km_print(stdout,
                 "With the input, an application may be able to unwrap this key again and read it. "
                 "Delete the input and its copies, or destroy key '%s'.\n",
                 import->wrapping.label);
    return CLI_OK;
}

static enum cli_exit run(struct import *import)
{
    bool is_changed = false;

    KM_TRY(read_input(import));

    CK_KEY_TYPE type =
        import->algorithm ? import->algorithm->key_type : import->public_part->key_type;

    if (!import->options.usage && !import->predecessor) {
        KM_TRY(key_stated_usage(&import->bundle, type, import->stated_usage));
        if (import->stated_usage[0] != '\0')
            import->options.usage = import->stated_usage;
    }

    const char *usage = import->options.usage ? import->options.usage : "";
    bool is_cipher = strcmp(usage, "encrypt") == 0 || strcmp(usage, "decrypt") == 0;

    if (!import->options.mechanisms && type == CKK_AES && is_cipher)
        import->options.mechanisms = import->bundle.mechanisms;
    if (!import->options.mechanisms && import->bundle.pkey &&
        EVP_PKEY_is_a(import->bundle.pkey, "RSA-PSS"))
        import->options.mechanisms = PSS_MECHANISMS;

    KM_TRY(new_key_init(&import->options, type, &import->key));
    if (import->wrapping.label)
        KM_TRY(prepare_unwrapping(import));
    KM_TRY(store_key(import));
    KM_TRY(store_rest(import, &is_changed));

    const char *verb = import->created ? "Imported" : "Completed";
    int n_certificates = sk_X509_num(import->bundle.certificates);

    if (!is_changed)
        verb = "Kept the existing";

    km_result_set("changed=%d", is_changed);
    warn_of_chain(import);
    if (import->predecessor)
        print_version(import, verb);
    else
        new_key_print(&import->key, verb, import->stored->algorithm);
    if (import->wrapping.label && import->stored->key_class[0] != '\0')
        km_print(stdout, "Its policy class is '%s'. A wrapping key passes on its own class.\n",
                 import->stored->key_class);
    if (n_certificates > 1)
        printf("Its chain has %d certificates.\n", n_certificates);
    return import->wrapping.label ? report_exposure(import) : CLI_OK;
}

/* Returns why the options do not go together (static), or NULL. */
static const char *find_conflict(const struct import *import)
{
    const struct new_key_options *key = &import->options;
    bool has_attributes = key->usage || key->mechanisms || key->id || key->is_readable ||
                          key->has_readable_results || key->is_extractable;
    bool is_wrapped = import->wrapping.label != NULL;

    if (import->is_token &&
        (has_attributes || key->label || key->algorithm || import->certificate_file ||
         import->bundle.entry || import->is_new_version || import->mode || is_wrapped ||
         import->wrapping.method))
        return "the objects of a SoftHSMv2 token keep their attributes; leave out the options "
               "that describe a key";
    if (!import->is_token && !key->label)
        return "--label is required, unless FILE is the directory of a SoftHSMv2 token";
    if (!import->is_token && import->is_dry_run)
        return "--dry-run is only for the directory of a SoftHSMv2 token; leave it out";

    if (import->is_new_version && has_attributes)
        return "a new version has the attributes of its key; leave out the options that set them";
    if (import->is_new_version && is_wrapped)
        return "a wrapped key cannot become a version; leave out --new-version";
    if (import->mode && !import->is_new_version)
        return "--mode is only for versions; add --new-version";
    if (import->mode && strcmp(import->mode, "versioned") != 0 &&
        strcmp(import->mode, "staged") != 0)
        return "an imported version cannot have this --mode; choose versioned or staged";

    if ((is_wrapped || import->wrapping.method) && !(is_wrapped && import->algorithm))
        return "a wrapped key does not describe itself; give --wrapping-key and --algorithm";
    if (import->encoding && !key_encoding_is_known(import->encoding))
        return "unknown --encoding; choose " KEY_ENCODINGS;
    if (import->encoding && !import->algorithm)
        return "--encoding is for a secret or wrapped key; add --algorithm";
    if (import->algorithm && !is_wrapped && !km_secret_type_is_known(import->algorithm->key_type))
        return "the file of a private key names its algorithm; leave out --algorithm";
    if (import->algorithm && import->certificate_file)
        return "--certificate is not for secret or wrapped keys; leave it out";
    if ((is_wrapped || import->encoding) && (import->passphrase_file || import->bundle.entry))
        return "--passphrase-file and --entry are not for wrapped or encoded keys; leave them out";
    return NULL;
}

enum cli_exit cli_key_import(void)
{
    KM_CLEANUP(free_import) struct import import = {.file = "-", .options.is_imported = true};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &import.file, "FILE",
         .help = "the key, or the directory of a SoftHSMv2 token (default: standard input)"},
        {"label", KM_OPT_TEXT, &import.options.label, "LABEL",
         .help = "the key's label; required for a file"},
        {"entry", KM_OPT_TEXT, &import.bundle.entry, "NAME",
         .help = "the name or number of the key, if the file has several (default: the label)"},
        {"algorithm", KM_OPT_TEXT, &import.options.algorithm, "NAME",
         .help = "the algorithm of a secret or wrapped key, such as aes-256"},
        {"encoding", KM_OPT_TEXT, &import.encoding, "NAME",
         .help =
             "of a secret or wrapped key: " KEY_ENCODINGS " (default: raw, but text is refused)"},
        {"passphrase-file", KM_OPT_TEXT, &import.passphrase_file, "FILE",
         .help = "passphrase of an encrypted key or store, or user PIN of the SoftHSMv2 token "
                 "(default: a prompt)"},
        {"certificate", KM_OPT_TEXT, &import.certificate_file, "FILE",
         .help = "also import this certificate or chain"},
        {"new-version", KM_OPT_FLAG, &import.is_new_version, NULL,
         .help = "add a version to the key that has this label"},
        {"mode", KM_OPT_TEXT, &import.mode, "MODE",
         .help = "versioned or staged (the default), for a key that has no rotation mode yet"},
        {"wrapping-key", KM_OPT_TEXT, &import.wrapping.label, "LABEL",
         .help = "the input is wrapped under this key of the token"},
        {"wrapping", KM_OPT_TEXT, &import.wrapping.method, "METHOD",
         .help = "rsa-aes-sha256, rsa-aes-sha1, rsa-oaep-sha256, rsa-oaep-sha1, aes-kwp or aes-kw "
                 "(default: the first that the wrapping key allows)"},
        NEW_KEY_OPTIONS(&import.options),
        {"dry-run", KM_OPT_FLAG, &import.is_dry_run, NULL,
         .help = "for a SoftHSMv2 token: show what would be imported and change nothing"},
        {0},
    };
    struct km_error error = {0};
    struct stat status;

    cli_parse(options,
              "A private key may be in PEM, DER, PKCS#12, OpenSSH or JWK form. The token also gets "
              "its public key and certificates. A secret key is raw bytes, a JWK, or an entry of "
              "Java's PKCS#12 store. The attributes "
              "are those of `keymoot key create`, but a purpose that the certificate or JWK states "
              "is the default of --usage. Delete the file and its copies once a backup has "
              "the key.\n"
              "From a SoftHSMv2 token, it imports all keys, certificates and data objects with "
              "their attributes.\n"
              "For a file, the command refuses a label that another key in the token has. It "
              "requires a client certificate and the user PIN.",
              "tls.key --token web --label tls --certificate tls.crt");
    import.is_token = stat(import.file, &status) == 0 && S_ISDIR(status.st_mode);
    if (import.options.algorithm) {
        import.algorithm = key_algorithm_find(import.options.algorithm, &error);
        if (!import.algorithm)
            return KM_LOG_REASON(CLI_USAGE, &error);
    }

    const char *conflict = find_conflict(&import);
    if (conflict)
        return KM_LOG_FAILURE(CLI_USAGE, "%s", conflict);

    /* Check the role here, because the servers refuse it only after the key has been sent. */
    import.login = login_connect();
    if (!login_is_client(import.login))
        return KM_LOG_FAILURE(
            CLI_DENIED,
            "only a client can import a key" KM_REMEDY
            "use --context or --config with a client certificate, or `keymoot key create`");
    if (import.is_token)
        return key_import_token(import.login, import.file, import.passphrase_file,
                                import.is_dry_run);

    if (import.is_new_version)
        import.predecessor =
            key_require_one(import.login, &(struct key_selector){.label = import.options.label});

    return run(&import);
}
