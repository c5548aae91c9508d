/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit search: prints or summarizes the records that match a filter, which the servers
 * apply. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/audit/fields.h"
#include "common/audit/filter.h"
#include "common/policy/syntax.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "libclient/name_form.h"

#include <stdlib.h>
#include <string.h>

struct question {
    struct audit_cluster cluster;
    Kmw__AuditFilter filter;
    struct audit_selection selection;
    const char *key;
    bool is_summary;
    bool omits_others;

    struct audit_key_name name; /* of `key` */
    char uri_label[KM_QUOTED_SIZE];
    char uri_id[KM_HEX_SIZE(KEY_ID_MAX)];
    char uri_token[KM_LISTED_LABEL_MAX + 1];
};

/* --- answering --- */

/* Returns false if there are none. */
static bool print_matches(struct question *question)
{
    KM_CLEANUP(audit_merge_fini)
    struct audit_merge merge = audit_merge_of(&question->cluster, &question->filter);
    const struct audit_record *record;
    bool has_matches = false;

    while (!ferror(km_result_stream()) &&
           (record = audit_selection_next(&question->selection, &merge))) {
        audit_print(record, cli_options.is_json);
        has_matches = true;
    }

    return has_matches;
}

/* Checks only the first id of --objects, because each check can read the whole log. */
static enum cli_exit check_objects(struct question *question, json_t *versions)
{
    if (question->key || question->filter.n_keys == 0)
        return CLI_OK;
    return audit_select_key(&question->cluster,
                            &(struct audit_key_name){.text = question->filter.keys[0]},
                            0 /* version */, &question->filter, versions);
}

static enum cli_exit answer(struct question *question)
{
    struct audit_cluster *cluster = &question->cluster;
    Kmw__AuditFilter *filter = &question->filter;
    json_auto_t *versions = json_object();
    json_auto_t *summary = NULL;
    bool has_matches;

    question->selection.keys = filter;
    question->selection.versions = versions;

    KM_TRY(audit_cluster_open(cluster));
    if (question->key)
        KM_TRY(audit_select_key(cluster, &question->name, question->selection.version, filter,
                                versions));

    if (question->is_summary)
        summary = audit_summarize(cluster, filter, &question->selection,
                                  question->key && !question->omits_others, &has_matches);
    else
        has_matches = print_matches(question);

    /* An empty list would say that they did nothing else. */
    if (question->omits_others)
        json_object_del(summary, "others");

    /* This comes last, because a server can fail during the search. */
    audit_check_coverage(cluster, filter->since_ms, filter->until_ms);
    if (!has_matches) {
        KM_TRY(audit_check_names(cluster, filter));
        KM_TRY(check_objects(question, versions));
    }

    if (summary && cli_options.is_json) {
        km_result_merge(KM_TAKE(summary));
        cli_json_print(json_pack("{s:o}", "coverage_gaps",
                                 cluster->gaps ? json_incref(cluster->gaps) : json_array()));
    } else if (summary && !has_matches) {
        puts(cluster->gaps ? "no stored record matches, but the log may not cover the whole period"
                           : "no records match");
    }

    return CLI_OK;
}

/* --- options --- */

/* Sets question->name. A URI also gives the token. */
static void read_uri(struct question *question)
{
    struct key_uri uri;

    question->name.text = question->key;
    if (!question->key || !key_uri_parse(question->key, &uri))
        return;

    if (uri.label_len > 0)
        question->name.label =
            km_label_escape(km_bytes(uri.label, uri.label_len), question->uri_label);
    if (uri.id_len > 0)
        question->name.cka_id =
            km_hex_encode(uri.id, uri.id_len, question->uri_id, sizeof(question->uri_id));
    if (question->filter.token[0] == '\0')
        question->filter.token = memcpy(question->uri_token, uri.token, uri.token_len);
}

/* Returns false unless `list` has ids that fit into the filter. */
static bool add_objects(Kmw__AuditFilter *filter, const char *list)
{
    uint8_t bytes[AUDIT_ID_LEN];

    for (char id[KM_AUDIT_FIELD_MAX]; km_audit_take_item(&list, id);)
        if (strlen(id) != 2 * AUDIT_ID_LEN || !km_hex_decode(id, bytes, sizeof(bytes)) ||
            !audit_values_add(filter->keys, &filter->n_keys,
                              audit_id_text(km_bytes(bytes, sizeof(bytes)), id)))
            return false;
    return true;
}

static bool is_request_id(const char *text)
{
    const size_t len = 2 * sizeof(uint64_t);

    return strlen(text) == len && strspn(text, "0123456789abcdef") == len;
}

enum cli_exit cli_audit_search(void)
{
    struct question question = {.filter = KMW__AUDIT_FILTER__INIT};
    Kmw__AuditFilter *filter = &question.filter;
    struct audit_selection *selection = &question.selection;
    char *keys[KM_AUDIT_FILTER_VALUES_MAX] = {NULL};
    char *identity = NULL;
    enum km_role role;
    const char *objects = NULL;
    const char *since = NULL;
    const char *until = NULL;
    const char *operations = NULL;
    const char *roles = NULL;
    bool wants_changes = false;
    bool skips_repeats = false;
    bool is_denied = false;
    bool would_deny = false;
    const struct km_option options[] = {
        {"key", KM_OPT_TEXT, &question.key, "KEY",
         .help = "a key or secret: its label, its certificate's label, id, object id, fingerprint "
                 "or URI"},
        {"version", KM_OPT_NUMBER, &selection->version, "N", .help = "only this version of --key",
         .min = 1, .max = INT32_MAX},
        {"objects", KM_OPT_TEXT, &objects, "LIST",
         .help = "exactly these object ids or fingerprints; faster than --key"},
        {"identity", KM_OPT_TEXT, &identity, "ROLE/NAME",
         .help = "the caller, or the gateway through which it came"},
        {"role", KM_OPT_TEXT, &roles, "LIST",
         .help = "the caller's role, such as officer,operator; or system"},
        {"operation", KM_OPT_TEXT, &operations, "LIST",
         .help = "such as key.rotate, or a part of a name: policy,destroy"},
        {"changes", KM_OPT_FLAG, &wants_changes, NULL,
         .help = "leave out reads, logins and uses of keys"},
        {"workload", KM_OPT_TEXT, &filter->workload, "NAME",
         .help = "a pod or job, such as shop/web-1, or issuer/NAME"},
        {"token", KM_OPT_TEXT, &filter->token, "TOKEN", .help = "a token's label or id"},
        {"request", KM_OPT_TEXT, &filter->request, "ID",
         .help = "a request id from an error or a log"},
        {"denied", KM_OPT_FLAG, &is_denied, NULL, .help = "only requests that were denied"},
        {"would-deny", KM_OPT_FLAG, &would_deny, NULL,
         .help = "only requests that the policy in report-only mode would have denied"},
        {"since", KM_OPT_TEXT, &since, "TIME", .help = "only records from this time on"},
        {"until", KM_OPT_TEXT, &until, "TIME", .help = "only records before this time"},
        {"skip-repeats", KM_OPT_FLAG, &skips_repeats, NULL,
         .help = "leave out most repeats of a successful request, and give their number"},
        {"summary", KM_OPT_FLAG, &question.is_summary, NULL, .help = "count the records instead"},
        {"no-others", KM_OPT_FLAG, &question.omits_others, NULL,
         .help = "with --summary, leave out what else the users of --key did"},
        {"json", KM_OPT_FLAG, &cli_options.is_json, NULL,
         .help = "print JSON lines, or the summary as JSON"},
        AUDIT_TIMEOUT_OPTION,
        {0},
    };

    cli_parse(
        options,
        "Prints the records of all servers that match all options. TIME is a date "
        "(2027-01-15, today, yesterday), a time (2027-01-15T18:00:00Z, 2027-01-15T19:00+01:00, "
        "now) or an age (30min, 7d). --key finds all versions of a key, also after its "
        "destruction, and its copies, what it did under other labels, and the deletion of its "
        "token.\n"
        "With --key, --summary shows who used the key, and what else they touched. A warning "
        "says if the log does not cover the period. The exit status is 3 if records are "
        "missing, and 9 if a name matches nothing.",
        "--context prod-auditor --key card-1 --since 7d --summary");
    if (!audit_parse_period(since, until, &filter->since_ms, &filter->until_ms) ||
        !audit_check_lists(operations, roles))
        return CLI_USAGE;
    if (identity && strcmp(identity, "system") != 0 && strcmp(identity, KM_ANONYMOUS) != 0 &&
        !km_parse_who(identity, &role))
        return KM_LOG_FAILURE(CLI_USAGE, "the identity must be ROLE/NAME, such as client/app");
    if (filter->request[0] != '\0' && !is_request_id(filter->request))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "the request id must be 16 lowercase hexadecimal digits, as in "
                              "\"(request 5be1c0de7a3f9104)\"");

    filter->operations = operations ? (char *)operations : filter->operations;
    filter->roles = roles ? (char *)roles : filter->roles;
    filter->wants_changes = wants_changes;
    filter->skips_repeats = skips_repeats || question.is_summary;
    filter->is_denied = is_denied;
    filter->would_deny = would_deny;
    filter->identities = &identity;
    filter->n_identities = identity != NULL;
    filter->keys = keys;
    if (selection->version != 0 && !question.key)
        return KM_LOG_FAILURE(CLI_USAGE, "--version needs --key");
    if (question.omits_others && !question.is_summary)
        return KM_LOG_FAILURE(CLI_USAGE, "--no-others needs --summary");
    if (objects && (question.key || !add_objects(filter, objects)))
        cli_exit(KM_LOG_FAILURE(CLI_USAGE,
                                "--objects takes up to %d ids of 32 hexadecimal digits, and "
                                "excludes --key",
                                KM_AUDIT_FILTER_VALUES_MAX));

    read_uri(&question);
    enum cli_exit code = answer(&question);

    /* A summary is one document, in which an error has a place. */
    if (code == CLI_NOT_FOUND && question.is_summary)
        km_result_close(code, "not_found");

    for (size_t i = 0; i < filter->n_keys; i++)
        free(keys[i]);
    return audit_cluster_close(&question.cluster, code);
}
