/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token list: prints the tokens that the caller's identity may see. An application with
 * the same identity sees them as its PKCS#11 slots. Main thread.
 */
#include "cli/cluster.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/log.h"

#include <inttypes.h>

static const struct cli_column columns[] = {
    {"SLOT", "slot"},
    {"LABEL", "label"},
    {"SERIAL", "serial"},
    {"OBJECTS", "objects"},
    {"USER PIN", "user_pin"},
    {"SO PIN", "so_pin"},
    {"INSTANCE", "instance"},
    {"CONSISTENCY", "consistency"},
    {0},
};

static const char *pin_state(uint64_t flags, CK_FLAGS locked, CK_FLAGS final_try, CK_FLAGS low)
{
    if (flags & locked)
        return "locked";
    if (flags & final_try)
        return "one try left";
    return flags & low ? "failed attempts" : "set";
}

static void add_row(struct cli_table *table, const Kmw__TokenInfo *token)
{
    const char *so_pin =
        pin_state(token->flags, CKF_SO_PIN_LOCKED, CKF_SO_PIN_FINAL_TRY, CKF_SO_PIN_COUNT_LOW);
    const char *user_pin = pin_state(token->flags, CKF_USER_PIN_LOCKED, CKF_USER_PIN_FINAL_TRY,
                                     CKF_USER_PIN_COUNT_LOW);

    cli_table_number(table, token->slot);
    cli_table_cell(table, "%s", token->label);
    cli_table_cell(table, "%s", token->serial);
    cli_table_number(table, token->objects);
    cli_table_cell(table, "%s", token->flags & CKF_USER_PIN_INITIALIZED ? user_pin : "not set");
    cli_table_cell(table, "%s", so_pin);
    cli_table_number(table, token->instance);
    cli_table_cell(table, "%s", token->is_strict ? "strict" : "lease");
}

static void print_json(const Kmw__TokenListReply *list, struct cli_table *table)
{
    json_t *slot = list->free_slot != 0 ? json_integer((json_int_t)list->free_slot) : json_null();

    cli_json_print(json_pack("{s:o, s:O}", "free_slot", slot, "tokens", cli_table_get_json(table)));
}

static void print_text(const Kmw__TokenListReply *list, struct cli_table *table)
{
    if (list->n_tokens > 0)
        cli_table_print(table);
    else
        puts("no tokens are visible to this identity");

    if (list->free_slot != 0)
        printf("\nThis identity may create a token in slot %" PRIu64
               " (C_InitToken, or pkcs11-tool --init-token --slot %" PRIu64 ").\n",
               list->free_slot, list->free_slot);
}

enum cli_exit cli_token_list(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned timeout_s = 0;
    bool is_json = false;
    const struct km_option options[] = {
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        CLI_JSON_OPTION(&is_json),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "INSTANCE increases each time the token is initialized (C_InitToken). `keymoot token set` "
        "changes CONSISTENCY.",
        "--config client.conf",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_call(client, &request, &reply);
    if (code != CLI_OK)
        goto out;

    if (reply->result_case != KMW__REPLY__RESULT_TOKEN_LIST || !reply->token_list) {
        km_log(KM_LOG_ERROR, "the server's reply is not a token list; check its version");
        code = CLI_FAILED;
        goto out;
    }

    struct cli_table *table = cli_table_new("tokens", columns, is_json);
    for (size_t i = 0; i < reply->token_list->n_tokens; i++)
        add_row(table, reply->token_list->tokens[i]);

    if (is_json)
        print_json(reply->token_list, table);
    else
        print_text(reply->token_list, table);
    cli_table_free(table);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
