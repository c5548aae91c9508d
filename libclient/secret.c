/* SPDX-License-Identifier: Apache-2.0
 *
 * The requests for secrets. The servers look up names, so reading the current version is one
 * request that cannot miss it while a new one is added. No state; any thread.
 */
#include "libclient/secret.h"

#include "common/util/random_id.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/key_request.h"
#include "libclient/key_template.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

static enum km_err name_secret(const char *name, uint32_t version, Kmw__Key *ret,
                               struct km_error *error)
{
    if (name[0] == '\0')
        return km_fail(error, KM_ERR_ARG, "the name of the secret is empty");

    kmw__key__init(ret);
    ret->secret = (char *)name;
    ret->version = version;
    return KM_OK;
}

/* Returns the only object in `reply`, or NULL. */
static const Kmw__Object *object_of(const Kmw__Reply *reply)
{
    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS || reply->objects->n_objects != 1)
        return NULL;

    return reply->objects->objects[0];
}

/* --- get --- */

/* Wipes the value in the reply. */
static enum km_err take_value(const Kmw__Reply *reply, struct secret_value *ret,
                              struct km_error *error)
{
    const Kmw__Object *object = object_of(reply);
    const Kmw__Attr *attr = object ? km_attr_find(object->attrs, object->n_attrs, CKA_VALUE) : NULL;

    if (!attr || attr->value.len == 0 || attr->value.len > KM_SECRET_VALUE_MAX)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    ret->version = object->key_version;

    enum km_err err = km_secret_new(&ret->bytes, attr->value.len + 1);
    if (!err) {
        memcpy(ret->bytes.data, attr->value.data, attr->value.len);
        km_secret_shrink(&ret->bytes, attr->value.len);
        ret->has_fields = km_attr_bool(object->attrs, object->n_attrs, CKA_KEYMOOT_HAS_FIELDS,
                                       false /* absent */);
    }

    km_wipe(attr->value.data, attr->value.len);
    return err ? km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY) : KM_OK;
}

/* The request for one secret's value. `request` points to the other members, so do not copy it. */
struct read_request {
    Kmw__Key key;
    Kmw__ObjectGet body;
    Kmw__Request request;
};

static enum km_err prepare_read(const char *name, uint32_t version, struct read_request *ret,
                                struct km_error *error)
{
    kmw__object_get__init(&ret->body);
    ret->body.key = &ret->key;
    ret->body.with_secrets = true;
    ret->request = km_request_of(&ret->body.base);
    ret->request.export_id = km_random_id(); /* retries share an approval */

    return name_secret(name, version, &ret->key, error);
}

enum km_err secret_get_described(struct login *login, const char *name, uint32_t version,
                                 struct secret_value *ret, Kmw__Reply **ret_reply,
                                 const Kmw__Object **ret_object, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct read_request read;

    KM_TRY(prepare_read(name, version, &read, error));
    KM_TRY(login_try_call(login, &read.request, false /* is_change */, &reply, error));
    KM_TRY(take_value(reply, ret, error));

    *ret_object = object_of(reply);
    *ret_reply = KM_TAKE(reply);
    return KM_OK;
}

/* Completes `read` from `batched`, its reply in a batch, and frees that. Without such a reply, it
 * sends `request` alone. */
static enum km_err finish_read(struct login *login, Kmw__Request *request, Kmw__Reply *batched,
                               struct secret_read *read)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    /* Only a request by itself can wait for its votes. */
    if (batched && batched->failure == KMW__REPLY__FAILURE__PENDING)
        kmw__reply__free_unpacked(KM_TAKE(batched), NULL);

    KM_TRY(batched ? cluster_accept_reply(request, batched, &reply, &read->error)
                   : login_try_call(login, request, false /* is_change */, &reply, &read->error));
    return take_value(reply, &read->value, &read->error);
}

static void read_batch(struct login *login, struct secret_read *reads, size_t n,
                       bool *is_unreachable)
{
    struct read_request prepared[KM_LONG_BATCH_MAX];
    Kmw__Request *requests[KM_LONG_BATCH_MAX];
    Kmw__Reply *replies[KM_LONG_BATCH_MAX] = {};
    size_t n_requests = 0;

    for (size_t i = 0; i < n; i++) {
        reads[i].err = prepare_read(reads[i].name, SECRET_CURRENT, &prepared[i], &reads[i].error);
        if (!reads[i].err)
            requests[n_requests++] = &prepared[i].request;
    }

    if (n_requests > 1 && !*is_unreachable)
        login_send_batch(login, requests, n_requests, replies);

    for (size_t i = 0, k = 0; i < n; i++) {
        if (reads[i].err)
            continue;

        Kmw__Reply *batched = replies[k++];
        reads[i].err = *is_unreachable && !batched
                           ? KM_ERR_NET
                           : finish_read(login, &prepared[i].request, batched, &reads[i]);
        *is_unreachable |= reads[i].err == KM_ERR_NET;
    }
}

void secret_get_all(struct login *login, struct secret_read *reads, size_t n)
{
    bool is_unreachable = false;

    for (size_t i = 0; i < n; i += KM_LONG_BATCH_MAX)
        read_batch(login, &reads[i], MIN(n - i, KM_LONG_BATCH_MAX), &is_unreachable);
}

enum km_err secret_get(struct login *login, const char *name, uint32_t version,
                       struct secret_value *ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const Kmw__Object *object = NULL;

    return secret_get_described(login, name, version, ret, &reply, &object, error);
}

/* --- put --- */

enum km_err secret_put(struct login *login, const char *name, const struct secret_update *update,
                       Kmw__Reply **ret_reply, const Kmw__Object **ret, struct km_error *error)
{
    Kmw__SecretPut body = KMW__SECRET_PUT__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.name = (char *)name;
    body.value = km_bytes(update->data, update->len);
    body.has_fields = update->has_fields;
    body.skips_equal = update->skips_equal;
    body.generate = update->format;
    body.rotates = update->rotates;
    body.has_expectation = update->checks_version;
    body.expect_newest = update->checks_version ? update->expected_version : 0;

    KM_TRY(login_try_call(login, &request, true /* is_change */, &reply, error));

    if (!object_of(reply))
        return km_fail(error, KM_ERR_NOT_FOUND, "the version was stored, but is already destroyed");

    *ret = object_of(reply);
    *ret_reply = KM_TAKE(reply);
    return KM_OK;
}

/* --- list --- */

void secret_list_fini(struct secret_list *list)
{
    for (size_t i = 0; i < list->n; i++)
        free(list->entries[i].name);

    free(list->entries);
    *list = (struct secret_list){0};
}

/* Appends one entry for each version. */
static enum km_err add_page(struct secret_list *list, const Kmw__Reply *reply, const char *prefix,
                            struct km_error *error)
{
    const Kmw__KeyListReply *page = reply->key_list;
    struct secret_entry *entries =
        reallocarray(list->entries, list->n + page->n_keys + 1, sizeof(*entries));
    if (!entries)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    list->entries = entries;
    for (size_t i = 0; i < page->n_keys; i++) {
        const Kmw__KeyInfo *version = page->keys[i];
        const char *label = (const char *)version->label.data;
        bool is_current = version->is_current && version->erase_ms == 0;

        if (!label || version->label.len < strlen(prefix) || memcmp(label, prefix, strlen(prefix)))
            continue;

        char *name = strndup(label, version->label.len);
        if (!name)
            return km_fail(error, KM_ERR_NOMEM, "out of memory");

        entries[list->n++] = (struct secret_entry){
            .name = name,
            .version = is_current ? version->key_version : 0,
            .created_ms = is_current ? version->created_ms : 0,
            .erase_ms = version->erase_ms,
            .is_destroyed = version->erase_ms != 0,
            .has_current = version->is_current,
            .is_deleted = is_current && version->deleted_ms != 0,
            .is_overdue = version->n_violations > 0,
            .state = is_current ? version->state : KMW__KEY_STATE__KEY_DESTROYED,
            .may_process = version->may_process,
        };
    }

    return KM_OK;
}

/* Orders by name, and then the highest version first. */
static int compare_entries(const void *a, const void *b)
{
    const struct secret_entry *first = a;
    const struct secret_entry *second = b;
    int order = strcmp(first->name, second->name);

    if (order != 0)
        return order;
    return (first->version < second->version) - (first->version > second->version);
}

/* Adds what `version` says about the whole secret to its entry, and frees it. */
static void merge_entry(struct secret_entry *secret, struct secret_entry *version)
{
    if (version->erase_ms != 0 && (secret->erase_ms == 0 || version->erase_ms < secret->erase_ms))
        secret->erase_ms = version->erase_ms;
    secret->is_destroyed &= version->is_destroyed;
    secret->has_current |= version->has_current;
    free(version->name);
}

static void keep_one_entry_per_name(struct secret_list *list)
{
    size_t n = 0;

    qsort(list->entries, list->n, sizeof(*list->entries), compare_entries);

    for (size_t i = 0; i < list->n; i++) {
        if (n > 0 && strcmp(list->entries[i].name, list->entries[n - 1].name) == 0)
            merge_entry(&list->entries[n - 1], &list->entries[i]);
        else
            list->entries[n++] = list->entries[i];
    }

    list->n = n;
}

/* Appends the versions of the secrets with this prefix and, unless it is NULL, this name. */
static enum km_err add_versions(struct login *login, const char *prefix, bool folds_directories,
                                const char *name, struct secret_list *list, struct km_error *error)
{
    struct key_template template;
    Kmw__KeyList body = KMW__KEY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *page = NULL; /* holds body.after */

    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_DATA);
    key_template_add_bool(&template, CKA_KEYMOOT_SECRET, true);
    if (name)
        key_template_add(&template, CKA_LABEL, name, strlen(name));

    body.template_ = &template.message;
    body.label_prefix = km_text_bytes(prefix);
    body.folds_directories = folds_directories;

    do {
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *previous = KM_TAKE(page);

        KM_TRY(login_try_call(login, &request, false /* is_change */, &page, error));
        KM_TRY(add_page(list, page, prefix, error));
        body.after = page->key_list->next;
        body.as_of = page->key_list->as_of;
    } while (body.after.len > 0);

    return KM_OK;
}

enum km_err secret_list(struct login *login, const char *prefix, bool folds_directories,
                        struct secret_list *ret, struct km_error *error)
{
    KM_CLEANUP(secret_list_fini) struct secret_list list = {0};

    KM_TRY(add_versions(login, prefix, folds_directories, NULL /* name */, &list, error));
    keep_one_entry_per_name(&list);

    /* A version that was written meanwhile may belong to a page that had already been read. A
     * folded list omits versions anyway. */
    const size_t n_names = list.n;
    for (size_t i = 0; i < n_names && !folds_directories; i++)
        if (!list.entries[i].has_current)
            KM_TRY(add_versions(login, prefix, false /* folds_directories */, list.entries[i].name,
                                &list, error));

    if (list.n > n_names)
        keep_one_entry_per_name(&list);

    *ret = list;
    list = (struct secret_list){0};
    return KM_OK;
}

/* --- history --- */

enum km_err secret_show(struct login *login, const char *name, Kmw__Reply **ret,
                        struct km_error *error)
{
    Kmw__Key key;

    KM_TRY(name_secret(name, 0 /* version */, &key, error));

    return key_request_show(login, key, ret, error);
}

/* --- custom metadata --- */

static enum km_err send_change(struct login *login, ProtobufCMessage *body, struct km_error *error)
{
    Kmw__Request request = km_request_of(body);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    return login_try_call(login, &request, true /* is_change */, &reply, error);
}

enum km_err secret_annotate(struct login *login, const char *name, const char *custom_metadata,
                            struct km_error *error)
{
    Kmw__SecretAnnotate body = KMW__SECRET_ANNOTATE__INIT;

    body.name = (char *)name;
    body.custom_metadata = km_text_bytes(custom_metadata);
    return send_change(login, &body.base, error);
}

enum km_err secret_check_access(struct login *login, const char *name, struct km_error *error)
{
    Kmw__SecretAnnotate body = KMW__SECRET_ANNOTATE__INIT;

    body.name = (char *)name;
    body.only_authorizes = true;
    return send_change(login, &body.base, error);
}

/* --- delete and destroy --- */

enum km_err secret_delete(struct login *login, const char *name, uint32_t version, bool cancels,
                          struct km_error *error)
{
    Kmw__Key key;
    Kmw__SecretDelete body = KMW__SECRET_DELETE__INIT;

    body.key = &key;
    body.cancels = cancels;
    KM_TRY(name_secret(name, version, &key, error));
    return send_change(login, &body.base, error);
}

enum km_err secret_destroy(struct login *login, const char *name, uint32_t version, bool cancels,
                           uint64_t *ret_erase_ms, struct km_error *error)
{
    Kmw__Key key;

    KM_TRY(name_secret(name, version, &key, error));

    return key_request_destroy(login, key, cancels, ret_erase_ms, error);
}
