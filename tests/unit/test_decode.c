/* SPDX-License-Identifier: Apache-2.0
 *
 * Strict decoding (common/wire/message.c) and the memory limit of a request (common/util/arena.c).
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/attr.h"
#include "common/util/arena.h"
#include "common/wire/message.h"
#include "server/store/store.h"

#include <string.h>

static struct km_error error;

#define CHECK(type, literal) \
    km_message_check(&type##__descriptor, (const uint8_t *)literal, sizeof(literal) - 1, &error)
#define assert_accepted(err) assert_int_equal((err), KM_OK)
#define assert_refused(err, text) \
    assert_true((err) == KM_ERR_PROTO && strstr(KM_ERROR_TEXT(&error), (text)))

static void well_formed_messages_are_accepted(void **state)
{
    (void)state;
    assert_accepted(km_message_check(&kmw__request__descriptor, NULL, 0, &error));

    /* version 1, object_find with a template of two attributes */
    assert_accepted(CHECK(kmw__request, "\x08\x01\xda\x01\x06\x0a\x04\x0a\x00\x0a\x00"));

    /* ancestors_revised, packed and not packed */
    assert_accepted(CHECK(kml__metadata, "\xca\x01\x02\x01\x02\xc8\x01\x03"));
}

static void a_singular_field_or_oneof_occurs_once(void **state)
{
    (void)state;
    assert_refused(CHECK(kmw__request, "\x08\x01\x08\x01"), "only once");
    /* Two templates. */
    assert_refused(CHECK(kmw__request, "\xda\x01\x04\x0a\x00\x0a\x00"), "only once");
    /* Two operations. */
    assert_refused(CHECK(kmw__request, "\x8a\x01\x00\xda\x01\x00"), "only once");
}

static void unknown_content_is_refused_at_any_depth(void **state)
{
    (void)state;
    assert_int_equal(CHECK(kmw__request, "\xc0\x3e\x01"), KM_ERR_UNSUPPORTED);
    assert_int_equal(CHECK(kmw__request, "\xda\x01\x04\x0a\x02\x78\x01"), KM_ERR_UNSUPPORTED);
    assert_int_equal(CHECK(kmw__request, "\xc5\x3e\0\0\0\0"), KM_ERR_UNSUPPORTED); /* fixed32 */
    assert_int_equal(CHECK(kmw__crypto_request, "\x08\x4d"), KM_ERR_UNSUPPORTED);
    /* The enum value 2^32 + 1. */
    assert_int_equal(CHECK(kmw__crypto_request, "\x08\x81\x80\x80\x80\x10"), KM_ERR_UNSUPPORTED);
    assert_refused(CHECK(kmw__token_init, "\x1a\x03x\0y"), "NUL");
}

static void bad_encodings_are_refused(void **state)
{
    (void)state;
    assert_refused(CHECK(kmw__attr, "\x08\x80"), "not valid");     /* truncated number */
    assert_refused(CHECK(kmw__attr, "\x12\x02x"), "not valid");    /* truncated bytes */
    assert_refused(CHECK(kmw__attr, "\x10\x01"), "not valid");     /* a number for bytes */
    assert_refused(CHECK(kmw__attr, "\x0a\x01\x01"), "not valid"); /* bytes for a number */
    /* A tag of 33 bits. */
    assert_refused(CHECK(kmw__attr, "\x88\x80\x80\x80\x10\x01"), "not valid");
}

static void fields_are_limited_and_take_bounded_memory(void **state)
{
    static uint8_t attrs[2 * (KM_MESSAGE_FIELDS_MAX + 1)];
    static const uint8_t packed[5 + 32768] = {0xca, 0x01, 0x80, 0x80, 0x02};
    struct km_arena arena;

    (void)state;
    for (size_t i = 0; i < sizeof(attrs); i += 2)
        attrs[i] = 0x0a;
    assert_refused(km_message_check(&kmw__template__descriptor, attrs, sizeof(attrs), &error),
                   "16384 fields");
    assert_refused(km_message_check(&kml__metadata__descriptor, packed, sizeof(packed), &error),
                   "16384 fields");

    km_arena_init(&arena);
    assert_non_null(
        km_message_decode(&kmw__template__descriptor, &arena.allocator, attrs, sizeof(attrs) - 2));
    assert_in_range(arena.size, 1, 4 * 1024 * 1024);
    km_arena_fini(&arena);
}

static void nesting_is_limited(void **state)
{
    /* No real message type is recursive, so this is a Template that contains Templates. */
    ProtobufCMessageDescriptor recursive = kmw__template__descriptor;
    ProtobufCFieldDescriptor field = recursive.fields[0];
    uint8_t data[2 * KM_MESSAGE_DEPTH_MAX];

    (void)state;
    field.descriptor = &recursive;
    recursive.fields = &field;

    for (size_t i = 0; i < sizeof(data); i += 2) {
        data[i] = 0x0a;
        data[i + 1] = (uint8_t)(sizeof(data) - i - 2);
    }

    assert_accepted(km_message_check(&recursive, data + 2, sizeof(data) - 2, &error));
    assert_refused(km_message_check(&recursive, data, sizeof(data), &error), "8 levels");
}

static void an_arena_stops_at_its_limit(void **state)
{
    struct km_arena arena;

    (void)state;
    km_arena_init(&arena);
    assert_non_null(km_arena_alloc(&arena, 1024 * 1024));
    assert_false(arena.is_over_limit);

    assert_null(km_arena_alloc(&arena, KM_ARENA_MAX - 1024));
    assert_true(arena.is_over_limit);
    km_arena_fini(&arena);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(well_formed_messages_are_accepted),
        cmocka_unit_test(a_singular_field_or_oneof_occurs_once),
        cmocka_unit_test(unknown_content_is_refused_at_any_depth),
        cmocka_unit_test(bad_encodings_are_refused),
        cmocka_unit_test(fields_are_limited_and_take_bounded_memory),
        cmocka_unit_test(nesting_is_limited),
        cmocka_unit_test(an_arena_stops_at_its_limit),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
