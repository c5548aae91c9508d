/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests of an error's cause and remedy.
 */
#include "common/util/error.h"

#include "tests/unit/unit.h"

#include <string.h>

static void expect(const struct km_error *error, const char *cause, const char *remedy)
{
    assert_string_equal(error->cause, cause);
    assert_string_equal(error->remedy, remedy);
}

static void a_semicolon_is_only_text(void **state)
{
    struct km_error error = {0};

    (void)state;
    km_error_set(&error, "a; %s" KM_REMEDY "c; %d", "b; b", 4);
    expect(&error, "a; b; b", "c; 4");
    assert_string_equal(KM_ERROR_TEXT(&error), "a; b; b; c; 4");

    km_error_set(&error, "a; b");
    expect(&error, "a; b", "");
    assert_null(km_error_remedy(&error));
}

static void an_argument_cannot_pose_as_the_remedy(void **state)
{
    static const char label[] = "x" KM_REMEDY "run this";
    struct km_error error = {0};

    (void)state;
    km_error_set(&error, "no key %s", label);
    expect(&error, "no key x; run this", "");

    km_error_set(&error, "no key %s" KM_REMEDY "list them", label);
    expect(&error, "no key x; run this; list them", "");
}

static void context_and_advice_keep_the_remedy_and_the_reference(void **state)
{
    struct km_error error = {0};

    (void)state;
    km_error_set_constant(&error, "100% full" KM_REMEDY "free some");
    strcpy(error.request.reference, "(request 1)");
    km_error_amend(&error, "disk: %s" KM_REMEDY "restart", error.cause);
    km_error_advise(&error, "wait %d s", 5);
    expect(&error, "disk: 100% full", "free some; restart; wait 5 s");
    assert_string_equal(KM_ERROR_TEXT(&error),
                        "disk: 100% full; free some; restart; wait 5 s (request 1)");

    km_error_set(&error, "another");
    assert_string_equal(KM_ERROR_TEXT(&error), "another");
}

static void a_long_cause_does_not_displace_the_remedy(void **state)
{
    struct km_error error = {0};

    (void)state;
    km_error_set(&error, "%*s" KM_REMEDY "shorten it", 2 * KM_ERROR_CAUSE_MAX, "x");
    assert_int_equal(strlen(error.cause), KM_ERROR_CAUSE_MAX - 1);
    assert_string_equal(error.remedy, "shorten it");
}

static void a_reply_with_a_wrong_length_has_no_remedy(void **state)
{
    struct km_error error = {0};

    (void)state;
    km_error_assign_text(&error, "a; b; cd", 2);
    expect(&error, "a; b", "cd");

    for (size_t len = 6; len < 12; len++) {
        km_error_assign_text(&error, "a; b; cd", len);
        expect(&error, "a; b; cd", "");
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_semicolon_is_only_text),
        cmocka_unit_test(an_argument_cannot_pose_as_the_remedy),
        cmocka_unit_test(context_and_advice_keep_the_remedy_and_the_reference),
        cmocka_unit_test(a_long_cause_does_not_displace_the_remedy),
        cmocka_unit_test(a_reply_with_a_wrong_length_has_no_remedy),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
