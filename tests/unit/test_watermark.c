/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the watermark file and CRC-32C.
 */
#include "tests/unit/unit.h"

#include "server/disk/crc32c.h"
#include "server/disk/watermark.h"
#include "tests/unit/disk_fixture.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static const struct km_watermark_state first = {
    .instance = "instance-of-one", .term = 1, .last = 1, .last_term = 1};

static int new_directory(void)
{
    const char *dir = fixture_new_path();

    assert_int_equal(mkdir(dir, 0700), 0);
    int fd = open(dir, O_RDONLY | O_DIRECTORY);
    assert_true(fd >= 0);
    return fd;
}

static void flip(int dir_fd, off_t at)
{
    uint8_t byte;
    int fd = openat(dir_fd, KM_WATERMARK_FILE, O_RDWR);

    assert_int_equal(pread(fd, &byte, 1, at), 1);
    byte ^= 1;
    assert_int_equal(pwrite(fd, &byte, 1, at), 1);
    close(fd);
}

static void the_last_write_is_read_back(void **state)
{
    (void)state;
    struct km_error error = {0};
    struct km_watermark watermark;
    int dir_fd = new_directory();

    assert_int_equal(km_watermark_create(dir_fd, &first), KM_OK);
    assert_int_equal(km_watermark_create(dir_fd, &first), KM_ERR_IO);

    for (uint64_t i = 2; i < 12; i++) {
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        struct km_watermark_state next = watermark.state;
        next.vote = i;
        next.last = i * 10;
        assert_int_equal(km_watermark_write(&watermark, &next, i % 2), KM_OK);
        assert_int_equal(watermark.is_dirty, i % 2 == 0);
        km_watermark_close(&watermark);
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        assert_memory_equal(&watermark.state, &next, sizeof(next));
        assert_false(watermark.is_damaged);
        km_watermark_close(&watermark);
    }

    close(dir_fd);
}

static void one_damaged_slot_is_tolerated_and_repaired(void **state)
{
    (void)state;
    struct km_error error = {0};
    struct km_watermark watermark;
    for (int slot = 0; slot < 2; slot++) {
        int dir_fd = new_directory();
        assert_int_equal(km_watermark_create(dir_fd, &first), KM_OK);
        flip(dir_fd, slot * 4096 + 40);
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        assert_true(watermark.is_damaged);
        struct km_watermark_state next = watermark.state;
        next.last = 77;
        assert_int_equal(km_watermark_write(&watermark, &next, true), KM_OK);
        km_watermark_close(&watermark);
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        assert_false(watermark.is_damaged);
        assert_int_equal(watermark.state.last, 77);
        km_watermark_close(&watermark);
        close(dir_fd);
    }
}

static void a_watermark_without_a_valid_slot_is_refused(void **state)
{
    (void)state;
    struct km_error error = {0};
    struct km_watermark watermark;
    int dir_fd = new_directory();

    assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_ERR_CORRUPT);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "missing"));
    assert_int_equal(km_watermark_create(dir_fd, &first), KM_OK);
    flip(dir_fd, 20);
    flip(dir_fd, 4096 + 60);
    assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_ERR_CORRUPT);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "damaged"));

    int fd = openat(dir_fd, KM_WATERMARK_FILE, O_RDWR | O_TRUNC);
    close(fd);
    assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_ERR_CORRUPT);
    close(dir_fd);
}

static void lowering_updates_both_slots(void **state)
{
    (void)state;
    struct km_error error = {0};
    for (int slot = 0; slot < 2; slot++) {
        struct km_watermark watermark;
        int dir_fd = new_directory();
        assert_int_equal(km_watermark_create(dir_fd, &first), KM_OK);
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        struct km_watermark_state high = watermark.state;
        high.last = 500;
        assert_int_equal(km_watermark_write(&watermark, &high, false), KM_OK);
        assert_int_equal(km_watermark_lower(&watermark, 300, 1), KM_OK);
        km_watermark_close(&watermark);
        flip(dir_fd, slot * 4096 + 3);
        assert_int_equal(km_watermark_open(dir_fd, NULL, true, &watermark, &error), KM_OK);
        assert_int_equal(watermark.state.last, 300);
        km_watermark_close(&watermark);
        close(dir_fd);
    }
}

static void lost_votes_and_terms_are_refused(void **state)
{
    (void)state;
    struct km_error error = {0};
    const struct km_watermark watermark = {
        .state = {.instance = "instance-of-one", .term = 7, .vote = 2}};
    const struct {
        const char *instance;
        uint64_t term;
        uint64_t vote;
        enum km_err expected;
    } cases[] = {
        {"instance-of-one", 7, 2, KM_OK},          {"instance-of-one", 8, 0, KM_OK},
        {"instance-of-one", 8, 3, KM_OK},          {"instance-of-one", 7, 0, KM_ERR_CORRUPT},
        {"instance-of-one", 7, 3, KM_ERR_CORRUPT}, {"instance-of-one", 6, 2, KM_ERR_CORRUPT},
        {"instance-of-two", 7, 2, KM_ERR_CORRUPT},
    };

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++)
        assert_int_equal(km_watermark_check_vote(&watermark, (const uint8_t *)cases[i].instance,
                                                 cases[i].term, cases[i].vote, &error),
                         cases[i].expected);
}

static void both_crc32c_implementations_agree(void **state)
{
    (void)state;
    uint8_t data[300];

    /* The standard check value of CRC-32C. */
    assert_int_equal(km_crc32c(0, "123456789", 9), 0xe3069283);
    memset(data, 0, 32);
    assert_int_equal(km_crc32c(0, data, 32), 0x8a9136aa); /* RFC 3720 B.4 */

    for (size_t i = 0; i < sizeof(data); i++)
        data[i] = (uint8_t)(i * 37);

    for (size_t len = 0; len < sizeof(data); len++) {
        uint32_t by_bytes = 0;
        uint32_t by_eights = 0;
        for (size_t i = 0; i < len; i++)
            by_bytes = km_crc32c(by_bytes, data + i, 1);

        for (size_t i = 0; i < len; i += 8)
            by_eights = km_crc32c(by_eights, data + i, len - i < 8 ? len - i : 8);
        assert_int_equal(km_crc32c(0, data, len), by_bytes);
        assert_int_equal(by_eights, by_bytes);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_last_write_is_read_back),
        cmocka_unit_test(one_damaged_slot_is_tolerated_and_repaired),
        cmocka_unit_test(a_watermark_without_a_valid_slot_is_refused),
        cmocka_unit_test(lowering_updates_both_slots),
        cmocka_unit_test(lost_votes_and_terms_are_refused),
        cmocka_unit_test(both_crc32c_implementations_agree),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
