/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the keys that a name can mean, and narrows them to one. No state; any thread.
 */
#include "libclient/key_name.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/hex.h"
#include "common/util/try.h"

#include <string.h>

#define OBJECT_ID_LEN 16 /* and that of a fingerprint */

bool key_selects_version(const struct key_selector *selector)
{
    return selector->id || selector->object || selector->fingerprint || selector->has_id_in_uri;
}

/* --- matching --- */

/* True if the list has a secret or private key that does not wait to be erased. */
static bool has_live_key(const struct key_list *list)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->keys[i]->class_ != CKO_PUBLIC_KEY && list->keys[i]->erase_ms == 0)
            return true;
    return false;
}

static bool has_key_of(const struct key_list *list, const Kmw__KeyInfo *certificate)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->keys[i]->class_ == CKO_PRIVATE_KEY &&
            km_bytes_equal(list->keys[i]->series, certificate->series))
            return true;
    return false;
}

/* Adds the key that `certificate` belongs to, if there is one and the list lacks it. */
static enum km_err add_key_of(const struct key_source *source, struct key_selector selector,
                              const Kmw__KeyInfo *certificate, struct key_list *list,
                              struct km_error *error)
{
    if (km_bytes_equal(certificate->series, certificate->id) || has_key_of(list, certificate))
        return KM_OK;

    selector.label = NULL;
    selector.label_bytes = (ProtobufCBinaryData){0};
    selector.series = certificate->series;
    return key_try_find_at(source, &selector, list, error);
}

/* Java and NSS name a key by the label of its certificate. Certificates that they no longer find
 * count only if nothing else has the name, as when the current version has none yet. */
static enum km_err match_certificates(const struct key_source *source,
                                      const struct key_selector *selector, struct key_list *list,
                                      struct km_error *error)
{
    const struct key_selector by_label = {
        .label = selector->label, .label_bytes = selector->label_bytes, .wants_certificates = true};
    KM_CLEANUP(key_list_free) struct key_list certificates = {0};

    KM_TRY(key_try_find_at(source, &by_label, &certificates, error));

    for (size_t i = 0; i < certificates.n; i++) {
        const Kmw__KeyInfo *certificate = certificates.keys[i];

        if (certificate->is_current && (certificate->erase_ms == 0 || selector->prefers_waiting))
            KM_TRY(add_key_of(source, *selector, certificate, list, error));
    }

    if (has_live_key(list))
        return KM_OK;

    for (size_t i = 0; i < certificates.n; i++)
        KM_TRY(add_key_of(source, *selector, certificates.keys[i], list, error));
    return KM_OK;
}

static enum km_err match_label(const struct key_source *source, const struct key_selector *selector,
                               struct key_list *list, struct km_error *error)
{
    KM_TRY(key_try_find_at(source, selector, list, error));
    if (selector->wants_secrets || selector->wants_certificates)
        return KM_OK;

    /* A client without the PIN can add a certificate, which must not stop the use of a key. */
    if (selector->needs_private_keys && has_live_key(list))
        return KM_OK;
    return match_certificates(source, selector, list, error);
}

static enum km_err match_escaped(const struct key_source *source, struct key_selector selector,
                                 struct key_list *list, struct km_error *error)
{
    uint8_t label[KM_LISTED_LABEL_MAX];

    selector.label_bytes = km_bytes(label, km_label_unescape(selector.label, label));
    selector.label = NULL;
    return selector.label_bytes.len > 0 ? match_label(source, &selector, list, error) : KM_OK;
}

static const char *token_of(const struct key_source *source)
{
    return source->login ? login_get_token(source->login) : source->token_label;
}

/* Fills the empty list with those objects that `search` finds and that have the name. */
static enum km_err find_named(const struct key_source *source, struct key_selector search,
                              const char *name, struct key_list *list, struct km_error *error)
{
    size_t n = 0;

    search.label = NULL;
    KM_TRY(key_try_find_at(source, &search, list, error));

    for (size_t i = 0; i < list->n; i++)
        if (key_has_name(list->keys[i], token_of(source), name))
            list->keys[n++] = list->keys[i];

    list->n = n;
    return KM_OK;
}

static enum km_err match_uri(const struct key_source *source, struct key_selector *selector,
                             struct key_list *list, struct km_error *error)
{
    struct key_selector search = *selector;
    char id[KM_HEX_SIZE(KEY_ID_MAX)];
    struct key_uri uri;

    if (!key_uri_parse(selector->label, &uri))
        return KM_OK;

    search.label_bytes = km_bytes(uri.label, uri.label_len);
    if (uri.id_len > 0 && !search.id)
        search.id = km_hex_encode(uri.id, uri.id_len, id, sizeof(id));

    KM_TRY(find_named(source, search, selector->label, list, error));
    selector->has_id_in_uri = list->n > 0 && uri.id_len > 0;
    return KM_OK;
}

static enum km_err match_hex(const struct key_source *source, struct key_selector *selector,
                             struct key_list *list, struct km_error *error)
{
    const char *name = selector->label;
    struct key_selector other = *selector;
    uint8_t value[KEY_ID_MAX];
    size_t len = 0;

    if (!key_read_hex(name, value, sizeof(value), &len))
        return KM_OK;

    other.label = NULL;
    other.id = name;
    KM_TRY(find_named(source, other, name, list, error));

    if (list->n == 0 && len == OBJECT_ID_LEN) {
        other.id = NULL;
        other.object = name;
        other.is_by_key = false;
        KM_TRY(key_try_find_at(source, &other, list, error));
    }

    if (list->n == 0 && len == OBJECT_ID_LEN && !selector->skips_fingerprints) {
        other.object = NULL;
        other.fingerprint = name;

        struct key_selector search = other;
        search.fingerprints = &(ProtobufCBinaryData){len, value};
        search.n_fingerprints = 1;
        KM_TRY(find_named(source, search, name, list, error));
    }

    if (list->n > 0)
        *selector = other;
    return KM_OK;
}

/* A key's name also selects its certificates. */
static enum km_err match_through_key(const struct key_source *source, struct key_selector selector,
                                     struct key_list *list, struct km_error *error)
{
    KM_CLEANUP(key_list_free) struct key_list keys = {0};

    selector.wants_certificates = false;
    KM_TRY(key_match(source, &selector, &keys, error));

    for (size_t i = 0; i < keys.n; i++) {
        const struct key_selector own = {.series = keys.keys[i]->series,
                                         .wants_certificates = true};
        bool is_listed = false;

        for (size_t j = 0; j < list->n; j++)
            is_listed |= km_bytes_equal(list->keys[j]->series, own.series);
        if (!is_listed)
            KM_TRY(key_try_find_at(source, &own, list, error));
    }

    return KM_OK;
}

enum km_err key_match(const struct key_source *source, struct key_selector *selector,
                      struct key_list *ret, struct km_error *error)
{
    if (!selector->label)
        return key_try_find_at(source, selector, ret, error);

    /* Any client can give a public key another key's URI as its label, so the URI comes first. */
    KM_TRY(match_uri(source, selector, ret, error));
    if (ret->n > 0)
        return KM_OK;

    /* A label that reads like the cut form of others is only one of the matches. */
    if (key_name_is_cut(selector->label) && !selector->skips_fingerprints)
        KM_TRY(find_named(source, *selector, selector->label, ret, error));
    if (ret->n == 0) {
        KM_TRY(match_label(source, selector, ret, error));
        KM_TRY(match_escaped(source, *selector, ret, error));
    }

    if (ret->n == 0 && !key_selects_version(selector))
        KM_TRY(match_hex(source, selector, ret, error));
    if (ret->n == 0 && selector->wants_certificates)
        KM_TRY(match_through_key(source, *selector, ret, error));
    return KM_OK;
}

const char *key_explain_no_match(const struct key_selector *selector, const char *token)
{
    const char *name = selector->label ? selector->label : "";
    struct key_uri uri;
    uint8_t id[KEY_NAME_ID_LEN_MIN - 1];
    size_t len = 0;

    if (key_uri_parse(name, &uri) && !key_uri_fits_token(&uri, token))
        return "the URI names another token, so give that as --token";
    if (key_read_hex(name, id, sizeof(id), &len))
        return "give a short id in a URI such as pkcs11:id=%01, or see `keymoot key "
               "list`";
    return "see `keymoot key list`";
}

/* --- narrowing --- */

/* Anyone can give a public key any label, so one counts only if nothing else matches. */
static void drop_public_keys(struct key_list *list)
{
    size_t n = 0;

    for (size_t i = 0; i < list->n; i++)
        if (list->keys[i]->class_ != CKO_PUBLIC_KEY)
            list->keys[n++] = list->keys[i];

    if (n > 0)
        list->n = n;
}

/* A label can be used again while its earlier key waits to be erased. */
static void drop_by_waiting(struct key_list *list, bool prefers_waiting)
{
    size_t n = 0;

    for (size_t i = 0; i < list->n; i++)
        if ((list->keys[i]->erase_ms != 0) == prefers_waiting)
            list->keys[n++] = list->keys[i];

    if (n > 0)
        list->n = n;
}

/* Several versions match if the current one was destroyed. The newest then stands for them. */
static void drop_older_versions(struct key_list *list)
{
    Kmw__KeyInfo *newest = list->keys[0];

    for (size_t i = 1; i < list->n; i++) {
        if (!km_bytes_equal(list->keys[i]->series, newest->series))
            return;
        if (list->keys[i]->key_version > newest->key_version)
            newest = list->keys[i];
    }

    list->keys[0] = newest;
    list->n = 1;
}

/* Replaces the public key in `list` with the other half of its pair, if there is exactly one. Any
 * client can store a copy of a public key, so the creator must be the same too. */
static enum km_err complete_pair(const struct key_source *source,
                                 const struct key_selector *selector, struct key_list *list,
                                 struct km_error *error)
{
    Kmw__KeyInfo *half = list->keys[0];
    const struct key_selector copies = {.needs_private_keys = selector->needs_private_keys,
                                        .fingerprints = &half->fingerprint,
                                        .n_fingerprints = 1};
    KM_CLEANUP(key_list_free) struct key_list found = {0};
    size_t n = 0;

    KM_TRY(key_try_find_at(source, &copies, &found, error));

    for (size_t i = 0; i < found.n; i++)
        if (found.keys[i]->class_ == CKO_PRIVATE_KEY && half->fingerprint.len > 0 &&
            km_bytes_equal(found.keys[i]->fingerprint, half->fingerprint) &&
            strcmp(found.keys[i]->creator, half->creator) == 0)
            found.keys[n++] = found.keys[i];

    if (n == 1) {
        key_list_free(list);
        *list = found;
        list->n = 1;
        found = (struct key_list){0};
    }

    return KM_OK;
}

enum km_err key_resolve(struct login *login, struct key_selector *selector, struct key_list *ret,
                        struct km_error *error)
{
    const struct key_source source = {.login = login};
    const bool is_exact = selector->object != NULL;

    selector->is_by_key = !is_exact;
    KM_TRY(key_match(&source, selector, ret, error));

    /* The name was the object id of a public key, as the audit log has it for a verification. */
    if (!is_exact && selector->object && !selector->keeps_public_key &&
        !selector->skips_fingerprints && ret->n == 1 && ret->keys[0]->class_ == CKO_PUBLIC_KEY)
        KM_TRY(complete_pair(&source, selector, ret, error));

    if (ret->n == 0) {
        km_fail_rv(
            error, CKR_OBJECT_HANDLE_INVALID,
            "the token has no such key, or the policy hides it from this identity%s" KM_REMEDY "%s",
            selector->needs_private_keys ? ", or it lacks CKA_PRIVATE" : "",
            key_explain_no_match(selector, login_get_token(login)));
        return KM_ERR_NOT_FOUND;
    }

    drop_public_keys(ret);
    drop_by_waiting(ret, selector->prefers_waiting);
    drop_older_versions(ret);
    if (ret->n == 1)
        return KM_OK;

    km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
               "this names more than one key" KM_REMEDY
               "select one with --object, as `keymoot key list --json` shows it");
    return KM_ERR_ARG;
}

/* The search is by label and CKA_ID, which another key may have while `key` is not current. */
static enum km_err find_object_of(struct login *login, const Kmw__KeyInfo *key, const char *name,
                                  Kmw__Reply **ret_reply, Kmw__Object **ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Object *object = NULL;

    KM_TRY(login_try_find_key(login, key, name, &reply, &object, error));
    if (!km_bytes_equal(object->series, key->series)) {
        km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
                   "another key has the label and id of '%s'" KM_REMEDY "rename one of them", name);
        return KM_ERR_ARG;
    }

    *ret_reply = KM_TAKE(reply);
    *ret = object;
    return KM_OK;
}

enum km_err key_resolve_object(struct login *login, struct key_selector selector,
                               const uint64_t *classes, size_t n, Kmw__Reply **ret_reply,
                               Kmw__Object **ret, struct km_error *error)
{
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    const char *name = selector.label;
    struct km_error other = {0};

    for (size_t i = 0; i < n; i++) {
        enum km_err err =
            login_try_find_and_show(login, classes[i], name, selector.show, ret_reply, ret, error);

        if (error->rv != CKR_OBJECT_HANDLE_INVALID)
            return err;
    }

    selector.needs_private_keys = true;
    selector.show = NULL;

    enum km_err err = key_resolve(login, &selector, &list, &other);
    if (err != KM_OK && other.rv != CKR_OBJECT_HANDLE_INVALID) {
        *error = other;
        return err;
    }

    for (size_t i = 0; err == KM_OK && i < n; i++)
        if (list.keys[0]->class_ == classes[i] && list.keys[0]->erase_ms == 0)
            return find_object_of(login, list.keys[0], name, ret_reply, ret, error);

    return KM_ERR_NOT_FOUND;
}
