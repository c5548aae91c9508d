/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests allocation failures. Applying a command must abort with a clear message, since
 * continuing would make the server diverge. A failed snapshot can be retried. Linked with --wrap
 * for calloc and realloc.
 */
#include "tests/unit/store_fixture.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

/* The number of allocations that succeed before one fails. -1: none fails. */
static long calloc_left = -1;
static long realloc_left = -1;

void *__real_calloc(size_t n, size_t size);
void *__real_realloc(void *old, size_t size);
void *__wrap_calloc(size_t n, size_t size);
void *__wrap_realloc(void *old, size_t size);

void *__wrap_calloc(size_t n, size_t size)
{
    return calloc_left >= 0 && calloc_left-- == 0 ? NULL : __real_calloc(n, size);
}

void *__wrap_realloc(void *old, size_t size)
{
    return realloc_left >= 0 && realloc_left-- == 0 ? NULL : __real_realloc(old, size);
}

static const uint8_t registration[] = {0x08, 0x01, 0x82, 0x01, 0x03, 0x0a, 0x01, 'x'};

/* Applies a ClientRegister in a child process, in which allocation number `left` fails. Returns
 * the wait status and the child's standard error. */
static int apply_in_child(struct km_store *store, long left, char *ret_stderr, size_t size)
{
    int output[2];
    int status;

    assert_int_equal(pipe(output), 0);
    pid_t pid = fork();
    assert_true(pid >= 0);
    if (pid == 0) {
        const struct rlimit no_core = {0, 0};
        Kml__Result *result = NULL;
        setrlimit(RLIMIT_CORE, &no_core);
        signal(SIGABRT, SIG_DFL); /* bypass cmocka's handler */
        dup2(output[1], STDERR_FILENO);
        calloc_left = left;
        _exit(km_store_apply(store, 1, registration, sizeof(registration), &result) ? 1 : 0);
    }

    close(output[1]);
    ssize_t n = read(output[0], ret_stderr, size - 1);
    ret_stderr[n > 0 ? n : 0] = 0;
    close(output[0]);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    return status;
}

static void a_command_that_cannot_be_applied_stops_the_process(void **state)
{
    (void)state;
    struct fixture f;
    char output[256];
    long left = 0;

    fixture_init(&f);
    for (;; left++) {
        int status = apply_in_child(f.store, left, output, sizeof(output));
        if (WIFEXITED(status) && WEXITSTATUS(status) == 0)
            break; /* all allocations succeeded */

        assert_true(WIFSIGNALED(status) && WTERMSIG(status) == SIGABRT);
        assert_non_null(strstr(output, "out of memory while applying the log"));
    }

    assert_true(left >= 3); /* the session, its identity and the result */
    fixture_fini(&f);
}

static void a_snapshot_can_be_retried_after_running_out_of_memory(void **state)
{
    (void)state;
    struct fixture f;
    struct test_object test_object = {
        .id = 7, .token = 1, .instance = 1, .version = 1, .class = CKO_DATA, .label = "label"};
    uint8_t *data = NULL;
    uint8_t before[32];
    size_t len = 0;
    enum km_err err = KM_ERR_NOMEM;

    fixture_init(&f);
    rv_of(token_init(&f, 1, 1, 0, (struct requester){0}));
    rv_of(object_create(&f, &test_object, 1, (struct requester){0}));
    memcpy(before, digest_of(&f), 32);

    for (long left = 0; err; left++) {
        realloc_left = left;
        err = km_store_snapshot(f.store, &data, &len);
        realloc_left = -1;
        assert_true(err == KM_OK || err == KM_ERR_NOMEM);
        assert_true((err == KM_OK) == (data != NULL));
        assert_true(left > 0 || err);
    }

    for (long left = 0; left < 2; left++) {
        uint8_t *other = NULL;
        calloc_left = left;
        assert_int_equal(km_store_snapshot(f.store, &other, &len), KM_ERR_NOMEM);
        calloc_left = -1;
        assert_null(other);
    }

    assert_memory_equal(before, digest_of(&f), 32);
    free(data);
    assert_int_equal(km_store_snapshot(f.store, &data, &len), KM_OK);
    assert_int_equal(km_store_restore(f.store, data, len), KM_OK);
    free(data);
    fixture_fini(&f);
}

static void creating_a_store_fails_without_memory(void **state)
{
    (void)state;
    for (long left = 0; left < 2; left++) {
        calloc_left = left;
        assert_null(km_store_new());
        calloc_left = -1;
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_command_that_cannot_be_applied_stops_the_process),
        cmocka_unit_test(a_snapshot_can_be_retried_after_running_out_of_memory),
        cmocka_unit_test(creating_a_store_fails_without_memory),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
