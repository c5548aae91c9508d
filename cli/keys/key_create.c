/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot key create: generates a key or a key pair in the cluster. The store refuses a label that
 * is in use, so neither a repeated nor a concurrent command makes a second key. Main thread.
 */
#include "cli/client/key.h"
#include "cli/client/login.h"
#include "cli/keys/keys.h"

#include "common/pkcs11/mech.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "libclient/key_request.h"

#include <string.h>

/* --- checking that an existing key is the requested one --- */

#define DIFFERENCE_FORMAT                                       \
    "the token already has this key, with another %s" KM_REMEDY \
    "give the options that it was made with, or choose another label"

/* An officer cannot read the attributes of a key, but can search for them. */
static enum cli_exit check_by_search(struct login *login, struct key_template *template,
                                     const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__KeyList body = KMW__KEY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    body.template_ = &template->message;
    body.by_key = true;

    enum cli_exit code =
        cli_status_of(login_try_call(login, &request, false /* is_change */, &reply, &error));
    if (code != CLI_OK)
        return cli_fail(code, &error);

    if (reply->key_list->n_keys != 1 || !km_bytes_equal(reply->key_list->keys[0]->id, stored->id))
        return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT, "attribute");
    return CLI_OK;
}

enum cli_exit key_check_existing(struct login *login, const struct new_key *key,
                                 const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct key_template template;
    struct km_error error = {0};

    /* Whoever has the PIN could have renamed the key before the label had its class. */
    if (stored->has_other_class)
        return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT, "policy class");

    new_key_template(key, stored->class_, &template);
    if (key->mechanisms_len == 0)
        key_template_add(&template, CKA_ALLOWED_MECHANISMS, "", 0);

    /* Dates would let the key stop working, and no option sets them. */
    key_template_add(&template, CKA_START_DATE, "", 0);
    key_template_add(&template, CKA_END_DATE, "", 0);

    if (!login_is_client(login))
        return check_by_search(login, &template, stored);

    enum cli_exit code = cli_status_of(
        key_request_get(login, key_reference(stored->id, 0 /* version */), &reply, &error));
    if (code != CLI_OK)
        return cli_fail(code, &error);

    const Kmw__Object *object = reply->objects->objects[0];
    for (size_t i = 0; i < template.message.n_attrs; i++) {
        const Kmw__Attr *wanted = &template.attrs[i];
        const Kmw__Attr *found = km_attr_find(object->attrs, object->n_attrs, wanted->type);

        if (!km_bytes_equal(wanted->value, found ? found->value : km_bytes("", 0)))
            return KM_LOG_FAILURE(CLI_CONFLICT, DIFFERENCE_FORMAT,
                                  wanted->type == key->imposed_type
                                      ? "template for its results (see --readable-results)"
                                      : km_attr_name(wanted->type));
    }

    return CLI_OK;
}

/* --- the command --- */

#define DEFAULT_ALGORITHM "aes-256"

/* Returns the only secret or private key in `list`, if this command could have made it. */
static const Kmw__KeyInfo *find_equivalent(const struct key_list *list, const char *algorithm)
{
    const Kmw__KeyInfo *found = NULL;

    for (size_t i = 0; i < list->n; i++) {
        if (list->keys[i]->class_ == CKO_PUBLIC_KEY)
            continue;
        if (found)
            return NULL;
        found = list->keys[i];
    }

    if (!found || strcmp(found->algorithm, algorithm) != 0)
        return NULL;

    /* Whoever has the PIN could have destroyed or replaced the public key. */
    if (found->class_ == CKO_PRIVATE_KEY && list->n != 2 /* both halves */)
        return NULL;
    for (size_t i = 0; i < list->n; i++)
        if (!km_bytes_equal(list->keys[i]->fingerprint, found->fingerprint))
            return NULL;

    bool is_usable = found->state == KMW__KEY_STATE__KEY_ACTIVE ||
                     found->state == KMW__KEY_STATE__KEY_PRE_ACTIVATION;
    return is_usable && found->erase_ms == 0 && found->cka_id.len <= KEY_ID_MAX ? found : NULL;
}

/* True if someone could know the value of `version` in a way that `options` do not allow. */
static bool may_be_known(const Kmw__KeyInfo *version, const struct new_key_options *options)
{
    if (strcmp(version->origin, "generated") != 0)
        return true;
    if (options->is_readable)
        return false;
    return !version->is_always_sensitive ||
           (!options->is_extractable && !version->is_never_extractable);
}

/* Whoever has the PIN could have imported or read a key, and then protected or rotated it. Older
 * versions still verify and decrypt, so check them too. */
static enum cli_exit check_versions(struct login *login, const struct new_key_options *options,
                                    const Kmw__KeyInfo *stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_fetch_versions(login, stored->id, &reply));

    for (size_t i = 0; i < reply->key_show->n_versions; i++) {
        const Kmw__KeyInfo *version = reply->key_show->versions[i];

        if (version->state != KMW__KEY_STATE__KEY_DESTROYED && may_be_known(version, options))
            return KM_LOG_FAILURE(CLI_CONFLICT,
                                  "the token already has a key '%s', whose version %u was not "
                                  "generated there or could be read" KM_REMEDY
                                  "choose another label",
                                  options->label, version->key_version);
    }

    return CLI_OK;
}

/* Succeeds if the key that caused `conflict` is the requested one. Without --id, any id will do. */
static enum cli_exit accept_existing(struct login *login, struct new_key *key,
                                     const char *algorithm, const struct km_error *conflict)
{
    const struct key_selector selector = {.label = key->options->label, .is_by_key = true};
    KM_CLEANUP(key_list_free) struct key_list list = {0};

    KM_TRY(key_find_with_login(login, &selector, &list));

    for (size_t i = 0; i < list.n; i++)
        if (!list.keys[i]->is_current && list.keys[i]->erase_ms == 0)
            return KM_LOG_FAILURE(
                CLI_CONFLICT,
                "the token has a key '%s' whose current version was destroyed" KM_REMEDY
                "choose another label, or see `keymoot key show`",
                key->options->label);

    const Kmw__KeyInfo *stored = find_equivalent(&list, algorithm);
    if (!stored)
        return cli_fail(CLI_CONFLICT, conflict);

    if (!key->options->id) {
        key->id_len = stored->cka_id.len;
        if (key->id_len > 0)
            memcpy(key->id, stored->cka_id.data, key->id_len);
    }

    KM_TRY(key_check_existing(login, key, stored));
    KM_TRY(check_versions(login, key->options, stored));
    km_result_set("changed=%d", false);
    new_key_print(key, "Kept the existing", algorithm);
    return CLI_OK;
}

static enum cli_exit generate(struct new_key *key, const struct key_algorithm *algorithm)
{
    struct km_error error = {0};

    if (!km_mech_generator(key->type))
        return KM_LOG_FAILURE(CLI_FAILED, "this build lacks %s, which needs OpenSSL 3.5 or later",
                              algorithm->name);

    struct login *login = login_connect();
    enum cli_exit code = cli_status_of(new_key_generate(login, key, algorithm, &error));

    if (code == CLI_CONFLICT)
        return accept_existing(login, key, algorithm->name, &error);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    km_result_set("changed=%d", true);
    new_key_print(key, "Created", algorithm->name);
    return CLI_OK;
}

enum cli_exit cli_key_create(void)
{
    struct new_key_options opt = {.algorithm = DEFAULT_ALGORITHM};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.label, "LABEL", .help = "the key's label", .is_required = true},
        {"algorithm", KM_OPT_TEXT, &opt.algorithm, "NAME",
         .help = "as in the policy, such as ec-p256 or rsa-3072 (default: " DEFAULT_ALGORITHM ")"},
        NEW_KEY_OPTIONS(&opt),
        {0},
    };
    struct km_error error = {0};
    struct new_key key;

    cli_parse(options,
              "By default, the key is sensitive and unextractable, and has one purpose: cipher "
              "keys encrypt, X25519 and X448 keys derive, ML-KEM keys wrap, and all others sign. "
              "Unless --mechanisms is given, an AES key encrypts only with GCM and wraps only with "
              "KW and KWP, so that it can be rotated transparently.\n"
              "The command refuses a label that another key in the token has. It requires a client "
              "certificate and the user PIN, or an officer certificate.",
              "tls --token web --algorithm ec-p256");

    const struct key_algorithm *algorithm = key_algorithm_find(opt.algorithm, &error);
    if (!algorithm)
        return KM_LOG_REASON(CLI_USAGE, &error);

    KM_TRY(new_key_init(&opt, algorithm->key_type, &key));
    return generate(&key, algorithm);
}
