/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests quotas and eviction: one identity cannot exhaust the storage of others.
 */
#include "tests/unit/store_fixture.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define REFUSED(result, limit) assert_true(is_over_quota(result, limit))

static Kml__Quota quota;
static char large[600 * 1024]; /* one fits into a MiB, two do not */

/* Registers a client and returns the requester for its first change. */
static struct requester as(struct fixture *f, const char *identity)
{
    return (struct requester){
        .session = client_register(f, identity), .number = 1, .identity = identity};
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    struct fixture *f = *state;
    OK(token_init(f, 1, 1, 0, as(f, ALICE)));

    memset(large, 'x', sizeof(large) - 1);
    kml__quota__init(&quota);
    f->quota = &quota;
    return 0;
}

static bool is_over_quota(Kml__Result *result, const char *limit)
{
    bool is_named = strstr(result->reason, limit) != NULL;

    return rv_of(result) == CKR_DEVICE_MEMORY && is_named;
}

static struct test_object object_of(const char *owner, uint64_t id, const char *seal)
{
    return (struct test_object){
        .id = id, .token = 1, .instance = 1, .version = 1, .seal = seal, .owner = owner};
}

static Kml__Result *create(struct fixture *f, const char *owner, uint64_t id, const char *seal)
{
    struct test_object object = object_of(owner, id, seal);

    return object_create(f, &object, 1, as(f, owner));
}

/* Replaces one of Alice's objects. */
static Kml__Result *change(struct fixture *f, const char *identity, uint64_t id, uint64_t version,
                           const char *seal)
{
    struct test_object object = object_of(ALICE, id, seal);

    object.version = version;
    return object_replace_as(f, &object, as(f, identity));
}

static bool is_registered(struct fixture *f, struct requester requester)
{
    Kml__Result *result = NULL;

    return km_store_result(f->store, requester.session, UINT64_MAX, requester.identity,
                           hash_data(0).data, &result) == KM_ERR_NOT_FOUND;
}

static void tokens_are_limited_per_identity(void **state)
{
    struct fixture *f = *state;

    quota.tokens_per_identity = 2;
    OK(token_init(f, 2, 2, 0, as(f, ALICE)));
    REFUSED(token_init(f, 3, 3, 0, as(f, ALICE)), "tokens_per_identity = 2");
    OK(token_init(f, 2, 2, 1, as(f, ALICE)));
    OK(token_init(f, 3, 3, 0, as(f, BOB)));
}

static void objects_are_limited_per_identity(void **state)
{
    struct fixture *f = *state;
    struct test_object pair[] = {object_of(ALICE, 10, NULL), object_of(ALICE, 11, NULL)};

    quota.objects_per_identity = 2;
    OK(create(f, ALICE, 1, NULL));
    REFUSED(object_create(f, pair, 2, as(f, ALICE)), "objects_per_identity");
    OK(create(f, ALICE, 2, NULL));

    reload_from_snapshot(f);
    REFUSED(create(f, ALICE, 3, NULL), "objects_per_identity");
    OK(create(f, BOB, 3, NULL));
    OK(change(f, ALICE, 1, 2, "larger"));

    OK(object_destroy(f, 1, 1));
    OK(create(f, ALICE, 4, NULL));

    OK(token_init(f, 1, 1, 1, as(f, ALICE)));
    pair[0].instance = 2;
    pair[1].instance = 2;
    OK(object_create(f, pair, 2, as(f, ALICE)));
}

static void bytes_are_limited_per_identity_and_in_total(void **state)
{
    struct fixture *f = *state;

    quota.mib_per_identity = 1;
    OK(create(f, ALICE, 1, large));
    REFUSED(create(f, ALICE, 2, large), "mib_per_identity");
    OK(create(f, ALICE, 2, NULL));
    REFUSED(change(f, ALICE, 2, 2, large), "mib_per_identity");

    quota.mib_total = 1;
    REFUSED(create(f, BOB, 3, large), "mib_total");
    quota.mib_total = 2;
    OK(create(f, BOB, 3, large));
}

static void enlarging_an_object_does_not_charge_its_creator(void **state)
{
    struct fixture *f = *state;

    quota.mib_per_identity = 1;
    OK(create(f, ALICE, 1, NULL));
    OK(create(f, ALICE, 2, NULL));
    OK(change(f, BOB, 1, 2, large));
    OK(change(f, ALICE, 1, 3, large));

    reload_from_snapshot(f);
    REFUSED(change(f, BOB, 2, 2, large), "mib_per_identity");
    OK(create(f, ALICE, 3, large));

    OK(object_destroy(f, 1, 1));
    OK(change(f, BOB, 2, 2, large));
}

static void a_full_quota_allows_changes_that_add_nothing(void **state)
{
    struct fixture *f = *state;

    OK(create(f, ALICE, 1, "seal"));
    OK(create(f, ALICE, 2, "seal"));
    quota.objects_per_identity = 1;

    for (uint64_t version = 2; version < 200; version++) /* its encoding grows at 128 */
        OK(change(f, ALICE, 1, version, "same"));
}

static void large_results_evict_only_their_own_identity(void **state)
{
    struct fixture *f = *state;
    struct requester bob = as(f, BOB);
    struct requester first = as(f, ALICE);
    struct requester last = first;
    Kml__Object object = KML__OBJECT__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.objects = (Kml__Object *[]){&object};
    body.n_objects = 1;
    body.session_half = (ProtobufCBinaryData){sizeof(large), (uint8_t *)large};
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;

    for (uint64_t id = 0; id <= KM_RESULT_BYTES_PER_IDENTITY / sizeof(large); id++) {
        struct test_object half = object_of(ALICE, id, NULL);

        assert_true(is_registered(f, first));
        object.metadata = metadata_of(&half);
        last = as(f, ALICE);
        OK(apply(f, &command, last));
        free(object.metadata.data);
    }

    assert_false(is_registered(f, first));
    assert_true(is_registered(f, last));
    assert_true(is_registered(f, bob));
}

static void a_full_client_table_evicts_from_the_largest_identity(void **state)
{
    struct fixture *f = *state;
    struct requester first = as(f, "spiffe://test/operator/ops");
    char identity[64];

    for (unsigned i = 0; i < KM_CLIENTS_MAX; i++) {
        snprintf(identity, sizeof(identity), "spiffe://test/client/c%u",
                 i / KM_CLIENTS_PER_IDENTITY);
        client_register(f, identity);
    }

    assert_true(is_registered(f, as(f, BOB)));
    assert_true(is_registered(f, as(f, first.identity)));
    assert_true(is_registered(f, first));
    reload_from_snapshot(f);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(tokens_are_limited_per_identity),
        TEST(objects_are_limited_per_identity),
        TEST(bytes_are_limited_per_identity_and_in_total),
        TEST(enlarging_an_object_does_not_charge_its_creator),
        TEST(a_full_quota_allows_changes_that_add_nothing),
        TEST(large_results_evict_only_their_own_identity),
        TEST(a_full_client_table_evicts_from_the_largest_identity),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
