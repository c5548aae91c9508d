/* SPDX-License-Identifier: Apache-2.0
 *
 * The replica keeps harmful commands and membership changes out of the log, regardless of its
 * caller.
 */
#include "tests/unit/server_fixture.h"

#include <stdlib.h>

#define TIMEOUT_MS 60000

static enum km_err propose(const void *packed, size_t len)
{
    Kml__Command *command = kml__command__unpack(NULL, len, packed);
    Kml__Result *result = NULL;
    uint64_t index;

    assert_non_null(command);
    enum km_err err = km_replica_change(fixture_replica(), command, TIMEOUT_MS, &index, &result);
    if (!err)
        kml__result__free_unpacked(result, NULL);
    return err;
}

#define PROPOSE(literal) propose(literal, sizeof(literal) - 1)
#define TICK "\xca\x01\x00"

static void commands_that_cannot_be_applied_are_not_proposed(void **state)
{
    (void)state;

    /* An unknown field in a tick, in a new object's metadata, and in a replacement's metadata. */
    assert_int_equal(PROPOSE("\xca\x01\x02\x78\x01"), KM_ERR_ARG);
    assert_int_equal(PROPOSE("\xa2\x01\x07\x0a\x05\x0a\x03\xf8\x07\x01"), KM_ERR_ARG);
    assert_int_equal(PROPOSE("\xaa\x01\x07\x0a\x05\x0a\x03\xf8\x07\x01"), KM_ERR_ARG);

    /* No body, and feature level 127. */
    assert_int_equal(PROPOSE(""), KM_ERR_ARG);
    assert_int_equal(PROPOSE("\xba\x01\x02\x08\x7f"), KM_ERR_VERSION);

    assert_int_equal(PROPOSE(TICK), KM_OK);
}

static void every_kind_of_command_survives_an_empty_body(void **state)
{
    (void)state;

    for (unsigned i = 0; i < kml__command__descriptor.n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &kml__command__descriptor.fields[i];
        unsigned tag = field->id << 3 | PROTOBUF_C_WIRE_TYPE_LENGTH_PREFIXED;
        const uint8_t packed[] = {(uint8_t)(tag | 0x80), (uint8_t)(tag >> 7), 0};

        if (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF)
            assert_int_equal(propose(packed, sizeof(packed)), KM_OK);
    }
}

static void members_need_valid_names_and_addresses(void **state)
{
    static const struct km_member members[] = {
        {.id = 2, .name = "b\033[2J", .zone = "b", .address = "h:1", .peer_address = "h:2"},
        {.id = 2, .name = "b", .zone = "b c", .address = "h:1", .peer_address = "h:2"},
        {.id = 2, .name = "b", .zone = "b", .address = "h\n:1", .peer_address = "h:2"},
        {.id = 2, .name = "b", .zone = "b", .address = "h:1", .peer_address = "h"},
        {.id = 2, .name = "b", .zone = "b", .address = "h:1", .peer_address = "h:65536"},
    };

    (void)state;

    for (size_t i = 0; i < sizeof(members) / sizeof(members[0]); i++)
        assert_int_equal(km_replica_add(fixture_replica(), &members[i], TIMEOUT_MS), KM_ERR_ARG);
}

static void the_only_voter_stays_leader_when_asked_to_leave(void **state)
{
    (void)state;

    for (int i = 0; i < 20; i++) {
        assert_int_equal(km_replica_remove(fixture_replica(), 1, TIMEOUT_MS), KM_ERR_DENIED);
        assert_int_equal(km_replica_assign(fixture_replica(), 1, RAFT_STANDBY, TIMEOUT_MS),
                         KM_ERR_DENIED);
        assert_true(km_replica_is_leader(fixture_replica()));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(commands_that_cannot_be_applied_are_not_proposed),
        cmocka_unit_test(every_kind_of_command_survives_an_empty_body),
        cmocka_unit_test(members_need_valid_names_and_addresses),
        cmocka_unit_test(the_only_voter_stays_leader_when_asked_to_leave),
    };

    return cmocka_run_group_tests(tests, fixture_setup, fixture_teardown);
}
