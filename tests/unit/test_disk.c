/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the SQLite disk without faults: provisioning, bootstrap, votes, entries, snapshots and
 * the order of callbacks.
 */
#include "config.h"

#include "tests/unit/unit.h"

#include "tests/unit/disk_fixture.h"
#include "server/disk/sql.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static struct km_error error;

static void reopen(struct fixture *fixture, const char *dir)
{
    fixture_close(fixture);
    if (fixture_open(fixture, dir) != KM_OK)
        fail_msg("%s", KM_ERROR_TEXT(&fixture->error));
}

static void assert_log(const struct fixture *fixture, uint64_t first, uint64_t last)
{
    assert_int_equal(fixture->state.start_index, first);
    assert_int_equal(fixture->state.start_index + fixture->state.n_entries - 1, last);
    for (size_t i = 0; i < fixture->state.n_entries; i++)
        assert_true(fixture_entry_is_expected(first + i, &fixture->state.entries[i]));
}

static void a_new_directory_is_empty_and_bootstraps_once(void **state)
{
    (void)state;
    struct fixture fixture;
    struct stat directory;
    struct raft_configuration configuration;
    const char *dir = fixture_new_path();

    assert_int_equal(km_disk_provision(dir, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &error),
                     KM_OK);
    assert_int_equal(stat(dir, &directory), 0);
    assert_int_equal(directory.st_mode & 07777, 0700);
    assert_int_equal(km_disk_provision(dir, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &error),
                     KM_ERR_EXISTS);

    assert_int_equal(fixture_open(&fixture, dir), KM_OK);
    assert_int_equal(fixture.state.term, 0);
    assert_int_equal(fixture.state.start_index, 1);
    assert_int_equal(fixture.state.n_entries, 0);
    assert_null(fixture.state.snapshot);
    assert_true(fixture.disk->ops->capacity(fixture.disk) > 0);
    fixture_close(&fixture);

    raft_configuration_init(&configuration);
    assert_int_equal(raft_configuration_add(&configuration, 1, "one", RAFT_VOTER), 0);

    for (int round = 0; round < 3; round++) {
        assert_int_equal(fixture_open(&fixture, dir), KM_OK);
        assert_int_equal(fixture.disk->ops->bootstrap(fixture.disk, &configuration),
                         round == 0 ? KM_OK : KM_ERR_EXISTS);
        assert_int_equal(fixture.disk->ops->bootstrap(fixture.disk, &configuration), KM_ERR_EXISTS);
        reopen(&fixture, dir);
        assert_int_equal(fixture.state.term, 1);
        assert_int_equal(fixture.state.voted_for, 0);
        assert_int_equal(fixture.state.n_entries, 1);
        assert_int_equal(fixture.state.entries[0].type, RAFT_CHANGE);
        assert_int_equal(fixture.state.entries[0].term, 1);
        assert_null(fixture.state.entries[0].batch);
        fixture_close(&fixture);
    }

    raft_configuration_close(&configuration);
}

static void a_server_with_a_term_is_not_bootstrapped(void **state)
{
    (void)state;
    struct fixture fixture;
    struct raft_configuration configuration;
    const char *dir = fixture_new_path();

    assert_int_equal(km_disk_provision(dir, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &error),
                     KM_OK);
    assert_int_equal(fixture_open(&fixture, dir), KM_OK);

    /* as if it had joined and heard from a leader */
    fixture.disk->ops->set_term(fixture.disk, 4);
    raft_configuration_init(&configuration);
    assert_int_equal(raft_configuration_add(&configuration, 1, "one", RAFT_VOTER), 0);
    assert_int_equal(fixture.disk->ops->bootstrap(fixture.disk, &configuration), KM_ERR_EXISTS);
    reopen(&fixture, dir);
    assert_int_equal(fixture.state.term, 4);
    fixture_close(&fixture);
    raft_configuration_close(&configuration);
}

static void invalid_provisioning_is_refused(void **state)
{
    (void)state;
    const char *dir = fixture_new_path();
    char path[200];
    char long_name[80];

    memset(long_name, 'x', sizeof(long_name));
    long_name[65] = 0;
    const struct {
        const char *cluster;
        uint64_t id;
        const char *name;
    } bad[] = {{"", 1, "a"},    {"c", 0, "a"},          {"c", 1, ""},
               {"c d", 1, "a"}, {"c", 1, "a\nstate x"}, {"c", 1, long_name}};

    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++)
        assert_int_equal(km_disk_provision(dir, bad[i].cluster, bad[i].id, bad[i].name, &error),
                         KM_ERR_ARG);
    assert_int_equal(access(dir, F_OK), -1);

    assert_int_equal(mkdir(dir, 0755), 0);
    snprintf(path, sizeof(path), "%s/precious", dir);
    fclose(fopen(path, "w"));
    assert_int_equal(km_disk_provision(dir, "c", 1, "a", &error), KM_ERR_EXISTS);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "precious"));
    assert_int_equal(unlink(path), 0);
    assert_int_equal(km_disk_provision(dir, "c", 1, "a", &error), KM_OK);
    snprintf(path, sizeof(path), "%s/no/such", dir);
    assert_int_equal(km_disk_provision(path, "c", 1, "a", &error), KM_ERR_IO);

    /* An existing data directory is recognized regardless of the order of its files. */
    for (int i = 0; i < 50; i++) {
        snprintf(path, sizeof(path), "%s/beside-%d", dir, i);
        fclose(fopen(path, "w"));
    }

    assert_int_equal(km_disk_provision(dir, "c", 1, "a", &error), KM_ERR_EXISTS);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "already contains a server's data"));
}

static void another_servers_directory_is_refused(void **state)
{
    (void)state;
    uv_loop_t loop;
    struct km_disk *disk = NULL;
    const char *dir = fixture_new_path();

    fixture_create(dir);
    assert_int_equal(uv_loop_init(&loop), 0);
    const struct {
        const char *cluster;
        uint64_t id;
        const char *name;
    } other[] = {{"other", FIXTURE_ID, FIXTURE_NAME},
                 {FIXTURE_CLUSTER, 2, FIXTURE_NAME},
                 {FIXTURE_CLUSTER, FIXTURE_ID, "a2"}};

    for (size_t i = 0; i < 3; i++) {
        assert_int_equal(km_disk_sqlite_open(dir, NULL, other[i].cluster, other[i].id,
                                             other[i].name, &loop, &disk, &error),
                         KM_ERR_CONF);
        assert_non_null(strstr(KM_ERROR_TEXT(&error), "belongs to server 3 (a3) of cluster moot"));
    }

    assert_int_equal(km_disk_sqlite_open("/no/such/directory", NULL, FIXTURE_CLUSTER, FIXTURE_ID,
                                         FIXTURE_NAME, &loop, &disk, &error),
                     KM_ERR_NOT_FOUND);
    assert_null(disk);
    assert_int_equal(uv_loop_close(&loop), 0);
}

static void a_directory_in_use_is_refused(void **state)
{
    (void)state;
    struct fixture fixture;
    struct fixture second;
    const char *dir = fixture_new_path();

    fixture_create(dir);
    assert_int_equal(fixture_open(&fixture, dir), KM_OK);
    assert_int_equal(fixture_open(&second, dir), KM_ERR_BUSY);
    assert_non_null(strstr(KM_ERROR_TEXT(&second.error), "in use"));
    fixture_close(&fixture);
    assert_int_equal(fixture_open(&second, dir), KM_OK);
    fixture_close(&second);
}

static void entries_are_read_back_as_written(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    fixture.disk->ops->set_term(fixture.disk, fixture.term = 2);

    for (int i = 0; i < 40; i++)
        fixture_append(&fixture, 1 + (unsigned)i % 5, (size_t)i * 40);
    fixture_append(&fixture, 1, 3 * 1024 * 1024);
    fixture_wait(&fixture, 0);
    reopen(&fixture, dir);
    assert_log(&fixture, 1, 1 + 8 * 15 + 1);
    fixture_truncate(&fixture, 60);
    fixture.disk->ops->set_term(fixture.disk, fixture.term = 3);
    fixture_append(&fixture, 10, 8);
    fixture_truncate(&fixture, 1000); /* beyond the end, so no effect */
    fixture_append(&fixture, 1, 0);
    fixture_wait(&fixture, 0);
    reopen(&fixture, dir);
    assert_log(&fixture, 1, 70);
    assert_int_equal(fixture.state.entries[58].term, 2);
    assert_int_equal(fixture.state.entries[59].term, 3);
    fixture_close(&fixture);
}

static char order[64];
static void record_order(struct fixture *fixture, char what, uint64_t index, uint64_t term)
{
    (void)fixture, (void)term;
    size_t n = strlen(order);
    order[n] = what == 'S' ? 'S' : (char)('0' + index % 10);
    order[n + 1] = 0;
}

static void callbacks_run_in_order_even_for_truncated_entries(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    fixture.on_ack = record_order;
    order[0] = 0;
    fixture_append(&fixture, 1, 10); /* 2 */
    fixture_append(&fixture, 2, 10); /* 4 */
    fixture_append(&fixture, 1, 10); /* 5 */
    fixture_truncate(&fixture, 3);
    fixture_append(&fixture, 1, 10); /* 3 */
    fixture_append(&fixture, 5, 10); /* 8 */
    assert_string_equal(order, "");  /* callbacks never run inside the request */
    fixture_wait(&fixture, 0);
    assert_string_equal(order, "24538");

    /* A snapshot from the leader completes in order with the appends around it. */
    order[0] = 0;
    fixture_append(&fixture, 1, 10); /* 9 */
    fixture_put(&fixture, 20, 1, 3 * 1024 * 1024, 0);
    fixture_append(&fixture, 1, 10); /* 21 */
    fixture_append(&fixture, 1, 10); /* 22 */
    fixture_wait(&fixture, 0);
    assert_string_equal(order, "9S12");

    /* Appends may overtake a local snapshot. Retry in case this thread sleeps between the
     * requests. */
    bool has_overtaken = false;
    for (int i = 0; i < 50 && !has_overtaken; i++) {
        order[0] = 0;
        fixture_put(&fixture, fixture.last, 1, 8 * 1024 * 1024, 100);
        fixture_append(&fixture, 1, 10);
        fixture_wait(&fixture, 0);
        assert_int_equal(strlen(order), 2);
        has_overtaken = order[1] == 'S';
    }

    assert_true(has_overtaken);
    uint64_t last = fixture.last;
    reopen(&fixture, dir);
    assert_log(&fixture, 21, last);
    assert_int_equal(fixture.state.snapshot->index, last - 1);
    fixture_close(&fixture);
}

static void the_same_term_again_keeps_the_vote_and_a_new_one_clears_it(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    fixture.disk->ops->set_term(fixture.disk, 5);
    fixture.disk->ops->set_vote(fixture.disk, 2);
    fixture.disk->ops->set_term(fixture.disk, 5);
    reopen(&fixture, dir);
    assert_int_equal(fixture.state.term, 5);
    assert_int_equal(fixture.state.voted_for, 2);
    fixture.disk->ops->set_term(fixture.disk, 5);
    fixture.disk->ops->set_vote(fixture.disk, 2);
    reopen(&fixture, dir);
    assert_int_equal(fixture.state.voted_for, 2);
    fixture.disk->ops->set_term(fixture.disk, 6);
    reopen(&fixture, dir);
    assert_int_equal(fixture.state.term, 6);
    assert_int_equal(fixture.state.voted_for, 0);
    fixture.disk->ops->set_vote(fixture.disk, UINT64_MAX); /* an id of any size */
    reopen(&fixture, dir);
    assert_true(fixture.state.voted_for == UINT64_MAX);
    fixture_close(&fixture);
}

static void local_snapshots_keep_trailing_entries(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    fixture_append(&fixture, 999, 50);
    const struct {
        uint64_t index;
        size_t len;
        unsigned trailing;
        uint64_t first;
    } cases[] = {{100, 0, 200, 1},
                 {500, 10, 100, 401},
                 {900, 3000001, 10, 891},
                 {900, 262144, 5000, 891},
                 {950, 524288, 1, 950}};

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        fixture_put(&fixture, cases[i].index, 1, cases[i].len, cases[i].trailing);
        fixture_wait(&fixture, 0);
        struct raft_snapshot *snapshot = fixture_get(&fixture);
        assert_int_equal(snapshot->index, cases[i].index);
        assert_true(fixture_snapshot_is_expected(snapshot));
        fixture_snapshot_free(snapshot);
        reopen(&fixture, dir);
        assert_log(&fixture, cases[i].first, 1000);
        assert_int_equal(fixture.state.snapshot->index, cases[i].index);
        assert_int_equal(fixture.state.snapshot->bufs[0].len, cases[i].len);
        assert_true(fixture_snapshot_is_expected(fixture.state.snapshot));
    }

    fixture_close(&fixture);
}

static void installed_snapshots_replace_the_log(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    fixture_append(&fixture, 99, 50);
    fixture.disk->ops->set_term(fixture.disk, fixture.term = 3);
    fixture_put(&fixture, 5000, 3, 700000, 0); /* far ahead */
    fixture_wait(&fixture, 0);
    reopen(&fixture, dir);
    assert_log(&fixture, 5001, 5000);
    assert_int_equal(fixture.state.snapshot->index, 5000);
    fixture_append(&fixture, 1500, 50);
    fixture_put(&fixture, 5600, 3, 700000, 0); /* below the last entry; the rest is discarded */
    fixture_append(&fixture, 3, 50);
    fixture_wait(&fixture, 0);
    reopen(&fixture, dir);
    assert_log(&fixture, 5601, 5603);
    fixture_truncate(&fixture, 5601); /* all remaining entries */
    fixture_wait(&fixture, 0);
    reopen(&fixture, dir);
    assert_log(&fixture, 5601, 5600);
    assert_true(fixture_snapshot_is_expected(fixture.state.snapshot));
    fixture_close(&fixture);
}

static void a_snapshot_is_read_intact_while_the_next_is_written(void **state)
{
    (void)state;
    struct fixture fixture;
    fixture_begin(&fixture);
    fixture_append(&fixture, 99, 50);
    fixture_put(&fixture, 50, 1, 5000000, 10);
    fixture_wait(&fixture, 0);

    for (uint64_t index = 60; index < 64; index++) {
        fixture_put(&fixture, index, 1, 3000000, 10);
        struct raft_snapshot *snapshot = fixture_get(&fixture);
        assert_true(fixture_snapshot_is_expected(snapshot));
        assert_in_range(snapshot->index, 50, index);
        fixture_snapshot_free(snapshot);
    }

    fixture_wait(&fixture, 0);
    fixture_close(&fixture);
}

static void closing_completes_what_was_queued(void **state)
{
    (void)state;
    struct fixture fixture;
    const char *dir = fixture_begin(&fixture);
    for (int i = 0; i < 100; i++)
        fixture_append(&fixture, 10, 100);

    fixture_put(&fixture, 500, 1, 2000000, 100);
    fixture_append(&fixture, 10, 100);
    fixture_close(&fixture);
    assert_int_equal(fixture.pending, 0);
    assert_int_equal(fixture_open(&fixture, dir), KM_OK);
    assert_log(&fixture, 401, 1011);
    fixture_close(&fixture);
}

#define MARKER "secret"

/* `len` bytes that repeat MARKER and `index`, in static storage. */
static struct raft_buffer marked_data(uint64_t index, size_t len)
{
    static char data[4096];

    for (size_t at = 0; at < len;)
        at += (size_t)sprintf(data + at, MARKER "%06u;", (unsigned)index);
    return (struct raft_buffer){data, len};
}

/* Returns the lowest index that marked_data has left anywhere in the database file. */
static unsigned lowest_marked_index(const char *dir)
{
    static char content[1 << 20];
    char path[4096];
    unsigned lowest = ~0u;

    snprintf(path, sizeof(path), "%s/raft.db", dir);
    FILE *file = fopen(path, "rb");
    assert_non_null(file);

    char *end = content + fread(content, 1, sizeof(content) - 1, file);
    assert_true(feof(file));
    fclose(file);

    for (char *at = content; (at = memmem(at, (size_t)(end - at), MARKER, strlen(MARKER)));) {
        const char *digits = at + strlen(MARKER);
        unsigned index = (unsigned)strtoul(digits, &at, 10);

        if (at == digits + 6 && *at == ';' && index < lowest)
            lowest = index;
    }

    return lowest;
}

/* Rows of mixed sizes make SQLite rebalance its pages, which leaves copies that secure_delete
 * misses. */
static void scrubbing_leaves_no_copy_of_a_deleted_row(void **state)
{
    static const size_t lengths[] = {20, 50, 500, 700, 1600};
    const char *dir = fixture_new_path();
    struct km_sql_meta meta = {.first = 1};
    struct km_sql sql;
    unsigned seed = 1;
    uint64_t last = 0;

    (void)state;
    assert_int_equal(mkdir(dir, 0700), 0);
    assert_int_equal(km_sql_create(dir, &meta, &error), KM_OK);
    assert_int_equal(km_sql_open(dir, meta.instance, false /* is_read_only */, &sql, &meta, &error),
                     KM_OK);

    for (int round = 0; round < 100; round++) {
        assert_int_equal(km_sql_begin(&sql), KM_OK);
        for (int n = rand_r(&seed) % 30; n >= 0; n--) {
            struct raft_entry entry = {.term = 1, .type = RAFT_COMMAND};

            entry.buf = marked_data(++last, lengths[rand_r(&seed) % 5]);
            assert_int_equal(km_sql_put_entry(&sql, last, &entry), KM_OK);
            assert_int_equal(km_sql_put_chunk(&sql, last, 0, entry.buf.base, entry.buf.len), KM_OK);
        }

        uint64_t trailing = (uint64_t)rand_r(&seed) % 20;
        if (meta.first + trailing < last)
            meta.first = last - trailing;

        for (bool is_done = false; !is_done;)
            assert_int_equal(km_sql_collect(&sql, meta.first, meta.first, &is_done), KM_OK);
        assert_int_equal(km_sql_commit(&sql), KM_OK);

        assert_int_equal(km_sql_scrub(&sql), KM_OK);
        assert_int_equal(lowest_marked_index(dir), meta.first);
    }

    km_sql_close(&sql);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_new_directory_is_empty_and_bootstraps_once),
        cmocka_unit_test(a_server_with_a_term_is_not_bootstrapped),
        cmocka_unit_test(invalid_provisioning_is_refused),
        cmocka_unit_test(another_servers_directory_is_refused),
        cmocka_unit_test(a_directory_in_use_is_refused),
        cmocka_unit_test(entries_are_read_back_as_written),
        cmocka_unit_test(callbacks_run_in_order_even_for_truncated_entries),
        cmocka_unit_test(the_same_term_again_keeps_the_vote_and_a_new_one_clears_it),
        cmocka_unit_test(local_snapshots_keep_trailing_entries),
        cmocka_unit_test(installed_snapshots_replace_the_log),
        cmocka_unit_test(a_snapshot_is_read_intact_while_the_next_is_written),
        cmocka_unit_test(scrubbing_leaves_no_copy_of_a_deleted_row),
        cmocka_unit_test(closing_completes_what_was_queued),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
