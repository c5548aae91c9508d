/* SPDX-License-Identifier: Apache-2.0
 *
 * The paths with which Vault's clients discover a server and check their token. Any thread.
 */
#include "config.h"

#include "agent/vault/agent.h"

#include "common/util/clock.h"

/* --- the mount --- */

static json_t *mount_of(const struct agent *agent)
{
    return json_pack("{s:s+, s:s, s:s, s:{s:s}}", "path", agent->mount, "/", "type", "kv",
                     "description", "", "options", "version", "2");
}

/* MariaDB asks for this when it starts. Failing here stops it before it opens its files. */
static enum km_err describe_mount(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    (void)request;

    *ret = mount_of(agent);
    return agent_check_cluster(agent, error);
}

/* After a 404, `vault kv` would try version 1 of the API and report that the secret is missing. */
static enum km_err refuse_mount(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    (void)request;
    (void)ret;

    return km_fail(error, KM_ERR_DENIED, "no such mount; this agent serves '%s'", agent->mount);
}

static enum km_err list_mounts(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    (void)request;
    (void)error;

    *ret = json_pack("{s+:o}", agent->mount, "/", mount_of(agent));
    return KM_OK;
}

/* --- the server --- */

/* Clients expect a status other than 200 during an outage, and get none, as for other paths. */
static enum km_err describe_health(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    (void)request;

    *ret = json_pack("{s:b, s:b, s:b, s:s, s:I}", "initialized", true, "sealed", false, "standby",
                     false, "version", PACKAGE_VERSION, "server_time_utc",
                     (json_int_t)(km_utc_ms() / 1000));
    return agent_check_cluster(agent, error);
}

/* A sealed Vault runs but cannot serve, like an agent whose token is unavailable. */
static enum km_err describe_seal(struct agent *agent, const struct agent_request *request,
                                 json_t **ret, struct km_error *error)
{
    (void)request;

    *ret = json_pack("{s:s, s:b, s:b, s:s, s:s}", "type", PACKAGE_NAME, "initialized", true,
                     "sealed", agent_check_cluster(agent, error) != KM_OK, "version",
                     PACKAGE_VERSION, "storage_type", PACKAGE_NAME);
    return KM_OK;
}

/* The agent follows the cluster's leader itself, so its clients have nowhere else to go. */
static enum km_err describe_leader(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)error;

    *ret =
        json_pack("{s:b, s:b, s:s}", "ha_enabled", false, "is_self", false, "leader_address", "");
    return KM_OK;
}

/* The bearer token never expires. `vault login` stores `id`, which the caller has just sent. */
static enum km_err describe_token(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    (void)request;
    (void)error;

    *ret = json_pack("{s:s%, s:s, s:s, s:s, s:[], s:n, s:b, s:i, s:i, s:n}", "id",
                     (const char *)agent->bearer_token.data, agent->bearer_token.len, "accessor",
                     "", "display_name", "token", "type", "service", "policies", "meta",
                     "renewable", false, "ttl", 0, "num_uses", 0, "expire_time");
    return KM_OK;
}

const struct agent_route agent_sys_routes[] = {
    {"GET", "sys/mounts", list_mounts, NULL},
    {"GET", "sys/mounts/@", describe_mount, NULL},
    {"GET", "sys/mounts/@/tune", describe_mount, NULL},
    {"GET", "sys/internal/ui/mounts/@", describe_mount, NULL},
    {"GET", "sys/internal/ui/mounts/@/*", describe_mount, NULL},
    {"GET", "sys/internal/ui/mounts/*", refuse_mount, NULL},
    {"GET", "sys/health", describe_health, NULL},
    {"HEAD", "sys/health", describe_health, NULL},
    {"GET", "sys/init", describe_seal, NULL},
    {"GET", "sys/seal-status", describe_seal, NULL},
    {"GET", "sys/leader", describe_leader, NULL},
    {"GET", "auth/token/lookup-self", describe_token, NULL},
    {0},
};
