/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds and reads the configuration, and creates a client as the command's flags say. Main thread.
 */
#include "common/program/client/connect.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/quote.h"

#include <stdlib.h>
#include <string.h>

#define DEFAULT_CONFIG CLI_CONF_DIR "/client.conf"

const char *cluster_find_config(const char *config)
{
    const char *from_environment = getenv("KEYMOOT_CONF");

    if (config)
        return config;
    if (from_environment && from_environment[0] != '\0')
        return from_environment;

    /* No `cluster` command works with an application's certificate. */
    bool prefers_operator =
        strcmp(cli_invocation.command->group, "cluster") == 0 || !km_file_exists(DEFAULT_CONFIG);
    if (prefers_operator && km_file_exists(CLI_OPERATOR_CONF))
        return CLI_OPERATOR_CONF;
    return DEFAULT_CONFIG;
}

enum cli_exit cluster_read_conf(const char *config, struct km_client_conf *ret)
{
    struct km_error error = {0};
    const char *advice = "see `keymoot --help` to set up this machine";

    if (km_client_conf_read(cluster_find_config(config), ret, &error) == KM_OK)
        return CLI_OK;
    if (config && km_file_exists(config))
        return cli_fail(CLI_CONF, &error);

    if (km_file_exists(CLI_CONF_DIR "/server.conf"))
        advice = "check this machine's server with `keymoot doctor`";
    return KM_LOG_FAILURE(CLI_CONF,
                          "%s" KM_REMEDY "name another file with --config or KEYMOOT_CONF, or %s",
                          KM_ERROR_TEXT(&error), advice);
}

enum cli_exit cluster_open_conf(const char *config, struct km_client_conf *conf,
                                struct km_client **ret)
{
    struct km_error error = {0};

    /* A lagging server may lack the second key that makes a label ambiguous. */
    conf->confirms_lookups = !(cli_invocation.command->flags & CLI_ONLY_USES_KEYS);
    conf->fails_fast = cli_invocation.command->flags & CLI_FAILS_FAST;
    if (km_client_new(conf, NULL /* previous */, ret, &error) == KM_OK)
        return CLI_OK;

    if (conf->jwt && km_file_exists(conf->ca))
        km_error_advise(&error, "run `keymoot renew --config %s`",
                        KM_SHELL_WORD(cluster_find_config(config)));

    return cli_fail_in(CLI_CONF, &error, "%s", cluster_find_config(config));
}

static unsigned default_timeout_s;

void cluster_set_default_timeout(unsigned timeout_s)
{
    default_timeout_s = timeout_s;
}

enum cli_exit cluster_open(const char *config, unsigned timeout_s, struct km_client **ret)
{
    KM_WAITING_FOR(CLUSTER_ANY_REPLY);
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    KM_TRY(cluster_read_conf(config, &conf));

    if (timeout_s != 0 || default_timeout_s != 0) {
        km_client_conf_set_timeout(&conf, 1000 * (timeout_s != 0 ? timeout_s : default_timeout_s));
        conf.follows_timers = timeout_s == 0;
    }

    KM_TRY(cluster_open_conf(config, &conf, ret));
    km_client_check_servers(*ret, true /* may_give_up */);
    return CLI_OK;
}

struct km_client_server cluster_address_of(const Kmw__Server *server)
{
    struct km_client_server entry = {0};

    snprintf(entry.name, sizeof(entry.name), "%s", server->name);
    snprintf(entry.zone, sizeof(entry.zone), "%s", server->zone);
    snprintf(entry.address, sizeof(entry.address), "%s", server->address);
    return entry;
}

enum cli_exit cluster_list_tokens(struct km_client *client, Kmw__Reply **ret)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    return CLI_LOGGED(cluster_try_call, client, &request, ret);
}
