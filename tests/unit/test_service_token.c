/* SPDX-License-Identifier: Apache-2.0
 *
 * Request validation, tokens and PINs: each success and each refusal, over a real replica.
 */
#include "tests/unit/server_fixture.h"

#include "server/service/state/state_private.h"

#include <time.h>

static struct caller app;
static struct caller friend;
static struct caller outsider;
static struct caller ops;

static int setup(void **state)
{
    int rc = fixture_setup(state);

    fixture_apply_test_policy();
    caller_init(&app, "client/app");
    caller_init(&friend, "client/friend");
    caller_init(&outsider, "client/outsider");
    caller_init(&ops, "operator/ops");
    return rc;
}

static size_t tokens_of(struct caller *caller, uint64_t *ret_free)
{
    Kmw__Reply *reply = send_request(caller, req_token_list(), false);

    assert_int_equal(reply->rv, CKR_OK);
    size_t n = reply->token_list->n_tokens;
    *ret_free = reply->token_list->free_slot;
    kmw__reply__free_unpacked(reply, NULL);
    return n;
}

static uint64_t flags_of(struct caller *caller, const uint8_t token[16])
{
    uint64_t flags = 0;
    Kmw__Reply *reply = send_request(caller, req_token_list(), false);

    for (size_t i = 0; i < reply->token_list->n_tokens; i++)
        if (!memcmp(reply->token_list->tokens[i]->id.data, token, 16))
            flags = reply->token_list->tokens[i]->flags;
    kmw__reply__free_unpacked(reply, NULL);
    return flags;
}

static void malformed_and_unknown_requests_are_refused(void **state)
{
    (void)state;
    Kmw__Request request = KMW__REQUEST__INIT;
    uint8_t packed[256];
    assert_int_equal(rv_of(send_bytes(&app, (const uint8_t *)"\xff\xff\xff", 3)), CKR_DEVICE_ERROR);
    assert_int_equal(rv_of(send_bytes(&app, NULL, 0)), CKR_FUNCTION_NOT_SUPPORTED); /* version 0 */
    request.version = KM_WIRE_VERSION;
    assert_int_equal(rv_of(send_bytes(&app, packed, kmw__request__pack(&request, packed))),
                     CKR_FUNCTION_NOT_SUPPORTED);

    Kmw__Request *list = req_token_list();
    list->version = 99;
    assert_int_equal(rv_of(send_bytes(&app, packed, kmw__request__pack(list, packed))),
                     CKR_FUNCTION_NOT_SUPPORTED);
}

static void the_token_list_has_the_supported_mechanisms(void **state)
{
    (void)state;
    bool has_gcm = false;
    bool has_digest = false;
    Kmw__Reply *reply = send_request(&app, req_token_list(), false);

    assert_int_equal(reply->rv, CKR_OK);
    assert_true(reply->token_list->n_mechanisms > 20);

    for (size_t i = 0; i < reply->token_list->n_mechanisms; i++) {
        const Kmw__MechanismInfo *info = reply->token_list->mechanisms[i];
        const struct km_mech *mech = km_mech(info->type);
        assert_non_null(mech);
        assert_int_equal(info->flags, mech->flags & ~(mech->digest == CKM_SHA_1 ? CKF_SIGN : 0));
        has_digest |= info->type == CKM_SHA256;
        if (info->type != CKM_AES_GCM)
            continue;

        has_gcm = true;
        assert_int_equal(info->min, 16);
        assert_int_equal(info->max, 32);
    }

    assert_true(has_gcm && !has_digest);
    kmw__reply__free_unpacked(reply, NULL);
}

static void expired_certificates_and_wrong_roles_are_refused(void **state)
{
    (void)state;
    Kmw__Request status = KMW__REQUEST__INIT;
    Kmw__ClusterStatus body = KMW__CLUSTER_STATUS__INIT;
    struct caller late = app;

    late.identity.not_after = (long long)time(NULL) - 1;
    EXPECT_RV(&late, req_token_list(), false, CKR_DEVICE_ERROR);
    strcpy(late.identity.cluster, "other");
    late.identity.not_after = 0;
    EXPECT_RV(&late, req_token_list(), false, CKR_DEVICE_ERROR);
    status.op_case = KMW__REQUEST__OP_CLUSTER_STATUS;
    status.cluster_status = &body;
    EXPECT_RV(&app, &status, false, CKR_FUNCTION_REJECTED);
    EXPECT_RV(&ops, &status, false, CKR_OK);
    EXPECT_RV(&ops, req_pin_init(USER_PIN), true, CKR_FUNCTION_REJECTED);
}

static void an_index_beyond_the_leaders_log_is_reset(void **state)
{
    (void)state;
    Kmw__Request *request = req_token_list();
    request->min_index = km_store_index(fixture_store) + 1000000;

    Kmw__Reply *reply = send_request(&app, request, false);
    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__ANSWER);
    assert_true(reply->resets_index);
    kmw__reply__free_unpacked(reply, NULL);
}

static void a_token_is_visible_only_to_permitted_identities(void **state)
{
    (void)state;
    uint64_t free_slot;
    size_t before = tokens_of(&ops, &free_slot);
    assert_int_equal(free_slot, 0);
    make_token(&app, "shared");
    memcpy(friend.token, app.token, 16);
    memcpy(outsider.token, app.token, 16);
    assert_int_equal(tokens_of(&ops, &free_slot), before + 1);
    assert_int_equal(tokens_of(&friend, &free_slot), 1);
    assert_int_equal(free_slot, 0);
    assert_int_equal(tokens_of(&outsider, &free_slot), 0);
    assert_true(tokens_of(&app, &free_slot) > 0 && free_slot == km_store_free_slot(fixture_store));
    assert_int_equal(login(&friend, CKU_USER, USER_PIN), CKR_OK);
    assert_int_equal(login(&outsider, CKU_USER, USER_PIN), CKR_TOKEN_NOT_PRESENT);
    EXPECT_RV(&outsider, req_token_init(free_slot, SO_PIN, "mine"), true, CKR_ARGUMENTS_BAD);
    EXPECT_RV(&app, req_token_init(free_slot + 1, SO_PIN, "mine"), true, CKR_SLOT_ID_INVALID);
    EXPECT_RV(&app, req_token_init(free_slot, "abc", "mine"), true, CKR_PIN_LEN_RANGE);
    EXPECT_RV(&app, req_token_init(free_slot, SO_PIN, "a label of more than thirty-two bytes"),
              true, CKR_ARGUMENTS_BAD);
}

static uint64_t slot_of(const uint8_t token[16])
{
    struct km_token t;
    assert_true(km_store_token(fixture_store, token, &t));
    return t.slot;
}

static void reinitializing_a_token_needs_its_so_pin(void **state)
{
    (void)state;
    make_token(&app, "wiped");
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    kmw__reply__free_unpacked(make_pair(&app, "k"), NULL);

    uint64_t slot = slot_of(app.token);
    EXPECT_RV(&app, req_token_init(slot, "wrong pin", "wiped"), true, CKR_PIN_INCORRECT);
    assert_int_equal(count_objects(&app), 2);
    EXPECT_RV(&outsider, req_token_init(slot, SO_PIN, "wiped"), true, CKR_SLOT_ID_INVALID);

    Kmw__Reply *reply = send_request(&app, req_token_init(slot, SO_PIN, "wiped2"), true);
    assert_int_equal(reply->rv, CKR_OK);
    assert_int_equal(reply->token_init->token->instance, 2);
    assert_memory_equal(reply->token_init->token->id.data, app.token, 16);
    kmw__reply__free_unpacked(reply, NULL);

    /* Reinitializing the token invalidated the ticket. */
    EXPECT_RV(&app, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);
    logout(&app);
    assert_int_equal(count_objects(&app), 0);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_USER_PIN_NOT_INITIALIZED);
    assert_int_equal(login(&app, CKU_SO, SO_PIN), CKR_OK);
    EXPECT_RV(&app, req_pin_init("new user pin"), true, CKR_OK);
    assert_int_equal(login(&app, CKU_USER, "new user pin"), CKR_OK);
}

static void only_the_SO_sets_the_users_first_pin(void **state)
{
    (void)state;
    make_token(&app, "pins");
    logout(&app);
    EXPECT_RV(&app, req_pin_init("abcdef"), true, CKR_USER_NOT_LOGGED_IN);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    EXPECT_RV(&app, req_pin_init("abcdef"), true, CKR_USER_NOT_LOGGED_IN);
    assert_int_equal(login(&app, CKU_SO, SO_PIN), CKR_OK);
    EXPECT_RV(&app, req_pin_init("abc"), true, CKR_PIN_LEN_RANGE);
    EXPECT_RV(&app, req_pin_init("abcdef"), true, CKR_OK);
    assert_int_equal(login(&app, CKU_CONTEXT_SPECIFIC, "abcdef"), CKR_USER_TYPE_INVALID);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_PIN_INCORRECT);
    assert_int_equal(login(&app, CKU_USER, "abcdef"), CKR_OK);
}

static uint32_t failed(struct caller *caller)
{
    uint8_t last[16];
    return km_store_pin_failed(fixture_store, caller->token, CKU_USER, caller->identity.uri, last);
}

static void each_distinct_wrong_pin_counts_once(void **state)
{
    (void)state;
    make_token(&app, "attempts");
    memcpy(friend.token, app.token, 16);
    assert_int_equal(login(&app, CKU_USER, "wrong 1"), CKR_PIN_INCORRECT);
    assert_int_equal(rv_of(resend_request(&app)), CKR_PIN_INCORRECT);
    assert_int_equal(failed(&app), 1);

    /* A different guess counts. */
    assert_int_equal(login(&app, CKU_USER, "wrong 2"), CKR_PIN_INCORRECT);
    assert_int_equal(failed(&app), 2);
    assert_true(flags_of(&app, app.token) & CKF_USER_PIN_COUNT_LOW);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    assert_int_equal(failed(&app), 0);

    for (unsigned i = 0; i < KM_PIN_TRIES - 1; i++) {
        char guess[32];

        snprintf(guess, sizeof(guess), "guess %u", i);
        assert_int_equal(login(&app, CKU_USER, guess), CKR_PIN_INCORRECT);
        assert_int_equal(login(&app, CKU_USER, "guess 0"), CKR_PIN_INCORRECT);
    }
    assert_true(flags_of(&app, app.token) & CKF_USER_PIN_FINAL_TRY);
    assert_int_equal(login(&app, CKU_USER, "wrong"), CKR_PIN_LOCKED);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_PIN_LOCKED);
    assert_true(flags_of(&app, app.token) & CKF_USER_PIN_LOCKED);

    /* Only that identity is locked out, not the token. */
    assert_int_equal(login(&friend, CKU_USER, USER_PIN), CKR_OK);
    assert_int_equal(login(&app, CKU_SO, SO_PIN), CKR_OK);
    EXPECT_RV(&app, req_pin_init("unlocked"), true, CKR_OK);
    assert_int_equal(login(&app, CKU_USER, "unlocked"), CKR_OK);

    /* This ticket is from before the PIN change. */
    EXPECT_RV(&friend, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);
}

static void a_ticket_is_valid_for_one_identity_and_one_token(void **state)
{
    (void)state;
    uint8_t other[16];
    make_token(&app, "other");
    memcpy(other, app.token, 16);
    make_token(&app, "tickets");
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);

    struct caller thief = friend;
    struct caller forger = app;
    struct caller wrong_token = app;

    memcpy(thief.token, app.token, 16);
    thief.ticket_len = app.ticket_len;
    memcpy(thief.ticket, app.ticket, thief.ticket_len);
    EXPECT_RV(&thief, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);

    for (size_t i = 0; i < app.ticket_len; i += 7) {
        forger.ticket[i] ^= 1;
        EXPECT_RV(&forger, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);
        forger.ticket[i] ^= 1;
    }

    memcpy(wrong_token.token, other, 16);
    EXPECT_RV(&wrong_token, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);
    EXPECT_RV(&app, req_find(t_new()), false, CKR_OK);
}

static void a_verified_ticket_needs_no_mac(void **state)
{
    (void)state;
    uint64_t version = km_store_cluster_version(fixture_store);
    make_token(&app, "cached");
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    EXPECT_RV(&app, req_find(t_new()), false, CKR_OK);

    fixture_fails_macs = true;
    Kmw__Reply *reply = send_request(&app, req_find(t_new()), false);
    fixture_fails_macs = false;

    if (version == km_store_cluster_version(fixture_store)) /* a change empties the cache */
        assert_true(reply->verdict == KMW__REPLY__VERDICT__ANSWER && reply->rv == CKR_OK);
    kmw__reply__free_unpacked(reply, NULL);
}

static void changing_the_pin_keeps_the_callers_login(void **state)
{
    (void)state;
    make_token(&app, "new pin");
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    EXPECT_RV(&app, req_pin_set(CKU_USER, "wrong", "next pin"), true, CKR_PIN_INCORRECT);
    assert_int_equal(failed(&app), 1);
    EXPECT_RV(&app, req_pin_set(CKU_USER, USER_PIN, "abc"), true, CKR_PIN_LEN_RANGE);
    EXPECT_RV(&app, req_pin_set(CKU_CONTEXT_SPECIFIC, USER_PIN, "next pin"), true,
              CKR_USER_TYPE_INVALID);

    Kmw__Reply *reply = send_request(&app, req_pin_set(CKU_USER, USER_PIN, "next pin"), true);
    assert_int_equal(reply->rv, CKR_OK);
    assert_int_equal(reply->result_case, KMW__REPLY__RESULT_LOGIN);

    struct caller old = app;
    app.ticket_len = reply->login->ticket.len;
    memcpy(app.ticket, reply->login->ticket.data, app.ticket_len);
    kmw__reply__free_unpacked(reply, NULL);
    EXPECT_RV(&app, req_find(t_new()), false, CKR_OK);
    EXPECT_RV(&old, req_find(t_new()), false, CKR_USER_NOT_LOGGED_IN);
    EXPECT_RV(&app, req_pin_set(CKU_SO, SO_PIN, "next so pin"), true, CKR_OK);
    assert_int_equal(login(&app, CKU_SO, SO_PIN), CKR_PIN_INCORRECT);
    assert_int_equal(login(&app, CKU_SO, "next so pin"), CKR_OK);
}

/* A hedged or retried login that arrives after the PIN has changed. */
static void a_late_login_is_not_compared_with_the_new_pin(void **state)
{
    (void)state;
    struct km_token token;
    make_token(&app, "late");
    assert_true(km_store_token(fixture_store, app.token, &token));
    app.user_pin = token.user_generation;
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);

    struct caller late = app;
    EXPECT_RV(&app, req_pin_set(CKU_USER, USER_PIN, "next pin"), true, CKR_OK);
    assert_int_equal(login(&late, CKU_USER, USER_PIN), CKR_PIN_EXPIRED);

    /* The reply does not reveal whether the new PIN was guessed. */
    assert_int_equal(login(&late, CKU_USER, "next pin"), CKR_PIN_EXPIRED);
    assert_int_equal(failed(&app), 0);
    app.user_pin++;
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_PIN_INCORRECT);
    assert_int_equal(failed(&app), 1);
    assert_int_equal(login(&app, CKU_USER, "next pin"), CKR_OK);
    app.user_pin = 0;
}

static void a_label_cannot_be_taken_over(void **state)
{
    struct caller holder;

    (void)state;

    caller_init(&holder, "client/holder");
    make_token(&app, "taken");

    uint64_t own_slot = slot_of(app.token);
    uint64_t free_slot = km_store_free_slot(fixture_store);

    EXPECT_RV(&app, req_token_init(free_slot, SO_PIN, "taken "), true, CKR_ARGUMENTS_BAD);
    EXPECT_RV(&app, req_token_init(free_slot, SO_PIN, "reserved "), true, CKR_ARGUMENTS_BAD);
    EXPECT_RV(&app, req_token_init(own_slot, SO_PIN, "reserved"), true, CKR_ARGUMENTS_BAD);
    EXPECT_RV(&holder, req_token_init(free_slot, SO_PIN, "unreserved"), true, CKR_ARGUMENTS_BAD);
    EXPECT_RV(&holder, req_token_init(free_slot, SO_PIN, "reserved"), true, CKR_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(malformed_and_unknown_requests_are_refused),
        cmocka_unit_test(the_token_list_has_the_supported_mechanisms),
        cmocka_unit_test(expired_certificates_and_wrong_roles_are_refused),
        cmocka_unit_test(an_index_beyond_the_leaders_log_is_reset),
        cmocka_unit_test(a_token_is_visible_only_to_permitted_identities),
        cmocka_unit_test(reinitializing_a_token_needs_its_so_pin),
        cmocka_unit_test(only_the_SO_sets_the_users_first_pin),
        cmocka_unit_test(each_distinct_wrong_pin_counts_once),
        cmocka_unit_test(a_ticket_is_valid_for_one_identity_and_one_token),
        cmocka_unit_test(changing_the_pin_keeps_the_callers_login),
        cmocka_unit_test(a_verified_ticket_needs_no_mac),
        cmocka_unit_test(a_late_login_is_not_compared_with_the_new_pin),
        cmocka_unit_test(a_label_cannot_be_taken_over),
    };

    return cmocka_run_group_tests(tests, setup, fixture_teardown);
}
