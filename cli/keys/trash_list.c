/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches, selects and prints destroyed objects. Main thread.
 */
#include "cli/keys/trash.h"

#include "common/crypto/cert.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/key_name.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define ROWS_SHOWN_MAX 50

/* PKCS#11 destroys a key, its public key and its certificates with a call each. */
#define COMPANION_WITHIN_MS (3600 * 1000)
#define CHAIN_WITHIN_MS (10 * 1000)

/* --- fetching --- */

static int compare_latest_first(const void *left, const void *right)
{
    const struct trash_object *a = left;
    const struct trash_object *b = right;

    if (a->listed->destroyed_ms != b->listed->destroyed_ms)
        return a->listed->destroyed_ms > b->listed->destroyed_ms ? -1 : 1;

    int order = key_compare_bytes(a->info->label, b->info->label);
    if (order != 0)
        return order;
    if (a->info->key_version != b->info->key_version)
        return a->info->key_version < b->info->key_version ? -1 : 1;
    return key_compare_bytes(a->info->id, b->info->id);
}

/* Takes `reply`. */
static void add_page(struct trash_list *list, Kmw__Reply *reply)
{
    const Kmw__TrashListReply *page = reply->trash_list;

    list->replies = reallocarray(list->replies, list->n_replies + 1, sizeof(*list->replies));
    list->objects =
        reallocarray(list->objects, list->n + page->n_objects + 1, sizeof(*list->objects));
    km_check_allocation(list->replies && list->objects);
    list->replies[list->n_replies++] = reply;

    for (size_t i = 0; i < page->n_objects; i++)
        if (page->objects[i]->object)
            list->objects[list->n++] =
                (struct trash_object){.listed = page->objects[i], .info = page->objects[i]->object};
}

static void set_aliases(struct trash_list *list)
{
    struct trash_object *end = list->objects + list->n;

    for (const struct trash_object *each = list->objects; each < end; each++) {
        if (each->info->class_ != CKO_CERTIFICATE || each->info->label.len == 0)
            continue;

        for (struct trash_object *key = list->objects; key < end; key++)
            if (key->info->class_ == CKO_PRIVATE_KEY && key->info->label.len == 0 &&
                key->alias.len == 0 && trash_is_same_pair(key->info, each->info))
                key->alias = each->info->label;
    }
}

enum cli_exit trash_fetch(struct trash_list *ret)
{
    Kmw__TrashList body = KMW__TRASH_LIST__INIT;

    if (cli_options.token)
        body.token = (char *)cli_options.token;

    do {
        Kmw__Request request = km_request_of(&body.base);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
        struct km_error error = {0};
        enum cli_exit code =
            cli_status_of(cluster_try_call(cluster_connect(), &request, &reply, &error));

        /* A cluster has no trash until all its servers know this request. */
        if (code != CLI_OK && error.rv == CKR_FUNCTION_NOT_SUPPORTED && ret->n_replies == 0)
            return CLI_OK;
        if (code != CLI_OK)
            return cli_fail(code, &error);
        if (reply->result_case != KMW__REPLY__RESULT_TRASH_LIST)
            return KM_LOG_FAILURE(CLI_FAILED, "the server's list of destroyed objects is missing");

        body.after = reply->trash_list->next;
        add_page(ret, KM_TAKE(reply));
    } while (body.after.len > 0);

    qsort(ret->objects, ret->n, sizeof(*ret->objects), compare_latest_first);
    set_aliases(ret);
    return CLI_OK;
}

void trash_list_free(struct trash_list *list)
{
    for (size_t i = 0; i < list->n_replies; i++)
        kmw__reply__free_unpacked(list->replies[i], NULL);

    free(list->replies);
    free(list->objects);
    *list = (struct trash_list){0};
}

/* --- selecting --- */

void trash_keep_selected(struct trash_list *list)
{
    size_t n = 0;

    for (size_t i = 0; i < list->n; i++)
        if (list->objects[i].is_selected)
            list->objects[n++] = list->objects[i];
    list->n = n;
}

static bool is_hex_of(const char *text, ProtobufCBinaryData value)
{
    uint8_t bytes[KEY_ID_MAX];
    size_t len = 0;

    return key_read_hex(text, bytes, sizeof(bytes), &len) &&
           km_bytes_equal(value, km_bytes(bytes, len));
}

bool trash_is_same_pair(const Kmw__KeyInfo *a, const Kmw__KeyInfo *b)
{
    return a->fingerprint.len > 0 && km_bytes_equal(a->fingerprint, b->fingerprint);
}

/* Sets `is_named` of all objects. Exits if the selector is malformed. */
static void mark_named(struct trash_list *list, const struct key_selector *selector)
{
    struct trash_object *end = list->objects + list->n;
    struct km_error error = {0};
    uint8_t id[KEY_ID_MAX];
    size_t id_len = 0;

    if (selector->id && !key_read_id(selector->id, id, &id_len, &error))
        cli_exit(cli_fail(CLI_USAGE, &error));

    for (struct trash_object *each = list->objects; each < end; each++)
        each->is_named =
            (!selector->label || key_has_name(each->info, each->listed->token, selector->label)) &&
            (!selector->id || km_bytes_equal(each->info->cka_id, km_bytes(id, id_len))) &&
            (!selector->object || is_hex_of(selector->object, each->info->id));

    if (!selector->label || selector->id || selector->object)
        return;

    /* Java and NSS know a private key by the label of its certificate. */
    for (const struct trash_object *each = list->objects; each < end; each++)
        if (each->is_named && each->info->class_ == CKO_CERTIFICATE)
            for (struct trash_object *key = list->objects; key < end; key++)
                key->is_named |= key->info->class_ == CKO_PRIVATE_KEY &&
                                 trash_is_same_pair(key->info, each->info);
}

/* Returns how well the selector names `object`, or 0. Only the best matches count, so that the name
 * of a key pair means its private key. */
static int rank_of(const struct trash_object *object, const struct key_selector *selector)
{
    uint64_t class = object->info->class_;

    if (!object->is_named || (bool)object->listed->is_of_secret != selector->wants_secrets)
        return 0;
    if (class == CKO_PRIVATE_KEY || class == CKO_SECRET_KEY)
        return 3;
    return class == CKO_PUBLIC_KEY ? 2 : 1;
}

static void select_versions(struct trash_list *list, const Kmw__KeyInfo *key, unsigned version)
{
    for (struct trash_object *each = list->objects; each < list->objects + list->n; each++)
        if (km_bytes_equal(each->info->series, key->series) &&
            (version == 0 || each->info->key_version == version) &&
            (key->class_ != CKO_PUBLIC_KEY || each->info->class_ == CKO_PUBLIC_KEY))
            each->is_selected = true;
}

static bool is_companion(const struct trash_object *key, const struct trash_object *other)
{
    const Kmw__KeyInfo *info = other->info;
    const uint8_t *issued = km_cert_issuer_key(info->cka_id);
    uint64_t apart_ms = MAX(key->listed->destroyed_ms, other->listed->destroyed_ms) -
                        MIN(key->listed->destroyed_ms, other->listed->destroyed_ms);

    if ((info->class_ != CKO_PUBLIC_KEY && info->class_ != CKO_CERTIFICATE) ||
        apart_ms > COMPANION_WITHIN_MS)
        return false;
    if (trash_is_same_pair(key->info, info))
        return true;
    if (info->class_ != CKO_CERTIFICATE)
        return false;

    /* A renewal destroys the former issuers, so only those that went with the key count. */
    if (issued)
        return apart_ms == 0 && km_bytes_equal(key->info->id, km_bytes(issued, key->info->id.len));

    /* Java stores the issuers without any name. */
    return info->label.len == 0 && info->cka_id.len == 0 && apart_ms <= CHAIN_WITHIN_MS &&
           strcmp(key->listed->destroyer, other->listed->destroyer) == 0;
}

static void select_companions(struct trash_list *list, const struct trash_object *key)
{
    for (struct trash_object *each = list->objects; each < list->objects + list->n; each++)
        if (!each->is_selected && is_companion(key, each))
            each->is_selected = each->is_companion = true;
}

size_t trash_keep_key(struct trash_list *list, const struct key_selector *selector,
                      unsigned version)
{
    struct trash_object *end = list->objects + list->n;
    size_t n_keys = 0;
    const Kmw__KeyInfo *first = NULL;
    int best = 1;

    mark_named(list, selector);
    for (const struct trash_object *each = list->objects; each < end; each++)
        best = MAX(best, rank_of(each, selector));

    for (struct trash_object *each = list->objects; each < end; each++) {
        if (each->is_selected || rank_of(each, selector) != best)
            continue;

        first = first ? first : each->info;
        key_require_one_label(selector->label, first->label, each->info->label);

        /* A version's id names the whole key. Count the key at one of its selected versions. */
        select_versions(list, each->info, version);
        n_keys += each->is_selected;
    }

    for (const struct trash_object *each = list->objects; each < end; each++)
        if (each->is_selected && each->info->class_ == CKO_PRIVATE_KEY)
            select_companions(list, each);

    trash_keep_selected(list);
    return n_keys;
}

/* --- printing --- */

static struct cli_table *new_table(const struct trash_list *list, size_t n, bool is_json)
{
    static const struct cli_column columns[] = {
        {"TOKEN", "token"},
        {"LABEL", "label"},
        {"CLASS", "class"},
        {"VERSION", "version"},
        {"DESTROYED", "destroyed_at"},
        {"BY", "destroyed_by"},
        {"ERASURE", "erase_at"},
        {"OBJECT", "object"},
        {NULL, "id"},
        {NULL, "algorithm"},
        {NULL, "created"},
        {NULL, "last_use"},
        {NULL, "with_token"},
        {NULL, "alias"},
        {NULL, "is_last_use_exact"},
        {0},
    };
    struct cli_table *table = cli_table_new("destroyed", columns, is_json);

    for (const struct trash_object *each = list->objects; each < list->objects + n; each++) {
        const Kmw__KeyInfo *info = each->info;
        const ProtobufCBinaryData name = is_json || info->label.len > 0 ? info->label : each->alias;

        cli_table_cell(table, "%s", each->listed->token);
        cli_table_label(table, name.data, name.len);
        cli_table_cell(table, "%s", object_class_name(info->class_));
        cli_table_number(table, info->key_version);
        cli_table_time(table, each->listed->destroyed_ms);
        cli_table_cell(table, "%s", each->listed->destroyer);
        cli_table_time(table, info->erase_ms);
        key_hex_cell(table, &info->id);
        key_hex_cell(table, &info->cka_id);
        cli_table_cell(table, "%s", info->algorithm);
        cli_table_time(table, info->created_ms);
        cli_table_time(table, info->last_use_ms);
        cli_table_bool(table, each->listed->is_with_token);
        cli_table_label(table, each->alias.data, each->alias.len);
        cli_table_bool(table, false); /* uses are recorded only once an hour */
    }

    return table;
}

void trash_print(const struct trash_list *list)
{
    struct cli_table *table = new_table(list, MIN(list->n, ROWS_SHOWN_MAX), false /* is_json */);

    /* The user may have to choose among these with --object. */
    cli_table_set_optional(table, "TOKEN,BY,ERASURE,VERSION,CLASS");
    cli_table_print(table);
    if (list->n > ROWS_SHOWN_MAX)
        printf("... and %zu more; see `keymoot key list --destroyed`\n", list->n - ROWS_SHOWN_MAX);

    cli_table_free(table);

    if (cli_options.is_json) {
        table = new_table(list, list->n, true /* is_json */);
        cli_table_print(table);
        cli_table_free(table);
    }
}

enum cli_exit trash_list_command(const struct key_selector *selector, bool is_json_lines)
{
    KM_CLEANUP(trash_list_free) struct trash_list list = {0};

    KM_TRY(trash_fetch(&list));
    mark_named(&list, selector);
    for (struct trash_object *each = list.objects; each < list.objects + list.n; each++)
        each->is_selected = each->is_named;
    trash_keep_selected(&list);

    /* A mistyped token must not read as one that has nothing. */
    if (list.n == 0 && cli_options.token)
        cluster_require_token(cluster_connect(), cli_options.token);
    if (list.n == 0 && (selector->label || key_selects_version(selector)))
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "no destroyed object that this identity can see matches" KM_REMEDY
                              "see `keymoot key list --destroyed`");

    struct cli_table *table = new_table(&list, list.n, cli_options.is_json || is_json_lines);

    cli_table_set_optional(table, "OBJECT,BY,ERASURE,VERSION");
    if (is_json_lines)
        cli_table_print_lines(table);
    else if (list.n > 0 || cli_options.is_json)
        cli_table_print(table);
    else
        puts("no destroyed objects that this identity can see");

    cli_table_free(table);
    return CLI_OK;
}
