/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether a filter selects a record. One that might match is selected, such as a summary of
 * mixed requests, whose operation or identity is "*". test_audit_questions.py compares the lists of
 * operations with the server's source.
 */
#include "config.h"

#include "common/audit/filter.h"

#include "common/audit/fields.h"
#include "common/audit/reader.h"
#include "common/audit/text.h"
#include "common/util/array.h"

#include <string.h>
#include <sys/param.h>

#define QUOTED_MAX 64 /* bytes of a value that are looked for in a line */

/* Any other operation counts as a change, so that a new one is not overlooked. */
#define NOT_CHANGES                                                                              \
    "use,login,see,list,get,find,show,inspect,status,export,wrap,register,exchange,read,heads,"  \
    "audit.copy,survey,check,backup,backup-done,metrics,progress,random,batch,malformed,derive," \
    "encapsulate,decapsulate,connect,hsm.relay,count-failure,reset-failures"

const char *const km_audit_requests[] = {
#define KM_OPERATION_TYPE(identifier, name, roles, action, function) name,
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE
    /* Requests that were refused before their operation was known. */
    "malformed", "key.state", "secret.put", "master-key.change", "cluster.backup-done", NULL};

/* --- operations and roles --- */

bool km_audit_take_item(const char **list, char *ret)
{
    if (!*list)
        return false;

    const char *item = *list + strspn(*list, " ");
    size_t len = strcspn(item, ",");

    *list = item[len] == ',' ? item + len + 1 : NULL;
    while (len > 0 && item[len - 1] == ' ')
        len--;

    len = MIN(len, KM_AUDIT_FIELD_MAX - 1);
    memcpy(ret, item, len);
    ret[len] = '\0';
    return true;
}

/* True if an item of `list` is `name`, its part before the dot or slash, or that after the dot. */
static bool covers(const char *list, const char *name)
{
    size_t group_len = strcspn(name, "./");
    const char *verb = name[group_len] == '.' ? name + group_len + 1 : name;

    for (char item[KM_AUDIT_FIELD_MAX]; km_audit_take_item(&list, item);) {
        bool is_group = strlen(item) == group_len && strncmp(item, name, group_len) == 0;

        /* "use" means the uses of keys, and not approval.use. */
        if (is_group || strcmp(item, name) == 0 ||
            (strcmp(item, verb) == 0 && strcmp(item, "use") != 0))
            return true;
    }

    return false;
}

bool km_audit_covers_any(const char *list, const char *const *names)
{
    while (*names && !covers(list, *names))
        names++;
    return *names != NULL;
}

bool km_audit_has_operation(const json_t *record, const char *list)
{
    char operation[KM_AUDIT_FIELD_MAX];

    return covers(list, km_audit_field_text(record, "op", operation, sizeof(operation)));
}

/* Matches the actions too, so that a client cannot hide a signature as a raw decryption. */
static bool has_action(const json_t *record, const char *list)
{
    char actions[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(record, "actions", actions, sizeof(actions));
    for (char *rest = actions; rest;)
        if (covers(list, strsep(&rest, " ")))
            return true;

    return false;
}

static bool may_be_operation(const json_t *record, const char *list)
{
    return km_audit_has_operation(record, list) || has_action(record, list) ||
           (km_audit_has_operation(record, "*") && km_audit_covers_any(list, km_audit_requests));
}

/* A derivation is a change only if it stores its key, which takes a session. */
static bool is_change(const json_t *record)
{
    return !km_audit_has_operation(record, NOT_CHANGES) ||
           (km_audit_has_operation(record, "key") && json_object_get(record, "session"));
}

static bool has_role(const json_t *record, const char *list)
{
    char who[KM_AUDIT_FIELD_MAX];

    /* A server's records about its log have no identity. */
    if (km_audit_field_who(record, who)[0] == '\0')
        strcpy(who, "system");
    return strcmp(who, "*") == 0 || covers(list, who);
}

/* --- the members of a parsed record --- */

static bool is_one_of(const char *text, char *const *values, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (text[0] != '\0' && strcmp(text, values[i]) == 0)
            return true;
    return false;
}

static bool has_value(const json_t *object, const char *name, char *const *values, size_t n)
{
    char text[KM_AUDIT_FIELD_MAX];

    return is_one_of(km_audit_field_text(object, name, text, sizeof(text)), values, n);
}

static bool has_cka_id(const json_t *object, const Kmw__AuditFilter *filter)
{
    const json_t *attributes = json_object_get(object, "attributes");
    const char *value = json_string_value(json_object_get(attributes, "CKA_ID"));
    size_t len = value ? strnlen(value, KM_AUDIT_TEXT_MAX) : 0;
    const char *tag = KM_AUDIT_TAG_CKA_ID;
    size_t tag_len = strlen(tag);

    for (char *const *key = filter->keys; len > 0 && key < filter->keys + filter->n_keys; key++)
        if (strncmp(*key, tag, tag_len) == 0 && strncmp(*key + tag_len, value, len) == 0 &&
            (*key)[tag_len + len] == '\0')
            return true;
    return false;
}

bool km_audit_has_key(const json_t *object, const Kmw__AuditFilter *filter)
{
    const char *label =
        km_audit_field_is_shortened(object, "label") ? "label" KM_AUDIT_HASH_SUFFIX : "label";

    return has_value(object, "id", filter->keys, filter->n_keys) ||
           has_value(object, "fingerprint", filter->keys, filter->n_keys) ||
           has_value(object, label, filter->keys, filter->n_keys) || has_cka_id(object, filter);
}

bool km_audit_erases_key(const json_t *record, const Kmw__AuditFilter *filter)
{
    char op[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(record, "op", op, sizeof(op));
    return (strcmp(op, "token.delete") == 0 || strcmp(op, "token.init") == 0) &&
           has_value(record, "token", filter->keys, filter->n_keys);
}

static bool involves_key(const json_t *record, const Kmw__AuditFilter *filter)
{
    const json_t *objects = json_object_get(record, "objects");

    for (size_t i = 0; i < json_array_size(objects); i++)
        if (km_audit_has_key(json_array_get(objects, i), filter))
            return true;
    return km_audit_erases_key(record, filter);
}

static bool has_members(const json_t *record, const Kmw__AuditFilter *filter)
{
    char who[KM_AUDIT_FIELD_MAX];

    if (filter->n_identities > 0 &&
        !has_value(record, "gateway", filter->identities, filter->n_identities) &&
        !is_one_of(km_audit_field_who(record, who), filter->identities, filter->n_identities))
        return false;
    if (filter->n_keys > 0 && !involves_key(record, filter))
        return false;
    if (filter->token[0] != '\0' && !has_value(record, "token", &filter->token, 1) &&
        !has_value(record, "token_label", &filter->token, 1))
        return false;
    if (filter->request[0] != '\0' && !has_value(record, "request", &filter->request, 1))
        return false;
    if (filter->workload[0] != '\0' && !has_value(record, "workload", &filter->workload, 1) &&
        !has_value(record, "issuer", &filter->workload, 1))
        return false;
    if (filter->would_deny && !json_object_get(record, "would_deny"))
        return false;
    if (filter->roles[0] != '\0' && !has_role(record, filter->roles))
        return false;
    if (filter->wants_changes && !is_change(record))
        return false;
    if (filter->operations[0] != '\0' && !may_be_operation(record, filter->operations))
        return false;

    return !filter->is_denied || km_audit_is_denial(record);
}

/* --- the text of a line: these rule out most records, at a hundredth of the cost of parsing --- */

static bool contains(struct km_audit_record record, const char *text)
{
    return memmem(record.line, record.len, text, strlen(text)) != NULL;
}

/* Both formats of text write the same characters as they are, and begin every other one with a
 * backslash. So this looks for the value only up to its first escape. A '?' may stand for a NUL. */
static bool may_have_value(struct km_audit_record record, const char *value)
{
    char quoted[QUOTED_MAX + sizeof("\"\"")] = "\"";
    size_t len = 0;

    while (len < QUOTED_MAX && value[len] != '?' &&
           !km_audit_text_needs_escape((uint8_t)value[len]))
        len++;

    memcpy(quoted + 1, value, len);
    if (len < QUOTED_MAX && value[len] != '?')
        quoted[1 + len] = value[len] == '\0' ? '"' : '\\';
    return contains(record, quoted);
}

static bool may_have_key(struct km_audit_record record, const Kmw__AuditFilter *filter)
{
    const size_t tag_len = strlen(KM_AUDIT_TAG_CKA_ID);

    for (char *const *key = filter->keys; key < filter->keys + filter->n_keys; key++)
        if (may_have_value(record, *key) || (strncmp(*key, KM_AUDIT_TAG_CKA_ID, tag_len) == 0 &&
                                             may_have_value(record, *key + tag_len)))
            return true;

    return filter->n_keys == 0;
}

/* An identity's name needs no escapes. */
static bool may_have_identity(struct km_audit_record record, const Kmw__AuditFilter *filter)
{
    for (size_t i = 0; i < filter->n_identities; i++) {
        const char *slash = strrchr(filter->identities[i], '/');

        if (contains(record, slash ? slash + 1 : filter->identities[i]))
            return true;
    }

    return filter->n_identities == 0;
}

/* Nor does an operation, an action or a role. */
static bool may_have_item(struct km_audit_record record, const char *list)
{
    for (char item[KM_AUDIT_FIELD_MAX]; km_audit_take_item(&list, item);)
        if (contains(record, item))
            return true;

    return contains(record, "\"*\"");
}

/* Quotation marks in text are escaped, so the first match is the record's own member. */
static bool is_use(struct km_audit_record record)
{
    static const char use[] = ",\"op\":\"use.";
    const char *op = memmem(record.line, record.len, use, strlen(",\"op\":"));

    return op && (size_t)(record.line + record.len - op) > strlen(use) &&
           memcmp(op, use, strlen(use)) == 0;
}

static bool may_have_members(struct km_audit_record record, const Kmw__AuditFilter *filter)
{
    const char *const values[] = {filter->request, filter->token, filter->workload};

    for (size_t i = 0; i < KM_COUNT(values); i++)
        if (values[i][0] != '\0' && !may_have_value(record, values[i]))
            return false;

    if (filter->is_denied && !contains(record, "\"denied\":"))
        return false;
    if (filter->would_deny && !contains(record, "\"would_deny\":"))
        return false;
    if (filter->wants_changes && is_use(record))
        return false;
    if (!may_have_item(record, filter->operations))
        return false;
    if (!may_have_item(record, filter->roles) && !covers(filter->roles, "system"))
        return false;

    return may_have_identity(record, filter) && may_have_key(record, filter);
}

bool km_audit_filter_has_conditions(const Kmw__AuditFilter *filter)
{
    return filter->n_identities > 0 || filter->n_keys > 0 || filter->token[0] != '\0' ||
           filter->request[0] != '\0' || filter->workload[0] != '\0' || filter->is_denied ||
           filter->would_deny || filter->operations[0] != '\0' || filter->roles[0] != '\0' ||
           filter->wants_changes;
}

bool km_audit_filter_selects(const Kmw__AuditFilter *filter, const char *line, size_t len)
{
    if (!km_audit_filter_has_conditions(filter))
        return true;
    if (!may_have_members((struct km_audit_record){.line = line, .len = len}, filter))
        return false;

    /* A record that cannot be parsed is not hidden. */
    json_auto_t *members = km_audit_fields_parse(line, len);
    return !members || has_members(members, filter);
}
