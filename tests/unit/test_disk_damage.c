/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests damaged, missing, truncated, outdated and foreign files. Loading must either fail with a
 * specific message or return exactly the original state. Bits are flipped at random:
 * KM_TEST_SEED repeats a run, and KM_TEST_FLIPS multiplies the number of flips.
 */
#include "tests/unit/unit.h"

#include "tests/unit/disk_fixture.h"

#include <fcntl.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Data directories left by a server that shut down, that was killed with a non-empty write-ahead
 * log, and that was killed after reusing that log several times. */
static char closed[96];
static char live[96];
static char reused[96];
static char last_digest[65];

static const char *path_in(const char *dir, const char *file)
{
    static char path[4][300];
    static unsigned n;
    char *ret = path[n++ % 4];

    snprintf(ret, sizeof(path[0]), "%s/%s", dir, file);
    return ret;
}

static void must_open(struct fixture *fixture, const char *dir)
{
    if (fixture_open(fixture, dir) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&fixture->error));
}

/* Runs `work` on `dir` in a process that exits without closing anything. */
static void in_a_killed_process(const char *dir, void (*work)(struct fixture *fixture))
{
    int status;
    pid_t pid = fork();

    if (pid == 0) {
        struct fixture fixture;
        if (fixture_open(&fixture, dir) != KM_OK)
            _exit(1);

        work(&fixture);
        _exit(0);
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
}

static void append_groups(struct fixture *fixture, int groups, unsigned n, size_t len)
{
    for (int i = 0; i < groups; i++) {
        fixture_append(fixture, n, len);
        fixture_wait(fixture, 0);
    }
}

static void live_work(struct fixture *fixture)
{
    fixture->disk->ops->set_term(fixture->disk, fixture->term = 5);
    append_groups(fixture, 20, 5, 300);
    fixture->disk->ops->set_vote(fixture->disk, 1);
    append_groups(fixture, 20, 5, 300);
}

static void reused_work(struct fixture *fixture)
{
    fixture->disk->ops->set_term(fixture->disk, fixture->term = 6);
    fixture->disk->ops->set_vote(fixture->disk, 3);
    append_groups(fixture, 60, 32, 3000);
    fixture_put(fixture, 900, 6, 900000, 100);
    append_groups(fixture, 30, 4, 300);
}

static int make_bases(void **state)
{
    (void)state;
    struct fixture fixture;
    strcpy(closed, fixture_new_path());
    fixture_create(closed);
    must_open(&fixture, closed);
    fixture.disk->ops->set_term(fixture.disk, fixture.term = 3);
    append_groups(&fixture, 60, 10, 300);
    fixture_put(&fixture, 400, 3, 700000, 100);
    fixture_wait(&fixture, 0);
    append_groups(&fixture, 10, 10, 300);
    fixture.disk->ops->set_term(fixture.disk, fixture.term = 4);
    fixture.disk->ops->set_vote(fixture.disk, 2);
    fixture_truncate(&fixture, 650);
    append_groups(&fixture, 10, 5, 300);
    fixture_close(&fixture);

    strcpy(live, fixture_new_path());
    fixture_copy_to(closed, live);
    in_a_killed_process(live, live_work);
    strcpy(reused, fixture_new_path());
    fixture_copy_to(live, reused);
    in_a_killed_process(reused, reused_work);
    return 0;
}

/* Loads `dir` and stores the digest of its state in last_digest. */
static enum km_err try_load(const char *dir, struct km_error *error)
{
    struct fixture fixture;
    enum km_err err = fixture_open(&fixture, dir);

    km_error_copy(error, &fixture.error);
    if (err)
        return err;

    fixture_digest(&fixture.state, last_digest);
    fixture_close(&fixture);
    return KM_OK;
}

static void digest_of(const char *base, char ret[65])
{
    struct km_error error = {0};
    if (try_load(fixture_copy(base), &error) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&error));
    strcpy(ret, last_digest);
}

/* --- flipped bits --- */

/* Continues with a damaged directory that loaded: writes, takes a snapshot and restarts. Returns
 * 0 if all data survived, KM_DISK_EXIT if the damage was detected later, and another value if
 * data was lost silently. */
static int continue_running(const char *dir)
{
    int status;

    fflush(stdout);
    pid_t pid = fork();
    if (pid == 0) {
        struct fixture fixture;
        if (fixture_open(&fixture, dir) != KM_OK)
            _exit(1);

        uint64_t last = fixture.last;
        uint64_t term = fixture.state.term;
        append_groups(&fixture, 3, 10, 500);
        fixture_put(&fixture, last, fixture.term, 600000, 1000);
        fixture_wait(&fixture, 0);
        append_groups(&fixture, 3, 10, 500);
        fixture_close(&fixture);
        if (fixture_open(&fixture, dir) != KM_OK || fixture.last != last + 60 ||
            fixture.state.term != term || !fixture.state.snapshot ||
            fixture.state.snapshot->index != last ||
            !fixture_snapshot_is_expected(fixture.state.snapshot))
            _exit(2);

        for (size_t i = 0; i < fixture.state.n_entries; i++)
            if (!fixture_entry_is_expected(fixture.state.start_index + i,
                                           &fixture.state.entries[i]))
                _exit(3);
        _exit(0);
    }

    assert_int_equal(waitpid(pid, &status, 0), pid);
    return WIFEXITED(status) ? WEXITSTATUS(status) : -1;
}

static int flip_bits(const char *what, const char *base, const char *file, int count, off_t within)
{
    int detected = 0;
    int later = 0;
    int harmless = 0;
    int silent = 0;
    int status;
    char expected[65];
    struct km_error error = {0};
    const char *scale = getenv("KM_TEST_FLIPS");

    count *= scale ? atoi(scale) : 1;
    digest_of(base, expected);

    for (int i = 0; i < count; i++) {
        const char *dir = fixture_copy(base);
        struct stat info;
        uint8_t byte;
        int fd = open(path_in(dir, file), O_RDWR);
        assert_true(fd >= 0);
        assert_int_equal(fstat(fd, &info), 0);
        off_t size = within && within < info.st_size ? within : info.st_size;
        uint64_t bit = fixture_random() % ((uint64_t)size * 8);
        assert_int_equal(pread(fd, &byte, 1, (off_t)(bit / 8)), 1);
        byte ^= (uint8_t)(1 << bit % 8);
        assert_int_equal(pwrite(fd, &byte, 1, (off_t)(bit / 8)), 1);
        close(fd);
        enum km_err err = try_load(dir, &error);
        if (err != KM_OK && err != KM_ERR_NOMEM && error.cause[0] != 0) {
            detected++;
        } else if (err == KM_OK && strcmp(last_digest, expected) == 0) {
            status = continue_running(dir);
            harmless += status == 0;
            later += status == KM_DISK_EXIT;
            silent += status != 0 && status != KM_DISK_EXIT;
        } else {
            silent++;
            printf("SILENT: %s: bit %llu of %s\n", what, (unsigned long long)bit, file);
        }
    }

    printf("flips %-34s %3d refused %3d stopped later %3d harmless %3d silent\n", what, detected,
           later, harmless, silent);
    return silent;
}

static void no_flipped_bit_is_silent(void **state)
{
    (void)state;
    int silent = 0;
    silent += flip_bits("raft.db, closed", closed, "raft.db", 60, 0);
    silent += flip_bits("raft.db, closed, first page", closed, "raft.db", 20, 4096);
    silent += flip_bits("raft.db, live log", live, "raft.db", 40, 0);
    silent += flip_bits("raft.db-wal, live log", live, "raft.db-wal", 60, 0);
    silent += flip_bits("raft.db, log reused", reused, "raft.db", 40, 0);
    silent += flip_bits("raft.db-wal, log reused", reused, "raft.db-wal", 60, 0);
    silent +=
        flip_bits("raft.db-wal, log reused, beginning", reused, "raft.db-wal", 40, 300 * 1024);
    silent += flip_bits("mark, first slot", live, "mark", 20, 80);
    silent += flip_bits("mark", live, "mark", 20, 0);
    silent += flip_bits("identity", live, "identity", 20, 0);
    assert_int_equal(silent, 0);
}

/* --- modified rows --- */

static void assert_refused(const char *dir, const char *expected_reason)
{
    struct km_error error = {0};
    enum km_err err = try_load(dir, &error);

    if (err == KM_OK)
        fail_msg("loaded, expected \"%s\"", expected_reason);
    printf("refused: %s\n", KM_ERROR_TEXT(&error));
    if (!strstr(KM_ERROR_TEXT(&error), expected_reason))
        fail_msg("expected \"%s\"", expected_reason);
}

static void modified_rows_are_refused(void **state)
{
    (void)state;
    const struct {
        const char *sql;
        const char *expected_reason;
    } cases[] = {
        {"UPDATE log SET data = zeroblob(length(data)) WHERE idx = 517",
         "raft.db: entry 517: checksum differs"},
        {"UPDATE log SET data = (SELECT data FROM log WHERE idx = 510), crc = (SELECT crc FROM log "
         "WHERE idx = 510) "
         "WHERE idx = 517",
         "entry 517: checksum differs"},
        {"UPDATE log SET term = 4 WHERE idx = 517", "entry 517: checksum differs"},
        {"UPDATE log SET type = 2 WHERE idx = 517", "entry 517: checksum differs"},
        {"UPDATE log SET data = CAST(data AS TEXT) WHERE idx = 517", "entry 517: checksum differs"},
        {"DELETE FROM log WHERE idx = 517", "entry 517 is missing"},
        {"DELETE FROM log WHERE idx <= 450", "entry 301 is missing"},
        {"DELETE FROM log WHERE idx = 699",
         "the log ends at entry 698, but the watermark says 699"},
        {"DELETE FROM log", "entry 301 is missing: the log ends before the snapshot"},
        {"UPDATE meta SET term = 9", "meta row: checksum differs"},
        {"UPDATE meta SET vote = 3", "meta row: checksum differs"},
        {"UPDATE meta SET first = 302", "meta row: checksum differs"},
        {"UPDATE meta SET snapshot = 0", "meta row: checksum differs"},
        {"UPDATE meta SET instance = zeroblob(16)", "belongs to another data directory"},
        {"UPDATE meta SET format = 2", "written by a newer keymoot"},
        {"DELETE FROM meta", "meta row missing"},
        {"DROP TABLE log", "no such table"},
        {"DELETE FROM snapshot", "snapshot's row is missing"},
        {"UPDATE snapshot SET idx = 401", "snapshot row: checksum differs"},
        {"UPDATE snapshot SET len = len - 1", "snapshot row: checksum differs"},
        {"UPDATE snapshot SET conf = zeroblob(length(conf))", "snapshot row: checksum differs"},
        {"DELETE FROM chunk WHERE id % 1048576 = 1", "snapshot chunk 1 is missing"},
        {"UPDATE chunk SET data = zeroblob(length(data)) WHERE id % 1048576 = 2",
         "snapshot chunk 2: checksum differs"},
        {"UPDATE chunk SET data = (SELECT data FROM chunk WHERE id % 1048576 = 0), crc = (SELECT "
         "crc FROM chunk WHERE "
         "id % 1048576 = 0) WHERE id % 1048576 = 1",
         "snapshot chunk 1: checksum differs"},
    };

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const char *dir = fixture_copy(closed);
        sqlite3 *db = NULL;
        char *error = NULL;
        assert_int_equal(sqlite3_open(path_in(dir, "raft.db"), &db), SQLITE_OK);
        if (sqlite3_exec(db, cases[i].sql, NULL, NULL, &error) != SQLITE_OK)
            fail_msg("%s: %s", cases[i].sql, error);

        assert_int_equal(sqlite3_close(db), SQLITE_OK);
        assert_refused(dir, cases[i].expected_reason);
    }
}

/* --- files --- */

static void cut(const char *dir, const char *file, int percent)
{
    struct stat info;
    assert_int_equal(stat(path_in(dir, file), &info), 0);
    assert_int_equal(truncate(path_in(dir, file), info.st_size * percent / 100), 0);
}

static void replace(const char *dir, const char *file, const char *other)
{
    const char *copy = fixture_copy(other);
    assert_int_equal(rename(path_in(copy, file), path_in(dir, file)), 0);
}

static void missing_and_truncated_files_are_refused(void **state)
{
    (void)state;
    const struct {
        const char *base;
        const char *remove;
        const char *remove2;
        const char *cut;
        int percent;
        const char *expected_reason;
    } cases[] = {
        {closed, "raft.db", NULL, NULL, 0, "raft.db: file missing"},
        {live, "raft.db", NULL, NULL, 0, "raft.db: file missing"},
        {live, "raft.db", "raft.db-wal", NULL, 0, "raft.db: file missing"},
        {closed, NULL, NULL, "raft.db", 0, "raft.db: "},
        {closed, NULL, NULL, "raft.db", 50, "raft.db: "},
        {closed, NULL, NULL, "raft.db", 99, "raft.db: "},
        {live, "raft.db-wal", NULL, NULL, 0, "raft.db: the term is "},
        {live, NULL, NULL, "raft.db-wal", 0, "raft.db: the term is "},
        {live, NULL, NULL, "raft.db-wal", 50, "raft.db: "},
        {live, NULL, NULL, "raft.db-wal", 98, "raft.db: the log ends at entry"},
        {reused, "raft.db-wal", NULL, NULL, 0, "raft.db: "},
        {live, "mark", NULL, NULL, 0, "mark: file missing"},
        {live, NULL, NULL, "mark", 0, "mark: "},
        {live, "raft.db", "mark", NULL, 0, "raft.db: file missing"},
        {live, "identity", NULL, NULL, 0, "no identity file"},
        {live, NULL, NULL, "identity", 0, "identity: "},
        {live, NULL, NULL, "identity", 90, "identity: "},
    };

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const char *dir = fixture_copy(cases[i].base);
        if (cases[i].remove)
            assert_int_equal(unlink(path_in(dir, cases[i].remove)), 0);
        if (cases[i].remove2)
            assert_int_equal(unlink(path_in(dir, cases[i].remove2)), 0);
        if (cases[i].cut)
            cut(dir, cases[i].cut, cases[i].percent);
        assert_refused(dir, cases[i].expected_reason);
    }

    /* All data is gone, but the identity file shows that the directory was initialized. */
    const char *dir = fixture_copy(live);
    assert_int_equal(unlink(path_in(dir, "raft.db")) | unlink(path_in(dir, "raft.db-wal")) |
                         unlink(path_in(dir, "mark")),
                     0);
    assert_refused(dir, "but the directory was initialized");
}

static void old_and_foreign_files_are_refused(void **state)
{
    (void)state;
    char other[96];
    char expected[65];
    struct km_error error = {0};

    strcpy(other, fixture_new_path());
    fixture_create(other);

    const char *dir = fixture_copy(live);
    replace(dir, "raft.db", closed);
    assert_int_equal(unlink(path_in(dir, "raft.db-wal")), 0);
    assert_refused(dir, "the term is 4, but the watermark says 5");

    dir = fixture_copy(reused);
    replace(dir, "raft.db", live);
    replace(dir, "raft.db-wal", live);
    assert_refused(dir, "the term is 5, but the watermark says 6");

    dir = fixture_copy(reused);
    replace(dir, "raft.db-wal", live);
    assert_refused(dir, "raft.db: ");

    const char *const files[] = {"raft.db", "mark", "identity"};
    for (int i = 0; i < 3; i++) {
        dir = fixture_copy(closed);
        replace(dir, files[i], other);
        assert_refused(dir, i == 1 ? "mark: belongs to another data directory"
                                   : "raft.db: belongs to another data directory");
    }

    /* A header that only a newer SQLite may write (https://sqlite.org/fileformat.html 1.3.3). */
    dir = fixture_copy(closed);

    int fd = open(path_in(dir, "raft.db"), O_RDWR);
    assert_int_equal(pwrite(fd, "\3", 1, 18), 1);
    assert_int_equal(close(fd), 0);
    assert_refused(dir, "raft.db: cannot be written: ");

    /* An older watermark only requires less, so it is accepted. */
    digest_of(live, expected);
    dir = fixture_copy(live);
    replace(dir, "mark", closed);
    assert_int_equal(try_load(dir, &error), KM_OK);
    assert_string_equal(last_digest, expected);
}

static void an_older_copy_of_the_whole_directory_is_refused(void **state)
{
    (void)state;
    struct fixture fixture;
    fixture_watermark_dir = fixture_new_path();

    const char *dir = fixture_begin(&fixture);
    const char *copy;
    fixture_append(&fixture, 20, 50);
    fixture_close(&fixture);

    copy = fixture_copy(dir);
    must_open(&fixture, dir);
    fixture_append(&fixture, 1, 50);
    fixture_close(&fixture);
    assert_refused(
        copy, "the external watermark says 22: recent writes were lost or the file is an old copy");

    copy = fixture_copy(dir);
    must_open(&fixture, dir);
    fixture.disk->ops->set_vote(fixture.disk, 3);
    fixture_close(&fixture);
    assert_refused(copy, "the vote of term 1 is 0, but the external watermark says 3");

    must_open(&fixture, dir);
    fixture_truncate(&fixture, 10);
    fixture_close(&fixture);
    must_open(&fixture, dir); /* a deliberate truncation is not data loss */
    fixture_close(&fixture);
    fixture_watermark_dir = NULL;
    must_open(&fixture, copy);
    fixture_close(&fixture);
}

static void a_refused_start_changes_nothing(void **state)
{
    (void)state;
    struct stat before;
    struct stat after;
    const char *dir = fixture_copy(live);

    cut(dir, "raft.db-wal", 60);
    assert_int_equal(stat(path_in(dir, "raft.db-wal"), &before), 0);
    assert_refused(dir, "raft.db: ");
    assert_refused(dir, "raft.db: ");
    assert_int_equal(stat(path_in(dir, "raft.db-wal"), &after), 0);
    assert_int_equal(before.st_size, after.st_size);
    assert_int_equal(before.st_mtim.tv_nsec, after.st_mtim.tv_nsec);
}

/* --- reappearance of truncated entries --- */

static void replace_the_tail(struct fixture *fixture)
{
    fixture->term = 9;
    fixture_truncate(fixture, 100);
    fixture_append(fixture, 6, 50);
    fixture_wait(fixture, 0);
}

/* Losing the write-ahead log brings back truncated entries. They reach beyond the watermark, so
 * only their term reveals the loss. */
static void truncated_entries_are_not_mistaken_for_their_replacements(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_new_path();
    fixture_create(dir);
    must_open(&fixture, dir);
    fixture_append(&fixture, 120, 50);
    fixture_wait(&fixture, 0);
    fixture.disk->ops->set_term(fixture.disk, 9);
    fixture_close(&fixture);
    in_a_killed_process(dir, replace_the_tail);
    assert_int_equal(unlink(path_in(dir, "raft.db-wal")), 0);
    assert_refused(dir, "entry 105 has term 1, but the watermark says 9");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(no_flipped_bit_is_silent),
        cmocka_unit_test(modified_rows_are_refused),
        cmocka_unit_test(missing_and_truncated_files_are_refused),
        cmocka_unit_test(old_and_foreign_files_are_refused),
        cmocka_unit_test(an_older_copy_of_the_whole_directory_is_refused),
        cmocka_unit_test(a_refused_start_changes_nothing),
        cmocka_unit_test(truncated_entries_are_not_mistaken_for_their_replacements),
    };

    return cmocka_run_group_tests(tests, make_bases, NULL);
}
