/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token list: prints the tokens that the caller's identity may see. An application with
 * the same identity sees them as its PKCS#11 slots. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/pkcs11/cryptoki.h"

#include <inttypes.h>

static const struct cli_column columns[] = {
    {"SLOT", "slot"},         {"LABEL", "label"},
    {"SERIAL", "serial"},     {"OBJECTS", "objects"},
    {"USER PIN", "user_pin"}, {"SO PIN", "so_pin"},
    {"INSTANCE", "instance"}, {"CONSISTENCY", "consistency"},
    {"OWNER", "owner"},       {0},
};

static const struct cli_column failure_columns[] = {
    {"TOKEN", "token"},   {"IDENTITY", "identity"},
    {"PIN", "pin"},       {"FAILED ATTEMPTS", "failed"},
    {"LOCKED", "locked"}, {0},
};

/* An administrator never tries a PIN, and sees the worst state among the identities that do. */
static uint64_t flags_of(const Kmw__TokenInfo *token)
{
    uint64_t flags = token->flags;

    for (size_t i = 0; i < token->n_pin_failures; i++) {
        const Kmw__PinFailures *failures = token->pin_failures[i];

        if (failures->user_type == CKU_SO)
            flags |= failures->is_locked ? CKF_SO_PIN_LOCKED : CKF_SO_PIN_COUNT_LOW;
        else
            flags |= failures->is_locked ? CKF_USER_PIN_LOCKED : CKF_USER_PIN_COUNT_LOW;
    }

    return flags;
}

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
    uint64_t flags = flags_of(token);
    const char *so_pin =
        pin_state(flags, CKF_SO_PIN_LOCKED, CKF_SO_PIN_FINAL_TRY, CKF_SO_PIN_COUNT_LOW);
    const char *user_pin =
        pin_state(flags, CKF_USER_PIN_LOCKED, CKF_USER_PIN_FINAL_TRY, CKF_USER_PIN_COUNT_LOW);

    cli_table_number(table, token->slot);
    cli_table_cell(table, "%s", token->label);
    cli_table_cell(table, "%s", token->serial);
    cli_table_number(table, token->objects);
    cli_table_cell(table, "%s", token->flags & CKF_USER_PIN_INITIALIZED ? user_pin : "not set");
    cli_table_cell(table, "%s", so_pin);
    cli_table_number(table, token->instance);
    cli_table_cell(table, "%s", token->is_strict ? "strict" : "lease");
    cli_table_cell(table, "%s", token->owner);
}

static void add_failure_rows(struct cli_table *table, const Kmw__TokenInfo *token)
{
    for (size_t i = 0; i < token->n_pin_failures; i++) {
        const Kmw__PinFailures *failures = token->pin_failures[i];

        cli_table_cell(table, "%s", token->label);
        cli_table_cell(table, "%s", failures->identity);
        cli_table_cell(table, "%s", failures->user_type == CKU_SO ? "so" : "user");
        cli_table_number(table, failures->failed);
        cli_table_bool(table, failures->is_locked);
    }
}

static void print_text(const Kmw__TokenListReply *list, struct cli_table *tokens,
                       struct cli_table *failures)
{
    size_t n_failures = 0;

    for (size_t i = 0; i < list->n_tokens; i++)
        n_failures += list->tokens[i]->n_pin_failures;

    if (list->n_tokens > 0)
        cli_table_print(tokens);
    else
        puts("no tokens are visible to this identity");

    if (n_failures > 0) {
        putchar('\n');
        cli_table_print(failures);
        puts("\nAn officer can clear failed attempts with `keymoot token unlock`.");
    }

    if (list->free_slot != 0)
        km_print(stdout,
                 "\nThis identity may create a token in slot %" PRIu64
                 " (C_InitToken, or pkcs11-tool --init-token --slot %" PRIu64 ").\n",
                 list->free_slot, list->free_slot);
}

enum cli_exit cli_token_list(void)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;

    cli_parse(NULL /* options */,
              "INSTANCE increases each time the token is initialized (C_InitToken). `keymoot token "
              "set` changes CONSISTENCY. Administrators also see each token's owner, and the "
              "identities that have entered wrong PINs or are locked out.",
              "--config client.conf");
    const Kmw__TokenListReply *list = cluster_call_or_exit(&body.base)->token_list;

    struct cli_table *tokens = cli_table_new("tokens", columns, cli_options.is_json);
    struct cli_table *failures =
        cli_table_new("pin_failures", failure_columns, cli_options.is_json);

    cli_table_set_optional(tokens, "SERIAL,INSTANCE,SLOT,CONSISTENCY");

    for (size_t i = 0; i < list->n_tokens; i++) {
        add_row(tokens, list->tokens[i]);
        add_failure_rows(failures, list->tokens[i]);
    }

    if (cli_options.is_json) {
        json_t *slot =
            list->free_slot != 0 ? json_integer((json_int_t)list->free_slot) : json_null();

        cli_json_print(json_pack("{s:o}", "free_slot", slot));
        cli_table_print(tokens);
        cli_table_print(failures);
    } else {
        print_text(list, tokens, failures);
    }

    cli_table_free(tokens);
    cli_table_free(failures);

    return CLI_OK;
}
