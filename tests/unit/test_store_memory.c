/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests allocation failures. In libraft and while a command is applied, they must abort with a
 * clear message, since continuing would make the server diverge. A failed snapshot can be retried.
 * Linked with --wrap for malloc, calloc and realloc.
 */
#include "server/raft/io.h"
#include "server/raft/replica.h"
#include "tests/unit/store_fixture.h"

#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

/* The number of allocations that succeed before one fails. -1: none fails. */
static long malloc_left = -1;
static long calloc_left = -1;
static long realloc_left = -1;

void *__real_malloc(size_t size);
void *__real_calloc(size_t n, size_t size);
void *__real_realloc(void *old, size_t size);
void *__wrap_malloc(size_t size);
void *__wrap_calloc(size_t n, size_t size);
void *__wrap_realloc(void *old, size_t size);

void *__wrap_malloc(size_t size)
{
    return malloc_left >= 0 && malloc_left-- == 0 ? NULL : __real_malloc(size);
}

void *__wrap_calloc(size_t n, size_t size)
{
    return calloc_left >= 0 && calloc_left-- == 0 ? NULL : __real_calloc(n, size);
}

void *__wrap_realloc(void *old, size_t size)
{
    return realloc_left >= 0 && realloc_left-- == 0 ? NULL : __real_realloc(old, size);
}

/* Calls `action` in a child process, after setting `*counter` to `left`. Returns false if the
 * action succeeded, and true if the child aborted with `message`. Any other end fails the test. */
static bool aborts_in_child(bool (*action)(void *arg), void *arg, long *counter, long left,
                            const char *message)
{
    char text[256];
    int output[2];
    int status;

    assert_int_equal(pipe(output), 0);
    pid_t pid = fork();
    assert_true(pid >= 0);
    if (pid == 0) {
        const struct rlimit no_core = {0, 0};
        setrlimit(RLIMIT_CORE, &no_core);
        signal(SIGABRT, SIG_DFL); /* bypass cmocka's handler */
        dup2(output[1], STDERR_FILENO);
        *counter = left;
        _exit(action(arg) ? 0 : 1);
    }

    close(output[1]);
    ssize_t n = read(output[0], text, sizeof(text) - 1);
    text[n > 0 ? n : 0] = 0;
    close(output[0]);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    if (WIFEXITED(status) && WEXITSTATUS(status) == 0)
        return false;

    assert_true(WIFSIGNALED(status) && WTERMSIG(status) == SIGABRT);
    assert_non_null(strstr(text, message));
    return true;
}

static bool register_client(void *store)
{
    static const uint8_t command[] = {0x08, 0x01, 0x82, 0x01, 0x03, 0x0a, 0x01, 'x'};
    Kml__Result *result = NULL;

    return km_store_apply(store, 1, command, sizeof(command), &result) == KM_OK;
}

static void a_command_that_cannot_be_applied_stops_the_process(void **state)
{
    (void)state;
    struct fixture f;
    long left = 0;

    fixture_init(&f);
    while (aborts_in_child(register_client, f.store, &calloc_left, left,
                           "out of memory while applying the log"))
        left++;

    assert_true(left >= 3); /* the session, its identity and the result */
    fixture_fini(&f);
}

static unsigned short disk_capacity(struct km_disk *disk)
{
    (void)disk;
    return 0;
}

static bool allocate_through_libraft(void *arg)
{
    (void)arg;
    return raft_malloc(1) && raft_calloc(1, 1) && raft_realloc(raft_malloc(1), 2);
}

static void a_failed_allocation_in_libraft_stops_the_process(void **state)
{
    (void)state;
    const struct km_disk_ops ops = {.capacity = disk_capacity};
    struct km_disk disk = {.ops = &ops};
    struct km_disk_state loaded = {.start_index = 1};
    long *counters[] = {&calloc_left, &realloc_left};
    struct km_io *io = NULL;

    assert_int_equal(km_io_new(NULL, &disk, &loaded, NULL, NULL, &io), KM_OK);
    assert_int_equal(km_io_raft(io)->init(km_io_raft(io), 1, "a"), 0);

    for (size_t i = 0; i < sizeof(counters) / sizeof(*counters); i++)
        assert_true(
            aborts_in_child(allocate_through_libraft, NULL, counters[i], 0, "raft: out of memory"));

    km_io_free(io);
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

    uint8_t *other = NULL;
    calloc_left = 0;
    assert_int_equal(km_store_snapshot(f.store, &other, &len), KM_ERR_NOMEM);
    calloc_left = -1;
    assert_null(other);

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

static enum km_err load_nothing(struct km_disk *disk, struct km_disk_state *ret,
                                struct km_error *error)
{
    (void)disk;
    (void)error;
    *ret = (struct km_disk_state){.start_index = 1};
    return KM_OK;
}

static void a_replica_that_cannot_start_without_memory_says_so(void **state)
{
    (void)state;
    const struct km_disk_ops ops = {.load = load_nothing};
    const struct km_replica_conf conf = {.id = 1, .self_address = "a"};
    struct km_disk disk = {.ops = &ops};
    struct km_replica *replica = NULL;
    struct km_error error = {0};

    calloc_left = 0;
    assert_int_equal(km_replica_start(&conf, NULL, &disk, NULL, NULL, NULL, NULL, &replica, &error),
                     KM_ERR_NOMEM);
    assert_string_equal(KM_ERROR_TEXT(&error), "out of memory");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_command_that_cannot_be_applied_stops_the_process),
        cmocka_unit_test(a_failed_allocation_in_libraft_stops_the_process),
        cmocka_unit_test(a_snapshot_can_be_retried_after_running_out_of_memory),
        cmocka_unit_test(creating_a_store_fails_without_memory),
        cmocka_unit_test(a_replica_that_cannot_start_without_memory_says_so),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
