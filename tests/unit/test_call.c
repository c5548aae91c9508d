/* SPDX-License-Identifier: Apache-2.0
 *
 * How libclient treats replies that an honest server does not send.
 */
#include "tests/unit/unit.h"

#include "libclient/call.h"

#include <string.h>

static enum cli_exit list_twins(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                                struct km_error *error)
{
    Kmw__TokenInfo token = KMW__TOKEN_INFO__INIT;
    Kmw__TokenListReply list = KMW__TOKEN_LIST_REPLY__INIT;
    Kmw__Reply reply = KMW__REPLY__INIT;
    uint8_t packed[256];

    (void)client;
    (void)request;
    (void)error;

    token.label = (char *)"twin";
    token.id = km_bytes("0123456789abcdef", TOKEN_ID_LEN);
    list.tokens = (Kmw__TokenInfo *[]){&token, &token};
    list.n_tokens = 2;
    reply.result_case = KMW__REPLY__RESULT_TOKEN_LIST;
    reply.token_list = &list;

    *ret = kmw__reply__unpack(NULL, kmw__reply__pack(&reply, packed), packed);
    return CLI_OK;
}

static void an_ambiguous_label_yields_no_token(void **state)
{
    Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    struct km_error error = {0};

    (void)state;
    assert_int_equal(call_find_token(list_twins, NULL, "twin", &reply, &token, &error),
                     CLI_REFUSED);
    assert_null(reply);
    assert_null(token);
}

/* Stands in for a server that reports success, but sends no result. */
enum km_err __wrap_km_client_try_call(struct km_client *client, Kmw__Request *request,
                                      bool is_retryable, Kmw__Reply **ret, struct km_error *error);

enum km_err __wrap_km_client_try_call(struct km_client *client, Kmw__Request *request,
                                      bool is_retryable, Kmw__Reply **ret, struct km_error *error)
{
    (void)client;
    (void)request;
    (void)is_retryable;
    (void)error;

    *ret = kmw__reply__unpack(NULL, 0, NULL);
    return KM_OK;
}

static void a_reply_without_the_wrapped_key_is_malformed(void **state)
{
    Kmw__KeyWrap body = KMW__KEY_WRAP__INIT;
    Kmw__Request request = km_request_of(&body.base);
    uint64_t approval = 0;
    struct km_error error = {0};

    (void)state;
    assert_int_equal(call_send(NULL, &request, NULL, NULL, &approval, &error), CLI_FAILED);
    assert_non_null(strstr(error.reason, CLUSTER_MALFORMED_REPLY));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(an_ambiguous_label_yields_no_token),
        cmocka_unit_test(a_reply_without_the_wrapped_key_is_malformed),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
