/* SPDX-License-Identifier: Apache-2.0
 *
 * Admission control, without a network.
 */
#include "tests/unit/unit.h"

#include "common/net/admission.h"

#include <arpa/inet.h>
#include <string.h>

static struct km_admission admission;
static struct km_admission_entry entries[8];
static long victim; /* the index of the entry that was closed since the last add began, or 0 */

static void close_entry(struct km_admission_entry *entry, enum km_close_cause cause)
{
    (void)cause;
    victim = entry - entries;
}

/* Adds entries[index]. Returns whether it was admitted. */
static bool add(unsigned index, uint8_t source, int64_t now_ms)
{
    entries[index] = (struct km_admission_entry){
        .source = {{source}},
        .opened_ms = now_ms,
        .deadline_ms = now_ms + 5000,
    };

    victim = 0;
    return km_admission_add(&admission, &entries[index]);
}

static void the_oldest_idle_connection_is_evicted_at_a_limit(void **state)
{
    unsigned n_open;

    (void)state;
    km_admission_init(&admission, 3, 2, close_entry);
    assert_true(add(1, 1, 0));
    assert_true(add(2, 1, 1));
    assert_int_equal(victim, 0);

    /* The limit per source is reached, and only entry 2 is idle. */
    km_admission_set_active(&admission, &entries[1], true);
    assert_true(add(3, 1, 2));
    assert_int_equal(victim, 2);

    /* No connection of this source is idle, so the new one is refused. */
    km_admission_set_active(&admission, &entries[3], true);
    assert_false(add(4, 1, 3));
    assert_int_equal(victim, 0);

    /* The total limit is reached. */
    assert_true(add(5, 2, 4));
    assert_true(add(6, 3, 5));
    assert_int_equal(victim, 5);

    /* Evicted connections stay open until they are removed. */
    assert_int_equal(km_admission_count(&admission, &n_open), 3);
    assert_int_equal(n_open, 5);

    while (admission.entries)
        km_admission_remove(&admission, admission.entries);
    km_admission_fini(&admission);
}

static void the_source_with_the_most_connections_loses_one(void **state)
{
    static const struct {
        uint8_t source;
        long victim;
    } steps[] = {{1, 0}, {2, 0}, {2, 0}, {3, 2}, {3, 4}, {4, 1}};

    (void)state;
    km_admission_init(&admission, 3, 2, close_entry);
    for (unsigned i = 0; i < sizeof(steps) / sizeof(steps[0]); i++) {
        assert_true(add(i + 1, steps[i].source, 0));
        assert_int_equal(victim, steps[i].victim);
    }

    while (admission.entries)
        km_admission_remove(&admission, admission.entries);
    km_admission_fini(&admission);
}

static void new_handshakes_of_one_source_do_not_lock_out_another(void **state)
{
    (void)state;
    km_admission_init(&admission, 3, 3, close_entry);
    for (unsigned i = 1; i <= 3; i++) {
        assert_true(add(i, 1, 0));
        km_admission_set_active(&admission, &entries[i], true);
    }

    assert_false(add(4, 1, 0));
    assert_true(add(5, 2, 0));
    assert_int_equal(victim, 1);

    /* Nor does that source displace the other's idle connection. */
    assert_false(add(6, 1, 0));

    while (admission.entries)
        km_admission_remove(&admission, admission.entries);
    km_admission_fini(&admission);
}

/* A request that is still in progress may set a deadline after its pipe has ended. */
static void a_removed_connection_gets_no_deadline(void **state)
{
    (void)state;
    km_admission_init(&admission, 3, 2, close_entry);
    assert_true(add(1, 1, 0));
    km_admission_remove(&admission, &entries[1]);

    km_admission_set_deadline(&admission, &entries[1], 100);
    km_admission_close_expired(&admission, 200);
    assert_int_equal(victim, 0);
    assert_null(admission.watched);
    assert_null(admission.entries);
    km_admission_fini(&admission);
}

static bool is_same_source(const char *first, const char *second)
{
    struct sockaddr_in6 a = {.sin6_family = AF_INET6};
    struct sockaddr_in6 b = {.sin6_family = AF_INET6};

    assert_int_equal(inet_pton(AF_INET6, first, &a.sin6_addr), 1);
    assert_int_equal(inet_pton(AF_INET6, second, &b.sin6_addr), 1);

    struct km_remote_source source_a = km_remote_source_of((struct sockaddr *)&a);
    struct km_remote_source source_b = km_remote_source_of((struct sockaddr *)&b);
    return memcmp(&source_a, &source_b, sizeof(source_a)) == 0;
}

static void a_source_is_an_ipv6_prefix_or_a_mapped_ipv4_address(void **state)
{
    (void)state;
    assert_true(is_same_source("2001:db8::1", "2001:db8::2"));
    assert_false(is_same_source("2001:db8::1", "2001:db8:0:1::1"));
    assert_false(is_same_source("::ffff:192.0.2.1", "::ffff:192.0.2.2"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_oldest_idle_connection_is_evicted_at_a_limit),
        cmocka_unit_test(the_source_with_the_most_connections_loses_one),
        cmocka_unit_test(new_handshakes_of_one_source_do_not_lock_out_another),
        cmocka_unit_test(a_removed_connection_gets_no_deadline),
        cmocka_unit_test(a_source_is_an_ipv6_prefix_or_a_mapped_ipv4_address),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
