/* SPDX-License-Identifier: Apache-2.0
 *
 * explain FILE...: whether one sequential token explains a history (history.h). Objects are
 * independent, so each is judged alone: an order of its calls is searched for that a token would
 * have answered so and in which no call comes before one that had returned when it began (Wing &
 * Gong 1993, with Lowe's memory of what was tried). A call that heard nothing may have been done at
 * any later time, or never.
 *
 * Uses of keys promise less (they need no quorum), and are held against that: none that began after
 * the destruction returned succeeds, none that ended before it began is refused.
 */
#include "tests/cluster/history.h"

#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define OBJECT_MAX 47
#define TRIED_MAX (1u << 24) /* orders for one object; more: nobody can say, which is a failure */
#define NONE UINT32_MAX

struct call {
    char object[OBJECT_MAX + 1];
    enum verb verb;
    enum heard heard;
    uint64_t start, end, value;
};
static struct call *calls;
static size_t n_calls, max_calls;

static void *need(void *memory)
{
    if (memory)
        return memory;
    perror("explain");
    exit(2);
}

/* --- the sequential token: what it would have answered --- */

/* Whether an object in `state` answers `c` so; its next state. All begin with 0. */
static bool step(const struct call *c, uint64_t state, uint64_t *next)
{
    *next = state;
    switch (c->verb) {
    case VERB_create: /* a key is 0: not there yet, 1: there, 2: gone */
        *next = 1;
        return state == 0;
    case VERB_destroy:
        *next = c->heard == HEARD_no ? state : 2;
        return (state == 1) == (c->heard != HEARD_no);
    case VERB_count:
        return c->value == (state == 1);
    case VERB_write:
        *next = c->value;
        return true;
    case VERB_read:
        return c->value == state;
    case VERB_wrong_pin:
        *next = state < PIN_TRIES ? state + 1 : state; /* the tenth wrong one locks, and says so */
        return c->heard == HEARD_lost || (c->value != 0) == (*next == PIN_TRIES);
    case VERB_reset_pin:
        *next = 0;
        return true;
    case VERB_use:
    case N_VERBS:
        break;
    }

    return false;
}

/* --- one object --- */

/* Begins and ends of calls in order of time, as a linked list from which calls are taken as they
 * find their place. */
struct event {
    uint64_t at;
    uint32_t call, next, prev; /* events; the first is a sentinel */
    uint32_t end; /* of a begin: its end's event, NONE if it heard nothing. Of an end: NONE */
    bool is_begin;
};

static struct {
    uint64_t *slots;
    size_t n, max;
} tried;

static uint64_t mix(uint64_t x)
{
    x += 0x9e3779b97f4a7c15u;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9u;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebu;
    return x ^ (x >> 31);
}

/* Whether this set of done calls with this state is new. 64 bits stand for both. */
static bool try_new(uint64_t key)
{
    key |= 1; /* 0: an empty slot */
    if (tried.n * 2 >= tried.max) {
        uint64_t *old = tried.slots;
        size_t old_max = tried.max;
        tried.max = old_max ? old_max * 2 : 1024;
        tried.slots = need(calloc(tried.max, sizeof(*tried.slots)));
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
    return (int)y->is_begin - (int)x->is_begin; /* what touches overlaps */
}

static void take_out(struct event *events, uint32_t i)
{
    events[events[i].prev].next = events[i].next;
    if (events[i].next != NONE)
        events[events[i].next].prev = events[i].prev;
}
static void put_back(struct event *events, uint32_t i)
{
    events[events[i].prev].next = i;
    if (events[i].next != NONE)
        events[events[i].next].prev = i;
}

/* The events of the `n` calls, linked; event 0 is the sentinel. */
static struct event *events_of(const struct call *of, size_t n)
{
    struct event *events = need(calloc(2 * n + 1, sizeof(*events)));
    uint32_t *begin = need(calloc(n, sizeof(*begin)));
    size_t m = 1;

    for (uint32_t i = 0; i < n; i++) {
        events[m++] = (struct event){.at = of[i].start, .call = i, .end = NONE, .is_begin = true};
        if (of[i].heard != HEARD_lost)
            events[m++] = (struct event){.at = of[i].end, .call = i, .end = NONE};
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

/* NULL if an order explains the calls; else why not, and the call that found no place. */
static const char *explain(const struct call *of, size_t n, const struct call **ret_stuck)
{
    struct event *events = events_of(of, n);

    struct {
        uint32_t event;
        uint64_t state;
    } *done = need(calloc(n + 1, sizeof(*done)));

    size_t n_done = 0;
    size_t n_left = 0;
    size_t furthest = 0;
    uint64_t state = 0;
    uint64_t next;
    uint64_t set = 0;
    const char *why = NULL;

    for (size_t i = 0; i < n; i++)
        n_left += of[i].heard != HEARD_lost;
    free(tried.slots);
    memset(&tried, 0, sizeof(tried));

    for (uint32_t at = events[0].next; n_left > 0;) {
        if (at != NONE && events[at].is_begin) {
            const struct event *e = &events[at];
            if (step(&of[e->call], state, &next) && try_new((set ^ mix(e->call)) + mix(~next))) {
                done[n_done].event = at;
                done[n_done++].state = state;
                state = next;
                set ^= mix(e->call);
                take_out(events, at);
                if (e->end != NONE) {
                    take_out(events, e->end);
                    n_left--;
                }

                at = events[0].next;
            } else {
                at = e->next;
            }

            continue;
        }

        /* An answer was heard whose call has found no place yet: something before it was placed
         * wrongly. */
        if (at != NONE && at > furthest) {
            furthest = at;
            *ret_stuck = &of[events[at].call];
        }

        why = tried.n > TRIED_MAX ? "too many orders to try" : "not linearizable";
        if (n_done == 0 || tried.n > TRIED_MAX)
            break;

        why = NULL;
        uint32_t last = done[--n_done].event;
        state = done[n_done].state;
        set ^= mix(events[last].call);
        if (events[last].end != NONE) {
            put_back(events, events[last].end);
            n_left++;
        }

        put_back(events, last);
        at = events[last].next;
    }

    free(done);
    free(events);
    return why;
}

/* Uses of a key against its destruction; `of` are all calls for one object. */
static const char *judge_uses(const struct call *of, size_t n, const struct call **ret_stuck)
{
    uint64_t began = UINT64_MAX;
    uint64_t returned = UINT64_MAX;

    for (size_t i = 0; i < n; i++) {
        if (of[i].verb != VERB_destroy || of[i].heard == HEARD_no)
            continue;

        began = of[i].start < began ? of[i].start : began;
        if (of[i].heard == HEARD_ok && of[i].end < returned)
            returned = of[i].end;
    }

    for (size_t i = 0; i < n; i++) {
        if (of[i].verb != VERB_use || of[i].heard == HEARD_lost)
            continue;

        *ret_stuck = &of[i];
        if (of[i].heard == HEARD_ok && of[i].start > returned)
            return "a key was used after its destruction had returned";
        if (of[i].heard == HEARD_no && of[i].end < began)
            return "a key was refused before its destruction began";
    }

    return NULL;
}

/* --- the file --- */

static const char *const verb_names[] = {
#define HISTORY_NAME(name) #name,
    HISTORY_VERBS(HISTORY_NAME)
#undef HISTORY_NAME
};
static const char *const heard_names[] = {"ok", "refused", "unknown"};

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
    char heard[16];
    char rest;

    if (!in) {
        perror(path);
        exit(2);
    }

    for (unsigned n = 1; fgets(line, sizeof(line), in); n++) {
        struct call c;
        int fields = sscanf(line, "%47s %15s %" SCNu64 " %" SCNu64 " %" SCNu64 " %15s %c", c.object,
                            verb, &c.start, &c.end, &c.value, heard, &rest);
        int v = fields == 6 ? find_name(verb_names, N_VERBS, verb) : -1,
            h = fields == 6 ? find_name(heard_names, N_HEARD, heard) : -1;
        if (v < 0 || h < 0 || c.end < c.start) {
            fprintf(stderr, "explain: %s:%u: not a call: %s", path, n, line);
            exit(2);
        }

        c.verb = (enum verb)v;
        c.heard = (enum heard)h;
        if (n_calls == max_calls) {
            max_calls = max_calls ? max_calls * 2 : 65536;
            calls = need(realloc(calls, max_calls * sizeof(*calls)));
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
    return order ? order : x->start < y->start ? -1 : x->start > y->start;
}

/* What the search need not look at: uses, what was refused, and reads and writes that nobody saw
 * and that heard nothing. */
static size_t essence(const struct call *of, size_t n, struct call *ret)
{
    size_t m = 0;

    for (size_t i = 0; i < n; i++) {
        bool is_silent =
            of[i].heard == HEARD_lost && (of[i].verb == VERB_read || of[i].verb == VERB_count);
        bool is_undone = of[i].heard == HEARD_no && of[i].verb != VERB_destroy;
        bool is_seen = of[i].heard != HEARD_lost || of[i].verb != VERB_write;
        for (size_t j = 0; j < n && !is_seen; j++)
            is_seen =
                of[j].verb == VERB_read && of[j].heard == HEARD_ok && of[j].value == of[i].value;
        if (of[i].verb != VERB_use && !is_silent && !is_undone && is_seen)
            ret[m++] = of[i];
    }

    return m;
}

static void print_call(const char *mark, const struct call *c, uint64_t zero)
{
    printf("%s %10.3f to %10.3f ms  %s %s %" PRIu64 ": %s\n", mark, (double)(c->start - zero) / 1e6,
           (double)(c->end - zero) / 1e6, c->object, verb_names[c->verb], c->value,
           heard_names[c->heard]);
}

/* The unexplained call with what overlaps it or comes within a few calls. */
static void print_around(const struct call *of, size_t n, const struct call *stuck)
{
    size_t at = 0;

    while (at + 1 < n && of[at].start < stuck->start)
        at++;

    for (size_t i = at > 8 ? at - 8 : 0; i < n && i < at + 8; i++)
        print_call(of[i].start == stuck->start && of[i].end == stuck->end ? "  >" : "   ", &of[i],
                   of[0].start);
}

int main(int argc, char **argv)
{
    size_t n_objects = 0;
    size_t n_wrong = 0;
    size_t n_lost = 0;

    if (argc < 2) {
        fputs("usage: explain FILE...\n", stderr);
        return 2;
    }

    for (int i = 1; i < argc; i++)
        read_file(argv[i]);
    qsort(calls, n_calls, sizeof(*calls), by_object);

    struct call *core = need(calloc(n_calls + 1, sizeof(*core)));
    for (size_t from = 0, to; from < n_calls; from = to) {
        for (to = from; to < n_calls && !strcmp(calls[to].object, calls[from].object); to++)
            n_lost += calls[to].heard == HEARD_lost;

        const struct call *stuck = &calls[from];
        size_t n_core = essence(calls + from, to - from, core);
        const char *why = explain(core, n_core, &stuck);
        if (why) {
            printf("%s: %s\n", calls[from].object, why);
            print_around(core, n_core, stuck);
        } else if ((why = judge_uses(calls + from, to - from, &stuck))) {
            printf("%s: %s\n", calls[from].object, why);
            print_around(calls + from, to - from, stuck);
        }

        n_wrong += why != NULL;
        n_objects++;
    }

    printf("{\"calls\":%zu,\"objects\":%zu,\"unanswered\":%zu,\"unexplained\":%zu}\n", n_calls,
           n_objects, n_lost, n_wrong);
    free(core);
    free(calls);
    free(tried.slots);
    return n_wrong > 0 || n_calls == 0;
}
