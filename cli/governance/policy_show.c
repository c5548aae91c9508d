/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy show and history. Main thread.
 */
#include "cli/core/diff.h"
#include "cli/governance/policy_base.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <inttypes.h>
#include <string.h>

const Kmw__PolicyReply *policy_fetch(unsigned version)
{
    Kmw__PolicyGet get = KMW__POLICY_GET__INIT;

    get.has_version = version <= POLICY_VERSION_MAX;
    get.version = get.has_version ? version : 0;
    get.is_report_only = version == POLICY_REPORT_ONLY;
    return cluster_call_or_exit(&get.base)->policy;
}

enum cli_exit cli_policy_show(void)
{
    unsigned version = POLICY_IN_FORCE;
    bool is_report_only = false;
    const struct km_option options[] = {
        {"version", KM_OPT_NUMBER, &version, "N",
         .help = "an earlier version; 0 is the starter policy", .max = POLICY_VERSION_MAX},
        {"report-only", KM_OPT_FLAG, &is_report_only, NULL,
         .help = "the policy in report-only mode"},
        {0},
    };

    cli_parse(
        options,
        "The output is the file that was applied, with its comments. For the policy in force, a "
        "comment names its version, by which `keymoot policy apply` recognizes a stale file.",
        ">policy.yaml");
    if (is_report_only && version != POLICY_IN_FORCE)
        return KM_LOG_FAILURE(CLI_USAGE, "give either --version or --report-only");

    const Kmw__PolicyReply *policy = policy_fetch(is_report_only ? POLICY_REPORT_ONLY : version);
    km_result_set("version_in_force=%" PRIu64, policy->version);

    KM_CLEANUP(km_freep) char *text = NULL;
    if (version == POLICY_IN_FORCE && !is_report_only && !cli_options.is_json)
        text = policy_text_with_base(policy);

    cli_print_document("policy", text ? km_text_bytes(text) : policy->text);
    return CLI_OK;
}

static void add_row(struct cli_table *table, const Kmw__PolicyVersion *version, const char *state)
{
    char hash[KM_HEX_SIZE(32)];

    if (strcmp(state, "report-only") == 0)
        cli_table_cell(table, "%s", "");
    else
        cli_table_number(table, (json_int_t)version->version);
    cli_table_cell(table, "%s", state);
    cli_table_time(table, version->time_ms);
    cli_table_cell(table, "%s", version->author);
    km_hex_encode(version->sha256.data, version->sha256.len, hash, sizeof(hash));
    cli_table_cell(table, "%.*s", cli_options.is_json ? 64 /* all digits */ : 12, hash);
    cli_table_cell(table, "%s", version->comment);
}

enum cli_exit cli_policy_history(void)
{
    static const struct cli_column columns[] = {
        {"VERSION", "version"},
        {"STATE", "state"},
        {"APPLIED", "applied"},
        {"BY", "author"},
        {"SHA-256", "sha256"},
        {"COMMENT", "comment"},
        {0},
    };

    cli_parse(NULL /* options */,
              "The cluster keeps the last 64 versions. The audit log has the SHA-256 of each one.",
              "--json");

    const Kmw__PolicyReply *policy = policy_fetch(POLICY_IN_FORCE);
    struct cli_table *table = cli_table_new("policies", columns, cli_options.is_json);
    Kmw__PolicyVersion starter = KMW__POLICY_VERSION__INIT;

    starter.comment = "starter policy";
    add_row(table, &starter, policy->version == 0 ? "in force" : "replaced");

    for (size_t i = 0; i < policy->n_history; i++) {
        bool is_in_force = policy->history[i]->version == policy->version;

        add_row(table, policy->history[i], is_in_force ? "in force" : "replaced");
    }

    if (policy->report_only)
        add_row(table, policy->report_only, "report-only");

    cli_table_print(table);
    cli_table_free(table);
    return CLI_OK;
}
