/* SPDX-License-Identifier: Apache-2.0
 *
 * The codes that libclient gives to replies, also to those that an honest server does not send.
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/secret_object.h"
#include "common/program/status.h"
#include "common/util/array.h"
#include "libclient/call.h"

#include <string.h>

static Kmw__Reply next_reply;

/* Stands in for a server. */
enum km_err __wrap_km_client_try_call(struct km_client *client, Kmw__Request *request,
                                      bool is_retryable, Kmw__Reply **ret, struct km_error *error);

enum km_err __wrap_km_client_try_call(struct km_client *client, Kmw__Request *request,
                                      bool is_retryable, Kmw__Reply **ret, struct km_error *error)
{
    (void)client;
    (void)request;
    (void)is_retryable;
    (void)error;

    *ret = km_message_dup(&next_reply.base);
    return KM_OK;
}

static void an_ambiguous_label_yields_no_token(void **state)
{
    Kmw__TokenInfo twin = KMW__TOKEN_INFO__INIT;
    Kmw__TokenListReply list = KMW__TOKEN_LIST_REPLY__INIT;
    Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    struct km_error error = {0};

    (void)state;
    twin.label = (char *)"twin";
    twin.id = km_bytes("0123456789abcdef", TOKEN_ID_LEN);
    list.tokens = (Kmw__TokenInfo *[]){&twin, &twin};
    list.n_tokens = 2;
    kmw__reply__init(&next_reply);
    km_message_select(&next_reply.base, &list.base);

    assert_int_equal(call_find_token(NULL, "twin", &reply, &token, &error), KM_ERR_REFUSED);
    assert_null(reply);
    assert_null(token);
}

static void a_reply_without_the_wrapped_key_is_malformed(void **state)
{
    Kmw__KeyWrap body = KMW__KEY_WRAP__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    (void)state;
    kmw__reply__init(&next_reply);

    assert_int_equal(cluster_try_call(NULL, &request, NULL, &error), KM_ERR_PROTO);
    assert_string_equal(error.cause, "the server's reply is malformed");
}

static enum km_err refuse_with(Kmw__Reply__Failure failure, CK_RV rv)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    kmw__reply__init(&next_reply);
    next_reply.failure = failure;
    next_reply.rv = rv;
    return cluster_try_call(NULL, &request, NULL, NULL);
}

static void the_kind_of_a_refusal_alone_decides_its_exit_status(void **state)
{
    static const enum cli_exit statuses[] = {
        [KMW__REPLY__FAILURE__OTHER] = CLI_REFUSED,
        [KMW__REPLY__FAILURE__NOT_FOUND] = CLI_NOT_FOUND,
        [KMW__REPLY__FAILURE__CONFLICT] = CLI_CONFLICT,
        [KMW__REPLY__FAILURE__DENIED] = CLI_DENIED,
        [KMW__REPLY__FAILURE__WRONG_PIN] = CLI_WRONG_PIN,
        [KMW__REPLY__FAILURE__PENDING] = CLI_PENDING,
        CLI_REFUSED, /* a kind from a later release */
    };
    static const CK_RV rvs[] = {CKR_ACTION_PROHIBITED, CKR_ARGUMENTS_BAD, CKR_FUNCTION_FAILED,
                                CKR_KEY_HANDLE_INVALID, CKR_TOKEN_NOT_PRESENT};

    (void)state;
    for (unsigned kind = 0; kind < KM_COUNT(statuses); kind++) {
        for (size_t i = 0; i < KM_COUNT(rvs); i++) {
            enum km_err err = refuse_with(kind, rvs[i]);

            assert_int_equal(cli_status_of(err), statuses[kind]);
            assert_true(cluster_is_refusal(err));
        }

        assert_int_equal(cli_status_of(refuse_with(kind, CKR_DEVICE_ERROR)), CLI_UNREACHABLE);
    }
}

/* The agent would report a missing secret, a failed check-and-set or a final denial. */
static void a_refusal_is_not_mistaken_for_another_of_its_kind(void **state)
{
    static const struct {
        Kmw__Reply__Failure failure;
        CK_RV rv;
        enum km_err err;
    } rows[] = {
        {KMW__REPLY__FAILURE__NOT_FOUND, CKR_OBJECT_HANDLE_INVALID, KM_ERR_NOT_FOUND},
        {KMW__REPLY__FAILURE__NOT_FOUND, CKR_TOKEN_NOT_PRESENT, KM_ERR_NO_TOKEN},
        {KMW__REPLY__FAILURE__CONFLICT, CKR_KEYMOOT_VERSION_MISMATCH, KM_ERR_EXISTS},
        {KMW__REPLY__FAILURE__CONFLICT, CKR_ACTION_PROHIBITED, KM_ERR_NAME_TAKEN},
        {KMW__REPLY__FAILURE__DENIED, CKR_KEY_FUNCTION_NOT_PERMITTED, KM_ERR_DENIED},
        {KMW__REPLY__FAILURE__DENIED, CKR_KEY_SIZE_RANGE, KM_ERR_ALGORITHM},
        {KMW__REPLY__FAILURE__DENIED, CKR_FUNCTION_FAILED /* a rate limit */, KM_ERR_NO_ACCESS},
    };

    (void)state;
    for (size_t i = 0; i < KM_COUNT(rows); i++)
        assert_int_equal(refuse_with(rows[i].failure, rows[i].rv), rows[i].err);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(an_ambiguous_label_yields_no_token),
        cmocka_unit_test(a_reply_without_the_wrapped_key_is_malformed),
        cmocka_unit_test(the_kind_of_a_refusal_alone_decides_its_exit_status),
        cmocka_unit_test(a_refusal_is_not_mistaken_for_another_of_its_kind),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
