/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the trash in the store, with a controlled time. The fixture creates every object at the
 * time 0, so the store's time is each object's age.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/store_trash.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1
#define KEY 100
#define MINUTE_MS UINT64_C(60000)
#define DAY_MS (24 * 60 * MINUTE_MS)
#define UNDO_MS (10 * MINUTE_MS)
#define LARGE (300 * 1024) /* six such objects fit into one step of an identity's budget */

static const struct requester nobody;

static struct test_object key(uint64_t id, uint64_t version)
{
    return (struct test_object){.id = id,
                                .token = TOKEN,
                                .instance = 1,
                                .version = version,
                                .class = CKO_SECRET_KEY,
                                .key_type = CKK_AES};
}

static uint64_t run(struct fixture *f, ProtobufCMessage *body)
{
    Kml__Command command = km_command_of(body);

    return rv_of(apply(f, &command, nobody));
}

static uint64_t create_large(struct fixture *f, uint64_t id, const char *owner)
{
    static char seal[LARGE];
    struct test_object object = key(id, 1);

    object.seal = memset(seal, 's', sizeof(seal) - 1);
    object.owner = owner;
    return rv_of(object_create(f, &object, 1, nobody));
}

static bool is_trashed(struct fixture *f, uint64_t id)
{
    struct km_trashed trashed;
    bool is_found = km_store_trashed(f->store, id_of(id), &trashed);

    km_trashed_fini(&trashed);
    return is_found;
}

/* Returns true if the object has gone to the trash. */
static bool destroy(struct fixture *f, uint64_t id)
{
    Kml__ObjectDestroy body = KML__OBJECT_DESTROY__INIT;

    body.token = id_data(TOKEN);
    body.ids = (ProtobufCBinaryData[]){id_data(id)};
    body.n_ids = 1;
    body.undo_ms = UNDO_MS;
    assert_int_equal(run(f, &body.base), CKR_OK);
    assert_null(km_store_object(f->store, id_of(id)));
    return is_trashed(f, id);
}

static uint64_t erase(struct fixture *f, uint64_t id, bool is_early)
{
    Kml__TrashErase body = KML__TRASH_ERASE__INIT;

    body.ids = (ProtobufCBinaryData[]){id_data(id)};
    body.n_ids = 1;
    body.is_early = is_early;
    return run(f, &body.base);
}

static uint64_t bring_back(struct fixture *f, uint64_t version)
{
    const struct test_object object = key(KEY, version);
    Kml__Object record = KML__OBJECT__INIT;
    Kml__VersionPlace place = KML__VERSION_PLACE__INIT;
    Kml__Restoration restoration = KML__RESTORATION__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;

    record.metadata = metadata_of(&object);
    place.series = restoration.id = id_data(KEY);
    place.number = place.current = 1;
    restoration.place = &place;
    restoration.is_from_trash = true;
    body.objects = (Kml__Object *[]){&record};
    body.restorations = (Kml__Restoration *[]){&restoration};
    body.n_objects = body.n_restorations = 1;

    uint64_t rv = run(f, &body.base);
    free(record.metadata.data);
    return rv;
}

static void pass_minutes(struct fixture *f, unsigned n)
{
    for (unsigned i = 0; i < n; i++) {
        f->time_ms += MINUTE_MS;
        OK(tick(f));
    }
}

static void expect_erasure_after_minutes(struct fixture *f, unsigned n)
{
    pass_minutes(f, n - 1);
    assert_int_equal(erase(f, KEY, false /* is_early */), CKR_ACTION_PROHIBITED);

    pass_minutes(f, 1);
    assert_int_equal(erase(f, KEY, false /* is_early */), CKR_OK);
    assert_false(km_store_has_record(f->store, id_of(KEY)));
}

/* Creates and destroys 40 large objects from `first` on. Returns how many went to the trash. */
static unsigned churn(struct fixture *f, uint64_t first, const char *owner)
{
    unsigned n = 0;

    for (uint64_t id = first; id < first + 40; id++) {
        assert_int_equal(create_large(f, id, owner), CKR_OK);
        n += destroy(f, id);
    }

    return n;
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    struct fixture *f = *state;
    const struct test_object first = key(KEY, 1);
    Kml__FeatureLevel level = KML__FEATURE_LEVEL__INIT;

    f->time_ms = 1;
    level.level = 2;
    assert_int_equal(run(f, &level.base), CKR_OK);
    OK(token_init(f, TOKEN, 1, 0, nobody));
    OK(object_create(f, &first, 1, nobody));
    return 0;
}

static void jumps_of_the_time_do_not_count(void **state)
{
    struct fixture *f = *state;

    assert_true(destroy(f, KEY));
    pass_minutes(f, 4);
    f->time_ms += 30 * DAY_MS;
    OK(tick(f));
    reload_from_snapshot(f);

    expect_erasure_after_minutes(f, 6);
}

static void a_restore_begins_the_wait_again(void **state)
{
    struct fixture *f = *state;

    assert_true(destroy(f, KEY));
    pass_minutes(f, 9);
    km_store_end_history(f->store, false /* is_recovery */);
    f->index = km_store_index(f->store);

    expect_erasure_after_minutes(f, 10);
}

static void a_return_conflicts_with_resealing_and_with_an_erasure(void **state)
{
    struct fixture *f = *state;
    const struct requester client = {client_register(f, ALICE), 1, 0, 1, ALICE};
    const struct test_object second = key(KEY, 2);

    assert_true(destroy(f, KEY));
    assert_int_equal(rv_of(object_replace_as(f, &second, client)), CKR_OBJECT_HANDLE_INVALID);
    OK(object_replace(f, &second, 1));
    assert_int_equal(bring_back(f, 2), CKR_FUNCTION_REJECTED);
    assert_int_equal(bring_back(f, 3), CKR_OK);

    /* An erasure that was overtaken leaves the object alone. */
    assert_int_equal(erase(f, KEY, true /* is_early */), CKR_OK);
    assert_true(destroy(f, KEY));

    assert_int_equal(erase(f, KEY, true /* is_early */), CKR_OK);
    assert_int_equal(bring_back(f, 4), CKR_FUNCTION_REJECTED);
}

static void churn_leaves_room_for_older_objects_and_for_other_identities(void **state)
{
    struct fixture *f = *state;
    Kml__Quota quota = KML__QUOTA__INIT;

    quota.mib_per_identity = 1;
    f->quota = &quota;

    assert_int_equal(churn(f, 1000, ALICE), 6);
    reload_from_snapshot(f);
    assert_int_equal(churn(f, 2000, ALICE), 0);
    assert_int_equal(churn(f, 3000, BOB), 6);

    f->time_ms = 1000;
    assert_int_equal(churn(f, 4000, ALICE), 7);
    assert_true(is_trashed(f, 1000));
}

static void the_churn_of_all_identities_is_bounded(void **state)
{
    struct fixture *f = *state;
    unsigned n = 0;

    for (unsigned i = 1; i <= 6; i++) {
        char owner[32];

        snprintf(owner, sizeof(owner), ALICE "%u", i);
        n += churn(f, 1000 * i, owner);
    }

    assert_int_equal(n, 8 * 1024 * 1024 / LARGE);
}

static void an_old_object_always_waits_and_counts_against_the_quota(void **state)
{
    struct fixture *f = *state;
    Kml__Quota quota = KML__QUOTA__INIT;

    f->time_ms = DAY_MS;
    assert_int_equal(churn(f, 1000, ALICE), 40);

    quota.objects_per_identity = 2;
    quota.mib_per_identity = 12;
    f->quota = &quota;
    assert_int_equal(create_large(f, 2000, ALICE), CKR_DEVICE_MEMORY);

    assert_int_equal(erase(f, 1000, true /* is_early */), CKR_OK);
    assert_int_equal(create_large(f, 2000, ALICE), CKR_OK);
}

static void a_large_token_reaches_the_trash_in_steps(void **state)
{
    struct fixture *f = *state;
    struct test_object objects[KM_OBJECTS_PER_COMMAND];
    Kml__TokenDelete body = KML__TOKEN_DELETE__INIT;
    uint64_t n = 1;

    while (n < 1100) {
        for (size_t i = 0; i < KM_OBJECTS_PER_COMMAND; i++)
            objects[i] = key(1000 + n++, 1);
        OK(object_create(f, objects, KM_OBJECTS_PER_COMMAND, nobody));
    }

    body.token = id_data(TOKEN);
    body.expect_instance = 1;
    body.undo_ms = UNDO_MS;
    assert_int_equal(run(f, &body.base), CKR_OK);
    assert_int_equal(km_store_trash_count(f->store), 1024);
    for (uint64_t i = 1; i < n; i++)
        assert_true(km_store_has_record(f->store, id_of(1000 + i)));

    reload_from_snapshot(f);
    OK(tick(f));

    assert_false(km_store_has_deferred_work(f->store));
    assert_int_equal(km_store_trash_count(f->store), n);
    expect_erasure_after_minutes(f, 10);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(jumps_of_the_time_do_not_count),
        TEST(a_restore_begins_the_wait_again),
        TEST(a_return_conflicts_with_resealing_and_with_an_erasure),
        TEST(churn_leaves_room_for_older_objects_and_for_other_identities),
        TEST(the_churn_of_all_identities_is_bounded),
        TEST(an_old_object_always_waits_and_counts_against_the_quota),
        TEST(a_large_token_reaches_the_trash_in_steps),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
