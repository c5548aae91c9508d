/* SPDX-License-Identifier: Apache-2.0
 *
 * The feature levels of stored messages and of the policy's words. The tests give existing fields
 * the numbers of a later release, in copies of protobuf-c's descriptors. tests/release tests the
 * same rules between real builds.
 */
#include "tests/unit/unit.h"

#include "common/policy/parser.h"
#include "common/util/array.h"
#include "common/wire/message.h"
#include "server/store/store.h"

#include <string.h>

#define FIELDS_MAX 64

struct renumbered {
    ProtobufCMessageDescriptor descriptor;
    ProtobufCFieldDescriptor fields[FIELDS_MAX];
};

/* Gives the field `name` of this one message another number, and returns that field. */
static ProtobufCFieldDescriptor *renumber(struct renumbered *copy, ProtobufCMessage *message,
                                          const char *name, uint32_t number)
{
    const ProtobufCMessageDescriptor *original = message->descriptor;
    const ProtobufCFieldDescriptor *field =
        protobuf_c_message_descriptor_get_field_by_name(original, name);

    assert_non_null(field);
    assert_true(original->n_fields <= FIELDS_MAX);
    memcpy(copy->fields, original->fields, original->n_fields * sizeof(*field));
    copy->descriptor = *original;
    copy->descriptor.fields = copy->fields;
    message->descriptor = &copy->descriptor;

    ProtobufCFieldDescriptor *renumbered = &copy->fields[field - original->fields];
    renumbered->id = number;
    return renumbered;
}

static void each_level_has_a_hundred_numbers(void **state)
{
    (void)state;
    assert_int_equal(km_number_level(0), 1);
    assert_int_equal(km_number_level(199), 1);
    assert_int_equal(km_number_level(200), 2);
    assert_int_equal(km_number_level(299), 2);
    assert_int_equal(km_number_level(300), 3);
}

static void a_field_of_any_type_counts_only_if_it_is_set(void **state)
{
    static const char *const names[] = {"token_instance", "namespace_tag", "is_private", "owner",
                                        "secret_id",      "scope",         "lineage",    "attrs"};
    Kml__Lineage lineage = KML__LINEAGE__INIT;
    Kml__Attr attr = KML__ATTR__INIT;
    Kml__Attr *attrs[] = {&attr};

    (void)state;
    for (size_t i = 0; i < KM_COUNT(names); i++) {
        Kml__Metadata metadata = KML__METADATA__INIT;
        struct renumbered copy;

        renumber(&copy, &metadata.base, names[i], 200);
        assert_int_equal(km_message_level(&metadata.base), 1);

        metadata.token_instance = UINT64_C(1) << 32;
        metadata.namespace_tag = 1;
        metadata.is_private = true;
        metadata.owner = "client/app";
        metadata.secret_id = km_bytes("", 1);
        metadata.scope = KML__METADATA__SCOPE__DERIVED;
        metadata.lineage = &lineage;
        metadata.attrs = attrs;
        metadata.n_attrs = 1;
        assert_int_equal(km_message_level(&metadata.base), 2);
    }
}

static void a_command_has_the_highest_level_at_any_depth(void **state)
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__Restoration first = KML__RESTORATION__INIT;
    Kml__Restoration second = KML__RESTORATION__INIT;
    Kml__Restoration *restorations[] = {&first, &second};
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = km_command_of(&body.base);
    struct renumbered copies[2];

    (void)state;
    body.restorations = restorations;
    body.n_restorations = KM_COUNT(restorations);
    second.status = &status;
    renumber(&copies[0], &status.base, "may_process", 300);
    renumber(&copies[1], &body.base, "needs_unused_private_label", 200);
    assert_int_equal(km_message_level(&command.base), 1);

    body.needs_unused_private_label = true;
    assert_int_equal(km_message_level(&command.base), 2);

    status.may_process = true;
    assert_int_equal(km_message_level(&command.base), 3);
}

static void a_kind_of_command_has_the_level_of_its_number(void **state)
{
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = km_command_of(&body.base);
    struct renumbered copy;

    (void)state;
    renumber(&copy, &command.base, "tick", 200);
    command.body_case = KML__COMMAND__BODY_KEY_SET_RESET;
    assert_int_equal(km_message_level(&command.base), 1);

    command.body_case = (Kml__Command__BodyCase)200;
    assert_int_equal(km_message_level(&command.base), 2);
}

static void an_enum_value_has_the_level_of_its_number(void **state)
{
    static const ProtobufCEnumValue values[] = {{"LATER", "LATER", 200}};
    static const ProtobufCIntRange ranges[] = {{200, 0}, {0, 1}};
    const ProtobufCEnumDescriptor later = {
        .n_values = 1, .values = values, .n_value_ranges = 1, .value_ranges = ranges};
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    struct renumbered copy;

    (void)state;
    status.state = (Kml__KeyStatus__State)200;
    assert_int_equal(km_message_level(&status.base), UINT32_MAX);

    renumber(&copy, &status.base, "state", 1)->descriptor = &later;
    assert_int_equal(km_message_level(&status.base), 2);
}

static void packed_metadata_counts(void **state)
{
    Kml__Object object = KML__OBJECT__INIT;

    (void)state;
    object.metadata = km_bytes("\xa0\x01\x01", 3); /* scope: DERIVED */
    assert_int_equal(km_message_level(&object.base), 1);

    object.metadata = km_bytes("\xa0\x01\x7f", 3); /* scope: 127 */
    assert_int_equal(km_message_level(&object.base), UINT32_MAX);
}

/* --- the policy --- */

static void a_policy_has_the_level_of_the_keys_that_it_uses(void **state)
{
    static const struct km_field fields[] = {
        KM_OPTIONAL("old", km_read_text, struct km_key_class, owner),
        KM_OPTIONAL("new", km_read_text, struct km_key_class, purpose, .level = 2),
        KM_OPTIONAL("newer", km_read_text, struct km_key_class, classification, .level = 3),
        {0},
    };
    static const char text[] = "old: newer\nnew: a\n";
    struct km_error error = {0};
    struct km_parser parser = {.error = &error};
    struct km_key_class class = {0};
    const struct km_node *root = NULL;

    (void)state;
    assert_int_equal(
        km_policy_parse(km_starter_policy, strlen(km_starter_policy), &parser.policy, &error),
        KM_OK);

    /* A cluster that has stored no policy uses the starter policy at every level. */
    assert_int_equal(km_policy_check_level(parser.policy, 1, &error), KM_OK);

    km_arena_init(&parser.scratch);
    assert_int_equal(km_yaml_parse(text, strlen(text), &parser.scratch, &root, &error), KM_OK);
    assert_true(km_read_fields(&parser, root, fields, &class));
    assert_int_equal(km_policy_check_level(parser.policy, 2, &error), KM_OK);
    assert_int_equal(km_policy_check_level(parser.policy, 1, &error), KM_ERR_CONF);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "2:1: this word needs feature level 2"));

    km_arena_fini(&parser.scratch);
    km_policy_free(parser.policy);
}

static void checks_of_new_policies_spare_a_stored_one(void **state)
{
    static const char *const texts[] = {
        "format: 1\nrules: []\nalgorithms: {allow: [default, of-a-later-release]}\n",
        "format: 1\nrules: []\ntests: [{who: client/a, action: later, expect: deny}]\n",
        "format: 1\nrules: []\nclasses: {a: {rotation: {mode: staged, every: 6m}}}\n",
        "format: 1\nrules: []\nclasses: {a: {destruction: {wait: 1m}}}\n",
        "format: 1\nrules: [{id: a, who: anyone, forbid: export, token: \u201cweb\u201d}]\n",
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(texts); i++) {
        struct km_policy *policy = NULL;
        struct km_error error = {0};

        assert_int_equal(km_policy_parse(texts[i], strlen(texts[i]), &policy, &error), KM_ERR_CONF);
        assert_int_equal(km_policy_load(texts[i], strlen(texts[i]), &policy, &error), KM_OK);
        km_policy_free(policy);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_level_has_a_hundred_numbers),
        cmocka_unit_test(a_field_of_any_type_counts_only_if_it_is_set),
        cmocka_unit_test(a_command_has_the_highest_level_at_any_depth),
        cmocka_unit_test(a_kind_of_command_has_the_level_of_its_number),
        cmocka_unit_test(an_enum_value_has_the_level_of_its_number),
        cmocka_unit_test(packed_metadata_counts),
        cmocka_unit_test(a_policy_has_the_level_of_the_keys_that_it_uses),
        cmocka_unit_test(checks_of_new_policies_spare_a_stored_one),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
