/* SPDX-License-Identifier: Apache-2.0
 *
 * server.conf: the table of its keys, and the few rules that look at more than one of them. Read at
 * the start and again on SIGHUP. Main thread.
 */
#include "server/config/conf.h"

#include "common/util/conf.h"
#include "common/util/sanitize.h"
#include "server/backend/secret_source.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MEMBER_FORM "<name> <zone> <client host:port> <peer host:port>"

/* id = name zone host:port host:port */
static const char *each_member(void *target, const char *name, const char *value)
{
    struct km_server_conf *conf = target;
    struct km_member member = {.role = RAFT_VOTER};
    char *end;
    char excess;

    if (conf->n_members == KM_SERVERS_MAX)
        return "at most 32 servers";

    member.id = strtoull(name, &end, 10);
    if (member.id == 0 || *end || strspn(name, "0123456789") != strlen(name))
        return "a server's id: a number from 1 on";
    if (sscanf(value, "%64s %64s %255s %255s %c", member.name, member.zone, member.address,
               member.peer_address, &excess) != 4)
        return MEMBER_FORM;
    if (!km_is_name(member.name) || !km_is_name(member.zone) || !km_is_address(member.address) ||
        !km_is_address(member.peer_address))
        return MEMBER_FORM;

    size_t at = 0;
    while (at < conf->n_members && conf->members[at].id < member.id)
        at++;
    if (at < conf->n_members && conf->members[at].id == member.id)
        return "each id once";

    memmove(&conf->members[at + 1], &conf->members[at], (conf->n_members++ - at) * sizeof(member));
    conf->members[at] = member;
    return NULL;
}

static const char *each_access(void *target, const char *name, const char *value)
{
    return km_access_add(((struct km_server_conf *)target)->access, name, value);
}

static const char *each_key_separation(void *target, const char *name, const char *value)
{
    return km_token_setting_add(((struct km_server_conf *)target)->key_separation, name, value);
}

static const char *each_placement(void *target, const char *name, const char *value)
{
    return km_token_setting_add(((struct km_server_conf *)target)->placement, name, value);
}

static const char *each_hsm(void *target, const char *name, const char *value)
{
    return km_conf_hsm_add(&((struct km_server_conf *)target)->hsm, name, value);
}

#define AT(field) offsetof(struct km_server_conf, field)
#define TEXT(name)           \
    {.section = "default",   \
     .key = #name,           \
     .kind = KM_CONF_STRING, \
     .offset = AT(name),     \
     .is_required = true}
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
#define QUOTA(name, high, text) \
    {.section = "limits",       \
     .key = #name,              \
     .kind = KM_CONF_UINT,      \
     .offset = AT(quota.name),  \
     .min = 1,                  \
     .max = high,               \
     .init = text}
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
    {.section = "default",
     .key = "http_address",
     .kind = KM_CONF_STRING,
     .offset = AT(http_address)},
    PATH(data_dir),
    {.section = "default",
     .key = "watermark_dir",
     .kind = KM_CONF_PATH,
     .offset = AT(watermark_dir)},
    PATH(certificate),
    PATH(key),
    PATH(ca),
    TEXT(master_key),
    {.section = "default",
     .key = "next_master_key",
     .kind = KM_CONF_STRING,
     .offset = AT(next_master_key)},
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
    NUMBER(election_ms, 100, 10000, "300"),
    NUMBER(heartbeat_ms, 10, 2000, "30"),
    NUMBER(workers, 0, 1024, "0"),
    NUMBER(blocking_workers, 4, 1024, "64"),
    NUMBER(queue_max, 16, 1000000, "4096"),
    NUMBER(request_deadline_ms, 100, 60000, "5000"),
    NUMBER(login_max_age_min, 1, 14400, "720"),
    {.section = "default",
     .key = "sha1_signatures",
     .kind = KM_CONF_BOOL,
     .offset = AT(sha1_signatures),
     .init = "no"},
    NUMBER(erase_within_s, 1, 3600, "600"),
    NUMBER(connections_max, 1, 1000000, "65536"),
    NUMBER(unauthenticated_max, 1, 65536, "256"),
    NUMBER(unauthenticated_per_source, 1, 65536, "32"),
    NUMBER(handshake_ms, 100, 60000, "5000"),
    QUOTA(tokens_per_identity, 4096, "64"),
    QUOTA(objects_per_identity, 100000000, "250000"),
    QUOTA(mib_per_identity, 65536, "192"),
    QUOTA(mib_total, 65536, "900"), /* leaves a margin below KM_CODEC_SNAPSHOT_MAX */
    {.section = "members", .kind = KM_CONF_SECTION, .each = each_member},
    {.section = "access", .kind = KM_CONF_SECTION, .each = each_access},
    {.section = "key_separation", .kind = KM_CONF_SECTION, .each = each_key_separation},
    {.section = "backend", .kind = KM_CONF_SECTION, .each = each_placement},
    {.section = "hsm", .kind = KM_CONF_SECTION, .each = each_hsm},
    {0},
};

/* NULL, or the key that does not fit and, in `ret_expected`, what would. */
static const char *check(const struct km_server_conf *conf, const char **ret_expected)
{
    *ret_expected = KM_NAME_SYNTAX;
    if (!km_is_name(conf->cluster))
        return "cluster";
    if (!km_is_name(conf->name))
        return "name";
    if (!km_is_name(conf->zone))
        return "zone";

    *ret_expected = "<host>:<port>";
    if (!km_is_address(conf->address))
        return "address";
    if (!km_is_address(conf->peer_address))
        return "peer_address";
    if (conf->http_address && !km_is_address(conf->http_address))
        return "http_address";

    *ret_expected = "another address than `address`";
    if (!strcmp(conf->address, conf->peer_address))
        return "peer_address";

    *ret_expected = "stderr, syslog, none or an absolute file name";
    if (strcmp(conf->log, "stderr") && strcmp(conf->log, "syslog") && strcmp(conf->log, "none") &&
        conf->log[0] != '/')
        return "log";

    *ret_expected = "at most a third of election_ms";
    if (conf->heartbeat_ms * 3 > conf->election_ms)
        return "heartbeat_ms";

    *ret_expected = "this server's line under [members] to say the same as name, zone, address and "
                    "peer_address";
    for (size_t i = 0; i < conf->n_members; i++) {
        const struct km_member *m = &conf->members[i];
        bool is_same = !strcmp(m->name, conf->name) && !strcmp(m->zone, conf->zone) &&
                       !strcmp(m->address, conf->address) &&
                       !strcmp(m->peer_address, conf->peer_address);
        if ((m->id == conf->id) != is_same)
            return "members";
    }

    return NULL;
}

static enum km_err check_whole(const char *path, struct km_server_conf *conf,
                               struct km_error *error)
{
    const char *expected;
    const char *key = check(conf, &expected);
    struct km_error cause = {0};

    if (key)
        km_error_set(error, "%s: %s: expected %s", path, key, expected);
    else if (!km_conf_hsm_check(&conf->hsm, conf->cluster, &cause))
        km_error_set(error, "%s: %s", path, cause.reason);
    else
        return KM_OK;

    return KM_ERR_CONF;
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

/* Skips paths that are NULL. False: out of memory. */
static bool copy_paths(char **to, const char *const *paths, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (paths[i] && !(*to++ = strdup(paths[i])))
            return false;
    return true;
}

/* Done here, so that every command that opens the HSM gets the same sandbox. False: out of memory.
 */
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

    return copy_paths(conf->hsm.hidden, hidden, sizeof(hidden) / sizeof(hidden[0])) &&
           copy_paths(conf->hsm.read_only, read_only, sizeof(read_only) / sizeof(read_only[0]));
}

enum km_err km_server_conf_read(const char *path, struct km_server_conf *ret,
                                struct km_error *error)
{
    enum km_err err = KM_ERR_NOMEM;

    memset(ret, 0, sizeof(*ret));
    kml__quota__init(&ret->quota);
    ret->access = km_access_new();
    ret->key_separation = km_separation_setting_new();
    ret->placement = km_placement_setting_new();
    km_error_set(error, "%s", km_err_text(err));
    if (ret->access && ret->key_separation && ret->placement)
        err = km_conf_read(path, rows, ret, error);
    if (!err && !ret->watermark_dir && !(ret->watermark_dir = with_suffix(ret->data_dir, "-mark")))
        err = KM_ERR_NOMEM;
    if (!err && !ret->next_master_key &&
        !(ret->next_master_key = with_suffix(ret->master_key, ".next")))
        err = KM_ERR_NOMEM;
    if (!err && !list_protected_paths(path, ret))
        err = KM_ERR_NOMEM;
    if (!err)
        err = check_whole(path, ret, error);

    ret->model = "keymoot";
    if (err)
        km_server_conf_fini(ret);
    return err;
}

void km_server_conf_fini(struct km_server_conf *conf)
{
    km_conf_fini(rows, conf);
    km_access_free(conf->access);
    km_token_setting_free(conf->key_separation);
    km_token_setting_free(conf->placement);
    km_conf_hsm_fini(&conf->hsm);
    memset(conf, 0, sizeof(*conf));
}
