/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of the transit API, which are the token's ordinary keys under their labels. No state;
 * any thread.
 */
#include "agent/vault/transit.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "libclient/key_name.h"
#include "libclient/key_request.h"
#include "libclient/key_template.h"

#include <openssl/pem.h>
#include <string.h>

#define HMAC_KEY_LEN_MIN 32
#define HMAC_KEY_LEN_DEFAULT 64 /* some HSMs refuse a key that is shorter than the hash */
#define HMAC_KEY_LEN_MAX 512
#define ED25519_KEY_LEN 32

/* The first row is the default. */
static const struct key_type {
    const char *name;        /* in Vault */
    const char *algorithm;   /* in algorithm.def */
    const char *public_name; /* Vault's name for a public key */
} types[] = {
    {"aes256-gcm96", "aes-256", NULL},    {"aes128-gcm96", "aes-128", NULL},
    {"hmac", "generic-secret", NULL},     {"ed25519", "ed25519", "ed25519"},
    {"ecdsa-p256", "ec-p256", "P-256"},   {"ecdsa-p384", "ec-p384", "P-384"},
    {"ecdsa-p521", "ec-p521", "P-521"},   {"rsa-2048", "rsa-2048", "rsa-2048"},
    {"rsa-3072", "rsa-3072", "rsa-3072"}, {"rsa-4096", "rsa-4096", "rsa-4096"},
};

/* An algorithm that Vault lacks keeps its own name. */
static struct key_type type_of(const Kmw__KeyInfo *version)
{
    for (size_t i = 0; i < KM_COUNT(types); i++)
        if (strcmp(types[i].algorithm, version->algorithm) == 0)
            return types[i];

    return (struct key_type){version->algorithm, version->algorithm, version->algorithm};
}

/* --- finding --- */

/* `show` is as in kmw.ObjectFind. */
static enum km_err find(struct transit_key *key, uint64_t likely_class, Kmw__KeyShow *show,
                        struct km_error *error)
{
    const uint64_t classes[] = {likely_class,
                                likely_class == CKO_SECRET_KEY ? CKO_PRIVATE_KEY : CKO_SECRET_KEY};
    struct login *login = key->agent->login;
    const uint64_t generation = login_get_generation(login);
    Kmw__Reply *reply = NULL;
    Kmw__Object *object = NULL;

    /* Clients name thousands of new keys by hashes, and look for each before they create it. */
    const struct key_selector selector = {
        .label = key->label, .skips_fingerprints = true, .show = show};

    KM_TRY(key_resolve_object(login, selector, classes, KM_COUNT(classes), &reply, &object, error));

    key->found = found_key_new(login, generation, reply, object);
    if (!key->found)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    key->object = object;
    if (show && key_show_is_complete(reply->objects->show))
        key->show = reply->objects->show;
    return KM_OK;
}

enum km_err transit_key_open(struct transit_key *key, uint64_t likely_class, struct km_error *error)
{
    KM_TRY(find(key, likely_class, NULL /* show */, error));

    key_cache_put(key->found, likely_class, key->label);
    return KM_OK;
}

bool transit_key_guess(struct transit_key *key, uint64_t class)
{
    key->found = key_cache_get(key->agent->login, class, key->label);
    key->object = key->found ? key->found->object : NULL;
    key->is_guessed = key->found != NULL;
    return key->is_guessed;
}

void transit_key_close(struct transit_key *key)
{
    signer_close(&key->signer);
    cluster_free_reply(&key->shown);
    found_key_unref(key->found);
    *key = (struct transit_key){
        .agent = key->agent, .label = key->label, .is_for_one_item = key->is_for_one_item};
}

/* Replaces key->show with a description that has at least version `number`; 0: all. */
static enum km_err fetch_versions(struct transit_key *key, uint32_t number, bool is_confirmed,
                                  struct km_error *error)
{
    Kmw__Key reference = key_reference(key->object->id, 0 /* version */);
    Kmw__KeyShow body = key_show_for_signing(&reference);
    Kmw__Reply *reply = NULL;

    body.only_version = key->is_for_one_item ? number : 0;
    KM_TRY(key_request_show_as(key->agent->login, body, is_confirmed, &reply, error));

    signer_close(&key->signer);
    cluster_free_reply(&key->shown);
    key->shown = reply;
    key->show = reply->key_show;
    key->is_show_confirmed = is_confirmed;

    if (key->is_guessed && (reply->token_version != key->found->reply->token_version ||
                            reply->history != key->found->reply->history))
        return km_fail(error, KM_ERR_NOT_FOUND, "the token has changed since the key was found");

    key->is_guessed = false;
    return KM_OK;
}

/* Reads the key's present state, replacing what `key` held. */
static enum km_err load(struct transit_key *key, struct km_error *error)
{
    Kmw__KeyShow show = key_show_for_signing(NULL /* key */);

    transit_key_close(key);
    KM_TRY(find(key, CKO_SECRET_KEY, &show, error));

    return key->show ? KM_OK : fetch_versions(key, 0 /* all */, false /* is_confirmed */, error);
}

/* The transit API decrypts with AES keys, and verifies with all others. */
static bool is_usable(const Kmw__KeyInfo *version)
{
    return version->may_verify || (version->key_type == CKK_AES && version->may_process);
}

static bool is_deletion_allowed(const struct transit_key *key)
{
    return km_attr_bool(key->object->attrs, key->object->n_attrs, CKA_KEYMOOT_DELETION_ALLOWED,
                        false);
}

static enum km_err check_state(const struct transit_key *key, const Kmw__KeyInfo *version,
                               struct km_error *error)
{
    if (is_usable(version))
        return KM_OK;

    return km_fail(error, KM_ERR_DENIED,
                   "version %u of key '%s' has the state %s" KM_REMEDY "see `keymoot key show`",
                   version->key_version, key->label, key_state_name(version->state));
}

static const Kmw__KeyInfo *find_version(const struct transit_key *key, uint32_t number)
{
    return number > 0 ? key_find_version(key->show, number) : key->show->key;
}

/* Opens key->signer for `version`, which is a part of key->show. */
static enum km_err open_signer(struct transit_key *key, const Kmw__KeyInfo *version,
                               struct km_error *error)
{
    if (key->signer.version == version)
        return KM_OK;

    signer_close(&key->signer);

    enum km_err err = signer_try_open(key->agent->login, version, &key->signer, error);
    if (err)
        signer_close(&key->signer);

    /* It is the key that is not supported, and not the request's method. */
    return err == KM_ERR_UNSUPPORTED ? KM_ERR_ARG : err;
}

enum km_err transit_key_select(struct transit_key *key, uint32_t number, struct km_error *error)
{
    if (!key->show)
        KM_TRY(fetch_versions(key, number, false /* is_confirmed */, error));

    /* The server may lag, so refuse only by the leader's state. */
    const Kmw__KeyInfo *version = find_version(key, number);
    if ((!version || !is_usable(version)) && !key->is_show_confirmed) {
        KM_TRY(fetch_versions(key, number, true /* is_confirmed */, error));
        version = find_version(key, number);
    }

    if (!version)
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' has no version %u" KM_REMEDY "see `keymoot key show`", key->label,
                       number);

    /* Signatures are verified in the agent, so no server would refuse a revoked version. */
    KM_TRY(check_state(key, version, error));
    return open_signer(key, version, error);
}

enum km_err transit_key_list(struct agent *agent, const struct agent_request *request, json_t **ret,
                             struct km_error *error)
{
    const struct key_selector selector = {.is_by_key = true, .needs_private_keys = true};
    struct key_list list = {0};
    json_auto_t *names = json_array();

    (void)request;
    KM_TRY(key_try_find(agent->login, &selector, &list, error));

    key_list_sort(&list);
    for (size_t i = 0; i < list.n; i++) {
        const Kmw__KeyInfo *key = list.keys[i];

        /* Clients such as SPIRE read each listed key, and do not start if that fails. */
        if (!is_usable(key))
            continue;

        /* A path must be printable, and cannot name an empty label. */
        json_auto_t *name = json_string(KM_LABEL_TEXT(key_name_of(key)));
        if (json_string_length(name) > 0 && key->class_ != CKO_PUBLIC_KEY)
            km_check_allocation(json_array_append(names, name) == 0);
    }

    key_list_free(&list);
    if (json_array_size(names) == 0)
        return km_fail(error, KM_ERR_NOT_FOUND, "token '%s' has no keys, or the policy hides them",
                       agent->token);

    *ret = json_pack("{s:O}", "keys", names);
    return KM_OK;
}

/* --- describing a key --- */

/* Returns a new string with base64 for Ed25519 and PEM otherwise, or NULL if memory runs out. */
static json_t *encode_public_key(const EVP_PKEY *key)
{
    uint8_t raw[ED25519_KEY_LEN];
    size_t len = sizeof(raw);
    char *pem = NULL;

    if (EVP_PKEY_is_a(key, "ED25519") && EVP_PKEY_get_raw_public_key(key, raw, &len) == 1)
        return transit_encode(0 /* no prefix */, km_bytes(raw, len), false /* is_url */);

    KM_CLEANUP(km_bio_freep) BIO *bio = BIO_new(BIO_s_mem());
    if (!bio || PEM_write_bio_PUBKEY(bio, key) != 1)
        return NULL;

    long pem_len = BIO_get_mem_data(bio, &pem);
    return json_stringn(pem, (size_t)pem_len);
}

static enum km_err add_version(struct transit_key *key, const Kmw__KeyInfo *version,
                               json_t *versions, struct km_error *error)
{
    char number[16];
    char time[KM_TIME_SIZE];
    json_t *entry = NULL;

    if (version->class_ == CKO_SECRET_KEY) {
        entry = json_integer((json_int_t)(version->created_ms / 1000));
    } else {
        KM_TRY(open_signer(key, version, error));

        entry = json_pack("{s:s, s:s, s:o, s:s, s:s}", "name", type_of(version).public_name,
                          "creation_time", km_format_time(version->created_ms, time), "public_key",
                          encode_public_key(key->signer.public_key), "certificate_chain", "",
                          "hybrid_public_key", "");
    }

    snprintf(number, sizeof(number), "%u", version->key_version);
    if (json_object_set_new(versions, number, entry) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return KM_OK;
}

/* Returns a new object, or NULL if memory runs out. */
static json_t *describe_properties(const struct transit_key *key, json_t *versions, uint32_t oldest)
{
    const Kmw__KeyInfo *current = key->show->key;
    Kmw__Attr *const *attrs = key->object->attrs;
    size_t n = key->object->n_attrs;
    bool is_aes = current->key_type == CKK_AES;
    bool is_pair = current->class_ == CKO_PRIVATE_KEY;
    json_t *size = NULL;

    if (!is_aes && !is_pair)
        size = json_integer((json_int_t)km_attr_ulong(attrs, n, CKA_VALUE_LEN, 0));

    /* clang-format off */
    return json_pack("{s:s, s:s, s:o*, s:O, s:I, s:I, s:b, s:b, s:b, s:b, s:b,"
                     " s:b, s:b, s:b, s:b, s:i, s:i, s:i}",
        "name", key->label, "type", type_of(current).name, "key_size", size, "keys", versions,
        "latest_version", (json_int_t)current->key_version,
        "min_decryption_version", (json_int_t)oldest,
        "exportable", current->is_extractable,
        "imported_key", !km_attr_bool(attrs, n, CKA_LOCAL, false),
        "supports_encryption", is_aes && km_attr_bool(attrs, n, CKA_ENCRYPT, false),
        "supports_decryption", is_aes && km_attr_bool(attrs, n, CKA_DECRYPT, false),
        "supports_signing", is_pair && km_attr_bool(attrs, n, CKA_SIGN, false),
        "deletion_allowed", is_deletion_allowed(key),
        "supports_derivation", false, "derived", false,
        "allow_plaintext_backup", false, "auto_rotate_period", 0, "min_available_version", 0,
        "min_encryption_version", 0);
    /* clang-format on */
}

static enum km_err describe(struct transit_key *key, json_t **ret, struct km_error *error)
{
    const Kmw__KeyShowReply *show = key->show;
    json_auto_t *versions = json_object();
    uint32_t oldest = 0;

    /* Clients verify with the listed public keys, so a revoked version must not be among them. They
     * also expect the current version there, so the request fails if that one is revoked. */
    KM_TRY(check_state(key, show->key, error));

    for (size_t i = 0; i < show->n_versions; i++) {
        const Kmw__KeyInfo *version = show->versions[i];

        if (!is_usable(version) || version->is_prepared)
            continue;
        if (oldest == 0)
            oldest = version->key_version;

        KM_TRY(add_version(key, version, versions, error));
    }

    *ret = describe_properties(key, versions, oldest);
    return KM_OK;
}

enum km_err transit_key_read(struct agent *agent, const struct agent_request *request, json_t **ret,
                             struct km_error *error)
{
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};

    KM_TRY(load(&key, error));

    return describe(&key, ret, error);
}

/* --- creating --- */

static enum km_err choose_algorithm(const json_t *parameters, struct key_algorithm *ret,
                                    struct km_error *error)
{
    const char *name = km_json_text(parameters, "type");
    size_t len = agent_number(parameters, "key_size");
    size_t i = 0;

    while (i < KM_COUNT(types) && name[0] != '\0' && strcmp(types[i].name, name) != 0)
        i++;
    if (i == KM_COUNT(types))
        return km_fail(error, KM_ERR_ARG,
                       "`type` is not supported" KM_REMEDY
                       "docs/reference/vault.md lists the types");

    *ret = *key_algorithm_find(types[i].algorithm, NULL);
    if (len == 0 && ret->key_type == CKK_GENERIC_SECRET)
        len = HMAC_KEY_LEN_DEFAULT;
    if (len == 0)
        return KM_OK;
    if (ret->key_type != CKK_GENERIC_SECRET || len < HMAC_KEY_LEN_MIN || len > HMAC_KEY_LEN_MAX)
        return km_fail(error, KM_ERR_ARG, "`key_size` is only for the type hmac, from %d to %d",
                       HMAC_KEY_LEN_MIN, HMAC_KEY_LEN_MAX);

    ret->bits = 8 * len;
    return KM_OK;
}

/* Generates the key as `keymoot key create` does, and loads it. */
static enum km_err generate(struct transit_key *key, const struct key_algorithm *algorithm,
                            struct km_error *error)
{
    const struct new_key_options options = {.label = key->label};
    struct km_error ignored = {0};
    struct new_key new_key;

    if (new_key_try_init(&options, algorithm->key_type, &new_key, NULL) != KM_OK)
        return km_fail(error, KM_ERR_CRYPTO, "cannot choose the key's id");

    enum km_err err = new_key_generate(key->agent->login, &new_key, algorithm, error);
    if (!err)
        return load(key, error);

    /* Replicas of an application all create their key when they start, and only one can win. */
    bool may_exist = err == KM_ERR_NAME_TAKEN || err == KM_ERR_DENIED || err == KM_ERR_PROHIBITED ||
                     err == KM_ERR_PENDING;
    if (may_exist && load(key, &ignored) == KM_OK)
        return KM_OK;
    return err;
}

enum km_err transit_key_create(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    struct key_algorithm algorithm = {0};

    /* Vault has more endpoints here, such as keys/NAME/trim. They must not create a key. */
    if (strchr(key.label, '/'))
        return km_fail(error, KM_ERR_NOT_FOUND,
                       "no such path" KM_REMEDY "see Transit in docs/reference/vault.md");

    KM_TRY(choose_algorithm(request->parameters, &algorithm, error));

    enum km_err err = load(&key, error);
    if (err == KM_ERR_NOT_FOUND)
        err = generate(&key, &algorithm, error);
    if (err)
        return err;

    const struct key_type type = type_of(key.show->key);
    if (strcmp(type.algorithm, algorithm.name) != 0)
        return km_fail(error, KM_ERR_EXISTS,
                       "key '%s' exists with the type %s" KM_REMEDY "use another name", key.label,
                       type.name);

    return describe(&key, ret, error);
}

/* --- configuring, rotating and deleting --- */

/* As load. Vault answers a change of a missing key with status 400. */
static enum km_err load_to_change(struct transit_key *key, struct km_error *error)
{
    enum km_err err = load(key, error);

    return err == KM_ERR_NOT_FOUND ? KM_ERR_ARG : err;
}

static enum km_err send_change(struct transit_key *key, ProtobufCMessage *body,
                               struct km_error *error)
{
    Kmw__Request request = km_request_of(body);

    return login_try_call(key->agent->login, &request, true /* is_change */, NULL, error);
}

static enum km_err mark_object(struct transit_key *key, ProtobufCBinaryData id, bool is_allowed,
                               struct km_error *error)
{
    Kmw__ObjectSet body = KMW__OBJECT_SET__INIT;
    Kmw__Key reference = key_reference(id, 0 /* version */);
    struct key_template template;

    key_template_init(&template);
    key_template_add_bool(&template, CKA_KEYMOOT_DELETION_ALLOWED, is_allowed);
    body.key = &reference;
    body.template_ = &template.message;
    return send_change(key, &body.base, error);
}

/* Stores the setting, and loads the key again. */
static enum km_err set_deletion_allowed(struct transit_key *key, bool is_allowed,
                                        struct km_error *error)
{
    const Kmw__KeyShowReply *show = key->show;

    /* Any version can become the current one, so each gets the setting. A transparently rotated key
     * has only the attributes of its first object. */
    bool is_transparent = show->mode == KMW__ROTATION_MODE__ROTATION_TRANSPARENT;
    for (size_t i = 0; i < show->n_versions && !is_transparent; i++) {
        const Kmw__KeyInfo *version = show->versions[i];
        bool is_destroyed =
            version->state == KMW__KEY_STATE__KEY_DESTROYED || version->erase_ms > 0;

        if (!is_destroyed && !km_bytes_equal(version->id, key->object->id))
            KM_TRY(mark_object(key, version->id, is_allowed, error));
    }

    /* The reported object comes last, so that repeating an interrupted request completes it. */
    KM_TRY(mark_object(key, key->object->id, is_allowed, error));

    return load(key, error);
}

/* The policy and the states of keys replace Vault's settings other than `deletion_allowed`, so this
 * only accepts those in force. */
enum km_err transit_key_configure(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    uint32_t wanted = agent_number(request->parameters, "min_decryption_version");
    json_auto_t *description = NULL;

    KM_TRY(load_to_change(&key, error));
    KM_TRY(describe(&key, &description, error));

    uint32_t oldest = agent_number(description, "min_decryption_version");
    if (wanted != 0 && wanted != oldest)
        return km_fail(error, KM_ERR_ARG,
                       "the oldest usable version of key '%s' is %u" KM_REMEDY
                       "set `min_decryption_version` to that, or first disable versions with "
                       "`keymoot key revoke --version`",
                       key.label, oldest);
    if (agent_flag(request->parameters, "exportable") && !agent_flag(description, "exportable"))
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' cannot become `exportable`" KM_REMEDY
                       "omit that, or use a key from `keymoot key create --extractable`",
                       key.label);

    /* Terraform sends the setting for every new key, which must not need the action `modify`. */
    const json_t *setting = json_object_get(request->parameters, "deletion_allowed");
    if (setting && json_is_true(setting) != is_deletion_allowed(&key))
        KM_TRY(set_deletion_allowed(&key, json_is_true(setting), error));

    return describe(&key, ret, error);
}

/* `latest_version` is always the version that encrypts and signs, because clients rewrap their data
 * until it has that one. A version that is not in use yet therefore appears only in a warning. */
static void warn_of_waiting_version(const struct transit_key *key, json_t *description)
{
    const Kmw__KeyShowReply *show = key->show;
    const Kmw__KeyInfo *newest = show->versions[show->n_versions - 1];
    json_t *warning;

    if (!newest->is_prepared)
        return;

    if (show->promotion_problem[0] != '\0')
        warning = json_sprintf("version %u is not in use until `keymoot key promote`: %s",
                               newest->key_version, show->promotion_problem);
    else
        warning = json_sprintf("version %u is not in use until `keymoot %s`", newest->key_version,
                               newest->awaits_backup ? "backup create" : "key promote");

    (void)json_object_set_new(description, AGENT_WARNINGS, json_pack("[o]", warning));
}

enum km_err transit_key_rotate(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    Kmw__KeyRotate body = KMW__KEY_ROTATE__INIT;

    KM_TRY(load_to_change(&key, error));

    const Kmw__KeyInfo *current = key.show->key;
    Kmw__Key reference = key_reference(current->series, current->key_version);

    /* Vault's clients cannot ask for a promotion. */
    body.key = &reference;
    body.promotes = true;

    KM_TRY(send_change(&key, &body.base, error));
    KM_TRY(load(&key, error));
    KM_TRY(describe(&key, ret, error));

    warn_of_waiting_version(&key, *ret);
    return KM_OK;
}

enum km_err transit_key_delete(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    uint64_t erase_ms;

    KM_TRY(load_to_change(&key, error));
    if (!is_deletion_allowed(&key))
        return km_fail(error, KM_ERR_ARG,
                       "deletion is not allowed for key '%s'" KM_REMEDY
                       "if no data needs it any more, set `deletion_allowed` in its `config`, or "
                       "use `keymoot key destroy`",
                       key.label);

    Kmw__Key reference = key_reference(key.object->id, 0 /* all versions */);
    KM_TRY(key_request_destroy(agent->login, reference, false /* cancels */, &erase_ms, error));

    *ret = json_null();
    return KM_OK;
}
