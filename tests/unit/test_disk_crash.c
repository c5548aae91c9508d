/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests processes that end while they write: SIGKILL at random moments under load, a full file
 * system, and a write error. Everything that was acknowledged must survive, and a failed write
 * must terminate the process with a message that names the file. Power failures are tested in
 * tests/sim.
 */
#define _GNU_SOURCE /* unshare, F_SETPIPE_SZ */
#include "tests/unit/unit.h"
#include "tests/unit/wait.h"

#include "server/disk/disk_writer.h"
#include "tests/unit/disk_fixture.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define LOG_MAX 200000
#define TRAILING 100

/* An event that the child reports to its parent:
 *   'A'  entries up to `index` are durable, in `term`
 *   'T'  entries from `index` on are about to be truncated
 *   'V'  the term `index` and the vote `term` are durable
 *   'S'  the snapshot at `index` is durable */
struct event {
    uint64_t what, index, term;
};

static void report(struct fixture *fixture, char what, uint64_t index, uint64_t term)
{
    struct event event = {(uint64_t)what, index, term};
    if (write(fixture->ack_fd, &event, sizeof(event)) != (ssize_t)sizeof(event))
        _exit(2);
}

/* Writes until it is killed. It keeps 16 appends outstanding, with occasional votes, truncations
 * and snapshots. */
static void child(const char *dir, int ack_fd, uint64_t seed)
{
    struct fixture fixture;

    if (fixture_open(&fixture, dir) != KM_OK) {
        fprintf(stderr, "%s\n", KM_ERROR_TEXT(&fixture.error));
        _exit(1);
    }

    fixture.on_ack = report;
    fixture.ack_fd = ack_fd;
    srand((unsigned)seed);

    uint64_t durable = fixture.last;
    for (;;) {
        if (rand() % 50 == 0) {
            fixture.disk->ops->set_term(fixture.disk, ++fixture.term);
            report(&fixture, 'V', fixture.term, 0);
            uint64_t vote = 1 + (uint64_t)rand() % 3;
            fixture.disk->ops->set_vote(fixture.disk, vote);
            report(&fixture, 'V', fixture.term, vote);
            if (fixture.acked > durable + 20) {
                uint64_t from = fixture.acked - (uint64_t)rand() % 10;
                report(&fixture, 'T', from, fixture.term);
                fixture_truncate(&fixture, from);
            }
        }

        fixture_append(&fixture, 1 + (unsigned)rand() % 4, (size_t)rand() % 300);
        if (rand() % 20 == 0 && fixture.acked > durable + TRAILING) {
            fixture_wait(&fixture, 0);
            durable = fixture.acked;

            /* The snapshot's last entry was appended above, in this term. As with libraft, later
             * truncations stay above it. */
            fixture_put(&fixture, durable, fixture.term, (size_t)rand() % 2000000, TRAILING);
        }

        fixture_wait(&fixture, 16);
    }
}

/* What the child has reported. term_of is the term of each durable entry, or 0 if unknown. */
struct history {
    uint64_t term_of[LOG_MAX], acked, cut_term, term, vote, snapshot;
    uint64_t n_acked;
};

static void read_events(int fd, struct history *history)
{
    struct event event;

    while (read(fd, &event, sizeof(event)) == (ssize_t)sizeof(event)) {
        assert_true(event.index < LOG_MAX);
        switch (event.what) {
        case 'A':
            if (event.term < history->cut_term)
                break; /* these entries have since been truncated */
            if (event.index > history->acked)
                history->acked = event.index;

            history->term_of[event.index] = event.term;
            history->n_acked++;
            break;
        case 'T':
            for (uint64_t i = event.index; i < LOG_MAX; i++)
                history->term_of[i] = 0;

            history->acked = event.index - 1;
            history->cut_term = event.term;
            break;
        case 'V':
            history->term = event.index;
            history->vote = event.term;
            break;
        case 'S':
            history->snapshot = event.index;
            break;
        }
    }
}

static void every_acknowledged_entry_survives_kill_9(void **state)
{
    (void)state;
    static struct history history;
    const char *dir = fixture_new_path();
    const char *given = getenv("KM_TEST_ROUNDS");
    int rounds = given ? atoi(given) : 24;
    uint64_t total = 0;
    uint64_t snapshots = 0;
    uint64_t total_min = (uint64_t)rounds * 20;
    int round;

    /* A busy machine acknowledges fewer entries in a round, so it runs more rounds. */
    fixture_create(dir);
    for (round = 0; round < rounds || total < total_min; round++) {
        int fds[2];
        int status;
        memset(&history, 0, sizeof(history));
        assert_int_equal(pipe(fds), 0);
        uint64_t seed = fixture_random();
        fcntl(fds[1], F_SETPIPE_SZ, 1 << 20);
        pid_t pid = fork();
        if (pid == 0) {
            close(fds[0]);
            child(dir, fds[1], seed);
        }

        close(fds[1]);
        struct pollfd first_ack = {.fd = fds[0], .events = POLLIN};
        assert_int_equal(poll(&first_ack, 1, WAIT_TIMEOUT_MS), 1);

        /* Kill the child at a random moment. */
        usleep((useconds_t)(fixture_random() % 100000));
        assert_int_equal(kill(pid, SIGKILL), 0);
        assert_int_equal(waitpid(pid, &status, 0), pid);
        assert_true(WIFSIGNALED(status));
        read_events(fds[0], &history);
        close(fds[0]);

        struct fixture fixture;
        if (fixture_open(&fixture, dir) != KM_OK)
            fail_msg("round %d: %s", round, KM_ERROR_TEXT(&fixture.error));

        uint64_t first = fixture.state.start_index;
        if (fixture.last < history.acked)
            fail_msg("round %d: acknowledged up to %llu, found %llu", round,
                     (unsigned long long)history.acked, (unsigned long long)fixture.last);

        for (uint64_t i = first; i <= history.acked; i++)
            if (history.term_of[i] && fixture.state.entries[i - first].term != history.term_of[i])
                fail_msg("round %d: entry %llu has another term", round, (unsigned long long)i);

        for (size_t i = 0; i < fixture.state.n_entries; i++)
            assert_true(fixture_entry_is_expected(first + i, &fixture.state.entries[i]));
        assert_true(fixture.state.term >= history.term);
        if (fixture.state.term == history.term && history.vote)
            assert_int_equal(fixture.state.voted_for, history.vote);
        if (history.snapshot) {
            assert_non_null(fixture.state.snapshot);
            assert_true(fixture.state.snapshot->index >= history.snapshot);
            snapshots++;
        }

        if (fixture.state.snapshot)
            assert_true(fixture_snapshot_is_expected(fixture.state.snapshot));
        total += history.n_acked;

        /* Stop before the log outgrows the history. */
        bool is_long = fixture.last > LOG_MAX / 2;
        fixture_close(&fixture);
        if (is_long)
            break;
    }

    printf("kill -9: %d rounds, %llu acknowledgements, %llu rounds with a snapshot finished\n",
           round, (unsigned long long)total, (unsigned long long)snapshots);
    assert_true(total >= total_min);
}

/* Exits after a truncation has committed but before the watermark is updated. The watermark must
 * already have been lowered. */
static void truncate_and_exit(const char *dir)
{
    struct km_disk_writer writer;
    struct km_disk_state loaded;
    struct km_error error = {0};

    if (km_disk_writer_open(dir, NULL, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &writer,
                            &error) != KM_OK ||
        km_disk_writer_load(&writer, &loaded, &error) != KM_OK ||
        writer.watermark.state.last != 120)
        _exit(1);
    km_disk_writer_begin(&writer);
    km_disk_writer_truncate(&writer, 100);
    _exit(km_sql_commit(&writer.sql) == KM_OK ? 0 : 2);
}

static void a_crash_after_truncation_is_not_reported_as_damage(void **state)
{
    (void)state;
    struct fixture fixture;
    int status;
    const char *dir = fixture_new_path();

    fixture_create(dir);
    assert_int_equal(fixture_open(&fixture, dir), KM_OK);
    fixture_append(&fixture, 119, 50);
    fixture_close(&fixture);

    pid_t pid = fork();
    if (pid == 0)
        truncate_and_exit(dir);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
    if (fixture_open(&fixture, dir) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&fixture.error));

    assert_int_equal(fixture.last, 99);
    fixture_close(&fixture);
}

/* --- failed writes --- */

static void append_forever(const char *dir, int ack_fd, const char *error_file)
{
    struct fixture fixture;

    if (!freopen(error_file, "w", stderr))
        _exit(3);
    if (fixture_open(&fixture, dir) != KM_OK)
        _exit(1);

    fixture.on_ack = report;
    fixture.ack_fd = ack_fd;

    for (;;) {
        fixture_append(&fixture, 2, 32 * 1024);
        fixture_wait(&fixture, 4);
    }
}

static void limit_file_size(void)
{
    struct rlimit limit = {6 * 1024 * 1024, 6 * 1024 * 1024};
    signal(SIGXFSZ, SIG_IGN);
    setrlimit(RLIMIT_FSIZE, &limit);
}

/* Appends in a child process until a write fails, and stores the last acknowledged index.
 * Returns 0 if the child exited with KM_DISK_EXIT and the `expected` message, or else a line
 * number. */
static int append_until_it_fails(const char *dir, void (*prepare)(void), const char *expected,
                                 uint64_t *ret_acked)
{
    static struct history history;
    int fds[2];
    int status;
    char text[2048] = "";
    char error_file[256];

    snprintf(error_file, sizeof(error_file), "%s.stderr", fixture_new_path());
    memset(&history, 0, sizeof(history));
    if (pipe(fds) != 0)
        return __LINE__;

    pid_t pid = fork();
    if (pid == 0) {
        close(fds[0]);
        if (prepare)
            prepare();
        append_forever(dir, fds[1], error_file);
    }

    close(fds[1]);
    read_events(fds[0], &history);
    close(fds[0]);
    if (waitpid(pid, &status, 0) != pid || !WIFEXITED(status))
        return __LINE__;

    FILE *stream = fopen(error_file, "r");
    if (!stream || fread(text, 1, sizeof(text) - 1, stream) == 0)
        return __LINE__;

    fclose(stream);
    printf("exit %d, %llu acknowledged: %s", WEXITSTATUS(status), (unsigned long long)history.acked,
           text);
    *ret_acked = history.acked;
    return WEXITSTATUS(status) == KM_DISK_EXIT && strstr(text, "/raft.db: ") &&
                   strstr(text, expected)
               ? 0
               : __LINE__;
}

static int check_acked(const char *dir, uint64_t acked)
{
    struct fixture fixture;

    if (fixture_open(&fixture, dir) != KM_OK) {
        printf("%s\n", KM_ERROR_TEXT(&fixture.error));
        return __LINE__;
    }

    int ret = fixture.last >= acked && acked > 1 ? 0 : __LINE__;
    for (size_t i = 0; i < fixture.state.n_entries; i++)
        ret = fixture_entry_is_expected(fixture.state.start_index + i, &fixture.state.entries[i])
                  ? ret
                  : __LINE__;
    fixture_close(&fixture);
    return ret;
}

static void a_write_error_terminates_the_process(void **state)
{
    (void)state;
    uint64_t acked = 0;
    const char *dir = fixture_new_path();
    fixture_create(dir);
    assert_int_equal(append_until_it_fails(dir, limit_file_size, "disk I/O error", &acked), 0);
    assert_int_equal(check_acked(dir, acked), 0);
}

/* Runs in its own process and mount namespace, so that nothing stays mounted. */
static int on_a_full_file_system(const char *mount_point)
{
    char dir[200];
    uint64_t acked = 0;
    uint64_t again = 0;

    if (unshare(CLONE_NEWNS) != 0 || mount("none", "/", NULL, MS_REC | MS_PRIVATE, NULL) != 0 ||
        mount("keymoot-test", mount_point, "tmpfs", 0, "size=12m") != 0)
        return 77;

    snprintf(dir, sizeof(dir), "%s/data", mount_point);
    fixture_create(dir);

    int ret = append_until_it_fails(dir, NULL, "full", &acked);
    if (ret)
        return ret;

    /* A restart on the full file system fails in the same way and loses nothing. */
    append_until_it_fails(dir, NULL, "full", &again);
    acked = again > acked ? again : acked;
    if (mount("keymoot-test", mount_point, "tmpfs", MS_REMOUNT, "size=64m") != 0)
        return __LINE__;

    return check_acked(dir, acked);
}

static void a_full_file_system_ends_the_process_and_loses_nothing(void **state)
{
    (void)state;
    const char *mount_point = fixture_new_path();
    int status;
    if (geteuid() != 0) {
        printf("SKIPPED: a full file system: needs root to mount a small one\n");
        skip();
    }

    assert_int_equal(mkdir(mount_point, 0700), 0);
    fflush(stdout);

    pid_t pid = fork();
    if (pid == 0) {
        int ret = on_a_full_file_system(mount_point);
        if (ret != 0 && ret != 77)
            printf("%s:%d\n", __FILE__, ret);

        fflush(stdout);
        _exit(ret == 0 || ret == 77 ? ret : 1);
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    if (WEXITSTATUS(status) == 77) {
        printf("SKIPPED: a full file system: this machine forbids mounting one\n");
        skip();
    }

    assert_int_equal(WEXITSTATUS(status), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_acknowledged_entry_survives_kill_9),
        cmocka_unit_test(a_crash_after_truncation_is_not_reported_as_damage),
        cmocka_unit_test(a_write_error_terminates_the_process),
        cmocka_unit_test(a_full_file_system_ends_the_process_and_loses_nothing),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
