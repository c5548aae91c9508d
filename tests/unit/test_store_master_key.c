/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests that no sequence of commands leaves an object sealed under a master key that the state
 * does not hold.
 */
#include "tests/unit/store_fixture.h"

#include <stdbool.h>

#define EXPECT(result, rv) assert_int_equal(rv_of(result), rv)

#define OLD "check of old key"
#define NEW "check of new key"
#define SEAL(check) "\001a salt of exactly 32 characters " check "ciphertext"

static const struct requester no_client;

static ProtobufCBinaryData check_data(const char *check)
{
    return (ProtobufCBinaryData){16, (uint8_t *)(uintptr_t)check};
}

static Kml__Result *report(struct fixture *f, uint64_t server, const char *check, uint32_t quorum)
{
    Kml__MasterKeyReport body = KML__MASTER_KEY_REPORT__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.server = server;
    body.check = check_data(check);
    body.quorum = quorum;
    command.body_case = KML__COMMAND__BODY_MASTER_KEY_REPORT;
    command.master_key_report = &body;
    return apply(f, &command, no_client);
}

enum { KEEPS_OLD = 1, RESEALING = 2, NEW_MACS = 4 };

/* Proposes a state whose master key is NEW. */
static Kml__Result *update(struct fixture *f, uint64_t version, unsigned flags)
{
    Kml__OldMasterKey old = KML__OLD_MASTER_KEY__INIT;
    Kml__MasterKeyState state = KML__MASTER_KEY_STATE__INIT;
    Kml__MasterKeyUpdate body = KML__MASTER_KEY_UPDATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    old.check = check_data(OLD);
    if (flags & KEEPS_OLD)
        old.sealed = hash_data(1);

    state.check = check_data(NEW);
    state.version = version;
    state.mac_generation = (flags & NEW_MACS) != 0;
    state.is_resealing = (flags & RESEALING) != 0;
    state.old_keys = (Kml__OldMasterKey *[]){&old};
    state.n_old_keys = 1;

    body.state = &state;
    command.body_case = KML__COMMAND__BODY_MASTER_KEY_UPDATE;
    command.master_key_update = &body;
    return apply(f, &command, no_client);
}

static Kml__Result *put_key(struct fixture *f, uint64_t id, uint64_t version, const char *seal)
{
    const struct test_object key = {.id = id,
                                    .token = 1,
                                    .instance = 1,
                                    .version = version,
                                    .class = CKO_SECRET_KEY,
                                    .seal = seal};

    return version == 1 ? object_create(f, &key, 1, no_client)
                        : object_replace(f, &key, version - 1);
}

static void set_up_cluster_with_one_key(struct fixture *f)
{
    EXPECT(report(f, 2, OLD, 2), CKR_OK);
    EXPECT(report(f, 3, OLD, 2), CKR_OK);
    EXPECT(token_init(f, 1, km_store_free_slot(f->store), 0, no_client), CKR_OK);
    EXPECT(put_key(f, 10, 1, SEAL(OLD)), CKR_OK);
}

static void a_repeated_or_late_report_chooses_nothing(void **state)
{
    struct fixture *f = *state;

    EXPECT(report(f, 1, NEW, 2), CKR_OK);
    EXPECT(report(f, 1, NEW, 2), CKR_OK);
    set_up_cluster_with_one_key(f);
    EXPECT(report(f, 1, NEW, 1), CKR_OK);

    EXPECT(put_key(f, 11, 1, SEAL(NEW)), CKR_FUNCTION_REJECTED);
    EXPECT(put_key(f, 11, 1, SEAL(OLD)), CKR_OK);
}

static void nothing_new_is_stored_under_an_old_key(void **state)
{
    struct fixture *f = *state;

    set_up_cluster_with_one_key(f);
    EXPECT(update(f, 0, KEEPS_OLD | RESEALING), CKR_OK);
    reload_from_snapshot(f);

    EXPECT(put_key(f, 11, 1, SEAL(OLD)), CKR_FUNCTION_REJECTED);
    EXPECT(put_key(f, 10, 2, SEAL(OLD)), CKR_FUNCTION_REJECTED);
    EXPECT(put_key(f, 11, 1, SEAL(NEW)), CKR_OK);
    EXPECT(put_key(f, 10, 2, SEAL(NEW)), CKR_OK);
}

static Kml__Result *mask_so_pin(struct fixture *f, uint64_t token, uint64_t generation,
                                uint32_t mac_generation)
{
    Kml__PinChange change = KML__PIN_CHANGE__INIT;
    Kml__PinMask body = KML__PIN_MASK__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    change.token = id_data(token);
    change.verifier = hash_data(2);
    change.expect_instance = 1;
    change.expect_generation = generation;
    body.change = &change;
    body.mac_generation = mac_generation;
    command.body_case = KML__COMMAND__BODY_PIN_MASK;
    command.pin_mask = &body;
    return apply(f, &command, no_client);
}

static void a_rotation_ends_only_when_every_verifier_is_masked(void **state)
{
    struct fixture *f = *state;

    set_up_cluster_with_one_key(f);
    EXPECT(token_init(f, 2, km_store_free_slot(f->store), 0, no_client), CKR_OK);
    EXPECT(update(f, 0, KEEPS_OLD | RESEALING | NEW_MACS), CKR_OK);
    EXPECT(put_key(f, 10, 2, SEAL(NEW)), CKR_OK);

    for (uint64_t token = 1; token <= 2; token++) {
        EXPECT(mask_so_pin(f, token, 1, 0), CKR_FUNCTION_REJECTED);
        EXPECT(mask_so_pin(f, token, 2, 1), CKR_FUNCTION_REJECTED);
        EXPECT(update(f, 1, NEW_MACS), CKR_ACTION_PROHIBITED);
        EXPECT(mask_so_pin(f, token, 1, 1), CKR_OK);
        reload_from_snapshot(f);
    }

    EXPECT(update(f, 1, NEW_MACS), CKR_OK);

    /* The fixture's requests are of the first generation. */
    const struct requester late = {.session = 1, .number = 1, .identity = "late"};
    EXPECT(token_init(f, 3, km_store_free_slot(f->store), 0, late), CKR_FUNCTION_REJECTED);
}

static void an_old_key_is_kept_while_an_object_needs_it(void **state)
{
    struct fixture *f = *state;

    set_up_cluster_with_one_key(f);
    EXPECT(update(f, 0, RESEALING), CKR_ACTION_PROHIBITED);
    EXPECT(update(f, 0, KEEPS_OLD), CKR_ACTION_PROHIBITED);
    EXPECT(update(f, 0, KEEPS_OLD | RESEALING), CKR_OK);
    EXPECT(update(f, 1, RESEALING), CKR_ACTION_PROHIBITED);
    EXPECT(update(f, 1, KEEPS_OLD), CKR_ACTION_PROHIBITED);

    EXPECT(put_key(f, 10, 2, SEAL(NEW)), CKR_OK);
    EXPECT(update(f, 1, 0), CKR_OK);

    /* A delayed proposal does not bring the retired key back. */
    EXPECT(update(f, 1, KEEPS_OLD), CKR_FUNCTION_REJECTED);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_repeated_or_late_report_chooses_nothing),
        TEST(nothing_new_is_stored_under_an_old_key),
        TEST(a_rotation_ends_only_when_every_verifier_is_masked),
        TEST(an_old_key_is_kept_while_an_object_needs_it),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
