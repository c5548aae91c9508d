/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that a history (history.h) is linearizable.
 *
 * Usage: check_history FILE...
 *
 * Objects are independent, so each is checked separately. The search looks for an order of the
 * calls that respects real time and gives the recorded results on a sequential token (Wing and
 * Gong 1993, with Lowe's memoization). A call with an unknown outcome may take effect at any
 * later time, or never.
 *
 * Key uses need no quorum and have a weaker guarantee: a use that starts after the key's
 * destruction returned must fail, and a use that ends before the destruction began must not be
 * refused.
 *
 * Reads, and searches that find something, need only a lease. Until a write or a destruction has
 * returned, one server may show its effect while another does not. A read that starts in that time
 * must only show no state whose replacement has returned. Empty searches are always linearizable.
 */
#include "tests/system/cluster/history.h"

#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define OBJECT_MAX 47
#define TRIED_MAX (1u << 24) /* search states per object; exceeding this fails the check */
#define NONE UINT32_MAX

struct call {
    char object[OBJECT_MAX + 1];
    enum verb verb;
    enum outcome outcome;
    uint64_t start;
    uint64_t end;
    uint64_t value;
};
static struct call *calls;
static size_t n_calls;
static size_t max_calls;

static void *check_allocation(void *memory)
{
    if (memory)
        return memory;
    perror("check_history");
    exit(2);
}

/* --- the sequential model --- */

/* True if an object in `state` can give the result of `c`. Sets `*next` to the state after the
 * call. The initial state is 0. */
static bool step(const struct call *c, uint64_t state, uint64_t *next)
{
    *next = state;
    switch (c->verb) {
    case VERB_create: /* key states: 0 not created, 1 exists, 2 destroyed */
        *next = 1;
        return state == 0;
    case VERB_destroy:
        *next = c->outcome == OUTCOME_REFUSED ? state : 2;
        return (state == 1) == (c->outcome != OUTCOME_REFUSED);
    case VERB_count:
        return c->value == (state == 1);
    case VERB_write:
        *next = c->value;
        return true;
    case VERB_read:
        return c->value == state;
    case VERB_wrong_pin:
        /* The attempt that locks the PIN already reports it as locked. So does the retry of an
         * earlier one, which is why VERB_locked checks that report as a separate step. */
        *next = state < PIN_TRIES ? state + 1 : state;
        return c->outcome == OUTCOME_UNKNOWN || c->value != 0 || *next < PIN_TRIES;
    case VERB_locked:
        return state == PIN_TRIES;
    case VERB_reset_pin:
        *next = 0;
        return true;
    case VERB_use:
    case N_VERBS:
        break;
    }

    return false;
}

/* --- the search for one object --- */

/* The start or end of a call. Events form a list in time order, and a call's events are unlinked
 * when the call is linearized. */
struct event {
    uint64_t at;
    uint32_t call;
    uint32_t next; /* indexes of events; event 0 is a sentinel */
    uint32_t prev;
    uint32_t end; /* index of the matching end event, or NONE for ends and unknown outcomes */
    bool is_begin;
};

static struct {
    uint64_t *slots;
    size_t n;
    size_t max;
} tried;

static uint64_t mix(uint64_t x)
{
    x += 0x9e3779b97f4a7c15u;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9u;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebu;
    return x ^ (x >> 31);
}

/* Records a search state and returns true if it is new. `key` is a hash of the set of linearized
 * calls and the object's state. */
static bool try_new(uint64_t key)
{
    key |= 1; /* 0 marks an empty slot */
    if (tried.n * 2 >= tried.max) {
        uint64_t *old = tried.slots;
        size_t old_max = tried.max;
        tried.max = old_max ? old_max * 2 : 1024;
        tried.slots = check_allocation(calloc(tried.max, sizeof(*tried.slots)));
        tried.n = 0;
        for (size_t i = 0; i < old_max; i++)
            if (old[i])
                try_new(old[i]);
        free(old);
    }

    for (size_t i = mix(key) & (tried.max - 1);; i = (i + 1) & (tried.max - 1)) {
        if (tried.slots[i] == key)
            return false;
        if (!tried.slots[i]) {
            tried.slots[i] = key;
            tried.n++;
            return true;
        }
    }
}

static int by_time(const void *a, const void *b)
{
    const struct event *x = a;
    const struct event *y = b;

    if (x->at != y->at)
        return x->at < y->at ? -1 : 1;
    return (int)y->is_begin - (int)x->is_begin; /* calls that touch count as overlapping */
}

static void unlink_event(struct event *events, uint32_t i)
{
    events[events[i].prev].next = events[i].next;
    if (events[i].next != NONE)
        events[events[i].next].prev = events[i].prev;
}

static void relink_event(struct event *events, uint32_t i)
{
    events[events[i].prev].next = i;
    if (events[i].next != NONE)
        events[events[i].next].prev = i;
}

/* Returns the linked events of `n` calls. The caller frees them. */
static struct event *events_of(const struct call *history, size_t n)
{
    struct event *events = check_allocation(calloc(2 * n + 1, sizeof(*events)));
    uint32_t *begin = check_allocation(calloc(n, sizeof(*begin)));
    size_t m = 1;

    for (uint32_t i = 0; i < n; i++) {
        events[m++] =
            (struct event){.at = history[i].start, .call = i, .end = NONE, .is_begin = true};
        if (history[i].outcome != OUTCOME_UNKNOWN)
            events[m++] = (struct event){.at = history[i].end, .call = i, .end = NONE};
    }

    qsort(events + 1, m - 1, sizeof(*events), by_time);
    for (uint32_t i = 0; i < m; i++) {
        events[i].prev = i ? i - 1 : NONE;
        events[i].next = i + 1 < m ? i + 1 : NONE;
        if (i && events[i].is_begin)
            begin[events[i].call] = i;
        else if (i)
            events[begin[events[i].call]].end = i;
    }

    free(begin);
    return events;
}

/* True if the call that begins at `at` has an unknown outcome, and an equal call before it is still
 * in the list. Such calls are interchangeable, so the search takes them in order. Otherwise it
 * would try every subset of the hundreds of logins that fail during an outage. */
static bool has_earlier_twin(const struct call *history, const struct event *events, uint32_t at)
{
    const struct call *c = &history[events[at].call];

    if (c->outcome != OUTCOME_UNKNOWN)
        return false;

    for (uint32_t i = events[at].prev; i != 0; i = events[i].prev) {
        const struct call *other = &history[events[i].call];

        if (other->outcome == OUTCOME_UNKNOWN && other->verb == c->verb && other->value == c->value)
            return true;
    }

    return false;
}

/* Returns NULL if the calls are linearizable. Otherwise returns the reason and sets `*ret_stuck`
 * to the call that could not be placed. */
static const char *linearize(const struct call *history, size_t n, const struct call **ret_stuck)
{
    struct event *events = events_of(history, n);

    struct {
        uint32_t event;
        uint64_t state;
    } *done = check_allocation(calloc(n + 1, sizeof(*done)));

    size_t n_done = 0;
    size_t n_left = 0;
    size_t furthest = 0;
    uint64_t state = 0;
    uint64_t next;
    uint64_t set = 0;
    const char *violation = NULL;

    for (size_t i = 0; i < n; i++)
        n_left += history[i].outcome != OUTCOME_UNKNOWN;
    free(tried.slots);
    memset(&tried, 0, sizeof(tried));

    for (uint32_t at = events[0].next; n_left > 0;) {
        if (at != NONE && events[at].is_begin) {
            const struct event *e = &events[at];
            if (!has_earlier_twin(history, events, at) && step(&history[e->call], state, &next) &&
                try_new((set ^ mix(e->call)) + mix(~next))) {
                done[n_done].event = at;
                done[n_done++].state = state;
                state = next;
                set ^= mix(e->call);
                unlink_event(events, at);
                if (e->end != NONE) {
                    unlink_event(events, e->end);
                    n_left--;
                }

                at = events[0].next;
            } else {
                at = e->next;
            }

            continue;
        }

        /* A call has returned without being linearized, so an earlier choice was wrong.
         * Backtrack. */
        if (at != NONE && at > furthest) {
            furthest = at;
            *ret_stuck = &history[events[at].call];
        }

        violation = tried.n > TRIED_MAX ? "search limit exceeded" : "not linearizable";
        if (n_done == 0 || tried.n > TRIED_MAX)
            break;

        violation = NULL;
        uint32_t last = done[--n_done].event;
        state = done[n_done].state;
        set ^= mix(events[last].call);
        if (events[last].end != NONE) {
            relink_event(events, events[last].end);
            n_left++;
        }

        relink_event(events, last);
        at = events[last].next;
    }

    free(done);
    free(events);
    return violation;
}

/* Checks the uses of a key against its destruction. Returns NULL or a description of the
 * violation. */
static const char *check_uses(const struct call *history, size_t n, const struct call **ret_stuck)
{
    uint64_t began = UINT64_MAX;
    uint64_t returned = UINT64_MAX;

    for (size_t i = 0; i < n; i++) {
        if (history[i].verb != VERB_destroy || history[i].outcome == OUTCOME_REFUSED)
            continue;

        began = history[i].start < began ? history[i].start : began;
        if (history[i].outcome == OUTCOME_OK && history[i].end < returned)
            returned = history[i].end;
    }

    for (size_t i = 0; i < n; i++) {
        if (history[i].verb != VERB_use || history[i].outcome == OUTCOME_UNKNOWN)
            continue;

        *ret_stuck = &history[i];
        if (history[i].outcome == OUTCOME_OK && history[i].start > returned)
            return "a key was used after its destruction had returned";
        if (history[i].outcome == OUTCOME_REFUSED && history[i].end < began)
            return "a key was refused before its destruction began";
    }

    return NULL;
}

/* --- reads under a lease --- */

static bool is_replacement(const struct call *c)
{
    return (c->verb == VERB_write || c->verb == VERB_destroy) && c->outcome != OUTCOME_REFUSED;
}

/* Returns until when servers may differ about `change`. If it never returned, that is one lease
 * after a read has first shown its effect. A write that nobody has read does not count. */
static uint64_t end_of_lag(const struct call *history, size_t n, const struct call *change)
{
    const uint64_t lease_ns = 7000000000; /* the longest in these tests, with its margin */

    if (change->outcome == OUTCOME_OK)
        return change->end;

    for (const struct call *c = history; c < history + n; c++) {
        bool shows_write = c->verb == VERB_read && c->value == change->value;
        bool shows_absence = c->verb == VERB_count && c->value == 0;

        if (c->outcome == OUTCOME_OK && c->end >= change->start &&
            (change->verb == VERB_write ? shows_write : shows_absence))
            return c->end + lease_ns;
    }

    return change->verb == VERB_write ? 0 : UINT64_MAX;
}

/* True if `c` needs only a lease, and started while a replacement had not returned. */
static bool may_lag(const struct call *history, size_t n, const struct call *c)
{
    if (c->outcome != OUTCOME_OK ||
        (c->verb != VERB_read && (c->verb != VERB_count || c->value != 1)))
        return false;

    for (size_t i = 0; i < n && history[i].start <= c->start; i++)
        if (is_replacement(&history[i]) && end_of_lag(history, n, &history[i]) >= c->start)
            return true;

    return false;
}

static const char *check_lagging_read(const struct call *history, size_t n, const struct call *read)
{
    bool is_initial = read->verb == VERB_count || read->value == 0;
    bool has_source = read->value == 0;
    uint64_t written_by = is_initial ? 0 : read->end;

    for (const struct call *c = history; c < history + n; c++) {
        bool is_source =
            c->verb == VERB_create || (c->verb == VERB_write && c->value == read->value);

        has_source |= is_source && c->outcome != OUTCOME_REFUSED && c->start <= read->end;
        if (c->outcome == OUTCOME_OK && c->value == read->value && c->end < written_by)
            written_by = c->end;
    }

    for (const struct call *c = history; c < history + n; c++)
        if (is_replacement(c) && c->outcome == OUTCOME_OK && c->start > written_by &&
            c->end < read->start)
            return "a state was read after its replacement had returned";

    return has_source ? NULL : "a state was read before it was written";
}

/* Checks what holds even for reads that lag. Returns NULL or a description of the violation. */
static const char *check_lagging_reads(const struct call *history, size_t n,
                                       const struct call **ret_stuck)
{
    const char *violation = NULL;

    for (size_t i = 0; i < n && !violation; i++) {
        /* The search cannot compare a read with an earlier one that it has omitted. */
        bool is_read = history[i].verb == VERB_read && history[i].outcome == OUTCOME_OK;

        *ret_stuck = &history[i];
        if (is_read || may_lag(history, n, &history[i]))
            violation = check_lagging_read(history, n, &history[i]);
    }

    return violation;
}

/* --- input and output --- */

static const char *const verb_names[] = {
#define HISTORY_NAME(name) #name,
    HISTORY_VERBS(HISTORY_NAME)
#undef HISTORY_NAME
};
static const char *const outcome_names[] = {"ok", "refused", "unknown"};

static int find_name(const char *const *names, int n, const char *name)
{
    for (int i = 0; i < n; i++)
        if (!strcmp(names[i], name))
            return i;
    return -1;
}

static void read_file(const char *path)
{
    FILE *in = strcmp(path, "-") ? fopen(path, "r") : stdin;
    char line[256];
    char verb[16];
    char outcome[16];
    char rest;

    if (!in) {
        perror(path);
        exit(2);
    }

    for (unsigned n = 1; fgets(line, sizeof(line), in); n++) {
        struct call c;
        int fields = sscanf(line, "%47s %15s %" SCNu64 " %" SCNu64 " %" SCNu64 " %15s %c", c.object,
                            verb, &c.start, &c.end, &c.value, outcome, &rest);
        int v = fields == 6 ? find_name(verb_names, N_VERBS, verb) : -1;
        int h = fields == 6 ? find_name(outcome_names, N_OUTCOMES, outcome) : -1;
        if (v < 0 || h < 0 || c.end < c.start) {
            fprintf(stderr, "check_history: %s:%u: malformed line: %s", path, n, line);
            exit(2);
        }

        c.verb = (enum verb)v;
        c.outcome = (enum outcome)h;
        if (n_calls == max_calls) {
            max_calls = max_calls ? max_calls * 2 : 65536;
            calls = check_allocation(realloc(calls, max_calls * sizeof(*calls)));
        }

        calls[n_calls++] = c;
    }

    if (in != stdin)
        fclose(in);
}

static int by_object(const void *a, const void *b)
{
    const struct call *x = a;
    const struct call *y = b;
    int order = strcmp(x->object, y->object);

    if (order != 0)
        return order;
    return x->start < y->start ? -1 : x->start > y->start;
}

/* Copies the calls that matter to the search to `ret` and returns their number. It omits key
 * uses, refused calls other than destructions, reads that may lag or have an unknown outcome, and
 * writes with an unknown outcome whose value was never read. */
static size_t select_relevant(const struct call *history, size_t n, struct call *ret)
{
    size_t m = 0;

    for (size_t i = 0; i < n; i++) {
        bool is_unanswered_read = history[i].outcome == OUTCOME_UNKNOWN &&
                                  (history[i].verb == VERB_read || history[i].verb == VERB_count);
        bool is_refused = history[i].outcome == OUTCOME_REFUSED && history[i].verb != VERB_destroy;
        bool is_seen = history[i].outcome != OUTCOME_UNKNOWN || history[i].verb != VERB_write;
        for (size_t j = 0; j < n && !is_seen; j++)
            is_seen = history[j].verb == VERB_read && history[j].outcome == OUTCOME_OK &&
                      history[j].value == history[i].value;
        if (history[i].verb != VERB_use && !is_unanswered_read && !is_refused && is_seen &&
            !may_lag(history, n, &history[i]))
            ret[m++] = history[i];
    }

    return m;
}

static void print_call(const char *mark, const struct call *c, uint64_t zero)
{
    printf("%s %10.3f to %10.3f ms  %s %s %" PRIu64 ": %s\n", mark, (double)(c->start - zero) / 1e6,
           (double)(c->end - zero) / 1e6, c->object, verb_names[c->verb], c->value,
           outcome_names[c->outcome]);
}

/* Prints the call that could not be placed, and its neighbors. */
static void print_around(const struct call *history, size_t n, const struct call *stuck)
{
    size_t at = 0;

    while (at + 1 < n && history[at].start < stuck->start)
        at++;

    for (size_t i = at > 8 ? at - 8 : 0; i < n && i < at + 8; i++)
        print_call(history[i].start == stuck->start && history[i].end == stuck->end ? "  >" : "   ",
                   &history[i], history[0].start);
}

int main(int argc, char **argv)
{
    size_t n_objects = 0;
    size_t n_violations = 0;
    size_t n_unknown = 0;

    if (argc < 2) {
        fputs("usage: check_history FILE...\n", stderr);
        return 2;
    }

    for (int i = 1; i < argc; i++)
        read_file(argv[i]);
    qsort(calls, n_calls, sizeof(*calls), by_object);

    struct call *relevant = check_allocation(calloc(n_calls + 1, sizeof(*relevant)));
    for (size_t from = 0, to; from < n_calls; from = to) {
        for (to = from; to < n_calls && !strcmp(calls[to].object, calls[from].object); to++)
            n_unknown += calls[to].outcome == OUTCOME_UNKNOWN;

        const struct call *stuck = &calls[from];
        size_t n_relevant = select_relevant(calls + from, to - from, relevant);
        const char *violation = linearize(relevant, n_relevant, &stuck);
        if (violation) {
            printf("%s: %s\n", calls[from].object, violation);
            print_around(relevant, n_relevant, stuck);
        } else if ((violation = check_uses(calls + from, to - from, &stuck)) ||
                   (violation = check_lagging_reads(calls + from, to - from, &stuck))) {
            printf("%s: %s\n", calls[from].object, violation);
            print_around(calls + from, to - from, stuck);
        }

        n_violations += violation != NULL;
        n_objects++;
    }

    printf("{\"calls\":%zu,\"objects\":%zu,\"unanswered\":%zu,\"violations\":%zu}\n", n_calls,
           n_objects, n_unknown, n_violations);
    free(relevant);
    free(calls);
    free(tried.slots);
    return n_violations > 0 || n_calls == 0;
}
