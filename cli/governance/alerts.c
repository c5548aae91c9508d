/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot alerts list and clear: lists and clears the alerts that the policy's rules have
 * raised. Main thread.
 */
#include "cli/client/cluster.h"

#include "common/util/hex.h"

#include <stdlib.h>

static const struct cli_column columns[] = {
    {"ID", "id"},           {"RULE", "rule"},
    {"KIND", "kind"},       {"IDENTITY", "identity"},
    {"BLOCKED", "blocked"}, {"COUNT", "count"},
    {"FIRST", "first"},     {"LAST", "last"},
    {"SOURCE", "source"},   {"TOKEN", "token"},
    {"KEY", "key_label"},   {NULL, "key"},
    {NULL, "operation"},    {0},
};

static int compare_ids(const void *a, const void *b)
{
    uint64_t first = (*(Kmw__Alert *const *)a)->id;
    uint64_t second = (*(Kmw__Alert *const *)b)->id;

    return (first > second) - (first < second);
}

static void add_row(struct cli_table *table, const Kmw__Alert *alert)
{
    char key[KM_HEX_SIZE(16)];

    cli_table_number(table, (json_int_t)alert->id);
    cli_table_cell(table, "%s", alert->rule);
    cli_table_cell(table, "%s", alert->kind);
    cli_table_cell(table, "%s", alert->who);
    cli_table_bool(table, alert->blocks);
    cli_table_number(table, (json_int_t)alert->count);
    cli_table_time(table, alert->first_ms);
    cli_table_time(table, alert->last_ms);
    cli_table_cell(table, "%s", alert->source);
    cli_table_cell(table, "%s", alert->token);
    cli_table_cell(table, "%s", alert->key_label);

    cli_table_cell(table, "%s", km_hex_encode(alert->key.data, alert->key.len, key, sizeof(key)));
    cli_table_cell(table, "%s", alert->operation);
}

enum cli_exit cli_alerts(void)
{
    Kmw__AlertList body = KMW__ALERT_LIST__INIT;

    cli_parse(NULL /* options */,
              "The rules are in the `alerts` section of the policy. There is one alert for each "
              "rule and identity; SOURCE, TOKEN and KEY describe its last event. It stays open "
              "until an officer runs `keymoot alerts clear ID`.",
              "--context prod-auditor");

    Kmw__AlertListReply *list = cluster_call_or_exit(&body.base)->alert_list;
    if (list->n_alerts == 0 && !cli_options.is_json) {
        puts("no open alerts");
        return CLI_OK;
    }

    if (list->n_alerts > 1)
        qsort(list->alerts, list->n_alerts, sizeof(*list->alerts), compare_ids);

    struct cli_table *table = cli_table_new("alerts", columns, cli_options.is_json);

    cli_table_set_optional(table, "FIRST,KEY,TOKEN,SOURCE,KIND");
    for (size_t i = 0; i < list->n_alerts; i++)
        add_row(table, list->alerts[i]);

    cli_table_print(table);
    cli_table_free(table);
    return CLI_OK;
}

enum cli_exit cli_alerts_clear(void)
{
    unsigned id = 0;
    const struct km_option options[] = {
        {NULL, KM_OPT_NUMBER, &id, "ID", .help = "the alert's id, as in `keymoot alerts list`",
         .is_required = true, .min = 1, .max = UINT_MAX},
        {0},
    };
    Kmw__AlertClear clear = KMW__ALERT_CLEAR__INIT;

    cli_parse(options,
              "The command requires an officer certificate. If the alert blocks its identity, that "
              "block ends. If the certificate may be stolen, run `keymoot identity revoke` first.",
              "3 --context prod-officer");
    clear.id = id;

    bool is_unchanged = cluster_change_or_exit(NULL /* token */, &clear.base)->is_unchanged;
    km_result_set("id=%u changed=%d", id, !is_unchanged);
    printf("alert %u %s\n", id, is_unchanged ? "is not open" : "was cleared");

    return CLI_OK;
}
