/* SPDX-License-Identifier: Apache-2.0
 *
 * client.conf: the table of its keys. Read once per C_Initialize or command. Any thread.
 */
#include "common/client/client.h"

#include "common/util/conf.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/revocation.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* name = zone host:port */
static const char *each_server(void *target, const char *name, const char *value)
{
    struct km_client_conf *conf = target;
    struct km_client_server *server = &conf->servers[conf->n_servers];
    size_t zone_len = strcspn(value, " \t");
    const char *address = value + zone_len + strspn(value + zone_len, " \t");

    if (conf->n_servers == KM_SERVERS_MAX)
        return "at most 32 servers";
    if (!km_is_name(name))
        return "a server's name: " KM_NAME_SYNTAX;

    snprintf(server->zone, sizeof(server->zone), "%.*s", (int)zone_len, value);
    if (zone_len > KM_NAME_MAX || !km_is_name(server->zone))
        return "<zone> <host>:<port>, the zone " KM_NAME_SYNTAX;
    if (!km_is_address(address))
        return "<zone> <host>:<port>";

    snprintf(server->name, sizeof(server->name), "%s", name);
    snprintf(server->address, sizeof(server->address), "%s", address);
    conf->n_servers++;
    return NULL;
}

/* fingerprint = name */
static const char *each_revoked(void *target, const char *fingerprint, const char *name)
{
    uint8_t key[KM_TLS_KEY_LEN];

    (void)target; /* revocations hold for the whole process */
    if (strlen(fingerprint) != 2 * sizeof(key) || !km_hex_decode(fingerprint, key, sizeof(key)) ||
        !km_is_name(name))
        return "<64 hexadecimal digits> = <server name>, as printed by `keymoot cluster remove`";

    return km_revoke(name, (ProtobufCBinaryData){sizeof(key), key}) == KM_OK ? NULL
                                                                             : "enough memory";
}

#define AT(field) offsetof(struct km_client_conf, field)
/* one row, one line */
/* clang-format off */
static const struct km_conf_row rows[] = {
    {.section = "default", .key = "cluster", .kind = KM_CONF_STRING, .offset = AT(cluster), .is_required = true},
    {.section = "default", .key = "zone", .kind = KM_CONF_STRING, .offset = AT(zone)},
    {.section = "default", .key = "certificate", .kind = KM_CONF_PATH, .offset = AT(certificate), .is_required = true},
    {.section = "default", .key = "key", .kind = KM_CONF_PATH, .offset = AT(key), .is_required = true},
    {.section = "default", .key = "ca", .kind = KM_CONF_PATH, .offset = AT(ca), .is_required = true},
    {.section = "default", .key = "log", .kind = KM_CONF_STRING, .offset = AT(log), .init = "stderr"},
    {.section = "default", .key = "log_level", .kind = KM_CONF_CHOICE, .offset = AT(log_level), .choices = "error|warn|info|debug", .init = "warn"},
    {.section = "default", .key = "sha1_signatures", .kind = KM_CONF_BOOL, .offset = AT(sha1_signatures), .init = "no"},
    {.section = "default", .key = "timeout_ms", .kind = KM_CONF_UINT, .offset = AT(timeout_ms), .min = 100, .max = 600000, .init = "10000"},
    {.section = "default", .key = "connect_timeout_ms", .kind = KM_CONF_UINT, .offset = AT(connect_timeout_ms), .min = 10, .max = 60000, .init = "1000"},
    {.section = "default", .key = "attempt_timeout_ms", .kind = KM_CONF_UINT, .offset = AT(attempt_timeout_ms), .min = 10, .max = 600000, .init = "3000"},
    {.section = "servers", .kind = KM_CONF_SECTION, .is_required = true, .each = each_server},
    {.section = "revoked", .kind = KM_CONF_SECTION, .each = each_revoked},
    {0},
};
/* clang-format on */

enum km_err km_client_conf_read(const char *path, struct km_client_conf *ret,
                                struct km_error *error)
{
    struct km_client_conf conf = {0};
    enum km_err err = km_conf_read(path, rows, &conf, error);

    if (err != KM_OK)
        return err;
    if (conf.n_servers == 0) {
        km_error_set(error,
                     "%s: [servers] is empty: expected at least one <name> = <zone> <host>:<port>",
                     path);
        km_client_conf_fini(&conf);
        return KM_ERR_CONF;
    }

    *ret = conf;
    return KM_OK;
}

void km_client_conf_fini(struct km_client_conf *conf)
{
    km_conf_fini(rows, conf);
    *conf = (struct km_client_conf){0};
}
