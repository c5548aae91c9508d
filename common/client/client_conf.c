/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of client.conf and their defaults. Any thread.
 */
#include "common/client/client_private.h"

#include "common/util/conf.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"

#include <byteswap.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Parses a line of [servers]: name = zone host:port */
static enum km_err each_server(void *target, const char *name, const char *value,
                               struct km_error *error)
{
    struct km_client_conf *conf = target;
    struct km_client_server *server = &conf->servers[conf->n_servers];
    size_t zone_len = strcspn(value, " \t");
    const char *address = value + zone_len + strspn(value + zone_len, " \t");

    if (conf->n_servers == KM_SERVERS_MAX)
        return km_conf_expected(error, "at most 32 servers");
    if (!km_is_name(name))
        return km_conf_expected(error, "a server's name: " KM_NAME_SYNTAX);

    snprintf(server->zone, sizeof(server->zone), "%.*s", (int)zone_len, value);
    if (zone_len > KM_NAME_MAX || !km_is_name(server->zone))
        return km_conf_expected(error, "<zone> <host>:<port>, the zone " KM_NAME_SYNTAX);
    if (!km_is_address(address))
        return km_conf_expected(error, "<zone> <host>:<port>");

    snprintf(server->name, sizeof(server->name), "%s", name);
    snprintf(server->address, sizeof(server->address), "%s", address);
    conf->n_servers++;
    return KM_OK;
}

/* Parses a line of [revoked]: fingerprint = name */
static enum km_err each_revoked(void *target, const char *fingerprint, const char *name,
                                struct km_error *error)
{
    uint8_t key[KM_TLS_KEY_LEN];

    (void)target; /* revocations apply to the whole process */
    if (strlen(fingerprint) != 2 * sizeof(key) || !km_hex_decode(fingerprint, key, sizeof(key)) ||
        !km_is_name(name))
        return km_conf_expected(
            error,
            "<64 hexadecimal digits> = <server name>, as printed by `keymoot cluster remove`");

    return km_revoke(name, km_bytes(key, sizeof(key)));
}

#define AT(field) offsetof(struct km_client_conf, field)

#define SETTING(field, type) \
    .section = "default", .key = #field, .kind = (type), .offset = AT(field)

static const struct km_conf_row rows[] = {
    {SETTING(cluster, KM_CONF_STRING), .is_required = true},
    {SETTING(history, KM_CONF_STRING)},
    {SETTING(zone, KM_CONF_STRING)},
    {SETTING(certificate, KM_CONF_PATH), .is_required = true},
    {SETTING(key, KM_CONF_PATH), .is_required = true},
    {SETTING(ca, KM_CONF_PATH), .is_required = true},
    {SETTING(jwt, KM_CONF_STRING)},
    {SETTING(log, KM_CONF_STRING), .init = "stderr"},
    {SETTING(log_level, KM_CONF_CHOICE), .choices = "error|warn|info|debug", .init = "warn"},
    {SETTING(timeout_ms, KM_CONF_UINT), .min = 100, .max = 600000},
    {SETTING(connect_timeout_ms, KM_CONF_UINT), .min = 10, .max = 60000, .init = "3000"},
    {SETTING(attempt_timeout_ms, KM_CONF_UINT), .min = 10, .max = 600000, .init = "3000"},
    {.section = "servers", .kind = KM_CONF_SECTION, .is_required = true, .each = each_server},
    {.section = "revoked", .kind = KM_CONF_SECTION, .each = each_revoked},
    {0},
};

/* Checks what the table cannot express. Moves `conf` to `ret` on success. */
static enum km_err check_and_take(const char *path, struct km_client_conf *conf,
                                  struct km_client_conf *ret, struct km_error *error)
{
    if (conf->n_servers == 0)
        return km_fail(
            error, KM_ERR_CONF,
            "%s: [servers] is empty: expected at least one <name> = <zone> <host>:<port>", path);
    if (conf->jwt && conf->jwt[0] != '/' && !km_conf_variable(conf->jwt))
        return km_fail(error, KM_ERR_CONF, "%s: jwt: expected an absolute path or env:VARIABLE",
                       path);
    if (conf->history &&
        (strspn(conf->history, "0123456789abcdefABCDEF") != 16 || conf->history[16] != '\0'))
        return km_fail(error, KM_ERR_CONF,
                       "%s: history: expected 16 hexadecimal digits" KM_REMEDY
                       "remove the line, and run `keymoot renew`",
                       path);

    conf->follows_timers = conf->timeout_ms == 0;
    if (conf->follows_timers)
        conf->timeout_ms = KM_CLIENT_TIMEOUT_MS;

    *ret = *conf;
    *conf = (struct km_client_conf){0};
    return KM_OK;
}

enum km_err km_client_conf_read(const char *path, struct km_client_conf *ret,
                                struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    KM_TRY(km_conf_read(path, rows, &conf, error));
    return check_and_take(path, &conf, ret, error);
}

enum km_err km_client_conf_parse(const char *path, const char *text, size_t len,
                                 struct km_client_conf *ret, struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    KM_TRY(km_conf_parse(path, text, len, rows, &conf, error));
    return check_and_take(path, &conf, ret, error);
}

void km_client_conf_set_timeout(struct km_client_conf *conf, unsigned timeout_ms)
{
    conf->timeout_ms = conf->attempt_timeout_ms = timeout_ms;
    conf->follows_timers = false;
}

uint64_t km_client_conf_history(const struct km_client_conf *conf)
{
    /* The text gives the bytes of the number in little-endian order. */
    return conf->history ? bswap_64(strtoull(conf->history, NULL, 16)) : 0;
}

void km_client_conf_fini(struct km_client_conf *conf)
{
    km_conf_fini(rows, conf);
    free(conf->path);
    *conf = (struct km_client_conf){0};
}
