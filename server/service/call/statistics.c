/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts answered requests, and turns the counts into metrics (docs/reference/monitoring.md).
 * Labels with a fixed set of values are atomic counters. Tokens, identities and rules are in tables
 * of limited size (server/util/named_counters.h). Any thread.
 */
#include "server/service/call/statistics.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "server/service/call/call.h"
#include "server/service/state/state_private.h"
#include "server/util/named_counters.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

enum outcome { SUCCESS, ERROR, DENIED, RETRY, N_OUTCOMES };

static const char *const outcome_names[N_OUTCOMES] = {"success", "error", "denied", "retry"};

static const char *const op_names[KM_N_OPS] = {
#define KM_OP(op, name, ...) name,
#include "server/service/call/dispatch.def"
#undef KM_OP
};

/* The operations that are told apart for each token and identity. The rest count as one more. */
static const enum km_action key_uses[] = {
    KM_ACTION_SIGN, KM_ACTION_VERIFY, KM_ACTION_ENCRYPT, KM_ACTION_DECRYPT,
    KM_ACTION_WRAP, KM_ACTION_UNWRAP, KM_ACTION_DERIVE,
};
#define N_KEY_USES KM_COUNT(key_uses)

_Static_assert((N_KEY_USES + 1) * N_OUTCOMES <= KM_COUNTERS_PER_NAME, "too few counters");

/* From a cached key in the same zone to a key generation in an HSM. */
static const int64_t bucket_bounds_us[] = {
    100,   250,    500,    1000,   2500,    5000,    10000,   25000,
    50000, 100000, 250000, 500000, 1000000, 2500000, 5000000, 10000000,
};
#define N_BOUNDS KM_COUNT(bucket_bounds_us)

struct op_counters {
    atomic_ullong outcomes[N_OUTCOMES];
    atomic_ullong buckets[N_BOUNDS + 1]; /* not cumulative; the last one has no bound */
    atomic_ullong duration_us;
};

struct km_statistics {
    struct op_counters ops[KM_N_OPS];
    atomic_ullong decryptions[N_OUTCOMES];
    atomic_ullong requested_rotations;
    atomic_ullong scheduled_rotations;
    atomic_llong overdue_rotations; /* -1: this server has no result of a compliance check */
    atomic_llong disallowed_keys;
    atomic_llong retiring_keys;
    struct km_named_counters *tokens;
    struct km_named_counters *identities;
    struct km_named_counters *denying_rules;
};

struct km_statistics *km_statistics_new(void)
{
    struct km_statistics *statistics = calloc(1, sizeof(*statistics));

    if (!statistics)
        return NULL;

    statistics->overdue_rotations = -1;
    statistics->tokens = km_named_counters_new();
    statistics->identities = km_named_counters_new();
    statistics->denying_rules = km_named_counters_new();
    if (statistics->tokens && statistics->identities && statistics->denying_rules)
        return statistics;

    km_statistics_free(statistics);
    return NULL;
}

void km_statistics_free(struct km_statistics *statistics)
{
    if (!statistics)
        return;

    km_named_counters_free(statistics->tokens);
    km_named_counters_free(statistics->identities);
    km_named_counters_free(statistics->denying_rules);
    free(statistics);
}

/* --- counting --- */

static void add(atomic_ullong *counter, uint64_t n)
{
    atomic_fetch_add_explicit(counter, n, memory_order_relaxed);
}

static enum outcome outcome_of(const struct km_call *call)
{
    if (call->out.verdict != KMW__REPLY__VERDICT__ANSWER)
        return RETRY;
    if (call->out.rv == CKR_OK && !call->audit.is_denied_by_omission)
        return SUCCESS;
    return call->access.rule ? DENIED : ERROR;
}

static void count_duration(struct op_counters *counters, int64_t duration_us)
{
    size_t bucket = 0;

    while (bucket < N_BOUNDS && duration_us > bucket_bounds_us[bucket])
        bucket++;

    add(&counters->buckets[bucket], 1);
    add(&counters->duration_us, (uint64_t)duration_us);
}

static void count_by_name(struct km_statistics *statistics, const struct km_call *call,
                          enum outcome outcome, int64_t now_ms)
{
    unsigned use = 0;

    while (use < N_KEY_USES && key_uses[use] != km_operation_action(call->parsed.operation))
        use++;

    unsigned index = use * N_OUTCOMES + outcome;

    if (call->resolved.has_token) {
        char label[sizeof(call->resolved.token.label)] = "";

        memcpy(label, call->resolved.token.label, km_token_label_len(call->resolved.token.label));
        km_named_counters_add(statistics->tokens, label, call->resolved.token.owner, index, now_ms);
    }

    /* A revoked certificate must not keep a name in the table. */
    const char *who = call->access.has_valid_certificate ? call->identity->who : NULL;
    km_named_counters_add(statistics->identities, who, NULL /* owner */, index, now_ms);

    if (outcome == DENIED)
        km_named_counters_add(statistics->denying_rules, call->access.rule, NULL /* owner */, 0,
                              now_ms);
}

static bool has_added_version(const struct km_call *call)
{
    return call->outcome.is_committed && !call->outcome.is_replay && call->prepared.n_drafts > 0 &&
           km_operation_action(call->parsed.operation) == KM_ACTION_ROTATE;
}

void km_statistics_count(struct km_statistics *statistics, const struct km_call *call, unsigned op)
{
    enum outcome outcome = outcome_of(call);
    int64_t now_us = km_now_us();

    add(&statistics->ops[op].outcomes[outcome], 1);
    count_duration(&statistics->ops[op], now_us - call->received_us);

    /* The members of a batch are counted one by one. */
    if (op != KM_OP_BATCH)
        count_by_name(statistics, call, outcome, now_us / 1000);

    /* Unwrapping can probe a key too, so count it, as the alert "failed-decryptions" does. */
    enum km_action action = km_operation_action(call->parsed.operation);
    if (action == KM_ACTION_DECRYPT || action == KM_ACTION_UNWRAP)
        add(&statistics->decryptions[outcome], 1);

    if (outcome == SUCCESS && has_added_version(call)) {
        bool is_scheduled = km_identity_is_system(call->identity);

        add(is_scheduled ? &statistics->scheduled_rotations : &statistics->requested_rotations, 1);
    }
}

void km_statistics_set_noncompliance(struct km_statistics *statistics,
                                     struct km_noncompliance counts)
{
    statistics->disallowed_keys = counts.n_disallowed;
    statistics->retiring_keys = counts.n_retiring;
    statistics->overdue_rotations = counts.n_overdue;
}

/* --- collecting --- */

static void collect_requests(struct km_statistics *statistics, struct km_samples *samples)
{
    km_samples_begin(samples, "requests_total", "counter", "Requests that this server answered");

    for (size_t op = 0; op < KM_N_OPS; op++)
        for (size_t i = 0; i < N_OUTCOMES; i++)
            km_samples_add(samples,
                           KM_LABELS("operation", op_names[op], "outcome", outcome_names[i]),
                           (double)statistics->ops[op].outcomes[i]);
}

static void collect_histogram(struct op_counters *counters, const char *operation,
                              struct km_samples *samples)
{
    uint64_t totals[N_BOUNDS + 1];
    uint64_t total = 0;

    for (size_t i = 0; i <= N_BOUNDS; i++) {
        total += counters->buckets[i];
        totals[i] = total;
    }

    /* Most servers never see most operations. */
    if (total == 0)
        return;

    for (size_t i = 0; i <= N_BOUNDS; i++) {
        char bound[16] = "+Inf";

        if (i < N_BOUNDS)
            snprintf(bound, sizeof(bound), "%g", (double)bucket_bounds_us[i] / 1e6);
        km_samples_add_part(samples, "_bucket", KM_LABELS("operation", operation, "le", bound),
                            (double)totals[i]);
    }

    km_samples_add_part(samples, "_sum", KM_LABELS("operation", operation),
                        (double)counters->duration_us / 1e6);
    km_samples_add_part(samples, "_count", KM_LABELS("operation", operation), (double)total);
}

/* Returns the counts of `counters`; none if memory is short. */
static size_t read_counts(struct km_named_counters *counters, struct km_samples *samples,
                          const struct km_named_counts **ret)
{
    size_t n = 0;

    *ret = km_named_counters_read(counters, samples->arena, &n);
    samples->has_failed |= !*ret;
    return n;
}

/* All outcomes appear with the first use, so that the first error is an increase from zero. */
static void collect_key_use(const struct km_named_counts *named, const char *label, size_t use,
                            struct km_samples *samples)
{
    const char *operation = use < N_KEY_USES ? km_action_name(key_uses[use]) : "other";
    const uint64_t *counts = &named->counts[use * N_OUTCOMES];
    uint64_t total = 0;

    for (size_t i = 0; i < N_OUTCOMES; i++)
        total += counts[i];

    for (size_t i = 0; total > 0 && i < N_OUTCOMES; i++)
        km_samples_add(
            samples,
            KM_LABELS(label, named->name, "operation", operation, "outcome", outcome_names[i]),
            (double)counts[i]);
}

static void collect_by_name(struct km_named_counters *counters, const char *label,
                            struct km_samples *samples)
{
    const struct km_named_counts *named;
    size_t n = read_counts(counters, samples, &named);

    for (size_t i = 0; i < n; i++)
        for (size_t use = 0; use <= N_KEY_USES; use++)
            collect_key_use(&named[i], label, use, samples);
}

static void collect_denials(struct km_statistics *statistics, struct km_samples *samples)
{
    const struct km_named_counts *rules;
    size_t n = read_counts(statistics->denying_rules, samples, &rules);

    km_samples_begin(samples, "denials_total", "counter",
                     "Requests that a built-in rule or the policy denied");
    for (size_t i = 0; i < n; i++)
        km_samples_add(samples, KM_LABELS("rule", rules[i].name), (double)rules[i].counts[0]);
}

static void collect_rotations(struct km_statistics *statistics, struct km_samples *samples)
{
    long long overdue = statistics->overdue_rotations;

    km_samples_begin(samples, "rotations_total", "counter",
                     "Versions that this server added to existing keys and secrets");
    km_samples_add(samples, KM_LABELS("trigger", "request"),
                   (double)statistics->requested_rotations);
    km_samples_add(samples, KM_LABELS("trigger", "schedule"),
                   (double)statistics->scheduled_rotations);

    if (overdue < 0)
        return;

    km_samples_gauge(samples, "rotations_overdue",
                     "Keys and secrets that were overdue after the leader's latest check",
                     (double)overdue);

    km_samples_begin(samples, "keys_noncompliant", "gauge",
                     "Keys whose algorithm was noncompliant in the leader's latest check");
    km_samples_add(samples, KM_LABELS("reason", "disallowed"), (double)statistics->disallowed_keys);
    km_samples_add(samples, KM_LABELS("reason", "retiring"), (double)statistics->retiring_keys);
}

void km_service_collect_metrics(struct km_service *service, struct km_samples *samples)
{
    struct km_statistics *statistics = service->statistics;

    if (service->conf.collect_metrics)
        service->conf.collect_metrics(service->conf.collect_metrics_arg, samples);
    collect_requests(statistics, samples);

    km_samples_begin(samples, "request_duration_seconds", "histogram",
                     "Time from the receipt of a request to its reply");
    for (size_t op = 0; op < KM_N_OPS; op++)
        collect_histogram(&statistics->ops[op], op_names[op], samples);

    km_samples_begin(samples, "token_operations_total", "counter", "Requests by token");
    collect_by_name(statistics->tokens, "token", samples);

    km_samples_begin(samples, "identity_operations_total", "counter", "Requests by caller");
    collect_by_name(statistics->identities, "identity", samples);

    km_samples_begin(samples, "decryptions_total", "counter",
                     "Requests to decrypt data or unwrap a key");
    for (size_t i = 0; i < N_OUTCOMES; i++)
        km_samples_add(samples, KM_LABELS("outcome", outcome_names[i]),
                       (double)statistics->decryptions[i]);

    collect_denials(statistics, samples);
    collect_rotations(statistics, samples);
}
