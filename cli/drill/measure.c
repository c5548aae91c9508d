/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns the recorded calls of a drill into statistics, and compares them with the objectives. Main
 * thread.
 */
#include "cli/drill/report.h"

#include "common/pkcs11/error_rv.h"
#include "common/util/array.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define NS_PER_MS 1000000

/* With fewer successes per bar, a chart would show whether a call happened to end in an interval,
 * instead of a rate. */
#define CALLS_PER_BAR_MIN 20

double drill_ms(uint64_t from_ns, uint64_t to_ns)
{
    return (double)(int64_t)(to_ns - from_ns) / NS_PER_MS;
}

/* --- statistics --- */

/* Returns a copy of the calls of `kind`, which the caller frees. */
static struct load_call *collect(const struct drill_load *load, enum drill_kind kind, size_t *ret_n)
{
    const struct load_log *log;
    size_t max = 1;

    for (unsigned i = 0; (log = drill_load_log(load, i)); i++)
        max += log->n;

    struct load_call *calls = km_calloc(max, sizeof(*calls));

    *ret_n = 0;
    for (unsigned i = 0; (log = drill_load_log(load, i)); i++)
        for (size_t j = 0; j < log->n; j++)
            if (log->calls[j].kind == kind)
                calls[(*ret_n)++] = log->calls[j];
    return calls;
}

/* `ends` are the sorted end times of the successful calls. */
static void find_gap(const struct drill_result *result, const uint64_t *ends, size_t n,
                     struct drill_stats *stats)
{
    uint64_t last_ns = result->start_ns;

    for (size_t i = 0; i <= n; i++) {
        uint64_t at_ns = i < n ? ends[i] : result->end_ns;

        if (drill_ms(last_ns, at_ns) > stats->gap_ms) {
            stats->gap_ms = drill_ms(last_ns, at_ns);
            stats->gap_start_ns = last_ns;
        }
        last_ns = at_ns;
    }
}

static unsigned choose_bar_ms(double total_ms, unsigned long calls)
{
    static const unsigned fractions_ms[] = {100, 200, 500};

    for (size_t i = 0; i < KM_COUNT(fractions_ms); i++) {
        double n_bars = total_ms / fractions_ms[i];

        if (n_bars < DRILL_BARS_MAX && (double)calls >= n_bars * CALLS_PER_BAR_MIN)
            return fractions_ms[i];
    }

    return ((unsigned)(total_ms / 1000 / DRILL_BARS_MAX) + 1) * 1000;
}

/* A bar begins at the fault. Leaves out the incomplete ones at both ends, which would look low. */
static void fill_bars(const struct drill_result *result, const struct load_call *calls,
                      struct drill_stats *stats)
{
    stats->bar_ms =
        choose_bar_ms(drill_ms(result->start_ns, result->end_ns), stats->calls - stats->errors);

    const uint64_t bar_ns = (uint64_t)stats->bar_ms * NS_PER_MS;
    stats->bars_start_ns = result->start_ns + (result->fault_ns - result->start_ns) % bar_ns;
    stats->n_bars = MIN((result->end_ns - stats->bars_start_ns) / bar_ns, DRILL_BARS_MAX);

    for (size_t i = 0; i < stats->calls; i++) {
        uint64_t bar = (calls[i].end_ns - stats->bars_start_ns) / bar_ns;

        if (calls[i].end_ns < stats->bars_start_ns || bar >= stats->n_bars)
            continue;
        if (calls[i].rv == CKR_OK)
            stats->bars[bar].succeeded++;
        else
            stats->bars[bar].failed++;
    }
}

/* Sets `*ret_error` to the result of a failed call, if there is one. */
static void measure_kind(const struct drill_load *load, enum drill_kind kind,
                         struct drill_result *result, CK_RV *ret_error)
{
    struct drill_stats *stats = &result->kinds[kind];
    size_t n_calls;
    size_t n = 0;

    /* The end times and durations of the successful calls. */
    KM_CLEANUP(km_freep) struct load_call *calls = collect(load, kind, &n_calls);
    KM_CLEANUP(km_freep) uint64_t *ends = km_calloc(n_calls + 1, sizeof(*ends));
    KM_CLEANUP(km_freep) uint64_t *durations = km_calloc(n_calls + 1, sizeof(*durations));

    for (const struct load_call *call = calls; call < calls + n_calls; call++) {
        stats->longest_ms = MAX(stats->longest_ms, drill_ms(call->start_ns, call->end_ns));
        if (call->rv == CKR_OK) {
            durations[n] = call->end_ns - call->start_ns;
            ends[n++] = call->end_ns;
        } else {
            *ret_error = call->rv;
        }
    }

    qsort(ends, n, sizeof(*ends), km_compare_u64);
    qsort(durations, n, sizeof(*durations), km_compare_u64);
    stats->calls = n_calls;
    stats->errors = n_calls - n;
    stats->p50_ms = (double)durations[n / 2] / NS_PER_MS;
    find_gap(result, ends, n, stats);
    fill_bars(result, calls, stats);
}

/* --- objectives and facts --- */

/* Checks both times, because calls that fail at once are short even during a long outage. */
static void judge_delay(struct drill_result *result, enum drill_kind kind, const char *id,
                        const char *name)
{
    const struct drill_stats *stats = &result->kinds[kind];
    const double delay_ms = MAX(stats->gap_ms, stats->longest_ms);
    char limit[32];

    snprintf(limit, sizeof(limit), "%u ms", result->limits.ms[kind]);
    drill_add_objective(result, id, name, delay_ms <= result->limits.ms[kind], limit, "%.0f ms",
                        delay_ms);
}

static bool judge_errors(struct drill_result *result, CK_RV error)
{
    const unsigned long n = result->kinds[DRILL_USE].errors + result->kinds[DRILL_CHANGE].errors;
    const bool is_met = n <= result->limits.errors;
    char limit[32] = "any";
    char example[64] = "";

    if (result->limits.errors != DRILL_ERRORS_ANY)
        snprintf(limit, sizeof(limit), "%u", result->limits.errors);
    if (error != CKR_OK)
        snprintf(example, sizeof(example), ", such as %s", KM_RV_NAME(error));

    drill_add_objective(result, "errors", "Failed calls", is_met, limit, "%lu%s", n, example);
    return is_met;
}

static void add_facts(struct drill_result *result)
{
    drill_add_fact(result, "Fault", "on server%s %s, for %.1f s",
                   strchr(result->targets, ',') ? "s" : "", result->targets,
                   drill_ms(result->fault_ns, result->undo_ns) / 1000);
    if (result->n_elections == 0)
        drill_add_fact(result, "Election", "none; %s remained the leader", result->leader);

    for (size_t i = 0; i < result->n_elections; i++) {
        const struct drill_election *election = &result->elections[i];

        drill_add_fact(result, "Election",
                       "%s became the leader %.2f s after the fault (term %" PRIu64 "; before: %s)",
                       election->leader, drill_ms(result->fault_ns, election->at_ns) / 1000,
                       election->term, i > 0 ? election[-1].leader : result->leader);
    }
}

/* --- JSON --- */

static json_int_t rounded(double value)
{
    return (json_int_t)(value + 0.5);
}

static json_t *stats_json(const struct drill_stats *stats)
{
    /* clang-format off */
    return json_pack("{s:I, s:I, s:I, s:I, s:f}",
                     "calls", (json_int_t)stats->calls,
                     "errors", (json_int_t)stats->errors,
                     "rto_ms", rounded(stats->gap_ms),
                     "longest_ms", rounded(stats->longest_ms),
                     "p50_ms", (double)rounded(stats->p50_ms * 100) / 100);
    /* clang-format on */
}

static json_t *elections_json(const struct drill_result *result)
{
    json_t *array = json_array();

    for (size_t i = 0; i < result->n_elections; i++) {
        const struct drill_election *election = &result->elections[i];

        /* clang-format off */
        json_array_append_new(array, json_pack("{s:s, s:I, s:I}",
            "leader", election->leader,
            "term", (json_int_t)election->term,
            "after_fault_ms", rounded(drill_ms(result->fault_ns, election->at_ns))));
        /* clang-format on */
    }

    return array;
}

static void add_details(struct drill_result *r, unsigned long lost)
{
    const struct drill_limits *limits = &r->limits;
    json_t *errors = limits->errors == DRILL_ERRORS_ANY ? NULL : json_integer(limits->errors);
    json_t *recovery_ms =
        r->healthy_ns ? json_integer(rounded(drill_ms(r->undo_ns, r->healthy_ns))) : NULL;

    /* clang-format off */
    json_object_update_new(r->details,
        json_pack("{s:s, s:f, s:o?, s:s, s:o, s:o, s:o, s:I, s:{s:o?, s:I, s:I}}",
            "targets", r->targets,
            "fault_s", (double)rounded(drill_ms(r->fault_ns, r->undo_ns) / 100) / 10,
            "recovery_ms", recovery_ms,
            "leader_before", r->leader,
            "elections", elections_json(r),
            "use", stats_json(&r->kinds[DRILL_USE]),
            "change", stats_json(&r->kinds[DRILL_CHANGE]),
            "rpo_changes", (json_int_t)lost,
            "objectives",
                "errors", errors,
                "use_ms", (json_int_t)limits->ms[DRILL_USE],
                "change_ms", (json_int_t)limits->ms[DRILL_CHANGE]));
    /* clang-format on */
}

bool drill_measure(const struct drill_load *load, unsigned long lost, struct drill_result *result)
{
    CK_RV error = CKR_OK;

    measure_kind(load, DRILL_CHANGE, result, &error);
    measure_kind(load, DRILL_USE, result, &error);

    judge_delay(result, DRILL_USE, "use_ms", "Delay of signatures (RTO)");
    judge_delay(result, DRILL_CHANGE, "change_ms", "Delay of changes (RTO)");
    bool has_few_errors = judge_errors(result, error);
    drill_add_objective(result, "rpo_changes", "Lost changes (RPO)", lost == 0, "0", "%lu", lost);

    add_facts(result);
    add_details(result, lost);
    return has_few_errors && lost == 0;
}
