/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the libuv platform: the clocks advance, the timer repeats until it is stopped, and a
 * wake-up from another thread runs on the event loop.
 */
#include "tests/unit/unit.h"

#include "server/raft/platform_uv.h"

#include <pthread.h>
#include <stdio.h>
#include <time.h>

static struct km_platform *platform;
static int ticks;
static int wakes;
static pthread_t woken_on;

static void on_tick(void *arg)
{
    if (++*(int *)arg == 5)
        platform->set_timer(platform, 0, NULL, NULL);
}

static void on_wake(void *arg)
{
    woken_on = pthread_self();
    ++*(int *)arg;
}

static void *wake_from_other_thread(void *arg)
{
    (void)arg;
    platform->wake(platform);
    return NULL;
}

static void timer_wake_and_clocks(void **state)
{
    (void)state;
    uv_loop_t loop;
    pthread_t thread;
    assert_int_equal(uv_loop_init(&loop), 0);
    assert_int_equal(km_platform_uv_new(&loop, &platform), KM_OK);
    platform->set_wake(platform, on_wake, &wakes);

    uint64_t before = platform->boottime_us(platform);
    uv_update_time(&loop);
    platform->set_timer(platform, 10, on_tick, &ticks);

    while (ticks < 5)
        uv_run(&loop, UV_RUN_ONCE);
    assert_true(platform->boottime_us(platform) - before >= 45000);
    assert_in_range(platform->utc_ms(platform), 1700000000000, 4000000000000);
    assert_true(platform->random(platform) != platform->random(platform));

    assert_int_equal(pthread_create(&thread, NULL, wake_from_other_thread, NULL), 0);
    while (wakes == 0)
        uv_run(&loop, UV_RUN_ONCE);
    assert_int_equal(pthread_join(thread, NULL), 0);
    assert_true(pthread_equal(woken_on, pthread_self()));
    assert_int_equal(ticks, 5);

    km_platform_uv_free(platform);
    km_platform_uv_free(NULL);
    assert_int_equal(uv_run(&loop, UV_RUN_DEFAULT), 0);
    assert_int_equal(uv_loop_close(&loop), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(timer_wake_and_clocks)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
