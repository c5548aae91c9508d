/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests that a forked child notices the fork on a system that ignores MADV_WIPEONFORK.
 */
#include "common/util/fork_barrier.h"

#include "tests/unit/unit.h"

#include <sys/wait.h>
#include <unistd.h>

int __wrap_madvise(void *address, size_t len, int advice);

/* Reports success for any advice and ignores it, as qemu-user 7 does. */
int __wrap_madvise(void *address, size_t len, int advice)
{
    (void)address;
    (void)len;
    (void)advice;
    return 0;
}

static void a_child_has_its_own_pid_although_advice_is_ignored(void **state)
{
    int status = -1;
    pid_t child;

    (void)state;
    assert_int_equal(km_cached_pid(), getpid());

    child = fork();
    if (child == 0)
        _exit(km_cached_pid() != getpid());

    assert_int_equal(waitpid(child, &status, 0), child);
    assert_int_equal(status, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_child_has_its_own_pid_although_advice_is_ignored),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
