/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the audit log: the hash chain, rate limiting of refusals, recovery from an incomplete
 * tail, and write failures.
 */
#define _GNU_SOURCE /* nftw */
#include "tests/unit/unit.h"
#include "tests/unit/wait.h"

#include "common/util/log.h"
#include "server/audit/audit_file.h"

#include <fcntl.h>
#include <ftw.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static char dir[64];
static char file[128];
static struct km_error error = {0};

static int setup(void **state)
{
    (void)state;
    strcpy(dir, "/tmp/keymoot-audit.XXXXXX");
    if (!mkdtemp(dir))
        return -1;

    km_audit_file_name(dir, 1, file, sizeof(file));
    return 0;
}

static int remove_one(const char *path, const struct stat *st, int type, struct FTW *ftw)
{
    (void)st, (void)type, (void)ftw;
    return remove(path);
}

static int teardown(void **state)
{
    (void)state;
    return nftw(dir, remove_one, 16, FTW_DEPTH | FTW_PHYS);
}

static struct km_audit *open_log(enum km_audit_class class)
{
    struct km_audit *audit;
    if (km_audit_open(dir, 1, class, &audit, &error))
        fail_msg("%s", error.reason);
    return audit;
}

static void put(struct km_audit *audit, unsigned n, uint64_t rv)
{
    const struct km_audit_event event = {.identity = "spiffe://c/client/app",
                                         .program = "te\"st\n\xff",
                                         .operation = "use.sign",
                                         .outcome = "answer",
                                         .rv = rv};

    for (unsigned i = 0; i < n; i++)
        assert_int_equal(km_audit_write(audit, &event), KM_OK);
}

static uint64_t verified(void)
{
    uint64_t sequence;
    uint8_t hash[KM_AUDIT_HASH_LEN];

    if (km_audit_verify(dir, &sequence, hash, &error))
        fail_msg("%s", error.reason);
    return sequence;
}

static void the_chain_verifies_and_continues_after_reopening(void **state)
{
    (void)state;
    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);
    put(audit, 100, 0);
    km_audit_close(audit);
    assert_int_equal(verified(), 100);
    audit = open_log(KM_AUDIT_EACH);
    put(audit, 3, 0);

    uint64_t sequence;
    uint64_t again;
    uint8_t head[KM_AUDIT_HASH_LEN];
    uint8_t hash[KM_AUDIT_HASH_LEN];

    km_audit_head(audit, &sequence, head); /* with KM_AUDIT_EACH, records are already durable */
    assert_int_equal(sequence, 103);
    assert_int_equal(km_audit_verify(dir, &again, hash, &error), KM_OK);
    assert_int_equal(again, 103);
    assert_memory_equal(head, hash, sizeof(hash));
    km_audit_close(audit);
}

static void a_modified_or_truncated_record_is_detected(void **state)
{
    (void)state;
    struct stat st;
    uint64_t sequence;
    uint8_t hash[KM_AUDIT_HASH_LEN];
    uint8_t byte;
    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);

    put(audit, 20, 0);
    km_audit_close(audit);
    assert_int_equal(stat(file, &st), 0);

    int fd = open(file, O_RDWR);
    for (off_t at = 0; at < st.st_size; at += 37) {
        assert_int_equal(pread(fd, &byte, 1, at), 1);
        uint8_t flipped = byte ^ 1;
        assert_int_equal(pwrite(fd, &flipped, 1, at), 1);
        if (km_audit_verify(dir, &sequence, hash, &error) == KM_OK)
            fail_msg("a flipped bit at %ld was not found", (long)at);
        assert_int_equal(pwrite(fd, &byte, 1, at), 1);
    }

    close(fd);
    assert_int_equal(verified(), 20);
    assert_int_equal(truncate(file, st.st_size - 5), 0);
    assert_int_equal(km_audit_verify(dir, &sequence, hash, &error), KM_ERR_CORRUPT);
}

static void an_incomplete_tail_is_moved_and_reported(void **state)
{
    (void)state;
    struct stat st;
    char torn[160];
    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);

    put(audit, 5, 0);
    km_audit_close(audit);
    assert_int_equal(stat(file, &st), 0);
    assert_int_equal(truncate(file, st.st_size - 20), 0);
    assert_int_equal(km_log_open("test", "none", KM_LOG_ERROR), KM_OK);
    audit = open_log(KM_AUDIT_BATCHED);
    put(audit, 1, 0);
    km_audit_close(audit);
    assert_int_equal(verified(), 6); /* four intact records, the report, and the new one */
    snprintf(torn, sizeof(torn), "%s.torn", file);
    assert_int_equal(stat(torn, &st), 0);
}

static void refusals_are_rate_limited(void **state)
{
    (void)state;
    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);
    put(audit, 10000, 5);
    km_audit_close(audit);

    uint64_t n = verified();
    assert_true(n >= KM_AUDIT_DENIALS_PER_S + 1 && n < 200);
}

static void an_unwritable_log_is_out_of_service_until_it_recovers(void **state)
{
    (void)state;
    struct rlimit old;
    struct rlimit tiny = {512, RLIM_INFINITY};
    assert_int_equal(km_log_open("test", "none", KM_LOG_ERROR), KM_OK);
    signal(SIGXFSZ, SIG_IGN);

    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &old), 0);
    tiny.rlim_max = old.rlim_max;
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &tiny), 0);
    put(audit, 10, 0);
    WAIT_UNTIL(!km_audit_is_ok(audit, NULL));

    const struct km_audit_event event = {.operation = "use.sign", .outcome = "answer"};
    assert_int_equal(km_audit_write(audit, &event), KM_ERR_IO);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &old), 0);
    WAIT_UNTIL(km_audit_is_ok(audit, NULL));
    put(audit, 1, 0);
    km_audit_close(audit);
    assert_int_equal(verified(), 11);
}

static void client_text_is_escaped(void **state)
{
    (void)state;
    char line[KM_AUDIT_LINE_MAX];
    struct km_audit *audit = open_log(KM_AUDIT_BATCHED);
    put(audit, 1, 0);
    km_audit_close(audit);

    FILE *f = fopen(file, "r");
    assert_non_null(fgets(line, sizeof(line), f));
    fclose(f);
    assert_non_null(strstr(line, "\"program\":\"te\\u0022st\\u000a\\u00ff\""));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(the_chain_verifies_and_continues_after_reopening, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_modified_or_truncated_record_is_detected, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(an_incomplete_tail_is_moved_and_reported, setup, teardown),
        cmocka_unit_test_setup_teardown(refusals_are_rate_limited, setup, teardown),
        cmocka_unit_test_setup_teardown(an_unwritable_log_is_out_of_service_until_it_recovers,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(client_text_is_escaped, setup, teardown),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
