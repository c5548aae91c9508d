/* SPDX-License-Identifier: Apache-2.0
 *
 * Selects the keys of a token, lists them page by page, and sorts them. No state; any thread.
 */
#include "libclient/key_list.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/array.h"
#include "common/util/hex.h"
#include "libclient/key_request.h"
#include "libclient/key_template.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

static const char *const states[] = {
    [KMW__KEY_STATE__KEY_ACTIVE] = "active",
    [KMW__KEY_STATE__KEY_SUSPENDED] = "suspended",
    [KMW__KEY_STATE__KEY_DEACTIVATED] = "deactivated",
    [KMW__KEY_STATE__KEY_COMPROMISED] = "compromised",
    [KMW__KEY_STATE__KEY_PRE_ACTIVATION] = "pre-activation",
    [KMW__KEY_STATE__KEY_DESTROYED] = "destroyed",
    [KMW__KEY_STATE__KEY_DELETED] = "deleted",
};

bool key_read_hex(const char *text, uint8_t *ret, size_t max, size_t *ret_len)
{
    size_t len = strlen(text);
    if (len == 0 || len % 2 != 0 || len / 2 > max || !km_hex_decode(text, ret, len / 2))
        return false;

    *ret_len = len / 2;
    return true;
}

bool key_read_id(const char *text, uint8_t ret[KEY_ID_MAX], size_t *ret_len, struct km_error *error)
{
    if (key_read_hex(text, ret, KEY_ID_MAX, ret_len))
        return true;

    km_fail_rv(error, CKR_ARGUMENTS_BAD, "--id takes the key's CKA_ID in hexadecimal, not '%s'",
               text);
    return false;
}

/* Converts the selector to a search template. Returns false if --id is invalid. */
static bool build_template(const struct key_selector *selector, struct key_template *template,
                           uint8_t id[KEY_ID_MAX], struct km_error *error)
{
    size_t len = 0;

    if (selector->id && !key_read_id(selector->id, id, &len, error))
        return false;

    key_template_init(template);
    if (selector->id)
        key_template_add(template, CKA_ID, id, len);
    if (selector->label)
        key_template_add(template, CKA_LABEL, selector->label, strlen(selector->label));
    if (selector->label_bytes.len > 0)
        key_template_add(template, CKA_LABEL, selector->label_bytes.data,
                         selector->label_bytes.len);
    if (selector->object)
        key_template_add(template, CKA_UNIQUE_ID, selector->object, strlen(selector->object));
    if (selector->wants_certificates)
        key_template_add_ulong(template, CKA_CLASS, CKO_CERTIFICATE);
    if (selector->wants_secrets) {
        key_template_add_ulong(template, CKA_CLASS, CKO_DATA);
        key_template_add_bool(template, CKA_KEYMOOT_SECRET, true);
    }

    return true;
}

/* Appends the keys in `reply` to the list, which takes ownership of the reply. Returns false
 * instead if memory runs out. */
static bool add_page(struct key_list *list, Kmw__Reply *reply)
{
    const Kmw__KeyListReply *page = reply->key_list;
    size_t n_kept = page->n_keys;

    if (list->consume) {
        list->consume(list->arg, page->keys, page->n_keys);
        n_kept = 0;
        if (list->n_replies > 0)
            kmw__reply__free_unpacked(list->replies[--list->n_replies], NULL);
    }

    Kmw__Reply **replies = realloc(list->replies, (list->n_replies + 1) * sizeof(*replies));
    if (replies)
        list->replies = replies;

    Kmw__KeyInfo **keys = realloc(list->keys, (list->n + n_kept + 1) * sizeof(*keys));
    if (keys)
        list->keys = keys;
    if (!replies || !keys)
        return false;

    list->replies[list->n_replies++] = reply;

    for (size_t i = 0; i < n_kept; i++)
        list->keys[list->n++] = page->keys[i];
    return true;
}

void key_list_free(struct key_list *list)
{
    for (size_t i = 0; i < list->n_replies; i++)
        kmw__reply__free_unpacked(list->replies[i], NULL);
    free(list->replies);
    free(list->keys);
    *list = (struct key_list){0};
}

static enum km_err fetch_page(const struct key_source *source, Kmw__Request *request,
                              Kmw__Reply **ret, struct km_error *error)
{
    assert(source->login || source->client);

    if (source->call)
        return source->call(source->client, request, ret, error);
    if (!source->login)
        return cluster_try_call(source->client, request, ret, error);
    if (source->client)
        return login_try_read_at(source->login, source->client, request, ret, error);
    return login_try_call(source->login, request, false /* is_change */, ret, error);
}

enum km_err key_try_find_at(const struct key_source *source, const struct key_selector *selector,
                            struct key_list *ret, struct km_error *error)
{
    Kmw__KeyList list = KMW__KEY_LIST__INIT;
    Kmw__Request request = km_request_of(&list.base);
    struct key_template template;
    uint8_t id[KEY_ID_MAX];

    if (!build_template(selector, &template, id, error))
        return KM_ERR_USAGE;

    list.template_ = &template.message;
    list.by_key = selector->is_by_key;
    list.series = selector->series;
    list.show = selector->show;
    if (selector->label_prefix)
        list.label_prefix = km_text_bytes(selector->label_prefix);
    if (selector->n_fingerprints + selector->n_cka_ids <= KM_FIND_PAGE_MAX) {
        list.fingerprints = selector->fingerprints;
        list.n_fingerprints = selector->n_fingerprints;
        list.cka_ids = selector->cka_ids;
        list.n_cka_ids = selector->n_cka_ids;
    }

    request.token = source->token;
    request.needs_private_keys = selector->needs_private_keys;

    do {
        Kmw__Reply *reply = NULL;
        enum km_err err = fetch_page(source, &request, &reply, error);

        if (err == KM_OK && !add_page(ret, reply)) {
            cluster_free_reply(&reply);
            km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");
            err = KM_ERR_NOMEM;
        }

        if (err != KM_OK) {
            key_list_free(ret);
            return err;
        }

        list.after = reply->key_list->next;
        list.as_of = reply->key_list->as_of;
    } while (list.after.len > 0);

    return KM_OK;
}

enum km_err key_try_find_in(struct km_client *client, ProtobufCBinaryData token,
                            const struct key_selector *selector, struct key_list *ret,
                            struct km_error *error)
{
    const struct key_source source = {.client = client, .token = token};

    return key_try_find_at(&source, selector, ret, error);
}

enum km_err key_try_find(struct login *login, const struct key_selector *selector,
                         struct key_list *ret, struct km_error *error)
{
    return key_try_find_at(&(struct key_source){.login = login}, selector, ret, error);
}

const Kmw__KeyShowReply *key_list_get_show(const struct key_list *list, const Kmw__KeyInfo *key)
{
    for (size_t i = 0; i < list->n_replies && key->class_ != CKO_PUBLIC_KEY; i++) {
        const Kmw__KeyListReply *page = list->replies[i]->key_list;

        for (size_t j = 0; j < page->n_keys; j++)
            if (page->keys[j] == key && key_show_is_complete(page->show))
                return page->show;
    }

    return NULL;
}

ProtobufCBinaryData key_name_of(const Kmw__KeyInfo *key)
{
    return key->label.len > 0 ? key->label : key->alias;
}

int key_compare_bytes(ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    size_t len = MIN(a.len, b.len);
    int order = len > 0 ? memcmp(a.data, b.data, len) : 0;

    return order != 0 ? order : (a.len > b.len) - (a.len < b.len);
}

int key_compare(const void *first, const void *second)
{
    const Kmw__KeyInfo *a = *(Kmw__KeyInfo *const *)first;
    const Kmw__KeyInfo *b = *(Kmw__KeyInfo *const *)second;
    int order = key_compare_bytes(key_name_of(a), key_name_of(b));

    if (order == 0)
        order = (a->key_version > b->key_version) - (a->key_version < b->key_version);
    if (order == 0)
        order = key_compare_bytes(a->cka_id, b->cka_id);
    if (order == 0)
        order = (a->class_ < b->class_) - (a->class_ > b->class_); /* private before public */
    return order != 0 ? order : key_compare_bytes(a->id, b->id);
}

void key_list_sort(struct key_list *list)
{
    if (list->n > 0)
        qsort(list->keys, list->n, sizeof(*list->keys), key_compare);
}

const char *key_state_name(Kmw__KeyState state)
{
    return (unsigned)state < KM_COUNT(states) ? states[state] : "unknown";
}
