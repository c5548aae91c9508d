/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads pages and applies filters. A record's hash is verified whether or not the filter selects
 * it, so that editing a record does not hide it from a search: it leaves a gap.
 */
#include "config.h"

#include "common/audit/page.h"

#include "common/audit/fields.h"
#include "common/audit/reader.h"
#include "common/audit/text.h"
#include "common/util/clock.h"
#include "common/util/try.h"

#include <string.h>

#define PAGE_MS 500

/* A record gets its time before its place in the log, so neighbors can be out of order. */
#define DISORDER_MS 60000

/* --- filters --- */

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

    return !filter->is_denied || km_audit_is_denial(record);
}

/* Rules out most records without parsing them. An identity's name needs no escapes. */
static bool may_have_identity(const struct km_audit_record *record, const Kmw__AuditFilter *filter)
{
    for (size_t i = 0; i < filter->n_identities; i++) {
        const char *slash = strrchr(filter->identities[i], '/');
        const char *name = slash ? slash + 1 : filter->identities[i];

        if (memmem(record->line, record->len, name, strlen(name)))
            return true;
    }

    return filter->n_identities == 0;
}

static bool is_selected(const struct km_audit_record *record, uint64_t time_ms,
                        const Kmw__AuditFilter *filter)
{
    if (time_ms < filter->since_ms || (filter->until_ms != 0 && time_ms >= filter->until_ms))
        return false;
    if (!may_have_identity(record, filter))
        return false;
    if (filter->n_identities == 0 && filter->n_keys == 0 && filter->token[0] == '\0' &&
        filter->request[0] == '\0' && filter->workload[0] == '\0' && !filter->is_denied &&
        !filter->would_deny)
        return true;

    /* A record that cannot be parsed is not hidden. */
    json_auto_t *members = km_audit_fields_parse(record->line, record->len);
    return !members || has_members(members, filter);
}

/* --- pages --- */

/* Returns the next valid record that is not before `from`. */
static enum km_err next_record(struct km_audit_reader *reader, uint64_t server, uint64_t from,
                               struct km_audit_record *ret, struct km_audit_link *ret_link,
                               struct km_error *error)
{
    for (;;) {
        enum km_err err = km_audit_reader_next(reader, ret, error);
        if (err == KM_ERR_CORRUPT)
            continue;
        if (err)
            return err;

        if (km_audit_line_parse(ret->line, ret->len, ret_link, NULL) == KM_OK &&
            ret_link->server == server && ret_link->self.sequence >= from)
            return KM_OK;
    }
}

static enum km_err fill_page(struct km_audit_reader *reader, const Kmw__AuditRead *request,
                             const Kmw__AuditFilter *filter, struct km_audit_page *page,
                             struct km_error *error)
{
    int64_t end_ms = km_now_ms() + PAGE_MS;
    struct km_audit_record record;
    struct km_audit_link link;
    struct km_audit_chain chain;

    enum km_err err = next_record(reader, request->server, request->from, &record, &link, error);
    if (err || link.self.sequence > request->to)
        return err;

    /* If this record is older than the filter allows, so are all earlier ones. The client need not
     * be told that they are absent. */
    page->first =
        link.time_ms + DISORDER_MS < filter->since_ms ? request->from : link.self.sequence;
    page->previous = link.previous;
    page->predecessor = km_audit_predecessor(record.line, record.len);

    do {
        if (filter->until_ms != 0 && link.time_ms > filter->until_ms + DISORDER_MS) {
            page->last = request->to;
            return KM_OK;
        }

        if (is_selected(&record, link.time_ms, filter)) {
            memcpy(page->lines + page->len, record.line, record.len);
            page->len += record.len;
        }

        chain = link.self;
        page->last = chain.sequence;
        if (page->last == request->to || page->len > KM_AUDIT_PAGE_MAX - KM_AUDIT_LINE_MAX ||
            km_now_ms() >= end_ms)
            return KM_OK;

        err = next_record(reader, request->server, page->last + 1, &record, &link, error);
    } while (!err && km_audit_chain_equal(&link.previous, &chain));

    return err;
}

enum km_err km_audit_page_read(const char *dir, const Kmw__AuditRead *request,
                               struct km_audit_page *page, struct km_error *error)
{
    static const Kmw__AuditFilter everything = KMW__AUDIT_FILTER__INIT;
    const Kmw__AuditFilter *filter = request->filter ? request->filter : &everything;
    uint64_t start = km_audit_find_time(dir, filter->since_ms);
    KM_CLEANUP(km_audit_reader_closep) struct km_audit_reader *reader = NULL;

    *page = (struct km_audit_page){.lines = page->lines};
    if (start < request->from || start > request->to)
        start = request->from;

    enum km_err err = km_audit_reader_open(dir, start, &reader, error);
    if (!err)
        err = fill_page(reader, request, filter, page, error);
    return err == KM_ERR_NOT_FOUND ? KM_OK : err;
}
