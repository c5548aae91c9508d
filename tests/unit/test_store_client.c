/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests exactly-once execution: a retry gets the original result, a request that might be a
 * retry is refused, and an expired or evicted session can no longer make changes.
 */
#include "tests/unit/store_fixture.h"
#include "server/store/state/client.h"

#include <malloc.h>
#include <stdlib.h>
#include <string.h>

/* Applies a change whose execution is observable: it creates a token in the next slot. */
static Kml__Result *change(struct fixture *f, struct requester requester)
{
    return token_init(f, 1000 + f->index, km_store_free_slot(f->store), 0, requester);
}

static uint64_t tokens(struct fixture *f)
{
    return km_store_free_slot(f->store) - 1;
}

static enum km_err result_of(struct fixture *f, uint64_t session, uint64_t number,
                             const char *identity, uint8_t hash)
{
    Kml__Result *result = NULL;
    enum km_err err =
        km_store_result(f->store, session, number, identity, hash_data(hash).data, &result);

    assert_true((err == KM_OK) == (result != NULL));
    if (result)
        kml__result__free_unpacked(result, NULL);
    return err;
}

static void a_retry_gets_the_first_result(void **state)
{
    struct fixture *f = *state;
    struct requester requester = {client_register(f, ALICE), 1, 0, 0xaa, ALICE};

    assert_int_equal(result_of(f, requester.session, 1, ALICE, 0xaa), KM_ERR_NOT_FOUND);
    Kml__Result *first = change(f, requester);
    Kml__Result *second = change(f, requester);
    assert_int_equal(tokens(f), 1);
    assert_int_equal(first->rv, CKR_OK);
    assert_int_equal(second->rv, CKR_OK);
    assert_int_equal(second->n_ids, 1);
    assert_memory_equal(first->ids[0].data, second->ids[0].data, KM_ID_LEN);
    kml__result__free_unpacked(first, NULL);
    kml__result__free_unpacked(second, NULL);
    assert_int_equal(result_of(f, requester.session, 1, ALICE, 0xaa), KM_OK);
    assert_int_equal(result_of(f, requester.session, 1, ALICE, 0xab), KM_ERR_DENIED);
    assert_int_equal(result_of(f, requester.session, 1, BOB, 0xaa), KM_ERR_DENIED);
    assert_int_equal(result_of(f, requester.session + 1, 1, ALICE, 0xaa), KM_ERR_DENIED);
}

static void a_refusal_is_cached_like_any_result(void **state)
{
    struct fixture *f = *state;
    struct requester requester = {client_register(f, ALICE), 1, 0, 0xaa, ALICE};

    assert_int_equal(rv_of(token_init(f, 1, 2 /* not the free slot */, 0, requester)),
                     CKR_SLOT_ID_INVALID);
    rv_of(change(f, (struct requester){0})); /* now slot 2 is free */
    assert_int_equal(rv_of(token_init(f, 1, 2, 0, requester)), CKR_SLOT_ID_INVALID);
    assert_int_equal(tokens(f), 1);
}

static void a_number_is_used_once(void **state)
{
    struct fixture *f = *state;
    struct requester requester = {client_register(f, ALICE), 1, 0, 0xaa, ALICE};

    assert_int_equal(rv_of(change(f, requester)), CKR_OK);
    requester.hash = 0xab;
    assert_int_equal(rv_of(change(f, requester)), CKR_DEVICE_ERROR);
    assert_int_equal(tokens(f), 1);
}

static void unknown_sessions_and_other_identities_are_refused(void **state)
{
    struct fixture *f = *state;
    uint64_t session = client_register(f, ALICE);

    assert_int_equal(rv_of(change(f, (struct requester){session + 1, 1, 0, 1, ALICE})),
                     CKR_DEVICE_ERROR);
    assert_int_equal(rv_of(change(f, (struct requester){session, 1, 0, 1, BOB})), CKR_DEVICE_ERROR);
    assert_int_equal(rv_of(change(f, (struct requester){0, 1, 0, 1, ALICE})), CKR_DEVICE_ERROR);
    assert_int_equal(
        rv_of(change(f, (struct requester){session, 0 /* numbers start at 1 */, 0, 1, ALICE})),
        CKR_DEVICE_ERROR);
    assert_int_equal(tokens(f), 0);

    /* A request from another identity does not acknowledge this client's results. */
    assert_int_equal(rv_of(change(f, (struct requester){session, 1, 0, 1, ALICE})), CKR_OK);
    assert_int_equal(rv_of(change(f, (struct requester){session, 2, 1, 1, BOB})), CKR_DEVICE_ERROR);
    assert_int_equal(result_of(f, session, 1, ALICE, 1), KM_OK);
}

static void a_change_without_a_hash_is_refused(void **state)
{
    struct fixture *f = *state;
    Kml__Origin origin = KML__ORIGIN__INIT;
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    origin.session = client_register(f, ALICE);
    origin.number = 1;
    origin.identity = (char[]){ALICE};
    command.origin = &origin;
    command.body_case = KML__COMMAND__BODY_TICK;
    command.tick = &body;
    assert_int_equal(rv_of(apply(f, &command, (struct requester){0})), CKR_DEVICE_ERROR);
}

static void acknowledged_requests_are_never_executed_again(void **state)
{
    struct fixture *f = *state;
    struct requester requester = {client_register(f, ALICE), 0, 0, 0xaa, ALICE};

    for (requester.number = 1; requester.number <= 5; requester.number++)
        assert_int_equal(rv_of(change(f, requester)), CKR_OK);
    requester.number = 6;
    requester.acked = 3;
    assert_int_equal(rv_of(change(f, requester)), CKR_OK);
    assert_int_equal(tokens(f), 6);

    for (uint64_t i = 1; i <= 3; i++) {
        assert_int_equal(rv_of(change(f, (struct requester){requester.session, i, 0, 0xaa, ALICE})),
                         CKR_DEVICE_ERROR);
        assert_int_equal(result_of(f, requester.session, i, ALICE, 0xaa), KM_ERR_DENIED);
    }

    for (uint64_t i = 4; i <= 6; i++)
        assert_int_equal(result_of(f, requester.session, i, ALICE, 0xaa), KM_OK);

    /* A number that was skipped and acknowledged is not executed later. */
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 9, 8, 0xaa, ALICE})),
                     CKR_OK);
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 7, 0, 0xaa, ALICE})),
                     CKR_DEVICE_ERROR);

    /* A request cannot acknowledge itself. */
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 10, 10, 0xaa, ALICE})),
                     CKR_DEVICE_ERROR);
    assert_int_equal(tokens(f), 7);
}

static void the_window_is_bounded(void **state)
{
    struct fixture *f = *state;
    struct requester requester = {client_register(f, ALICE), 0, 0, 0xaa, ALICE};

    for (requester.number = 2; requester.number <= KM_CLIENT_WINDOW + 1; requester.number++)
        assert_int_equal(rv_of(change(f, requester)), CKR_OK);
    assert_int_equal(tokens(f), KM_CLIENT_WINDOW);

    /* The window is full, so the result of number 1 would be evicted at once. */
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 1, 0, 0xaa, ALICE})),
                     CKR_DEVICE_ERROR);
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 1000, 0, 0xaa, ALICE})),
                     CKR_OK);
    assert_int_equal(km_client_find(f->store->state, requester.session)->floor, 2);
    assert_int_equal(result_of(f, requester.session, 2, ALICE, 0xaa), KM_ERR_DENIED);
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 2, 0, 0xaa, ALICE})),
                     CKR_DEVICE_ERROR);
    assert_int_equal(result_of(f, requester.session, 3, ALICE, 0xaa), KM_OK);
    assert_int_equal(result_of(f, requester.session, 1000, ALICE, 0xaa), KM_OK);
    assert_int_equal(tokens(f), KM_CLIENT_WINDOW + 1);

    /* The threads of one process can finish in any order. */
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 500, 0, 0xaa, ALICE})),
                     CKR_OK);
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 400, 0, 0xaa, ALICE})),
                     CKR_OK);
    assert_int_equal(rv_of(change(f, (struct requester){requester.session, 500, 0, 0xaa, ALICE})),
                     CKR_OK);
    assert_int_equal(tokens(f), KM_CLIENT_WINDOW + 3);
}

static void an_idle_client_expires(void **state)
{
    struct fixture *f = *state;
    uint64_t idle = client_register(f, ALICE);
    uint64_t busy = client_register(f, ALICE);

    assert_int_equal(rv_of(change(f, (struct requester){idle, 1, 0, 1, ALICE})), CKR_OK);
    f->time_ms += KM_CLIENT_TTL_MS / 2;
    assert_int_equal(rv_of(change(f, (struct requester){busy, 1, 0, 1, ALICE})), CKR_OK);
    f->time_ms += KM_CLIENT_TTL_MS / 2;
    rv_of(tick(f)); /* exactly at its limit */
    assert_int_equal(result_of(f, idle, 1, ALICE, 1), KM_OK);
    f->time_ms++;
    rv_of(tick(f));
    assert_int_equal(result_of(f, idle, 1, ALICE, 1), KM_ERR_DENIED);
    assert_int_equal(result_of(f, busy, 1, ALICE, 1), KM_OK);
    assert_int_equal(rv_of(change(f, (struct requester){idle, 1, 0, 1, ALICE})), CKR_DEVICE_ERROR);
    assert_int_equal(rv_of(change(f, (struct requester){idle, 2, 0, 1, ALICE})), CKR_DEVICE_ERROR);
    assert_int_equal(tokens(f), 2);
    f->time_ms += 2 * KM_CLIENT_TTL_MS; /* the command itself advances the time past the expiry */
    assert_int_equal(rv_of(change(f, (struct requester){busy, 2, 0, 1, ALICE})), CKR_DEVICE_ERROR);
    assert_int_equal(f->store->state->n_clients, 0);
    assert_null(f->store->state->groups);
}

static void the_least_recently_used_client_of_an_identity_is_evicted(void **state)
{
    struct fixture *f = *state;
    uint64_t bob = client_register(f, BOB);
    uint64_t first = client_register(f, ALICE);
    uint64_t second = client_register(f, ALICE);

    for (unsigned i = 2; i < KM_CLIENTS_PER_IDENTITY; i++) {
        f->time_ms += i % 16 == 0;
        client_register(f, ALICE);
    }

    f->time_ms++;

    /* No longer the least recently used. */
    assert_int_equal(rv_of(change(f, (struct requester){first, 1, 0, 1, ALICE})), CKR_OK);
    assert_int_equal(f->store->state->n_clients, KM_CLIENTS_PER_IDENTITY + 1);
    client_register(f, ALICE);
    assert_int_equal(f->store->state->n_clients, KM_CLIENTS_PER_IDENTITY + 1);
    assert_int_equal(result_of(f, second, 1, ALICE, 1), KM_ERR_DENIED);
    assert_int_equal(result_of(f, first, 1, ALICE, 1), KM_OK);
    assert_int_equal(result_of(f, bob, 1, BOB, 1),
                     KM_ERR_NOT_FOUND); /* other identities are unaffected */
}

static void the_table_of_clients_is_bounded(void **state)
{
    struct fixture *f = *state;
    uint64_t first = 0;
    uint64_t last = 0;

    for (unsigned i = 0; i < KM_CLIENTS_MAX; i++) {
        char identity[64];
        snprintf(identity, sizeof(identity), "spiffe://test/client/c%u", i / 4096);
        last = client_register(f, identity);
        first = first ? first : last;
    }

    assert_int_equal(f->store->state->n_clients, KM_CLIENTS_MAX);
    uint64_t again =
        client_register(f, "spiffe://test/client/c15"); /* evicts a session of the same identity */
    assert_int_equal(result_of(f, again, 1, "spiffe://test/client/c15", 1), KM_ERR_NOT_FOUND);
    assert_int_equal(result_of(f, first, 1, "spiffe://test/client/c0", 1), KM_ERR_NOT_FOUND);

    uint64_t other = client_register(f, BOB); /* has no session to evict */
    assert_int_equal(result_of(f, other, 1, BOB, 1), KM_ERR_NOT_FOUND);
    assert_int_equal(result_of(f, first, 1, "spiffe://test/client/c0", 1), KM_ERR_DENIED);
    assert_int_equal(f->store->state->n_clients, KM_CLIENTS_MAX);
}

/* Simulates an application that starts 200 processes per second, each of which creates a key,
 * for two minutes or KEYMOOT_SECONDS. Memory use and snapshot size must not grow, and a request
 * must remain retryable for longer than clients retry (timeout_ms). */
static void short_lived_clients_do_not_grow_the_state(void **state)
{
    enum { RATE = 200, RETRY_S = 30 };
    static uint64_t sessions[RETRY_S * RATE];
    struct fixture *f = *state;
    const char *seconds = getenv("KEYMOOT_SECONDS");
    unsigned end = seconds ? (unsigned)atoi(seconds) : 120;
    struct test_object key = {
        .token = 1, .instance = 1, .version = 1, .class = CKO_DATA, .seal = "sealed"};
    size_t bytes = 0;
    size_t snapshot = 0;

    assert_int_equal(rv_of(token_init(f, 1, 1, 0, (struct requester){0})), CKR_OK);
    for (unsigned i = 0; i < end * RATE; i++) {
        uint64_t *session = &sessions[i % (RETRY_S * RATE)];
        f->time_ms += 1000 / RATE;
        key.id = i + 2;
        if (*session) { /* retry the request from RETRY_S ago */
            assert_int_equal(result_of(f, *session, 1, ALICE, 1), KM_OK);
        }

        *session = client_register(f, ALICE);
        assert_int_equal(
            rv_of(object_create(f, &key, 1, (struct requester){*session, 1, 0, 1, ALICE})), CKR_OK);
        assert_int_equal(rv_of(object_destroy(f, 1, key.id)), CKR_OK);
        if (i % (60 * RATE) != 60 * RATE - 1)
            continue;

        uint8_t *image;
        size_t len;
        size_t used = mallinfo2().uordblks; /* 0 under sanitizers */
        assert_int_equal(km_store_snapshot(f->store, &image, &len), KM_OK);
        free(image);
        if (!bytes && !snapshot) {
            bytes = used;
            snapshot = len;
        }

        assert_in_range(f->store->state->n_clients, 1, KM_CLIENTS_PER_IDENTITY);
        assert_in_range(used, 0, bytes + bytes / 10);
        assert_in_range(len, 0, snapshot + snapshot / 10); /* larger numbers take more bytes */
        if (i + 1 == end * RATE)
            print_message("%u clients in %u s: %zu remembered, %zu KiB of memory (%zu after a "
                          "minute), a snapshot has "
                          "%zu KiB\n",
                          i + 1, end, f->store->state->n_clients, used / 1024, bytes / 1024,
                          len / 1024);
    }
}

static void registration_needs_an_identity(void **state)
{
    struct fixture *f = *state;
    Kml__ClientRegister body = KML__CLIENT_REGISTER__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    char text[300];

    command.body_case = KML__COMMAND__BODY_CLIENT_REGISTER;
    command.client_register = &body;
    assert_int_equal(rv_of(apply(f, &command, (struct requester){0})), CKR_ARGUMENTS_BAD);
    memset(text, 'x', sizeof(text));
    text[224] = 0;
    body.identity = text;
    assert_int_equal(rv_of(apply(f, &command, (struct requester){0})), CKR_ARGUMENTS_BAD);
    text[223] = 0;
    assert_int_equal(rv_of(apply(f, &command, (struct requester){0})), CKR_OK);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_retry_gets_the_first_result),
        TEST(a_refusal_is_cached_like_any_result),
        TEST(a_number_is_used_once),
        TEST(unknown_sessions_and_other_identities_are_refused),
        TEST(a_change_without_a_hash_is_refused),
        TEST(acknowledged_requests_are_never_executed_again),
        TEST(the_window_is_bounded),
        TEST(an_idle_client_expires),
        TEST(the_least_recently_used_client_of_an_identity_is_evicted),
        TEST(the_table_of_clients_is_bounded),
        TEST(short_lived_clients_do_not_grow_the_state),
        TEST(registration_needs_an_identity),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
