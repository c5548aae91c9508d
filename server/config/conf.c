/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of server.conf, and the checks that involve more than one of them. The main thread
 * reads the file at startup and on SIGHUP.
 */
#include "server/config/conf.h"

#include "common/util/array.h"
#include "common/util/conf.h"
#include "common/util/sanitize.h"
#include "common/wire/timers.h"
#include "server/backend/secret_source.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MEMBER_FORM "<name> <zone> <client host:port> <peer host:port>"
#define NO_WILDCARD                                                                   \
    "an address that others can connect to; a wildcard belongs in listen_address or " \
    "peer_listen_address"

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

#define AT(field) offsetof(struct km_server_conf, field)
#define TEXT(name)           \
    {.section = "default",   \
     .key = #name,           \
     .kind = KM_CONF_STRING, \
     .offset = AT(name),     \
     .is_required = true}
#define OPTIONAL_TEXT(name) \
    {.section = "default", .key = #name, .kind = KM_CONF_STRING, .offset = AT(name)}
#define PATH(name)         \
    {.section = "default", \
     .key = #name,         \
     .kind = KM_CONF_PATH, \
     .offset = AT(name),   \
     .is_required = true}
#define NUMBER(name, low, high, text) \
    {.section = "default",            \
     .key = #name,                    \
     .kind = KM_CONF_UINT,            \
     .offset = AT(name),              \
     .min = low,                      \
     .max = high,                     \
     .init = text}
#define IN_POLICY(where, name) {.section = where, .key = name, .kind = KM_CONF_POLICY}
static const struct km_conf_row rows[] = {
    TEXT(cluster),
    TEXT(name),
    {.section = "default",
     .key = "id",
     .kind = KM_CONF_UINT,
     .offset = AT(id),
     .is_required = true,
     .min = 1,
     .max = 0x7fffffff},
    TEXT(zone),
    TEXT(address),
    TEXT(peer_address),
    OPTIONAL_TEXT(listen_address),
    OPTIONAL_TEXT(peer_listen_address),
    OPTIONAL_TEXT(http_address),
    PATH(data_dir),
    {.section = "default",
     .key = "watermark_dir",
     .kind = KM_CONF_PATH,
     .offset = AT(watermark_dir)},
    PATH(certificate),
    PATH(key),
    PATH(ca),
    TEXT(master_key),
    OPTIONAL_TEXT(next_master_key),
    {.section = "default",
     .key = "log",
     .kind = KM_CONF_STRING,
     .offset = AT(log),
     .init = "stderr"},
    {.section = "default",
     .key = "log_level",
     .kind = KM_CONF_CHOICE,
     .offset = AT(log_level),
     .choices = "error|warn|info|debug",
     .init = "info"},
    {.section = "default",
     .key = "audit",
     .kind = KM_CONF_CHOICE,
     .offset = AT(audit),
     .choices = "batched|each",
     .init = "batched"},
    NUMBER(initial_election_ms, KM_ELECTION_MIN_MS, KM_ELECTION_MAX_MS, "1500"),
    NUMBER(workers, 0, 1024, "0"),
    NUMBER(blocking_workers, 4, 1024, "64"),
    NUMBER(queue_max, 16, 1000000, "4096"),
    NUMBER(request_timeout_ms, 100, 60000, "5000"),
    IN_POLICY("default", "sha1_signatures"),
    NUMBER(erase_within_s, 1, 3600, "600"),
    NUMBER(connections_max, 1, 1000000, "65536"),
    NUMBER(handshake_ms, 1000, 60000, "5000"),
    {.section = "members", .kind = KM_CONF_SECTION, .each = each_member},
    IN_POLICY("access", NULL),
    IN_POLICY("key_separation", NULL),
    IN_POLICY("backend", NULL),
    IN_POLICY("limits", NULL),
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

    if (check_addresses(conf, error) != KM_OK)
        return KM_ERR_CONF;

    if (!is_log_target(conf->log))
        return fail_key("log", "stderr, syslog, none or an absolute file name", error);

    return check_members(conf, error);
}

static enum km_err validate(const char *path, struct km_server_conf *conf, struct km_error *error)
{
    struct km_error cause = {0};

    if (check_settings(conf, &cause) != KM_OK ||
        !km_conf_hsm_check(&conf->hsm, conf->cluster, &cause))
        return km_fail(error, KM_ERR_CONF, "%s: %s", path, cause.reason);
    return KM_OK;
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

enum km_err km_server_conf_read(const char *path, struct km_server_conf *ret,
                                struct km_error *error)
{
    memset(ret, 0, sizeof(*ret));

    enum km_err err = km_conf_read(path, rows, ret, error);
    if (!err && !(set_defaults(ret) && list_protected_paths(path, ret)))
        err = km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));
    if (!err)
        err = validate(path, ret, error);

    ret->path = path;
    ret->model = "keymoot";
    if (err)
        km_server_conf_fini(ret);
    return err;
}

enum km_err km_server_conf_read_hsm(const char *path, struct km_server_conf *ret,
                                    struct km_error *error)
{
    static const struct km_conf_row cluster[] = {
        {"default", "cluster", KM_CONF_STRING, .offset = offsetof(struct km_server_conf, cluster)},
        {0}};
    static const struct km_conf_row hsm[] = {
        {.section = "hsm", .kind = KM_CONF_SECTION, .each = each_hsm}, {0}};

    memset(ret, 0, sizeof(*ret));
    if (km_conf_read_subset(path, cluster, ret, error) == KM_OK && ret->cluster) {
        km_server_conf_fini(ret);
        return km_server_conf_read(path, ret, error);
    }

    enum km_err err = km_conf_read(path, hsm, ret, error);
    if (!err && !km_conf_hsm_check(&ret->hsm, NULL /* cluster */, error))
        err = km_fail(error, KM_ERR_CONF, "%s: %s", path, error->reason);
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
