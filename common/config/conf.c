/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of server.conf, and the checks that involve more than one of them. The main thread
 * reads the file at startup and on SIGHUP.
 */
#include "common/config/conf.h"

#include "common/util/array.h"
#include "common/util/conf.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/timers.h"
#include "common/seal/secret_source.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MEMBER_FORM "<name> <zone> <client host:port> <peer host:port>"
#define NO_WILDCARD                                   \
    "an address that others can connect to" KM_REMEDY \
    "a wildcard belongs in listen_address or peer_listen_address"

/* Parses a line of [members]: id = name zone host:port host:port */
static enum km_err each_member(void *target, const char *name, const char *value,
                               struct km_error *error)
{
    struct km_server_conf *conf = target;
    struct km_member member = {0};
    char *end;
    char excess;

    if (conf->n_members == KM_SERVERS_MAX)
        return km_conf_expected(error, "at most 32 servers");

    member.id = strtoull(name, &end, 10);
    if (member.id == 0 || *end || strspn(name, "0123456789") != strlen(name))
        return km_conf_expected(error, "a server id of 1 or more");
    if (sscanf(value, "%64s %64s %255s %255s %c", member.name, member.zone, member.address,
               member.peer_address, &excess) != 4)
        return km_conf_expected(error, MEMBER_FORM);
    if (!km_is_name(member.name) || !km_is_name(member.zone) || !km_is_address(member.address) ||
        !km_is_address(member.peer_address))
        return km_conf_expected(error, MEMBER_FORM);
    if (km_is_wildcard_address(member.address) || km_is_wildcard_address(member.peer_address))
        return km_conf_expected(error, NO_WILDCARD);

    size_t at = 0;
    while (at < conf->n_members && conf->members[at].id < member.id)
        at++;
    if (at < conf->n_members && conf->members[at].id == member.id)
        return km_conf_expected(error, "each id once");

    memmove(&conf->members[at + 1], &conf->members[at], (conf->n_members++ - at) * sizeof(member));
    conf->members[at] = member;
    return KM_OK;
}

static enum km_err each_hsm(void *target, const char *name, const char *value,
                            struct km_error *error)
{
    return km_conf_hsm_add(&((struct km_server_conf *)target)->hsm, name, value, error);
}

/* The fields of a row for the key `name`, whose value goes to the member of the same name. */
#define KEY(name, type)                                         \
    .section = "default", .key = #name, .kind = KM_CONF_##type, \
    .offset = offsetof(struct km_server_conf, name)

static const struct km_conf_row rows[] = {
    {KEY(cluster, STRING), .is_required = true},
    {KEY(name, STRING), .is_required = true},
    {KEY(id, UINT), .is_required = true, .min = 1, .max = INT32_MAX},
    {KEY(zone, STRING), .is_required = true},
    {KEY(address, STRING), .is_required = true},
    {KEY(peer_address, STRING), .is_required = true},
    {KEY(listen_address, STRING)},
    {KEY(peer_listen_address, STRING)},
    {KEY(http_address, STRING)},
    {KEY(data_dir, PATH), .is_required = true},
    {KEY(watermark_dir, PATH)},
    {KEY(certificate, PATH), .is_required = true},
    {KEY(key, PATH), .is_required = true},
    {KEY(ca, PATH), .is_required = true},
    {KEY(master_key, STRING), .is_required = true},
    {KEY(next_master_key, STRING)},
    {KEY(log, STRING), .init = "stderr"},
    {KEY(log_level, CHOICE), .choices = "error|warn|info|debug", .init = "info"},
    {KEY(audit, CHOICE), .choices = "batched|each", .init = "batched"},
    {KEY(initial_election_ms, UINT), .min = KM_ELECTION_MIN_MS, .max = KM_ELECTION_MAX_MS,
     .init = "1500"},
    {KEY(workers, UINT), .min = 0, .max = 1024, .init = "0"},
    {KEY(blocking_workers, UINT), .min = 4, .max = 1024, .init = "64"},
    {KEY(queue_max, UINT), .min = 16, .max = 1000000, .init = "4096"},
    {KEY(request_timeout_ms, UINT), .min = 100, .max = 60000, .init = "5000"},
    {KEY(erase_within_s, UINT), .min = 1, .max = 3600, .init = "600"},
    {KEY(connections_max, UINT), .min = 1, .max = 1000000, .init = "65536"},
    {KEY(handshake_ms, UINT), .min = 1000, .max = 60000, .init = "5000"},
    {.section = "members", .kind = KM_CONF_SECTION, .each = each_member},
    {.section = "hsm", .kind = KM_CONF_SECTION, .each = each_hsm},
    {0},
};

static enum km_err fail_key(const char *key, const char *expected, struct km_error *error)
{
    return km_fail(error, KM_ERR_CONF, "%s: expected %s", key, expected);
}

/* This server's id, and no other, must be listed with this server's name, zone and addresses. */
static enum km_err check_members(const struct km_server_conf *conf, struct km_error *error)
{
    for (size_t i = 0; i < conf->n_members; i++) {
        const struct km_member *m = &conf->members[i];
        bool is_same = !strcmp(m->name, conf->name) && !strcmp(m->zone, conf->zone) &&
                       !strcmp(m->address, conf->address) &&
                       !strcmp(m->peer_address, conf->peer_address);

        if ((m->id == conf->id) != is_same)
            return fail_key("[members]",
                            "this server's entry to match id, name, zone, address and peer_address",
                            error);
    }

    return KM_OK;
}

static bool is_log_target(const char *log)
{
    return !strcmp(log, "stderr") || !strcmp(log, "syslog") || !strcmp(log, "none") ||
           log[0] == '/';
}

static enum km_err check_addresses(const struct km_server_conf *conf, struct km_error *error)
{
    const struct {
        const char *key;
        const char *value;
        bool is_advertised;
    } addresses[] = {
        {"address", conf->address, true},
        {"peer_address", conf->peer_address, true},
        {"listen_address", conf->listen_address, false},
        {"peer_listen_address", conf->peer_listen_address, false},
    };

    for (size_t i = 0; i < KM_COUNT(addresses); i++) {
        if (!km_is_address(addresses[i].value))
            return fail_key(addresses[i].key, KM_ADDRESS_SYNTAX, error);
        if (addresses[i].is_advertised && km_is_wildcard_address(addresses[i].value))
            return fail_key(addresses[i].key, NO_WILDCARD, error);
    }

    if (!strcmp(conf->address, conf->peer_address))
        return fail_key("peer_address", "a value different from address", error);
    if (!strcmp(conf->listen_address, conf->peer_listen_address))
        return fail_key("peer_listen_address", "a value different from listen_address", error);

    if (conf->http_address && !km_is_address(conf->http_address))
        return fail_key("http_address", KM_ADDRESS_SYNTAX, error);

    return KM_OK;
}

static enum km_err check_settings(const struct km_server_conf *conf, struct km_error *error)
{
    if (!km_is_name(conf->cluster))
        return fail_key("cluster", KM_NAME_SYNTAX, error);
    if (!km_is_name(conf->name))
        return fail_key("name", KM_NAME_SYNTAX, error);
    if (!km_is_name(conf->zone))
        return fail_key("zone", KM_NAME_SYNTAX, error);

    KM_TRY(check_addresses(conf, error));
    if (!is_log_target(conf->log))
        return fail_key("log", "stderr, syslog, none or an absolute file name", error);

    return check_members(conf, error);
}

/* Returns `path` without trailing slashes and with `suffix` appended, malloc'ed; or NULL. */
static char *with_suffix(const char *path, const char *suffix)
{
    size_t len = strlen(path);
    size_t size = len + strlen(suffix) + 1;
    char *ret = malloc(size);

    while (len > 1 && path[len - 1] == '/')
        len--;
    if (ret)
        snprintf(ret, size, "%.*s%s", (int)len, path, suffix);
    return ret;
}

/* Returns false if memory runs out. */
static bool set_defaults(struct km_server_conf *conf)
{
    if (!conf->watermark_dir)
        conf->watermark_dir = with_suffix(conf->data_dir, "-mark");
    if (!conf->next_master_key)
        conf->next_master_key = with_suffix(conf->master_key, ".next");
    if (!conf->listen_address)
        conf->listen_address = strdup(conf->address);
    if (!conf->peer_listen_address)
        conf->peer_listen_address = strdup(conf->peer_address);

    return conf->watermark_dir && conf->next_master_key && conf->listen_address &&
           conf->peer_listen_address;
}

/* Copies the paths that are not NULL. Returns false if memory runs out. */
static bool copy_paths(char **to, const char *const *paths, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        if (!paths[i])
            continue;

        *to = strdup(paths[i]);
        if (!*to++)
            return false;
    }
    return true;
}

/* Lists the files that the HSM sandbox protects. This is done here so that every command that
 * opens the HSM gets the same sandbox. Returns false if memory runs out. */
static bool list_protected_paths(const char *conf_path, struct km_server_conf *conf)
{
    char master_key[PATH_MAX];
    char next_master_key[PATH_MAX];
    const char *hidden[] = {
        conf->data_dir,
        conf->watermark_dir,
        conf->key,
        km_source_path(conf->master_key, master_key) ? master_key : NULL,
        km_source_path(conf->next_master_key, next_master_key) ? next_master_key : NULL,
    };
    const char *read_only[] = {conf_path, conf->certificate, conf->ca,
                               conf->log[0] == '/' ? conf->log : NULL};

    return copy_paths(conf->hsm.hidden, hidden, KM_COUNT(hidden)) &&
           copy_paths(conf->hsm.read_only, read_only, KM_COUNT(read_only));
}

/* Reads `path` into `conf`, which the caller frees also after a failure. */
static enum km_err read_and_check(const char *path, struct km_server_conf *conf,
                                  struct km_error *error)
{
    struct km_error cause = {0};

    KM_TRY(km_conf_read(path, rows, conf, error));
    if (!set_defaults(conf) || !list_protected_paths(path, conf))
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));
    if (check_settings(conf, &cause) != KM_OK ||
        km_conf_hsm_check(&conf->hsm, conf->cluster, &cause) != KM_OK) {
        km_error_amend(&cause, "%s: %s", path, cause.cause);
        return km_fail_from(error, KM_ERR_CONF, &cause);
    }
    return KM_OK;
}

enum km_err km_server_conf_read(const char *path, struct km_server_conf *ret,
                                struct km_error *error)
{
    memset(ret, 0, sizeof(*ret));

    enum km_err err = read_and_check(path, ret, error);
    ret->path = path;
    ret->model = "keymoot";
    if (err)
        km_server_conf_fini(ret);
    return err;
}

enum km_err km_server_conf_read_hsm(const char *path, struct km_server_conf *ret,
                                    struct km_error *error)
{
    static const struct km_conf_row cluster[] = {{KEY(cluster, STRING)}, {0}};
    static const struct km_conf_row hsm[] = {
        {.section = "hsm", .kind = KM_CONF_SECTION, .each = each_hsm}, {0}};

    memset(ret, 0, sizeof(*ret));
    if (km_conf_read_subset(path, cluster, ret, error) == KM_OK && ret->cluster) {
        km_server_conf_fini(ret);
        return km_server_conf_read(path, ret, error);
    }

    enum km_err err = km_conf_read(path, hsm, ret, error);
    if (!err && km_conf_hsm_check(&ret->hsm, NULL /* cluster */, error) != KM_OK)
        err = km_fail_amended(error, KM_ERR_CONF, "%s: %s", path, error->cause);
    if (err)
        km_server_conf_fini(ret);
    return err;
}

void km_server_conf_fini(struct km_server_conf *conf)
{
    km_conf_fini(rows, conf);
    km_conf_hsm_fini(&conf->hsm);
    memset(conf, 0, sizeof(*conf));
}
