/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks the operations and roles of a search, and selects records by version. One that might match
 * is selected: a malformed record, and the use of an unknown version. test_audit_questions.py
 * compares the list of events with the server's source.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/filter.h"
#include "common/util/log.h"

#include <string.h>

#define USES "use,wrap,unwrap,derive,encapsulate,decapsulate,export"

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

static bool fail_operation(const char *typed)
{
    for (const char *const *name = km_audit_requests; *name; name++)
        if (km_is_typo_of(typed, strlen(typed), *name))
            return KM_LOG_FAILURE(false, "unknown operation '%s'" KM_REMEDY "did you mean %s?",
                                  typed, *name);

    return KM_LOG_FAILURE(false,
                          "unknown operation '%s'" KM_REMEDY
                          "give a name such as key.rotate, key or sign, as the records have it",
                          typed);
}

bool audit_check_lists(const char *operations, const char *role_list)
{
    char item[KM_AUDIT_FIELD_MAX];

    if (strlen(operations ? operations : "") > KM_AUDIT_FILTER_LIST_MAX ||
        strlen(role_list ? role_list : "") > KM_AUDIT_FILTER_LIST_MAX)
        return KM_LOG_FAILURE(false, "the list of operations or roles is too long" KM_REMEDY
                                     "name each once");

    for (const char *list = operations; km_audit_take_item(&list, item);)
        if (!km_audit_covers_any(item, km_audit_requests) && !km_audit_covers_any(item, events))
            return fail_operation(item);

    for (const char *list = role_list; km_audit_take_item(&list, item);)
        if (!km_audit_covers_any(item, roles))
            return KM_LOG_FAILURE(false,
                                  "unknown role '%s'" KM_REMEDY
                                  "use client, officer, operator, auditor, server or system",
                                  item);

    return true;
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
           (is_one_of(operation, events) && !is_one_of(operation, km_audit_requests));
}

bool audit_selection_has_version(const struct audit_selection *selection, const json_t *record,
                                 const json_t *object)
{
    uint32_t version = audit_version_of(selection->versions, record, object);

    return version == selection->version || (version == 0 && km_audit_has_operation(record, USES));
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

const struct audit_record *audit_selection_next(const struct audit_selection *selection,
                                                struct audit_merge *merge)
{
    if (selection->version == 0)
        return audit_merge_next(merge);

    for (const struct audit_record *record; (record = audit_merge_next(merge));) {
        json_auto_t *members = km_audit_fields_parse(record->line, record->len);

        if (!members || has_version(selection, members))
            return record;
    }

    return NULL;
}
