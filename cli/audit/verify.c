/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit verify: verifies an export against checkpoints, every log and copy in the cluster
 * against the heads that all servers report, or the signature of a report. Main thread.
 */
#include "cli/audit/audit.h"
#include "cli/audit/stream.h"

#include "common/audit/checkpoint.h"
#include "common/audit/verifier.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <openssl/x509.h>
#include <string.h>
#include <sys/param.h>

#define BAD_CHECKPOINTS_MAX 100 /* that are reported */

/* The time of the heads that the servers report: later than any record or checkpoint. */
#define NOW_MS (UINT64_MAX - 1)

static const struct cli_column columns[] = {
    {"SERVER", "server"},
    {"SOURCE", "source"},
    {"FIRST", "first"},
    {"LAST", "last"},
    {"RESULT", "result"},
    {"DETAILS", "details"},
    {0},
};

struct verification {
    const char *report;
    const char *export;
    const char *checkpoints;
    const char *ca;
    uint64_t since_ms;
    uint64_t until_ms; /* 0: no limit */

    X509_STORE *trusted;
    char cluster[KM_NAME_MAX + 1]; /* of the checkpoints */
    struct km_audit_anchors anchors;
    uint64_t newest_checkpoint_ms;
    unsigned n_bad_checkpoints;

    char source[KM_NAME_MAX + 16]; /* what is being verified */
    bool is_muted;
    struct cli_table *table;
    bool has_failed;
    uint64_t n_uncovered; /* records */
    unsigned n_shortened; /* logs whose start was dropped or omitted */
};

/* --- findings --- */

static void add_finding(void *arg, const struct km_audit_finding *finding)
{
    struct verification *run = arg;

    if (run->is_muted)
        return;

    audit_add_number(run->table, finding->server);
    cli_table_cell(run->table, "%s", run->source);
    audit_add_number(run->table, finding->first);
    audit_add_number(run->table, finding->last);
    cli_table_cell(run->table, "%s", km_finding_name(finding->kind));
    cli_table_cell(run->table, "%s", finding->text);
    run->has_failed |= km_finding_is_failure(finding->kind);

    if (finding->kind == KM_FINDING_UNCOVERED)
        run->n_uncovered += finding->last - finding->first + 1;
    if (finding->kind == KM_FINDING_DROPPED || finding->kind == KM_FINDING_OMITTED)
        run->n_shortened++;
}

static void print_result(const struct verification *run, bool is_complete)
{
    char time[KM_UTC_TEXT_MAX];
    const char *newest = NULL;

    if (run->newest_checkpoint_ms != 0)
        newest = km_utc_format(run->newest_checkpoint_ms, time);

    if (cli_options.is_json) {
        cli_json_print(json_pack("{s:b, s:b, s:I, s:I, s:s?, s:O}", "passed", !run->has_failed,
                                 "complete", is_complete, "uncovered_records",
                                 (json_int_t)run->n_uncovered, "shortened_logs",
                                 (json_int_t)run->n_shortened, "newest_checkpoint", newest,
                                 "findings", cli_table_get_json(run->table)));
        return;
    }

    cli_table_print(run->table);

    struct km_error notes = {0};
    if (run->n_shortened > 0)
        km_error_set(&notes, " The older records of %u log%s are ABSENT and were not verified.",
                     run->n_shortened, run->n_shortened == 1 ? "" : "s");
    if (run->n_uncovered > 0)
        km_error_set(&notes,
                     "%s %" PRIu64 " record%s NOT COVERED by a checkpoint and may be forged.",
                     notes.cause, run->n_uncovered, run->n_uncovered == 1 ? " is" : "s are");
    if (newest)
        km_error_set(&notes, "%s The newest checkpoint is from %s.", notes.cause, newest);

    km_print(stdout, "\nVerification %s%s.%s\n", run->has_failed ? "FAILED" : "passed",
             is_complete ? "" : ", but some servers could not be checked", notes.cause);
    if (run->has_failed && run->checkpoints && !run->export)
        km_print(stdout,
                 "If you know of a restore, verify only the later checkpoints against the servers. "
                 "Verify all of them with --export and an export that began before it.\n");
}

static struct km_verifier *new_verifier(struct verification *run, uint64_t server, bool is_copy)
{
    const struct km_verifier_conf conf = {.anchors = &run->anchors,
                                          .server = server,
                                          .is_copy = is_copy,
                                          .is_export = run->export != NULL,
                                          .since_ms = run->since_ms,
                                          .report = add_finding,
                                          .arg = run};
    struct km_verifier *verifier = km_verifier_new(&conf);

    km_check_allocation(verifier != NULL);
    return verifier;
}

/* --- checkpoints --- */

static bool add_checkpoint(void *arg, const char *line, size_t len, const char *path,
                           uint64_t number)
{
    struct verification *run = arg;
    size_t n_before = run->anchors.n;
    struct km_error error = {0};
    struct km_identity signer;

    enum km_err err = km_checkpoint_read(line, len, run->trusted, &run->anchors, &signer, &error);
    if (err && err != KM_ERR_CORRUPT)
        return KM_LOG_FAILURE(false, "%s: %s", path, KM_ERROR_TEXT(&error));

    if (!err && run->cluster[0] == '\0')
        strcpy(run->cluster, signer.cluster);
    if (!err && strcmp(run->cluster, signer.cluster) != 0)
        err = km_fail(&error, KM_ERR_CORRUPT, "the checkpoint is of cluster %s, not %s",
                      signer.cluster, run->cluster);

    if (err && run->n_bad_checkpoints++ < BAD_CHECKPOINTS_MAX) {
        km_error_amend(&error, "%s, line %" PRIu64 ": %s", path, number, error.cause);
        add_finding(run,
                    &(struct km_audit_finding){KM_FINDING_CHANGED, .text = KM_ERROR_TEXT(&error)});
    }

    uint64_t time_ms = err ? 0 : run->anchors.list[n_before].time_ms;
    if (err || (run->until_ms != 0 && time_ms >= run->until_ms))
        run->anchors.n = n_before;
    else
        run->newest_checkpoint_ms = MAX(run->newest_checkpoint_ms, time_ms);
    return true;
}

static enum cli_exit load_ca(struct verification *run)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_error error = {0};

    if (!run->ca) {
        KM_TRY(cluster_read_conf(cli_options.config, &conf));
        snprintf(run->cluster, sizeof(run->cluster), "%s", conf.cluster);
    }

    if (km_checkpoint_load_ca(run->ca ? run->ca : conf.ca, &run->trusted, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);
    return CLI_OK;
}

static enum cli_exit load_checkpoints(struct verification *run)
{
    KM_TRY(load_ca(run));

    strcpy(run->source, "checkpoints");
    if (!audit_path_read(run->checkpoints,
                         &(struct audit_lines){KM_CHECKPOINT_START, add_checkpoint, run}))
        return CLI_FAILED;
    if (run->anchors.n == 0 && !run->has_failed)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s has no checkpoint%s" KM_REMEDY "run `keymoot audit checkpoint`",
                              run->checkpoints, run->until_ms ? " before --until" : "");

    return CLI_OK;
}

/* --- an export --- */

static bool add_line(void *verifier, const char *line, size_t len, const char *path,
                     uint64_t number)
{
    (void)path;
    (void)number;
    km_verifier_add(verifier, line, len);
    return true;
}

static enum cli_exit verify_export(struct verification *run)
{
    strcpy(run->source, "export");
    km_audit_anchors_sort(&run->anchors);

    struct km_verifier *verifier = new_verifier(run, 0 /* all servers */, false /* is_copy */);
    bool is_read =
        audit_path_read(run->export, &(struct audit_lines){AUDIT_RECORD_START, add_line, verifier});

    km_verifier_finish(verifier);
    return is_read ? CLI_OK : CLI_FAILED;
}

/* --- the cluster --- */

static void add_anchors(struct verification *run, Kmw__AuditPosition *const *heads, size_t n,
                        enum km_anchor_source source, uint64_t witness)
{
    for (size_t i = 0; i < n; i++) {
        struct km_audit_anchor anchor = {.server = heads[i]->server,
                                         .head.sequence = heads[i]->sequence,
                                         .time_ms = NOW_MS,
                                         .witness = witness,
                                         .source = source};

        memcpy(anchor.head.hash, heads[i]->hash.data, KM_AUDIT_HASH_LEN);
        km_check_allocation(km_audit_anchors_add(&run->anchors, &anchor) == KM_OK);
    }
}

/* Servers that were asked later know later records, so a log is read up to its last anchor. */
static uint64_t last_anchor(const struct verification *run, uint64_t log)
{
    return run->anchors.list[km_audit_anchors_find(&run->anchors, log, UINT64_MAX) - 1]
        .head.sequence;
}

static void verify_source(struct verification *run, struct audit_cluster *cluster, uint64_t log,
                          struct audit_source *source)
{
    bool is_copy = source->reply->audit_heads->own->server != log;
    struct km_verifier *verifier = new_verifier(run, log, is_copy);
    struct audit_stream stream = audit_stream_of(cluster, log);

    snprintf(run->source, sizeof(run->source), "%s on %s", is_copy ? "copy" : "log",
             source->server.name);
    stream.only = source;
    stream.is_quiet = true;
    stream.end = is_copy ? audit_source_head(source, log)->sequence : last_anchor(run, log);

    while (audit_stream_next(&stream))
        km_verifier_add(verifier, stream.record.line, stream.record.len);

    /* If the server failed meanwhile, the records that were not read are not missing. */
    run->is_muted = !source->is_up;
    km_verifier_finish(verifier);
    run->is_muted = false;
    audit_stream_fini(&stream);
}

/* A copy may be shorter than its log. Without the log, one copy must reach the committed head. */
static void check_copies_complete(struct verification *run, const struct audit_cluster *cluster,
                                  uint64_t log)
{
    uint64_t end = audit_log_end(cluster, log);
    struct km_audit_finding finding = {KM_FINDING_MISSING, log, end + 1,
                                       audit_log_committed(cluster, log),
                                       "they were committed, but no server has them"};

    if (finding.last <= end || audit_cluster_lacks_member(cluster))
        return;

    if (end == 0) {
        finding.kind = KM_FINDING_DROPPED;
        finding.text = "no server stores the log of this former member any more";
    }

    strcpy(run->source, "copies");
    add_finding(run, &finding);
}

static void verify_cluster(struct verification *run, struct audit_cluster *cluster)
{
    KM_WAITING_FOR("the audit logs");
    for (size_t i = 0; i < cluster->n_sources; i++) {
        if (!cluster->sources[i].is_up)
            continue;

        const Kmw__AuditHeadsReply *heads = cluster->sources[i].reply->audit_heads;
        uint64_t witness = heads->own->server;

        add_anchors(run, &heads->own, 1, KM_ANCHOR_STORED, witness);
        add_anchors(run, heads->copies, heads->n_copies, KM_ANCHOR_STORED, witness);
        add_anchors(run, heads->committed, heads->n_committed, KM_ANCHOR_COMMITTED, witness);
    }

    km_audit_anchors_sort(&run->anchors);

    for (size_t i = 0; i < cluster->n_logs; i++) {
        uint64_t log = cluster->logs[i];
        struct audit_source *owner = audit_log_owner(cluster, log);

        if (owner)
            verify_source(run, cluster, log, owner);
        for (size_t k = 0; k < cluster->n_sources; k++)
            if (&cluster->sources[k] != owner && audit_source_head(&cluster->sources[k], log))
                verify_source(run, cluster, log, &cluster->sources[k]);
        if (!owner)
            check_copies_complete(run, cluster, log);
    }

    cluster->is_incomplete |= audit_cluster_lacks_member(cluster);
}

/* --- the command --- */

static enum cli_exit verify(struct verification *run, struct audit_cluster *cluster)
{
    if (run->report) {
        KM_TRY(load_ca(run));
        return audit_report_verify(run->report, run->trusted, run->cluster);
    }

    if (run->checkpoints)
        KM_TRY(load_checkpoints(run));

    if (run->export) {
        KM_TRY(verify_export(run));
    } else {
        KM_TRY(audit_cluster_open(cluster));
        verify_cluster(run, cluster);
    }

    print_result(run, !cluster->is_incomplete);
    return run->has_failed ? CLI_FAILED : CLI_OK;
}

static enum cli_exit run_verification(struct verification *run)
{
    struct audit_cluster cluster = {0};

    run->table = cli_table_new("findings", columns, cli_options.is_json);
    enum cli_exit code = verify(run, &cluster);

    cli_table_free(run->table);
    km_audit_anchors_fini(&run->anchors);
    X509_STORE_free(run->trusted);
    return audit_cluster_close(&cluster, code);
}

enum cli_exit audit_verify_export(const char *export, const char *checkpoints, const char *ca)
{
    struct verification run = {.export = export, .checkpoints = checkpoints, .ca = ca};

    return run_verification(&run);
}

enum cli_exit cli_audit_verify(void)
{
    struct verification run = {0};
    const char *since = NULL;
    const char *until = NULL;
    const struct km_option options[] = {
        {"export", KM_OPT_TEXT, &run.export, "PATH",
         .help = "verify this export offline: a file, a directory of .jsonl files, or -"},
        {"checkpoints", KM_OPT_TEXT, &run.checkpoints, "PATH",
         .help = "the file or directory that `keymoot audit checkpoint` wrote"},
        {"report", KM_OPT_PATH, &run.report, "FILE",
         .help = "instead check the signature of this report, offline"},
        {"ca", KM_OPT_TEXT, &run.ca, "FILE",
         .help = "the CA certificates of the signers (default: ca in client.conf)"},
        {"since", KM_OPT_TEXT, &since, "TIME",
         .help = "accept that the export leaves out records from before this time"},
        {"until", KM_OPT_TEXT, &until, "TIME",
         .help = "ignore later checkpoints, such as those taken after the export"},
        AUDIT_TIMEOUT_OPTION,
        {0},
    };

    cli_parse(options,
              "With --export, the command needs no server. It finds any record up to the last "
              "checkpoint that was changed, removed, inserted or reordered, and says which records "
              "no checkpoint covers.\n"
              "Without --export, it reads every log and every copy from the servers, and compares "
              "them with each other, with the committed heads and with any checkpoints.\n"
              "The exit status is 1 if verification fails, and 3 if a server could not be checked.",
              "--export audit.jsonl --checkpoints checkpoints.jsonl --ca ca.crt");
    if (run.report && (run.export || run.checkpoints || until))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--report takes only --ca" KM_REMEDY "verify the log separately");
    if (!run.report && !run.checkpoints && (run.export || run.ca || until))
        return KM_LOG_FAILURE(CLI_USAGE, "--export, --ca and --until need --checkpoints");
    if (since && !run.export)
        return KM_LOG_FAILURE(CLI_USAGE, "--since needs --export");
    if (!cli_parse_time("since", since, &run.since_ms) ||
        !cli_parse_time("until", until, &run.until_ms))
        return CLI_USAGE;

    return run_verification(&run);
}
