/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests which backups count, and what raising the feature level does to them.
 */
#include "tests/unit/store_fixture.h"

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1

/* The format byte, a tag, and a kmh.Seal with key set 1, its check value and the form NATIVE. */
#define CHECK "0123456789abcdef"
#define NATIVE_SEAL "\002" CHECK CHECK "\010\001\022\020" CHECK "\030\001"

static const struct requester nobody;

enum master_key { ABSENT, ASSUMED, INCLUDED };

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    OK(token_init(*state, TOKEN, 1, 0, nobody));
    return 0;
}

static void add_key_set(struct fixture *f)
{
    static uint8_t checks[] = CHECK CHECK CHECK CHECK CHECK;
    Kml__KeySet set = KML__KEY_SET__INIT;
    Kml__KeySetAdd body = KML__KEY_SET_ADD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    set.number = 1;
    set.check_values = (ProtobufCBinaryData){sizeof(checks) - 1, checks};
    body.set = &set;
    command.body_case = KML__COMMAND__BODY_KEY_SET_ADD;
    command.key_set_add = &body;
    OK(apply(f, &command, nobody));
}

static void create_key(struct fixture *f, uint64_t id, const char *seal)
{
    const struct test_object key = {.id = id,
                                    .token = TOKEN,
                                    .instance = 1,
                                    .version = 1,
                                    .class = CKO_SECRET_KEY,
                                    .key_type = CKK_AES,
                                    .seal = seal};

    OK(object_create(f, &key, 1, nobody));
}

/* Returns the backup's index. */
static uint64_t back_up(struct fixture *f, enum master_key master_key)
{
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.index = km_store_index(f->store);
    body.has_master_key = master_key == INCLUDED;
    body.is_key_file_plain = master_key == ASSUMED;
    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    command.backup_record = &body;
    OK(apply(f, &command, nobody));
    return body.index;
}

static void upgrade(struct fixture *f)
{
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    assert_int_equal(km_store_feature_level(f->store), 1);
    body.level = 2;
    command.body_case = KML__COMMAND__BODY_FEATURE_LEVEL;
    command.feature_level = &body;
    OK(apply(f, &command, nobody));
}

static uint64_t confirm_vendor_backup(struct fixture *f, uint64_t index)
{
    Kml__VendorBackup body = KML__VENDOR_BACKUP__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.index = index;
    command.body_case = KML__COMMAND__BODY_VENDOR_BACKUP;
    command.vendor_backup = &body;
    return rv_of(apply(f, &command, nobody));
}

/* A server that starts from a snapshot must agree. */
static void assert_status(struct fixture *f, uint64_t index, uint64_t n_keys_missing)
{
    for (int i = 0; i < 2; i++) {
        assert_int_equal(km_store_backup_status(f->store).index, index);
        assert_int_equal(km_store_backup_status(f->store).n_keys_missing, n_keys_missing);
        reload_from_snapshot(f);
    }
}

static void an_upgrade_ends_the_assumption_of_a_copied_master_key(void **state)
{
    struct fixture *f = *state;

    create_key(f, 100, NULL);
    assert_status(f, back_up(f, ASSUMED), 0);

    upgrade(f);
    assert_status(f, 0, 1);
    back_up(f, ASSUMED);
    assert_status(f, 0, 1);
}

static void an_upgrade_keeps_a_backup_whose_key_is_in_an_earlier_one(void **state)
{
    struct fixture *f = *state;

    back_up(f, INCLUDED);
    create_key(f, 100, NULL);
    uint64_t index = back_up(f, ASSUMED);

    upgrade(f);
    assert_status(f, index, 0);
}

static void an_upgrade_makes_native_keys_wait_for_the_vendors_backup(void **state)
{
    struct fixture *f = *state;

    add_key_set(f);
    create_key(f, 100, NULL);
    create_key(f, 101, NATIVE_SEAL);
    uint64_t first = back_up(f, INCLUDED);
    create_key(f, 102, NATIVE_SEAL);
    uint64_t second = back_up(f, ABSENT);
    assert_status(f, second, 0);

    upgrade(f);
    assert_status(f, second, 2);

    assert_int_equal(confirm_vendor_backup(f, second + 1), CKR_ARGUMENTS_BAD);
    assert_int_equal(confirm_vendor_backup(f, first), CKR_OK);
    assert_status(f, second, 1);
    assert_int_equal(confirm_vendor_backup(f, second), CKR_OK);
    assert_int_equal(confirm_vendor_backup(f, first), CKR_OK);
    assert_status(f, second, 0);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(an_upgrade_ends_the_assumption_of_a_copied_master_key),
        TEST(an_upgrade_keeps_a_backup_whose_key_is_in_an_earlier_one),
        TEST(an_upgrade_makes_native_keys_wait_for_the_vendors_backup),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
