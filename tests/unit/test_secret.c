/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of struct km_secret. Its memory is locked, excluded from core dumps, surrounded by guard
 * pages, wiped when released and preserved across fork().
 */
#define _GNU_SOURCE /* memmem */
#include "common/util/secret.h"

#include "tests/unit/unit.h"

#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

/* Copies the VmFlags line of the mapping that starts at `data`. Returns false if there is no
 * such mapping. */
static bool flags_of(const void *data, char *ret, size_t len)
{
    FILE *maps = fopen("/proc/self/smaps", "re");

    assert_non_null(maps);
    char line[512];
    bool is_in = false;
    bool is_found = false;

    while (!is_found && fgets(line, sizeof(line), maps) != NULL) {
        unsigned long start;
        unsigned long end;
        if (sscanf(line, "%lx-%lx ", &start, &end) == 2)
            is_in = start == (unsigned long)data;
        else if (is_in && strncmp(line, "VmFlags:", 8) == 0) {
            snprintf(ret, len, "%s", line);
            is_found = true;
        }
    }

    fclose(maps);
    return is_found;
}

static void a_secret_is_locked_and_left_out_of_dumps(void **state)
{
    (void)state;
    struct km_secret s;
    char flags[512];
    assert_int_equal(km_secret_new(&s, 32), KM_OK);
    assert_int_equal(s.len, 32);

    for (size_t i = 0; i < s.len; i++)
        assert_int_equal(s.data[i], 0);
    assert_true(flags_of(s.data, flags, sizeof(flags)));
    assert_non_null(strstr(flags, " lo")); /* locked */
    assert_non_null(strstr(flags, " dd")); /* do not dump */
    km_secret_free(&s);
    assert_null(s.data);
    km_secret_free(&s);
}

static void an_empty_secret_has_a_buffer(void **state)
{
    (void)state;
    struct km_secret s;
    assert_int_equal(km_secret_new(&s, 0), KM_OK);
    assert_non_null(s.data);
    assert_int_equal(s.len, 0);
    km_secret_free(&s);
}

static void taking_a_secret_empties_the_source(void **state)
{
    (void)state;
    struct km_secret a;
    struct km_secret b;
    assert_int_equal(km_secret_new(&a, 5), KM_OK);
    memcpy(a.data, "12345", 5);
    b = km_secret_take(&a);
    assert_null(a.data);
    assert_int_equal(a.len, 0);
    assert_memory_equal(b.data, "12345", 5);
    km_secret_free(&b);
}

static void shrinking_wipes_the_rest(void **state)
{
    (void)state;
    struct km_secret s;
    assert_int_equal(km_secret_new(&s, 8), KM_OK);
    memcpy(s.data, "abcdefgh", 8);
    km_secret_shrink(&s, 3);
    assert_int_equal(s.len, 3);
    assert_memory_equal(s.data, "abc\0\0\0\0\0", 8);
    km_secret_free(&s);
}

/* Writes one byte at `offset` from the secret in a child process, and returns its wait status. */
static int child_touches(struct km_secret *s, long offset)
{
    pid_t pid = fork();

    assert_true(pid >= 0);
    if (pid == 0) {
        struct rlimit none = {0, 0};
        signal(SIGSEGV, SIG_DFL);
        (void)!setrlimit(RLIMIT_CORE, &none);
        *(volatile uint8_t *)(s->data + offset) = 1;
        _exit(0);
    }

    int status;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    return status;
}

static void guard_pages_surround_a_secret(void **state)
{
    (void)state;
    struct km_secret s;
    assert_int_equal(km_secret_new(&s, 16), KM_OK);
    assert_int_equal(child_touches(&s, 0), 0);
    assert_int_not_equal(child_touches(&s, -1), 0);
    assert_int_not_equal(child_touches(&s, sysconf(_SC_PAGESIZE)), 0);
    km_secret_free(&s);
}

static void a_forked_child_still_has_the_secret(void **state)
{
    (void)state;
    struct km_secret s;
    assert_int_equal(km_secret_new(&s, 4), KM_OK);
    memcpy(s.data, "kept", 4);

    pid_t pid = fork();
    assert_true(pid >= 0);
    if (pid == 0)
        _exit(memcmp(s.data, "kept", 4) == 0 ? 0 : 1);

    int status;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
    km_secret_free(&s);
}

static void an_oversized_secret_is_refused(void **state)
{
    (void)state;
    struct km_secret s = KM_SECRET_EMPTY;
    assert_int_equal(km_secret_new(&s, (size_t)-1), KM_ERR_NOMEM);
    assert_null(s.data);
}

static void wiping_leaves_zeros(void **state)
{
    (void)state;
    char text[8] = "secret!";
    km_wipe(text, sizeof(text));
    assert_memory_equal(text, "\0\0\0\0\0\0\0", sizeof(text));
    km_wipe(NULL, 0);
}

static void do_nothing(int)
{
}

static void a_signal_saves_no_copy_of_what_was_wiped(void **)
{
    static uint8_t stack[1 << 17];
    static uint8_t key[128];
    static uint8_t copy[sizeof(key)];
    void *(*volatile copy_in_libc)(void *, const void *, size_t) = memcpy;
    const struct sigaction action = {.sa_handler = do_nothing, .sa_flags = SA_ONSTACK};
    stack_t previous;

    assert_int_equal(sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof(stack)}, &previous),
                     0);
    assert_int_equal(sigaction(SIGUSR1, &action, NULL), 0);
    memset(key, 'k', sizeof(key));

    copy_in_libc(copy, key, sizeof(key));
    km_wipe(copy, sizeof(copy));
    assert_int_equal(raise(SIGUSR1), 0);

    assert_int_equal(sigaltstack(&previous, NULL), 0);
    assert_null(memmem(stack, sizeof(stack), key, 16));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_secret_is_locked_and_left_out_of_dumps),
        cmocka_unit_test(an_empty_secret_has_a_buffer),
        cmocka_unit_test(taking_a_secret_empties_the_source),
        cmocka_unit_test(shrinking_wipes_the_rest),
        cmocka_unit_test(guard_pages_surround_a_secret),
        cmocka_unit_test(a_forked_child_still_has_the_secret),
        cmocka_unit_test(an_oversized_secret_is_refused),
        cmocka_unit_test(wiping_leaves_zeros),
        cmocka_unit_test(a_signal_saves_no_copy_of_what_was_wiped),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
