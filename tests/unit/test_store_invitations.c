/* SPDX-License-Identifier: Apache-2.0
 *
 * The store settles what servers can only check before their commands are ordered.
 */
#include "tests/unit/store_fixture.h"

static char invited[] = "operator/new";

static uint64_t apply_as(struct fixture *f, char *who, uint8_t key, Kml__Command command)
{
    Kml__Credential actor = KML__CREDENTIAL__INIT;

    actor.who = who;
    actor.key = hash_data(key);
    actor.is_enrolled = who == invited;
    command.actor = &actor;
    return rv_of(apply(f, &command, (struct requester){}));
}

static uint64_t invite(struct fixture *f, uint8_t key)
{
    Kml__IdentityInvite body = KML__IDENTITY_INVITE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.who = invited;
    body.key = hash_data(key);
    body.valid_s = 60;
    command.body_case = KML__COMMAND__BODY_IDENTITY_INVITE;
    command.identity_invite = &body;
    return apply_as(f, (char[]){"officer/ana"}, 1, command);
}

static uint64_t claim(struct fixture *f, uint8_t invitation, uint8_t claim_hash)
{
    Kml__IdentityEnroll body = KML__IDENTITY_ENROLL__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.key = hash_data(claim_hash);
    command.body_case = KML__COMMAND__BODY_IDENTITY_ENROLL;
    command.identity_enroll = &body;
    return apply_as(f, invited, invitation, command);
}

static void a_claimed_invitation_is_not_replaced(void **state)
{
    assert_int_equal(invite(*state, 2), CKR_OK);
    assert_int_equal(claim(*state, 2, 9), CKR_OK);

    assert_int_equal(invite(*state, 3), CKR_ACTION_PROHIBITED);
    assert_int_equal(claim(*state, 2, 9), CKR_OK);
    assert_int_not_equal(claim(*state, 3, 8), CKR_OK);
}

static void a_replaced_invitation_is_not_claimed(void **state)
{
    assert_int_equal(invite(*state, 2), CKR_OK);
    assert_int_equal(invite(*state, 3), CKR_OK);

    assert_int_not_equal(claim(*state, 2, 9), CKR_OK);
    assert_int_equal(claim(*state, 3, 8), CKR_OK);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_claimed_invitation_is_not_replaced),
        TEST(a_replaced_invitation_is_not_claimed),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
