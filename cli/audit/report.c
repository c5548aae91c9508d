/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit report: collects the output of other commands in a signed text file. Everything
 * that is quoted is sanitized and indented, so it cannot pass for a heading. Main thread.
 */
#include "config.h"

#include "cli/audit/audit.h"

#include "common/program/process.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/tls.h"

#include <dirent.h>
#include <errno.h>
#include <fnmatch.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>

#define WORDS_MAX 4   /* of a section's command */
#define OPTIONS_MAX 4 /* that run_command adds, each with a value */
#define CLOCK_SKEW_MS 60000
#define DRILLS_FILE_MAX (4 * 1024 * 1024)

/* From the best to the worst, which decides the exit status. */
enum result { INCLUDED, WARNINGS, FINDINGS, INCOMPLETE, FAILED };

static const struct {
    const char *name;
    enum cli_exit code;
} results[] = {
    [INCLUDED] = {"included", CLI_OK},           [WARNINGS] = {"WARNINGS", CLI_WARNINGS_FOUND},
    [FINDINGS] = {"FINDINGS", CLI_NONCOMPLIANT}, [INCOMPLETE] = {"INCOMPLETE", CLI_UNREACHABLE},
    [FAILED] = {"FAILED", CLI_FAILED},
};

static const struct section {
    const char *title;
    enum { STATE, RECORDS, RESTORES, DRILLS, VERIFICATION, DENIALS } kind;
    const char *words[WORDS_MAX + 1];
} sections[] = {
    {"Servers and last backup", STATE, {"cluster", "status"}},
    {"Policy in force", STATE, {"policy", "show"}},
    {"Policy history", STATE, {"policy", "history"}},
    {"Identities", STATE, {"identity", "list"}},
    {"Keys and their rotation", STATE, {"key", "list", "--versions", "--rotation"}},
    {"Noncompliant keys", STATE, {"key", "list", "--noncompliant"}},
    {"Open alerts", STATE, {"alerts", "list"}},
    {"Recent approvals", STATE, {"approval", "list", "--all"}},
    {"Approval requests and votes", RECORDS, {"audit", "search", "--operation=approval"}},
    {"Changes by administrators",
     RECORDS,
     {"audit", "search", "--changes", "--role=officer,operator"}},
    {"Rotations",
     RECORDS,
     {"audit", "search", "--summary", "--operation=rotate,replace,import-version,promote,update"}},
    {"Backup requests", RECORDS, {"audit", "search", "--summary", "--operation=backup"}},
    {"Restores", RESTORES, {"audit", "search", "--operation=cluster.restore"}},
    {"Drills", DRILLS, {NULL}},
    {"Verification of the audit log", VERIFICATION, {"audit", "verify"}},
    /* Search the audit log for what the policy has hidden, because a list does not show that. */
    {"Hidden from the signer",
     DENIALS,
     {"audit", "search", "--denied", "--operation=list,inspect"}},
    {"Checkpoints signed by the servers", STATE, {"audit", "checkpoint"}},
};

static const char explanation[] =
    "\"included\" means that a section could be read, not that its content is good.\n"
    "Searches and drills cover the period. The other sections show the present state,\n"
    "as far as the policy lets the signer see it.\n\n"
    "To check this file against the .p7s file beside it, run\n"
    "`keymoot audit verify --report FILE --ca ca.crt`. That proves who signed it and\n"
    "that it is unchanged. The content and the date are the signer's statement.\n";

struct report {
    const char *drills;
    const char *checkpoints;
    const struct km_identity *signer;
    char start[KM_TIME_SIZE]; /* of this command, less CLOCK_SKEW_MS */
    char since[KM_TIME_SIZE];
    char until[KM_TIME_SIZE]; /* empty: no limit */
    FILE *body;
};

static __attribute__((format(printf, 2, 3))) void quote(FILE *body, const char *format, ...)
{
    va_list args;
    KM_CLEANUP(km_freep) char *text = NULL;

    va_start(args, format);
    int len = vasprintf(&text, format, args);
    va_end(args);
    km_check_allocation(len >= 0);

    km_sanitize_text(text);
    fprintf(body, "    %s\n", text);
}

/* --- commands --- */

static FILE *open_capture(void)
{
    FILE *file = fdopen(memfd_create("report", MFD_CLOEXEC), "r");

    km_check_allocation(file != NULL);
    return file;
}

/* Closes `capture`. Returns false if it was empty. */
static bool quote_capture(FILE *body, FILE *capture)
{
    char *line = NULL;
    size_t size = 0;
    bool has_lines = false;

    for (rewind(capture); getline(&line, &size, capture) > 0; has_lines = true)
        quote(body, "%.*s", (int)strcspn(line, "\n"), line);
    km_check_allocation(feof(capture));

    free(line);
    fclose(capture);
    return has_lines;
}

static void add_option(const char **arguments, const char *name, const char *value)
{
    while (*arguments)
        arguments++;

    if (value && value[0] != '\0') {
        arguments[0] = name;
        arguments[1] = value;
    }
}

/* Returns the command's exit status, or the negated number of the signal that ended it. */
static int run_command(const struct report *report, const struct section *section, FILE *out,
                       FILE *err)
{
    const char *arguments[1 + WORDS_MAX + 2 * OPTIONS_MAX + 1] = {"keymoot"}; /* ends with NULL */
    struct km_error text = {.cause = "$"};
    char timeout[16];

    memcpy(arguments + 1, section->words, sizeof(section->words));
    if (section->kind == VERIFICATION) {
        add_option(arguments, "--checkpoints", report->checkpoints);
    } else if (section->kind == DENIALS) {
        add_option(arguments, "--identity", report->signer->who);
        add_option(arguments, "--since", report->start);
    } else if (section->kind != STATE) {
        add_option(arguments, "--since", report->since);

        /* Search for later restores too, because they also lose records of the period. */
        if (section->kind != RESTORES)
            add_option(arguments, "--until", report->until);
    }

    for (const char **word = arguments; *word; word++)
        km_error_set(&text, "%s %s", text.cause, *word);
    quote(report->body, "%s", text.cause);

    snprintf(timeout, sizeof(timeout), "%u", cli_options.timeout_s);
    add_option(arguments, "--timeout", cli_options.timeout_s ? timeout : NULL);
    add_option(arguments, "--config", cluster_find_config(cli_options.config));

    pid_t pid =
        km_program_spawn(arguments, (struct km_streams){0, fileno(out), fileno(err)}, &text);
    if (pid < 0)
        cli_exit(cli_fail(CLI_FAILED, &text));
    return km_program_wait(pid);
}

static enum result add_command(const struct report *report, const struct section *section)
{
    KM_WAITING_FOR("`keymoot %s %s`", section->words[0], section->words[1]);
    FILE *out = open_capture();
    FILE *err = open_capture();
    int status = run_command(report, section, out, err);
    bool has_output = quote_capture(report->body, out);
    bool has_warnings = quote_capture(report->body, err);

    if (section->kind == VERIFICATION && !report->checkpoints)
        fputs("\nWithout --checkpoints, the logs were only compared with each other.\n",
              report->body);
    if (section->kind == RESTORES && has_output) {
        fputs("\nThe records from before a restore may be missing in all sections.\n",
              report->body);
        return INCOMPLETE;
    }

    if (section->kind == DENIALS && has_output) {
        fputs("\nThe lists above may lack entries. Allow the signer to inspect them.\n",
              report->body);
        return INCOMPLETE;
    }

    if (status == CLI_NONCOMPLIANT)
        return FINDINGS;
    if (status != CLI_OK) {
        fprintf(report->body, "\nThe command failed with status %d.\n", status);
        return section->kind == VERIFICATION && status == CLI_FAILED ? FAILED : INCOMPLETE;
    }

    if (!has_output)
        fputs("\nNo records were found.\n", report->body);
    return has_warnings ? WARNINGS : INCLUDED;
}

/* --- drills --- */

/* Counts the drill in `n_run` if it ran in this cluster and period. */
static enum result add_drill(const struct report *report, const char *file, json_t *drill,
                             unsigned *n_run)
{
    const char *cluster = json_string_value(json_object_get(drill, "cluster"));
    const char *reason = json_string_value(json_object_get(drill, "reason"));
    const char *name, *time, *outcome;

    if (json_unpack(drill, "{s:s, s:s, s:s}", "drill", &name, "time", &time, "outcome", &outcome)) {
        quote(report->body, "%s: cannot read it as the output of a drill with --json", file);
        return INCOMPLETE;
    }

    if ((cluster && strcmp(cluster, report->signer->cluster) != 0) ||
        strcmp(time, report->since) < 0 ||
        (report->until[0] != '\0' && strcmp(time, report->until) >= 0))
        return INCLUDED;

    quote(report->body, "%s  %-15s %-8s %s  %s", time, name, outcome, file, reason ? reason : "");
    *n_run += strcmp(outcome, "skipped") != 0;
    return strcmp(outcome, "failed") == 0 ? FINDINGS : INCLUDED;
}

/* Returns NULL unless the file is JSON of a plausible size. */
static json_t *read_drills(const char *path)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    if (km_file_read(path, DRILLS_FILE_MAX, &text, &len, NULL) != KM_OK)
        return NULL;
    return json_loadb((const char *)text, len, 0, NULL);
}

static int is_json_file(const struct dirent *entry)
{
    return fnmatch("*.json", entry->d_name, FNM_PERIOD) == 0;
}

static enum result add_drills(const struct report *report)
{
    struct dirent **entries = NULL;
    enum result worst = INCLUDED;
    unsigned n_run = 0;

    int n = report->drills ? scandir(report->drills, &entries, is_json_file, versionsort) : 0;
    if (n < 0) {
        quote(report->body, "cannot read %s: %s", report->drills, strerror(errno));
        return INCOMPLETE;
    }

    fputs("The cluster does not record drills. Their results are unsigned files (--drills).\n\n",
          report->body);
    for (int i = 0; i < n; i++) {
        char path[PATH_MAX];

        snprintf(path, sizeof(path), "%s/%s", report->drills, entries[i]->d_name);
        json_t *file = read_drills(path);
        json_t *list = json_object_get(file, "drills"); /* of `drill run all` */

        for (size_t k = 0; k < MAX(json_array_size(list), 1); k++) {
            json_t *drill = list ? json_array_get(list, k) : file;
            enum result result = add_drill(report, entries[i]->d_name, drill, &n_run);

            worst = MAX(worst, result);
        }

        json_decref(file);
        free(entries[i]);
    }

    free(entries);
    if (n_run > 0)
        return worst;

    fputs("No drill of this cluster and period was supplied.\n", report->body);
    return MAX(worst, WARNINGS);
}

/* --- the report --- */

/* Writes the report to `out`, and prints its table of contents. */
static enum result compose(struct report *report, const char *now, FILE *out)
{
    enum result worst = INCLUDED;
    KM_CLEANUP(km_freep) char *body = NULL;
    size_t len = 0;

    report->body = open_memstream(&body, &len);
    km_check_allocation(out && report->body);
    fprintf(out, AUDIT_REPORT_START "Cluster:    %s\nDate:       %s\nPeriod:     %s to %s\n",
            report->signer->uri, report->signer->cluster, now, report->since,
            report->until[0] != '\0' ? report->until : now);
    fputs("Version:    " PACKAGE_VERSION "\n\n", out);

    for (size_t i = 0; i < KM_COUNT(sections); i++) {
        const struct section *section = &sections[i];
        char line[80];

        fprintf(report->body, "\n== %zu. %s ==\n\n", i + 1, section->title);
        enum result result =
            section->kind == DRILLS ? add_drills(report) : add_command(report, section);

        snprintf(line, sizeof(line), "%2zu. %-36s%s\n", i + 1, section->title,
                 results[result].name);
        fputs(line, out);
        fputs(line, stdout);
        km_result_append("sections", "title=%s result=%s", section->title, results[result].name);
        worst = MAX(worst, result);
    }

    km_check_allocation(!ferror(report->body) && fclose(report->body) == 0);
    km_check_allocation(fprintf(out, "\n%s", explanation) > 0 && fputs(body, out) >= 0);
    return worst;
}

static enum cli_exit write_report(struct report *report, const char *path, const struct km_tls *tls)
{
    char now[KM_TIME_SIZE];
    char dated[PATH_MAX];
    KM_CLEANUP(km_freep) char *text = NULL;
    size_t len = 0;

    report->signer = &tls->self;
    km_format_time(km_utc_ms(), now);
    snprintf(dated, sizeof(dated), "audit-%s-%.10s.txt", tls->self.cluster, now);
    if (!path)
        path = dated;

    if (tls->self.role != KM_ROLE_AUDITOR && tls->self.role != KM_ROLE_OFFICER)
        return KM_LOG_FAILURE(CLI_DENIED,
                              "%s cannot sign a report" KM_REMEDY "use an auditor's --context",
                              tls->self.who);
    if (km_file_exists(path))
        return KM_LOG_FAILURE(CLI_FAILED, "%s exists" KM_REMEDY "give --out another file", path);

    /* Fail at once if no server answers, rather than wait in each section. */
    Kmw__TokenList probe = KMW__TOKEN_LIST__INIT;
    cluster_call_or_exit(&probe.base);

    FILE *out = open_memstream(&text, &len);
    enum result worst = compose(report, now, out);
    km_check_allocation(fclose(out) == 0);

    if (!audit_report_write(path, text, tls))
        return CLI_FAILED;

    km_result_set("file=%s", path);
    km_print(stdout, "\nwrote %s and its signature %s.p7s%s\n", path, path,
             worst == INCLUDED ? "" : "; the marked sections say what is wrong");
    return results[worst].code;
}

enum cli_exit cli_audit_report(void)
{
    struct report report = {0};
    const char *path = NULL;
    const char *since = "90d";
    const char *until = NULL;
    uint64_t since_ms = 0;
    uint64_t until_ms = 0;
    const struct km_option options[] = {
        {"out", KM_OPT_PATH, &path, "FILE",
         .help = "the file to create (default: audit-CLUSTER-DATE.txt)"},
        {"since", KM_OPT_TEXT, &since, "TIME", .help = "the start of the period (default: 90d)"},
        {"until", KM_OPT_TEXT, &until, "TIME", .help = "its end (default: now)"},
        {"drills", KM_OPT_PATH, &report.drills, "DIR",
         .help = "a directory of .json files from drills with --json"},
        {"checkpoints", KM_OPT_PATH, &report.checkpoints, "PATH",
         .help = "verify the audit log against these earlier checkpoints"},
        {0},
    };

    cli_parse(options,
              "The report covers the policy, keys and their rotation, approvals, backups, drills "
              "and the audit log's verification. It is signed with your certificate's key, in "
              "FILE.p7s. Check it with `keymoot audit verify --report`.\n"
              "The exit status is 1 if the log fails verification, 3 if a section is incomplete, 6 "
              "for a noncompliant key or a failed drill, and 7 for warnings. The report is still "
              "written.",
              "--context prod-auditor --since 2027-01-01 --drills drills");
    if (!audit_parse_period(since, until, &since_ms, &until_ms))
        return CLI_USAGE;
    if (since_ms > km_utc_ms())
        return KM_LOG_FAILURE(CLI_USAGE, "--since %s is in the future" KM_REMEDY "dates are in UTC",
                              since);

    km_format_time(km_utc_ms() - CLOCK_SKEW_MS, report.start);
    km_format_time(MAX(since_ms, 1), report.since);
    if (until_ms < km_utc_ms())
        km_format_time(until_ms, report.until);

    struct km_tls *tls = km_client_tls(cluster_connect());
    km_check_allocation(tls != NULL);

    enum cli_exit code = write_report(&report, path, tls);
    km_tls_unref(tls);
    return code;
}
