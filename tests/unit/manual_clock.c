/* SPDX-License-Identifier: Apache-2.0
 *
 * The linker's --wrap option redirects the product's calls of its clock functions to this file.
 */
#include "tests/unit/manual_clock.h"

#include "tests/unit/wait.h"

#include <stdatomic.h>
#include <stdint.h>

int64_t __real_km_now_ms(void);
int64_t __real_km_boot_ms(void);
int64_t __wrap_km_now_ms(void);
int64_t __wrap_km_boot_ms(void);

static _Atomic int64_t manual_ms; /* 0: the real clock is in use */

int64_t __wrap_km_now_ms(void)
{
    int64_t now_ms = manual_ms;

    return now_ms != 0 ? now_ms : __real_km_now_ms();
}

int64_t __wrap_km_boot_ms(void)
{
    int64_t now_ms = manual_ms;

    return now_ms != 0 ? now_ms : __real_km_boot_ms();
}

int manual_clock_setup(void **state)
{
    (void)state;
    manual_ms = __real_km_now_ms();
    alarm(2 * WAIT_TIMEOUT_S);
    return 0;
}

int manual_clock_teardown(void **state)
{
    (void)state;
    manual_ms = 0;
    alarm(0);
    return 0;
}

void manual_clock_advance(int ms)
{
    manual_ms += ms;
}
