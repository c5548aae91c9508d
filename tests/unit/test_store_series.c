/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the versions of keys in the store.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/store_series.h"

#include <stdlib.h>
#include <string.h>

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1
#define FIRST 100 /* the id of the first version, and so of the series */

static const struct requester nobody;

static struct test_object key(uint64_t id)
{
    return (struct test_object){.id = id,
                                .token = TOKEN,
                                .instance = 1,
                                .version = 1,
                                .class = CKO_SECRET_KEY,
                                .key_type = CKK_AES,
                                .label = "key"};
}

static void begin_history(struct fixture *f, uint8_t fill)
{
    Kml__HistoryBegin body = KML__HISTORY_BEGIN__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.history = hash_data(fill);
    body.history.len = KM_HISTORY_LEN;
    command.body_case = KML__COMMAND__BODY_HISTORY_BEGIN;
    command.history_begin = &body;
    OK(apply(f, &command, nobody));
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    struct fixture *f = *state;
    const struct test_object first = key(FIRST);

    begin_history(f, 1);
    OK(token_init(f, TOKEN, 1, 0, nobody));
    OK(object_create(f, &first, 1, nobody));
    return 0;
}

/* Adds the object `id` as the next version. `expect_newest` is 0 for any. */
static uint64_t add(struct fixture *f, uint64_t id, Kml__Series__Mode mode, uint32_t expect_newest,
                    bool awaits_backup)
{
    const struct test_object description = key(id);
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Object *objects[] = {&object};
    Kml__SeriesVersion first = KML__SERIES_VERSION__INIT;
    Kml__NewVersion version = KML__NEW_VERSION__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    object.metadata = metadata_of(&description);
    version.series = id_data(FIRST);
    version.mode = mode;
    version.first = &first;
    version.has_expectation = expect_newest > 0;
    version.expect_newest = expect_newest;
    version.awaits_backup = awaits_backup;
    first.ids = &version.series;
    first.n_ids = 1;

    body.objects = objects;
    body.n_objects = 1;
    body.new_version = &version;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;

    uint64_t rv = rv_of(apply(f, &command, nobody));
    free(object.metadata.data);
    return rv;
}

static uint64_t add_versioned(struct fixture *f, uint64_t id, uint32_t expect_newest)
{
    return add(f, id, KML__SERIES__MODE__VERSIONED, expect_newest, false /* awaits_backup */);
}

static void record_backup(struct fixture *f, uint64_t index)
{
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.index = index;
    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    body.has_master_key = true;
    command.backup_record = &body;
    OK(apply(f, &command, nobody));
}

static struct km_version version_of(struct fixture *f, uint64_t id)
{
    return km_store_version_of(f->store, id_of(id));
}

static bool has_series(struct fixture *f)
{
    Kml__Series *series = km_store_series(f->store, id_of(FIRST));
    bool exists = series != NULL;

    kml__series__free_unpacked(series, NULL);
    return exists;
}

static void of_two_competing_rotations_one_takes_effect(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(add_versioned(f, 101, 1), CKR_OK);
    assert_int_not_equal(add_versioned(f, 102, 1), CKR_OK);
    assert_null(km_store_object(f->store, id_of(102)));

    reload_from_snapshot(f);
    assert_int_equal(version_of(f, FIRST).number, 1);
    assert_int_equal(version_of(f, FIRST).current, 2);
    assert_int_equal(version_of(f, 101).number, 2);
}

static void only_a_backup_that_contains_a_version_activates_it(void **state)
{
    struct fixture *f = *state;
    uint64_t before = km_store_index(f->store);

    assert_int_equal(add(f, 101, KML__SERIES__MODE__VERSIONED, 1, true), CKR_OK);
    record_backup(f, before);
    assert_true(version_of(f, 101).awaits_backup);
    assert_int_equal(version_of(f, 101).current, 1);

    record_backup(f, km_store_index(f->store));
    assert_false(version_of(f, 101).awaits_backup);
    assert_int_equal(version_of(f, 101).current, 2);
}

static void the_store_remembers_which_version_was_current(void **state)
{
    struct fixture *f = *state;
    uint64_t indexes[3];

    for (uint64_t i = 0; i < 3; i++) {
        indexes[i] = km_store_index(f->store);
        assert_int_equal(add_versioned(f, 101 + i, 0), CKR_OK);
    }

    for (uint32_t i = 0; i < 3; i++)
        assert_int_equal(km_store_former_version(f->store, id_of(FIRST), indexes[i]), i + 1);
    assert_int_equal(km_store_former_version(f->store, id_of(FIRST), km_store_index(f->store)), 0);
    assert_int_equal(km_store_former_version(f->store, id_of(FIRST + 50), indexes[0]), 0);
}

static void a_backup_does_not_promote_a_staged_version(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(add(f, 101, KML__SERIES__MODE__STAGED, 1, true), CKR_OK);
    record_backup(f, km_store_index(f->store));
    assert_true(version_of(f, 101).is_prepared);
    assert_int_equal(version_of(f, 101).current, 1);
}

static void numbers_are_skipped_once_after_a_restore(void **state)
{
    struct fixture *f = *state;

    km_store_end_history(f->store, false /* is_recovery */);
    f->index = km_store_index(f->store);
    begin_history(f, 2);

    assert_int_equal(add_versioned(f, 101, 0), CKR_OK);
    assert_int_equal(add_versioned(f, 102, 0), CKR_OK);
    assert_true(version_of(f, 101).number > 1000);
    assert_int_equal(version_of(f, 102).number, version_of(f, 101).number + 1);
}

static void the_number_of_a_destroyed_version_is_not_given_again(void **state)
{
    struct fixture *f = *state;

    for (uint64_t i = 1; i <= 2 * KM_DESTROYED_VERSIONS_MAX; i++) {
        assert_int_equal(add(f, FIRST + i, KML__SERIES__MODE__STAGED, 0, false), CKR_OK);
        assert_int_equal(version_of(f, FIRST + i).number, i + 1);
        OK(object_destroy(f, TOKEN, FIRST + i));
    }

    Kml__Series *series = km_store_series(f->store, id_of(FIRST));
    assert_int_equal(series->n_versions, 1 + KM_DESTROYED_VERSIONS_MAX);
    kml__series__free_unpacked(series, NULL);

    OK(object_destroy(f, TOKEN, FIRST));
    assert_false(has_series(f));
}

static void at_the_limit_no_version_is_dropped(void **state)
{
    struct fixture *f = *state;

    for (uint64_t i = 1; i < KM_TRANSPARENT_VERSIONS_MAX; i++)
        assert_int_equal(add(f, FIRST + i, KML__SERIES__MODE__TRANSPARENT, 0, false), CKR_OK);
    assert_int_equal(add(f, 999, KML__SERIES__MODE__TRANSPARENT, 0, false), CKR_DEVICE_MEMORY);

    const struct km_object *first = km_store_version_object(f->store, id_of(FIRST + 1), 1);
    assert_memory_equal(first->id, id_of(FIRST), KM_ID_LEN);
    km_object_unref(first);
}

static void erasing_a_token_removes_its_series(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(add_versioned(f, 101, 1), CKR_OK);
    OK(token_init(f, TOKEN, 1, 1, nobody));
    assert_false(has_series(f));
    assert_int_equal(version_of(f, 101).mode, KML__SERIES__MODE__NONE);
    reload_from_snapshot(f);
}

static uint64_t set_state(struct fixture *f, uint64_t id, Kml__KeyStatus__State next,
                          bool is_by_client)
{
    const struct km_state_name name = state_name_of(f, id);
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    status.state = next;
    status.may_process = true;
    body.token = id_data(TOKEN);
    body.names = (ProtobufCBinaryData[]){km_state_name_bytes(&name)};
    body.n_names = 1;
    if (is_by_client)
        body.retired_id = id_data(id);
    body.status = &status;
    body.is_by_client = is_by_client;

    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;
    return rv_of(apply(f, &command, nobody));
}

static void a_retirement_loses_the_race_with_a_copy_or_a_suspension(void **state)
{
    const Kml__KeyStatus__State retired = KML__KEY_STATUS__STATE__DEACTIVATED;
    struct fixture *f = *state;
    struct test_object copies[] = {key(101), key(102)};

    copies[0].secret_id = copies[1].secret_id = "0123456789abcdef";
    OK(object_create(f, copies, 2, nobody));
    assert_int_equal(set_state(f, 101, retired, true /* is_by_client */), CKR_ACTION_PROHIBITED);

    OK(object_destroy(f, TOKEN, 102));
    assert_int_equal(set_state(f, 101, retired, true /* is_by_client */), CKR_OK);

    assert_int_equal(set_state(f, FIRST, KML__KEY_STATUS__STATE__SUSPENDED, false), CKR_OK);
    assert_int_equal(set_state(f, FIRST, retired, true /* is_by_client */), CKR_ACTION_PROHIBITED);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(of_two_competing_rotations_one_takes_effect),
        TEST(only_a_backup_that_contains_a_version_activates_it),
        TEST(the_store_remembers_which_version_was_current),
        TEST(a_backup_does_not_promote_a_staged_version),
        TEST(numbers_are_skipped_once_after_a_restore),
        TEST(the_number_of_a_destroyed_version_is_not_given_again),
        TEST(at_the_limit_no_version_is_dropped),
        TEST(erasing_a_token_removes_its_series),
        TEST(a_retirement_loses_the_race_with_a_copy_or_a_suspension),
    };

    return run_at_each_level(tests, sizeof(tests) / sizeof(tests[0]));
}
