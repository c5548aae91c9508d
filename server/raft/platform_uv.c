/* SPDX-License-Identifier: Apache-2.0
 *
 * Implements struct km_platform with libuv. The monotonic clock is CLOCK_BOOTTIME, because a
 * lease must also expire while the machine is suspended. platform_uv.h lists the threads.
 */
#include "server/raft/platform_uv.h"

#include "common/util/clock.h"

#include <assert.h>
#include <stdlib.h>
#include <sys/random.h>
#include <time.h>

struct uv_platform {
    struct km_platform base;
    uv_timer_t timer;
    uv_async_t async;
    void (*timer_cb)(void *arg);
    void *timer_arg;
    void (*wake_cb)(void *arg);
    void *wake_arg;
    int n_open; /* handles that are not closed yet */
};

static uint64_t boottime_us(struct km_platform *base)
{
    struct timespec now;
    int rv = clock_gettime(CLOCK_BOOTTIME, &now);

    (void)base;
    assert(rv == 0);
    return (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
}

static uint64_t utc_ms(struct km_platform *base)
{
    (void)base;
    return km_utc_ms();
}

static uint64_t random_u64(struct km_platform *base)
{
    (void)base;
    uint64_t number;

    /* Once the pool is initialized, a request this small is never interrupted or short
     * (getrandom(2)). */
    ssize_t n = getrandom(&number, sizeof(number), 0);
    assert(n == (ssize_t)sizeof(number));
    return number;
}

static void on_timer(uv_timer_t *timer)
{
    struct uv_platform *platform = timer->data;
    platform->timer_cb(platform->timer_arg);
}

static void on_async(uv_async_t *async)
{
    struct uv_platform *platform = async->data;
    if (platform->wake_cb)
        platform->wake_cb(platform->wake_arg);
}

static void set_timer(struct km_platform *base, unsigned interval_ms, void (*cb)(void *arg),
                      void *arg)
{
    struct uv_platform *platform = (struct uv_platform *)base;

    uv_timer_stop(&platform->timer);
    platform->timer_cb = cb;
    platform->timer_arg = arg;
    if (interval_ms == 0)
        return;

    uv_update_time(uv_handle_get_loop((uv_handle_t *)&platform->timer));
    int rv = uv_timer_start(&platform->timer, on_timer, interval_ms, interval_ms);
    assert(rv == 0);
}

static void set_wake(struct km_platform *base, void (*cb)(void *arg), void *arg)
{
    struct uv_platform *platform = (struct uv_platform *)base;
    platform->wake_cb = cb;
    platform->wake_arg = arg;
}

static void wake(struct km_platform *base)
{
    uv_async_send(&((struct uv_platform *)base)->async);
}

enum km_err km_platform_uv_new(uv_loop_t *loop, struct km_platform **ret)
{
    struct uv_platform *platform = calloc(1, sizeof(*platform));
    if (!platform)
        return KM_ERR_NOMEM;

    platform->base =
        (struct km_platform){boottime_us, utc_ms, random_u64, set_timer, wake, set_wake};
    platform->timer.data = platform->async.data = platform;
    if (uv_async_init(loop, &platform->async, on_async) != 0) {
        free(platform);
        return KM_ERR_IO;
    }

    int rv = uv_timer_init(loop, &platform->timer); /* documented to always succeed */
    assert(rv == 0);
    platform->n_open = 2;
    *ret = &platform->base;
    return KM_OK;
}

static void on_closed(uv_handle_t *handle)
{
    struct uv_platform *platform = handle->data;
    if (--platform->n_open == 0)
        free(platform);
}

void km_platform_uv_free(struct km_platform *base)
{
    if (!base)
        return;

    struct uv_platform *platform = (struct uv_platform *)base;
    uv_close((uv_handle_t *)&platform->timer, on_closed);
    uv_close((uv_handle_t *)&platform->async, on_closed);
}
