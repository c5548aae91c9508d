/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the keys that a name can mean, and narrows them to one. No state; any thread.
 */
#include "libclient/key_name.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"

#define FINGERPRINT_LEN 16

bool key_selects_version(const struct key_selector *selector)
{
    return selector->id || selector->object || selector->fingerprint;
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
static enum cli_exit add_key_of(const struct key_source *source, struct key_selector selector,
                                const Kmw__KeyInfo *certificate, struct key_list *list,
                                struct km_error *error)
{
    if (km_bytes_equal(certificate->series, certificate->id) || has_key_of(list, certificate))
        return CLI_OK;

    selector.label = NULL;
    selector.series = certificate->series;
    return key_try_find_at(source, &selector, list, error);
}

/* Java and NSS name a key by the label of its certificate. Certificates that they no longer find
 * count only if nothing else has the name, as when the current version has none yet. */
static enum cli_exit match_certificates(const struct key_source *source,
                                        const struct key_selector *selector, struct key_list *list,
                                        struct km_error *error)
{
    const struct key_selector by_label = {.label = selector->label, .wants_certificates = true};
    KM_CLEANUP(key_list_free) struct key_list certificates = {0};

    KM_TRY(key_try_find_at(source, &by_label, &certificates, error));

    for (size_t i = 0; i < certificates.n; i++) {
        const Kmw__KeyInfo *certificate = certificates.keys[i];

        if (certificate->is_current && (certificate->erase_ms == 0 || selector->prefers_waiting))
            KM_TRY(add_key_of(source, *selector, certificate, list, error));
    }

    if (has_live_key(list))
        return CLI_OK;

    for (size_t i = 0; i < certificates.n; i++)
        KM_TRY(add_key_of(source, *selector, certificates.keys[i], list, error));
    return CLI_OK;
}

static enum cli_exit match_fingerprint(const struct key_source *source,
                                       struct key_selector selector,
                                       ProtobufCBinaryData fingerprint, struct key_list *list,
                                       struct km_error *error)
{
    size_t n = 0;

    selector.is_by_key = false;
    KM_TRY(key_try_find_at(source, &selector, list, error));

    for (size_t i = 0; i < list->n; i++)
        if (km_bytes_equal(list->keys[i]->fingerprint, fingerprint))
            list->keys[n++] = list->keys[i];

    list->n = n;
    return CLI_OK;
}

static enum cli_exit match_hex(const struct key_source *source, struct key_selector *selector,
                               struct key_list *list, struct km_error *error)
{
    struct key_selector other = *selector;
    uint8_t value[KEY_ID_MAX];
    size_t len = 0;

    if (!key_read_hex(selector->label, value, sizeof(value), &len) || len < KEY_NAME_ID_LEN_MIN)
        return CLI_OK;

    other.label = NULL;
    other.id = selector->label;
    KM_TRY(key_try_find_at(source, &other, list, error));

    if (list->n == 0 && len == FINGERPRINT_LEN && !selector->skips_fingerprints) {
        other.id = NULL;
        other.fingerprint = selector->label;
        KM_TRY(match_fingerprint(source, other, km_bytes(value, len), list, error));
    }

    if (list->n > 0)
        *selector = other;
    return CLI_OK;
}

enum cli_exit key_match(const struct key_source *source, struct key_selector *selector,
                        struct key_list *ret, struct km_error *error)
{
    KM_TRY(key_try_find_at(source, selector, ret, error));
    if (!selector->label || selector->wants_secrets || selector->wants_certificates)
        return CLI_OK;

    /* A client without the PIN can add a certificate, which must not stop the use of a key. */
    if (selector->needs_private_keys && has_live_key(ret))
        return CLI_OK;

    KM_TRY(match_certificates(source, selector, ret, error));
    if (ret->n > 0 || key_selects_version(selector))
        return CLI_OK;
    return match_hex(source, selector, ret, error);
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

enum cli_exit key_resolve(struct login *login, struct key_selector *selector, struct key_list *ret,
                          struct km_error *error)
{
    selector->is_by_key = !selector->object;
    KM_TRY(key_match(&(struct key_source){.login = login}, selector, ret, error));

    if (ret->n == 0) {
        km_fail_rv(error, CKR_OBJECT_HANDLE_INVALID,
                   "the token has no such key, or the policy hides it from this identity%s; see "
                   "`keymoot key list`",
                   selector->needs_private_keys ? ", or it lacks CKA_PRIVATE" : "");
        return CLI_NOT_FOUND;
    }

    drop_public_keys(ret);
    drop_by_waiting(ret, selector->prefers_waiting);
    drop_older_versions(ret);
    if (ret->n == 1)
        return CLI_OK;

    km_fail_rv(error, CKR_TEMPLATE_INCOMPLETE,
               "this names more than one key; select one with --object, as `keymoot key list "
               "--json` shows it");
    return CLI_REFUSED;
}

enum cli_exit key_resolve_object(struct login *login, struct key_selector selector,
                                 const uint64_t *classes, size_t n, Kmw__Reply **ret_reply,
                                 Kmw__Object **ret, struct km_error *error)
{
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    const char *name = selector.label;
    struct km_error other = {0};

    for (size_t i = 0; i < n; i++) {
        enum cli_exit code = login_try_find(login, classes[i], name, ret_reply, ret, error);

        if (error->rv != CKR_OBJECT_HANDLE_INVALID)
            return code;
    }

    selector.needs_private_keys = true;

    enum cli_exit code = key_resolve(login, &selector, &list, &other);
    if (code != CLI_OK && other.rv != CKR_OBJECT_HANDLE_INVALID) {
        *error = other;
        return code;
    }

    for (size_t i = 0; code == CLI_OK && i < n; i++)
        if (list.keys[0]->class_ == classes[i] && list.keys[0]->erase_ms == 0 &&
            list.keys[0]->cka_id.len > 0)
            return login_try_find_key(login, list.keys[0], name, ret_reply, ret, error);

    return CLI_NOT_FOUND;
}
