/* SPDX-License-Identifier: Apache-2.0
 *
 * How libclient treats replies that an honest server does not send.
 */
#include "tests/unit/unit.h"

#include "libclient/call.h"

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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(an_ambiguous_label_yields_no_token),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
