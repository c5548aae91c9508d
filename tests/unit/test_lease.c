/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests lease.c. Unless a test says otherwise, there are three servers, the election timeout is
 * 300 ms (a lease lasts 225 ms), and server 1 leads term 5.
 */
#include "server/raft/lease.h"

#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <cmocka.h>
#include <string.h>

#define MS 1000u
#define SPAN (225 * MS)
#define T0 (10000 * MS)

static const uint64_t three[] = {1, 2, 3};
static const bool voters[] = {true, true, true};

static struct km_lease lease;

static void lead(bool with_barrier)
{
    km_lease_init(&lease, 1, 300, 0);
    km_lease_set_members(&lease, three, voters, 3, T0);
    km_lease_set_term(&lease, 5, true, T0);
    if (with_barrier)
        km_lease_set_barrier(&lease, T0);
}

static void follow(void)
{
    km_lease_init(&lease, 2, 300, 0);
    km_lease_set_members(&lease, three, voters, 3, T0);
    km_lease_set_term(&lease, 5, false, T0);
}

static void a_lease_runs_from_the_timestamp_that_a_majority_echoed(void **state)
{
    (void)state;
    lead(true);
    assert_false(km_lease_is_valid(&lease, T0));
    km_lease_on_ack(&lease, 2, 5, T0 + 1 * MS, 77, T0 + 20 * MS);
    assert_true(km_lease_is_valid(&lease, T0 + 20 * MS));

    /* The lease runs from when the timestamp was sent, not from the echo's arrival. */
    assert_true(km_lease_is_valid(&lease, T0 + 1 * MS + SPAN - 1));
    assert_false(km_lease_is_valid(&lease, T0 + 1 * MS + SPAN));
}

static void five_voters_need_two_echoes(void **state)
{
    const uint64_t five[] = {1, 2, 3, 4, 5};
    const bool all[] = {true, true, true, true, true};

    (void)state;
    lead(true);
    km_lease_set_members(&lease, five, all, 5, T0);
    km_lease_on_ack(&lease, 2, 5, T0 + 9 * MS, 77, T0 + 10 * MS);
    assert_false(km_lease_is_valid(&lease, T0 + 10 * MS));
    km_lease_on_ack(&lease, 5, 5, T0 + 4 * MS, 77, T0 + 10 * MS);
    assert_true(km_lease_is_valid(&lease, T0 + 10 * MS));
    assert_false(km_lease_is_valid(&lease, T0 + 4 * MS + SPAN));
}

static void a_standby_does_not_count(void **state)
{
    const bool two_voters[] = {true, true, false};

    (void)state;
    lead(true);
    km_lease_set_members(&lease, three, two_voters, 3, T0);
    km_lease_on_ack(&lease, 3, 5, T0 + 9 * MS, 77, T0 + 10 * MS);
    assert_false(km_lease_is_valid(&lease, T0 + 10 * MS));
    km_lease_on_ack(&lease, 2, 5, T0 + 9 * MS, 77, T0 + 10 * MS);
    assert_true(km_lease_is_valid(&lease, T0 + 10 * MS));
}

static void echoes_of_another_term_and_from_the_future_are_ignored(void **state)
{
    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 2, 4, T0, 77, T0 + 1);
    km_lease_on_ack(&lease, 2, 5, T0 + 100, 77, T0 + 1);
    km_lease_on_ack(&lease, 9, 5, T0, 77, T0 + 1);
    assert_false(km_lease_is_valid(&lease, T0 + 1));
}

static void a_leader_has_no_lease_before_its_barrier(void **state)
{
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(false);
    km_lease_on_ack(&lease, 2, 5, T0, 77, T0 + 1);
    assert_false(km_lease_is_valid(&lease, T0 + 1));
    assert_false(km_lease_grant(&lease, 2, T0 + 1, &echo, &duration));
    km_lease_set_barrier(&lease, T0 + 2);
    assert_true(km_lease_is_valid(&lease, T0 + 2));
    assert_true(km_lease_grant(&lease, 2, T0 + 2, &echo, &duration));
}

static void a_sole_voter_renews_its_lease_on_each_tick(void **state)
{
    const uint64_t one[] = {1};

    (void)state;
    lead(true);
    km_lease_set_members(&lease, one, voters, 1, T0);
    km_lease_tick(&lease, T0 + 5000 * MS);
    assert_true(km_lease_is_valid(&lease, T0 + 5001 * MS));

    /* Without further ticks, as in a paused process, it expires. */
    assert_false(km_lease_is_valid(&lease, T0 + 5000 * MS + SPAN));
}

static void leaving_leadership_or_dropping_ends_the_lease_at_once(void **state)
{
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 2, 5, T0, 77, T0 + 1);
    km_lease_set_term(&lease, 5, false, T0 + 2);
    assert_false(km_lease_is_valid(&lease, T0 + 2));
    lead(true);
    km_lease_on_ack(&lease, 2, 5, T0, 77, T0 + 1);
    km_lease_drop(&lease);
    assert_false(km_lease_is_valid(&lease, T0 + 2));
    km_lease_on_ack(&lease, 2, 5, T0 + 2, 78, T0 + 3);
    km_lease_tick(&lease, T0 + 3);
    assert_false(km_lease_is_valid(&lease, T0 + 3)); /* for the rest of the term */
    assert_false(km_lease_grant(&lease, 2, T0 + 3, &echo, &duration));
}

static void a_grant_is_no_longer_than_what_remains_of_the_lease(void **state)
{
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 2, 5, T0, 77, T0 + 20 * MS);
    assert_true(km_lease_grant(&lease, 2, T0 + 60 * MS, &echo, &duration));
    assert_int_equal(echo, 77);
    assert_int_equal(duration, SPAN - 60 * MS);

    /* Server 3 has not acknowledged anything. */
    assert_false(km_lease_grant(&lease, 3, T0 + 60 * MS, &echo, &duration));
    assert_false(km_lease_grant(&lease, 2, T0 + SPAN, &echo, &duration));
}

static void a_grant_runs_from_the_members_own_timestamp(void **state)
{
    (void)state;
    follow();
    km_lease_on_grant(&lease, 5, 10, T0, SPAN, 10, T0 + 100 * MS);
    assert_true(km_lease_is_valid(&lease, T0 + 100 * MS));
    assert_false(km_lease_is_valid(&lease, T0 + SPAN));
    follow();

    /* This grant waited in the socket of a paused process. */
    km_lease_on_grant(&lease, 5, 10, T0, SPAN, 10, T0 + SPAN + 1);
    assert_false(km_lease_is_valid(&lease, T0 + SPAN + 1));
}

static void a_grant_takes_effect_once_its_index_is_applied(void **state)
{
    (void)state;
    follow();
    km_lease_on_grant(&lease, 5, 11, T0, SPAN, 10, T0 + 1);
    assert_false(km_lease_is_valid(&lease, T0 + 1));
    km_lease_on_applied(&lease, 10);
    assert_false(km_lease_is_valid(&lease, T0 + 1));
    km_lease_on_applied(&lease, 11);
    assert_true(km_lease_is_valid(&lease, T0 + 1));

    /* When the queue overflows, the oldest grants are kept. */
    for (unsigned i = 0; i < 3 * KM_LEASE_PENDING_MAX; i++)
        km_lease_on_grant(&lease, 5, 20 + i, T0 + i, SPAN, 11, T0 + 100);
    km_lease_on_applied(&lease, 20);
    assert_int_equal(lease.n_pending, KM_LEASE_PENDING_MAX - 1);
}

static void invalid_grants_are_ignored(void **state)
{
    (void)state;
    follow();
    km_lease_on_grant(&lease, 4, 1, T0, SPAN, 10, T0 + 1);
    km_lease_on_grant(&lease, 5, 1, T0 + 2, SPAN, 10, T0 + 1);
    km_lease_on_grant(&lease, 5, 1, T0, SPAN + 1, 10, T0 + 1);
    km_lease_on_grant(&lease, 5, 1, 0, SPAN, 10, T0 + 1);
    assert_false(km_lease_is_valid(&lease, T0 + 1));
}

static void a_member_echoes_the_newest_stamp_of_the_term_only(void **state)
{
    (void)state;
    follow();
    assert_int_equal(km_lease_echo(&lease, 5), 0);
    km_lease_accept(&lease, 5, 100);
    km_lease_accept(&lease, 5, 90);
    assert_int_equal(km_lease_echo(&lease, 5), 100);
    assert_int_equal(km_lease_echo(&lease, 6), 0);
    km_lease_accept(&lease, 6, 50); /* another server's clock */
    assert_int_equal(km_lease_echo(&lease, 6), 50);
}

static void a_revocation_waits_for_older_grants(void **state)
{
    struct km_lease_wait wait;
    uint64_t now = T0 + 1000 * MS;
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 2, 5, now, 77, now);
    assert_true(km_lease_grant(&lease, 2, now, &echo, &duration));
    km_lease_wait_init(&lease, 50, now, 0, &wait);

    /* The wait includes a margin for clock drift. */
    assert_false(km_lease_wait_is_over(&lease, &wait, now + SPAN));
    assert_true(km_lease_wait_is_over(&lease, &wait, now + SPAN + SPAN / 64 + 1 * MS));

    km_lease_wait_init(&lease, 50, now, 0, &wait);
    km_lease_on_member_applied(&lease, 2, 49);
    assert_false(km_lease_wait_is_over(&lease, &wait, now + 1));
    km_lease_on_member_applied(&lease, 2, 50);
    assert_true(km_lease_wait_is_over(&lease, &wait, now + 1));
}

static void a_revocation_waits_for_removed_members_too(void **state)
{
    struct km_lease_wait wait;
    uint64_t now = T0 + 1000 * MS;
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 3, 5, now, 77, now);
    assert_true(km_lease_grant(&lease, 3, now, &echo, &duration));
    km_lease_set_members(&lease, three, voters, 2, now + 1);
    assert_false(km_lease_grant(&lease, 3, now + 1, &echo, &duration));
    km_lease_wait_init(&lease, 50, now + 1, 0, &wait);
    assert_false(km_lease_wait_is_over(&lease, &wait, now + 2));
    assert_true(km_lease_wait_is_over(&lease, &wait, now + 2 * SPAN));
}

static void a_new_leader_waits_for_its_predecessors_grants(void **state)
{
    struct km_lease_wait wait;

    (void)state;
    lead(true);
    km_lease_wait_init(&lease, 50, T0 + 1, 0, &wait);
    assert_int_equal(wait.n, 0);
    assert_false(km_lease_wait_is_over(&lease, &wait, T0 + SPAN));
    assert_true(km_lease_wait_is_over(&lease, &wait, T0 + SPAN + SPAN / 64 + 1 * MS));
}

static void a_restarted_member_gets_no_grant_for_an_old_timestamp(void **state)
{
    uint64_t echo;
    uint64_t duration;

    (void)state;
    lead(true);
    km_lease_on_ack(&lease, 2, 5, T0, 77, T0 + 1);
    assert_true(km_lease_grant(&lease, 2, T0 + 2, &echo, &duration));
    km_lease_on_member_restart(&lease, 2);
    assert_false(km_lease_grant(&lease, 2, T0 + 3, &echo, &duration));
    assert_true(lease.members[1].grant_end_us > T0 + 3);
}

static void a_revocation_waits_for_the_grace_period_of_lagging_members(void **state)
{
    const uint64_t grace = 10000 * MS;
    const uint64_t now = T0 + 1000 * MS;
    const uint64_t margin = SPAN / 64 + 1 * MS;
    struct km_lease_wait wait;

    (void)state;
    lead(true);
    km_lease_on_member_applied(&lease, 2, 50);
    km_lease_wait_init(&lease, 50, now, grace, &wait);

    /* Server 3 may hold a grant from before the election. */
    assert_false(km_lease_wait_is_over(&lease, &wait, now));
    assert_false(km_lease_wait_is_over(&lease, &wait, T0 + SPAN + grace));
    assert_true(km_lease_wait_is_over(&lease, &wait, T0 + SPAN + margin + grace));
    km_lease_wait_init(&lease, 50, now, grace, &wait);
    km_lease_on_member_applied(&lease, 3, 50);
    assert_true(km_lease_wait_is_over(&lease, &wait, now));

    /* A removed server reports nothing, so its earlier reports do not shorten the wait. */
    km_lease_set_members(&lease, three, voters, 2, now);
    km_lease_wait_init(&lease, 50, now + 1, grace, &wait);
    assert_false(km_lease_wait_is_over(&lease, &wait, now + grace));
    assert_true(km_lease_wait_is_over(&lease, &wait, now + SPAN + margin + grace));
    km_lease_wait_init(&lease, 50, now + 1, 0, &wait);

    /* A token without a grace period does not wait for it. */
    assert_true(km_lease_wait_is_over(&lease, &wait, now + 1));
}

static void the_grace_period_starts_when_a_lease_expires(void **state)
{
    (void)state;
    follow();
    assert_false(km_lease_was_valid(&lease, T0, 1000000 * MS));
    km_lease_on_grant(&lease, 5, 7, T0, SPAN, 7, T0 + 1);
    assert_false(km_lease_is_valid(&lease, T0 + SPAN));
    assert_true(km_lease_was_valid(&lease, T0 + SPAN + 99 * MS, 100 * MS));
    assert_false(km_lease_was_valid(&lease, T0 + SPAN + 100 * MS, 100 * MS));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_lease_runs_from_the_timestamp_that_a_majority_echoed),
        cmocka_unit_test(five_voters_need_two_echoes),
        cmocka_unit_test(a_standby_does_not_count),
        cmocka_unit_test(echoes_of_another_term_and_from_the_future_are_ignored),
        cmocka_unit_test(a_leader_has_no_lease_before_its_barrier),
        cmocka_unit_test(a_sole_voter_renews_its_lease_on_each_tick),
        cmocka_unit_test(leaving_leadership_or_dropping_ends_the_lease_at_once),
        cmocka_unit_test(a_grant_is_no_longer_than_what_remains_of_the_lease),
        cmocka_unit_test(a_grant_runs_from_the_members_own_timestamp),
        cmocka_unit_test(a_grant_takes_effect_once_its_index_is_applied),
        cmocka_unit_test(invalid_grants_are_ignored),
        cmocka_unit_test(a_member_echoes_the_newest_stamp_of_the_term_only),
        cmocka_unit_test(a_revocation_waits_for_older_grants),
        cmocka_unit_test(a_revocation_waits_for_removed_members_too),
        cmocka_unit_test(a_new_leader_waits_for_its_predecessors_grants),
        cmocka_unit_test(a_restarted_member_gets_no_grant_for_an_old_timestamp),
        cmocka_unit_test(a_revocation_waits_for_the_grace_period_of_lagging_members),
        cmocka_unit_test(the_grace_period_starts_when_a_lease_expires),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
