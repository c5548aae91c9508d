/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a server's identity from its server.conf, and connects to that server with it. Main thread.
 */
#include "cli/client/own_server.h"

#include "cli/core/daemon.h"
#include "common/util/conf.h"
#include "common/util/log.h"

#define TIMEOUT_MS 30000
#define CONNECT_MS 5000

struct identity {
    struct km_client_conf client;
    char *name;
    char *address;
};

/* clang-format off */
#define SETTING(text, type, field) \
    {.section = "default", .key = text, .kind = type, \
     .offset = offsetof(struct identity, field), .is_required = true}
/* clang-format on */

static const struct km_conf_row settings[] = {
    SETTING("cluster", KM_CONF_STRING, client.cluster),
    SETTING("name", KM_CONF_STRING, name),
    SETTING("address", KM_CONF_STRING, address),
    SETTING("certificate", KM_CONF_PATH, client.certificate),
    SETTING("key", KM_CONF_PATH, client.key),
    SETTING("ca", KM_CONF_PATH, client.ca),
    {0},
};

enum cli_exit own_server_open(const char *config, struct own_server *ret)
{
    struct identity self = {.client = {.timeout_ms = TIMEOUT_MS,
                                       .attempt_timeout_ms = TIMEOUT_MS,
                                       .connect_timeout_ms = CONNECT_MS,
                                       .n_servers = 1}};
    struct km_client_server *server = &self.client.servers[0];
    struct km_error error = {0};

    if (km_conf_read_subset(config, settings, &self, &error) != KM_OK)
        return KM_LOG_FAILURE(
            CLI_CONF,
            "%s" KM_REMEDY
            "run this command as root on a server, or name its server.conf with --server-config",
            KM_ERROR_TEXT(&error));

    snprintf(server->name, sizeof(server->name), "%s", self.name);
    snprintf(server->address, sizeof(server->address), "%s", self.address);
    snprintf(ret->cluster, sizeof(ret->cluster), "%s", self.client.cluster);
    snprintf(ret->ca, sizeof(ret->ca), "%s", self.client.ca);
    cli_prepare_key_file(NULL, config);

    enum km_err err = km_client_new(&self.client, NULL /* previous */, &ret->client, &error);
    if (err)
        km_log(KM_LOG_ERROR, "%s: %s", config, KM_ERROR_TEXT(&error));

    km_conf_fini(settings, &self);
    return err ? CLI_CONF : CLI_OK;
}
