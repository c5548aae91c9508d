/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot status, which works with a certificate of any role. Main thread.
 */
#include "cli/client/login.h"

#include "common/program/command/pin.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"

static const struct cli_column columns[] = {
    {"SERVER", "name"}, {"ZONE", "zone"},       {"ADDRESS", "address"},
    {"UP", "up"},       {"SERVING", "serving"}, {0},
};

/* Sends no request, so that it also works during an outage. */
static enum cli_exit read_identity(struct km_identity *ret)
{
    KM_CLEANUP(cluster_free_client)
    struct km_client *client =
        cluster_open_server(cli_options.config, &(struct km_client_server){0}, 1 /* timeout_ms */,
                            true /* is_pinned */);
    if (!client)
        return CLI_CONF;

    struct km_tls *tls = km_client_tls(client);
    km_check_allocation(tls != NULL);
    *ret = *km_tls_self(tls);

    km_tls_unref(tls);
    return CLI_OK;
}

static void print_caller(const struct km_identity *self)
{
    const char *pin_file = login_pin_file(cli_options.pin_file);
    char expiry[KM_TIME_SIZE];
    const struct {
        const char *heading;
        const char *json_name;
        const char *value;
    } fields[] = {
        {"Identity:", "identity", self->who},
        {"Workload:", "workload", self->is_workload ? self->workload.description : NULL},
        {"Issuer:", "issuer", self->is_workload ? self->workload.issuer : NULL},
        {"Cluster:", "cluster", self->cluster},
        {"Expires:", "expires", km_format_time((uint64_t)self->not_after * 1000, expiry)},
        {"Context:", "context", cli_options.context},
        {"Config:", "config", cluster_find_config(cli_options.config)},
        {"Token:", "token", cli_options.token},
        {"PIN file:", "pin_file", pin_file ? pin_source_name(pin_file) : NULL},
    };

    for (size_t i = 0; i < KM_COUNT(fields); i++) {
        if (cli_options.is_json)
            cli_json_print(json_pack("{s:o?}", fields[i].json_name, json_string(fields[i].value)));
        else if (fields[i].value)
            printf("%-10s%s\n", fields[i].heading, fields[i].value);
    }
}

/* Asks `server` about itself. Returns true if it accepts key operations. */
static bool add_server(struct cli_table *table, const Kmw__Server *server)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    bool is_up = cluster_try_call_server(server, &request, &reply, NULL) == CLI_OK;
    bool is_serving = is_up && reply->server_list->is_serving;

    cli_table_cell(table, "%s", server->name);
    cli_table_cell(table, "%s", server->zone);
    cli_table_cell(table, "%s", server->address);
    cli_table_bool(table, is_up);
    cli_table_bool(table, is_serving);
    return is_serving;
}

enum cli_exit cli_status(void)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_identity self = {0};
    bool is_serving = false;

    cli_parse(NULL /* options */,
              "The identity, cluster and token in use come first, also during an outage. The exit "
              "status is 3 if no server serves keys to this machine. Administrators get more from "
              "`keymoot cluster status`.",
              "--json");

    cli_exit_on_failure(read_identity(&self));
    print_caller(&self);
    fflush(stdout);

    /* Only a server with a lease lists the members. Listing the tokens fails over to one. */
    KM_TRY(cluster_list_tokens(cluster_connect(), NULL));
    KM_TRY(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply));

    struct cli_table *table = cli_table_new("servers", columns, cli_options.is_json);
    for (size_t i = 0; i < reply->server_list->n_servers; i++)
        is_serving |= add_server(table, reply->server_list->servers[i]);

    if (!cli_options.is_json)
        putchar('\n');
    cli_table_print(table);
    cli_table_free(table);
    if (!is_serving)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "found no server that serves" KM_REMEDY "run `keymoot doctor`");
    return CLI_OK;
}
