/* SPDX-License-Identifier: Apache-2.0
 *
 * Selects records by operation, role and version. One that might match is selected: a malformed
 * record, the use of an unknown version, and a summary of mixed requests, whose operation or
 * identity is "*". test_audit_questions.py compares the lists of operations with the server's
 * source.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/page.h"
#include "common/util/log.h"

#include <string.h>
#include <sys/param.h>

/* Any other operation counts as a change, so that a new one is not overlooked. */
#define NOT_CHANGES                                                                              \
    "use,login,see,list,get,find,show,inspect,status,export,wrap,register,exchange,read,heads,"  \
    "audit.copy,survey,check,backup,backup-done,metrics,progress,random,batch,malformed,derive," \
    "encapsulate,decapsulate,connect,count-failure,reset-failures"

#define USES "use,wrap,unwrap,derive,encapsulate,decapsulate,export"

static const char *const requests[] = {
#define KM_OPERATION_TYPE(identifier, name, roles, action, function) name,
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE
    /* Requests that were refused before their operation was known. */
    "malformed", "key.state", "secret.put", "master-key.change", "cluster.backup-done", NULL};

/* What the servers record besides requests. */
/* clang-format off */
static const char *const events[] = {
    "alert.raise", "approval.request", "approval.use", "audit.damage", "audit.drop", "audit.open",
    "audit.settings", "cluster.init", "cluster.recover", "cluster.restore", "hsm.add-key-set",
    "key.erase", "key.rewrap", "master-key.finish", "pin.count-failure", "pin.reset-failures",
    NULL};
/* clang-format on */

#define ROLE_WORD(name, text) text,
static const char *const roles[] = {KM_ROLES(ROLE_WORD) KM_KMIP_WORD, "system", KM_ANONYMOUS, NULL};

bool audit_take_item(const char **list, char *ret)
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

    for (char item[KM_AUDIT_FIELD_MAX]; audit_take_item(&list, item);) {
        bool is_group = strlen(item) == group_len && strncmp(item, name, group_len) == 0;

        /* "use" means the uses of keys, and not approval.use. */
        if (is_group || strcmp(item, name) == 0 ||
            (strcmp(item, verb) == 0 && strcmp(item, "use") != 0))
            return true;
    }

    return false;
}

static bool covers_any(const char *list, const char *const *names)
{
    while (*names && !covers(list, *names))
        names++;
    return *names != NULL;
}

static bool fail_operation(const char *typed)
{
    for (const char *const *name = requests; *name; name++)
        if (km_is_typo_of(typed, strlen(typed), *name))
            return KM_LOG_FAILURE(false, "unknown operation '%s'; did you mean %s?", typed, *name);

    return KM_LOG_FAILURE(false,
                          "unknown operation '%s'; give a name such as key.rotate, key or sign, "
                          "as the records have it",
                          typed);
}

bool audit_selection_check(const struct audit_selection *selection)
{
    char item[KM_AUDIT_FIELD_MAX];

    for (const char *list = selection->operations; audit_take_item(&list, item);)
        if (!covers_any(item, requests) && !covers_any(item, events))
            return fail_operation(item);

    for (const char *list = selection->roles; audit_take_item(&list, item);)
        if (!covers_any(item, roles))
            return KM_LOG_FAILURE(
                false,
                "unknown role '%s'; use client, officer, operator, auditor, server or system",
                item);

    return true;
}

bool audit_has_operation(const json_t *record, const char *list)
{
    char operation[KM_AUDIT_FIELD_MAX];

    return covers(list, km_audit_field_text(record, "op", operation, sizeof(operation)));
}

static bool is_one_of(const char *name, const char *const *names)
{
    while (*names && strcmp(*names, name) != 0)
        names++;
    return *names != NULL;
}

bool audit_is_event(const json_t *record)
{
    const char *operation = km_json_text(record, "op");

    return strcmp(km_json_text(record, "identity"), "system") == 0 ||
           (is_one_of(operation, events) && !is_one_of(operation, requests));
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

bool audit_selection_has_version(const struct audit_selection *selection, const json_t *record,
                                 const json_t *object)
{
    uint32_t version = audit_version_of(selection->versions, record, object);

    return version == selection->version || (version == 0 && audit_has_operation(record, USES));
}

static bool has_version(const struct audit_selection *selection, const json_t *record)
{
    const json_t *objects = json_object_get(record, "objects");

    for (size_t i = 0; i < json_array_size(objects); i++)
        if (km_audit_has_key(json_array_get(objects, i), selection->keys) &&
            audit_selection_has_version(selection, record, json_array_get(objects, i)))
            return true;

    return km_audit_erases_key(record, selection->keys);
}

static bool is_selected(const struct audit_selection *selection, const json_t *record)
{
    char who[KM_AUDIT_FIELD_MAX];

    /* A server's records about its log have no identity. */
    if (km_audit_field_who(record, who)[0] == '\0')
        strcpy(who, "system");
    if (selection->roles && strcmp(who, "*") != 0 && !covers(selection->roles, who))
        return false;

    if (selection->version != 0 && !has_version(selection, record))
        return false;

    /* A derivation is a change only if it stores its key, which takes a session. */
    if (selection->wants_changes && audit_has_operation(record, NOT_CHANGES) &&
        !(audit_has_operation(record, "key") && json_object_get(record, "session")))
        return false;

    return !selection->operations || audit_has_operation(record, selection->operations) ||
           has_action(record, selection->operations) ||
           (audit_has_operation(record, "*") && covers_any(selection->operations, requests));
}

const struct audit_record *audit_selection_next(const struct audit_selection *selection,
                                                struct audit_merge *merge)
{
    if (!selection->operations && !selection->roles && !selection->wants_changes &&
        selection->version == 0)
        return audit_merge_next(merge);

    for (const struct audit_record *record; (record = audit_merge_next(merge));) {
        json_auto_t *members = km_audit_fields_parse(record->line, record->len);

        if (!members || is_selected(selection, members))
            return record;
    }

    return NULL;
}
