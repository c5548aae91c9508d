/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the store's table of last uses.
 */
#include "tests/unit/store_fixture.h"

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1
#define KEY 100

static const struct requester nobody;
static const struct test_object key = {
    .id = KEY, .token = TOKEN, .instance = 1, .version = 1, .class = CKO_SECRET_KEY};

static void use(struct fixture *f, uint64_t id)
{
    ProtobufCBinaryData ids[] = {id_data(id)};
    Kml__ObjectsUsed body = KML__OBJECTS_USED__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.ids = ids;
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_OBJECTS_USED;
    command.objects_used = &body;
    OK(apply(f, &command, nobody));
}

static uint64_t last_use_ms(struct fixture *f)
{
    return km_store_last_use_ms(f->store, id_of(KEY));
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    struct fixture *f = *state;

    f->time_ms = 5000;
    OK(token_init(f, TOKEN, 1, 0, nobody));
    OK(object_create(f, &key, 1, nobody));
    use(f, KEY);
    assert_int_equal(last_use_ms(f), 5000);
    return 0;
}

static void a_use_survives_a_change_and_a_snapshot(void **state)
{
    struct fixture *f = *state;
    struct test_object changed = key;

    changed.version = 2;
    OK(object_replace(f, &changed, 1));
    reload_from_snapshot(f);
    assert_int_equal(last_use_ms(f), 5000);
}

static void a_destroyed_object_has_no_entry_even_after_a_late_report(void **state)
{
    struct fixture *f = *state;

    OK(object_destroy(f, TOKEN, KEY));
    assert_int_equal(last_use_ms(f), 0);

    use(f, KEY);
    assert_int_equal(last_use_ms(f), 0);
    reload_from_snapshot(f);
}

/* Otherwise the use of keys alone would make every server rewrite its snapshot periodically. */
static void a_use_leaves_nothing_to_erase(void **state)
{
    struct fixture *f = *state;
    uint64_t obsolete_index = km_store_obsolete_index(f->store);

    use(f, KEY);
    assert_int_equal(km_store_obsolete_index(f->store), obsolete_index);
}

static void erasing_a_token_removes_its_entries(void **state)
{
    struct fixture *f = *state;

    OK(token_init(f, TOKEN, 1, 1, nobody));
    assert_int_equal(last_use_ms(f), 0);
    reload_from_snapshot(f);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_use_survives_a_change_and_a_snapshot),
        TEST(a_destroyed_object_has_no_entry_even_after_a_late_report),
        TEST(a_use_leaves_nothing_to_erase),
        TEST(erasing_a_token_removes_its_entries),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
