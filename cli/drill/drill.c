/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot drill run and drill restore. `drill run` prints what it would do, and injects no fault
 * without a confirmation. Main thread.
 */
#include "cli/drill/drill.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>

#define RESTORE "restore"
#define RESTORE_DESCRIPTION "all servers are lost, and the keys are restored from a backup"

static const struct drill drills[] = {
#define DRILL(...) {__VA_ARGS__},
#include "cli/drill/drill.def"
#undef DRILL
};
#define N_DRILLS KM_COUNT(drills)

volatile sig_atomic_t drill_interrupts;

/* The options, and the cluster's status when that was last fetched. */
struct session {
    struct drill_options options;
    Kmw__Reply *status;
};

/* --- common steps --- */

const struct drill *drill_find(const char *name)
{
    for (size_t i = 0; i < N_DRILLS; i++)
        if (strcmp(drills[i].name, name) == 0)
            return &drills[i];
    return NULL;
}

static void on_signal(int number)
{
    if (number != SIGPIPE)
        drill_interrupts++;
}

/* Ctrl-C also ends a reader of the output, such as tee. Writing to it must not end the drill
 * before the fault is undone. */
static void catch_signals(void)
{
    static const int numbers[] = {SIGINT, SIGQUIT, SIGTERM, SIGHUP, SIGPIPE};

    for (size_t i = 0; i < KM_COUNT(numbers); i++)
        sigaction(numbers[i], &(struct sigaction){.sa_handler = on_signal}, NULL);
}

static enum cli_exit refresh_status(struct session *session)
{
    kmw__reply__free_unpacked(session->status, NULL);
    session->status = NULL;

    KM_TRY(cluster_fetch_status(cluster_connect(), &session->status));
    return drill_check_status(session->status->cluster_status);
}

/* Two clusters can share a name and a CA, so this compares the histories in their replies. */
static enum cli_exit session_open(struct session *session)
{
    const char *load_config = session->options.load.conf;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(cluster_free_client) struct km_client *application = NULL;

    /* Resolve the default now, because the load will set KEYMOOT_CONF for the module. */
    cli_options.config = cluster_find_config(cli_options.config);
    KM_TRY(refresh_status(session));
    KM_TRY(cluster_open(load_config, 0 /* timeout_s */, &application));
    KM_TRY(cluster_list_tokens(application, &reply));

    if (reply->history != session->status->history)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s and the load's %s are for different clusters" KM_REMEDY
                              "name the right operator with --context or --config",
                              cli_options.config, load_config);
    return CLI_OK;
}

static void session_fini(struct session *session)
{
    kmw__reply__free_unpacked(session->status, NULL);
    free(session->options.skip.items);
}

/* `target` is a server or zone, if the drill takes one. */
static enum km_err prepare_fault(const struct session *session, const struct drill *drill,
                                 const char *target, struct drill_fault *ret,
                                 struct km_error *error)
{
    *ret = (struct drill_fault){
        .drill = drill, .options = &session->options, .status = session->status->cluster_status};

    if (drill->target == TARGET_DISK && !session->options.data)
        return km_fail(error, KM_ERR_DENIED,
                       "the data directory is unknown" KM_REMEDY "add --data-dir");
    if (drill->target == TARGET_CERTIFICATE && !session->options.certificate)
        return km_fail(error, KM_ERR_DENIED,
                       "the server's files are unknown" KM_REMEDY "add --certificate");

    KM_TRY(drill_choose_targets(ret, target, error));
    if (drill->target == TARGET_CERTIFICATE)
        KM_TRY(drill_issue_expired(ret, error));
    return KM_OK;
}

static struct drill_report new_report(size_t n, bool is_all)
{
    struct drill_result *results = km_calloc(n, sizeof(*results));

    return (struct drill_report){.results = results, .n = n, .is_all = is_all};
}

static void free_report(struct drill_report *report)
{
    for (size_t i = 0; i < report->n; i++)
        json_decref(report->results[i].details);
    free(report->results);
}

static enum cli_exit publish(const struct drill_report *report, const struct drill_options *options)
{
    drill_print(report, cli_options.is_json);
    if (options->html && !drill_write_page(report, options->html))
        return CLI_FAILED;
    return drill_report_is_met(report) ? CLI_OK : CLI_FAILED;
}

/* --- one drill --- */

static enum cli_exit run_one(struct session *session, const struct drill *drill)
{
    const struct drill_options *options = &session->options;
    const char *target = drill->target == TARGET_ZONE ? options->zone : options->server;
    struct km_error error = {0};
    struct drill_fault fault;

    KM_TRY(session_open(session));

    enum km_err err = prepare_fault(session, drill, target, &fault, &error);
    if (err)
        return cli_fail_in(err == KM_ERR_DENIED ? CLI_REFUSED : CLI_FAILED, &error, "drill");

    drill_print_commands(&fault);
    enum cli_exit code = cli_confirm("Run the drill?");
    if (code != CLI_PROCEED) {
        for (size_t i = 0; i < fault.n_targets; i++)
            km_result_append("targets", "server=%s zone=%s", fault.targets[i]->name,
                             fault.targets[i]->zone);
        return code;
    }

    catch_signals();
    if (drill_check_restart(&fault, &error) != KM_OK)
        return cli_fail_in(CLI_REFUSED, &error, "drill");

    KM_CLEANUP(free_report) struct drill_report report = new_report(1, false /* is_all */);
    drill_result_init(report.results, drill->name, drill->description);
    drill_run_fault(&fault, report.results);
    return publish(&report, options);
}

enum cli_exit cli_drill_restore(void)
{
    struct drill_options options = {0};

    drill_parse_restore(&options);

    KM_CLEANUP(free_report) struct drill_report report = new_report(1, false /* is_all */);
    drill_result_init(report.results, RESTORE, RESTORE_DESCRIPTION);
    catch_signals();
    drill_run_restore(&options, report.results);
    return publish(&report, &options);
}

/* --- all drills --- */

/* The report has the restore rehearsal first, so that the custodians need not wait, and then the
 * rows of `drills`. */
struct plan {
    struct drill_report report;
    char targets[N_DRILLS][KM_NAME_MAX + 1]; /* servers or zones */
};

/* Returns the result of drills[i]. */
static struct drill_result *result_of(const struct plan *plan, size_t i)
{
    return &plan->report.results[i + 1];
}

static void skip(struct drill_result *result, const char *reason)
{
    snprintf(result->skipped, sizeof(result->skipped), "%.*s", DRILL_TEXT_SIZE - 1, reason);
}

static bool is_left_out(const struct drill_options *options, const char *name)
{
    for (size_t i = 0; i < options->skip.n; i++)
        if (strcmp(options->skip.items[i], name) == 0)
            return true;
    return false;
}

static enum km_err prepare_safe_fault(const struct session *session, const struct drill *drill,
                                      const char *target, struct drill_fault *ret,
                                      struct km_error *error)
{
    KM_TRY(prepare_fault(session, drill, target, ret, error));
    return drill_check_hsms(ret, error);
}

/* Returns the position of the server that drill `i` tries first. Each drill starts at a different
 * server. The drill after kill-leader needs a follower, so it starts at the present leader, which
 * will be a follower by then, or at the next server if kill-leader is skipped. */
static size_t first_candidate(const Kmw__ClusterStatusReply *status, const struct plan *plan,
                              size_t i)
{
    if (i == 0 || drills[i - 1].target != TARGET_LEADER)
        return i;

    size_t leader = 0;
    while (leader < status->n_servers && !status->servers[leader]->is_leader)
        leader++;

    return result_of(plan, i - 1)->skipped[0] == '\0' ? leader : leader + 1;
}

/* Chooses a safe target for drill `i`, and describes the drill. */
static enum km_err plan_fault(const struct session *session, struct plan *plan, size_t i,
                              struct km_error *error)
{
    const Kmw__ClusterStatusReply *status = session->status->cluster_status;
    const struct drill *drill = &drills[i];
    const size_t first = first_candidate(status, plan, i);
    struct drill_fault fault;

    if (drill->danger)
        return km_fail(error, KM_ERR_DENIED, "%s", drill->danger);
    if (is_left_out(&session->options, drill->name))
        return km_fail(error, KM_ERR_DENIED, "left out with --skip");
    if (drill->target == TARGET_CERTIFICATE && !session->options.ca_dir)
        return km_fail(error, KM_ERR_DENIED, "it needs the CA" KM_REMEDY "name it with --ca-dir");

    for (size_t j = 0; j < status->n_servers; j++) {
        const Kmw__Server *server = status->servers[(first + j) % status->n_servers];

        snprintf(plan->targets[i], sizeof(plan->targets[i]), "%s",
                 drill->target == TARGET_ZONE ? server->zone : server->name);
        if (prepare_safe_fault(session, drill, plan->targets[i], &fault, error) == KM_OK) {
            km_print(stderr, "%s, on server %s%s: %s.\n", drill->name, fault.targets[0]->name,
                     fault.n_targets > 1 ? " and the rest of its zone" : "", drill->description);
            return KM_OK;
        }
    }

    return KM_ERR_DENIED;
}

static void make_plan(const struct session *session, struct plan *ret)
{
    const struct drill_options *options = &session->options;
    struct drill_result *results = ret->report.results;

    drill_result_init(results, RESTORE, RESTORE_DESCRIPTION);
    if (!options->from)
        skip(results, "it needs a backup; name one with --from");
    else if (is_left_out(options, RESTORE))
        skip(results, "left out with --skip");
    else
        fprintf(stderr, RESTORE ": %s is restored in memory.\n", options->from);

    for (size_t i = 0; i < N_DRILLS; i++) {
        struct km_error error = {0};

        drill_result_init(result_of(ret, i), drills[i].name, drills[i].description);
        if (plan_fault(session, ret, i, &error) != KM_OK)
            skip(result_of(ret, i), KM_ERROR_TEXT(&error));
    }

    for (struct drill_result *at = results; at < results + ret->report.n; at++) {
        snprintf(at->cluster, sizeof(at->cluster), "%s", session->status->cluster_status->cluster);
        if (at->skipped[0] != '\0')
            km_print(stderr, "%s is skipped: %s.\n", at->drill, at->skipped);
    }

    fputs("To see a drill's shell commands, name it instead of `all`.\n", stderr);
}

/* Checks the fault again, because the leader or the members may have changed. Returns false if no
 * further fault should be injected. */
static bool run_planned(struct session *session, const struct drill *drill, const char *target,
                        struct drill_result *result)
{
    struct km_error error = {0};
    struct drill_fault fault;

    result->time_ms = km_utc_ms();
    if (refresh_status(session) != CLI_OK) {
        drill_add_objective(result, "fault", "Fault", false, "", "not injected: a server is down");
        return false;
    }

    if (prepare_safe_fault(session, drill, target, &fault, &error) != KM_OK ||
        drill_check_restart(&fault, &error) != KM_OK) {
        skip(result, KM_ERROR_TEXT(&error));
        return true;
    }

    drill_print_undo(&fault, "if this drill is killed, end its fault with");
    return drill_run_fault(&fault, result);
}

static void run_plan(struct session *session, struct plan *plan)
{
    struct drill_report *report = &plan->report;

    if (report->results[0].skipped[0] == '\0')
        drill_run_restore(&session->options, &report->results[0]);

    for (size_t i = 0; i < N_DRILLS; i++) {
        struct drill_result *result = result_of(plan, i);

        if (result->skipped[0] != '\0')
            continue;

        if (drill_interrupts && report->stopped[0] == '\0')
            snprintf(report->stopped, sizeof(report->stopped), "interrupted");

        if (report->stopped[0] != '\0')
            skip(result, report->stopped);
        else if (!run_planned(session, &drills[i], plan->targets[i], result) && !drill_interrupts)
            snprintf(report->stopped, sizeof(report->stopped), "stopped because %s failed",
                     result->drill);
    }
}

static enum cli_exit run_all(struct session *session)
{
    const struct km_option_list *skipped = &session->options.skip;

    for (size_t i = 0; i < skipped->n; i++)
        if (!drill_find(skipped->items[i]) && strcmp(skipped->items[i], RESTORE) != 0)
            return KM_LOG_FAILURE(CLI_USAGE,
                                  "--skip: there is no drill '%s'" KM_REMEDY
                                  "see `keymoot drill run --help`",
                                  skipped->items[i]);

    KM_TRY(session_open(session));

    struct plan plan = {.report = new_report(N_DRILLS + 1, true /* is_all */)};
    make_plan(session, &plan);

    enum cli_exit code = cli_confirm("Run these drills?");
    for (size_t i = 0; code != CLI_PROCEED && i < plan.report.n; i++)
        km_result_append("plan", "drill=%s skipped=%s", plan.report.results[i].drill,
                         plan.report.results[i].skipped);
    if (code == CLI_PROCEED) {
        catch_signals();
        run_plan(session, &plan);
        code = publish(&plan.report, &session->options);
    }

    free_report(&plan.report);
    return code;
}

enum cli_exit cli_drill_run(void)
{
    KM_CLEANUP(session_fini) struct session session = {0};
    const struct drill *drill = drill_parse_run(&session.options);

    return drill ? run_one(&session, drill) : run_all(&session);
}
