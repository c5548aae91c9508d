/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit search: prints or summarizes the records that match a filter, which the servers
 * apply. Main thread.
 */
#include "cli/audit_summary.h"
#include "cli/audit_text.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "server/audit/audit_fields.h"
#include "server/audit/audit_page.h"
#include "server/policy/syntax.h"

#include <stdlib.h>
#include <string.h>

#define ID_LEN 16

static bool is_id(const char *text)
{
    return strlen(text) == 2 * ID_LEN && strspn(text, "0123456789abcdef") == 2 * ID_LEN;
}

/* Adds the id of every key that has the label in some record, so that renaming a key does not hide
 * its uses. */
static void add_ids_of_label(struct audit_cluster *cluster, Kmw__AuditFilter *filter)
{
    Kmw__AuditFilter by_label = KMW__AUDIT_FILTER__INIT;
    char id[KM_HEX_SIZE(ID_LEN)];
    bool has_room = true;

    by_label.keys = filter->keys;
    by_label.n_keys = 1;
    by_label.token = filter->token;
    by_label.since_ms = filter->since_ms;
    by_label.until_ms = filter->until_ms;

    struct audit_merge merge = audit_merge_of(cluster, &by_label);
    for (size_t i = 0; i < merge.n; i++)
        merge.streams[i].is_quiet = true;

    for (const struct audit_record *record; has_room && (record = audit_merge_next(&merge));) {
        json_t *members = km_audit_fields_parse(record->line, record->len);
        const json_t *objects = json_object_get(members, "objects");

        for (size_t i = 0; i < json_array_size(objects); i++) {
            const json_t *object = json_array_get(objects, i);

            if (km_audit_has_key(object, &by_label))
                has_room &= audit_values_add(filter->keys, &filter->n_keys,
                                             km_audit_field_text(object, "id", id, sizeof(id)));
        }

        json_decref(members);
    }

    if (!has_room)
        km_log(KM_LOG_WARN, "too many keys have this label; uses under other labels may be missed");
    audit_merge_fini(&merge);
}

static void print_matches(struct audit_cluster *cluster, Kmw__AuditFilter *filter, bool is_json)
{
    struct audit_merge merge = audit_merge_of(cluster, filter);
    const struct audit_record *record;

    while (!ferror(stdout) && (record = audit_merge_next(&merge)))
        audit_print(record, is_json);
    audit_merge_fini(&merge);
}

enum cli_exit cli_audit_search(const struct cli_command *self, int argc, char **argv)
{
    struct audit_cluster cluster = {0};
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    char *keys[KM_AUDIT_FILTER_VALUES_MAX];
    char *identity = NULL;
    enum km_role role;
    const char *key = NULL;
    const char *since = NULL;
    const char *until = NULL;
    bool is_denied = false;
    bool would_deny = false;
    bool is_summary = false;
    bool is_json = false;
    const struct km_option options[] = {
        {"key", KM_OPT_TEXT, &key, "KEY", .help = "a key's label or object id"},
        {"identity", KM_OPT_TEXT, &identity, "ROLE/NAME", .help = "the caller"},
        {"token", KM_OPT_TEXT, &filter.token, "TOKEN", .help = "a token's label or id"},
        {"request", KM_OPT_TEXT, &filter.request, "ID", .help = "a request id from a client's log"},
        {"denied", KM_OPT_FLAG, &is_denied, NULL, .help = "only requests that were denied"},
        {"would-deny", KM_OPT_FLAG, &would_deny, NULL,
         .help = "only requests that the policy in report-only mode would have denied"},
        {"since", KM_OPT_TEXT, &since, "TIME", .help = "only records from this time on"},
        {"until", KM_OPT_TEXT, &until, "TIME", .help = "only records before this time"},
        {"summary", KM_OPT_FLAG, &is_summary, NULL, .help = "count the records instead"},
        {"json", KM_OPT_FLAG, &is_json, NULL, .help = "print JSON lines, or the summary as JSON"},
        AUDIT_CLUSTER_OPTIONS(&cluster),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Prints the records of all servers that match all options. TIME is a date (2027-01-15), a "
        "UTC time (2027-01-15T18:00:00Z) or an age (30m, 7d). A label also finds what a key did "
        "under other labels.\n"
        "With --key, --summary shows who used the key, and what else they touched. The exit status "
        "is 3 if records are missing.",
        "--config auditor.conf --key card-1 --since 7d --summary",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;
    if (!audit_parse_time("since", since, &filter.since_ms) ||
        !audit_parse_time("until", until, &filter.until_ms))
        return CLI_USAGE;
    if (identity && strcmp(identity, "system") != 0 && !km_parse_who(identity, &role))
        return KM_LOG_FAILURE(CLI_USAGE, "--identity must be ROLE/NAME, such as client/app");

    filter.is_denied = is_denied;
    filter.would_deny = would_deny;
    filter.identities = &identity;
    filter.n_identities = identity != NULL;
    filter.keys = keys;
    if (key)
        audit_values_add(keys, &filter.n_keys, key);

    code = audit_cluster_open(&cluster);
    if (code == CLI_OK && key && !is_id(key))
        add_ids_of_label(&cluster, &filter);

    if (code == CLI_OK && is_summary)
        audit_summarize(&cluster, &filter, is_json);
    else if (code == CLI_OK)
        print_matches(&cluster, &filter, is_json);

    for (size_t i = 0; i < filter.n_keys; i++)
        free(keys[i]);
    return audit_cluster_close(&cluster, code);
}
