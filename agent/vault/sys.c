/* SPDX-License-Identifier: Apache-2.0
 *
 * The paths with which Vault's clients discover a server and check their token. Any thread.
 */
#include "config.h"

#include "agent/vault/agent.h"

#include "common/util/clock.h"
#include "common/util/try.h"

#define PROBE_INTERVAL_MS 5000

/* --- mounts --- */

static json_t *mount_of(const struct agent_mount *mount)
{
    return json_pack("{s:s+, s:s, s:s, s:{s:s}}", "path", mount->path, "/", "type", "kv",
                     "description", "", "options", "version", "2");
}

/* MariaDB asks for this when it starts. Failing here stops it before it opens its files. */
static enum km_err describe_mount(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    *ret = mount_of(request->mount);
    return agent_check_cluster(agent, error);
}

/* After a 404, `vault kv` would try version 1 of the API and report that the secret is missing. */
static enum km_err refuse_mount(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)request;
    (void)ret;

    return km_fail(error, KM_ERR_DENIED,
                   "no such mount" KM_REMEDY
                   "see `vault secrets list`, or start the agent with --mount");
}

static enum km_err list_mounts(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    json_auto_t *mounts = json_object();

    (void)request;
    for (const struct agent_mount *mount = agent->server->mounts; mount->path; mount++)
        if (json_object_update_new(mounts, json_pack("{s+:o}", mount->path, "/", mount_of(mount))))
            return km_fail(error, KM_ERR_NOMEM, "out of memory");

    *ret = KM_TAKE(mounts);
    return KM_OK;
}

/* --- the server --- */

static enum km_err check_tokens(struct agent_server *server, struct km_error *error)
{
    for (size_t i = 0; i < server->n_agents; i++)
        KM_TRY(agent_check_cluster(&server->agents[i], error));

    return KM_OK;
}

/* Spring needs all of these members. Returns a new object, or NULL if memory runs out. */
static json_t *health_of(bool is_sealed)
{
    return json_pack("{s:b, s:b, s:b, s:b, s:I}", "initialized", true, "sealed", is_sealed,
                     "standby", false, "performance_standby", false, "server_time_utc",
                     (json_int_t)(km_utc_ms() / 1000));
}

struct agent_response agent_public_health(struct agent_server *server)
{
    int64_t now_ms = km_now_ms();
    int64_t due_ms = server->next_probe_ms;
    struct km_error ignored = {0}; /* the main thread logs an outage */

    /* Only the thread that claims the probe waits for the cluster, so an outage does not let
     * strangers occupy the connections. */
    if (now_ms >= due_ms &&
        atomic_compare_exchange_strong(&server->next_probe_ms, &due_ms, INT64_MAX)) {
        server->is_healthy = check_tokens(server, &ignored) == KM_OK;
        server->next_probe_ms = km_now_ms() + PROBE_INTERVAL_MS;
    }

    if (server->is_healthy)
        return (struct agent_response){MHD_HTTP_OK, health_of(false /* is_sealed */)};
    return (struct agent_response){MHD_HTTP_SERVICE_UNAVAILABLE, health_of(true /* is_sealed */)};
}

/* Clients expect a status other than 200 during an outage, and get none, as for other paths. */
static enum km_err describe_health(struct agent *agent, const struct agent_request *request,
                                   json_t **ret, struct km_error *error)
{
    (void)request;

    *ret = health_of(false /* is_sealed */);
    if (json_object_set_new(*ret, "version", json_string(PACKAGE_VERSION)) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return check_tokens(agent->server, error);
}

/* A sealed Vault runs but cannot serve, like an agent whose token is unavailable. */
static enum km_err describe_seal(struct agent *agent, const struct agent_request *request,
                                 json_t **ret, struct km_error *error)
{
    (void)request;

    *ret = json_pack("{s:s, s:b, s:b, s:s, s:s}", "type", PACKAGE_NAME, "initialized", true,
                     "sealed", check_tokens(agent->server, error) != KM_OK, "version",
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

/* --- the bearer token --- */

/* The bearer token never expires. `vault login` stores `id`, which the caller has just sent. */
static enum km_err describe_token(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    (void)agent;
    (void)error;

    *ret =
        json_pack("{s:s, s:s, s:s, s:s, s:[], s:n, s:b, s:i, s:i, s:n}", "id",
                  request->input->token, "accessor", "", "display_name", "token", "type", "service",
                  "policies", "meta", "renewable", false, "ttl", 0, "num_uses", 0, "expire_time");
    return KM_OK;
}

/* Terraform asks for a short-lived token for its own use, and stops if it gets none. The agent has
 * only one, so the reply has that, without a lease and with a warning. */
static enum km_err create_token(struct agent *agent, const struct agent_request *request,
                                json_t **ret, struct km_error *error)
{
    (void)agent;

    /* Another caller would pass the token on, in the belief that it expires or can be revoked. */
    if (strcmp(km_json_text(request->parameters, "display_name"), "terraform") != 0)
        return km_fail(
            error, KM_ERR_ARG,
            "the agent cannot create tokens" KM_REMEDY
            "start another agent for another program, or omit token_name in Terraform's provider");

    *ret = json_pack("{s:n, s:[s], s:{s:s, s:s, s:[], s:i, s:b}}", "data", "warnings",
                     "this is the agent's own bearer token, which does not expire", "auth",
                     "client_token", request->input->token, "accessor", "", "policies",
                     "lease_duration", 0, "renewable", false);
    return KM_OK;
}

/* `vault token create` sends all of these unasked, and must get the refusal above. */
static const struct agent_parameter token_parameters[] = {
    {"display_name", AGENT_TEXT},    {"type", AGENT_ANY},
    {"renewable", AGENT_ANY},        {"ttl", AGENT_ANY},
    {"explicit_max_ttl", AGENT_ANY}, {0},
};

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
    {"POST", "auth/token/create", create_token, token_parameters},
    {0},
};
