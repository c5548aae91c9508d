/* SPDX-License-Identifier: Apache-2.0
 *
 * Prints a record's most useful members, and parses the period of --since and --until. Clients
 * choose labels, so a value is quoted if it could be taken for further members.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/pkcs11/error_rv.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <string.h>

#define OBJECTS_MAX 4 /* that are printed */
#define KEPT_DESCRIPTION_SIZE 512

void audit_name_text(const json_t *object, const char *name, char *ret)
{
    size_t len = strlen(km_audit_field_text(object, name, ret, KM_AUDIT_FIELD_MAX));

    if (km_audit_field_is_shortened(object, name))
        snprintf(ret + len, KM_AUDIT_FIELD_MAX - len, KM_CUT_MARK);
}

/* Prints " NAME=VALUE", or " VALUE" if `name` is empty. */
static void print_value(FILE *out, const char *name, const char *value)
{
    const char *shown = km_is_printable(value) ? value : KM_LABEL_TEXT(km_text_bytes(value));
    const char *quote = strpbrk(shown, " =") ? "\"" : "";
    char quoted[KM_QUOTED_SIZE];

    if (value[0] == '\0')
        return;

    if (strchr(shown, '"')) {
        shown = km_shell_quote(shown, quoted);
        quote = "";
    }

    fprintf(out, " %.32s%s%s%s%s", KM_LABEL_TEXT(km_text_bytes(name)), name[0] != '\0' ? "=" : "",
            quote, shown, quote);
}

/* Prints the member `preferred` of `object` as `name`, or else the member `other`. */
static void print_member(FILE *out, const char *name, const json_t *object, const char *preferred,
                         const char *other)
{
    char text[KM_AUDIT_FIELD_MAX];

    audit_name_text(object, preferred, text);
    if (text[0] == '\0' && other)
        km_audit_field_text(object, other, text, sizeof(text));
    print_value(out, name, text);
}

static void print_objects(FILE *out, const json_t *objects)
{
    char role[KM_AUDIT_FIELD_MAX];

    for (size_t i = 0; i < json_array_size(objects) && i < OBJECTS_MAX; i++) {
        const json_t *object = json_array_get(objects, i);

        print_member(out, km_audit_field_text(object, "role", role, sizeof(role)), object, "label",
                     "id");
    }

    if (json_array_size(objects) > OBJECTS_MAX)
        fprintf(out, " objects=%zu", json_array_size(objects));
}

static void print_args(FILE *out, json_t *args)
{
    const char *name;
    json_t *value;
    char text[KM_AUDIT_FIELD_MAX];

    json_object_foreach(args, name, value)
    {
        if (json_is_number(value))
            snprintf(text, sizeof(text), "%.0f", json_number_value(value));
        else
            km_audit_field_text(args, name, text, sizeof(text));
        print_value(out, name, text);
    }
}

static void print_outcome(FILE *out, const json_t *record)
{
    uint64_t rv = km_audit_field_number(record, "rv");
    char text[KM_AUDIT_FIELD_MAX];

    km_audit_field_text(record, "outcome", text, sizeof(text));
    if (km_audit_is_denial(record))
        strcpy(text, "denied");
    else if (strcmp(text, "answer") == 0)
        strcpy(text, rv == CKR_OK ? "ok" : "failed");
    print_value(out, "", text);

    if (rv != CKR_OK)
        print_value(out, "rv", KM_RV_NAME(rv));

    if (km_audit_field_number(record, "count") > 0)
        fprintf(out, " count=%" PRIu64, km_audit_field_number(record, "count"));
}

/* A single action follows from the operation's name, and is left out. */
static void print_actions(FILE *out, const json_t *members)
{
    char text[KM_AUDIT_FIELD_MAX];

    if (strchr(km_audit_field_text(members, "actions", text, sizeof(text)), ' '))
        print_value(out, "actions", text);
}

/* Returns the part of a record's line that follows its number. The caller frees it. */
static char *describe(const struct audit_record *record)
{
    json_auto_t *members = km_audit_fields_parse(record->line, record->len);
    char who[KM_AUDIT_FIELD_MAX];
    char *text = NULL;
    size_t len = 0;
    FILE *out = open_memstream(&text, &len);

    km_check_allocation(out != NULL);
    km_audit_field_who(members, who);
    print_value(out, "", who[0] != '\0' ? who : "-");
    print_member(out, "", members, "op", NULL);
    print_outcome(out, members);
    print_member(out, "from", members, "address", NULL);
    print_member(out, "workload", members, "workload", NULL);
    print_member(out, "via", members, "gateway", NULL);
    print_member(out, "token", members, "token_label", "token");
    print_objects(out, json_object_get(members, "objects"));
    print_args(out, json_object_get(members, "args"));
    print_actions(out, members);
    print_member(out, "rule", members, "rule", NULL);
    print_member(out, "would-deny", members, "would_deny", NULL);
    print_member(out, "reason", members, "reason", NULL);
    print_member(out, "request", members, "request", NULL);
    fputs(members ? "" : " malformed", out);
    km_check_allocation(fclose(out) == 0);

    return text;
}

/* As `describe`, but parses only the first of a record's repeats. Their descriptions differ only in
 * the request with which they end. */
static char *describe_repeat(const struct audit_record *record)
{
    static struct km_audit_repeats descriptions = {.value_size = KEPT_DESCRIPTION_SIZE};
    const char *request = km_audit_find_request(record->line, record->len);

    if (!request)
        return describe(record);

    char *kept = km_audit_repeats_find(&descriptions, record->line, record->len);
    km_check_allocation(kept != NULL);

    char *text = kept[0] != '\0' ? strdup(kept) : describe(record);
    km_check_allocation(text != NULL);

    size_t len = strlen(text);
    if (kept[0] != '\0')
        memcpy(text + len - KM_AUDIT_REQUEST_LEN, request, KM_AUDIT_REQUEST_LEN);
    else if (len > KM_AUDIT_REQUEST_LEN && len < KEPT_DESCRIPTION_SIZE &&
             memcmp(text + len - KM_AUDIT_REQUEST_LEN, request, KM_AUDIT_REQUEST_LEN) == 0)
        strcpy(kept, text);
    return text;
}

static void print_json(const struct audit_record *record)
{
    FILE *out = km_result_stream();

    fputc('{', out);
    if (record->skipped > 0)
        fprintf(out, "\"skipped\":%" PRIu64 ",\"skipped_since_ms\":%" PRIu64 ",", record->skipped,
                record->earliest_ms);
    fwrite(record->line + 1, 1, record->len - 1, out);
}

void audit_print(const struct audit_record *record, bool is_json)
{
    char time[KM_UTC_TEXT_MAX];
    char skipped[32] = "";

    if (is_json) {
        print_json(record);
        return;
    }

    KM_CLEANUP(km_freep) char *text = describe_repeat(record);

    if (record->skipped > 0)
        snprintf(skipped, sizeof(skipped), " skipped=%" PRIu64, record->skipped);
    km_print_hanging(stdout, 4, "%s %" PRIu64 ":%" PRIu64 "%s%s\n",
                     km_utc_format(record->link.time_ms, time), record->link.server,
                     record->link.self.sequence, text, skipped);
}

void audit_add_number(struct cli_table *table, uint64_t number)
{
    if (number != 0)
        cli_table_number(table, (json_int_t)number);
    else
        cli_table_cell(table, "%s", "");
}

bool audit_parse_period(const char *since, const char *until, uint64_t *ret_since_ms,
                        uint64_t *ret_until_ms)
{
    if (!cli_parse_time("since", since, ret_since_ms) ||
        !cli_parse_time("until", until, ret_until_ms))
        return false;
    if (until && *ret_until_ms <= *ret_since_ms)
        return KM_LOG_FAILURE(false, "the end of the period must be later than its start" KM_REMEDY
                                     "for one day, search since yesterday until today");
    return true;
}
