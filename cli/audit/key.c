/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the objects of the keys and secrets that have or had a name: their versions, both halves of
 * a pair, and copies. The log knows destroyed keys and former labels. The cluster knows the names
 * that no record has, such as a CKA_ID or the label of a certificate. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/filter.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/log.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "libclient/key_name.h"

#include <string.h>

#define ROUNDS_MAX 8 /* of reading the log for further versions and copies */
#define SHOWN_MAX 32 /* objects whose versions are looked up */
#define OBJECTS_MAX 100000
#define HEX_SIZE KM_HEX_SIZE(KEY_ID_MAX)

/* The sets are JSON objects, whose keys stay in the order in which they were added. */
struct search {
    struct audit_cluster *cluster;
    char *token; /* as in the filter */
    const char *name;
    enum { ANY_NAME, ONLY_LABEL, ONLY_CKA_ID } kind;
    const char *uri;    /* that `name` is a part of, unless it is ANY_NAME */
    char hex[HEX_SIZE]; /* the name in lower case if it is hexadecimal; otherwise empty */

    json_t *names;  /* the filter's keys that stand for the name */
    json_t *labels; /* of the objects; they only bring further records to look at */
    json_t *ids;    /* of the objects */
    json_t *fingerprints;
    json_t *tokens;         /* ids, each with the set of its objects' ids */
    json_t *namesakes;      /* the ids of objects whose truncated labels begin like the name */
    bool accepts_namesakes; /* nothing else has the name */

    json_t *versions;
    uint32_t version; /* that is wanted, or 0 */
    bool has_version;
};

static void add(json_t *set, const char *value)
{
    if (value[0] != '\0' && json_object_size(set) < OBJECTS_MAX)
        km_check_allocation(json_object_set_new_nocheck(set, value, json_true()) == 0);
}

/* Returns false if the filter has no room for all of `set`. It borrows the values. */
static bool put_keys(Kmw__AuditFilter *filter, json_t *set)
{
    for (void *at = json_object_iter(set); at; at = json_object_iter_next(set, at)) {
        if (filter->n_keys == KM_AUDIT_FILTER_VALUES_MAX)
            return false;
        filter->keys[filter->n_keys++] = (char *)json_object_iter_key(at);
    }

    return true;
}

/* `fingerprint` and `token` may be empty. */
static void add_object(struct search *search, const char *id, const char *fingerprint,
                       const char *token)
{
    add(search->fingerprints, fingerprint);
    if (id[0] == '\0' || json_object_size(search->ids) == OBJECTS_MAX)
        return;

    add(search->ids, id);
    if (token[0] != '\0' && !json_object_get(search->tokens, token))
        km_check_allocation(json_object_set_new(search->tokens, token, json_object()) == 0);
    if (token[0] != '\0')
        add(json_object_get(search->tokens, token), id);
}

static size_t count_found(const struct search *search)
{
    return json_object_size(search->ids) + json_object_size(search->fingerprints);
}

/* --- the log --- */

static bool is_wanted(struct search *search, const Kmw__AuditFilter *names, const json_t *record,
                      const json_t *object)
{
    char label[KM_AUDIT_FIELD_MAX];

    if (json_object_get(search->ids, km_json_text(object, "id")) ||
        json_object_get(search->fingerprints, km_json_text(object, "fingerprint")))
        return true;

    km_audit_field_text(object, "label", label, sizeof(label));
    if (km_audit_has_format_2(record) || strlen(label) != KM_AUDIT_OLD_LABEL_MAX ||
        strncmp(label, search->name, KM_AUDIT_OLD_LABEL_MAX) != 0)
        return km_audit_has_key(object, names);

    add(search->namesakes, km_json_text(object, "id"));
    return search->accepts_namesakes;
}

static void add_cka_id(struct search *search, const char *hex)
{
    char name[sizeof(KM_AUDIT_TAG_CKA_ID) + HEX_SIZE];

    snprintf(name, sizeof(name), KM_AUDIT_TAG_CKA_ID "%s", hex);
    add(search->names, name);
}

/* Once a certificate is destroyed, only its CKA_ID leads from its label to its key. */
static void follow_certificate(struct search *search, const json_t *attributes)
{
    const char *id = km_json_text(attributes, "CKA_ID");

    if (km_audit_field_number(attributes, "CKA_CLASS") == CKO_CERTIFICATE &&
        strlen(id) >= 2 * KEY_NAME_ID_LEN_MIN)
        add_cka_id(search, id);
}

static void add_recorded(struct search *search, const json_t *record, const json_t *object)
{
    const char *fingerprint = km_json_text(object, "fingerprint");
    char label[KM_AUDIT_FIELD_MAX];

    /* Ignore the token of a refused request, which can name the key with any token. */
    bool has_token = km_audit_field_number(record, "rv") == 0 || fingerprint[0] != '\0';

    add_object(search, km_json_text(object, "id"), fingerprint,
               has_token ? km_json_text(record, "token") : "");
    if (km_audit_has_operation(record, AUDIT_OF_ONE_KEY))
        add(search->labels, km_audit_field_text(object, "label", label, sizeof(label)));
    search->has_version |= audit_version_of(search->versions, record, object) == search->version;
    follow_certificate(search, json_object_get(object, "attributes"));
}

static void read_record(struct search *search, const Kmw__AuditFilter *names, const json_t *record)
{
    const json_t *objects = json_object_get(record, "objects");
    bool is_one_key = km_audit_has_operation(record, AUDIT_OF_ONE_KEY) &&
                      km_audit_field_number(record, "rv") == 0;
    bool has_wanted = false;

    audit_versions_learn(search->versions, record);
    for (size_t i = 0; i < json_array_size(objects); i++) {
        if (is_wanted(search, names, record, json_array_get(objects, i))) {
            add_recorded(search, record, json_array_get(objects, i));
            has_wanted = true;
        }
    }

    for (size_t i = 0; has_wanted && is_one_key && i < json_array_size(objects); i++)
        add_recorded(search, record, json_array_get(objects, i));
}

/* The key may have had its name at any time, so this ignores the period. */
static void read_log(struct search *search)
{
    KM_WAITING_FOR("the audit logs");
    char *keys[KM_AUDIT_FILTER_VALUES_MAX];
    Kmw__AuditFilter query = KMW__AUDIT_FILTER__INIT;
    json_auto_t *values = json_copy(search->names);

    query.keys = keys;
    query.token = search->token;
    query.skips_repeats = true;
    put_keys(&query, values);

    const Kmw__AuditFilter names = query;
    json_auto_t *related = json_copy(search->labels);

    km_check_allocation(json_object_update(related, search->fingerprints) == 0 &&
                        json_object_update(related, search->ids) == 0);
    put_keys(&query, related);

    KM_CLEANUP(audit_merge_fini)
    struct audit_merge merge = audit_merge_quietly(search->cluster, &query);

    for (const struct audit_record *record; (record = audit_merge_next(&merge));) {
        json_auto_t *members = km_audit_fields_parse(record->line, record->len);

        read_record(search, &names, members);
    }
}

/* --- the cluster --- */

static void add_listed(struct search *search, const Kmw__KeyInfo *key, const char *token)
{
    char id[AUDIT_ID_SIZE];
    char fingerprint[AUDIT_ID_SIZE];

    add_object(search, audit_id_text(key->id, id), audit_id_text(key->fingerprint, fingerprint),
               token);
}

static void match(struct search *search, const Kmw__TokenInfo *token, struct key_selector selector)
{
    const struct key_source source = {.call = audit_look_up,
                                      .client = cluster_connect(),
                                      .token = token->id,
                                      .token_label = token->label};
    KM_CLEANUP(key_list_free) struct key_list list = {0};
    char id[AUDIT_ID_SIZE];

    if (key_match(&source, &selector, &list, &(struct km_error){0}) != KM_OK)
        return;

    for (size_t i = 0; i < list.n; i++)
        add_listed(search, list.keys[i], audit_id_text(token->id, id));
}

/* If records have the name, only their tokens can have keys that were used under it. */
static void match_in_tokens(struct search *search)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_look_up_body(&body.base);
    const bool is_recorded = count_found(search) > 0;
    char id[AUDIT_ID_SIZE];

    for (size_t i = 0; reply && i < reply->token_list->n_tokens; i++) {
        const Kmw__TokenInfo *token = reply->token_list->tokens[i];

        if ((search->token[0] != '\0' && !audit_token_has_name(token, search->token)) ||
            (is_recorded && !json_object_get(search->tokens, audit_id_text(token->id, id))))
            continue;

        if (search->kind != ANY_NAME) {
            match(search, token,
                  (struct key_selector){.label = search->uri, .skips_fingerprints = true});
            continue;
        }

        match(search, token,
              (struct key_selector){.label = search->name, .skips_fingerprints = is_recorded});
        if (is_recorded)
            continue;

        match(search, token, (struct key_selector){.label = search->name, .wants_secrets = true});
        if (search->hex[0] != '\0')
            match(search, token, (struct key_selector){.id = search->hex});
        if (strlen(search->hex) == 2 * AUDIT_ID_LEN) {
            match(search, token, (struct key_selector){.object = search->hex});
            match(search, token,
                  (struct key_selector){.object = search->hex, .wants_secrets = true});
        }
    }
}

/* Adds the other versions of an object's key. `shown` gets their ids. */
static void add_versions(struct search *search, const char *token, const char *id, json_t *shown)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_look_up_key(token, id);
    char text[AUDIT_ID_SIZE];

    if (!reply)
        return;

    /* The series has the id of version 1, which may be destroyed. */
    add_object(search, audit_id_text(reply->key_show->key->series, text), "", token);
    audit_versions_learn_shown(search->versions, reply->key_show);

    for (size_t i = 0; i < reply->key_show->n_versions; i++) {
        add_listed(search, reply->key_show->versions[i], token);
        search->has_version |= reply->key_show->versions[i]->key_version == search->version;
        add(shown, audit_id_text(reply->key_show->versions[i]->id, text));
    }
}

static void add_all_versions(struct search *search)
{
    json_auto_t *tokens = json_deep_copy(search->tokens);
    json_auto_t *shown = json_object();
    unsigned n_lookups = 0;
    const char *token;
    json_t *ids;

    json_object_foreach(tokens, token, ids)
    {
        for (void *at = json_object_iter(ids); at; at = json_object_iter_next(ids, at))
            if (!json_object_get(shown, json_object_iter_key(at)) && n_lookups++ < SHOWN_MAX)
                add_versions(search, token, json_object_iter_key(at), shown);
    }
}

/* --- the name --- */

static void add_names(struct search *search)
{
    const size_t len = strlen(search->name);
    uint8_t bytes[KEY_ID_MAX];
    char text[KM_AUDIT_OLD_LABEL_MAX + 1];
    char unescaped[KM_LISTED_LABEL_MAX + 1] = "";
    size_t n_bytes = 0;

    if (search->kind == ONLY_CKA_ID) {
        add_cka_id(search, search->name);
        return;
    }

    add(search->names, search->name);

    size_t unescaped_len = km_label_unescape(search->name, (uint8_t *)unescaped);
    if (unescaped_len == strlen(unescaped))
        add(search->names, unescaped);

    if (search->kind == ANY_NAME && key_read_hex(search->name, bytes, sizeof(bytes), &n_bytes))
        km_hex_encode(bytes, n_bytes, search->hex, sizeof(search->hex));
    if (n_bytes == AUDIT_ID_LEN)
        add(search->names, search->hex);

    /* A record can have just the beginning of a long label, with or without its hash. */
    km_sha256(search->name, len, bytes);
    add(search->names, km_hex_encode(bytes, KM_SHA256_LEN, text, sizeof(text)));
    snprintf(text, sizeof(text), "%.*s", KM_AUDIT_OLD_LABEL_MAX, search->name);
    if (len > KM_AUDIT_OLD_LABEL_MAX)
        add(search->labels, text);
}

/* These could be the names of other keys by chance, so they count only if nothing else matches. */
static void add_last_resorts(struct search *search)
{
    search->accepts_namesakes = true;
    if (search->hex[0] != '\0')
        add_cka_id(search, search->hex);
}

static void warn_of_namesakes(const struct search *search)
{
    bool is_any_left_out = false;
    const char *id;
    json_t *value;

    json_object_foreach(search->namesakes, id, value)
    {
        is_any_left_out |= !json_object_get(search->ids, id);
    }

    if (is_any_left_out || (search->accepts_namesakes && json_object_size(search->namesakes) > 0))
        km_log(KM_LOG_WARN,
               "records from before feature level %d have only the first %d bytes of a name, and "
               "this search %s other objects whose names begin like this one; give an object id to "
               "select one",
               KM_AUDIT_UNICODE_LEVEL, KM_AUDIT_OLD_LABEL_MAX,
               is_any_left_out ? "leaves out" : "may include");
}

/* Returns false if there may be more objects. */
static bool find_objects(struct search *search)
{
    add_names(search);
    read_log(search);
    match_in_tokens(search);

    if (count_found(search) == 0 &&
        (search->hex[0] != '\0' || json_object_size(search->namesakes) > 0)) {
        add_last_resorts(search);
        read_log(search);
    }

    add_all_versions(search);

    size_t n_known = 0;
    for (int round = 0; round < ROUNDS_MAX && n_known < count_found(search); round++) {
        n_known = count_found(search);
        read_log(search);
    }

    warn_of_namesakes(search);
    return n_known == count_found(search);
}

static void keep_common(json_t *set, const json_t *other)
{
    const char *value;
    json_t *member;
    void *next;

    json_object_foreach_safe(set, next, value, member)
    {
        if (!json_object_get(other, value))
            json_object_del(set, value);
    }
}

/* Returns what owns the new, empty sets of `search`. The caller releases it. */
static json_t *make_sets(struct search *search)
{
    json_t *sets = json_pack("[{}, {}, {}, {}, {}, {}]");

    km_check_allocation(json_unpack(sets, "[o, o, o, o, o, o]", &search->names, &search->labels,
                                    &search->ids, &search->fingerprints, &search->tokens,
                                    &search->namesakes) == 0);
    return sets;
}

/* Keeps the objects that `cka_id` finds too. Returns false if there may be more. */
static bool narrow_to_id(struct search *search, const char *cka_id)
{
    struct search other = {.cluster = search->cluster,
                           .token = search->token,
                           .name = cka_id,
                           .kind = ONLY_CKA_ID,
                           .uri = search->uri,
                           .versions = search->versions};
    json_auto_t *sets = make_sets(&other);
    bool is_whole = find_objects(&other);

    keep_common(search->ids, other.ids);
    keep_common(search->fingerprints, other.fingerprints);
    keep_common(search->tokens, other.tokens);
    return is_whole;
}

/* --- the filter --- */

/* Returns the filter's keys, the most important first. The caller releases them. */
static json_t *select_all(const struct search *search)
{
    json_t *selected = json_object();

    if (search->kind == ANY_NAME)
        add(selected, search->name);
    km_check_allocation(json_object_update(selected, search->fingerprints) == 0 &&
                        json_object_update(selected, search->tokens) == 0 &&
                        json_object_update(selected, search->ids) == 0);
    return selected;
}

static enum cli_exit fill_filter(struct search *search, const struct audit_key_name *name,
                                 Kmw__AuditFilter *filter)
{
    bool is_whole = find_objects(search);

    if (name->label && name->cka_id)
        is_whole &= narrow_to_id(search, name->cka_id);

    const bool lacks_version = search->version != 0 && !search->has_version;

    /* The cause may be a wrong token, or a restore that has lost the key and its records. */
    if (count_found(search) == 0 || lacks_version) {
        audit_check_coverage(search->cluster, 0 /* since_ms */, 0 /* until_ms */);
        KM_TRY(audit_check_names(search->cluster, filter));
    }

    if (count_found(search) == 0)
        return audit_fail_unknown(search->cluster, "key or secret", name->text, "key list");

    if (lacks_version)
        return KM_LOG_FAILURE(
            CLI_NOT_FOUND,
            "no version %u of '%s' is known, and no stored record names one" KM_REMEDY
            "see `keymoot key list --versions`",
            search->version, name->text);

    json_auto_t *selected = select_all(search);
    for (void *at = json_object_iter(selected); at; at = json_object_iter_next(selected, at))
        is_whole &= audit_values_add(filter->keys, &filter->n_keys, json_object_iter_key(at));

    if (!is_whole)
        audit_cluster_add_gap(search->cluster,
                              "too many objects have this name, or are its versions or copies, so "
                              "records may be missed; search with --objects");
    return CLI_OK;
}

enum cli_exit audit_select_key(struct audit_cluster *cluster, const struct audit_key_name *name,
                               uint32_t version, Kmw__AuditFilter *filter, json_t *versions)
{
    struct search search = {.cluster = cluster,
                            .token = filter->token,
                            .name = name->text,
                            .versions = versions,
                            .version = version};
    json_auto_t *sets = make_sets(&search);

    if (name->label || name->cka_id) {
        search.name = name->label ? name->label : name->cka_id;
        search.uri = name->text;
        search.kind = name->label ? ONLY_LABEL : ONLY_CKA_ID;
    }

    return fill_filter(&search, name, filter);
}
