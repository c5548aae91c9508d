/* SPDX-License-Identifier: Apache-2.0
 *
 * The limits on the names in metrics, and their replacement over time.
 */
#include "server/util/named_counters.h"

#include "tests/unit/unit.h"

#include <stdio.h>
#include <string.h>

static int setup(void **state)
{
    *state = km_named_counters_new();
    return *state ? 0 : -1;
}

static int teardown(void **state)
{
    km_named_counters_free(*state);
    return 0;
}

/* Counts one event for each of `n` names that begin with `prefix`. */
static void add_names(void *counters, const char *prefix, int n, const char *owner, int64_t now_ms)
{
    char name[32];

    for (int i = 0; i < n; i++) {
        snprintf(name, sizeof(name), "%s%d", prefix, i);
        km_named_counters_add(counters, name, owner, 0, now_ms);
    }
}

static uint64_t events_of(void *counters, const char *prefix)
{
    struct km_arena arena;
    uint64_t total = 0;
    size_t n = 0;

    km_arena_init(&arena);
    const struct km_named_counts *named = km_named_counters_read(counters, &arena, &n);

    for (size_t i = 0; i < n; i++)
        if (strncmp(named[i].name, prefix, strlen(prefix)) == 0)
            total += named[i].counts[0];

    km_arena_fini(&arena);
    return total;
}

static void an_owner_never_has_more_than_its_share(void **state)
{
    add_names(*state, "first", KM_NAMES_MAX, "rival", 0);
    assert_int_equal(events_of(*state, "first"), KM_NAMES_PER_OWNER);
    assert_int_equal(events_of(*state, KM_OTHER_NAME), KM_NAMES_MAX - KM_NAMES_PER_OWNER);

    add_names(*state, "second", KM_NAMES_MAX, "rival", KM_NAME_IDLE_MS);
    assert_int_equal(events_of(*state, "first"), 0);
    assert_int_equal(events_of(*state, "second"), KM_NAMES_PER_OWNER);

    add_names(*state, "honest", 1, "app", KM_NAME_IDLE_MS);
    assert_int_equal(events_of(*state, "honest"), 1);
}

static void only_idle_names_give_way(void **state)
{
    add_names(*state, "busy", 1, NULL, 0);
    add_names(*state, "idle", KM_NAMES_MAX - 1, NULL, 0);

    add_names(*state, "busy", 1, NULL, KM_NAME_IDLE_MS - 1);
    add_names(*state, "new", 1, NULL, KM_NAME_IDLE_MS - 1);
    assert_int_equal(events_of(*state, "new"), 0);

    add_names(*state, "new", KM_NAMES_MAX, NULL, KM_NAME_IDLE_MS);
    assert_int_equal(events_of(*state, "new"), KM_NAMES_MAX - 1);
    assert_int_equal(events_of(*state, "busy"), 2);
}

static void names_that_print_alike_share_their_counters(void **state)
{
    km_named_counters_add(*state, "a\xff", NULL, 0, 0);
    km_named_counters_add(*state, "a\n", NULL, 0, 0);

    assert_int_equal(events_of(*state, "a?"), 2);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(an_owner_never_has_more_than_its_share, setup, teardown),
        cmocka_unit_test_setup_teardown(only_idle_names_give_way, setup, teardown),
        cmocka_unit_test_setup_teardown(names_that_print_alike_share_their_counters, setup,
                                        teardown),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
