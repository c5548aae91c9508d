/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs a request's handler and chooses the status. Only a definite answer gets one. MariaDB never
 * gets an error status for a key, because it aborts if that happens while it writes; if the
 * connection is closed instead, it uses the keys in its cache. Any thread.
 */
#include "cli/agent/agent.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/log_limiter.h"

#include <microhttpd.h>

static unsigned status_of(const struct agent_input *input, enum km_err err)
{
    if (agent_is_mariadb_read(input))
        return AGENT_NO_STATUS;

    switch (err) {
    case KM_ERR_ARG:
    case KM_ERR_EXISTS:
        return MHD_HTTP_BAD_REQUEST;
    case KM_ERR_DENIED:
    case KM_ERR_IDENTITY:
        return MHD_HTTP_FORBIDDEN;
    case KM_ERR_NOT_FOUND:
        return MHD_HTTP_NOT_FOUND;
    case KM_ERR_UNSUPPORTED:
        return MHD_HTTP_METHOD_NOT_ALLOWED;
    case KM_ERR_TOO_LARGE:
        return MHD_HTTP_CONTENT_TOO_LARGE;
    default:
        return AGENT_NO_STATUS;
    }
}

struct agent_response agent_refuse(const struct agent_input *input, enum km_err err,
                                   const char *reason)
{
    unsigned status = status_of(input, err);

    /* Unauthenticated clients have their own limit, so that they cannot suppress other lines. */
    if (err == KM_ERR_IDENTITY)
        KM_LOG_LIMITED(KM_LOG_WARN, "refused a request: %s", reason);
    else if (status != MHD_HTTP_NOT_FOUND && err != KM_ERR_CLOSED)
        KM_LOG_LIMITED(KM_LOG_WARN, "%.16s %.256s: %s", input->method, input->path, reason);

    return (struct agent_response){status, json_pack("{s:[s]}", "errors", reason)};
}

enum km_err agent_check_cluster(struct agent *agent, struct km_error *error)
{
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;
    Kmw__Object *object = NULL;

    /* Any search will do, whatever it finds. */
    bool has_failed = login_try_find(agent->login, CKO_DATA, "1", &reply, &object, error) != CLI_OK;
    bool is_unavailable = has_failed && login_is_unavailable(error);

    agent->is_cluster_unavailable = is_unavailable;
    return is_unavailable ? KM_ERR_NET : KM_OK;
}

/* MariaDB asks for this when it starts. Failing here stops it before it opens its files. */
static enum km_err describe_mount(struct agent *agent, json_t **ret, struct km_error *error)
{
    enum km_err err = agent_check_cluster(agent, error);
    if (err)
        return err;

    *ret = json_pack("{s:{s:s}, s:{s:s, s:{s:s}}}", "options", "version", "2", "data", "type", "kv",
                     "options", "version", "2");
    return KM_OK;
}

/* This must not depend on the cluster: Percona takes a failure to mean version 1 of the API. */
static enum km_err describe_config(json_t **ret)
{
    *ret = json_pack("{s:{s:i, s:b, s:s}}", "data", "max_versions", AGENT_MAX_VERSIONS,
                     "cas_required", false, "delete_version_after", "0s");
    return KM_OK;
}

static enum km_err execute(struct agent *agent, const struct agent_input *input, int fd,
                           const struct agent_request *request, json_t **ret,
                           struct km_error *error)
{
    switch (request->operation) {
    case AGENT_MOUNT:
        return describe_mount(agent, ret, error);
    case AGENT_CONFIG:
        return describe_config(ret);
    case AGENT_READ:
        if (agent_is_mariadb_read(input))
            return agent_mariadb_read(agent, request, fd, ret, error);
        return agent_kv_read(agent->login, request, ret, error);
    case AGENT_WRITE:
        return agent_kv_write(agent->login, request, ret, error);
    case AGENT_DELETE:
        return agent_kv_delete(agent->login, request, error);
    case AGENT_METADATA:
        return agent_kv_metadata(agent->login, request, ret, error);
    case AGENT_LIST:
        return agent_kv_list(agent->login, request, ret, error);
    case AGENT_ENCRYPT:
        return agent_transit_encrypt(agent->login, request, ret, error);
    case AGENT_DECRYPT:
        return agent_transit_decrypt(agent, request, ret, error);
    }

    return km_fail(error, KM_ERR_UNSUPPORTED, "unknown operation");
}

struct agent_response agent_answer(struct agent *agent, const struct agent_input *input, int fd)
{
    struct agent_request request;
    struct km_error error = {0};
    json_t *body = NULL;

    enum km_err err = agent_request_parse(input, agent->mount, &request, &error);
    if (!err)
        err = execute(agent, input, fd, &request, &body, &error);

    bool has_content = request.operation != AGENT_DELETE;
    agent_request_fini(&request);

    if (!err && !has_content)
        return (struct agent_response){MHD_HTTP_NO_CONTENT, NULL};
    if (!err && !body)
        return agent_refuse(input, KM_ERR_NOMEM, "out of memory");
    if (!err)
        return (struct agent_response){MHD_HTTP_OK, body};

    struct agent_response response = agent_refuse(input, err, error.reason);
    if (body) {
        json_decref(response.body);
        response.body = body;
    }

    return response;
}
