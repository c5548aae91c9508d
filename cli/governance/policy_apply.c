/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot policy apply and rollback. A change names the version that it replaces, so it fails if
 * the policy has changed since its differences were shown. Main thread.
 */
#include "cli/core/diff.h"
#include "cli/governance/policy_base.h"
#include "cli/governance/policy_usage.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"

#include <inttypes.h>
#include <string.h>

/* The state of one command. */
struct change {
    const char *comment;
    unsigned replaces; /* POLICY_IN_FORCE: not given */
    bool is_report_only;
    bool is_rollback;
    bool skips_impact;
    const char *since;
    uint64_t since_ms;
    unsigned base; /* the version that the author of the file has seen */

    const Kmw__PolicyReply *in_force;
};

/* clang-format off */
#define COMMENT_OPTION(change) \
    {"comment", KM_OPT_TEXT, &(change)->comment, "TEXT", .help = "a note for the history"}
#define IMPACT_OPTIONS(change) \
    {"since", KM_OPT_TEXT, &(change)->since, "TIME", \
     .help = "look for losses in all audit records from this date or age on"}, \
    {"no-impact", KM_OPT_FLAG, &(change)->skips_impact, NULL, \
     .help = "do not show who would lose access"}
/* clang-format on */

/* The servers refuse such a policy, and name the better cause. */
static bool is_for_other_cluster(const struct km_policy *policy)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    return policy->cluster && cluster_read_conf(cli_options.config, &conf) == CLI_OK &&
           strcmp(policy->cluster, conf.cluster) != 0;
}

/* Shows what the change takes away, and refuses a stale file. */
static enum cli_exit compare(const struct change *change, const char *name,
                             const struct km_policy *proposed)
{
    KM_CLEANUP(policy_freep) struct km_policy *in_force = NULL;

    /* A change may be the remedy for a policy that cannot be loaded. */
    if (policy_load("the policy in force", change->in_force->text, &in_force) != CLI_OK)
        return CLI_OK;

    const struct km_policy_change policies = {in_force, proposed, .now_ms = km_utc_ms()};

    if (!change->is_rollback && !is_for_other_cluster(proposed))
        KM_TRY(policy_check_base(name, policies, change->base, change->in_force->version));

    /* No failure from here on may stop a change, which could be the remedy for it. */
    bool is_weaker = policy_print_weakening(policies);
    if (!change->skips_impact &&
        policy_print_impact(in_force, proposed, change->since_ms, is_weaker) &&
        !change->is_rollback)
        km_print(stderr,
                 "An officer can try the policy without denying anything: `keymoot policy apply "
                 "--report-only FILE`.\n");
    return CLI_OK;
}

static void send_change(const struct change *change, ProtobufCBinaryData text)
{
    Kmw__PolicyApply apply = KMW__POLICY_APPLY__INIT;

    apply.text = text;
    apply.expect_version = change->in_force->version;
    apply.is_report_only = change->is_report_only;
    if (change->comment)
        apply.comment = (char *)change->comment;

    cluster_change_or_exit(NULL /* token */, &apply.base);
}

static bool is_in_report_only_mode(const Kmw__PolicyReply *in_force, ProtobufCBinaryData text)
{
    uint8_t hash[KM_SHA256_LEN];

    km_sha256(text.data, text.len, hash);
    return in_force->report_only &&
           km_bytes_equal(in_force->report_only->sha256, km_bytes(hash, sizeof(hash)));
}

static enum cli_exit apply_text(const struct change *change, struct cli_text text)
{
    KM_CLEANUP(policy_freep) struct km_policy *policy = NULL;
    uint64_t version = change->in_force->version;
    KM_CLEANUP(km_freep) char *shown = policy_text_with_base(change->in_force);
    bool is_in_force = km_bytes_equal(km_text_bytes(shown), text.data) ||
                       (text.data.len > 0 && km_bytes_equal(change->in_force->text, text.data));
    char old_name[48];

    km_result_set("version=%" PRIu64 " changed=%d report_only=%d", version, !is_in_force,
                  change->is_report_only);
    if (is_in_force) {
        printf("This policy is already in force, as version %" PRIu64 ".\n", version);
        return CLI_OK;
    }

    if (change->is_report_only && is_in_report_only_mode(change->in_force, text.data)) {
        km_result_set("changed=%d", false);
        printf("This policy is already in report-only mode.\n");
        return CLI_OK;
    }

    if (change->replaces != POLICY_IN_FORCE && change->replaces != version)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "version %" PRIu64
                              " of the policy is in force, not version %u" KM_REMEDY
                              "see what has changed with --dry-run instead of --replaces",
                              version, change->replaces);

    snprintf(old_name, sizeof(old_name), "version %" PRIu64 " (in force)", version);
    KM_TRY(cli_print_diff((struct cli_text){old_name, change->in_force->text}, text));

    /* Print the warnings last, so that a long list of differences does not hide them. */
    fflush(stdout);
    KM_TRY(policy_parse(text.name, text.data.data, text.data.len, &policy));
    policy_warn(text.name, policy);
    KM_TRY(policy_check_tokens(text.name, policy));
    if (!change->is_report_only)
        KM_TRY(compare(change, text.name, policy));

    cli_options.confirm.yes |= change->is_report_only; /* such a policy denies nothing */
    cluster_confirm_or_exit("Apply this policy?");

    send_change(change, text.data);

    km_result_set("version=%" PRIu64, change->is_report_only ? version : version + 1);
    if (change->is_report_only)
        printf("The policy is in report-only mode, and version %" PRIu64 " stays in force.\n"
               "`keymoot audit search --would-deny` lists the requests that it would deny.\n",
               version);
    else
        printf("Version %" PRIu64 " of the policy is in force on all servers.\n", version + 1);
    return CLI_OK;
}

enum cli_exit cli_policy_apply(void)
{
    struct change change = {.replaces = POLICY_IN_FORCE};
    const char *path = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &path, "FILE", .help = "policy file", .is_required = true},
        {"report-only", KM_OPT_FLAG, &change.is_report_only, NULL,
         .help = "keep the policy in force, and audit what this one would deny"},
        {"replaces", KM_OPT_NUMBER, &change.replaces, "VERSION",
         .help = "the version in force, if the file is meant to undo its changes",
         .max = POLICY_VERSION_MAX},
        COMMENT_OPTION(&change),
        IMPACT_OPTIONS(&change),
        {0},
    };

    cli_parse(options,
              "The command requires an officer certificate. It shows the differences and who would "
              "lose access, asks for confirmation, and returns when no server uses the old policy "
              "any more. If the change needs approval, repeat the command once it has been "
              "approved.\n"
              "A file that removes or weakens a protection, such as a forbid rule, must come from "
              "a `keymoot policy show` that had this protection. Otherwise it needs --replaces.",
              "policy.yaml --comment 'add the payments team'");
    if (!cli_parse_time("since", change.since, &change.since_ms))
        return CLI_USAGE;

    KM_CLEANUP(km_freep) uint8_t *data = NULL;
    size_t len = 0;

    KM_TRY(policy_file_read(path, &data, &len));
    KM_TRY(policy_check_text(path, data, len));
    change.in_force = policy_fetch(POLICY_IN_FORCE);
    change.base = policy_find_base((const char *)data, change.in_force);
    if (change.replaces != POLICY_IN_FORCE)
        change.base = change.replaces;

    return apply_text(&change, (struct cli_text){path, km_bytes(data, len)});
}

static enum cli_exit end_report_only(const struct change *change)
{
    km_result_set("version=%" PRIu64 " changed=%d report_only=%d", change->in_force->version,
                  change->in_force->report_only != NULL, false);
    if (!change->in_force->report_only) {
        puts("No policy is in report-only mode.");
        return CLI_OK;
    }

    cli_options.confirm.yes = true;
    cluster_confirm_or_exit("End report-only mode?");

    send_change(change, (ProtobufCBinaryData){0});
    puts("Report-only mode has ended.");
    return CLI_OK;
}

enum cli_exit cli_policy_rollback(void)
{
    struct change change = {.replaces = POLICY_IN_FORCE, .is_rollback = true};
    unsigned version = POLICY_IN_FORCE;
    const struct km_option options[] = {
        {NULL, KM_OPT_NUMBER, &version, "VERSION", .help = "version to return to",
         .max = POLICY_VERSION_MAX},
        {"report-only", KM_OPT_FLAG, &change.is_report_only, NULL,
         .help = "instead, remove the policy that is in report-only mode"},
        COMMENT_OPTION(&change),
        IMPACT_OPTIONS(&change),
        {0},
    };

    cli_parse(options,
              "The command applies the text of an earlier version as a new version, with the same "
              "checks and approvals as `keymoot policy apply`. `keymoot policy history` lists the "
              "versions.",
              "3");
    if (!cli_parse_time("since", change.since, &change.since_ms))
        return CLI_USAGE;

    bool has_version = version != POLICY_IN_FORCE;
    if ((has_version && change.is_report_only) || (!has_version && !change.is_report_only))
        return KM_LOG_FAILURE(CLI_USAGE, "give either a version from `keymoot policy history` or "
                                         "--report-only");

    change.in_force = policy_fetch(POLICY_IN_FORCE);
    if (change.is_report_only)
        return end_report_only(&change);

    char name[32];
    char comment[48];

    snprintf(name, sizeof(name), "version %u", version);
    snprintf(comment, sizeof(comment), "rollback to %s", name);
    if (!change.comment)
        change.comment = comment;

    return apply_text(&change, (struct cli_text){name, policy_fetch(version)->text});
}
