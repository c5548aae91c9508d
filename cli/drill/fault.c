/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs one drill: injects its fault while an application load runs, and ends the fault whatever
 * happens in between. Main thread, and a thread that watches the cluster.
 */
#include "cli/drill/drill.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/timers.h"

#include <pthread.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define BEFORE_MS 2000  /* load before the fault */
#define BEFORE_MAX_S 30 /* the same, if signing is slow */
#define AFTER_MS 2000   /* load after the recovery */
#define CALLS_MIN 100   /* signatures needed before the fault for a meaningful result */
#define POLL_US 200000

#define WATCH_US 50000 /* the resolution of the times of elections */
#define WATCH_TIMEOUT_MS 3000

#define USE_MS_DEFAULT 1000

/* For an outage, the default objective is the fault's duration plus this. */
#define OUTAGE_MARGIN_MS 5000

/* A thread that polls a server which the fault does not affect. It owns the elections of `result`
 * while it runs. */
struct watcher {
    pthread_t thread;
    struct km_client *client;
    struct drill_result *result;
    uint64_t term; /* of the last known leader */
    atomic_bool has_noticed;
    atomic_bool stop;
};

struct run {
    const struct drill_fault *fault;
    struct drill_result *result;
    struct drill_load *load;
    struct watcher watcher;
    bool may_persist; /* the fault may still be in effect */
};

/* --- watching the cluster --- */

static void note_status(struct watcher *watcher, const Kmw__ClusterStatusReply *status)
{
    const Kmw__Server *leader = cluster_find(status, status->leader);
    struct drill_result *result = watcher->result;

    if (!leader || !status->lease_valid)
        watcher->has_noticed = true;
    for (size_t i = 0; i < status->n_servers; i++)
        if (!status->servers[i]->is_up)
            watcher->has_noticed = true;

    if (!leader || status->term <= watcher->term || result->n_elections == DRILL_ELECTIONS_MAX)
        return;

    struct drill_election *election = &result->elections[result->n_elections++];
    election->at_ns = load_now_ns();
    election->term = watcher->term = status->term;
    snprintf(election->leader, sizeof(election->leader), "%s", leader->name);
}

static void *run_watcher(void *arg)
{
    struct watcher *watcher = arg;

    while (!watcher->stop) {
        Kmw__ClusterStatus body = KMW__CLUSTER_STATUS__INIT;
        Kmw__Request request = km_request_of(&body.base);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        if (cluster_try_call(watcher->client, &request, &reply, NULL) == KM_OK)
            note_status(watcher, reply->cluster_status);

        usleep(WATCH_US);
    }

    return NULL;
}

/* Returns the leader if it is not a target, and otherwise the first such voter. There is one,
 * because a quorum or the leader remains. */
static const Kmw__Server *choose_witness(const struct drill_fault *fault)
{
    const Kmw__Server *witness = NULL;

    for (size_t i = 0; i < fault->status->n_servers; i++) {
        const Kmw__Server *server = fault->status->servers[i];

        if (!drill_is_target(fault, server) && strcmp(server->role, "voter") == 0 &&
            (!witness || server->is_leader))
            witness = server;
    }

    return witness;
}

static bool start_watcher(struct run *run)
{
    const Kmw__Server *witness = choose_witness(run->fault);
    struct watcher *watcher = &run->watcher;

    if (!witness)
        return false;

    const struct km_client_server address = cluster_address_of(witness);
    watcher->result = run->result;
    watcher->term = run->fault->status->term;
    watcher->client =
        cluster_open_server(cli_options.config, &address, WATCH_TIMEOUT_MS, true /* is_pinned */);
    return watcher->client && pthread_create(&watcher->thread, NULL, run_watcher, watcher) == 0;
}

/* --- the steps --- */

/* Returns early after more than `interrupts_max` interrupts. */
static bool wait_for_health(const struct run *run, int interrupts_max, struct km_error *error)
{
    const struct drill_options *options = run->fault->options;
    const int64_t deadline_ms = km_now_ms() + (int64_t)options->timeout_s * 1000;

    while (drill_check_health(error) != KM_OK) {
        if (km_now_ms() >= deadline_ms || drill_interrupts > interrupts_max)
            return false;
        usleep(POLL_US);
    }

    return true;
}

static void sleep_ms(int64_t ms)
{
    for (int64_t end_ms = km_now_ms() + ms; km_now_ms() < end_ms && !drill_interrupts;)
        usleep(POLL_US);
}

/* Starts the load and the watcher. Returns false, with the reason in `error`, if the fault must not
 * be injected. */
static bool prepare(struct run *run, struct km_error *error)
{
    if (!wait_for_health(run, 0 /* interrupts_max */, error)) {
        km_error_amend(error, "the cluster is not fully healthy: %s", error->cause);
        return false;
    }

    if (drill_load_start(&run->fault->options->load, &run->load) != CLI_OK) {
        km_error_set(error, "the load did not start");
        return false;
    }

    run->result->start_ns = load_now_ns();
    sleep_ms(BEFORE_MS);
    for (int s = 0; s < BEFORE_MAX_S && drill_load_signatures(run->load) < CALLS_MIN; s++)
        sleep_ms(1000);

    if (drill_interrupts)
        km_error_set(error, "interrupted");
    else if (drill_load_signatures(run->load) < CALLS_MIN)
        km_error_set(error, "only %lu signatures in %d s, too few to measure",
                     drill_load_signatures(run->load), BEFORE_MAX_S);
    else if (!start_watcher(run))
        km_error_set(error, "cannot watch the cluster");
    else
        return true;

    drill_load_stop(run->load);
    return false;
}

/* A server with a failed HSM or a full disk may still be up for the others. */
static bool has_target_noticed(const struct drill_fault *fault)
{
    if (fault->drill->target == TARGET_HSM)
        return !drill_hsm_works(fault->targets[0]);
    if (fault->drill->target == TARGET_DISK)
        return drill_reports_problem(fault->targets[0]);
    return false;
}

/* Waits for the duration of the fault. Returns whether the cluster noticed it. */
static bool watch_fault(struct run *run)
{
    const struct drill_fault *fault = run->fault;
    const int64_t end_ms = km_now_ms() + (int64_t)fault->options->seconds * 1000;

    do {
        usleep(POLL_US);
        if (!run->watcher.has_noticed && has_target_noticed(fault))
            run->watcher.has_noticed = true;
    } while (km_now_ms() < end_ms && !drill_interrupts);

    return run->watcher.has_noticed;
}

/* Returns whether both commands succeeded and the cluster noticed the fault. */
static bool inject_and_undo(struct run *run)
{
    const struct drill *drill = run->fault->drill;
    struct drill_result *result = run->result;

    fprintf(stderr, "%s: injecting the fault on %s for %u s\n", drill->name, result->targets,
            run->fault->options->seconds);
    result->fault_ns = load_now_ns();
    bool is_injected = drill_run_command(run->fault, drill->inject);
    bool is_noticed = is_injected && watch_fault(run);

    fprintf(stderr, "%s: ending the fault\n", drill->name);
    bool is_undone = drill_run_command(run->fault, drill->undo);
    result->undo_ns = load_now_ns();

    /* A remote command can outlive its ssh, and so take effect after the undo. */
    run->may_persist = !is_injected || !is_undone;

    const char *outcome = "noticed and ended";
    if (!is_injected && !is_undone)
        outcome = "the command that injects it failed, and so did the one that ends it";
    else if (!is_injected)
        outcome = "the command that injects it failed";
    else if (!is_undone)
        outcome = "the command that ends it failed";
    else if (drill_interrupts)
        outcome = "interrupted, and ended early";
    else if (!is_noticed)
        outcome = "the cluster never noticed it; try a longer --seconds";

    bool is_met = is_noticed && is_undone && !drill_interrupts;
    drill_add_objective(result, "fault", "Fault", is_met, "", "%s", outcome);
    return is_met;
}

static bool recover(struct run *run)
{
    struct drill_result *result = run->result;
    struct km_error error = {0};
    char limit[32];

    fprintf(stderr, "%s: waiting for full health\n", result->drill);
    snprintf(limit, sizeof(limit), "%u s", run->fault->options->timeout_s);

    if (!wait_for_health(run, 1 /* the first interrupt only ends the fault */, &error)) {
        run->may_persist = true;
        km_log(KM_LOG_ERROR,
               "drill: the cluster has not recovered: %s" KM_REMEDY "see `keymoot cluster status`",
               KM_ERROR_TEXT(&error));
        drill_add_objective(result, "recovery", "Full health", false, limit, "%s",
                            KM_ERROR_TEXT(&error));
        return false;
    }

    result->healthy_ns = load_now_ns();
    drill_add_objective(result, "recovery", "Full health", true, limit,
                        "%.1f s after the fault ended",
                        drill_ms(result->undo_ns, result->healthy_ns) / 1000);
    return true;
}

/* --- the drill --- */

/* Fills in the limits that no option has set, which are 0. A change may have to wait for an
 * election and for the lease of the failed server; its limit is that time in whole seconds. */
static struct drill_limits limits_of(const struct drill_fault *fault)
{
    const Kmw__ClusterSettings *settings = fault->status->settings;
    const bool is_outage = fault->drill->target == TARGET_MAJORITY;
    const unsigned outage_ms = is_outage ? fault->options->seconds * 1000 : 0;
    struct drill_limits limits = fault->options->limits;
    unsigned wait_s = KM_CLIENT_TIMEOUT_MS / 1000;

    if (settings)
        wait_s = km_revocation_max_ms(settings->election_ms, settings->longest_lease_ms) / 1000;

    if (limits.ms[DRILL_USE] == 0)
        limits.ms[DRILL_USE] = is_outage ? outage_ms + OUTAGE_MARGIN_MS : USE_MS_DEFAULT;
    if (limits.ms[DRILL_CHANGE] == 0)
        limits.ms[DRILL_CHANGE] = outage_ms + MAX(wait_s * 1000, OUTAGE_MARGIN_MS);
    return limits;
}

static void describe_fault(const struct drill_fault *fault, struct drill_result *result)
{
    const Kmw__Server *leader = cluster_find(fault->status, fault->status->leader);

    for (size_t i = 0; i < fault->n_targets; i++) {
        size_t len = strlen(result->targets);

        snprintf(result->targets + len, sizeof(result->targets) - len, "%s%s", i ? ", " : "",
                 fault->targets[i]->name);
    }

    snprintf(result->cluster, sizeof(result->cluster), "%s", fault->status->cluster);
    snprintf(result->leader, sizeof(result->leader), "%s", leader ? leader->name : "");
    result->limits = limits_of(fault);
}

bool drill_run_fault(const struct drill_fault *fault, struct drill_result *ret)
{
    struct run run = {.fault = fault, .result = ret};
    struct km_error error = {0};
    bool may_continue = false;

    describe_fault(fault, ret);
    fprintf(stderr, "%s: starting the load\n", ret->drill);

    if (prepare(&run, &error)) {
        may_continue = inject_and_undo(&run);
        may_continue &= recover(&run);
        sleep_ms(AFTER_MS);
        ret->end_ns = load_now_ns();

        run.watcher.stop = true;
        pthread_join(run.watcher.thread, NULL);
        unsigned long lost = drill_load_stop(run.load);
        may_continue &= drill_measure(run.load, lost, ret);
    } else {
        drill_add_objective(ret, "fault", "Fault", false, "", "not injected: %s",
                            KM_ERROR_TEXT(&error));
    }

    if (run.may_persist)
        drill_print_undo(fault, "the fault may persist, or begin late; if `keymoot cluster status` "
                                "shows it, end it with");

    km_client_free(run.watcher.client);
    drill_load_free(run.load);
    return may_continue;
}
