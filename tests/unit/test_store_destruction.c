/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the waiting period of a destruction in the store, with a controlled time and with commands
 * that overtake each other.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/store_destruction.h"

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1
#define KEY 100
#define MINUTE_MS UINT64_C(60000)
#define DAY_MS (24 * 60 * MINUTE_MS)
#define WAIT_MS (10 * MINUTE_MS)

static const struct requester nobody;

static struct test_object key(uint64_t version)
{
    return (struct test_object){.id = KEY,
                                .token = TOKEN,
                                .instance = 1,
                                .version = version,
                                .class = CKO_SECRET_KEY,
                                .key_type = CKK_AES};
}

static void begin_history(struct fixture *f)
{
    Kml__HistoryBegin body = KML__HISTORY_BEGIN__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.history = id_data(1);
    command.body_case = KML__COMMAND__BODY_HISTORY_BEGIN;
    command.history_begin = &body;
    OK(apply(f, &command, nobody));
}

static uint64_t destroy(struct fixture *f, uint64_t wait_ms, bool is_by_officer)
{
    Kml__ObjectDestroy body = KML__OBJECT_DESTROY__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(TOKEN);
    body.ids = (ProtobufCBinaryData[]){id_data(KEY)};
    body.n_ids = 1;
    body.wait_ms = wait_ms;
    body.is_by_officer = is_by_officer;
    command.body_case = KML__COMMAND__BODY_OBJECT_DESTROY;
    command.object_destroy = &body;
    return rv_of(apply(f, &command, nobody));
}

static uint64_t cancel_as_client(struct fixture *f)
{
    Kml__DestructionCancel body = KML__DESTRUCTION_CANCEL__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(TOKEN);
    body.ids = (ProtobufCBinaryData[]){id_data(KEY)};
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_DESTRUCTION_CANCEL;
    command.destruction_cancel = &body;
    return rv_of(apply(f, &command, nobody));
}

static uint64_t finish(struct fixture *f)
{
    Kml__DestructionFinish body = KML__DESTRUCTION_FINISH__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(TOKEN);
    body.ids = (ProtobufCBinaryData[]){id_data(KEY)};
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_DESTRUCTION_FINISH;
    command.destruction_finish = &body;
    return rv_of(apply(f, &command, nobody));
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
    assert_int_equal(finish(f), CKR_ACTION_PROHIBITED);

    pass_minutes(f, 1);
    assert_int_equal(finish(f), CKR_OK);
    assert_null(km_store_object(f->store, id_of(KEY)));
    assert_int_equal(km_store_destruction(f->store, id_of(KEY)).erase_ms, 0);
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    struct fixture *f = *state;
    const struct test_object first = key(1);

    f->time_ms = 1000 * DAY_MS;
    begin_history(f);
    OK(token_init(f, TOKEN, 1, 0, nobody));
    OK(object_create(f, &first, 1, nobody));
    assert_int_equal(destroy(f, WAIT_MS, false /* is_by_officer */), CKR_OK);
    return 0;
}

static void a_key_is_erased_once_and_only_after_its_wait(void **state)
{
    struct fixture *f = *state;

    reload_from_snapshot(f);
    expect_erasure_after_minutes(f, 10);
    assert_int_equal(finish(f), CKR_OBJECT_HANDLE_INVALID);
}

static void a_later_destruction_does_not_shorten_the_wait(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(destroy(f, 0, true /* is_by_officer */), CKR_FUNCTION_REJECTED);
    assert_int_equal(destroy(f, 1, true /* is_by_officer */), CKR_OK);
    assert_int_equal(cancel_as_client(f), CKR_FUNCTION_REJECTED);
    expect_erasure_after_minutes(f, 10);
}

static void a_cancellation_overtakes_an_erasure(void **state)
{
    struct fixture *f = *state;

    pass_minutes(f, 10);
    assert_int_equal(cancel_as_client(f), CKR_OK);
    assert_int_equal(finish(f), CKR_ACTION_PROHIBITED);
}

static void jumps_of_the_time_do_not_count(void **state)
{
    struct fixture *f = *state;

    pass_minutes(f, 3);
    f->time_ms += 400 * DAY_MS;
    assert_int_equal(finish(f), CKR_ACTION_PROHIBITED);

    pass_minutes(f, 3);
    f->time_ms -= 500 * DAY_MS;
    OK(tick(f));
    expect_erasure_after_minutes(f, 4);
}

static void a_restore_holds_the_erasure_until_it_is_repeated(void **state)
{
    struct fixture *f = *state;

    pass_minutes(f, 10);
    km_store_end_history(f->store, false /* is_recovery */);
    f->index = km_store_index(f->store);

    pass_minutes(f, 2);
    begin_history(f);
    pass_minutes(f, 20);
    assert_int_equal(finish(f), CKR_ACTION_PROHIBITED);

    assert_int_equal(destroy(f, 10 * MINUTE_MS, false /* is_by_officer */), CKR_OK);
    expect_erasure_after_minutes(f, 10);
}

static void a_waiting_key_is_resealed_but_not_changed_by_a_client(void **state)
{
    struct fixture *f = *state;
    const struct requester client = {client_register(f, ALICE), 1, 0, 1, ALICE};
    const struct test_object second = key(2);

    assert_int_equal(rv_of(object_replace_as(f, &second, client)), CKR_FUNCTION_REJECTED);
    OK(object_replace(f, &second, 1));
    expect_erasure_after_minutes(f, 10);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_key_is_erased_once_and_only_after_its_wait),
        TEST(a_later_destruction_does_not_shorten_the_wait),
        TEST(a_cancellation_overtakes_an_erasure),
        TEST(jumps_of_the_time_do_not_count),
        TEST(a_restore_holds_the_erasure_until_it_is_repeated),
        TEST(a_waiting_key_is_resealed_but_not_changed_by_a_client),
    };

    return run_at_each_level(tests, sizeof(tests) / sizeof(tests[0]));
}
