/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster review: lists what a restore or recovery may have undone, repeats the
 * revocations, and opens the cluster. Opening comes last, and every step before it can be repeated,
 * so an interruption leaves the cluster closed. An export with gaps, or with changes that clients
 * must wait for, never opens it: that takes a later review without the export. Main thread.
 */
#include "cli/review/review.h"

#include "cli/audit/audit.h"
#include "cli/client/own_server.h"
#include "cli/core/daemon.h"
#include "cli/pki/identity.h"
#include "common/policy/syntax.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

#define ROWS_PER_ADVICE_MAX 20 /* in the text; --json has all */

struct job {
    const char *config;
    struct km_option_list paths;
    const char *checkpoints;
    struct km_option_list revoked;
    bool allows_unseen;
    bool is_for_administrators;

    struct own_server server;
    struct review_export export;
};

static const struct cli_column columns[] = {
    {"TIME", "time"}, {"CHANGE", "change"}, {"OF", "target"}, {NULL, "advice"}, {0},
};

/* --- what to check --- */

static void add_row(struct cli_table *table, const struct review_change *change, const char *prefix)
{
    struct km_error target = {0};

    review_describe_target(change, &target);
    cli_table_time(table, change->time_ms);
    cli_table_cell(table, "%s", km_json_text(change->record, "op"));
    cli_table_cell(table, "%s%s", prefix, KM_ERROR_TEXT(&target));
    cli_table_cell(table, "%s", change->advice ? change->advice : "");
}

static void print_revocations(const struct review_changes *changes, const char *heading)
{
    struct cli_table *table = cli_table_new("revocations", columns, cli_options.is_json);
    size_t n = 0;

    for (size_t i = 0; i < changes->n; i++) {
        if (changes->list[i].method != REVIEW_BY_HAND) {
            add_row(table, &changes->list[i],
                    changes->list[i].method == REVIEW_OTHER_KEYS ? "any earlier key of " : "");
            n++;
        }
    }

    km_print(stdout, "\n%s\n", n > 0 ? heading : "The export has no revocation to repeat.");
    if (n > 0 || cli_options.is_json)
        cli_table_print(table);
    cli_table_free(table);
}

/* Prints each advice once, after the changes that it is for. */
static void print_other_changes(const struct review_changes *changes)
{
    struct cli_table *table = cli_table_new("not_repeated", columns, cli_options.is_json);
    json_auto_t *counts = json_object();
    const char *advice;
    json_t *count;

    for (size_t i = 0; i < changes->n; i++) {
        advice = changes->list[i].advice;
        if (!advice)
            continue;

        json_int_t n = json_integer_value(json_object_get(counts, advice)) + 1;
        km_check_allocation(json_object_set_new(counts, advice, json_integer(n)) == 0);
        if (n <= ROWS_PER_ADVICE_MAX || cli_options.is_json)
            add_row(table, &changes->list[i], "");
    }

    if (json_object_size(counts) > 0)
        puts("\nThese changes CANNOT be repeated by this command:");
    if (json_object_size(counts) > 0 || cli_options.is_json)
        cli_table_print(table);
    cli_table_free(table);

    json_object_foreach(counts, advice, count)
        km_print(stdout, "- %s%s\n", advice,
                 json_integer_value(count) > ROWS_PER_ADVICE_MAX ? " --json lists more." : "");
}

static void print_coverage(const struct job *job)
{
    const struct review_export *export = &job->export;
    uint64_t end_ms = export->newest_ms;
    char time[KM_UTC_TEXT_MAX];

    if (export->until_ms != 0 && export->until_ms < end_ms)
        end_ms = export->until_ms;

    putchar('\n');
    if (json_array_size(export->gaps) > 0)
        puts("The export does NOT COVER the period since the restored state. It lacks:");
    for (size_t i = 0; i < json_array_size(export->gaps); i++)
        km_print(stdout, "- %s\n", json_string_value(json_array_get(export->gaps, i)));

    if (end_ms > export->review->since_ms)
        km_print(stdout, "The export shows nothing that happened after %s.\n",
                 km_utc_format_readable(end_ms, time));
    km_result_set("export_ends=%s", end_ms != 0 ? km_utc_format(end_ms, time) : NULL);
    cli_json_print(json_pack("{s:O}", "gaps", export->gaps));
}

static void print_checklist(void)
{
    puts("\nWithout an audit export (--audit), ask the officers and the applications'\n"
         "owners what has happened since:\n"
         "- Was one of these identities revoked or suspended?\n"
         "- Was a key revoked, suspended, rotated or destroyed?\n"
         "- Was a PIN, a secret or the policy changed?\n"
         "- Was a server removed, or the master key rotated?");
}

static enum cli_exit print_review(const struct job *job)
{
    char time[KM_UTC_TEXT_MAX];
    size_t n_identities = 0;

    km_print(stdout, "Cluster %s has its state of %s. Later changes are lost.\n\n",
             job->server.cluster, km_utc_format_readable(job->export.review->since_ms, time));
    km_result_set("since=%s", km_utc_format(job->export.review->since_ms, time));
    KM_TRY(identity_print(NULL /* only */, cli_options.is_json, &n_identities));
    if (n_identities == 0)
        puts("It has seen no identity.");

    if (job->paths.n > 0) {
        print_revocations(&job->export.changes, "These revocations will be repeated:");
        print_other_changes(&job->export.changes);
        print_coverage(job);
    } else {
        print_checklist();
    }

    return CLI_OK;
}

/* --- the command --- */

/* A typing error must not open the cluster to the identity that was meant. */
static enum cli_exit check_revoked(const struct job *job, const char *who)
{
    size_t n = 0;

    putchar('\n');
    KM_TRY(identity_print(who, false /* is_json */, &n));
    if (n == 0 && !job->allows_unseen)
        return KM_LOG_FAILURE(CLI_NOT_FOUND,
                              "the cluster has not seen %s, so nothing was changed" KM_REMEDY
                              "check the spelling, or add --allow-unseen for a custodian or a "
                              "certificate that was first used after the restored state",
                              who);

    km_print(stdout, "%s will be revoked permanently.\n", who);
    return CLI_OK;
}

static bool holds_clients(const struct review_changes *changes)
{
    for (size_t i = 0; i < changes->n; i++)
        if (changes->list[i].holds_clients)
            return true;
    return false;
}

static enum cli_exit confirm(const struct job *job, bool opens)
{
    const bool has_decided = cli_options.confirm.yes && !cli_options.confirm.dry_run;

    if (!opens && !job->is_for_administrators)
        km_print(stdout, "\nClients must wait until the changes of PINs and of the policy have "
                         "been repeated.\n");
    if (opens && !has_decided)
        km_print(stdout, "\nTo revoke an identity first, add --revoke ROLE/NAME. To let officers "
                         "repeat other changes first, add --administrators-only.\n");
    return cli_confirm(opens ? "Open the cluster to clients?" : "Admit only the administrators?");
}

/* A server may neither revoke in an open cluster nor see what is revoked there. */
static enum cli_exit report_open(const struct job *job)
{
    if (job->paths.n == 0 && job->revoked.n == 0) {
        km_print(stdout, "Cluster %s is open and awaits no review. Nothing was changed.\n",
                 job->server.cluster);
        return CLI_OK;
    }

    if (job->paths.n > 0) {
        print_revocations(&job->export.changes,
                          "These revocations are NOT IN FORCE, unless the backup had them or the "
                          "review repeated them:");
        print_other_changes(&job->export.changes);
    }
    for (size_t i = 0; i < job->revoked.n; i++)
        km_print(stdout, "%s was NOT revoked.\n", job->revoked.items[i]);

    return KM_LOG_FAILURE(
        CLI_REFUSED,
        "cluster %s is already open, so this command revoked nothing" KM_REMEDY
        "have an officer compare the above with `keymoot identity list` and `keymoot key list`, "
        "and run `keymoot identity revoke` or `keymoot key revoke`",
        job->server.cluster);
}

static enum cli_exit finish(const struct job *job, bool opens)
{
    for (size_t i = 0; i < job->revoked.n; i++)
        KM_TRY(review_revoke(job->revoked.items[i]));
    KM_TRY(review_repeat(&job->export.changes));
    return review_finish(&job->export, opens);
}

static enum cli_exit review(struct job *job)
{
    Kmw__ReviewGet body = KMW__REVIEW_GET__INIT;

    KM_TRY(own_server_open(job->config, &job->server));
    cluster_use_client(job->server.client);
    job->export.cluster = job->server.cluster;
    job->export.review = cluster_call_or_exit(&body.base)->review;

    km_result_set("cluster=%s open=%d changed=%d", job->server.cluster,
                  !job->export.review->is_pending, false);

    if (job->checkpoints)
        KM_TRY(audit_verify_export(job->paths.items[0], job->checkpoints, job->server.ca));
    if (job->paths.n > 0)
        KM_TRY(review_export_read(&job->export, job->paths.items, job->paths.n));
    if (!job->export.review->is_pending)
        return report_open(job);

    KM_TRY(print_review(job));
    for (size_t i = 0; i < job->revoked.n; i++)
        KM_TRY(check_revoked(job, job->revoked.items[i]));
    if (json_array_size(job->export.gaps) > 0 && !job->is_for_administrators)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "the export may lack revocations, so nothing was changed" KM_REMEDY
                              "give a complete one, or if there is none, add --administrators-only "
                              "and then run `keymoot cluster review` without --audit");

    const bool opens = !job->is_for_administrators && !holds_clients(&job->export.changes);
    enum cli_exit code = confirm(job, opens);
    if (code != CLI_PROCEED)
        return code;

    code = finish(job, opens);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "the review is not finished" KM_REMEDY "repeat this command");

    km_result_set("open=%d changed=%d", opens, true);
    if (opens)
        km_print(stdout, "Cluster %s is open. Take a new backup.\n", job->server.cluster);
    else if (job->is_for_administrators)
        km_print(stdout, "Administrators are admitted. When they are done, run `keymoot cluster "
                         "review` without --audit to admit the clients.\n");
    else
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "only administrators are admitted, because an earlier PIN or policy "
                              "is in force again" KM_REMEDY
                              "have officers repeat those changes, and then run `keymoot cluster "
                              "review` without --audit to admit the clients");
    return CLI_OK;
}

static enum cli_exit check_options(struct job *job, const char *until)
{
    struct km_identity identity;

    if (job->checkpoints && (job->paths.n != 1 || strcmp(job->paths.items[0], "-") == 0))
        return KM_LOG_FAILURE(CLI_USAGE, "--checkpoints needs one --audit, a file or directory");
    if (until && job->paths.n == 0)
        return KM_LOG_FAILURE(CLI_USAGE, "--until needs --audit");

    for (size_t i = 0; i < job->revoked.n; i++)
        if (!km_is_issuer(job->revoked.items[i]))
            KM_TRY(identity_parse(job->revoked.items[i], &identity));
    return cli_parse_time("until", until, &job->export.until_ms) ? CLI_OK : CLI_USAGE;
}

enum cli_exit cli_cluster_review(void)
{
    struct job job = {.config = KM_SERVICE_CONFIG};
    const char *until = NULL;
    const struct km_option options[] = {
        {"audit", KM_OPT_LIST, &job.paths, "PATH",
         .help = "the old cluster's audit export: a file, a directory of .jsonl files, or -"},
        {"checkpoints", KM_OPT_TEXT, &job.checkpoints, "PATH",
         .help = "also verify the export against these signed checkpoints"},
        {"until", KM_OPT_TEXT, &until, "TIME",
         .help = "ignore the records from this time on, such as an intruder's"},
        {"revoke", KM_OPT_LIST, &job.revoked, "ROLE/NAME", .help = "also revoke this identity"},
        {"allow-unseen", KM_OPT_FLAG, &job.allows_unseen, NULL,
         .help = "let --revoke name an identity that the cluster has not seen"},
        {"administrators-only", KM_OPT_FLAG, &job.is_for_administrators, NULL,
         .help = "admit only administrators, so that they can repeat other changes first"},
        CLI_DEFAULT_SERVER_CONFIG_OPTION(&job.config),
        {0},
    };

    cli_parse(
        options,
        "After `keymoot restore` or `recover`, the cluster may lack revocations, so it serves "
        "neither clients nor administrators. This command lists what to check, repeats the "
        "revocations and suspensions that the audit export has, and opens the cluster. It "
        "refuses an export with gaps, and admits only administrators if the export shows a change "
        "of a PIN or the policy. A later review without --audit then opens the cluster.\n"
        "Run it as root on a running server. It uses that server's certificate, and needs no "
        "officer and no approval. Repeat it if it is interrupted.",
        "--audit audit.jsonl");

    enum cli_exit code = check_options(&job, until);
    if (code == CLI_OK)
        code = review(&job);

    review_export_fini(&job.export);
    free(job.paths.items);
    free(job.revoked.items);
    return code;
}
