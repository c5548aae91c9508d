/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key trust and key export. Key separation lets a sensitive key leave only under a public
 * key that the token's SO has accepted, so these are two commands with different PINs. Main thread.
 */
#include "cli/client/login.h"
#include "cli/keys/key_transfer.h"
#include "cli/keys/keys.h"
#include "common/program/command/pin.h"
#include "libclient/key_request.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/random_id.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/object/fingerprint.h"

#include <openssl/decoder.h>
#include <sys/param.h>

/* --- trust --- */

static enum cli_exit read_recipient(const char *path, Kml__Metadata **ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;
    OSSL_DECODER_CTX *decoder =
        OSSL_DECODER_CTX_new_for_pkey(&pkey, NULL, NULL, "RSA", EVP_PKEY_PUBLIC_KEY, NULL, NULL);

    bool is_read = key_file_read(path, &content) == CLI_OK;
    size_t len = content.len;

    /* DER is no text, and stays as it is. */
    if (km_text_check(path, km_bytes(content.data, len), NULL) == KM_OK)
        len = km_text_normalize(content.data, len);
    if (is_read && !OSSL_DECODER_from_data(decoder, &(const uint8_t *){content.data}, &len))
        km_log(
            KM_LOG_ERROR,
            "%s is not an RSA public key in PEM (UTF-8) or DER form" KM_REMEDY
            "convert a certificate with `openssl x509 -pubkey -noout`, and base64 with `base64 -d`",
            path);
    *ret = pkey ? key_describe(pkey, CKO_PUBLIC_KEY) : NULL;

    km_openssl_clear_errors();
    OSSL_DECODER_CTX_free(decoder);
    return *ret ? CLI_OK : CLI_FAILED;
}

static enum cli_exit log_in_as_so(const Kmw__TokenInfo *token, const char *pin_file,
                                  Kmw__Reply **ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    struct km_error error = {0};
    Kmw__Login body = KMW__LOGIN__INIT;
    Kmw__Request request = km_request_of(&body.base);

    if (pin_read("SO PIN of the token", pin_file, &pin, &error) != KM_OK) {
        if (!pin_file)
            km_error_advise(&error, "use --so-pin-file");
        return KM_LOG_REASON(CLI_FAILED, &error);
    }

    body.user_type = CKU_SO;
    body.pin = km_bytes(pin.data, pin.len);
    request.token = token->id;
    return CLI_LOGGED(cluster_try_call, cluster_connect(), &request, ret);
}

static void recipient_template(const struct new_key *key, const Kml__Metadata *recipient,
                               struct key_template *ret)
{
    /* Exports name the recipient by its label, so keep clients from moving it to another key. */
    key_template_of(key, recipient, ret);
    key_template_add_bool(ret, CKA_TRUSTED, true);
    key_template_add_bool(ret, CKA_MODIFIABLE, false);
    key_template_add_bool(ret, CKA_COPYABLE, false);
}

static enum cli_exit store_recipient(const Kmw__TokenInfo *token, const char *pin_file,
                                     const struct new_key *key, const Kml__Metadata *recipient)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *login = NULL;
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;

    KM_TRY(log_in_as_so(token, pin_file, &login));

    recipient_template(key, recipient, &template);
    body.template_ = &template.message;
    request.token = token->id;
    request.ticket = login->login->ticket;
    return cluster_call_once(cluster_connect(), &request, NULL);
}

/* Succeeds if the only key with the label is the recipient. Only the SO can have trusted it. */
static enum cli_exit check_existing(const Kmw__TokenInfo *token, const struct key_list *existing,
                                    struct new_key *key, const Kml__Metadata *recipient)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__KeyInfo *stored = existing->keys[0];
    Kmw__KeyList body = KMW__KEY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;

    key->id_len = MIN(stored->cka_id.len, sizeof(key->id));
    if (key->id_len > 0)
        memcpy(key->id, stored->cka_id.data, key->id_len);
    recipient_template(key, recipient, &template);

    body.template_ = &template.message;
    request.token = token->id;
    KM_TRY(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));

    if (existing->n > 1 || reply->key_list->n_keys != 1 || stored->erase_ms != 0 ||
        stored->state != KMW__KEY_STATE__KEY_ACTIVE)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "the token already has a key '%s'" KM_REMEDY "choose another label",
                              key->options->label);
    return CLI_OK;
}

static void print_recipient(const char *label, const Kml__Metadata *recipient)
{
    struct km_fingerprint fingerprint = km_fingerprint_of_metadata(recipient);
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex));
    km_result_set("token=%s label=%s fingerprint=%s", cli_options.token, label, hex);
    km_print(stdout, "Token '%s' trusts the wrapping key '%s', fingerprint %s.\n",
             cli_options.token, label, hex);
}

enum cli_exit cli_key_trust(void)
{
    struct new_key_options opt = {.usage = "wrap"};
    const char *file = NULL;
    const char *pin_file = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &file, "FILE", .help = "the recipient's RSA public key",
         .is_required = true},
        {"label", KM_OPT_TEXT, &opt.label, "LABEL", .help = "the label to give it",
         .is_required = true},
        {"mechanisms", KM_OPT_TEXT, &opt.mechanisms, "NAME",
         .help = "rsa-aes-key-wrap (the default) or rsa-pkcs-oaep"},
        {"so-pin-file", KM_OPT_TEXT, &pin_file, "FILE",
         .help = "the token's SO PIN (default: a prompt)"},
        {0},
    };
    KM_CLEANUP(km_message_freep) Kml__Metadata *recipient = NULL;
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    struct new_key key;

    cli_parse(options,
              "Whoever has the private key can then receive the token's extractable keys, as far "
              "as the policy allows `export`. End that with `keymoot key destroy`.\n"
              "The command requires a client certificate and the SO PIN, which an officer sets "
              "with `keymoot token reset-pin --so`.",
              "kms.pem --token pay --label kms");
    cli_exit_on_failure(cli_disable_core_dumps());
    cli_exit_on_failure(new_key_init(&opt, CKK_RSA, &key));

    const Kmw__TokenInfo *token = cluster_require_token(cluster_connect(), cli_options.token);
    const struct key_selector selector = {.label = opt.label};

    KM_TRY(key_find_in(cluster_connect(), token->id, &selector, &list));
    KM_TRY(read_recipient(file, &recipient));
    if (list.n > 0)
        KM_TRY(check_existing(token, &list, &key, recipient));
    else
        KM_TRY(store_recipient(token, pin_file, &key, recipient));

    km_result_set("changed=%d", list.n == 0);
    print_recipient(opt.label, recipient);
    return CLI_OK;
}

/* --- export --- */

static enum cli_exit request_wrap(struct login *login, const Kmw__KeyInfo *version,
                                  struct key_wrapping *wrapping, Kmw__Reply **ret)
{
    Kmw__Key key = key_reference(version->id, 0 /* version */);
    Kmw__KeyWrap body = KMW__KEY_WRAP__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    /* Demand trust here: the servers wrap a readable key under any key, even a planted one. */
    if (!km_attr_bool(wrapping->object->attrs, wrapping->object->n_attrs, CKA_TRUSTED, false))
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "key '%s' is not trusted" KM_REMEDY
                              "add the recipient under a new label with `keymoot key trust`",
                              wrapping->label);

    body.key = &key;
    body.wrapping_key = &wrapping->key;
    body.mechanism = &wrapping->mechanism;
    request.export_id = km_random_id(); /* retries share an approval */

    enum cli_exit code =
        cli_status_of(login_try_call(login, &request, false /* is_change */, ret, &error));
    if (error.rv == CKR_KEY_UNEXTRACTABLE)
        km_error_set(&error, "the key is unextractable, which cannot be changed" KM_REMEDY
                             "use a key from `keymoot key create --extractable`");
    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

static enum cli_exit export_key(struct login *login, const Kmw__KeyInfo *version,
                                struct key_wrapping *wrapping, const char *path)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_file_draft draft;
    struct km_error error = {0};

    /* The request uses up its approval, so first check that the file can be created. */
    if (km_file_exists(path))
        return KM_LOG_FAILURE(CLI_FAILED, "%s exists already" KM_REMEDY "choose another --out",
                              path);

    enum km_err err = km_file_draft_open(&draft, path, KM_FILE_CREATE, &error);
    km_file_draft_close(&draft);
    if (err)
        return cli_fail(CLI_FAILED, &error);

    KM_TRY(request_wrap(login, version, wrapping, &reply));

    const ProtobufCBinaryData wrapped = reply->use->data;
    if (km_file_write(path, 0600, wrapped.data, wrapped.len, KM_FILE_CREATE, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_result_set("file=%s version=%u algorithm=%s wrapping=%s", path, version->key_version,
                  version->algorithm, wrapping->method);
    km_print(stdout, "Wrote version %u (%s) to %s, wrapped for '%s' with %s.\n",
             version->key_version, version->algorithm, path, wrapping->label, wrapping->method);
    return CLI_OK;
}

static void key_wrapping_fini(struct key_wrapping *wrapping)
{
    cluster_free_reply(&wrapping->found);
}

enum cli_exit cli_key_export(void)
{
    struct key_selector selector = {0};
    KM_CLEANUP(key_wrapping_fini) struct key_wrapping wrapping = {0};
    unsigned version = 0;
    const char *path = NULL;
    const struct km_option options[] = {
        KEY_NAME_OPTIONS(&selector),
        KEY_VERSION_OPTION(&version, "the version (default: the current one)"),
        {"wrapping-key", KM_OPT_TEXT, &wrapping.label, "LABEL",
         .help = "the recipient, from `keymoot key trust`", .is_required = true},
        {"wrapping", KM_OPT_TEXT, &wrapping.method, "METHOD",
         .help = "rsa-aes-sha256, rsa-aes-sha1, rsa-oaep-sha256 or rsa-oaep-sha1 (default: the "
                 "first that the wrapping key allows)"},
        {"out", KM_OPT_PATH, &path, "FILE", .help = "the file to create", .is_required = true},
        {0},
    };

    cli_parse(options,
              "The key must have been created with --extractable. The command requires a client "
              "certificate, the user PIN, and the actions `export` and `wrap`. An approval is "
              "valid for one export of this version to this recipient.",
              "orders --token pay --wrapping-key kms --out orders.bin");

    struct login *login = login_connect();
    const Kmw__KeyInfo *key = key_require_one(login, &selector);
    const Kmw__KeyShowReply *show = key_require_versions(login, key);
    if (version > 0)
        key = key_require_version(show, version);

    KM_TRY(key_wrapping_find(login, CKO_PUBLIC_KEY, &wrapping));
    KM_TRY(export_key(login, key, &wrapping, path));
    if (version == 0 && show->n_versions > 1)
        puts("The key has other versions, which data may need; export each with --version.");
    return CLI_OK;
}
