/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulator's command line. It runs each seed in a separate process and reports the
 * failures, with a command that replays them.
 */
#include "tests/sim/sim.h"

#include "common/util/log.h"

#include <getopt.h>
#include <malloc.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static const struct mutant mutants[] = {
#define MUTANT(name, ...) {name, __VA_ARGS__},
#include "tests/sim/mutants.def"
#undef MUTANT
};
#define N_MUTANTS (sizeof(mutants) / sizeof(mutants[0]))

static uint64_t run_us = 14000 * MS;
static uint64_t heal_us = 8000 * MS;

static void on_heal(void *arg)
{
    (void)arg;
    sim.is_healed = true;
    faults_heal();
}

static void on_stop_clients(void *arg)
{
    (void)arg;
    clients_stop();
}

static unsigned cluster_size(uint64_t seed)
{
    if (seed % 11 == 5)
        return 1;
    if (seed % 11 == 7)
        return 7;

    return seed % 3 == 0 ? 5 : 3;
}

static void run(uint64_t seed, const struct mutant *mutant, const char *scenario, bool is_traced)
{
    unsigned n_nodes = cluster_size(seed);

    if (scenario != NULL && strcmp(scenario, "all") == 0)
        scenario = scenario_of_seed(seed);
    memset(&sim, 0, sizeof(sim));
    sim.seed = seed;
    sim.rng = seed * 0x2545f4914f6cdd1du + 1;
    sim.hash = 0xcbf29ce484222325u;
    sim.is_traced = is_traced;
    sim.scenario = scenario;
    if (mutant != NULL)
        sim.mutant = *mutant;

    sim.loss = 0.002;
    sim.delay_max_us = 1500;
    sim.election_ms = 300;
    sim.threshold = 60 + (unsigned)rnd_below(200);
    sim.trailing = 10 + (unsigned)rnd_below(100);

    /* Enable erasure for a third of the seeds, unless it could hide another mutant. */
    if (seed % 3 == 1 && (mutant == NULL || km_mutant_is_active(KM_MUTANT_NO_ERASURE)))
        sim.erase_period_ms = 30 + (unsigned)rnd_below(400);
    sim.end_us = run_us + heal_us;

    /* Real storage triples the cost of a run, so only some seeds use it. */
    sim.has_real_storage = scenario == NULL && seed % 8 == 2 && !sim.mutant.no_sync;
    if (scenario != NULL && !scenario_prepare(scenario, &n_nodes))
        fail("unknown scenario %s", scenario);
    if (sim.has_real_storage)
        files_start();

    cluster_make(n_nodes, scenario == NULL && chance(0.25) ? 1 + (unsigned)rnd_below(2) : 0);
    clients_start();
    faults_start();
    at(run_us, NULL, on_heal, NULL);
    at(run_us + 2000 * MS, NULL, faults_decommission, NULL);
    at(sim.end_us - 4500 * MS, NULL, on_stop_clients, NULL);

    while (run_next())
        ;
    sim.now = sim.end_us;
    check_end();
    show_trace();
}

struct outcome {
    bool is_ok;
    uint64_t hash;
    uint64_t events;
    uint64_t uses;
    uint64_t changes;
    uint64_t reads;
    uint64_t redirects;
    uint64_t elections;
    uint64_t crashes;
    uint64_t installs;
    uint64_t flips;
    uint64_t refusals;
    unsigned n_gaps;
    uint32_t gaps_us[GAPS_MAX];
};

static struct outcome run_in_child(uint64_t seed, const struct mutant *mutant, const char *scenario,
                                   bool is_traced, bool is_quiet)
{
    struct outcome outcome = {0};
    int pipes[2];
    int status = 0;
    pid_t pid;

    fflush(stdout);
    if (pipe(pipes) != 0 || (pid = fork()) < 0) {
        perror("sim");
        exit(2);
    }

    if (pid == 0) {
        close(pipes[0]);
        if (is_quiet && freopen("/dev/null", "w", stdout) == NULL)
            _exit(2);

        /* Limit the processor time, because a run at a low priority may wait for long. */
        (void)setrlimit(RLIMIT_CPU, &(struct rlimit){120, 120});

        /* Keep freed memory: mapping and unmapping pages is slow. */
        (void)mallopt(M_MMAP_THRESHOLD, 1 << 30);
        (void)mallopt(M_TOP_PAD, 16 << 20);
        (void)mallopt(M_TRIM_THRESHOLD, INT_MAX);
        run(seed, mutant, scenario, is_traced);
        outcome =
            (struct outcome){true,      sim.hash,      sim.n_events,  sim.uses,    sim.changes,
                             sim.reads, sim.redirects, sim.elections, sim.crashes, sim.installs,
                             sim.flips, sim.refusals,  sim.n_gaps,    {0}};
        memcpy(outcome.gaps_us, sim.gaps_us, sizeof(outcome.gaps_us));
        if (write(pipes[1], &outcome, sizeof(outcome)) != (ssize_t)sizeof(outcome))
            _exit(2);
        _exit(0);
    }

    close(pipes[1]);
    if (read(pipes[0], &outcome, sizeof(outcome)) != (ssize_t)sizeof(outcome))
        memset(&outcome, 0, sizeof(outcome));
    close(pipes[0]);
    waitpid(pid, &status, 0);
    if (WIFSIGNALED(status) && !is_quiet)
        printf("seed %llu: ended by signal %d\n", (unsigned long long)seed, WTERMSIG(status));

    outcome.is_ok = outcome.is_ok && WIFEXITED(status) && WEXITSTATUS(status) == 0;
    return outcome;
}

/* --- campaigns: parallel processes that share a queue of work --- */

#define GAPS_KEPT 65536

static struct campaign {
    _Atomic uint64_t next, n_done;
    _Atomic unsigned n_failed;
    _Atomic uint64_t events;
    _Atomic uint64_t uses;
    _Atomic uint64_t changes;
    _Atomic uint64_t reads;
    _Atomic uint64_t redirects;
    _Atomic uint64_t elections;
    _Atomic uint64_t crashes;
    _Atomic uint64_t installs;
    _Atomic uint64_t flips;
    _Atomic uint64_t refusals;
    _Atomic size_t n_gaps;
    uint32_t gaps_us[GAPS_KEPT];
} *campaign; /* in shared memory */

static struct {
    uint64_t first;
    uint64_t seeds;
    time_t end; /* the deadline, or 0 to run all seeds */
    unsigned jobs;
    const char *scenario;
    const struct mutant *mutant;
    bool is_traced;
} options = {.first = 1, .seeds = 100, .jobs = 1};

static void count(const struct outcome *outcome)
{
    size_t at = campaign->n_gaps += outcome->n_gaps;

    if (at <= GAPS_KEPT)
        memcpy(campaign->gaps_us + at - outcome->n_gaps, outcome->gaps_us,
               outcome->n_gaps * sizeof(outcome->gaps_us[0]));
    campaign->events += outcome->events;
    campaign->uses += outcome->uses;
    campaign->changes += outcome->changes;
    campaign->reads += outcome->reads;
    campaign->redirects += outcome->redirects;
    campaign->elections += outcome->elections;
    campaign->crashes += outcome->crashes;
    campaign->installs += outcome->installs;
    campaign->flips += outcome->flips;
    campaign->refusals += outcome->refusals;
}

static void run_seed(uint64_t i)
{
    uint64_t seed = options.first + i;
    struct outcome outcome =
        run_in_child(seed, options.mutant, options.scenario, options.is_traced, false);

    if (i == 0 && outcome.is_ok &&
        run_in_child(seed, options.mutant, options.scenario, false, true).hash != outcome.hash) {
        printf("seed %llu: two runs differ: the simulator is not deterministic\n",
               (unsigned long long)seed);
        outcome.is_ok = false;
    }

    if (!outcome.is_ok) {
        campaign->n_failed++;
        if (!options.is_traced && options.seeds == 1)
            run_in_child(seed, options.mutant, options.scenario, true, false);
        printf("replay: tests/sim/sim%s%s --seconds %llu --seed %llu --trace\n",
               options.scenario != NULL ? " --scenario " : "",
               options.scenario != NULL ? options.scenario : "",
               (unsigned long long)(run_us / (1000 * MS)), (unsigned long long)seed);
    }

    count(&outcome);
    if (options.seeds == 1)
        printf("seed %llu: hash %016llx\n", (unsigned long long)seed,
               (unsigned long long)outcome.hash);
}

/* Searches for a seed that fails with the mutant and passes without it. */
static void search(const struct mutant *mutant)
{
    for (uint64_t seed = options.first; seed < options.first + options.seeds; seed++) {
        if (run_in_child(seed, mutant, mutant->scenario, false, true).is_ok ||
            !run_in_child(seed, NULL, mutant->scenario, false, true).is_ok)
            continue;

        run_in_child(seed, mutant, mutant->scenario, false, false); /* print the failure */
        printf("   mutant %s: \"%s\" is violated with seed %llu\n", mutant->name, mutant->property,
               (unsigned long long)seed);
        return;
    }

    campaign->n_failed++;
    printf("   mutant %s: \"%s\" still holds after %llu seeds: NOT detected\n", mutant->name,
           mutant->property, (unsigned long long)options.seeds);
}

static void search_nth(uint64_t i)
{
    search(&mutants[i]);
}

/* Returns the CPU time of all runs, which are child processes. */
static double cpu_seconds(void)
{
    struct rusage usage;
    getrusage(RUSAGE_CHILDREN, &usage);
    return (double)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) +
           (double)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) / 1e6;
}

/* Calls work(0) to work(n - 1), distributed over the jobs. */
static void run_jobs(void (*work)(uint64_t i), uint64_t n)
{
    for (unsigned job = 0; job < options.jobs; job++) {
        fflush(stdout);
        if (options.jobs > 1 && fork() != 0)
            continue;

        for (uint64_t i;
             (i = campaign->next++) < n && (options.end == 0 || time(NULL) < options.end);
             campaign->n_done++)
            work(i);
        if (options.jobs > 1) {
            fflush(stdout);
            _exit(0);
        }
    }

    while (wait(NULL) > 0)
        continue;
}

static int compare_gaps(const void *a, const void *b)
{
    return (*(const uint32_t *)a > *(const uint32_t *)b) -
           (*(const uint32_t *)a < *(const uint32_t *)b);
}

static void show_gaps(void)
{
    size_t n = campaign->n_gaps < GAPS_KEPT ? campaign->n_gaps : GAPS_KEPT;
    const uint32_t *gaps = campaign->gaps_us;
    const double election_us = 300.0 * MS;

    if (n == 0)
        return;

    qsort(campaign->gaps_us, n, sizeof(campaign->gaps_us[0]), compare_gaps);
    printf("%zu failovers: median %.2f, p90 %.2f, p99 %.2f, longest %.2f election "
           "timeouts\n",
           n, gaps[n / 2] / election_us, gaps[n * 9 / 10] / election_us,
           gaps[n * 99 / 100] / election_us, gaps[n - 1] / election_us);
}

static int usage(void)
{
    fprintf(stderr,
            "usage: sim [OPTION...]\n"
            "  --seed N         run one seed\n"
            "  --seeds N        run N seeds (default 100)\n"
            "  --first N        start at seed N (default 1)\n"
            "  --for SECONDS    run new seeds until this much real time has passed\n"
            "  --seconds N      simulated seconds of faults per run (default 14); 8 without\n"
            "                   faults follow\n"
            "  --scenario NAME  inject scripted instead of random faults; \"all\" rotates them\n"
            "  --mutant NAME    check that a deliberate bug is detected; \"all\" tries each\n"
            "  --jobs N         run N seeds in parallel\n"
            "  --trace          print the events of each run\n"
            "mutants:");
    for (size_t i = 0; i < N_MUTANTS; i++)
        fprintf(stderr, " %s", mutants[i].name);
    fprintf(stderr, "\n");
    return 2;
}

int main(int argc, char **argv)
{
    static const struct option names[] = {{"seed", 1, NULL, 's'},     {"seeds", 1, NULL, 'n'},
                                          {"first", 1, NULL, 'f'},    {"mutant", 1, NULL, 'p'},
                                          {"scenario", 1, NULL, 'c'}, {"jobs", 1, NULL, 'j'},
                                          {"for", 1, NULL, 'e'},      {"seconds", 1, NULL, 't'},
                                          {"trace", 0, NULL, 'v'},    {NULL, 0, NULL, 0}};
    const char *mutant_name = NULL;
    bool has_seed_count = false;
    int c;

    if (km_log_open("sim", "none", KM_LOG_ERROR) != KM_OK)
        return 2;

    while ((c = getopt_long(argc, argv, "", names, NULL)) != -1) {
        uint64_t number = optarg != NULL ? strtoull(optarg, NULL, 10) : 0;

        switch (c) {
        case 's':
            options.first = number;
            options.seeds = 1;
            has_seed_count = true;
            break;
        case 'n':
            options.seeds = number;
            has_seed_count = true;
            break;
        case 'f':
            options.first = number;
            break;
        case 'e':
            options.end = time(NULL) + (time_t)number;
            options.seeds = UINT64_MAX - options.first;
            break;
        case 'j':
            options.jobs = (unsigned)number;
            break;
        case 't':
            run_us = number * 1000 * MS;
            break;
        case 'p':
            mutant_name = optarg;
            break;
        case 'c':
            options.scenario = optarg;
            break;
        case 'v':
            options.is_traced = true;
            break;
        default:
            return usage();
        }
    }

    campaign =
        mmap(NULL, sizeof(*campaign), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (campaign == MAP_FAILED || options.jobs == 0)
        return usage();
    if (mutant_name != NULL && !has_seed_count)
        options.seeds = 1000;
    if (mutant_name != NULL && strcmp(mutant_name, "all") == 0) {
        run_jobs(search_nth, N_MUTANTS);
        printf("%zu mutants, %u not detected\n", N_MUTANTS, campaign->n_failed);
        return campaign->n_failed != 0;
    }

    for (size_t i = 0; mutant_name != NULL && i < N_MUTANTS; i++)
        if (strcmp(mutant_name, mutants[i].name) == 0)
            options.mutant = &mutants[i];
    if (mutant_name != NULL && options.mutant == NULL)
        return usage();
    if (options.mutant != NULL && options.seeds > 1) {
        search(options.mutant);
        return campaign->n_failed != 0;
    }

    if (options.mutant != NULL && options.scenario == NULL)
        options.scenario = options.mutant->scenario;
    run_jobs(run_seed, options.seeds);

    uint64_t run_s = (run_us + heal_us) / (1000 * MS);
    printf("%llu seeds of %llu s, %u failed, %.0f times real time on each core; %llu events, %llu "
           "changes, %llu uses, "
           "%llu reads, %llu redirects, "
           "%llu elections, %llu crashes, %llu snapshots installed, %llu bits flipped, %llu of "
           "them detected\n",
           (unsigned long long)campaign->n_done, (unsigned long long)run_s, campaign->n_failed,
           (double)(campaign->n_done * run_s) / cpu_seconds(), (unsigned long long)campaign->events,
           (unsigned long long)campaign->changes, (unsigned long long)campaign->uses,
           (unsigned long long)campaign->reads, (unsigned long long)campaign->redirects,
           (unsigned long long)campaign->elections, (unsigned long long)campaign->crashes,
           (unsigned long long)campaign->installs, (unsigned long long)campaign->flips,
           (unsigned long long)campaign->refusals);
    show_gaps();
    return campaign->n_failed != 0;
}
